"""TLS of a member that runs: who is let in, files that are renewed, both schemes on one port."""

import socket
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from loadtest.harness.launcher import Port, Server, etcd_tool, wait_until
from tests.clients.etcdctl import environment
from tests.node.raft.peers.certificates import Authority, Files
from tests.servers import SUBJECT

TIMEOUT_S = 30.0
REJECTED = "rejected connection on client endpoint"


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ours"), "ours")


@pytest.fixture(scope="module")
def shown(ours: Authority) -> Files:
    return ours.certificate("member")


@pytest.fixture(scope="module")
def known(ours: Authority) -> Files:
    """A client's certificate."""
    return ours.certificate("client", ["client.example"])


@pytest.fixture(scope="module")
def revoked(ours: Authority, tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("revoked") / "revoked.pem"
    path.write_bytes(ours.revoked())
    return path


@pytest.fixture(scope="module")
def metrics() -> Iterator[Port]:
    port = Port()
    yield port
    port.release()


@pytest.fixture(scope="module")
def member(
    ours: Authority, shown: Files, revoked: Path, metrics: Port, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Server]:
    """It asks for certificates without a file of authorities, and serves http and https on one port."""
    server = Server(SUBJECT, tmp_path_factory.mktemp("member"))
    server.flags |= {
        "listen-client-urls": f"http://{server.address},https://{server.address}",
        "advertise-client-urls": f"https://{server.address}",
        "listen-metrics-urls": f"https://127.0.0.1:{metrics.number}",
        "cert-file": str(shown.certificate),
        "key-file": str(shown.key),
        "client-cert-auth": "true",
        "client-crl-file": str(revoked),
        "client-cert-allowed-hostname": "client.example",
        "front-workers": "2",
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SSL_CERT_FILE", str(ours.file))  # the system's authorities
        server.start()
    yield server
    server.close()


def etcdctl(
    member: Server, ours: Authority, files: Files | None, *arguments: str, patience: str = "10s"
) -> subprocess.CompletedProcess[str]:
    shown = [f"--cert={files.certificate}", f"--key={files.key}"] if files is not None else []
    limits = ("--dial-timeout=2s", f"--command-timeout={patience}")
    command = [str(etcd_tool("etcdctl")), f"--endpoints=https://{member.address}", f"--cacert={ours.file}"]
    return subprocess.run(
        [*command, *shown, *limits, *arguments],
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        env=environment(),
        check=False,
    )


def is_turned_away(member: Server, ours: Authority, files: Files | None) -> bool:
    """etcdctl tries again until its time is over."""
    return etcdctl(member, ours, files, "put", "a", "1", patience="1s").returncode != 0


def refused(member: Server) -> list[dict[str, Any]]:
    return [line for line in member.log_records() if line["msg"] == REJECTED]


def page(port: int, ours: Authority, files: Files | None) -> int:
    """curl's exit status for a metrics page."""
    shown = ["--cert", str(files.certificate), "--key", str(files.key)] if files is not None else []
    command = ["curl", "-sf", "--cacert", str(ours.file), *shown, f"https://127.0.0.1:{port}/metrics"]
    return subprocess.run(command, capture_output=True, timeout=TIMEOUT_S, check=False).returncode


def test_nobody_is_let_in_without_a_certificate(member: Server, metrics: Port, ours: Authority, known: Files) -> None:
    assert is_turned_away(member, ours, None)
    wait_until(lambda: bool(refused(member)), "a line about it")
    line = refused(member)[0]
    assert (line["level"], line["error"]) == ("warn", "peer did not return a certificate")
    host, _, port = line["remote-addr"].partition(":")
    assert host == "127.0.0.1" and port.isdecimal()
    done = etcdctl(member, ours, known, "put", "a", "1")
    assert done.stdout == "OK\n", done.stderr
    assert page(metrics.number, ours, None) != 0
    assert page(metrics.number, ours, known) == 0


def test_only_the_hosts_that_are_allowed(member: Server, ours: Authority) -> None:
    assert is_turned_away(member, ours, ours.certificate("other", ["other.example"]))
    wait_until(lambda: any("other.example" in line["error"] for line in refused(member)), "a line about it")


def test_a_list_of_revoked_certificates_that_is_renewed(member: Server, ours: Authority, revoked: Path) -> None:
    files = ours.certificate("gone", ["client.example"])
    assert etcdctl(member, ours, files, "get", "a").returncode == 0
    revoked.write_bytes(ours.revoked(files.certificate))
    assert is_turned_away(member, ours, files)
    wait_until(lambda: any(line["error"].endswith(" is revoked") for line in refused(member)), "a line about it")


def test_renewed_certificates_are_shown_without_a_restart(
    member: Server, ours: Authority, shown: Files, known: Files
) -> None:
    host, port = member.address.split(":")
    context = ssl.create_default_context(cafile=str(ours.file))
    context.load_cert_chain(known.certificate, known.key)

    def connect() -> ssl.SSLSocket:
        return context.wrap_socket(socket.create_connection((host, int(port)), TIMEOUT_S), server_hostname="localhost")

    def get(connection: ssl.SSLSocket) -> bytes:
        connection.sendall(b"GET /health HTTP/1.1\r\nhost: a\r\n\r\n")
        return connection.recv(1000)

    with connect() as before:
        assert b" 200 " in get(before)
        renewed = ours.certificate("renewed")
        shown.certificate.write_bytes(renewed.certificate.read_bytes())
        shown.key.write_bytes(renewed.key.read_bytes())
        for _ in "1234":  # whichever process takes it
            with connect() as after:
                assert ("commonName", "renewed") in [name[0] for name in (after.getpeercert() or {})["subject"]]
        assert b" 200 " in get(before)


def test_plain_connections_on_the_same_port(member: Server) -> None:
    """As the http URL says."""
    command = [str(etcd_tool("etcdctl")), f"--endpoints=http://{member.address}", "get", "a"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, env=environment(), check=False)
    assert done.returncode == 0, done.stderr
