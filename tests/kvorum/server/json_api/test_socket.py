"""WebSockets on /v3 paths (J27, RFC 6455), tested with wsproto's client."""

from __future__ import annotations

from typing import Any

import orjson
import pytest
from wsproto.connection import Connection, ConnectionType
from wsproto.events import BytesMessage, CloseConnection, Event, Ping, Pong, TextMessage

from kvorum.base.wire.grpc.server_connection import CancelReason
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import (
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    RangeRequest,
    RangeResponse,
    WatchRequest,
    WatchResponse,
)
from kvorum.server.http_access import HttpAccess
from kvorum.server.json_api.gateway import JsonGateway
from kvorum.server.json_api.socket import CLOSE_WAIT_S, MAX_UNSENT_BYTES, JsonSocket
from tests.fakes import Clock
from tests.http_fake import FakeExchange, FakeStreams, FakeTransport, FakeUnary, run_inline

Headers = dict[str, str | None]

MESSAGE_BYTES = 1000
KEY = "dGhlIHNhbXBsZSBub25jZQ=="
HANDSHAKE = {
    "Host": "a",
    "Connection": "keep-alive, Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": KEY,
}
CREATE = '{"create_request":{"key":"Zm9v"}}'


class GatewayHarness:
    """A gateway with a watch, a keep-alive and a range behind it."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.watch = FakeStreams(WatchRequest)
        self.keep_alive = FakeStreams(LeaseKeepAliveRequest)
        self.range = FakeUnary(RangeRequest)
        self.range.response = RangeResponse(count=1)
        self.gateway = JsonGateway(
            unary={"/etcdserverpb.KV/Range": self.range},
            streams={
                "/etcdserverpb.Watch/Watch": self.watch,
                "/etcdserverpb.Lease/LeaseKeepAlive": self.keep_alive,
            },
            call_later=self.clock.call_later,
            run_in_thread=run_inline,
            message_bytes=MESSAGE_BYTES,
            json=orjson,
        )

    def handshake(
        self, path: str = "/v3/watch", headers: Headers | None = None, *, method: str = "GET", has_body: bool = False
    ) -> FakeExchange:
        """Sends a handshake with some headers overridden, or omitted where they are None."""
        merged = {name: value for name, value in {**HANDSHAKE, **(headers or {})}.items() if value is not None}
        exchange = FakeExchange(method, path, merged)
        exchange.has_body = has_body
        request = HttpAccess().admit(exchange)
        assert request is not None
        self.gateway.handle(request)
        return exchange

    def open(self, path: str = "/v3/watch", headers: Headers | None = None) -> Client:
        return Client(self.handshake(path, headers))


class Client:
    """The client side of an upgraded connection."""

    def __init__(self, exchange: FakeExchange) -> None:
        assert exchange.status == 101
        assert isinstance(exchange.switched, JsonSocket)
        self.server = exchange.switched
        self.transport: FakeTransport = exchange.transport
        self._socket = Connection(ConnectionType.CLIENT)

    def send(self, *events: Event) -> None:
        self.send_raw(b"".join(self._socket.send(event) for event in events))

    def send_raw(self, data: bytes) -> None:
        self.server.data_received(data)

    def send_text(self, text: str) -> None:
        self.send(TextMessage(data=text))

    def frames(self, *events: Event) -> bytes:
        return b"".join(self._socket.send(event) for event in events)

    @property
    def events(self) -> list[Event]:
        """The events that the server has sent since the last access."""
        self._socket.receive_data(bytes(self.transport.written))
        self.transport.written.clear()
        return list(self._socket.events())

    @property
    def messages(self) -> list[Any]:
        return [orjson.loads(event.data) for event in self.events if isinstance(event, TextMessage)]


@pytest.fixture
def harness() -> GatewayHarness:
    return GatewayHarness()


def test_websocket_handshake_response_matches_rfc_6455(harness: GatewayHarness) -> None:
    """The key and the accept value are from RFC 6455, section 1.3."""
    exchange = harness.handshake()
    assert exchange.status == 101
    assert exchange.reply_headers == {
        "upgrade": "websocket",
        "connection": "Upgrade",
        "sec-websocket-accept": "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=",
    }


@pytest.mark.parametrize(
    "headers",
    [
        {"Sec-WebSocket-Key": None},
        {"Sec-WebSocket-Key": ""},
        {"Sec-WebSocket-Version": None},
        {"Sec-WebSocket-Version": "8"},
    ],
)
def test_handshake_with_missing_key_or_wrong_version_returns_400(harness: GatewayHarness, headers: Headers) -> None:
    exchange = harness.handshake("/v3/watch", headers)
    assert (exchange.status, exchange.reply) == (400, b"Bad Request\n")
    assert exchange.reply_headers["sec-websocket-version"] == "13"
    assert exchange.reply_headers["access-control-allow-origin"] == "*"
    assert exchange.switched is None and harness.watch.stream is None


def test_websocket_handshake_with_a_body_returns_400(harness: GatewayHarness) -> None:
    assert harness.handshake(has_body=True).status == 400
    assert harness.watch.stream is None


def test_websocket_handshake_with_post_returns_405(harness: GatewayHarness) -> None:
    exchange = harness.handshake(method="POST")
    assert (exchange.status, exchange.reply) == (405, b"Method Not Allowed\n")


@pytest.mark.parametrize("headers", [{"Connection": None}, {"Upgrade": None}, {"Upgrade": "h2c"}])
def test_request_without_websocket_upgrade_headers_is_plain_http(harness: GatewayHarness, headers: Headers) -> None:
    assert harness.handshake("/v3/watch", headers).status == 501
    plain = harness.handshake("/v3/watch", headers, method="POST")
    plain.body(CREATE.encode())
    assert len(harness.watch.requests) == 1


def test_websocket_handshake_on_unknown_path_returns_404(harness: GatewayHarness) -> None:
    assert harness.handshake("/v3/nowhere").status == 404


@pytest.mark.parametrize("path", ["/v3/watch", "/v3beta/watch"])
def test_watch_requests_and_responses_flow_over_websocket(harness: GatewayHarness, path: str) -> None:
    client = harness.open(path)
    client.send_text(CREATE)
    assert [request.create_request.key for request in harness.watch.requests] == [b"foo"]
    harness.watch.stream.send(WatchResponse(created=True).SerializeToString())
    harness.watch.stream.send(WatchResponse(watch_id=7).SerializeToString())
    assert client.messages == [{"result": {"created": True}}, {"result": {"watch_id": "7"}}]
    client.send_text('{"progress_request":{}}')
    assert len(harness.watch.requests) == 2
    assert harness.watch.events[-1][0] == "message"


def test_batched_responses_are_sent_as_separate_websocket_messages(harness: GatewayHarness) -> None:
    client = harness.open()
    client.send_text(CREATE)
    one, two = (WatchResponse(watch_id=number).SerializeToString() for number in (1, 2))
    framed = b"".join(b"\0" + len(message).to_bytes(4, "big") + message for message in (one, two))
    harness.watch.stream.send_framed(framed, 2)
    assert client.messages == [{"result": {"watch_id": "1"}}, {"result": {"watch_id": "2"}}]


def test_lease_keep_alive_works_over_websocket(harness: GatewayHarness) -> None:
    client = harness.open("/v3/lease/keepalive")
    for lease in ("5", "6"):
        client.send_text(f'{{"ID":"{lease}"}}')
    assert [request.ID for request in harness.keep_alive.requests] == [5, 6]
    harness.keep_alive.stream.send(LeaseKeepAliveResponse(ID=5, TTL=9).SerializeToString())
    assert client.messages == [{"result": {"ID": "5", "TTL": "9"}}]


def test_unary_call_over_websocket_responds_to_first_message_and_closes(harness: GatewayHarness) -> None:
    """etcd waits for the end of the client's messages, after which it can no longer respond."""
    client = harness.open("/v3/kv/range")
    client.send(TextMessage(data='{"key":"Zm9v"}'), TextMessage(data='{"key":"YmFy"}'))
    assert harness.range.only_request == RangeRequest(key=b"foo")
    message, close = client.events
    assert isinstance(message, TextMessage) and orjson.loads(message.data) == {"count": "1"}
    assert isinstance(close, CloseConnection) and close.code == 1000


