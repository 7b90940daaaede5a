"""Seeded random requests to the v2 API get the same status, headers and JSON from kvorum and from etcd 3.5.1.

The defects of etcd that kvorum does not copy are avoided here, and tested in tests/node/front/v2.
"""

import random
import re
from contextlib import ExitStack
from datetime import datetime

import pytest

from loadtest.harness.launcher import wait_until
from tests.seeds import rounds, seed
from tests.servers import start_etcd, start_in_process
from tests.v2 import FLAGS, V2

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.rounds]

SEED = seed()
NAMES = ["a", "a", "b", "b", "c", "_h", "x%20y+", "%C3%A9%FF", "p%2Fq"]
VALUES = [b"", b"1", b"1", b"2", b'<"\\\n\0>&=; +%', "é€😀".encode(), b"\xe2\x82 \xff", b"v" * 3000]
BOOLEANS = ["true", "True", "1", "t", "false", "0", "FALSE"]
INVALID = ["", "yes", "-1", "1.5", " 1", "+1", "18446744073709551616"]
COMPARED = ("Content-Type", "Allow", "Location", "X-Etcd-Index", "X-Content-Type-Options", "WWW-Authenticate")
PRESENT = ("X-Etcd-Cluster-Id", "X-Raft-Index", "X-Raft-Term")


@pytest.fixture
def pair():
    with start_in_process(FLAGS) as ours, start_etcd(FLAGS) as theirs, V2(ours.address) as a, V2(theirs.address) as b:
        wait_until(lambda: b.get("").index == 3, "etcd to store its cluster version, which takes an index")
        yield a, b


def comparable(value):
    """TTLs are multiples of 1,000 s, and the servers' clocks differ by a moment."""
    if isinstance(value, list):
        return [comparable(one) for one in value]
    if not isinstance(value, dict):
        return value
    found = {name: comparable(field) for name, field in value.items()}
    if "expiration" in found:
        assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{0,8}[1-9])?Z", found["expiration"])
        left_s = datetime.fromisoformat(found["expiration"]).timestamp() - datetime.now().timestamp()
        found |= {"expiration": round(left_s, -3), "ttl": round(found["ttl"], -3)}
    if "nodes" in found:
        found["nodes"].sort(key=lambda node: node["key"])
    return list(found.items()) if "key" not in found else dict(found, order=list(found))


def outcome(response, with_indexes=True):
    headers = {name: response.headers[name] for name in COMPARED} | {name: name in response.headers for name in PRESENT}
    body = response.body
    if body and response.headers["Content-Type"] == "application/json":
        body = comparable(response.json)
    if not with_indexes:
        del headers["X-Etcd-Index"]
        body = re.sub(r"(?i)(index'[:,] )\d+", r"\1", repr(body))
    return response.status, headers, body


def random_key(rng):
    names = [rng.choice(NAMES) for _ in range(rng.choice((0, 1, 1, 1, 2, 2, 2, 2, 3, 3)))]
    return "".join("/" + name for name in names) + rng.choices(["", "/", "//a", "/../a", "/%2E"], [80, 10, 1, 1, 1])[0]


def random_fields(rng, method, node):
    def maybe(chance, valid):
        return None if rng.random() > chance else rng.choice(INVALID if rng.random() < 0.04 else valid)

    writes = method in ("PUT", "POST")
    fields = {
        "prevIndex": maybe(0.15, [0, 5, node.get("modifiedIndex", 1), node.get("modifiedIndex", 1)]),
        "prevValue": maybe(0.15, [*VALUES[1:4], node.get("value", "1")]),
        "prevExist": maybe(0.25 if writes else 0.02, BOOLEANS),
        "ttl": maybe(0.3, ["1000", "02000", ""]),
        "refresh": maybe(0.15 if writes else 0.02, BOOLEANS),
        "recursive": maybe(0.15 if method == "DELETE" else 0.4, BOOLEANS),
        "dir": maybe(0.25, BOOLEANS),
        "sorted": maybe(0.3, BOOLEANS),
        "quorum": maybe(0.2, BOOLEANS),
        "stream": maybe(0.02, BOOLEANS),
        "waitIndex": maybe(0.02, [1]),
        "wait": maybe(0.02, BOOLEANS[4:] if method == "GET" else BOOLEANS),
        "noValueOnSuccess": maybe(0.1, BOOLEANS),
        "unknown": maybe(0.02, ["x"]),
    }
    fields["value"] = maybe(0.1 if fields["refresh"] else 0.9, VALUES)
    if node.get("dir") and not fields["value"] and fields["prevExist"] in BOOLEANS[:4]:
        fields["value"] = b"1"  # etcd 3.5 cannot update a directory
    return [(name, value) for name, value in fields.items() if value is not None]


