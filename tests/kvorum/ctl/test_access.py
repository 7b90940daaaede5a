"""Connecting to a cluster, compared with etcdctl: certificates, users, several endpoints, unresponsive endpoints."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from loadtest.harness.launcher import Port
from tests.kvorum.ctl.side_by_side import ETCDCTL, KVORUMCTL, run
from tests.node.raft.peers.certificates import Authority
from tests.servers import start_etcd

pytestmark = pytest.mark.live


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """(CA file, certificate, key, file of an unrelated CA)"""
    folder = tmp_path_factory.mktemp("certificates")
    authority = Authority(folder, "ours")
    pair = authority.certificate("member")
    return authority.file, pair.certificate, pair.key, Authority(folder, "strangers").file


def flags_for(port, certificate, key):
    url = f"https://127.0.0.1:{port.number}"
    return {
        "cert-file": str(certificate),
        "key-file": str(key),
        "listen-client-urls": url,
        "advertise-client-urls": url,
    }


@pytest.fixture(scope="module")
def server(files):
    """A server with TLS and the users root (password rp) and u (password up), who may access the key `open`."""
    authority, certificate, key, _ = files
    with Port() as port, start_etcd(flags_for(port, certificate, key)) as server:
        address = f"--endpoints=https://127.0.0.1:{port.number} --cacert={authority}"
        for line in (
            "user add root:rp",
            "user add u:up",
            "role add r",
            "role grant-permission r readwrite open",
            "user grant-role u r",
            "auth enable",
            "put open 1 --user=root:rp",
        ):
            assert run(ETCDCTL, server, f"{address} {line}").status == 0
        yield server, f"127.0.0.1:{port.number}"


@pytest.fixture
def unused_address():
    """An address where nothing listens."""
    with Port() as port:
        yield f"127.0.0.1:{port.number}"


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize(
    "line",
    [
        "--endpoints=https://HERE --cacert=CA get open --user=u:up",
        "--endpoints=https://HERE --cacert=CA get open --user=u --password=up",
        "--endpoints=HERE --cacert=CA get open --user=u:up",
        "--endpoints=HERE --insecure-transport=false --insecure-skip-tls-verify get open --user=u:up",
        "--endpoints=HERE --cert=CERT --key=KEY --cacert=CA get open --user=u:up",
        "--endpoints=HERE --cacert=CA get open --user=u:wrong",
        "--endpoints=HERE --cacert=CA get open --user=u:up --password=up",
        "--endpoints=HERE --cacert=CA get closed --user=u:up",
        "--endpoints=HERE --cacert=CA put open 1 --user=u:up",
        "--endpoints=HERE --cacert=CA get open",
        "--endpoints=HERE --cacert=CA endpoint health --user=u:up -w fields",
        "--endpoints=HERE --cacert=CA user get u --user=u:up",
        "--endpoints=HERE --cacert=STRANGER get open --user=u:up --command-timeout=1s",
        "--endpoints=HERE get open --command-timeout=1s",
        "--endpoints=http://HERE --cacert=CA get open --command-timeout=1s",
        "--endpoints=HERE --cert=CERT get open",
        "--endpoints=HERE --cacert=/does/not/exist get open",
        "--endpoints=NOWHERE get a --command-timeout=500ms",
        "--endpoints=NOWHERE put a 1 --command-timeout=500ms",
        "--endpoints=NOWHERE,HERE --cacert=CA get open --user=u:up",
        "--endpoints=NOWHERE endpoint status --command-timeout=500ms",
        "--endpoints=NOWHERE,HERE --cacert=CA endpoint health --user=u:up --command-timeout=500ms",
    ],
)
def test_tls_auth_and_endpoint_flags_give_same_result_as_etcdctl(server, files, unused_address, line):
    server, address = server
    names = dict(zip(("CA", "CERT", "KEY", "STRANGER"), map(str, files), strict=True))
    names |= {"HERE": address, "NOWHERE": unused_address}
    words = []
    for word in line.split():
        flag, mark, value = word.partition("=")
        for name in sorted(names, key=len, reverse=True):
            value = value.replace(name, names[name]) if mark else value
        words.append(flag + mark + value)
    with ThreadPoolExecutor() as pool:  # most cases wait for a timeout
        ours, theirs = pool.map(lambda program: run(program, server, " ".join(words)), (KVORUMCTL, ETCDCTL))
    assert ours.status == theirs.status, (ours, theirs)
    if "health" not in line:
        assert ours.out == theirs.out
        assert ours.error.split(":")[0] == theirs.error.split(":")[0]


@pytest.fixture(scope="module")
def unresponsive():
    """An address that accepts connections but never responds."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.mark.slow
def test_dial_timeout_limits_the_login_at_an_unresponsive_endpoint(server, unresponsive):
    """Otherwise the command would wait for half a minute."""
    line = f"--endpoints={unresponsive} --user=u:up --dial-timeout=300ms --command-timeout=100s get open"
    ours, theirs = (run(program, server[0], line) for program in (KVORUMCTL, ETCDCTL))
    assert (ours.status, ours.error) == (theirs.status, theirs.error) == (2, "Error: context deadline exceeded")


@pytest.mark.parametrize("limit", ["0s", "-1s"])
def test_zero_or_negative_command_timeout_fails_immediately(server, unresponsive, limit):
    result = run(KVORUMCTL, server[0], f"--endpoints={unresponsive} --command-timeout={limit} get open")
    assert (result.status, result.error) == (1, "Error: context deadline exceeded")


@pytest.mark.slow
def test_max_request_and_receive_bytes_flags_limit_message_size():
    error_prefix = "Error: rpc error: code = ResourceExhausted desc = "
    with start_etcd() as server:
        assert run(KVORUMCTL, server, "put a 0123456789").status == 0
        assert run(KVORUMCTL, server, "get a --max-recv-bytes=10").error.startswith(
            f"{error_prefix}grpc: received message larger"
        )
        sent = run(KVORUMCTL, server, "get a --max-request-bytes=2")
        assert (sent.status, sent.error) == (1, f"{error_prefix}trying to send message larger than max (3 vs. 2)")
        ours, theirs = (run(program, server, "put a", stdin="x" * 2_200_000) for program in (KVORUMCTL, ETCDCTL))
        assert (ours.status, ours.error) == (theirs.status, theirs.error)