@pytest.mark.parametrize("event", [TextMessage, BytesMessage])
@pytest.mark.parametrize("at", [1, 10, len(CREATE) - 1])
def test_websocket_fragments_are_joined_into_one_request(harness: GatewayHarness, event: Any, at: int) -> None:
    client = harness.open()
    data: Any = CREATE if event is TextMessage else CREATE.encode()
    client.send(event(data=data[:at], message_finished=False), Ping(b"between"))
    assert not harness.watch.requests
    assert client.events == [Pong(b"between")]
    client.send(event(data=data[at:], message_finished=True))
    assert len(harness.watch.requests) == 1


def test_websocket_frames_are_parsed_when_received_byte_by_byte(harness: GatewayHarness) -> None:
    client = harness.open()
    octets = client.frames(Ping(b"x"), TextMessage(data=CREATE), TextMessage(data='{"progress_request":{}}'))
    for at in range(len(octets)):
        client.send_raw(octets[at : at + 1])
    assert len(harness.watch.requests) == 2
    assert client.events == [Pong(b"x")]


def test_json_value_cannot_span_two_websocket_messages(harness: GatewayHarness) -> None:
    client = harness.open("/v3/lease/keepalive")
    client.send_text('{"ID":1')
    client.send_text("2}")
    assert client.messages[0]["code"] == Code.INVALID_ARGUMENT


