"""TLS on both sides of a proxy: etcdctl's to it, and its own to the member."""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadtest.harness.launcher import Kind, Server, etcd_tool, wait_until
from loadtest.harness.proxies import Proxy
from tests.clients.etcdctl import environment
from tests.node.raft.peers.certificates import Authority, Files
from tests.servers import SUBJECT
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("tls")


@pytest.fixture(scope="module")
def ca(folder: Path) -> Authority:
    return Authority(folder, "authority")


@pytest.fixture(scope="module")
def nameless_certificate(ca: Authority) -> Files:
    """A certificate without a common name, which the proxy presents to members and clients."""
    return ca.certificate("")


@pytest.fixture(scope="module")
def member(folder: Path, ca: Authority) -> Iterator[Server]:
    """A member that requires client certificates."""
    (folder / "member").mkdir()
    server = Server(SUBJECT, folder / "member")
    files = ca.certificate("member")
    server.flags |= {
        "listen-client-urls": f"https://{server.address}",
        "advertise-client-urls": f"https://{server.address}",
        "cert-file": str(files.certificate),
        "key-file": str(files.key),
        "trusted-ca-file": str(ca.file),
        "client-cert-auth": "true",
    }
    with contextlib.closing(server):
        server.start()
        yield server


@contextlib.contextmanager
def running_tls_proxy(folder: Path, name: str, endpoint: str, flags: dict[str, str]) -> Iterator[Proxy]:
    directory = folder / name
    directory.mkdir()
    if SUBJECT is Kind.KVORUM:  # when shedding begins, it also closes the connection of a pending health check
        flags = {"shed-after": "0", **flags}
    with contextlib.closing(Proxy(SUBJECT, directory, [endpoint], flags)) as proxy:
        proxy.start()
        yield proxy


def health(proxy: Server) -> dict[str, str]:
    command = ["curl", "-s", "-k", f"https://{proxy.address}/health"]
    return json.loads(subprocess.run(command, capture_output=True, timeout=DEADLINE_S, check=True).stdout)


def etcdctl(proxy: Server, *arguments: str) -> subprocess.CompletedProcess[str]:
    """etcdctl over TLS to the proxy."""
    return subprocess.run(
        [str(etcd_tool("etcdctl")), f"--endpoints=https://{proxy.address}", *arguments],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        env=environment(),
        check=False,
    )


def upstream_flags(ca: Authority, files: Files) -> dict[str, str]:
    return {"cacert": str(ca.file), "cert": str(files.certificate), "key": str(files.key)}


def listen_flags(files: Files) -> dict[str, str]:
    return {"cert-file": str(files.certificate), "key-file": str(files.key)}


def test_mtls_works_on_client_and_member_side(
    folder: Path, ca: Authority, nameless_certificate: Files, member: Server
) -> None:
    flags = {
        **upstream_flags(ca, nameless_certificate),
        **listen_flags(nameless_certificate),
        "trusted-ca-file": str(ca.file),
        "metrics-addr": "",
    }
    with running_tls_proxy(folder, "both", f"https://{member.address}", flags) as proxy:
        client = ca.certificate("client")
        client_flags = (f"--cacert={ca.file}", f"--cert={client.certificate}", f"--key={client.key}")
        assert etcdctl(proxy, *client_flags, "put", "tls/a", "1").stdout == "OK\n"
        assert etcdctl(proxy, *client_flags, "get", "tls/a").stdout == "tls/a\n1\n"
        untrusted = etcdctl(proxy, f"--cacert={ca.file}", "--dial-timeout=1s", "--command-timeout=2s", "get", "tls/a")
        assert untrusted.returncode != 0, "a client without a certificate"


def test_endpoint_without_scheme_uses_tls_when_certificate_flags_are_set(
    folder: Path, ca: Authority, nameless_certificate: Files, member: Server
) -> None:
    flags = {**upstream_flags(ca, nameless_certificate), "auto-tls": "true"}
    with running_tls_proxy(folder, "auto", member.address, flags) as proxy:
        assert (
            etcdctl(proxy, "--insecure-transport=false", "--insecure-skip-tls-verify", "put", "tls/b", "2").stdout
            == "OK\n"
        )
        fixtures_dir = proxy.data_dir / "fixtures" / "proxy"
        assert (fixtures_dir / "cert.pem").exists() and (fixtures_dir / "key.pem").exists()
        assert etcdctl(proxy, f"--cacert={fixtures_dir / 'cert.pem'}", "get", "tls/b").stdout == "tls/b\n2\n"
        wait_for(lambda: health(proxy) == {"health": "true", "reason": ""})  # a check has a one-second timeout


