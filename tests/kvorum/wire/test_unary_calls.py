"""Unary calls and their ends, as their handlers see them."""

import pytest
from hpack import NeverIndexedHeaderTuple

from kvorum.wire import frames
from kvorum.wire.deadlines import SLOTS_PER_S
from kvorum.wire.head import Head
from kvorum.wire.server_connection import ServerConnection
from tests.kvorum.wire.peer import ServerPeer, data, message, request_fields


def keep(core: ServerConnection, stream_id: int, head: Head, text: bytes) -> None:
    """A handler that answers later."""


def test_an_answer_outside_of_receive_wakes_the_shell_once() -> None:
    peer = ServerPeer(unary={"/t.S/Keep": keep}).started()
    peer.feed(peer.request(1, path="/t.S/Keep"), peer.request(3, path="/t.S/Keep"))
    assert peer.woken == 0
    assert peer.core.reply(1, b"a")
    assert peer.core.fail(3, 14, "no leader")
    assert peer.woken == 1
    assert [frame.kind for frame in peer.taken()] == [frames.HEADERS, frames.DATA, frames.HEADERS, frames.HEADERS]
    assert not peer.core.reply(1, b"again")
    assert not peer.core.fail(3, 14, "again")
    assert not peer.core.reply(99, b"never")


def test_a_reply_that_waits_for_its_window_is_a_reply() -> None:
    peer = ServerPeer().started({frames.INITIAL_WINDOW_SIZE: 0})
    peer.feed(peer.request(1, b"x"))
    assert not peer.core.reply(1, b"second")
    assert not peer.core.fail(1, 13, "second")


def test_the_deadline_of_a_unary_call() -> None:
    peer = ServerPeer(unary={"/t.S/Keep": keep}).started()
    fields = request_fields("/t.S/Keep", [(b"grpc-timeout", b"100m")])
    peer.feed(peer.headers(1, fields), data(1, message(b""), end=True))
    peer.feed(peer.headers(3, fields), data(3, message(b""), end=True))
    assert peer.core.reply(3, b"in time")
    peer.taken()
    assert peer.shared.deadlines.expire(peer.now + 0.1) == []
    ((call, core),) = peer.shared.deadlines.expire(peer.now + 0.12)
    core.expire(call)
    assert peer.status(peer.taken()[0]) == (4, "context deadline exceeded")
    assert not peer.core.reply(1, b"late")
    assert peer.shared.deadlines.next_at() is None
    assert peer.shared.routes["/t.S/Keep"].failed == {4: 1}


def test_requests_with_the_same_block_end_each_by_its_own_time() -> None:
    peer = ServerPeer(unary={"/t.S/Keep": keep}).started()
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
    ends = [round(call.slot / SLOTS_PER_S - 1000.0, 1) for call in peer.core.streams.values() if call.slot]
    assert ends == [0.1, 0.2, 0.4, 0.4]


@pytest.mark.parametrize("end", ["reset", "loss", "deadline", "answer"])
def test_who_waits_with_a_unary_call_hears_that_it_is_gone(end: str) -> None:
    told: list[int] = []

    def wait(connection: ServerConnection, stream_id: int, _head: Head, _message: bytes) -> None:
        connection.on_abandon(stream_id, lambda: told.append(stream_id))

    peer = ServerPeer(unary={"/t.S/Wait": wait}).started()
    fields = request_fields("/t.S/Wait", [(b"grpc-timeout", b"100m")])
    peer.feed(peer.headers(1, fields), data(1, message(b""), end=True))
    if end == "reset":
        peer.feed(frames.rst_stream(1, 8))
    elif end == "answer":
        assert peer.core.reply(1, b"")
    elif end == "deadline":
        for call, core in peer.shared.deadlines.expire(peer.now + 0.12):
            core.expire(call)
    peer.core.on_connection_lost("gone")
    assert told == ([] if end == "answer" else [1])


def test_timeouts_do_not_push_out_other_heads() -> None:
    peer = ServerPeer(unary={"/t.S/Keep": keep}).started()
    plain = []
    for number in range(60):
        more = [NeverIndexedHeaderTuple(b"grpc-timeout", b"%dm" % number)] if number >= 20 else []
        token = NeverIndexedHeaderTuple(b"token", b"%d" % (number % 20))
        block = peer.encoder.encode([*request_fields("/t.S/Keep"), token, *more])
        stream_id = 2 * number + 1
        peer.feed(
            frames.frame(frames.HEADERS, frames.END_HEADERS, stream_id, block), data(stream_id, message(b""), end=True)
        )
        if 0 < number < 20:  # the first one filled the table
            plain.append(block)
    kept = peer.core._block_cache
    assert kept.keys() >= set(plain)
    assert len(kept) <= 20 + 16


def test_a_handler_can_know_that_its_request_did_not_come_alone() -> None:
    told: list[bool] = []

    def look(core: ServerConnection, _stream_id: int, _head: Head, _message: bytes) -> None:
        told.append(core.shared.request_context.has_more)

    peer = ServerPeer(unary={"/t.S/Echo": look}).started()
    peer.feed(peer.request(1), peer.request(3), peer.request(5))
    peer.feed(peer.request(7), frames.frame(frames.PING, 0, 0, bytes(8)))
    peer.feed(peer.headers(9, request_fields()))
    peer.feed(data(9, message(b""), end=True))
    assert told == [True, True, False, True, False]


def test_heads_are_shared_and_timeouts_are_not() -> None:
    heads: list[Head] = []

    def collect(core: ServerConnection, stream_id: int, head: Head, text: bytes) -> None:
        heads.append(head)
        core.reply(stream_id, b"")

    peer = ServerPeer(unary={"/t.S/Echo": collect}).started()
    for number in range(4):
        peer.feed(peer.request(2 * number + 1))
    assert heads[2] is heads[3]
    for number in range(4, 100):
        more = [(b"token", b"t"), (b"grpc-timeout", b"%dm" % (number * 1_000))]
        peer.feed(peer.headers(2 * number + 1, request_fields(more=more)), data(2 * number + 1, message(b""), end=True))
        assert heads[-1].timeout_s == number
        assert heads[-1].metadata == {"token": ("t",)}
    assert heads[-1].metadata is heads[-2].metadata
