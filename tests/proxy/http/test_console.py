"""The console of a proxy and the API as JSON: who calls is whom the gRPC calls of the same client would show."""

import asyncio
import gc
from base64 import b64encode

import orjson
import pytest

from kvorum.errors import Code
from kvorum.json.gateway import JsonGateway
from kvorum.methods import LEASE_LEASES, OBSERVE, PUT, RANGE
from kvorum.pb.election_pb2 import LeaderRequest, LeaderResponse
from kvorum.pb.rpc_pb2 import PutResponse, RangeRequest, RangeResponse
from kvorum.proxy.callers import Callers
from kvorum.proxy.calls import Relays, pass_through
from kvorum.proxy.http.console import ConsoleHttp, UsageEndpoint
from kvorum.proxy.http.json_calls import streams_for_json, unary_for_json
from kvorum.proxy.tenants.namespaces_file import parse_namespaces_file
from kvorum.proxy.tenants.tenants import Tenants
from kvorum.proxy.tenants.tokens import Tokens
from tests.fakes import Clock
from tests.http_fake import FakeExchange, run_inline
from tests.proxy.fakes import FakeStream

FILE = """
tenants:
  - {name: by-name, namespace: name/, common_names: [cn]}
  - {name: by-authority, namespace: authority/, authorities: [proxy.test], limits: {requests_per_second: 2, keys: 5}}
"""


class Member:
    """Answers at once, and keeps what it was asked."""

    def __init__(self):
        self.asked = []
        self.streams = []
        self.status = (0, "")

    def call(self, path, message, done, metadata=None, timeout_s=None):
        self.asked.append((path, message))
        reply = {RANGE: RangeResponse(count=3), PUT: PutResponse()}[path]
        done(*self.status, b"" if self.status[0] else reply.SerializeToString())

    def open(self, path, handler, metadata=None, timeout_s=None):
        self.streams.append(FakeStream(path, handler, metadata))
        return self.streams[-1]


class Pages:
    def handle(self, exchange):
        exchange.respond(200, (), b"another page")


class Front:
    def __init__(self, file=FILE):
        self.clock = Clock()
        self.member = Member()
        tenants = tokens = None
        if file:
            tenants, tokens = Tenants(self.now), Tokens(self.member)
            tenants.apply(parse_namespaces_file(file, "f"))
        self.callers = Callers(b"", tenants, tokens)
        unary = pass_through(self.member.call, self.callers, (RANGE, PUT, LEASE_LEASES))
        gateway = JsonGateway(
            unary=unary_for_json(unary, self.now),
            streams=streams_for_json(Relays(self.member, self.callers).handlers_for((OBSERVE,)), self.now),
            call_later=self.clock.call_later,
            run_in_thread=run_inline,
            message_bytes=1000,
        )
        use = UsageEndpoint(self.callers, unary[RANGE], self.figures, asyncio.run, self.now)
        self.http = ConsoleHttp(Pages(), gateway, use, has_tenants=bool(file))

    def now(self):
        return self.clock.now

    async def figures(self):
        return {
            "kvorum_grpc_proxy_tenant_requests_total": [[["by-name"], 1], [["by-authority"], 20]],
            "kvorum_grpc_proxy_tenant_refused_total": [[["by-name", "keys"], 7], [["by-authority", "keys"], 2]],
            "kvorum_grpc_proxy_tenant_watches": [[["by-name"], 5], [["by-authority"], 0]],
            "kvorum_grpc_proxy_tenant_keys": [[["by-authority"], 3]],
            "kvorum_grpc_proxy_tenant_bytes": [[["by-authority"], 100]],
            "grpc_server_started_total": [[["unary", "s", "m"], 4], [["unary", "s", "n"], 5]],
            "kvorum_grpc_proxy_client_connections": 2,
            "etcd_grpc_proxy_watchers_coalescing_total": 1,
            "etcd_grpc_proxy_cache_hits_total": 0,
            "etcd_grpc_proxy_cache_misses_total": 0,
            "kvorum_grpc_proxy_workers": 1,
        }

    def ask(self, target, body=b"", method="POST", host="proxy.test:23790", name=None, **headers):
        given = {header.replace("_", "-"): value for header, value in headers.items()}
        exchange = FakeExchange(method, target, {"host": host, **given})
        exchange.peer_common_name = name
        self.http.handle(exchange)
        exchange.body(body)
        return exchange

    def get(self, target, **given):
        return self.ask(target, method="GET", **given)


@pytest.fixture
def front():
    return Front()


A = orjson.dumps({"key": b64encode(b"a").decode()})


@pytest.mark.parametrize(("given", "key"), [({}, b"authority/a"), ({"name": "cn"}, b"name/a")])
def test_a_call_is_in_its_caller_s_namespace(front, given, key):
    assert front.ask("/v3/kv/range", A, **given).status == 200
    assert RangeRequest.FromString(front.member.asked[0][1]).key == key


