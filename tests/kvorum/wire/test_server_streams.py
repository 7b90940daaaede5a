"""Streams as their handlers see them: messages, ends, room to write, pauses."""

from typing import Any

from kvorum.wire import frames
from kvorum.wire.head import Head
from kvorum.wire.routes import CancelReason
from kvorum.wire.server_calls import ServerStream
from tests.kvorum.wire.peer import Frame, ServerPeer, data, message, request_fields
from tests.kvorum.wire.serving import Echo


class Told(Echo):
    """Keeps what it is told."""

    def __init__(self, stream: ServerStream, head: Head) -> None:
        super().__init__(stream, head)
        self.told: list[Any] = []

    def on_message(self, message: bytes) -> None:
        self.told.append(message)

    def on_half_close(self) -> None:
        self.told.append("half-close")

    def on_cancel(self, reason: CancelReason) -> None:
        self.told.append(reason)

    def on_writable(self) -> None:
        self.told.append("writable")


class Streaming:
    """A server peer with one stream open."""

    def __init__(self, *, window: int = 65_535, timeout: bytes | None = None, end: bool = False) -> None:
        self.handlers: list[Told] = []
        self.peer = ServerPeer(streams={"/t.S/Told": self.open}).started({frames.INITIAL_WINDOW_SIZE: window})
        more = [(b"grpc-timeout", timeout)] if timeout is not None else []
        self.peer.feed(self.peer.headers(1, request_fields("/t.S/Told", more), end=end))
        self.handler = self.handlers[0]
        self.stream = self.handler.stream
        self.told = self.handler.told

    def open(self, stream: ServerStream, head: Head) -> Told:
        self.handlers.append(Told(stream, head))
        return self.handlers[-1]

    def kinds(self) -> list[int]:
        return [frame.kind for frame in self.peer.taken()]


def test_messages_and_the_half_close() -> None:
    streaming = Streaming()
    two = message(b"a") + message(b"b")
    streaming.peer.feed(data(1, two), data(1, message(b"c")[:3]), data(1, message(b"c")[3:], end=True))
    assert streaming.told == [b"a", b"b", b"c", "half-close"]
    streaming.stream.send(b"reply")
    streaming.stream.end(0)
    assert streaming.kinds() == [frames.HEADERS, frames.DATA, frames.HEADERS]
    assert streaming.told[-1] == "half-close"


def test_a_stream_whose_request_is_headers_only() -> None:
    assert Streaming(end=True).told == ["half-close"]


def test_a_half_close_inside_a_message() -> None:
    streaming = Streaming()
    answer = streaming.peer.feed(data(1, message(b"abc")[:-1], end=True))
    assert streaming.peer.status(answer[0]) == (13, "unexpected EOF")
    assert streaming.told == [CancelReason.BAD_MESSAGE]


def test_an_end_before_any_message_is_trailers_only() -> None:
    streaming = Streaming()
    streaming.stream.end(5, "not found")
    answer = streaming.peer.taken()
    assert streaming.peer.status(answer[0]) == (5, "not found")
    assert answer[1] == Frame(frames.RST_STREAM, 0, 1, b"\0\0\0\0")
    assert streaming.told == []
    streaming.stream.send(b"late")
    streaming.stream.end()
    assert streaming.kinds() == []


def test_the_deadline_of_a_stream() -> None:
    streaming = Streaming(timeout=b"1S")
    streaming.stream.send(b"x")
    streaming.peer.taken()
    for call, core in streaming.peer.shared.deadlines.expire(streaming.peer.now + 1.02):
        core.expire(call)
    answer = streaming.peer.taken()
    assert streaming.peer.status(answer[0]) == (4, "context deadline exceeded")
    assert streaming.told == [CancelReason.DEADLINE]
    streaming.peer.feed(frames.rst_stream(1, 8))
    assert streaming.told == [CancelReason.DEADLINE]


