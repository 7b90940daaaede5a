"""The audit logs of a real member and proxy with mTLS and authentication, by every route."""

import json
import re
import socket
import ssl
import stat
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
from wsproto import ConnectionType, WSConnection, events

from kvorum import Client, EtcdError, Put
from kvorum.base.cli.main import run
from kvorum.base.protocol import methods
from kvorum.base.protocol.keyspaces import path_prefix
from kvorum.client import api
from kvorum.client.operator_api import PROVISION
from kvorum.ctl.commands import ROOT
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.lock_pb2 import LockRequest, LockResponse, UnlockRequest, UnlockResponse
from kvorum.pb.operator_pb2 import CreateRequest
from kvorum.server.audit.query import Selection, select, who
from kvorum.server.audit.reader import read_entries
from loadtest.harness.deployment import running_deployment, tenant
from loadtest.harness.launcher import wait_until
from loadtest.harness.secure_cluster import PASSWORD
from tests.seeds import FULL
from tests.servers import start_kvorum, start_kvorum_cluster, start_proxy
from tests.v2 import V2
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

VALUE = "confidential"


def lines_of(*paths):
    """Complete lines only: a server may be writing."""
    return [json.loads(line) for path in paths for line in path.read_bytes().split(b"\n")[:-1]]


def find(paths, condition=lambda _line: True, **fields):
    """Waits for a line with these fields. With several paths, lines are joined."""
    found = []

    def has_line():
        entries = []
        for path in [paths] if isinstance(paths, Path) else paths:
            with path.open("rb") as file:
                entries += read_entries(file, lambda _text: None)
        lines = [entry.line for entry in select(entries, Selection())]
        found[:] = [line for line in lines if fields.items() <= line.items() and condition(line)]
        return bool(found)

    wait_until(has_line, f"an audit line with {fields}", DEADLINE_S)
    return found[0]


def has_key(key):
    return lambda line: any(op["key"] == key for op in line.get("ops", ()))


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("audit")
    member_log = directory / "logs" / "member.log"
    proxy_log = directory / "proxy.log"
    flags = {"bcrypt-cost": "4", "enable-v2": "true", "audit-log-path": str(member_log), "election-timeout": "500"}
    flags["allow-v2-without-auth"] = "true"
    with running_deployment(1, flags=flags | {"front-workers": "2" if FULL else "1"}) as deployment:
        cluster = deployment.clusters[0]
        with cluster.client(cluster.addresses) as root:
            entry = root.call(PROVISION, CreateRequest(name="shop", nonce=1, lineage=1)).entry
            root.add_user("guest", PASSWORD)
            prefixed = {"name": "blog", "namespace": "/blog/", "common_names": ["blog"]}
            slow = {"name": "slow", "namespace": "/slow/", "common_names": ["slow"]}
            deployment.write_file([tenant("shop"), prefixed, slow | {"limits": {"requests_per_second": 0.001}}])
            with deployment.proxy({"audit-log-path": str(proxy_log), "workers": "2" if FULL else "1"}) as proxy:
                with deployment.client(proxy, "shop") as shop:
                    for user in ("root", "alice"):
                        shop.add_user(user, PASSWORD)
                        shop.grant_role(user, "root")
                    shop.enable_auth()
                yield SimpleNamespace(
                    deployment=deployment,
                    cluster=cluster,
                    root=root,
                    proxy=proxy,
                    entry=entry,
                    member_log=member_log,
                    proxy_log=proxy_log,
                    logs=(member_log, proxy_log),
                    client=lambda name, user: deployment.client(proxy, name, user=user, password=PASSWORD),
                )
    for path in (member_log, proxy_log):
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
        for secret in (VALUE, PASSWORD, "$2"):
            assert secret not in path.read_text()


def is_joined(line):
    return "via" in line


def tls_context(site):
    tls = site.cluster.tls
    context = ssl.create_default_context(cafile=tls.ca)
    context.load_cert_chain(tls.certificate, tls.key)
    return context


def post(site, path, body, headers=None):
    request = Request(f"https://{site.cluster.addresses[0]}{path}", json.dumps(body).encode(), headers or {})
    with urlopen(request, timeout=DEADLINE_S, context=tls_context(site)) as response:
        return json.load(response)