def test_member_with_untrusted_ca_is_rejected_unless_verify_is_skipped(
    folder: Path, ca: Authority, nameless_certificate: Files, member: Server
) -> None:
    other = Authority(folder, "other")
    flags = {**upstream_flags(other, nameless_certificate), **listen_flags(nameless_certificate)}
    with running_tls_proxy(folder, "wrong", member.address, flags) as proxy:
        client_flags = (f"--cacert={ca.file}", "--command-timeout=2s")
        rejected = etcdctl(proxy, *client_flags, "get", "tls/a")
        assert rejected.returncode != 0
        assert health(proxy)["health"] == "false"
        wait_for(lambda: proxy.log_records("an endpoint cannot be reached"))
        lost = proxy.log_records("an endpoint cannot be reached")[0]
        assert (lost["level"], lost["endpoint"]) == ("warn", member.address)
        assert "certificate verify failed" in lost["error"]
    with running_tls_proxy(folder, "any", member.address, {**flags, "insecure-skip-tls-verify": "true"}) as proxy:
        assert etcdctl(proxy, f"--cacert={ca.file}", "put", "tls/c", "3").stdout == "OK\n"


def test_upstream_certificate_with_common_name_fails_startup(folder: Path, ca: Authority, member: Server) -> None:
    files = ca.certificate("root")
    with (
        pytest.raises(RuntimeError, match=r"cert has non empty Common Name \(root\).* without a common name"),
        running_tls_proxy(folder, "named", member.address, upstream_flags(ca, files)),
    ):
        raise AssertionError("it started")


def test_tls_min_version_rejects_older_clients(
    folder: Path, ca: Authority, nameless_certificate: Files, member: Server
) -> None:
    flags = {
        **upstream_flags(ca, nameless_certificate),
        **listen_flags(nameless_certificate),
        "tls-min-version": "TLS1.3",
    }
    with running_tls_proxy(folder, "versions", member.address, flags) as proxy:
        old = subprocess.run(
            ["curl", "-s", "-k", "--tls-max", "1.2", f"https://{proxy.address}/health"], timeout=DEADLINE_S, check=False
        )
        assert old.returncode == 35, "the TLS handshake fails"
        subprocess.run(["curl", "-s", "-k", f"https://{proxy.address}/health"], timeout=DEADLINE_S, check=True)


def test_certificates_and_crl_are_reloaded_without_restart(folder: Path, ca: Authority, member: Server) -> None:
    """Both the client certificate towards members, which trust only the second, and the server certificate."""
    untrusted = Authority(folder, "stranger").certificate("")
    flags = {
        **upstream_flags(ca, untrusted),
        **listen_flags(untrusted),
        "trusted-ca-file": str(ca.file),
        "client-crl-file": str(folder / "revoked.pem"),
        "metrics-addr": "",
        "workers": "2",
    }
    (folder / "revoked.pem").write_bytes(ca.revoked())
    with running_tls_proxy(folder, "renewed", f"https://{member.address}", flags) as proxy:
        client = ca.certificate("client")
        client_flags = (f"--cert={client.certificate}", f"--key={client.key}", "--command-timeout=2s")
        trusting_flags = (f"--cacert={ca.file}", *client_flags)
        assert etcdctl(proxy, "--insecure-skip-tls-verify", *client_flags, "get", "tls/a").returncode != 0
        good = ca.certificate("")
        untrusted.key.write_bytes(good.key.read_bytes())
        untrusted.certificate.write_bytes(good.certificate.read_bytes())
        wait_until(
            lambda: etcdctl(proxy, *trusting_flags, "put", "tls/a", "1").stdout == "OK\n",
            "the renewed files to be used",
        )
        (folder / "revoked.pem").write_bytes(ca.revoked(client.certificate))

        def logs_the_revocation() -> bool:
            """etcdctl may time out before a paused proxy has seen its certificate."""
            assert etcdctl(proxy, *trusting_flags, "get", "tls/a").returncode != 0
            return any(
                line["error"].endswith(" is revoked") and line["remote-addr"].startswith("127.0.0.1:")
                for line in proxy.log_records("rejected connection on client endpoint")
            )

        wait_for(logs_the_revocation)