def test_reset_and_loss_are_told_once() -> None:
    streaming = Streaming()
    streaming.peer.feed(frames.rst_stream(1, 8))
    streaming.peer.core.on_connection_lost("gone")
    assert streaming.told == [CancelReason.RESET]
    streaming = Streaming()
    streaming.peer.core.on_connection_lost("gone")
    streaming.peer.core.on_connection_lost("gone")
    assert streaming.told == [CancelReason.LOST]
    assert streaming.stream.handler is None


def test_a_stream_that_ended_with_octets_waiting_is_not_cancelled_by_the_loss() -> None:
    streaming = Streaming(window=0)
    streaming.stream.send(b"x")
    streaming.stream.end()
    streaming.peer.feed(frames.rst_stream(1, 8))
    assert streaming.told == []


def test_an_ended_stream_still_flows_out_while_the_client_goes_on_sending() -> None:
    streaming = Streaming(window=3)
    streaming.stream.send(b"hello")
    streaming.stream.end()
    assert streaming.kinds() == [frames.HEADERS, frames.DATA]
    assert streaming.peer.feed(data(1, message(b"ignored"))) == []
    answer = streaming.peer.feed(frames.window_update(1, 100))
    assert [frame.kind for frame in answer] == [frames.DATA, frames.HEADERS, frames.RST_STREAM]
    assert streaming.told == []


def test_water_marks() -> None:
    streaming = Streaming(window=0)
    assert streaming.stream.writable
    streaming.stream.send(b"x" * 256 * 1024)
    assert not streaming.stream.writable
    assert streaming.stream.buffered_bytes == 256 * 1024 + 5
    streaming.peer.feed(frames.window_update(0, 10_000_000), frames.window_update(1, 192 * 1024 + 4))
    assert streaming.told == []
    streaming.peer.feed(frames.window_update(1, 1))
    assert streaming.told == ["writable"]
    assert streaming.stream.writable
    streaming.peer.feed(frames.window_update(1, 1))
    assert streaming.told == ["writable"]


def test_what_only_the_turn_s_share_held_back_makes_room() -> None:
    """With large windows no WINDOW_UPDATE comes that could tell."""
    streaming = Streaming(window=10_000_000)
    streaming.peer.feed(frames.window_update(0, 10_000_000))
    streaming.stream.send(b"x" * 1024 * 1024)
    streaming.stream.send(b"x" * 512 * 1024)
    assert not streaming.stream.writable
    assert streaming.told == []
    assert streaming.kinds().count(frames.DATA) > 90
    assert streaming.stream.buffered_bytes == 0
    assert streaming.told == ["writable"]


def test_a_congested_socket_makes_streams_wait() -> None:
    streaming = Streaming()
    streaming.peer.core.set_congested(True)
    assert not streaming.stream.writable
    streaming.stream.send(b"x")
    assert streaming.stream.buffered_bytes == 6
    assert streaming.kinds() == [frames.HEADERS]
    streaming.peer.core.set_congested(False)
    assert streaming.kinds() == [frames.DATA]
    assert streaming.told == ["writable"]


def test_an_offer_is_sent_when_the_stream_is_writable() -> None:
    streaming = Streaming()
    assert streaming.stream.try_send_framed(message(b"first"), 1)
    assert streaming.kinds() == [frames.HEADERS, frames.DATA]
    assert streaming.stream.try_send_framed(message(b"more") * 2, 2)
    answer = streaming.peer.taken()
    assert [(frame.kind, frame.flags, frame.stream_id) for frame in answer] == [(frames.DATA, 0, 1)]
    assert answer[0].payload == message(b"more") * 2
    assert streaming.peer.shared.routes["/t.S/Told"].sent_messages == 3