@pytest.mark.smoke
def test_range_delete_of_a_tenant_is_traced_to_its_user_and_certificate(site, capsys):
    with site.client("shop", "alice") as shop:
        shop.put("cart/1", VALUE)
        deletion = rpc.DeleteRangeRequest(key=b"cart/", range_end=b"cart0")
        revision = shop.call(api.DELETE_RANGE, deletion).header.revision
    find(site.logs, is_joined, method="DeleteRange", keyspace="shop", revision=revision)
    assert run(ROOT, ["audit", *map(str, site.logs), "--key=cart/1", "--keyspace=shop", "-w", "json"]) == 0
    put, delete = map(json.loads, capsys.readouterr().out.splitlines())
    assert (put["method"], put["revision"]) == ("Put", revision - 1)
    assert (delete["user"], delete["certificate"], delete["via"]["operator"]) == ("alice", "shop", "root")
    assert delete["ops"] == [{"op": "delete", "key": "cart/", "range_end": "cart0", "deleted": 1}]
    assert find(site.member_log, method="DeleteRange", keyspace="shop", revision=revision).get("certificate") is None


@pytest.mark.slow
def test_prefix_tenant_is_logged_with_the_keys_of_the_cluster(site):
    with site.client("blog", "root") as blog:
        blog.txn(then=[Put(b"post\n\x1b[2J\xff", VALUE)])
    line = find(site.logs, is_joined, tenant="blog", method="Txn")
    assert (line["user"], line["ops"]) == ("root", [{"op": "put", "key": r"/blog/post\x0a\x1b[2J\xff"}])


@pytest.mark.slow
def test_proxy_logs_unknown_and_rate_limited_clients(site):
    for name in ("stranger", "slow", "slow", "slow"):
        with site.deployment.client(site.proxy, name) as client, pytest.raises(EtcdError):
            client.get("k")
    assert find(site.proxy_log, certificate="stranger", method="Range")["result"] == "denied"
    assert find(site.proxy_log, lambda line: "over its limit" in line.get("error", ""))["result"] == "denied"


@pytest.mark.slow
def test_denied_reads_watches_and_logins_are_logged_but_allowed_reads_are_not(site):
    site.root.get("allowed")
    with site.cluster.client(site.cluster.addresses, "guest") as guest, site.client("blog", "guest") as proxied:
        for client in (guest, proxied):
            with pytest.raises(EtcdError):
                client.get("forbidden")
            with pytest.raises(EtcdError), client.watch("forbidden", after=1) as watch:
                next(iter(watch))
    wrong = Client(site.cluster.addresses, tls=site.cluster.tls, user="guest", password=VALUE, timeout=DEADLINE_S)
    with wrong, pytest.raises(EtcdError):
        wrong.get("k")
    for method in ("Range", "Watch"):
        find(site.member_log, has_key("forbidden"), method=method, user="guest", result="denied")
        find(site.proxy_log, has_key("/blog/forbidden"), method=method, tenant="blog", result="denied")
    assert "user" not in find(site.member_log, method="Authenticate", name="guest", result="denied")
    assert not any(map(has_key("allowed"), lines_of(site.member_log)))


@pytest.mark.slow
def test_call_that_the_router_denies_names_the_keyspace_by_its_id(site):
    with pytest.raises(HTTPError) as denied:
        post(site, "/console/api/keyspace/v3/kv/put", {"key": "aw=="}, {"Grpc-Metadata-Kvorum-Keyspace": "/ks/abc.1"})
    denied.value.close()
    find(site.member_log, has_key("k"), keyspace="id:abc", result="denied")


@pytest.mark.slow
def test_administrative_calls_name_their_subject(site):
    assert find(site.member_log, method="UserAdd", name="guest")["user"] == "root"
    assert find(site.member_log, method="Provision", keyspace="shop")["user"] == "root"
    assert find(site.logs, is_joined, method="UserGrantRole", keyspace="shop", name="alice")["role"] == "root"


