"""The v2 API of a member with v3 authentication."""

import json

import pytest

from kvorum.node.front.v2.guard import KEYS_DENIED, NEEDS_V3_ROOT
from tests.kvorum.ctl.in_process import ctl
from tests.servers import start_in_process, start_kvorum
from tests.v2 import FLAGS, V2

pytestmark = [pytest.mark.live, pytest.mark.slow]

FAST = FLAGS | {"bcrypt-cost": "4"}
V3_ROOT, V2_ROOT = ("root", "three"), ("root", "two")

KEY_REQUESTS = [
    ("GET", "keys/k"),
    ("GET", "keys/?recursive=true&quorum=true"),
    ("GET", "keys/k?wait=true"),
    ("PUT", "keys/k"),
    ("PUT", "keys/d?dir=true"),
    ("POST", "keys/queue"),
    ("DELETE", "keys/k"),
    ("PUT", "kvorum/index?value=99"),
]
ACCOUNT_REQUESTS = [
    ("PUT", "auth/users/root", {"user": "root", "password": "mine"}),
    ("PUT", "auth/roles/guest", {"role": "guest"}),
    ("PUT", "auth/enable", None),
    ("DELETE", "auth/users/root", None),
    ("DELETE", "auth/roles/guest", None),
    ("GET", "auth/users", None),
    ("GET", "auth/roles/guest", None),
]


def enable_v3(server):
    assert ctl(server, "user add root:three").status == 0
    result = ctl(server, "auth enable --yes")
    assert result.status == 0, result.errors


def enable_v2(db):
    assert db.call("PUT", "auth/users/root", json={"user": "root", "password": "two"}).status == 201
    assert db.call("PUT", "auth/enable").status == 200


def findings(server):
    summary = json.loads(ctl(server, "--user=root:three cluster status -w json").out)
    return [
        [one["kind"] for one in summary[section] if one["kind"].startswith("v2")] for section in ("problems", "notices")
    ]


@pytest.fixture(scope="module")
def closed():
    with start_in_process(FAST) as server:
        assert ctl(server, "user add app:app").status == ctl(server, "user add agent --no-password").status == 0
        enable_v3(server)
        yield server


@pytest.mark.parametrize(("method", "path"), KEY_REQUESTS)
@pytest.mark.parametrize("auth", [None, V3_ROOT])
def test_keys_are_denied_without_v2_authentication(closed, method, path, auth):
    with V2(closed.address, auth=auth) as db:
        for headers in ({}, {"X-Kvorum-Any-State": "true"}):
            response = db.call(method, path, form={"value": "99"} if method != "GET" else None, headers=headers)
            assert (response.status, response.json["errorCode"], response.json["cause"]) == (401, 110, KEYS_DENIED)


@pytest.mark.parametrize(("method", "path", "body"), ACCOUNT_REQUESTS)
@pytest.mark.parametrize("auth", [None, ("root", "wrong"), ("app", "app"), ("agent", ""), ("nobody", "x")])
def test_only_v3_root_sets_up_v2_authentication(closed, method, path, body, auth):
    with V2(closed.address, auth=auth) as db:
        response = db.call(method, path, json=body)
    assert (response.status, response.json) == (401, {"message": NEEDS_V3_ROOT})


def test_denied_v2_is_a_notice_and_keeps_the_routes_that_never_need_a_login(closed):
    assert findings(closed) == [[], ["v2_denied"]]
    with V2(closed.address) as db:
        assert {db.call("GET", path).status for path in ("members", "machines", "stats/store", "auth/enable")} == {200}


def test_v2_authentication_beside_v3_gives_guests_nothing():
    with start_in_process(FAST) as server, V2(server.address) as guest, V2(server.address, auth=V2_ROOT) as root:
        enable_v3(server)
        with V2(server.address, auth=V3_ROOT) as operator:
            enable_v2(operator)
        assert root.set("/k", "v").status == 201
        assert guest.get("/k").status == guest.set("/k").status == 401
        assert findings(server) == [[], []]
        everything = {"kv": {"read": ["/*"], "write": ["/*"]}}
        assert root.call("PUT", "auth/roles/guest", json={"role": "guest", "revoke": everything}).status == 200
        assert root.call("PUT", "auth/roles/guest", json={"role": "guest", "grant": everything}).status == 200
        assert guest.get("/k").status == 200
        assert findings(server) == [["v2_open"], []]


def test_watch_ends_when_keys_become_denied():
    with start_in_process(FAST) as server, V2(server.address) as guest, V2(server.address, auth=V2_ROOT) as root:
        with guest.open("keys/k") as watch:
            enable_v3(server)
            assert watch.next() is None
        with V2(server.address, auth=V3_ROOT) as operator:
            enable_v2(operator)
        with root.open("keys/k") as watch:
            assert watch.status == root.call("DELETE", "auth/enable").status == 200
            assert watch.next() is None


@pytest.mark.parametrize("key", ["/service/leader", "/_hidden"])
def test_keys_in_use_are_still_served_with_a_problem(key):
    with start_kvorum(FAST) as server, V2(server.address) as db:
        db.set(key, "one")
        with db.open(f"keys{key}") as watch:
            enable_v3(server)
            assert db.set(key, "two", prevValue="one").status == 200
            assert watch.next()["node"]["value"] == "two"
        db.close()
        server.restart()
        assert findings(server) == [["v2_open"], []]
        assert db.delete(key).status == 200
        assert db.set(key, "three", prevExist="false").status == 201
        assert db.call("PUT", "auth/users/root", json={"user": "root", "password": "mine"}).status == 401


def test_flag_serves_v2_to_everyone():
    with start_in_process(FAST | {"allow-v2-without-auth": "true"}) as server, V2(server.address) as db:
        ctl(server, "user add root:three")
        assert ctl(server, "auth enable") == (0, "Authentication Enabled\n", "")
        assert db.set("/k").status == 201
        assert findings(server) == [[], []]


def with_restricted_guest(db):
    db.call("PUT", "auth/roles/guest", json={"role": "guest"})
    enable_v2(db)


@pytest.mark.parametrize(
    ("prepare", "question"),
    [
        (lambda db: None, "will be DENIED"),
        (lambda db: db.set("/k"), "has keys, but no authentication"),
        (enable_v2, "guest has full access"),
        (with_restricted_guest, None),
    ],
)
def test_auth_enable_asks_unless_v2_is_protected(prepare, question):
    with start_in_process(FAST) as server, V2(server.address) as db:
        prepare(db)
        ctl(server, "user add root:three")
        if question:
            declined = ctl(server, "auth enable")
            assert declined.status == 1 and question in declined.errors and "--yes" in declined.errors
            assert "Status: false" in ctl(server, "auth status").out
        result = ctl(server, "auth enable", respond=lambda: "yes\n")
        assert (result.status, bool(result.errors)) == (0, bool(question))
