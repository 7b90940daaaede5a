"""Server streams from the handler's side: messages, closing, backpressure and pausing."""

from typing import Any

from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.routes import CancelReason
from tests.kvorum.base.wire.peer import Frame, ServerPeer, data, message, request_fields
from tests.kvorum.base.wire.serving import Echo


class RecordingHandler(Echo):
    """Records the handler callbacks."""

    def __init__(self, stream: ServerStream, head: Head) -> None:
        super().__init__(stream, head)
        self.events: list[Any] = []

    def on_message(self, message: bytes) -> None:
        self.events.append(message)

    def on_half_close(self) -> None:
        self.events.append("half-close")

    def on_cancel(self, reason: CancelReason) -> None:
        self.events.append(reason)

    def on_writable(self) -> None:
        self.events.append("writable")


class Streaming:
    """A server peer with one stream open."""

    def __init__(self, *, window: int = 65_535, timeout: bytes | None = None, end: bool = False) -> None:
        self.handlers: list[RecordingHandler] = []
        self.peer = ServerPeer(streams={"/t.S/Told": self.open}).started({frames.INITIAL_WINDOW_SIZE: window})
        extra = [(b"grpc-timeout", timeout)] if timeout is not None else []
        self.peer.feed(self.peer.headers(1, request_fields("/t.S/Told", extra), end=end))
        self.handler = self.handlers[0]
        self.stream = self.handler.stream
        self.events = self.handler.events

    def open(self, stream: ServerStream, head: Head) -> RecordingHandler:
        self.handlers.append(RecordingHandler(stream, head))
        return self.handlers[-1]

    def frame_kinds(self) -> list[int]:
        return [frame.kind for frame in self.peer.drain()]


def test_stream_handler_gets_each_message_then_the_half_close() -> None:
    streaming = Streaming()
    two = message(b"a") + message(b"b")
    streaming.peer.feed(data(1, two), data(1, message(b"c")[:3]), data(1, message(b"c")[3:], end=True))
    assert streaming.events == [b"a", b"b", b"c", "half-close"]
    streaming.stream.send(b"reply")
    streaming.stream.end(0)
    assert streaming.frame_kinds() == [frames.HEADERS, frames.DATA, frames.HEADERS]
    assert streaming.events[-1] == "half-close"


def test_headers_with_end_stream_half_close_the_stream_immediately() -> None:
    assert Streaming(end=True).events == ["half-close"]


def test_half_close_in_mid_message_fails_with_unexpected_eof() -> None:
    streaming = Streaming()
    output = streaming.peer.feed(data(1, message(b"abc")[:-1], end=True))
    assert streaming.peer.status(output[0]) == (13, "unexpected EOF")
    assert streaming.events == [CancelReason.BAD_MESSAGE]


def test_stream_ended_before_any_message_sends_trailers_only() -> None:
    streaming = Streaming()
    streaming.stream.end(5, "not found")
    output = streaming.peer.drain()
    assert streaming.peer.status(output[0]) == (5, "not found")
    assert output[1] == Frame(frames.RST_STREAM, 0, 1, b"\0\0\0\0")
    assert streaming.events == []
    streaming.stream.send(b"late")
    streaming.stream.end()
    assert streaming.frame_kinds() == []


def test_stream_deadline_sends_deadline_exceeded_and_cancels_the_handler_once() -> None:
    streaming = Streaming(timeout=b"1S")
    streaming.stream.send(b"x")
    streaming.peer.drain()
    for call, core in streaming.peer.shared.deadlines.expire(streaming.peer.now + 1.02):
        core.expire(call)
    output = streaming.peer.drain()
    assert streaming.peer.status(output[0]) == (4, "context deadline exceeded")
    assert streaming.events == [CancelReason.DEADLINE]
    streaming.peer.feed(frames.rst_stream(1, 8))
    assert streaming.events == [CancelReason.DEADLINE]