@pytest.mark.slow
def test_json_gateway_and_console_calls_are_logged_without_their_tokens(site):
    token = post(site, "/v3/auth/authenticate", {"name": "root", "password": PASSWORD})["token"]
    post(site, "/v3/kv/put", {"key": "anNvbg=="}, {"Authorization": token})
    headers = {
        "Grpc-Metadata-Kvorum-Keyspace": path_prefix(site.entry.id, site.entry.epoch),
        "Grpc-Metadata-Kvorum-Operator-Token": token,
    }
    console = "/console/api/keyspace/v3/"
    inner = post(site, console + "auth/authenticate", {"name": "alice", "password": PASSWORD}, headers)["token"]
    post(site, console + "kv/put", {"key": "anNvbg=="}, headers | {"Authorization": inner})
    assert find(site.member_log, has_key("json"), keyspace="")["user"] == "root"
    line = find(site.member_log, has_key("json"), keyspace="shop")
    assert (line["user"], line["operator"], line["client"].partition(":")[0]) == ("alice", "root", "127.0.0.1")
    assert not [text for text in (token, inner) if text in site.member_log.read_text()]


@pytest.mark.slow
def test_websocket_call_is_logged(site):
    host, _, port = site.cluster.addresses[0].partition(":")
    websocket = WSConnection(ConnectionType.CLIENT)
    with (
        socket.create_connection((host, int(port)), 30) as plain,
        tls_context(site).wrap_socket(plain, server_hostname=host) as connection,
    ):
        connection.sendall(websocket.send(events.Request(host, "/v3/kv/put")))
        while not list(websocket.events()):
            data = connection.recv(4096)
            assert data
            websocket.receive_data(data)
        connection.sendall(websocket.send(events.TextMessage('{"key": "c29ja2V0"}')))
        line = find(site.member_log, has_key("socket"), method="Put", result="denied")
        assert line["client"] == "{}:{}".format(*connection.getsockname())


@pytest.mark.slow
def test_lock_is_logged_with_the_revisions_of_its_writes(site):
    with site.client("shop", "alice") as shop:
        locked = shop.call(api.Method(methods.LOCK, LockRequest, LockResponse), LockRequest(name=b"mutex"))
        unlocked = shop.call(api.Method(methods.UNLOCK, UnlockRequest, UnlockResponse), UnlockRequest(key=locked.key))
    for method, op, response in (("Lock", "put", locked), ("Unlock", "delete", unlocked)):
        line = find(site.logs, is_joined, method=method, user="alice", revision=response.header.revision)
        assert [(item["op"], item["key"]) for item in line["ops"]] == [(op, locked.key.decode())]


@pytest.mark.slow
def test_revocation_names_its_caller_and_all_deleted_keys(site):
    keys = [f"leased/{number:04}" for number in range(400)]  # enough for several steps and lines
    with site.client("shop", "alice") as shop:
        lease = shop.grant_lease(600)
        for start in range(0, len(keys), 100):
            shop.txn(then=[Put(key, VALUE, lease=lease) for key in keys[start : start + 100]])
        revision = shop.call(api.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=lease)).header.revision

    def logged_keys():
        lines = [line for line in lines_of(site.member_log) if line["method"] == "LeaseRevoke"]
        return sorted(op["key"] for line in lines for op in line.get("ops", ()))

    wait_until(lambda: logged_keys() == keys, "the deleted keys", DEADLINE_S)
    line = find(site.logs, lambda line: is_joined(line) and has_key(keys[7])(line), method="LeaseRevoke")
    assert (who(line), line["certificate"], line["revision"]) == ("alice", "shop", revision)


@pytest.mark.slow
def test_v2_writes_and_expiry_are_logged_without_unverified_names(site):
    v2 = V2(site.cluster.addresses[0], site.cluster.tls, auth=("mallory", PASSWORD))
    index = v2.call("POST", "keys/queue", form={"value": VALUE, "ttl": 1}).index
    assert v2.set("/dir/a", VALUE).status == 201
    assert v2.set("/dir/a", "b", prevValue="c").status == 412  # quotes the value
    v2.delete("/dir", recursive="true")
    v2.call("GET", "auth/%75sers")
    v2.close()
    find(site.member_log, method="v2.GET", path="/v2/auth/users")
    key = f"/queue/{index:020}"
    assert "user" not in find(site.member_log, has_key(key), method="v2.POST", revision=index)
    find(site.member_log, method="v2.PUT", result="failed", error="HTTP 412")
    assert find(site.member_log, method="v2.DELETE")["ops"][1] == {"op": "delete", "key": "/dir/", "range_end": "/dir0"}
    find(site.member_log, has_key(key), method="v2.Expire")


