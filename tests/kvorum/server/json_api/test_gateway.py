"""Unary calls over JSON (behaviour J9-J22); the marshalling itself is in test_json_messages."""

from functools import partial
from typing import Any

import orjson
import pytest

from kvorum import errors
from kvorum.base.protocol.methods import AUTHENTICATE, JSON_PATHS
from kvorum.base.runtime.memory import shares
from kvorum.base.runtime.side_thread import RunInThread
from kvorum.base.wire.exchange import Fields
from kvorum.base.wire.peer import Peer, Session
from kvorum.errors import Code
from kvorum.pb import rpc_pb2
from kvorum.pb.rpc_pb2 import AuthenticateRequest, PutRequest, PutResponse, RangeRequest, RangeResponse, ResponseHeader
from kvorum.server.http_access import HttpAccess
from kvorum.server.json_api.call import THREAD_THRESHOLD_BYTES, metadata_of
from kvorum.server.json_api.gateway import JsonGateway
from kvorum.server.json_api.routes import METHODS, ROUTES
from tests.fakes import Clock, pool_on
from tests.http_fake import FakeExchange, FakeUnary, ManualThread, run_inline

MESSAGE_BYTES = 1000
HEADER = ResponseHeader(cluster_id=13455796455940752355, member_id=443629905751424238, revision=2, raft_term=2)
JSON_ERROR = {"content-type": "application/json", "vary": "Origin"}
JSON_REPLY = JSON_ERROR | {"grpc-metadata-content-type": "application/grpc"}


class GatewayHarness:
    """A gateway with a Put, a Range and a login behind it."""

    def __init__(self, run_in_thread: RunInThread = run_inline) -> None:
        self.clock, self.pool = Clock(), pool_on()
        self.put = FakeUnary(PutRequest)
        self.put.response = PutResponse(header=HEADER)
        self.range = FakeUnary(RangeRequest)
        self.login = FakeUnary(AuthenticateRequest)
        self.gateway = JsonGateway(
            unary={"/etcdserverpb.KV/Put": self.put, "/etcdserverpb.KV/Range": self.range, AUTHENTICATE: self.login},
            streams={},
            call_later=self.clock.call_later,
            run_in_thread=run_in_thread,
            message_bytes=MESSAGE_BYTES,
            uses_cert_auth=lambda: self.names_are_users,
            pool=self.pool,
            json=orjson,
        )
        self.names_are_users = False

    def start_request(
        self, target: str, *, method: str = "POST", headers: dict[str, str] | None = None
    ) -> FakeExchange:
        exchange = FakeExchange(method, target, headers)
        request = HttpAccess(cors=["http://nobody"]).admit(exchange)
        assert request is not None
        self.gateway.handle(request)
        return exchange

    def send(self, target: str, body: bytes = b"", **options: Any) -> FakeExchange:
        exchange = self.start_request(target, **options)
        exchange.body(body)
        return exchange


@pytest.fixture
def harness() -> GatewayHarness:
    return GatewayHarness()


def test_json_put_is_decoded_and_its_response_encoded(harness: GatewayHarness) -> None:
    exchange = harness.send("/v3/kv/put", b'{"key":"Zm9v","value":"YmFy"}')
    assert harness.put.only_request == PutRequest(key=b"foo", value=b"bar")
    assert exchange.status == 200
    assert exchange.reply == (
        b'{"header":{"cluster_id":"13455796455940752355","member_id":"443629905751424238",'
        b'"revision":"2","raft_term":"2"}}'
    )


def test_body_split_into_single_bytes_is_reassembled(harness: GatewayHarness) -> None:
    exchange = harness.start_request("/v3/kv/put")
    exchange.body(*[bytes((octet,)) for octet in b'{"key":"Zm9v"}'])
    assert harness.put.only_request == PutRequest(key=b"foo")
    assert exchange.status == 200


