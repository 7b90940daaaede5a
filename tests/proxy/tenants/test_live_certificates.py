"""Tenants by the common name of the client's certificate."""

import contextlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadtest.harness.launcher import Server, etcd_tool
from loadtest.harness.proxies import Proxy
from tests.clients.etcdctl import environment
from tests.node.raft.peers.certificates import Authority
from tests.servers import SUBJECT
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

FILE = """
tenants:
  - {name: alpha, namespace: cn-alpha/, common_names: [alpha-client]}
  - {name: beta, namespace: cn-beta/, common_names: [beta-client]}
"""


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("authority"), "authority")


@pytest.fixture(scope="module")
def mtls_proxy(kvorum_server: Server, ca: Authority, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Proxy]:
    """A proxy that requires client certificates."""
    directory = tmp_path_factory.mktemp("secured")
    path = directory / "tenants.yaml"
    path.write_text(FILE)
    files = ca.certificate("proxy")
    flags = {
        "cert-file": str(files.certificate),
        "key-file": str(files.key),
        "trusted-ca-file": str(ca.file),
        "namespaces-file": str(path),
    }
    with contextlib.closing(Proxy(SUBJECT, directory, [kvorum_server.address], flags)) as proxy:
        proxy.start()
        yield proxy


def test_client_certificate_selects_tenant_namespace(mtls_proxy: Proxy, ca: Authority) -> None:
    def etcdctl(name: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        files = ca.certificate(name)
        command = [str(etcd_tool("etcdctl")), f"--endpoints=https://{mtls_proxy.address}"]
        tls_flags = [f"--cacert={ca.file}", f"--cert={files.certificate}", f"--key={files.key}"]
        return subprocess.run(
            [*command, *tls_flags, *arguments],
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            env=environment(),
            check=False,
        )

    assert etcdctl("alpha-client", "put", "k", "of alpha").stdout == "OK\n"
    assert etcdctl("beta-client", "put", "k", "of beta").stdout == "OK\n"
    assert etcdctl("alpha-client", "get", "--prefix", "").stdout == "k\nof alpha\n"
    assert etcdctl("beta-client", "get", "--from-key", "a").stdout == "k\nof beta\n"
    unknown_client = etcdctl("stranger", "get", "k")
    assert "no namespace is served to this caller" in unknown_client.stderr


def test_common_names_require_trusted_ca_file(tmp_path: Path) -> None:
    path = tmp_path / "tenants.yaml"
    path.write_text(FILE)
    command = [sys.executable, "-m", "kvorum.proxy", "start", "--listen-addr=127.0.0.1:0", f"--namespaces-file={path}"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert result.returncode == 1
    assert f"{path}: tenants[0].common_names: needs --trusted-ca-file" in result.stderr
