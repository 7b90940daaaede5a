"""The console's queries give the same answers at every kind of server, with the caller's permissions."""

import json
from base64 import b64encode
from contextlib import ExitStack
from functools import partial
from urllib.parse import urlencode

import pytest

from kvorum.base.protocol.keyspaces import path_prefix
from kvorum.client.recipes.rollout import Report, Versions, digest_of, encode_report, report_key
from tests.auth import enable_auth
from tests.console.command import Console, running_console
from tests.keyspaces import create_keyspace
from tests.kvorum.ctl.in_process import ctl
from tests.servers import start_etcd, start_in_process, start_in_process_proxy
from tests.waiting import wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

TENANTS = "tenants: [{name: a, namespace: a/, authorities: [127.0.0.1]}]"
ROUTES = ["member", "keyspace", "proxy", "prefix tenant", "keyspace tenant", "command"]


def get(console, name, /, root="/console/api", headers=None, **parameters):
    encoded = {key: b64encode(value) if isinstance(value, bytes) else value for key, value in parameters.items()}
    return console.json(f"{root}/query/{name}?{urlencode(encoded)}", **(headers or {}))


def at(server):
    return Console(f"http://{server.address}/")


@pytest.fixture(scope="module", params=[*ROUTES, pytest.param("etcd", marks=pytest.mark.full)])
def route(request, tmp_path_factory):
    """A client, and a function that runs a query on the same keys."""
    name = request.param
    with ExitStack() as stack:
        server = stack.enter_context(start_etcd() if name == "etcd" else start_in_process())
        if name == "keyspace":
            entry = create_keyspace(server, "shop")
            headers = {"grpc_metadata_kvorum_keyspace": path_prefix(entry.id, entry.epoch)}
            db = stack.enter_context(server.client(keyspace="shop"))
            yield db, partial(get, at(server), root="/console/api/keyspace", headers=headers)
            return
        if name == "proxy":
            server = stack.enter_context(start_in_process_proxy([server.address]))
        elif name == "prefix tenant":
            path = tmp_path_factory.mktemp("tenants") / "tenants.yaml"
            path.write_text(TENANTS)
            server = stack.enter_context(start_in_process_proxy([server.address], {"namespaces-file": str(path)}))
        elif name == "keyspace tenant":
            create_keyspace(server, "shop", settings={"authorities": ["127.0.0.1"]})
            server = stack.enter_context(start_in_process_proxy([server.address], {"serve-keyspaces": "true"}))
            wait_for(lambda: "revision" in get(at(server), "rollout"))  # The proxy has read the catalog.
        console = stack.enter_context(running_console(server)) if name in ("command", "etcd") else at(server)
        yield stack.enter_context(server.client()), partial(get, console)


def put_report(db, agent, applied, error="", padding=0):
    report = Report({b"/config/": Versions(applied)}, error)
    db.put(report_key(agent, "host"), encode_report(report) + b" " * padding)


def test_rollout_names_failed_and_pending_agents_also_among_large_reports(route):
    db, query = route
    db.put("/config/mode", "fast")
    for number in range(4):
        put_report(db, f"current-{number}", digest_of([db.get("/config/mode")]), padding=700_000)
    put_report(db, "slow", "old")
    put_report(db, "broken", "old", "unknown directive")
    status = query("rollout", prefix=b"/config/", expect=7)["status"]
    assert status["headline"] == "4 of 7 agents are current; 1 is behind; 1 failed; 1 has not reported"
    assert status["pending"][0] == {"agent": "broken", "state": "failed", "error": "unknown directive"}


def test_search_ignores_case_and_a_lock_waits_for_a_plain_key(route):
    db, query = route
    db.put("app/Config", "v")
    with db.lease(ttl=600) as lease:
        db.put(f"app/{lease.id:x}", "", lease=lease)
        lock = query("lock", name=b"app")
    found = query("keys", start=b"app/", end=b"\0", part=b"cONF")
    assert found["keys"] == [lock["blocker"]["key"]] == [b64encode(b"app/Config").decode()]
    assert (lock["holder"], lock["waiting"], lock["waiters"][0]["lease"]) == (None, 1, str(lease.id))


def test_query_needs_the_callers_permission_and_valid_parameters():
    with start_in_process() as member, member.client() as db, start_in_process_proxy([member.address]) as proxy:
        put_report(db, "slow", "old")
        for line in ("user add alice:secret", "role add reader", "user grant-role alice reader"):
            assert ctl(member, line).status == 0
        assert ctl(member, "role grant-permission reader read /agents/ --prefix").status == 0
        printed = json.loads(ctl(member, "rollout status /config/ -w json").out)
        enable_auth(db, "secret")
        for console in (at(member), at(proxy)):
            tokens = {
                name: console.json("/v3/auth/authenticate", {"name": name, "password": "secret"})["token"]
                for name in ("root", "alice")
            }
            as_root = partial(get, console, "rollout", headers={"authorization": tokens["root"]})
            as_alice = partial(get, console, "rollout", headers={"authorization": tokens["alice"]})
            assert as_root(prefix=b"/config/")["status"] == printed
            assert as_alice()["prefixes"] == [{"prefix": b64encode(b"/config/").decode(), "reports": 1}]
            assert "permission denied" in as_alice(prefix=b"/config/")["message"]
            assert "user name is empty" in get(console, "rollout")["message"]
            assert as_root(prefix="?")["message"] == "prefix must be Base64"
            assert "expect must be" in as_root(expect=-1)["message"]
            assert console.status("/console/api/query/unknown") == 404
            assert console.status("/console/api/query/revoked-names", authorization=tokens["alice"]) != 200


def test_member_and_command_name_the_revoked_names_and_the_member_whose_counters_they_have():
    with start_in_process() as member, running_console(member) as command:
        own_id = at(member).json("/console/api/cluster")["self"]
        assert [console.json("/console/api/keyspaces")["member"] for console in (at(member), command)] == [own_id] * 2
        for line in ("user add a-* --pattern", "user add a-1 --no-password", "user delete a-1 --revoke-name"):
            assert ctl(member, line).status == 0
        assert [get(console, "revoked-names") for console in (at(member), command)] == [["a-1"]] * 2