def test_a56_client_certificate_common_name_is_rejected_when_it_would_name_a_user(harness: GatewayHarness) -> None:
    for name, names_are_users, status in (
        ("alice", True, 400),
        ("alice", False, 200),
        ("", True, 200),
        (None, True, 200),
    ):
        harness.names_are_users = names_are_users
        exchange = FakeExchange("POST", "/v3/kv/put")
        exchange.peer = Peer(exchange.peer.address, name)
        request = HttpAccess().admit(exchange)
        assert request is not None
        harness.gateway.handle(request)
        exchange.body(b"{}")
        assert exchange.status == status
        assert exchange.reply.startswith(b"CommonName of client") == (status == 400)


@pytest.mark.parametrize("body", [b"", b"  \r\n", b"{}"])
def test_j9_empty_body_is_an_empty_request(harness: GatewayHarness, body: bytes) -> None:
    assert harness.send("/v3/kv/put", body).status == 200
    assert harness.put.only_request == PutRequest()


@pytest.mark.parametrize("rest", [b'{"key":"eA=="}', b" xyz", b'{"key":'])
def test_j10_data_after_the_first_json_object_is_ignored(harness: GatewayHarness, rest: bytes) -> None:
    assert harness.send("/v3/kv/put", b'{"key":"Zm9v"}' + rest).status == 200
    assert harness.put.only_request == PutRequest(key=b"foo")


@pytest.mark.parametrize(
    "body",
    [b"null", b"[]", b"x", b'{"key":"Zm9v"', b'{"key":}', b'{"key":"!"}', b'{"lease":"x"}', b'{"a":"\xff"}', b"{,}"],
)
def test_j11_bad_json_returns_invalid_argument(harness: GatewayHarness, body: bytes) -> None:
    exchange = harness.send("/v3/kv/put", body)
    assert exchange.status == 400
    assert exchange.reply_headers == JSON_ERROR
    assert exchange.json["code"] == 3
    assert exchange.json["message"]
    assert not harness.put.calls


@pytest.mark.parametrize("content_type", ["text/xml", "application/x-www-form-urlencoded", "application/json"])
def test_j12_request_content_type_is_ignored(harness: GatewayHarness, content_type: str) -> None:
    assert harness.send("/v3/kv/put", b"{}", headers={"Content-Type": content_type}).status == 200


def test_j13_response_has_json_headers_and_no_trailing_newline(harness: GatewayHarness) -> None:
    exchange = harness.send("/v3/kv/put", b"{}")
    assert exchange.reply_headers == JSON_REPLY
    assert not exchange.reply.endswith(b"\n")
    assert not exchange.chunked


def test_rejected_login_gets_an_error_that_clients_retry(harness: GatewayHarness) -> None:
    harness.login.response = errors.REQUEST_TOO_MANY_REQUESTS
    exchange = harness.send("/v3/auth/authenticate", b"{}")
    assert (exchange.status, exchange.json["message"]) == (503, errors.LOGIN_DEFERRED.message)


def test_j14_error_body_has_code_and_message(harness: GatewayHarness) -> None:
    harness.put.response = errors.EMPTY_KEY
    exchange = harness.send("/v3/kv/put", b"{}")
    assert exchange.status == 400
    assert exchange.reply == b'{"code":3,"message":"etcdserver: key is not provided"}'
    assert exchange.reply_headers == JSON_ERROR


@pytest.mark.parametrize(
    ("code", "status"),
    [
        (Code.CANCELLED, 499),
        (Code.UNKNOWN, 500),
        (Code.INVALID_ARGUMENT, 400),
        (Code.DEADLINE_EXCEEDED, 504),
        (Code.NOT_FOUND, 404),
        (Code.ALREADY_EXISTS, 409),
        (Code.PERMISSION_DENIED, 403),
        (Code.RESOURCE_EXHAUSTED, 429),
        (Code.FAILED_PRECONDITION, 400),
        (Code.ABORTED, 409),
        (Code.OUT_OF_RANGE, 400),
        (Code.UNIMPLEMENTED, 501),
        (Code.INTERNAL, 500),
        (Code.UNAVAILABLE, 503),
        (Code.DATA_LOSS, 500),
        (Code.UNAUTHENTICATED, 401),
        (99, 500),
    ],
)
def test_j15_grpc_code_maps_to_http_status(harness: GatewayHarness, code: int, status: int) -> None:
    harness.put.response = (code, "text")
    exchange = harness.send("/v3/kv/put", b"{}")
    assert (exchange.status, exchange.json) == (status, {"code": code, "message": "text"})