def test_reset_or_lost_connection_cancels_the_handler_once() -> None:
    streaming = Streaming()
    streaming.peer.feed(frames.rst_stream(1, 8))
    streaming.peer.core.on_connection_lost("gone")
    assert streaming.events == [CancelReason.RESET]
    streaming = Streaming()
    streaming.peer.core.on_connection_lost("gone")
    streaming.peer.core.on_connection_lost("gone")
    assert streaming.events == [CancelReason.LOST]
    assert streaming.stream.handler is None


def test_reset_does_not_cancel_a_handler_that_already_ended_its_stream() -> None:
    streaming = Streaming(window=0)
    streaming.stream.send(b"x")
    streaming.stream.end()
    streaming.peer.feed(frames.rst_stream(1, 8))
    assert streaming.events == []


def test_ended_stream_flushes_queued_data_and_ignores_client_messages() -> None:
    streaming = Streaming(window=3)
    streaming.stream.send(b"hello")
    streaming.stream.end()
    assert streaming.frame_kinds() == [frames.HEADERS, frames.DATA]
    assert streaming.peer.feed(data(1, message(b"ignored"))) == []
    output = streaming.peer.feed(frames.window_update(1, 100))
    assert [frame.kind for frame in output] == [frames.DATA, frames.HEADERS, frames.RST_STREAM]
    assert streaming.events == []


def test_stream_is_unwritable_above_high_water_mark_until_low_water_mark() -> None:
    streaming = Streaming(window=0)
    assert streaming.stream.writable
    streaming.stream.send(b"x" * 256 * 1024)
    assert not streaming.stream.writable
    assert streaming.stream.buffered_bytes == 256 * 1024 + 5
    streaming.peer.feed(frames.window_update(0, 10_000_000), frames.window_update(1, 192 * 1024 + 4))
    assert streaming.events == []
    streaming.peer.feed(frames.window_update(1, 1))
    assert streaming.events == ["writable"]
    assert streaming.stream.writable
    streaming.peer.feed(frames.window_update(1, 1))
    assert streaming.events == ["writable"]


def test_stream_becomes_writable_after_data_held_by_iteration_budget_is_sent() -> None:
    """With large windows no WINDOW_UPDATE arrives that could trigger the callback."""
    streaming = Streaming(window=10_000_000)
    streaming.peer.feed(frames.window_update(0, 10_000_000))
    streaming.stream.send(b"x" * 1024 * 1024)
    streaming.stream.send(b"x" * 512 * 1024)
    assert not streaming.stream.writable
    assert streaming.events == []
    assert streaming.frame_kinds().count(frames.DATA) > 90
    assert streaming.stream.buffered_bytes == 0
    assert streaming.events == ["writable"]


def test_congested_socket_makes_streams_unwritable_until_it_drains() -> None:
    streaming = Streaming()
    streaming.peer.core.set_congested(True)
    assert not streaming.stream.writable
    streaming.stream.send(b"x")
    assert streaming.stream.buffered_bytes == 6
    assert streaming.frame_kinds() == [frames.HEADERS]
    streaming.peer.core.set_congested(False)
    assert streaming.frame_kinds() == [frames.DATA]
    assert streaming.events == ["writable"]


def test_offered_messages_are_sent_when_the_stream_is_writable() -> None:
    streaming = Streaming()
    assert streaming.stream.try_send_framed(message(b"first"), 1)
    assert streaming.frame_kinds() == [frames.HEADERS, frames.DATA]
    assert streaming.stream.try_send_framed(message(b"more") * 2, 2)
    output = streaming.peer.drain()
    assert [(frame.kind, frame.flags, frame.stream_id) for frame in output] == [(frames.DATA, 0, 1)]
    assert output[0].payload == message(b"more") * 2
    assert streaming.peer.shared.routes["/t.S/Told"].sent_messages == 3


