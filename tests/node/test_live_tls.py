"""TLS of a live member: accepted clients, rotated files, and both schemes on one port."""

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
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

REJECTED = "rejected connection on client endpoint"


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ours"), "ours")


@pytest.fixture(scope="module")
def server_files(ca: Authority) -> Files:
    return ca.certificate("member")


@pytest.fixture(scope="module")
def client_files(ca: Authority) -> Files:
    """A client's certificate."""
    return ca.certificate("client", ["client.example"])


@pytest.fixture(scope="module")
def revoked(ca: Authority, tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("revoked") / "revoked.pem"
    path.write_bytes(ca.revoked())
    return path


@pytest.fixture(scope="module")
def metrics() -> Iterator[Port]:
    port = Port()
    yield port
    port.release()


@pytest.fixture(scope="module")
def member(
    ca: Authority, server_files: Files, revoked: Path, metrics: Port, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Server]:
    """A member that requires client certificates, and serves http and https on one port."""
    server = Server(SUBJECT, tmp_path_factory.mktemp("member"))
    server.flags |= {
        "listen-client-urls": f"http://{server.address},https://{server.address}",
        "advertise-client-urls": f"https://{server.address}",
        "listen-metrics-urls": f"https://127.0.0.1:{metrics.number}",
        "cert-file": str(server_files.certificate),
        "key-file": str(server_files.key),
        "client-cert-auth": "true",
        "trusted-ca-file": str(ca.file),
        "client-crl-file": str(revoked),
        "client-cert-allowed-hostname": "client.example",
        "front-workers": "2",
    }
    server.start()
    yield server
    server.close()


def etcdctl(
    member: Server, ca: Authority, files: Files | None, *arguments: str, timeout: str = "10s"
) -> subprocess.CompletedProcess[str]:
    cert_flags = [f"--cert={files.certificate}", f"--key={files.key}"] if files is not None else []
    limits = ("--dial-timeout=2s", f"--command-timeout={timeout}")
    command = [str(etcd_tool("etcdctl")), f"--endpoints=https://{member.address}", f"--cacert={ca.file}"]
    return subprocess.run(
        [*command, *cert_flags, *limits, *arguments],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        env=environment(),
        check=False,
    )


def is_rejected(member: Server, ca: Authority, files: Files | None) -> bool:
    """etcdctl retries until its timeout."""
    return etcdctl(member, ca, files, "put", "a", "1", timeout="1s").returncode != 0


def rejection_lines(member: Server) -> list[dict[str, Any]]:
    return [line for line in member.log_records() if line["msg"] == REJECTED]


def page(port: int, ca: Authority, files: Files | None) -> int:
    """curl's exit status for a metrics page."""
    cert_flags = ["--cert", str(files.certificate), "--key", str(files.key)] if files is not None else []
    command = ["curl", "-sf", "--cacert", str(ca.file), *cert_flags, f"https://127.0.0.1:{port}/metrics"]
    return subprocess.run(command, capture_output=True, timeout=DEADLINE_S, check=False).returncode


def test_client_and_metrics_ports_require_client_certificate(
    member: Server, metrics: Port, ca: Authority, client_files: Files
) -> None:
    assert is_rejected(member, ca, None)
    wait_until(lambda: bool(rejection_lines(member)), "a line about it")
    line = rejection_lines(member)[0]
    assert (line["level"], line["error"]) == ("warn", "peer did not return a certificate")
    host, _, port = line["remote-addr"].partition(":")
    assert host == "127.0.0.1" and port.isdecimal()
    result = etcdctl(member, ca, client_files, "put", "a", "1")
    assert result.stdout == "OK\n", result.stderr
    assert page(metrics.number, ca, None) != 0
    assert page(metrics.number, ca, client_files) == 0


def test_client_certificate_outside_allowed_hostname_is_rejected(member: Server, ca: Authority) -> None:
    assert is_rejected(member, ca, ca.certificate("other", ["other.example"]))
    wait_until(lambda: any("other.example" in line["error"] for line in rejection_lines(member)), "a line about it")


def test_updated_crl_takes_effect_without_restart(member: Server, ca: Authority, revoked: Path) -> None:
    files = ca.certificate("gone", ["client.example"])
    assert etcdctl(member, ca, files, "get", "a").returncode == 0
    revoked.write_bytes(ca.revoked(files.certificate))
    assert is_rejected(member, ca, files)
    wait_until(
        lambda: any(line["error"].endswith(" is revoked") for line in rejection_lines(member)), "a line about it"
    )


def test_rotated_server_certificate_is_used_without_restart(
    member: Server, ca: Authority, server_files: Files, client_files: Files
) -> None:
    host, port = member.address.split(":")
    context = ssl.create_default_context(cafile=str(ca.file))
    context.load_cert_chain(client_files.certificate, client_files.key)

    def connect() -> ssl.SSLSocket:
        return context.wrap_socket(socket.create_connection((host, int(port)), DEADLINE_S), server_hostname="localhost")

    def get(connection: ssl.SSLSocket) -> bytes:
        connection.sendall(b"GET /health HTTP/1.1\r\nhost: a\r\n\r\n")
        return connection.recv(1000)

    with connect() as before:
        assert b" 200 " in get(before)
        renewed = ca.certificate("renewed")
        server_files.certificate.write_bytes(renewed.certificate.read_bytes())
        server_files.key.write_bytes(renewed.key.read_bytes())
        for _ in "1234":  # whichever process takes it
            with connect() as after:
                assert ("commonName", "renewed") in [name[0] for name in (after.getpeercert() or {})["subject"]]
        assert b" 200 " in get(before)


def test_plaintext_client_works_on_port_shared_with_tls(member: Server) -> None:
    """As the http URL says."""
    command = [str(etcd_tool("etcdctl")), f"--endpoints=http://{member.address}", "get", "a"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, env=environment(), check=False)
    assert result.returncode == 0, result.stderr