def test_j15_unauthenticated_error_sets_www_authenticate_header(harness: GatewayHarness) -> None:
    harness.put.response = errors.INVALID_AUTH_TOKEN
    exchange = harness.send("/v3/kv/put", b"{}")
    assert exchange.reply_headers["www-authenticate"] == "etcdserver: invalid auth token"


def test_j15_error_text_cannot_inject_http_headers(harness: GatewayHarness) -> None:
    harness.put.response = (Code.UNAUTHENTICATED, "a\r\nset-cookie: é")
    assert harness.send("/v3/kv/put", b"{}").reply_headers["www-authenticate"] == "a set-cookie: ?"


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE", "HEAD", "PATCH"])
def test_j16_non_post_method_returns_501(harness: GatewayHarness, method: str) -> None:
    exchange = harness.send("/v3/kv/put", method=method)
    assert (exchange.status, exchange.reply) == (501, b'{"code":12,"message":"Method Not Allowed"}')


@pytest.mark.parametrize("path", ["/v3/kv/nope", "/v3/", "/v3/kv/put/", "/v3/kv/rangestream", "/v3beta/nope"])
def test_j17_unknown_path_returns_404(harness: GatewayHarness, path: str) -> None:
    exchange = harness.send(path)
    assert (exchange.status, exchange.reply) == (404, b'{"code":5,"message":"Not Found"}')


@pytest.mark.parametrize("path", ["/v3beta/kv/put", "/v3/kv/put?key=eA==", "/v3/kv/%70ut", "http://h:1/v3/kv/put"])
def test_j18_v3beta_query_percent_encoded_and_absolute_paths_are_routed(harness: GatewayHarness, path: str) -> None:
    assert harness.send(path, b"{}").status == 200
    assert harness.put.only_request == PutRequest()


def test_j19_every_rpc_except_range_stream_has_a_json_path() -> None:
    assert ROUTES["/v3/maintenance/hashkv"].path == "/etcdserverpb.Maintenance/HashKV"
    assert set(METHODS) - set(JSON_PATHS.values()) == {"/etcdserverpb.KV/RangeStream"}
    assert len(JSON_PATHS) == 51


def test_rpc_without_a_handler_returns_unimplemented(harness: GatewayHarness) -> None:
    exchange = harness.send("/v3/auth/user/add", b"{}")
    message = "unknown method UserAdd for service etcdserverpb.Auth"
    assert (exchange.status, exchange.json) == (501, {"code": 12, "message": message})
    assert harness.send("/v3/watch", b"{}").json["message"] == "unknown method Watch for service etcdserverpb.Watch"


def test_j21_and_j22_authorization_and_grpc_metadata_headers_become_metadata(harness: GatewayHarness) -> None:
    headers = {
        "Authorization": "TOKEN",
        "Grpc-Metadata-Hasleader": "true",
        "Grpc-Metadata-Client-Api-Version": "3.7",
        "Cookie": "a=b",
        "Host": "127.0.0.1:2379",
    }
    harness.send("/v3/kv/put", b"{}", headers=headers)
    head = harness.put.calls[0][1]
    assert head.metadata == {"authorization": ("TOKEN",), "hasleader": ("true",), "client-api-version": ("3.7",)}
    assert (head.path, head.authority) == ("/etcdserverpb.KV/Put", "127.0.0.1:2379")


