"""A proxy's connection to a server that sends one frame of each stream in turn."""

import random
from collections import Counter
from unittest.mock import Mock

import pytest

from kvorum.base.wire.grpc.calls import ClientStream, PieceReceiver
from kvorum.base.wire.grpc.codec import MAX_PIECE_BYTES
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.limits import KIB, ClientLimits
from tests.kvorum.base.wire.peer import ClientPeer, data, message

WINDOW, LARGE, FRAME = 16 * KIB, 256 * KIB, 4 * KIB


class Server:
    """Its client assembles two large messages at once."""

    def __init__(self):
        limits = {"stream_window_bytes": WINDOW, "throttled_window_bytes": WINDOW, "throttle_bytes": LARGE}
        self.peer = ClientPeer(ClientLimits(is_relay=True, **limits)).started()
        self.unsent, self.granted, self.peak_bytes = {}, Counter(), 0

    def open(self, *sizes):
        call, peer = ClientStream("/t.S/Watch", (), None, Mock()), self.peer
        peer.core.start(call, peer.now)
        self.feed(peer.headers(call.id, [(b":status", b"200"), (b"content-type", b"application/grpc")]))
        self.unsent[call.id] = memoryview(b"".join(message(bytes(size)) for size in sizes))
        return call

    def feed(self, *parts):
        for frame in self.peer.feed(*parts):
            if frame.kind == frames.WINDOW_UPDATE:
                self.granted[frame.stream_id] += frame.number
        self.peak_bytes = max(self.peak_bytes, self.peer.core.windows.unfinished_bytes)

    def send(self, calls, rounds=2000):
        self.feed()
        for _ in range(rounds):
            for call in calls:
                if part := bytes(self.unsent[call.id][: min(FRAME, WINDOW + self.granted[call.id])]):
                    self.unsent[call.id] = self.unsent[call.id][len(part) :]
                    self.granted[call.id] -= len(part)
                    self.feed(data(call.id, part))


def received(call):
    return [len(item.args[0]) for item in call.handler.on_message.call_args_list]


@pytest.mark.slow
def test_interleaved_large_messages_all_arrive_within_the_limit():
    server = Server()
    calls = [server.open(LARGE, 10, LARGE) for _ in range(20)]
    server.send(calls)
    assert all(received(call) == [LARGE, 10, LARGE] for call in calls)
    assert server.peak_bytes <= 2 * LARGE + 20 * 2 * WINDOW


def test_small_messages_pass_the_waiting_ones():
    server = Server()
    server.send([server.open(LARGE) for _ in range(5)], rounds=8)
    quiet = server.open(*[WINDOW] * 10)
    server.send([quiet], rounds=60)
    assert received(quiet) == [WINDOW] * 10


@pytest.mark.parametrize("event", ["cancel", "pause", "stall"])
def test_message_that_does_not_advance_loses_its_turn(event):
    server = Server()
    *admitted, waiting = calls = [server.open(LARGE) for _ in range(3)]
    server.send(calls, rounds=8)
    for _ in range(3):
        server.peer.core.tick(server.peer.now)
        server.send(admitted, rounds=1)
        server.send([waiting])
    assert not received(waiting)
    for call in admitted:
        {"cancel": call.cancel, "pause": call.pause_reading, "stall": Mock()}[event]()
    for _ in range(0 if event == "cancel" else 2):
        server.peer.core.tick(server.peer.now)
    server.send([waiting])
    assert received(waiting) == [LARGE]
    for call in admitted if event != "cancel" else ():
        call.resume_reading()
        server.send([call])
        assert received(call) == [LARGE]


def test_call_that_is_paused_at_its_turn_continues_when_it_resumes():
    server = Server()
    calls = [server.open(LARGE) for _ in range(4)]
    server.send(calls, rounds=8)
    calls[2].pause_reading()
    server.send(calls)
    assert [len(received(call)) for call in calls] == [1, 1, 0, 1]
    calls[2].resume_reading()
    server.send(calls)
    assert received(calls[2]) == [LARGE]


@pytest.mark.parametrize("is_bulk", [False, True])
def test_bulk_calls_and_other_calls_do_not_wait_for_each_others_whole_queue(is_bulk):
    server = Server()
    *many, single = calls = [server.open(LARGE) for _ in range(21)]
    for call in calls:
        call.is_bulk = is_bulk == (call is single)
    server.send(calls, rounds=2 * LARGE // FRAME)
    assert received(single) and sum(bool(received(call)) for call in many) == 3


@pytest.mark.slow
def test_call_that_resumes_with_a_large_window_buffered_gets_it_in_bounded_pieces():
    pieces, body = [], random.Random(1).randbytes(5 * MAX_PIECE_BYTES)

    class SlowReceiver(PieceReceiver):
        on_writable = Mock()

        def receive_pieces(self, call, _size_bytes):
            return lambda *piece: (pieces.append(piece), call.pause_reading())

    peer = ClientPeer(ClientLimits(is_relay=True, stream_window_bytes=2 * len(body))).started()
    peer.core.start(call := ClientStream("/t.S/Watch", (), None, SlowReceiver()), peer.now)
    peer.feed(peer.headers(call.id, [(b":status", b"200"), (b"content-type", b"application/grpc")]))
    framed = message(body)
    peer.feed(*(data(call.id, framed[start : start + WINDOW]) for start in range(0, len(framed), WINDOW)))
    for _ in range(5):
        assert peer.core.windows.unfinished_bytes == len(framed) - sum(len(piece) for piece, _ in pieces)
        call.resume_reading()
    assert [is_last for _, is_last in pieces] == [False] * 5 + [True]
    assert b"".join(piece for piece, _ in pieces) == body


@pytest.mark.slow
@pytest.mark.parametrize("is_relay", [False, True])
def test_throttled_windows_of_a_proxy_shrink_further_only_with_many_streams(is_relay):
    peer = ClientPeer(ClientLimits(is_relay=is_relay, throttle_bytes=4096 * KIB)).started()
    windows = peer.core.windows
    windows.unfinished_bytes = 5000 * KIB
    for streams, window_kib in ((32, 256), (33, 128), (256, 32), (600, 32)):
        while len(peer.core.streams) < streams:
            assert peer.core.start(ClientStream("/t.S/Watch", (), None, Mock()), peer.now)
        windows.regulate()
        assert windows.stream_window == (window_kib if is_relay else 256) * KIB
        assert not windows.regulate()
    for streams, window_kib in ((128, 32), (32, 256)):
        for call in list(peer.core.streams.values())[streams:]:
            call.cancel()
        windows.regulate()
        assert windows.stream_window == (window_kib if is_relay else 256) * KIB