def test_rejected_offer_buffers_nothing_and_handler_is_notified_when_writable() -> None:
    streaming = Streaming()
    streaming.stream.send(b"headers are out")
    streaming.frame_kinds()
    streaming.peer.core.set_congested(True)
    assert not streaming.stream.try_send_framed(message(b"x"), 1)
    assert streaming.stream.buffered_bytes == 0
    streaming.peer.core.set_congested(False)
    assert streaming.frame_kinds() == []
    assert streaming.events == ["writable"]
    assert streaming.stream.try_send_framed(message(b"x"), 1)
    assert streaming.frame_kinds() == [frames.DATA]


def test_offer_beyond_window_is_queued_and_next_is_rejected_above_high_water() -> None:
    streaming = Streaming(window=10)
    assert streaming.stream.try_send_framed(b"x" * 300_000, 1)
    assert streaming.stream.buffered_bytes == 299_990
    assert not streaming.stream.try_send_framed(b"y", 1)
    assert streaming.stream.buffered_bytes == 299_990


def test_offer_to_an_ended_stream_is_dropped() -> None:
    streaming = Streaming()
    streaming.stream.send(b"x")
    streaming.stream.end()
    streaming.frame_kinds()
    assert streaming.stream.try_send_framed(message(b"late"), 1)
    assert streaming.frame_kinds() == []


def test_pre_framed_message_batch_is_split_into_full_data_frames() -> None:
    streaming = Streaming()
    framed = b"".join([message(b"%d" % number) for number in range(5_000)])
    streaming.stream.send_framed(framed, 5_000)
    output = streaming.peer.drain()
    assert b"".join([frame.payload for frame in output if frame.kind == frames.DATA]) == framed
    assert [len(frame.payload) for frame in output[1:-1]] == [16_384] * (len(output) - 2)
    assert streaming.peer.shared.routes["/t.S/Told"].sent_messages == 5_000


def test_paused_stream_buffers_messages_and_sends_no_window_update() -> None:
    streaming = Streaming()
    streaming.stream.pause_reading()
    chunk = message(b"x" * 15_995)
    assert streaming.peer.feed(*[data(1, chunk)] * 4) == []
    assert streaming.events == []
    assert streaming.peer.core.windows.unfinished_bytes == 64_000
    streaming.peer.feed(data(1, b"", end=True))
    streaming.stream.resume_reading()
    assert streaming.events == [b"x" * 15_995] * 4 + ["half-close"]
    assert streaming.peer.core.windows.unfinished_bytes == 0


def test_handler_can_pause_between_two_messages_of_one_frame() -> None:
    streaming = Streaming()
    events = streaming.events

    def record_and_pause(text: bytes) -> None:
        events.append(text)
        streaming.stream.pause_reading()

    streaming.handler.on_message = record_and_pause  # type: ignore[assignment, method-assign]  # replaced for this test
    streaming.peer.feed(data(1, message(b"a") + message(b"b"), end=True))
    assert events == [b"a"]
    streaming.stream.resume_reading()
    assert events == [b"a", b"b"]
    streaming.stream.resume_reading()
    assert events == [b"a", b"b", "half-close"]


def test_handler_can_reject_a_stream_when_it_is_opened() -> None:
    def reject(stream: ServerStream, head: Head) -> RecordingHandler:
        stream.end(16, "no token")
        return RecordingHandler(stream, head)

    peer = ServerPeer(streams={"/t.S/Told": reject}).started()
    output = peer.feed(peer.headers(1, request_fields("/t.S/Told")), data(1, message(b"x")))
    assert peer.status(output[0]) == (16, "no token")
    assert not peer.core.streams
    assert peer.shared.routes["/t.S/Told"].failed == {16: 1}


def test_per_method_metrics_count_stream_calls_and_messages() -> None:
    streaming = Streaming()
    streaming.peer.feed(data(1, message(b"a") + message(b"b")))
    streaming.stream.send(b"x")
    streaming.stream.end(0)
    route = streaming.peer.shared.routes["/t.S/Told"]
    assert (route.service, route.method) == ("t.S", "Told")
    assert (route.started, route.received, route.sent_messages, route.ok, route.failed) == (1, 2, 1, 1, {})