@pytest.mark.full
def test_v2_user_is_logged_only_with_its_password(tmp_path):
    log = tmp_path / "audit.log"
    with (
        start_kvorum({"audit-log-path": str(log), "enable-v2": "true"}) as member,
        closing(V2(member.address, auth=("root", PASSWORD))) as root,
        closing(V2(member.address, auth=("root", VALUE))) as impostor,
    ):
        root.call("PUT", "auth/users/root", json={"user": "root", "password": PASSWORD})
        assert root.call("PUT", "auth/enable").status == 200
        assert (root.set("/a").status, impostor.set("/b").status) == (201, 401)
        assert find(log, has_key("/a"))["user"] == "root"
        assert "user" not in find(log, has_key("/b"), result="denied")
        find(log, path="/v2/auth/users/root", result="ok")
    assert PASSWORD not in log.read_text()


@pytest.mark.full
def test_expiry_is_logged_by_one_member_and_not_again_after_a_crash(tmp_path):
    log = tmp_path / "audit.log"
    with start_kvorum_cluster(3, {"audit-log-path": str(log)}) as cluster:
        with Client(cluster.addresses, timeout=DEADLINE_S) as db:
            while True:
                with suppress(EtcdError):  # on a busy machine the lease may expire first
                    revision = db.call(api.PUT, rpc.PutRequest(key=b"session", lease=db.grant_lease(3))).header.revision
                    break
        assert find(log, has_key("session"), method="LeaseExpire")["revision"] == revision + 1
        for member in cluster.members:
            member.kill()
        for member in cluster.members:
            member.launch()
        for member in cluster.members:
            member.wait_ready(DEADLINE_S)
        for member in cluster.members:
            member.stop()
    assert len([line for line in lines_of(log) if line["method"] == "LeaseExpire"]) == 1


@pytest.mark.full
def test_unwritable_logs_are_reported_while_requests_continue():
    flags = {"audit-log-path": "/dev/full"}
    with (
        start_kvorum(flags) as member,
        start_proxy([member.address], flags) as proxy,
        Client(proxy.address, timeout=DEADLINE_S) as db,
    ):
        db.put("a", "1")
        for server in (member, proxy):
            wait_until(
                lambda server=server: bool(server.log_records("cannot write the audit log")), "the error", DEADLINE_S
            )
            with urlopen(f"http://{server.address}/metrics", timeout=DEADLINE_S) as response:
                assert float(response.read().partition(b"\nkvorum_audit_log_write_errors_total ")[2].split()[0]) > 0
        db.put("a", "2")


@pytest.mark.full
@pytest.mark.real_exec
@pytest.mark.parametrize("is_enabled", [False, True])
def test_servers_load_audit_code_only_with_the_flag(tmp_path, monkeypatch, is_enabled):
    """Code that no process has imported cannot run for a request."""
    monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")
    flags = {"audit-log-path": str(tmp_path / "audit.log")} if is_enabled else {}
    with (
        start_kvorum(flags | {"enable-v2": "true"}) as member,
        start_proxy([member.address], flags) as proxy,
        Client(proxy.address, timeout=DEADLINE_S) as db,
        closing(V2(member.address)) as v2,
    ):
        lease = db.grant_lease(600)
        with db.watch("a"):
            db.put("a", "1", lease=lease)
        db.revoke_lease(lease)
        v2.set("/a", "1")
        output = member.log_path.read_text() + proxy.log_path.read_text()
    # The last one logs only an operator's changes to keyspaces, to the ordinary log.
    always = {"kvorum.server.audit", "kvorum.server.audit.settings", "kvorum.node.front.keyspaces.audit"}
    imported = set(re.findall(r"kvorum[\w.]*\.audit[\w.]*", output))
    if is_enabled:
        assert imported > {*always, "kvorum.proxy.callers.audit", "kvorum.node.apply.maintenance.audit"}
    else:
        assert imported == always
