"""A new cluster that bootstraps through v3 discovery, with kvorum or etcd as the service (behaviour CL-8 to CL-10)."""

import contextlib
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

import orjson
import pytest

from kvorum.base.net.self_signed import write_certificate
from loadtest.harness.cluster import call_json
from loadtest.harness.launcher import READY_TIMEOUT_S, Kind, Server, etcd_tool, running, wait_until
from tests.node.discovery_service import SIZE, TOKEN, announce
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live


@contextlib.contextmanager
def members(directory: Path, names: str, flags: Mapping[str, str]) -> Iterator[list[Server]]:
    servers = []
    try:
        for name in names:
            (directory / name).mkdir()
            servers.append(Server(Kind.KVORUM, directory / name, {"initial-cluster": "", **flags}, name))
        yield servers
    finally:
        for member in servers:
            member.close()


def last_error(member: Server) -> str:
    line = orjson.loads(member.log_tail(1))
    assert line["msg"] == "discovery failed"
    return str(line["error"])


@pytest.mark.smoke
@pytest.mark.parametrize("kind", list(Kind))
def test_three_members_bootstrap_via_v3_discovery_and_fourth_is_rejected(kind: Kind, tmp_path: Path) -> None:
    with running(kind) as service:
        announce(service, "3")
        flags = {"discovery-endpoints": f"http://{service.address}", "discovery-token": TOKEN}
        with members(tmp_path, "abcd", flags) as (a, b, c, late):
            for member in (a, b, c):
                member.launch()
            for member in (a, b, c):
                wait_until(member.is_ready, "a member that was discovered", 2 * READY_TIMEOUT_S)
            call_json(a.address, "/v3/kv/put", {"key": "aw==", "value": "dg=="}, DEADLINE_S)
            assert call_json(c.address, "/v3/kv/range", {"key": "aw=="}, DEADLINE_S)["kvs"][0]["value"] == "dg=="
            listed = call_json(b.address, "/v3/cluster/member/list", {}, DEADLINE_S)["members"]
            assert sorted(member["name"] for member in listed) == ["a", "b", "c"]
            late.launch()
            assert late.wait_exited(DEADLINE_S) == 1
            assert last_error(late) == "discovery: cluster is full"


@pytest.mark.slow
@pytest.mark.parametrize("kind", [pytest.param(Kind.KVORUM, marks=pytest.mark.full), Kind.ETCD])
def test_v3_discovery_works_with_auth_and_tls(kind: Kind, tmp_path: Path) -> None:
    cert = tmp_path / "cert.pem"
    write_certificate(str(cert), str(tmp_path / "key.pem"), ["127.0.0.1"], 1)
    service = Server(kind, tmp_path)
    url = f"https://{service.address}"
    service.flags |= {"listen-client-urls": url, "advertise-client-urls": url}
    service.flags |= {"cert-file": str(cert), "key-file": str(tmp_path / "key.pem")}
    flags = {"discovery-endpoints": url, "discovery-token": TOKEN, "discovery-cacert": str(cert)}
    try:
        service.start()
        for command in (("put", SIZE, "1"), ("user", "add", "root:secret"), ("user", "grant-role", "root", "root")):
            etcdctl(url, cert, *command)
        etcdctl(url, cert, "auth", "enable")
        with members(tmp_path, "a", {**flags, "discovery-user": "root", "discovery-password": "wrong"}) as (a,):
            a.launch()
            assert a.wait_exited(DEADLINE_S) == 1
            text = "discovery: etcdserver: authentication failed, invalid user ID or password"
            assert last_error(a) == text
        with members(tmp_path, "b", {**flags, "discovery-user": "root:secret"}) as (b,):
            b.start()
            assert "secret" not in b.log_path.read_text()
    finally:
        service.close()


def etcdctl(url: str, ca: Path, *command: str) -> None:
    arguments = [str(etcd_tool("etcdctl")), f"--endpoints={url}", f"--cacert={ca}", *command]
    subprocess.run(arguments, check=True, timeout=DEADLINE_S, capture_output=True)