def test_an_offer_that_is_refused_leaves_nothing_behind_and_is_told_when_there_is_room() -> None:
    streaming = Streaming()
    streaming.stream.send(b"headers are out")
    streaming.kinds()
    streaming.peer.core.set_congested(True)
    assert not streaming.stream.try_send_framed(message(b"x"), 1)
    assert streaming.stream.buffered_bytes == 0
    streaming.peer.core.set_congested(False)
    assert streaming.kinds() == []
    assert streaming.told == ["writable"]
    assert streaming.stream.try_send_framed(message(b"x"), 1)
    assert streaming.kinds() == [frames.DATA]


def test_an_offer_beyond_the_window_is_queued_and_the_next_one_above_the_mark_refused() -> None:
    streaming = Streaming(window=10)
    assert streaming.stream.try_send_framed(b"x" * 300_000, 1)
    assert streaming.stream.buffered_bytes == 299_990
    assert not streaming.stream.try_send_framed(b"y", 1)
    assert streaming.stream.buffered_bytes == 299_990


def test_an_offer_to_a_stream_that_has_ended_is_dropped() -> None:
    streaming = Streaming()
    streaming.stream.send(b"x")
    streaming.stream.end()
    streaming.kinds()
    assert streaming.stream.try_send_framed(message(b"late"), 1)
    assert streaming.kinds() == []


def test_framed_messages_of_a_fan_out() -> None:
    streaming = Streaming()
    framed = b"".join([message(b"%d" % number) for number in range(5_000)])
    streaming.stream.send_framed(framed, 5_000)
    answer = streaming.peer.taken()
    assert b"".join([frame.payload for frame in answer if frame.kind == frames.DATA]) == framed
    assert [len(frame.payload) for frame in answer[1:-1]] == [16_384] * (len(answer) - 2)
    assert streaming.peer.shared.routes["/t.S/Told"].sent_messages == 5_000


def test_paused_reading_holds_messages_and_the_window() -> None:
    streaming = Streaming()
    streaming.stream.pause_reading()
    chunk = message(b"x" * 15_995)
    assert streaming.peer.feed(*[data(1, chunk)] * 4) == []
    assert streaming.told == []
    assert streaming.peer.core.unfinished_bytes == 64_000
    streaming.peer.feed(data(1, b"", end=True))
    streaming.stream.resume_reading()
    assert streaming.told == [b"x" * 15_995] * 4 + ["half-close"]
    assert streaming.peer.core.unfinished_bytes == 0


def test_a_handler_that_pauses_between_two_messages() -> None:
    streaming = Streaming()
    told = streaming.told

    def once(text: bytes) -> None:
        told.append(text)
        streaming.stream.pause_reading()

    streaming.handler.on_message = once  # type: ignore[assignment, method-assign]  # a handler for this test alone
    streaming.peer.feed(data(1, message(b"a") + message(b"b"), end=True))
    assert told == [b"a"]
    streaming.stream.resume_reading()
    assert told == [b"a", b"b"]
    streaming.stream.resume_reading()
    assert told == [b"a", b"b", "half-close"]


def test_a_handler_that_ends_the_stream_as_it_opens() -> None:
    def refuse(stream: ServerStream, head: Head) -> Told:
        stream.end(16, "no token")
        return Told(stream, head)

    peer = ServerPeer(streams={"/t.S/Told": refuse}).started()
    answer = peer.feed(peer.headers(1, request_fields("/t.S/Told")), data(1, message(b"x")))
    assert peer.status(answer[0]) == (16, "no token")
    assert not peer.core.streams
    assert peer.shared.routes["/t.S/Told"].failed == {16: 1}


def test_counts_of_a_method() -> None:
    streaming = Streaming()
    streaming.peer.feed(data(1, message(b"a") + message(b"b")))
    streaming.stream.send(b"x")
    streaming.stream.end(0)
    route = streaming.peer.shared.routes["/t.S/Told"]
    assert (route.service, route.method) == ("t.S", "Told")
    assert (route.started, route.received, route.sent_messages, route.ok, route.failed) == (1, 2, 1, 1, {})