@pytest.mark.parametrize(
    ("headers", "metadata"),
    [
        ([], {}),
        ([(b"grpc-metadata-", b"x")], {}),
        ([(b"grpc-metadata-a", b"1"), (b"grpc-metadata-a", b"2")], {"a": ("1", "2")}),
        ([(b"authorization", b"Bearer t")], {"authorization": ("Bearer t",)}),
        ([(b"traceparent", b"00-1-2-01"), (b"baggage", b"a=b")], {"traceparent": ("00-1-2-01",)}),
    ],
)
def test_j22_repeated_empty_and_trace_headers_map_to_expected_metadata(
    headers: Fields, metadata: dict[str, Any]
) -> None:
    assert dict(metadata_of(headers)) == metadata


def test_j22_grpc_timeout_sets_the_deadline(harness: GatewayHarness) -> None:
    harness.put.response = None
    exchange = harness.send("/v3/kv/put", b"{}", headers={"Grpc-Timeout": "250m"})
    (timer,) = harness.clock.running
    assert timer.delay_s == 0.25
    assert harness.put.calls[0][1].timeout_s == 0.25
    timer.fire()
    assert (exchange.status, exchange.json) == (504, {"code": 4, "message": "context deadline exceeded"})
    call, _, _ = harness.put.calls[0]
    call.reply(b"")  # too late, so it is dropped


def test_j22_response_cancels_the_deadline_timer(harness: GatewayHarness) -> None:
    harness.send("/v3/kv/put", b"{}", headers={"Grpc-Timeout": "1S"})
    assert harness.clock.timer_count and not harness.clock.running


@pytest.mark.parametrize("timeout", ["5x", "S", "-1S", "1.5S", "5"])
def test_j22_invalid_grpc_timeout_is_rejected(harness: GatewayHarness, timeout: str) -> None:
    exchange = harness.send("/v3/kv/put", b"{}", headers={"Grpc-Timeout": timeout})
    assert (exchange.status, exchange.json) == (400, {"code": 3, "message": f"invalid grpc-timeout: {timeout}"})
    assert not harness.put.calls


def test_j22_binary_metadata_header_with_invalid_base64_is_rejected(harness: GatewayHarness) -> None:
    exchange = harness.send("/v3/kv/put", b"{}", headers={"Grpc-Metadata-X-Bin": "!!!"})
    assert (exchange.status, exchange.json) == (400, {"code": 3, "message": "invalid binary header x-bin"})
    assert not harness.put.calls


def test_handler_can_respond_asynchronously(harness: GatewayHarness) -> None:
    harness.put.response = None
    exchange = harness.send("/v3/kv/put", b"{}")
    assert not exchange.finished
    call, _, _ = harness.put.calls[0]
    call.fail(*errors.TIMEOUT)
    assert (exchange.status, exchange.json["code"]) == (503, 14)


def test_response_after_client_disconnect_is_dropped(harness: GatewayHarness) -> None:
    harness.put.response = None
    exchange = harness.send("/v3/kv/put", b"{}", headers={"Grpc-Timeout": "1S"})
    exchange.disconnect()
    call, _, _ = harness.put.calls[0]
    call.reply(b"")
    assert exchange.status is None
    assert not harness.clock.running


@pytest.mark.parametrize("end", ["disconnect", "deadline", "answer"])
def test_handler_is_notified_when_its_call_is_cancelled_by_disconnect_or_deadline(
    harness: GatewayHarness, end: str
) -> None:
    harness.put.response = None
    exchange = harness.send("/v3/kv/put", b"{}", headers={"Grpc-Timeout": "1S"})
    call, _, _ = harness.put.calls[0]
    notified: list[str] = []
    call.on_abandon(lambda: notified.append(end))
    if end == "disconnect":
        exchange.disconnect()
    elif end == "deadline":
        harness.clock.running[0].fire()
    else:
        call.reply(b"")
    assert notified == ([] if end == "answer" else [end])
    assert not harness.clock.running


def test_request_is_not_dispatched_if_client_disconnects_mid_body(harness: GatewayHarness) -> None:
    exchange = harness.start_request("/v3/kv/put")
    exchange.body(b'{"key":', end=False)
    exchange.disconnect()
    exchange.body(b'"Zm9v"}')
    assert not harness.put.calls


