"""HT18: CPU profiles of a real member and proxy."""

import contextlib
import gzip
import http.client
import os
import re
import shutil
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from kvorum.embed.server import Server
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.profile_pb2 import Profile
from kvorum.server.profiling.threads import ThreadTimes
from loadtest.harness.launcher import Kind
from loadtest.harness.proxies import Proxy
from tests.calls import Api
from tests.node.raft.peers.certificates import Authority
from tests.servers import start_kvorum
from tests.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.live

PROFILE = "/debug/pprof/profile?seconds="
PROCESSES = {"front0", "front1", "raft", "apply", "watch"}
FLAGS = {"enable-pprof": "true", "front-workers": "2"}


@pytest.fixture(scope="module")
def member():
    with start_kvorum(FLAGS) as server:
        yield server


def send(address, path, method="GET", **headers):
    connection = http.client.HTTPConnection(address, timeout=DEADLINE_S)
    connection.request(method, path, headers=headers)
    return contextlib.closing(connection)


def get(address, path, method="GET", **headers):
    with send(address, path, method, **headers) as connection:
        response = connection.getresponse()
        return response.status, response.read()


@contextlib.contextmanager
def profile_in_progress(server, seconds):
    def count():
        return server.log_path.read_text().count("recording a CPU profile")

    before = count()
    with send(server.address, f"{PROFILE}{seconds}") as connection:
        wait_for(lambda: count() > before)
        yield connection


def decode(body):
    return Profile.FromString(gzip.decompress(body))


def cpu_by_process(profile):
    totals = Counter()
    for sample in profile.sample:
        labels = {profile.string_table[label.key]: profile.string_table[label.text] for label in sample.label}
        totals[labels["process"]] += sample.value[1]
    return totals


@pytest.mark.slow
@pytest.mark.real_exec
def test_cpu_time_of_a_helper_process_appears_under_its_name():
    program = (
        "import pathlib, time\npathlib.Path('/proc/self/comm').write_text('kvorum-backup')\n"
        "while time.process_time() < 0.1: pass\nprint(flush=True)\nopen(0).read()"
    )
    times = ThreadTimes("apply", None)
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as helper:
        helper.stdout.readline()
        times.poll()
    assert ("backup", "main") in {(used.process, used.thread) for used in times.used()}


@pytest.mark.slow
def test_profile_at_shutdown_has_all_processes_their_functions_and_threads():
    flags = {"enable-pprof": "true", "bcrypt-cost": "10"}  # a second front could exit before it has responded
    with start_kvorum(flags) as server, Api(server.address) as api, profile_in_progress(server, 300) as connection:
        api(rpc.AuthUserAddRequest(name="ann", password="ann"))
        with api.watch() as stream:  # without a request of its own, the watch process may use no CPU at all
            stream.send(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"k")))
            stream.wait(bool)
        for _ in range(500):
            api(rpc.PutRequest(key=b"k"))
        os.kill(server.pid, signal.SIGTERM)
        profile = decode(connection.getresponse().read())
    assert set(+cpu_by_process(profile)) >= {"front0", "raft", "apply", "watch"}
    assert "passwords" in profile.string_table
    assert {"node.apply.main.main", "node.raft.process.main", "node.front.process.main"} <= set(profile.string_table)
    assert not profile.comment


@pytest.mark.full
@pytest.mark.skipif(shutil.which("go") is None, reason="needs Go")
def test_go_tool_pprof_reads_a_profile_and_an_error_from_the_url(member, tmp_path):
    def pprof(seconds):
        command = ["go", "tool", "pprof", "-tags", f"http://{member.address}{PROFILE}{seconds}"]
        return subprocess.run(
            command, env={**os.environ, "PPROF_TMPDIR": str(tmp_path)}, capture_output=True, text=True
        )

    result = pprof(1)
    assert result.returncode == 0, result.stderr
    assert set(result.stdout.split()) >= PROCESSES
    assert "seconds must be a whole number" in pprof(301).stderr


