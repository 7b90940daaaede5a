"""The proxy's console and JSON API identify a caller as its gRPC calls would be identified."""

import asyncio
import gc
from base64 import b64encode

import orjson
import pytest

from kvorum.base.protocol.methods import LEASE_LEASES, OBSERVE, PUT, RANGE
from kvorum.base.wire.peer import Peer
from kvorum.errors import Code
from kvorum.pb.election_pb2 import LeaderRequest, LeaderResponse
from kvorum.pb.rpc_pb2 import PutResponse, RangeRequest, RangeResponse
from kvorum.proxy.callers.resolver import Callers
from kvorum.proxy.forward.calls import Relays, pass_through
from kvorum.proxy.http.console import ConsoleHttp, UsageEndpoint
from kvorum.proxy.settings.namespaces_file import parse_namespaces_file
from kvorum.proxy.tenants.tenants import Tenants
from kvorum.proxy.tenants.tokens import Tokens
from kvorum.server.http_access import HttpAccess
from kvorum.server.json_api.gateway import JsonGateway
from tests.fakes import Clock
from tests.http_fake import FakeExchange, run_inline
from tests.proxy.fakes import FakeStream

FILE = """
tenants:
  - {name: by-name, namespace: name/, common_names: [cn]}
  - {name: by-authority, namespace: authority/, authorities: [proxy.test], limits: {requests_per_second: 2, keys: 5}}
"""


class FakeMember:
    """Responds at once, and records the requests."""

    def __init__(self):
        self.requests = []
        self.streams = []
        self.status = (0, "")

    def call(self, path, message, done, metadata=None, timeout_s=None):
        self.requests.append((path, message))
        reply = {RANGE: RangeResponse(count=3), PUT: PutResponse()}[path]
        done(*self.status, b"" if self.status[0] else reply.SerializeToString())

    def open(self, path, handler, metadata=None, timeout_s=None):
        self.streams.append(FakeStream(path, handler, metadata))
        return self.streams[-1]


class Pages:
    def handle(self, exchange):
        exchange.respond(200, (), b"another page")


class HttpHarness:
    def __init__(self, file=FILE):
        self.clock = Clock()
        self.member = FakeMember()
        tenants = tokens = None
        if file:
            tenants, tokens = Tenants(self.now), Tokens(self.member)
            tenants.apply(parse_namespaces_file(file, "f"))
        self.callers = Callers(b"", tenants, tokens)
        unary = pass_through(self.member.call, self.callers, (RANGE, PUT, LEASE_LEASES))
        gateway = JsonGateway(
            unary=dict(unary),
            streams=dict(Relays(self.member, self.callers).handlers_for((OBSERVE,))),
            call_later=self.clock.call_later,
            run_in_thread=run_inline,
            message_bytes=1000,
            json=orjson,
        )
        usage_endpoint = UsageEndpoint(self.callers, unary[RANGE], self.metrics, asyncio.run, self.now)
        access = HttpAccess(tls=True, default_headers=())
        self.http = ConsoleHttp(access, Pages(), gateway, usage_endpoint, has_tenants=bool(file))

    def now(self):
        return self.clock.now

    async def metrics(self):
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

    def request(self, target, body=b"", method="POST", host="proxy.test:23790", name=None, **headers):
        extra_headers = {header.replace("_", "-"): value for header, value in headers.items()}
        exchange = FakeExchange(method, target, {"host": host, **extra_headers})
        exchange.peer = Peer(exchange.peer.address, name)
        self.http.handle(exchange)
        exchange.body(body)
        return exchange

    def get(self, target, **options):
        return self.request(target, method="GET", **options)


@pytest.fixture
def harness():
    return HttpHarness()


KEY_A_BODY = orjson.dumps({"key": b64encode(b"a").decode()})


@pytest.mark.parametrize(("options", "key"), [({}, b"authority/a"), ({"name": "cn"}, b"name/a")])
def test_json_call_uses_the_callers_namespace(harness, options, key):
    assert harness.request("/v3/kv/range", KEY_A_BODY, **options).status == 200
    assert RangeRequest.FromString(harness.member.requests[0][1]).key == key