@pytest.mark.parametrize(
    ("headers", "token"),
    [
        ({"Sec-WebSocket-Protocol": "Bearer, some.token"}, "some.token"),
        ({"Sec-WebSocket-Protocol": "bearer,some.token", "Authorization": "other"}, "some.token"),
        ({"Cookie": "a=b; token=from.cookie"}, "from.cookie"),
        ({"Cookie": 'token="quoted"', "Sec-WebSocket-Protocol": "Bearer, other"}, "quoted"),
        ({"Authorization": "plain"}, "plain"),
        ({"Cookie": "tokens=x; Token=y; token="}, None),
        ({"Sec-WebSocket-Protocol": "Bearer"}, None),
        ({"Sec-WebSocket-Protocol": "chat, x"}, None),
    ],
)
def test_token_from_cookie_subprotocol_or_header_becomes_authorization_metadata(
    harness: GatewayHarness, headers: Headers, token: str | None
) -> None:
    harness.open("/v3/watch", headers)
    assert harness.watch.head.metadata.get("authorization") == (None if token is None else (token,))


@pytest.mark.parametrize(
    ("offered", "chosen"), [("Bearer, t", "Bearer"), ("Bearer", "Bearer"), ("chat", None), ("chat, Bearer", None)]
)
def test_bearer_subprotocol_is_selected_only_if_offered_first(
    harness: GatewayHarness, offered: str, chosen: str | None
) -> None:
    exchange = harness.handshake("/v3/watch", {"Sec-WebSocket-Protocol": offered})
    assert exchange.reply_headers.get("sec-websocket-protocol") == chosen


def test_j22_handshake_headers_set_metadata_and_deadline(harness: GatewayHarness) -> None:
    client = harness.open("/v3/watch", {"Grpc-Metadata-hasleader": "true", "Grpc-Timeout": "3S"})
    assert harness.watch.head.metadata == {"hasleader": ("true",)}
    (timer,) = harness.clock.running
    assert timer.delay_s == 3.0
    client.send_text(CREATE)
    timer.fire()
    assert client.messages == [{"error": {"code": 4, "message": "context deadline exceeded"}}]


