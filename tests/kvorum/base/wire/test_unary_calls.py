"""Unary calls and their completion, from the handler's side."""

import pytest
from hpack import NeverIndexedHeaderTuple

from kvorum.base.wire.deadlines import SLOTS_PER_S
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.http2 import frames
from tests.kvorum.base.wire.peer import ServerPeer, data, message, request_fields


def hold(call, head: Head, text: bytes) -> None:
    """A handler that leaves the call open."""


def test_deferred_responses_request_one_flush_and_each_call_responds_once() -> None:
    peer = ServerPeer(unary={"/t.S/Keep": hold}).started()
    peer.feed(peer.request(1, path="/t.S/Keep"), peer.request(3, path="/t.S/Keep"))
    assert peer.wake_count == 0
    peer.calls[1].reply(b"a")
    peer.calls[3].fail(14, "no leader")
    assert peer.wake_count == 1
    assert [frame.kind for frame in peer.drain()] == [frames.HEADERS, frames.DATA, frames.HEADERS, frames.HEADERS]
    peer.calls[1].reply(b"again")
    peer.calls[3].fail(14, "again")
    assert peer.drain() == []


def test_call_with_response_blocked_by_flow_control_cannot_respond_again() -> None:
    peer = ServerPeer().started({frames.INITIAL_WINDOW_SIZE: 0})
    peer.feed(peer.request(1, b"x"))
    peer.calls[1].reply(b"second")
    peer.calls[1].fail(13, "second")
    response, trailers = peer.feed(frames.window_update(1, 100))
    assert (response.payload, peer.status(trailers)) == (message(b"x"), (0, ""))


def test_unary_deadline_sends_deadline_exceeded_and_drops_the_late_response() -> None:
    peer = ServerPeer(unary={"/t.S/Keep": hold}).started()
    fields = request_fields("/t.S/Keep", [(b"grpc-timeout", b"100m")])
    peer.feed(peer.headers(1, fields), data(1, message(b""), end=True))
    peer.feed(peer.headers(3, fields), data(3, message(b""), end=True))
    peer.calls[3].reply(b"in time")
    peer.drain()
    assert peer.shared.deadlines.expire(peer.now + 0.1) == []
    ((call, core),) = peer.shared.deadlines.expire(peer.now + 0.12)
    core.expire(call)
    assert peer.status(peer.drain()[0]) == (4, "context deadline exceeded")
    peer.calls[1].reply(b"late")
    assert peer.drain() == []
    assert peer.shared.deadlines.next_at() is None
    assert peer.shared.routes["/t.S/Keep"].failed == {4: 1}


def test_requests_with_identical_cached_headers_get_their_own_deadlines() -> None:
    peer = ServerPeer(unary={"/t.S/Keep": hold}).started()
    peer.feed(peer.headers(1, request_fields("/t.S/Keep")), data(1, message(b""), end=True))
    blocks = []
    for number, timeout in enumerate([b"100m", b"100m", b"200m", b"100m"]):
        timed = NeverIndexedHeaderTuple(b"grpc-timeout", timeout)
        block = peer.encoder.encode([*request_fields("/t.S/Keep"), timed])
        stream_id = 3 + 2 * number
        peer.feed(
            frames.frame(frames.HEADERS, frames.END_HEADERS, stream_id, block),
            data(stream_id, message(b""), end=True),
        )
        blocks.append(block)
        peer.now += 0.1
    assert blocks[0] == blocks[1] == blocks[3] != blocks[2]
    deadlines_s = [round(call.slot / SLOTS_PER_S - 1000.0, 1) for call in peer.core.streams.values() if call.slot]
    assert deadlines_s == [0.1, 0.2, 0.4, 0.4]


@pytest.mark.parametrize("end", ["reset", "loss", "deadline", "answer"])
def test_unary_handler_is_notified_of_reset_disconnect_or_deadline(end: str) -> None:
    recorded: list[int] = []

    def wait(call, _head: Head, _message: bytes) -> None:
        call.on_abandon(lambda: recorded.append(call.id))

    peer = ServerPeer(unary={"/t.S/Wait": wait}).started()
    fields = request_fields("/t.S/Wait", [(b"grpc-timeout", b"100m")])
    peer.feed(peer.headers(1, fields), data(1, message(b""), end=True))
    if end == "reset":
        peer.feed(frames.rst_stream(1, 8))
    elif end == "answer":
        peer.calls[1].reply(b"")
    elif end == "deadline":
        for call, core in peer.shared.deadlines.expire(peer.now + 0.12):
            core.expire(call)
    peer.core.on_connection_lost("gone")
    assert recorded == ([] if end == "answer" else [1])


def test_varying_grpc_timeouts_do_not_evict_other_cached_header_blocks() -> None:
    peer = ServerPeer(unary={"/t.S/Keep": hold}).started()
    plain = []
    for number in range(60):
        extra = [NeverIndexedHeaderTuple(b"grpc-timeout", b"%dm" % number)] if number >= 20 else []
        token = NeverIndexedHeaderTuple(b"token", b"%d" % (number % 20))
        block = peer.encoder.encode([*request_fields("/t.S/Keep"), token, *extra])
        stream_id = 2 * number + 1
        peer.feed(
            frames.frame(frames.HEADERS, frames.END_HEADERS, stream_id, block), data(stream_id, message(b""), end=True)
        )
        if 0 < number < 20:  # the first one filled the table
            plain.append(block)
    cache = peer.core._heads.by_block
    assert cache.keys() >= set(plain)
    assert len(cache) <= 20 + 16


def test_handler_can_see_whether_more_input_follows_its_request() -> None:
    recorded: list[bool] = []

    def record_has_more(call, _head: Head, _message: bytes) -> None:
        recorded.append(call.connection.shared.request_context.has_more)

    peer = ServerPeer(unary={"/t.S/Echo": record_has_more}).started()
    peer.feed(peer.request(1), peer.request(3), peer.request(5))
    peer.feed(peer.request(7), frames.frame(frames.PING, 0, 0, bytes(8)))
    peer.feed(peer.headers(9, request_fields()))
    peer.feed(data(9, message(b""), end=True))
    assert recorded == [True, True, False, True, False]


def test_parsed_headers_are_shared_between_calls_but_timeouts_are_not() -> None:
    heads: list[Head] = []

    def collect(call, head: Head, text: bytes) -> None:
        heads.append(head)
        call.reply(b"")

    peer = ServerPeer(unary={"/t.S/Echo": collect}).started()
    for number in range(4):
        peer.feed(peer.request(2 * number + 1))
    assert heads[2] is heads[3]
    for number in range(4, 100):
        extra = [(b"token", b"t"), (b"grpc-timeout", b"%dm" % (number * 1_000))]
        peer.feed(
            peer.headers(2 * number + 1, request_fields(extra=extra)), data(2 * number + 1, message(b""), end=True)
        )
        assert heads[-1].timeout_s == number
        assert heads[-1].metadata == {"token": ("t",)}
    assert heads[-1].metadata is heads[-2].metadata