def random_call(rng, ours):
    method = rng.choices(["PUT", "POST", "DELETE", "GET", "HEAD", "PATCH"], [50, 4, 18, 25, 2, 1])[0]
    key = random_key(rng)
    found = ours.get(key)
    fields = random_fields(rng, method, found.json["node"] if found.status == 200 else {})
    cut = rng.choice((0, 0, len(fields), rng.randint(0, len(fields)))) if method in ("PUT", "POST") else len(fields)
    call = {"method": method, "path": "keys" + key, "params": fields[:cut]}
    if method in ("PUT", "POST"):
        call["form"] = fields[cut:] + [(name, "repeated") for name, _ in fields[cut:] if rng.random() < 0.02]
        if rng.random() < 0.01:
            call["params"] = rng.choice(["value=%zz", "value=%", "v%a=1"])
    elif method == "DELETE" and rng.random() < 0.1:
        call["form"] = {"prevValue": "the body is ignored"}
    return call


@pytest.mark.parametrize("number", range(rounds(3)))
def test_random_v2_key_requests_match_etcd(pair, number):
    rng = random.Random(f"{SEED} {number}")
    statuses = set()
    for step in range(rounds(2400)):
        call = random_call(rng, pair[0])
        ours, theirs = (side.call(**call) for side in pair)
        assert outcome(ours) == outcome(theirs), (step, call)
        statuses.add(ours.status)
    assert statuses == {200, 201, 301, 400, 403, 404, 405, 412}
    ours, theirs = (side.get("", recursive="true", sorted="true").json["node"] for side in pair)
    assert [node["key"] for node in ours.get("nodes", ())] == [node["key"] for node in theirs.get("nodes", ())]


@pytest.mark.parametrize("number", range(rounds(3)))
def test_random_v2_watches_get_same_events_as_from_etcd(pair, number):
    """Waiting watches get the same events. Each round ends with a write that every watch gets, if none came before."""
    rng = random.Random(f"{SEED} {number}")
    keys = ["/a", "/a/b", "/a/b/c", "/a/_h", "/a/_h/b", "/b", "/b/a"]

    def write(method, key, params):
        ours, theirs = (side.call(method, "keys" + key, params) for side in pair)
        assert outcome(ours) == outcome(theirs)
        return ours

    for _ in range(40):
        with ExitStack() as stack:
            watches = []
            for key in rng.sample(keys, 3):
                params = {"recursive": rng.choice(BOOLEANS), "stream": rng.choice(BOOLEANS)}
                if rng.random() < 0.3:
                    params["waitIndex"] = pair[0].get("").index + rng.randint(1, 2)
                ours, theirs = (stack.enter_context(side.open("keys" + key, params)) for side in pair)
                assert [(one.status, one.headers["X-Etcd-Index"]) for one in (ours, theirs)] == 2 * [
                    (200, ours.headers["X-Etcd-Index"])
                ]
                watches.append((key, params, ours, theirs))
            for _ in range(8):
                method, params = rng.choice(
                    [
                        ("PUT", {"value": "v", "ttl": 1000}),
                        ("PUT", {"value": "w", "prevValue": "v"}),
                        ("PUT", {"dir": "true"}),
                        ("PUT", {"refresh": "true", "ttl": 1000}),
                        ("POST", {"value": "q"}),
                        ("DELETE", {"recursive": "true"}),
                    ]
                )
                write(method, rng.choice(keys), params)
            for key, params, ours, theirs in watches:
                write("DELETE", key[:2], {"recursive": "true"})
                for _ in range(2):  # passes any waitIndex
                    write("PUT", "/z", {})
                last = write("PUT", key, {"value": "last"}).index
                event = {}
                while True:
                    while (expected := comparable(theirs.next())) == comparable(event):
                        assert event["action"] == "delete"  # etcd sends a stream the removal of its own path twice
                    event = ours.next()
                    assert comparable(event) == expected, (key, params)
                    if event is None or event["node"]["modifiedIndex"] == last:
                        break


