"""The console's queries give the same answers at every kind of server, with the caller's permissions."""

import asyncio
import json
from base64 import b64decode, b64encode
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest

from kvorum.base.protocol.identities import TenantMark
from kvorum.base.protocol.keyspaces import path_prefix
from kvorum.base.protocol.methods import RANGE
from kvorum.base.wire.exchange import Request
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.routes import UnaryRoute
from kvorum.client.recipes.rollout import Report, Versions, digest_of, encode_report, report_key
from kvorum.server.console import replay
from kvorum.server.console.queries import MAX_RUNNING, MAX_RUNNING_PER_CALLER, PATH, Queries
from tests.auth import enable_auth
from tests.console.command import Console, running_console
from tests.keyspaces import create_keyspace
from tests.kvorum.ctl.in_process import ctl
from tests.servers import start_etcd, start_in_process, start_in_process_proxy
from tests.waiting import wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

TENANTS = "tenants: [{name: a, namespace: a/, authorities: [127.0.0.1]}]"
ROUTES = ["member", "keyspace", "proxy", "prefix tenant", "keyspace tenant", "command"]


def open_query(console, name, /, root="/console/api", headers=None, **parameters):
    encoded = {key: b64encode(value) if isinstance(value, bytes) else value for key, value in parameters.items()}
    return console.open(f"{root}/query/{name}?{urlencode(encoded)}", **(headers or {}))


def get(console, name, /, **options):
    with open_query(console, name, **options) as response:
        return json.load(response)


class Querier:
    """Runs queries at one console. A call returns the JSON, and `open` the HTTP response."""

    def __init__(self, console, **options):
        self._console = console
        self._options = options

    def __call__(self, name, /, **parameters):
        return get(self._console, name, **self._options, **parameters)

    def open(self, name, /, **parameters):
        return open_query(self._console, name, **self._options, **parameters)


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
            yield db, Querier(at(server), root="/console/api/keyspace", headers=headers)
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
        yield stack.enter_context(server.client()), Querier(console)


def put_report(db, agent, applied, error="", padding=0):
    report = Report({b"/config/": Versions(applied)}, error)
    db.put(report_key(agent, "host"), encode_report(report) + b" " * padding)


@pytest.mark.rotating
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
            with open_query(console, "deletions", headers={"authorization": tokens["alice"]}, end=b"\0") as response:
                assert b"permission denied" in response.readline()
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


def deletions_until(response, revision):
    """The keys that a replay has reported when it confirms this revision without events."""
    keys = []
    for line in response:
        result = json.loads(line)["result"]
        assert not result.get("canceled"), result
        events = result.get("events", [])
        keys += [b64decode(event["kv"]["key"]) for event in events]
        if not (events or result.get("created")) and int(result["header"]["revision"]) >= revision:
            return keys
    raise AssertionError("the replay has ended without confirming the revision")


@pytest.mark.rotating
@pytest.mark.parametrize("route", ROUTES, indirect=True)
def test_replay_of_deletions_confirms_that_it_has_read_the_whole_history(route):
    db, query = route
    keys = [b"replayed/first", b"replayed/last"]
    for key in (*keys, b"unreplayed"):
        for number in range(50):
            db.put(key, str(number))
        db.delete(key)
    revision = db.put("replayed/kept", "v").revision
    with query.open("deletions", start=b"replayed/", end=b"replayed0", revision=1) as response:
        assert deletions_until(response, revision) == keys
    assert "revision must be" in query("deletions", revision=-1)["message"]


class UnansweredQueries:
    """Queries whose reads get no response. `hosts` has the Host header of each read that has begun."""

    def __init__(self, **options):
        self.hosts = []
        self._queries = Queries(**options)
        self._gateway = SimpleNamespace(routes={RANGE: UnaryRoute(RANGE, self._on_read)})

    def _on_read(self, _call, head, _message):
        self.hosts.append(head.authority)

    async def start(self, host, headers=(), peer=None):
        headers = [(b"host", host.encode()), *headers]
        exchange = SimpleNamespace(method="GET", target=f"{PATH}keys", headers=headers, peer=peer or Peer(""))
        self._queries.serve(Request(exchange), self._gateway)
        await self.settle()
        return exchange

    async def settle(self):
        for _ in range(10):
            await asyncio.sleep(0)


@pytest.mark.parametrize(
    "other",
    [
        {"host": "b"},
        {"host": "a", "headers": [(b"authorization", b"token")]},
        {"host": "a", "headers": [(b"grpc-metadata-kvorum-keyspace", b"/ks/2.1")]},
        {"host": "a", "peer": Peer("", "common name")},
        {"host": "a", "peer": Peer("", tenant=TenantMark("shop", 1))},
    ],
)
def test_stalled_queries_of_one_tenant_do_not_delay_another(other):
    async def run():
        queries = UnansweredQueries()
        for _ in range(2 * MAX_RUNNING):
            await queries.start("a")
        await queries.start(**other)
        assert queries.hosts == ["a"] * MAX_RUNNING_PER_CALLER + [other["host"]]

    asyncio.run(run())


def test_callers_of_one_tenant_share_its_limit():
    async def run():
        queries = UnansweredQueries(find_tenant=lambda _peer, head: head.authority)
        for number in range(MAX_RUNNING):
            await queries.start("a", [(b"authorization", b"token-%d" % number)])
        await queries.start("b")
        assert queries.hosts == ["a"] * MAX_RUNNING_PER_CALLER + ["b"]

    asyncio.run(run())


def test_queries_of_all_tenants_have_a_total_limit_and_a_disconnect_frees_its_share():
    async def run():
        queries = UnansweredQueries()
        hosts = [f"tenant-{number}" for number in range(MAX_RUNNING + 1)]
        exchanges = [await queries.start(host) for host in hosts]
        assert queries.hosts == hosts[:-1]
        exchanges[0].on_disconnect()
        await queries.settle()
        assert queries.hosts == hosts

    asyncio.run(run())


def test_replay_drops_its_reference_to_the_stream_after_a_disconnect(monkeypatch):
    class Stream:
        def dispatch(self, request):
            self.exchange = request.exchange
            self.exchange.on_disconnect = self.on_disconnect
            self.exchange.stream_body(lambda _chunk: None, lambda: None)

        def on_disconnect(self):
            pass

    async def run():
        exchange = SimpleNamespace(method="GET", target="/", headers=[], ended=False, writable=True)
        stream = Stream()
        replay.replay_deletions(Request(exchange), stream, b"", b"\0", 1)
        exchange.on_disconnect()
        for _ in range(10):
            await asyncio.sleep(0)
        assert stream.exchange.on_disconnect is None

    monkeypatch.setattr(replay, "PROGRESS_INTERVAL_S", 0)
    asyncio.run(run())
