"""Non-gRPC requests on HTTP/2: the handler calls that frames cause, and the frames that responses produce."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.exchange import Http2Exchange
from kvorum.base.wire.http2.frames import ErrorCode
from kvorum.base.wire.limits import ServerLimits
from tests.kvorum.base.wire.peer import Frame, ServerPeer, body, data, reset

Fields = list[tuple[bytes, bytes]]
WINDOW = 65_535


def fields(method: bytes = b"GET", path: bytes = b"/x?y", extra: Fields | None = None) -> Fields:
    pseudo = [(b":method", method), (b":scheme", b"https"), (b":path", path), (b":authority", b"a:1")]
    return [*pseudo, *(extra or [])]


class Site:
    """Records the exchanges and their callbacks."""

    def __init__(self) -> None:
        self.exchanges: list[Http2Exchange] = []
        self.events: list[str | bytes] = []
        self.reads_body = False

    def handle(self, exchange: Http2Exchange) -> None:
        self.exchanges.append(exchange)
        exchange.on_disconnect = lambda: self.events.append("gone")
        exchange.on_writable = lambda: self.events.append("writable")
        if self.reads_body:
            self.read(exchange)

    def read(self, exchange: Http2Exchange) -> None:
        exchange.stream_body(self.events.append, lambda: self.events.append("end"))

    @property
    def body(self) -> bytes:
        return b"".join([part for part in self.events if isinstance(part, bytes)])


class Http2Harness:
    """A server connection that serves HTTP and gRPC, and its client."""

    def __init__(self, limits: ServerLimits | None = None, settings: dict[int, int] | None = None) -> None:
        self.site = Site()
        self.peer = ServerPeer(limits=limits)
        self.peer.shared.http = self.site
        self.peer.started(settings)

    def query(self, request: Fields, *rest: bytes, end: bool = True, stream_id: int = 1) -> list[Frame]:
        return self.peer.feed(self.peer.headers(stream_id, request, end=end), *rest)

    @property
    def exchange(self) -> Http2Exchange:
        (exchange,) = self.site.exchanges
        return exchange

    def reply(self) -> tuple[dict[bytes, bytes], bytes]:
        """The headers and body of the completed response."""
        head, *rest = self.peer.drain()
        assert rest[-1].flags & frames.END_STREAM
        assert all(frame.kind == frames.DATA for frame in rest)
        return self.peer.fields(head), b"".join([frame.payload for frame in rest])


@pytest.fixture
def harness() -> Http2Harness:
    return Http2Harness()


def test_plain_http2_request_reaches_the_handler_and_gets_its_response(harness: Http2Harness) -> None:
    assert harness.query(fields(extra=[(b"accept", b"*/*")])) == []
    exchange = harness.exchange
    assert (exchange.method, exchange.target, exchange.peer.address) == ("GET", "/x?y", "peer")
    assert exchange.headers == [(b"accept", b"*/*"), (b"host", b"a:1")]
    exchange.respond(200, [(b"Content-Type", b"text/plain"), (b"Connection", b"close")], b"hello")
    head, content = harness.reply()
    assert head.pop(b"date").endswith(b"GMT")
    assert (head, content) == (
        {b":status": b"200", b"content-type": b"text/plain", b"content-length": b"5"},
        b"hello",
    )
    assert not harness.peer.core.streams


def test_grpc_and_plain_http_share_one_http2_connection(harness: Http2Harness) -> None:
    harness.query(fields())
    assert harness.peer.echo(3, b"hello") == b"hello"
    harness.exchange.respond(404, [], b"no")
    assert harness.reply()[1] == b"no"


def test_plain_http2_request_gets_415_if_there_is_no_http_handler() -> None:
    peer = ServerPeer().started()
    (output,) = peer.feed(peer.headers(1, fields(), end=True))
    assert peer.fields(output)[b":status"] == b"415"


def test_host_header_takes_precedence_over_authority(harness: Http2Harness) -> None:
    harness.query(fields(extra=[(b"host", b"b")]))
    assert harness.exchange.headers == [(b"host", b"b")]


def test_grpc_timeout_header_reaches_the_http_handler(harness: Http2Harness) -> None:
    for number, timeout in enumerate((b"1S", b"2S", b"2S")):
        harness.query(fields(extra=[(b"grpc-timeout", timeout)]), stream_id=2 * number + 1)
    assert [dict(exchange.headers)[b"grpc-timeout"] for exchange in harness.site.exchanges] == [b"1S", b"2S", b"2S"]


def test_http2_head_response_has_content_length_and_no_body(harness: Http2Harness) -> None:
    harness.query(fields(b"HEAD"))
    harness.exchange.respond(200, [], b"hello")
    head, content = harness.reply()
    assert (head[b"content-length"], content) == (b"5", b"")


@pytest.mark.slow
@given(st.lists(st.integers(0, 20_000), max_size=5))
def test_request_body_chunks_are_delivered_in_order_then_the_end(sizes: list[int]) -> None:
    harness = Http2Harness()
    harness.site.reads_body = True
    parts = [bytes([number + 1]) * size for number, size in enumerate(sizes)]
    octets = b"".join(parts)
    harness.query(fields(b"POST"), body(1, octets), end=False)
    assert harness.site.body == octets
    assert harness.site.events[-1] == "end" and harness.site.events.count("end") == 1


def test_request_body_is_buffered_until_the_handler_reads_it(harness: Http2Harness) -> None:
    assert harness.query(fields(b"POST"), data(1, b"a" * 16_384), data(1, b"b" * 16_384, end=True), end=False) == []
    assert harness.site.events == []
    assert harness.peer.core.windows.unfinished_bytes == 32_768
    harness.site.read(harness.exchange)
    assert harness.site.events == [b"a" * 16_384, b"b" * 16_384, "end"]
    assert harness.peer.core.windows.unfinished_bytes == 0


def test_unread_request_body_gets_no_window_update() -> None:
    harness = Http2Harness(ServerLimits(stream_window_bytes=WINDOW))
    output = harness.query(fields(b"POST"), *[data(1, b"x" * 16_000)] * 4, end=False)
    assert output == []
    output = harness.peer.feed(data(1, b"x" * 16_000))
    assert reset(output, 1) is ErrorCode.FLOW_CONTROL_ERROR
    assert harness.site.events == ["gone"]
    assert harness.peer.core.windows.unfinished_bytes == 0


def test_paused_request_body_is_delivered_after_resume(harness: Http2Harness) -> None:
    harness.site.reads_body = True
    harness.query(fields(b"POST"), end=False)
    exchange = harness.exchange
    exchange.pause_reading()
    harness.peer.feed(data(1, b"one"), data(1, b"two", end=True))
    assert harness.site.events == []
    exchange.resume_reading()
    assert harness.site.events == [b"one", b"two", "end"]


def test_handler_can_pause_between_buffered_body_chunks() -> None:
    harness = Http2Harness()
    harness.query(fields(b"POST"), data(1, b"one"), data(1, b"two", end=True), end=False)
    exchange = harness.exchange

    def take(part: bytes) -> None:
        harness.site.events.append(part)
        exchange.pause_reading()

    exchange.stream_body(take, lambda: harness.site.events.append("end"))
    for expected in ([b"one"], [b"one", b"two"], [b"one", b"two", "end"]):
        assert harness.site.events == expected
        exchange.resume_reading()


def test_trailers_end_the_request_body(harness: Http2Harness) -> None:
    harness.site.reads_body = True
    harness.query(fields(b"POST"), data(1, b"x"), end=False)
    harness.peer.feed(harness.peer.headers(1, [(b"a", b"b")], end=True))
    assert harness.site.events == [b"x", "end"]


def test_stream_is_reset_when_buffered_request_bodies_exceed_the_limit() -> None:
    harness = Http2Harness(ServerLimits(unfinished_bytes=20_000))
    output = harness.query(fields(b"POST"), data(1, b"x" * 16_000), data(1, b"x" * 16_000), end=False)
    assert reset(output, 1) is ErrorCode.ENHANCE_YOUR_CALM
    assert harness.site.events == ["gone"]
    assert harness.peer.core.windows.unfinished_bytes == 0


def test_response_before_end_of_request_body_resets_stream_with_no_error(harness: Http2Harness) -> None:
    harness.site.reads_body = True
    harness.query(fields(b"POST"), end=False)
    harness.exchange.respond(400, [], b"no")
    head, *rest = harness.peer.drain()
    assert harness.peer.fields(head)[b":status"] == b"400"
    assert rest[-1].flags & frames.END_STREAM
    harness.peer.core.tick(harness.peer.now)
    assert reset(harness.peer.drain(), 1) is ErrorCode.NO_ERROR
    assert harness.peer.feed(data(1, b"late", end=True)) == []
    assert harness.site.events == []


@pytest.mark.slow
def test_request_that_ends_after_its_response_gets_a_ping_that_wakes_curl(harness: Http2Harness) -> None:
    harness.site.reads_body = True
    for stream_id in range(1, 10_000, 2):  # its acknowledgements must not count as a flood
        harness.query(fields(b"POST"), stream_id=stream_id, end=False)
        harness.site.exchanges.pop().respond(400, [], b"")
        harness.peer.drain()
        (ping,) = (frame for frame in harness.peer.feed(data(stream_id, b"{}", end=True)) if frame.kind == frames.PING)
        harness.peer.feed(frames.ping(ping.payload, ack=True))
    assert not harness.peer.core.closed


def test_streamed_response_sends_one_data_frame_per_write(harness: Http2Harness) -> None:
    harness.query(fields())
    exchange = harness.exchange
    exchange.start(200, [])
    (head,) = harness.peer.drain()
    assert not head.flags & frames.END_STREAM
    for part in (b"one", b"two"):
        exchange.write(part)
        (frame,) = harness.peer.drain()
        assert frame.payload == part
    exchange.finish()
    exchange.write(b"dropped")
    (frame,) = harness.peer.drain()
    assert (frame.payload, frame.flags) == (b"", frames.END_STREAM)


def test_finished_response_stays_queued_until_the_client_opens_its_window(harness: Http2Harness) -> None:
    harness.query(fields())
    exchange = harness.exchange
    exchange.start(200, [])
    exchange.write(b"x" * 500_000)
    assert not exchange.writable
    harness.peer.drain()
    exchange.finish()
    assert list(harness.peer.core.streams) == [1]
    output = harness.peer.feed(frames.window_update(0, 500_000), frames.window_update(1, 500_000))
    assert output[-1].flags & frames.END_STREAM
    assert not harness.peer.core.streams


def test_handler_is_notified_when_the_response_becomes_writable_again(harness: Http2Harness) -> None:
    harness.query(fields())
    exchange = harness.exchange
    exchange.start(200, [])
    exchange.write(b"x" * 500_000)
    assert not exchange.writable
    harness.peer.feed(frames.window_update(0, 500_000), frames.window_update(1, 500_000))
    assert exchange.writable
    assert harness.site.events == ["writable"]


def test_stream_is_reset_when_http_handler_ignores_backpressure() -> None:
    harness = Http2Harness(ServerLimits(stream_queue_bytes=100_000))
    harness.query(fields())
    harness.exchange.start(200, [])
    for _ in range(4):
        harness.exchange.write(b"x" * 60_000)
    assert reset(harness.peer.drain()[-1:], 1) is ErrorCode.ENHANCE_YOUR_CALM
    assert harness.site.events == ["gone"]


@pytest.mark.parametrize("cause", ["reset", "lost"])
def test_stream_reset_or_lost_connection_notifies_the_http_handler(harness: Http2Harness, cause: str) -> None:
    harness.query(fields())
    exchange = harness.exchange
    if cause == "reset":
        harness.peer.feed(frames.rst_stream(1, ErrorCode.CANCEL))
    else:
        harness.peer.core.on_connection_lost("gone")
    assert harness.site.events == ["gone"]
    assert not exchange.writable
    exchange.respond(200, [], b"late")
    assert harness.peer.drain() == []


def test_http_requests_above_max_concurrent_streams_are_refused() -> None:
    harness = Http2Harness(ServerLimits(max_concurrent_streams=1))
    harness.query(fields())
    assert reset(harness.query(fields(), stream_id=3), 3) is ErrorCode.REFUSED_STREAM
    assert len(harness.site.exchanges) == 1


def test_http_requests_are_refused_while_too_many_bytes_are_queued() -> None:
    harness = Http2Harness(ServerLimits(queued_bytes=100_000))
    harness.query(fields())
    harness.exchange.start(200, [])
    harness.exchange.write(b"x" * 300_000)
    harness.peer.drain()
    assert reset(harness.query(fields(), stream_id=3), 3) is ErrorCode.REFUSED_STREAM


def test_graceful_drain_waits_for_the_open_http_response(harness: Http2Harness) -> None:
    harness.query(fields())
    harness.peer.core.drain(harness.peer.now)
    harness.peer.drain()
    harness.peer.feed(frames.ping(b"kv-drain", ack=True))
    assert not harness.peer.core.drained
    harness.exchange.respond(200, [], b"")
    harness.peer.drain()
    assert harness.peer.core.drained


def test_protocol_upgrade_is_not_supported_on_http2(harness: Http2Harness) -> None:
    harness.query(fields())
    assert harness.exchange.switch([], object()) is False  # type: ignore[arg-type]  # the argument is unused