def test_v2_watch_history_keeps_the_last_1000_indexes(pair):
    for number in range(1010):
        for side in pair:
            side.set("/k", **({"refresh": "true", "ttl": 1000} if number % 10 == 9 else {"value": number}))
    for start in (1, 13, 14, 23, 1012):
        ours, theirs = (side.get("/k", wait="true", waitIndex=start) for side in pair)
        assert outcome(ours) == outcome(theirs)
        assert ours.status == (400 if start < 14 else 200)


def random_auth_call(rng):
    users, roles = ["root", "u", "v"], ["root", "guest", "r", "s"]
    patterns = ["/*", "/a", "/a*", "/a/*", "/b/"]

    def sample(options):
        return rng.sample(options, rng.randint(1, 2))

    def permissions():
        return {"kv": {access: sample(patterns) for access in sample(["read", "write"])}}

    kind = rng.choices(["keys", "users", "roles", "enable"], [5, 4, 3, 1])[0]
    method = rng.choices(["GET", "PUT", "DELETE", "POST"], [6, 12, 2, 0.3])[0]
    if kind == "keys":
        path = "keys" + rng.choice(["", "/", "/a", "/a/", "/a/b", "/ab", "/b", "/b/"])
        return {"method": "GET" if method == "POST" else method, "path": path}
    if kind == "enable":
        return {"method": method, "path": "auth/enable"}
    name = rng.choice(users if kind == "users" else roles)
    if rng.random() < 0.15:
        return {"method": method, "path": f"auth/{kind}" + rng.choice(["", "/", "/a/b"])}
    if kind == "users":
        choices = {"password": "p", "roles": sample(roles), "grant": sample(roles), "revoke": sample(roles[1:])}
    else:
        choices = {"permissions": permissions(), "grant": permissions(), "revoke": permissions()}
    body = {kind[:-1]: name if rng.random() < 0.97 else "other"}
    body |= {field: choices[field] for field in rng.sample(list(choices), rng.choice((1, 1, 1, 2)))}
    if rng.random() < 0.02:
        body = rng.choice([[], {kind[:-1]: 1}, {kind[:-1]: name, "grant": "r"}])
    return {"method": method, "path": f"auth/{kind}/{name}", "json": body if method == "PUT" else None}


@pytest.mark.parametrize("number", range(rounds(3)))
def test_random_v2_user_and_role_requests_match_etcd(pair, number):
    """etcd keeps its users in the tree, so the indexes differ. It needs 60 ms for each password."""
    rng = random.Random(f"{SEED} {number}")
    for step in range(rounds(600)):
        call = random_auth_call(rng)
        callers = [("root", "p"), ("u", "p"), ("v", "p"), ("root", "wrong"), ("unknown", "p"), None]
        pair[0].auth = pair[1].auth = rng.choices(
            callers, [2, 5, 5, 1, 1, 6] if "keys" in call["path"] else [16, 1, 1, 1, 1, 1]
        )[0]
        ours, theirs = (outcome(side.call(**call), with_indexes=False) for side in pair)
        assert ours == theirs, (step, call, pair[0].auth)