def test_websocket_ping_gets_a_pong(harness: GatewayHarness) -> None:
    client = harness.open()
    client.send(Ping(b"hi"), Pong(b"unasked"))
    assert client.events == [Pong(b"hi")]


def test_client_close_frame_is_echoed_and_cancels_the_call(harness: GatewayHarness) -> None:
    client = harness.open()
    client.send_text(CREATE)
    client.send(CloseConnection(code=1001, reason="bye"))
    assert client.events == [CloseConnection(code=1001, reason="bye")]
    assert client.transport.closed
    assert harness.watch.events[-1] == ("cancel", CancelReason.LOST)
    client.send_raw(b"anything")
    client.server.connection_lost(None)
    assert [call[0] for call in harness.watch.events].count("cancel") == 1


def test_lost_websocket_connection_cancels_the_call(harness: GatewayHarness) -> None:
    client = harness.open()
    client.send_text(CREATE)
    client.server.connection_lost(None)
    assert harness.watch.events[-1] == ("cancel", CancelReason.LOST)
    harness.watch.stream.send(WatchResponse().SerializeToString())
    assert not client.transport.written


def test_service_error_is_sent_before_close_and_later_frames_are_ignored(harness: GatewayHarness) -> None:
    client = harness.open()
    client.send_text(CREATE)
    crossing = client.frames(TextMessage(data=CREATE), Ping(b"x"))
    harness.watch.stream.end(Code.UNAVAILABLE, "etcdserver: no leader")
    message, close = client.events
    assert isinstance(message, TextMessage) and isinstance(close, CloseConnection)
    assert orjson.loads(message.data) == {"error": {"code": 14, "message": "etcdserver: no leader"}}
    assert close.code == 1000
    assert not client.transport.closed
    client.send_raw(crossing)
    assert len(harness.watch.requests) == 1
    assert not client.transport.written
    client.send(CloseConnection(code=1000))
    assert client.transport.closed
    client.server.connection_lost(None)
    assert not harness.clock.running


def test_connection_is_aborted_if_client_never_acknowledges_the_close(harness: GatewayHarness) -> None:
    client = harness.open()
    client.send_text(CREATE)
    harness.watch.stream.end(0, "")
    (timer,) = harness.clock.running
    assert timer.delay_s == CLOSE_WAIT_S
    timer.fire()
    assert client.transport.aborted


def test_invalid_json_in_first_message_sends_error_and_closes(harness: GatewayHarness) -> None:
    client = harness.open()
    client.send_text("nope")
    message, close = client.events
    assert isinstance(message, TextMessage) and isinstance(close, CloseConnection)
    assert orjson.loads(message.data)["code"] == Code.INVALID_ARGUMENT


def test_invalid_json_in_later_message_only_half_closes_the_call(harness: GatewayHarness) -> None:
    """As seen on 3.5.1."""
    client = harness.open()
    client.send_text(CREATE)
    client.send_text("nope")
    assert harness.watch.events[-1] == ("half_close",)
    harness.watch.stream.send(WatchResponse(watch_id=7).SerializeToString())
    assert client.messages == [{"result": {"watch_id": "7"}}]


@pytest.mark.parametrize(
    ("octets", "code"),
    [
        (b"\x83\x80\0\0\0\0", 1002),  # a reserved opcode
        (b"\x81\x05hello", 1002),  # not masked
        (b"\xf1\x80\0\0\0\0", 1002),  # reserved bits
        (b"\x81\x82\0\0\0\0\xff\xff", 1007),  # text that is no UTF-8
        (b"\x89\xfe\x01\0\0\0\0\0", 1002),  # a ping of 256 octets
    ],
)
def test_invalid_websocket_frame_closes_with_protocol_error_code(
    harness: GatewayHarness, octets: bytes, code: int
) -> None:
    client = harness.open()
    client.send_text(CREATE)
    client.send_raw(octets)
    (close,) = client.events
    assert isinstance(close, CloseConnection) and close.code == code
    assert harness.watch.events[-1] == ("cancel", CancelReason.LOST)
    assert [timer.delay_s for timer in harness.clock.running] == [CLOSE_WAIT_S]