async def run_in_loop(test):
    """Streams need a running loop."""
    return test()


def test_websocket_uses_the_tenant_of_its_handshake(harness):
    handshake = {"upgrade": "websocket", "connection": "Upgrade", "sec_websocket_version": "13"}
    handshake["sec_websocket_key"] = "AAAAAAAAAAAAAAAAAAAAAA=="
    exchange = asyncio.run(run_in_loop(lambda: harness.get("/v3/election/observe", name="cn", **handshake)))
    assert exchange.status == 101
    mask = b"\x00" * 4
    text = orjson.dumps({"name": b64encode(b"e").decode()})
    message = b"\x81" + bytes([0x80 | len(text)]) + mask + text
    asyncio.run(run_in_loop(lambda: exchange.switched.data_received(message)))
    assert LeaderRequest.FromString(harness.member.streams[0].take()[0]).name == b"name/e"


def test_caller_without_tenant_gets_403(harness):
    for exchange in (
        harness.request("/v3/kv/range", KEY_A_BODY, host="elsewhere.test"),
        harness.get("/console/api/use", host="x"),
    ):
        assert exchange.status == 403
        assert exchange.json["message"] == "no namespace is served to this caller"
    assert not harness.member.requests


def test_json_calls_obey_tenant_limits_and_permissions(harness):
    assert "concerns the whole cluster" in harness.request("/v3/lease/leases", b"{}").json["message"]
    assert [harness.request("/v3/kv/range", KEY_A_BODY).status for _ in range(3)] == [200, 200, 429]
    assert harness.get("/console/api/use").status == 429
    assert len(harness.member.requests) == 2


def test_usage_endpoint_reports_tenant_usage_and_limits(harness):
    assert harness.get("/console/api/use").json == {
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


def test_usage_endpoint_reports_totals_without_tenants():
    usage = HttpHarness(file="").get("/console/api/use").json
    assert (usage["tenant"], usage["requests"], usage["clients"], usage["keys"]) == (None, 9, 2, 3)


def test_usage_endpoint_requires_valid_token_but_no_read_permission(harness):
    harness.member.status = (Code.UNAUTHENTICATED, "etcdserver: invalid auth token")
    assert harness.get("/console/api/use").status == 401
    harness.member.status = (Code.PERMISSION_DENIED, "etcdserver: permission denied")
    usage = harness.get("/console/api/use")
    assert (usage.status, usage.json["keys"]) == (200, 3), "as the proxy has counted them"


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
def test_cross_origin_browser_request_gets_403(harness, headers, status):
    assert harness.request("/v3/kv/range", KEY_A_BODY, **headers).status == status
    assert len(harness.member.requests) == (status == 200)


def test_console_pages_are_served_and_other_paths_fall_through(harness):
    assert harness.get("/console").reply_headers["location"] == "/console/"
    assert b'data-served="tenants"' in harness.get("/console/", sec_fetch_site="cross-site").reply
    assert b'data-served="proxy"' in HttpHarness(file="").get("/console/").reply
    assert harness.request("/console/").status == 405
    assert harness.get("/metrics").reply == b"another page"


@pytest.mark.slow
def test_json_calls_create_no_cyclic_garbage():
    harness = HttpHarness(FILE.replace("requests_per_second: 2, keys: 5", "watches: 5"))

    def calls():
        assert harness.request("/v3/kv/range", KEY_A_BODY).status == 200
        assert harness.request("/v3/kv/put", orjson.dumps({"key": "YQ==", "value": "YQ=="})).status == 200
        stream_exchange = harness.request("/v3/election/observe", orjson.dumps({"name": "YQ=="}))
        harness.member.streams.pop().handler.on_message(LeaderResponse().SerializeToString())
        assert stream_exchange.lines
        stream_exchange.disconnect()
        harness.member.requests.clear()

    def count_garbage():
        calls()
        gc.collect()
        gc.disable()
        try:
            for _ in range(100):
                calls()
            return gc.collect()
        finally:
            gc.enable()

    assert asyncio.run(run_in_loop(count_garbage)) == 0
