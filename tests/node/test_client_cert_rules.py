"""Which client certificates a real member accepts, configured by flags or by etcd's configuration file."""

import http.client
import ssl
from collections.abc import Callable
from pathlib import Path

import pytest

from loadtest.harness.launcher import Port
from tests.node.raft.peers.certificates import Authority, Files
from tests.servers import start_kvorum
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


def status(port: int, authority: Authority, client: Files) -> int | None:
    """The status of /health for this client; None if it is rejected."""
    context = ssl.create_default_context(cafile=str(authority.file))
    context.load_cert_chain(client.certificate, client.key)
    connection = http.client.HTTPSConnection("127.0.0.1", port, context=context, timeout=DEADLINE_S)
    try:
        connection.request("GET", "/health")
        return connection.getresponse().status
    except ssl.SSLError, ConnectionError:
        return None
    finally:
        connection.close()


def by_file(folder: Path, url: str, server: Files, authority: Authority, _bad: Files) -> dict[str, str]:
    path = folder / "member.yml"
    path.write_text(
        f"""
        data-dir: {folder / "data"}
        listen-client-urls: {url}
        listen-peer-urls: unix://{folder / "p.sock"}
        client-transport-security:
          cert-file: {server.certificate}
          key-file: {server.key}
          client-cert-auth: true
          trusted-ca-file: {authority.file}
          allowed-cn: [good]
        """
    )
    return {"config-file": str(path)}


def by_flags(url: str, server: Files, authority: Authority) -> dict[str, str]:
    return {
        "listen-client-urls": url,
        "advertise-client-urls": url,
        "cert-file": str(server.certificate),
        "key-file": str(server.key),
        "trusted-ca-file": str(authority.file),
    }


def by_host_name(_folder: Path, url: str, server: Files, authority: Authority, _bad: Files) -> dict[str, str]:
    return {**by_flags(url, server, authority), "client-cert-allowed-hostname": "good.example"}


def by_crl(folder: Path, url: str, server: Files, authority: Authority, bad: Files) -> dict[str, str]:
    (folder / "revoked.pem").write_bytes(authority.revoked(bad.certificate))
    return {**by_flags(url, server, authority), "client-crl-file": str(folder / "revoked.pem")}


@pytest.mark.parametrize("settings", [by_file, by_host_name, by_crl])
def test_allowed_cn_allowed_hostname_and_crl_admit_only_permitted_client(
    tmp_path: Path, settings: Callable[[Path, str, Files, Authority, Files], dict[str, str]]
) -> None:
    authority = Authority(tmp_path, "authority")
    server = authority.certificate("server")
    good, bad = (authority.certificate(name, [f"{name}.example"]) for name in ("good", "bad"))
    port = Port()
    try:
        flags = settings(tmp_path, f"https://127.0.0.1:{port.number}", server, authority, bad)
        with start_kvorum(flags):
            assert status(port.number, authority, good) == 200
            assert status(port.number, authority, bad) is None
    finally:
        port.release()