def test_p4_message_over_the_size_limit_returns_429(harness: GatewayHarness) -> None:
    request = PutRequest(key=b"k", value=b"v" * MESSAGE_BYTES)
    size = request.ByteSize()
    body = orjson.dumps({"key": "aw==", "value": "dnZ2" * (MESSAGE_BYTES // 3) + "dg=="})
    exchange = harness.send("/v3/kv/put", body)
    assert (exchange.status, exchange.json["code"]) == (429, 8)
    assert exchange.json["message"] == f"grpc: received message larger than max ({size} vs. {MESSAGE_BYTES})"
    assert not harness.put.calls


def test_oversized_body_is_rejected_before_it_is_fully_received(harness: GatewayHarness) -> None:
    exchange = harness.start_request("/v3/kv/put")
    exchange.body(b'{"x":"' + b"x" * (2 * MESSAGE_BYTES + 65_536), end=False)
    assert (exchange.status, exchange.json["code"]) == (429, 8)
    exchange.body(b"x", b'"}')
    assert not harness.put.calls


def test_json_range_decodes_sort_order_and_encodes_kvs(harness: GatewayHarness) -> None:
    harness.range.response = RangeResponse(
        header=HEADER, kvs=[{"key": b"foo", "create_revision": 2, "mod_revision": 2, "version": 1}], count=1
    )
    exchange = harness.send("/v3/kv/range", b'{"key":"Zm9v","sortOrder":"ASCEND"}')
    assert harness.range.only_request == RangeRequest(key=b"foo", sort_order=RangeRequest.ASCEND)
    assert exchange.json["kvs"] == [{"key": "Zm9v", "create_revision": "2", "mod_revision": "2", "version": "1"}]


def test_every_unary_json_path_is_routed_to_its_rpc() -> None:
    for http_path, route in ROUTES.items():
        if route.server_streaming:
            continue
        unary = FakeUnary(route.request)
        unary.response = route.reply()
        gateway = JsonGateway(
            unary={route.path: unary},
            streams={},
            call_later=Clock().call_later,
            run_in_thread=run_inline,
            message_bytes=MESSAGE_BYTES,
            json=orjson,
        )
        exchange = FakeExchange("POST", http_path)
        request = HttpAccess().admit(exchange)
        assert request is not None
        gateway.handle(request)
        exchange.body()
        assert (exchange.status, exchange.reply) == (200, b"{}"), http_path
        assert unary.calls[0][1].path == route.path


def test_ma18_defragment_route_uses_defragment_response() -> None:
    assert ROUTES["/v3/maintenance/defragment"].reply is rpc_pb2.DefragmentResponse


def large_reply() -> RangeResponse:
    return RangeResponse(header=HEADER, kvs=[{"key": b"k", "value": b"v" * THREAD_THRESHOLD_BYTES}], count=1)


def test_large_response_is_encoded_in_a_thread_while_other_calls_are_served() -> None:
    thread = ManualThread()
    harness = GatewayHarness(thread.run)
    harness.range.response = large_reply()
    large = harness.send("/v3/kv/range", b'{"key":"aw=="}')
    assert len(thread.pending) == 1
    harness.range.response = RangeResponse(header=HEADER)
    assert harness.send("/v3/kv/range", b"{}").status == 200
    assert harness.send("/v3/kv/put", b'{"key":"aw=="}').status == 200
    assert not large.finished
    thread.run_next()
    assert (large.status, len(large.json["kvs"][0]["value"])) == (200, (THREAD_THRESHOLD_BYTES + 2) // 3 * 4)
    assert large.reply_headers == JSON_REPLY


def test_response_at_the_thread_threshold_is_encoded_inline() -> None:
    thread = ManualThread()
    harness = GatewayHarness(thread.run)
    response = RangeResponse(kvs=[{"value": b"v" * 60_000}])
    response.kvs[0].value += b"v" * (THREAD_THRESHOLD_BYTES - response.ByteSize())
    assert response.ByteSize() == THREAD_THRESHOLD_BYTES
    harness.range.response = response
    assert harness.send("/v3/kv/range", b"{}").status == 200
    assert not thread.pending


def test_large_response_is_dropped_if_client_disconnects_during_encoding() -> None:
    thread = ManualThread()
    harness = GatewayHarness(thread.run)
    harness.range.response = large_reply()
    exchange = harness.send("/v3/kv/range", b"{}")
    exchange.disconnect()
    thread.run_next()
    assert exchange.status is None


def test_deadline_is_cancelled_while_a_large_response_is_encoded() -> None:
    thread = ManualThread()
    harness = GatewayHarness(thread.run)
    harness.range.response = large_reply()
    exchange = harness.send("/v3/kv/range", b"{}", headers={"Grpc-Timeout": "1S"})
    assert not harness.clock.running
    thread.run_next()
    assert exchange.status == 200


def test_json_calls_are_counted_in_grpc_metrics(harness: GatewayHarness) -> None:
    """As in etcd 3.5.1: an undecodable body never counts as a call, and a service's response is counted by its code."""
    put = harness.gateway.routes["/etcdserverpb.KV/Put"]
    harness.send("/v3/kv/put", b'{"key":"Zm9v","value":"YmFy"}')
    assert (put.started, put.received, put.sent_messages, put.ok, put.failed) == (1, 1, 1, 1, {})
    assert harness.put.response is not None and not isinstance(harness.put.response, tuple)
    traffic = harness.gateway.traffic
    assert (traffic.received_bytes, traffic.sent_bytes) == (10, harness.put.response.ByteSize())
    harness.put.response = (errors.EMPTY_KEY.code, errors.EMPTY_KEY.message)
    harness.send("/v3/kv/put", b"{}")
    assert (put.started, put.received, put.sent_messages, put.failed) == (2, 2, 1, {Code.INVALID_ARGUMENT: 1})
    harness.send("/v3/kv/put", b"nope")
    assert put.started == 2
    harness.put.response = None
    harness.send("/v3/kv/put", b"{}", headers={"Grpc-Timeout": "1S"})
    harness.clock.running[0].fire()
    assert (put.started, put.failed[Code.DEADLINE_EXCEEDED]) == (3, 1)


@pytest.mark.parametrize("ending", ["response", "disconnect"])
def test_open_calls_with_medium_bodies_fill_the_pool_and_small_ones_go_on(ending, monkeypatch):
    monkeypatch.setattr(shares, "clients", 80_000)
    harness = GatewayHarness()
    monkeypatch.setattr("tests.http_fake.Peer", partial(Peer, session=Session(harness.pool.account)))
    exchanges = [harness.start_request("/v3/kv/put") for _ in range(5)]
    for exchange in exchanges:
        exchange.body(b'{"key":"YQ=="', b" " * 8000, b" " * 8000, end=False)
    assert [exchange.status for exchange in exchanges] == [None, None, None, None, 500]
    assert b"too many requests" in exchanges[4].chunks[0]
    assert harness.send("/v3/kv/put", b'{"key":"YQ=="}').status == 200
    for exchange in exchanges[:4]:
        exchange.body(b"}") if ending == "response" else exchange.disconnect()
    del exchange, exchanges
    harness.pool.output._sweep()
    assert harness.pool.ledger.used_bytes == 0


def test_body_stays_charged_after_its_client_has_left_until_the_handler_responds(monkeypatch):
    harness = GatewayHarness()
    monkeypatch.setattr("tests.http_fake.Peer", partial(Peer, session=Session(harness.pool.account)))
    harness.put.response = None
    exchange = harness.start_request("/v3/kv/put")
    exchange.body(b'{"key":"YQ=="', b" " * 60_000, b"}")
    exchange.disconnect()
    assert harness.pool.ledger.used_bytes > 60_000
    harness.put.calls[0][0].reply(b"")
    assert harness.pool.ledger.used_bytes == 0