@pytest.mark.parametrize("fragments", [1, 100])
def test_oversized_websocket_message_closes_with_1009(harness: GatewayHarness, fragments: int) -> None:
    client = harness.open()
    limit = 2 * MESSAGE_BYTES + 65_536
    client.send(TextMessage(data='{"x":"', message_finished=False))
    for number in range(fragments):
        assert not harness.watch.events
        client.send(TextMessage(data="x" * (limit // fragments + 1), message_finished=number == fragments - 1))
    (close,) = client.events
    assert isinstance(close, CloseConnection) and close.code == 1009
    assert harness.watch.events == [("cancel", CancelReason.LOST)]


def test_request_over_grpc_size_limit_returns_resource_exhausted(harness: GatewayHarness) -> None:
    client = harness.open()
    client.send_text('{"create_request":{"key":"%s"}}' % ("eHh4" * MESSAGE_BYTES))
    assert client.messages[0]["code"] == Code.RESOURCE_EXHAUSTED
    assert not harness.watch.requests


def test_pausing_the_stream_pauses_reading_from_the_websocket(harness: GatewayHarness) -> None:
    client = harness.open()
    harness.watch.message_hook = lambda _request: harness.watch.stream.pause_reading()
    client.send(TextMessage(data=CREATE), TextMessage(data=CREATE))
    assert (len(harness.watch.requests), client.transport.paused) == (1, True)
    harness.watch.message_hook = lambda _request: None
    harness.watch.stream.resume_reading()
    assert (len(harness.watch.requests), client.transport.paused) == (2, False)


def test_paused_websocket_resumes_reading_when_the_call_ends(harness: GatewayHarness) -> None:
    client = harness.open()
    harness.watch.message_hook = lambda _request: harness.watch.stream.pause_reading()
    client.send_text(CREATE)
    harness.watch.stream.end(0, "")
    assert not client.transport.paused


def test_websocket_write_backpressure_makes_the_stream_unwritable(harness: GatewayHarness) -> None:
    client = harness.open()
    client.send_text(CREATE)
    client.server.pause_writing()
    assert not harness.watch.stream.writable
    client.server.resume_writing()
    assert harness.watch.stream.writable
    assert harness.watch.events[-1] == ("writable",)


def test_connection_is_aborted_when_unsent_responses_exceed_the_limit(harness: GatewayHarness) -> None:
    client = harness.open()
    client.send_text(CREATE)
    client.transport.unsent_bytes = MAX_UNSENT_BYTES
    harness.watch.stream.send(WatchResponse(created=True).SerializeToString())
    assert not client.transport.aborted
    client.transport.unsent_bytes += 1
    harness.watch.stream.send(WatchResponse(created=True).SerializeToString())
    assert client.transport.aborted


def test_connection_is_aborted_when_client_pings_but_does_not_read(harness: GatewayHarness) -> None:
    client = harness.open()
    client.transport.unsent_bytes = MAX_UNSENT_BYTES + 1
    client.send(Ping(b"x"))
    assert client.transport.aborted


def test_finished_websocket_call_drops_its_callbacks(harness: GatewayHarness) -> None:
    client = harness.open()
    client.send_text(CREATE)
    harness.watch.stream.end(0, "")
    attributes = vars(client.server)
    assert [attributes[name] for name in ("on_disconnect", "on_writable", "_on_chunk", "_on_end")] == [None] * 4