async def with_a_loop(test):
    """Streams ask for the loop's time."""
    return test()


def test_a_websocket_has_the_caller_of_its_handshake(front):
    handshake = {"upgrade": "websocket", "connection": "Upgrade", "sec_websocket_version": "13"}
    handshake["sec_websocket_key"] = "AAAAAAAAAAAAAAAAAAAAAA=="
    exchange = asyncio.run(with_a_loop(lambda: front.get("/v3/election/observe", name="cn", **handshake)))
    assert exchange.status == 101
    mask = b"\x00" * 4
    text = orjson.dumps({"name": b64encode(b"e").decode()})
    message = b"\x81" + bytes([0x80 | len(text)]) + mask + text
    asyncio.run(with_a_loop(lambda: exchange.switched.data_received(message)))
    assert LeaderRequest.FromString(front.member.streams[0].take()[0]).name == b"name/e"


def test_who_is_no_tenant_gets_nothing(front):
    for exchange in (front.ask("/v3/kv/range", A, host="elsewhere.test"), front.get("/console/api/use", host="x")):
        assert exchange.status == 403
        assert exchange.json["message"] == "no namespace is served to this caller"
    assert not front.member.asked


def test_limits_and_rights_are_those_of_other_calls(front):
    assert "concerns the whole cluster" in front.ask("/v3/lease/leases", b"{}").json["message"]
    assert [front.ask("/v3/kv/range", A).status for _ in range(3)] == [200, 200, 429]
    assert front.get("/console/api/use").status == 429
    assert len(front.member.asked) == 2


def test_a_tenant_s_use(front):
    assert front.get("/console/api/use").json == {
        "at": 0.0,
        "tenant": "by-authority",
        "requests": 20,
        "watches": 0,
        "keys": 3,
        "bytes": 100,
        "leases": None,
        "written_bytes": None,
        "read_bytes": None,
        "limits": {
            "requests_per_second": 2,
            "watches": None,
            "keys": 5,
            "bytes": None,
            "leases": None,
            "write_bytes_per_second": None,
            "read_bytes_per_second": None,
        },
        "refused": {"keys": 2},
    }


def test_the_use_of_a_proxy_without_tenants():
    shown = Front(file="").get("/console/api/use").json
    assert (shown["tenant"], shown["requests"], shown["clients"], shown["keys"]) == (None, 9, 2, 3)


def test_use_is_for_those_whom_the_cluster_knows(front):
    front.member.status = (Code.UNAUTHENTICATED, "etcdserver: invalid auth token")
    assert front.get("/console/api/use").status == 401
    front.member.status = (Code.PERMISSION_DENIED, "etcdserver: permission denied")
    shown = front.get("/console/api/use")
    assert (shown.status, shown.json["keys"]) == (200, 3), "as the proxy has counted them"


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 200),
        ({"origin": "http://proxy.test:23790"}, 200),
        ({"origin": "https://Proxy.test:23790", "sec_fetch_site": "same-origin"}, 200),
        ({"origin": "http://proxy.test"}, 403),
        ({"origin": "http://evil.test"}, 403),
        ({"origin": "null"}, 403),
        ({"sec_fetch_site": "cross-site"}, 403),
        ({"sec_fetch_site": "same-site"}, 403),
    ],
)
def test_no_page_of_another_site_calls_in_a_browser_s_name(front, headers, status):
    assert front.ask("/v3/kv/range", A, **headers).status == status
    assert len(front.member.asked) == (status == 200)


def test_the_pages(front):
    assert front.get("/console").reply_headers["location"] == "/console/"
    assert b'data-served="tenants"' in front.get("/console/", sec_fetch_site="cross-site").reply
    assert b'data-served="proxy"' in Front(file="").get("/console/").reply
    assert front.ask("/console/").status == 405
    assert front.get("/metrics").reply == b"another page"


def test_calls_leave_nothing_behind_that_only_a_collection_would_find():
    front = Front(FILE.replace("requests_per_second: 2, keys: 5", "watches: 5"))

    def calls():
        assert front.ask("/v3/kv/range", A).status == 200
        assert front.ask("/v3/kv/put", orjson.dumps({"key": "YQ==", "value": "YQ=="})).status == 200
        left = front.ask("/v3/election/observe", orjson.dumps({"name": "YQ=="}))
        front.member.streams.pop().handler.on_message(LeaderResponse().SerializeToString())
        assert left.lines
        left.disconnect()
        front.member.asked.clear()

    def collected():
        calls()
        gc.collect()
        gc.disable()
        try:
            for _ in range(100):
                calls()
            return gc.collect()
        finally:
            gc.enable()

    assert asyncio.run(with_a_loop(collected)) == 0
