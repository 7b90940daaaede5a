"""A command that lacks TLS flags for one of its clusters names those flags."""

import os
import subprocess

import pytest

from loadtest.harness.deployment import running_deployment
from loadtest.harness.replicas import tool_path
from tests.keyspaces import create_keyspace
from tests.servers import start_kvorum
from tests.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.live


@pytest.fixture(scope="module")
def names():
    with running_deployment(1, flags={"bcrypt-cost": "4"}) as deployment, start_kvorum() as plain:
        create_keyspace(plain, "a")
        yield {"plain": plain.address, "tls": deployment.clusters[0].addresses[0], "ca": deployment.clusters[0].tls.ca}


@pytest.mark.full
@pytest.mark.parametrize(
    ("line", "flag"),
    [
        ("--endpoints={plain} keyspace move a --to={tls}", "pass --to-cacert"),
        ("--endpoints={plain} keyspace move a --to=https://{tls}", "Check --to-cacert"),
        ("--endpoints={plain} keyspace move a --to={tls} --to-cacert={ca}", "--to-cert and --to-key"),
        ("--endpoints={tls} keyspace move a --to={plain}", "pass --cacert"),
        ("--endpoints={plain} --keyspace=b replica follow --source={tls}", "pass --source-cacert"),
        ("--endpoints={plain} migrate --into=v2 --source={tls}", "pass --source-cacert"),
        ("--endpoints={plain} make-mirror --once {tls}", "pass --dest-cacert"),
        ("--endpoints={plain} make-mirror --once --dest-keyspace=a {tls}", "pass --dest-cacert"),
        ("--endpoints={plain} make-mirror --dest-keyspace=a {tls}", "pass --dest-cacert"),
        ("--endpoints={plain} make-mirror --once --dest-keyspace=a {tls} --dest-cacert={ca}", "--dest-cert and"),
        ("--endpoints={plain} --keyspace=b replica follow --source={tls} --source-keyspace=a", "pass --source-cacert"),
        ("--endpoints={tls} make-mirror --once {plain}", "pass --cacert"),
        ("--endpoints={tls} --keyspace=a make-mirror --once {plain}", "pass --cacert"),
        ("--endpoints={tls} --keyspace=a get k --command-timeout=2s", "pass --cacert"),
        ("--endpoints={tls} snapshot save {ca}.db", "pass --cacert"),
    ],
)
def test_connection_error_names_the_missing_tls_flag(names, line, flag):
    result = subprocess.run(
        [tool_path("kvorumctl"), *line.format(**names).split()], capture_output=True, text=True, timeout=DEADLINE_S
    )
    assert result.returncode and flag in result.stderr


@pytest.mark.full
@pytest.mark.parametrize("flag", ["--dest-keyspace=a", "--dest-user=a:b"])
def test_mirror_blames_its_unreachable_destination(names, flag):
    command = [tool_path("kvorumctl"), f"--endpoints={names['plain']}", "make-mirror", flag, names["tls"]]
    result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S)
    assert "Error: destination: " in result.stderr and "--endpoints" not in result.stderr


@pytest.mark.full
@pytest.mark.parametrize(
    "line",
    [
        *(
            "--endpoints=http://{tls} --cacert={ca} " + command
            for command in (
                *("get k", "watch k", "lock k", "elect -l k", "lease grant 5", "lease keep-alive 5", "check perf"),
                *("endpoint health", "endpoint status", "endpoint hashkv --cluster", "defrag", "cluster status"),
                *("backup follow --to=backup", "loadtest mixed_kv"),
            )
        ),
        "--endpoints={plain} keyspace move a --to=http://{tls} --to-cacert={ca}",
        "--endpoints={plain} --keyspace=b replica follow --source=http://{tls} --source-cacert={ca}",
        "--endpoints={plain} migrate --into=v2 --source=http://{tls} --source-cacert={ca}",
        "--endpoints={plain} make-mirror http://{tls} --dest-cacert={ca}",
        "--endpoints=http://{tls} --ca-file={ca} ls",
    ],
)
def test_http_endpoint_with_certificates_is_named_as_the_cause(names, line, tmp_path):
    command, log = [tool_path("kvorumctl"), *line.format(**names).split()], tmp_path / "stderr"
    environment = os.environ | {"ETCDCTL_API": "2" if "--ca-file" in line else "3"}
    with log.open("w") as file, subprocess.Popen(command, stderr=file, cwd=tmp_path, env=environment) as process:
        try:
            wait_for(lambda: "use https://" in log.read_text() or process.poll() is not None)
        finally:
            process.kill()
    # A command that runs as a service does not start.
    cause = "cacert has no effect on the http:// URLs" if " follow " in line else "has http://, which disables TLS"
    assert cause in log.read_text() and "pass --" not in log.read_text()