@pytest.mark.full
@pytest.mark.skipif(not (shutil.which("go") and shutil.which("curl")), reason="needs Go and curl")
def test_manuals_commands_show_a_profile_with_mtls_and_authentication(tmp_path):
    manual = (Path(__file__).parents[4] / "docs/operations/maintenance.md").read_text()
    (script,) = [block for block in manual.split("```")[1::2] if "pprof" in block and "https://" in block]
    ca = Authority(tmp_path, "ca")
    ours, root = ca.certificate("member"), ca.certificate("root")
    tls = {"cert-file": ours.certificate, "key-file": ours.key, "trusted-ca-file": ca.file, "client-cert-auth": True}
    with Server(flags=FLAGS | tls | {"enable-auth": True}) as server:
        script = re.sub(r"https://[^/]+", server.endpoint, script).replace("seconds=30", "seconds=1")
        env = os.environ | {"ETCDCTL_CACERT": ca.file, "ETCDCTL_CERT": root.certificate, "ETCDCTL_KEY": root.key}
        result = subprocess.run(["sh", "-ec", script], cwd=tmp_path, env=env, capture_output=True, text=True)
    assert "Type: cpu" in result.stdout, result.stderr


@pytest.mark.slow
def test_one_profile_runs_at_a_time_on_all_fronts_until_its_client_leaves(member):
    with profile_in_progress(member, 300):
        assert {get(member.address, f"{PROFILE}1") for _ in range(12)} == {(409, b"another profile is in progress\n")}
    wait_for(lambda: get(member.address, f"{PROFILE}1")[0] == 200)


@pytest.mark.slow
def test_unreachable_process_is_named_in_a_comment(member):
    path = Path(member.data_dir, "member/run/profile-raft")
    hidden = path.rename(path.with_name("hidden"))
    try:
        profile = decode(get(member.address, f"{PROFILE}1")[1])
    finally:
        hidden.rename(path)
    assert [profile.string_table[index].partition(":")[0] for index in profile.comment] == ["Process raft is missing"]
    assert cpu_by_process(profile).keys() - {"supervisor"} == PROCESSES - {"raft"}


@pytest.mark.slow
@pytest.mark.parametrize("seconds", ["0", "-1", "301", "1.5", "soon", "9" * 5000], ids=lambda text: text[:5])
def test_bad_duration_is_rejected(member, seconds):
    assert get(member.address, PROFILE + seconds) == (400, b"seconds must be a whole number from 1 to 300\n")


@pytest.mark.slow
def test_other_routes_explain_what_is_served(member):
    for path, expected in (("", 200), ("/", 200), ("/heap", 501), ("/goroutine?debug=2", 501), ("/trace", 501)):
        status, body = get(member.address, f"/debug/pprof{path}")
        assert (status, b"/debug/pprof/profile" in body) == (expected, True)
    assert get(member.address, "/debug/pprof/other")[0] == get(member.address, "/debug/pprofile")[0] == 404
    assert get(member.address, f"{PROFILE}1", "POST")[0] == 405


@pytest.mark.smoke
def test_only_root_gets_a_profile_once_authentication_is_enabled():
    with start_kvorum(FLAGS) as server, Api(server.address) as api:
        for name in ("root", "ann"):
            api(rpc.AuthUserAddRequest(name=name, password=name))
        api(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
        api(rpc.AuthEnableRequest())
        root, ann = (api(rpc.AuthenticateRequest(name=name, password=name)).token for name in ("root", "ann"))
        for headers in ({}, {"Authorization": ann}, {"Authorization": "forged.1"}):
            status, body = get(server.address, f"{PROFILE}1", **headers)
            assert (status, b"root role" in body) == (403, True)
        assert get(server.address, f"{PROFILE}1", Authorization=root)[0] == 200


@pytest.mark.slow
def test_member_without_the_flag_has_no_route_and_no_sockets():
    with start_kvorum() as server:
        assert get(server.address, f"{PROFILE}1")[0] == 404
        names = [path.name for path in Path(server.data_dir, "member/run").iterdir()]
    assert names and not [name for name in names if name.startswith("profile")]


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_proxy_serves_a_profile_of_all_workers_only_at_its_metrics_address(member, tmp_path, workers):
    proxy = Proxy(Kind.KVORUM, tmp_path, [member.address], {"enable-pprof": "true", "workers": str(workers)})
    proxy.flags["metrics-addr"] = f"http://{proxy.peer_address}"
    with proxy:
        assert get(proxy.address, f"{PROFILE}1") == (403, b"profiles are served only at --metrics-addr\n")
        profile = decode(get(proxy.peer_address, f"{PROFILE}1")[1])
    assert cpu_by_process(profile).keys() - {"supervisor"} == {f"proxy{index}" for index in range(workers)}
