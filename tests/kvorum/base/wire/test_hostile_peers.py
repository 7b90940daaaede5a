"""Everything that a peer can make large or frequent has a limit, and exceeding it gets the right GOAWAY."""

from collections.abc import Callable

import pytest

from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.frames import ErrorCode
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.routes import CancelReason
from tests.kvorum.base.wire.peer import Peer, ServerPeer, body, data, goaway, message, request_fields, reset
from tests.kvorum.base.wire.serving import Echo


def hold(call, head: Head, text: bytes) -> None:
    """A handler that leaves the call open."""


def started_peer(limits: ServerLimits | None = None) -> ServerPeer:
    return ServerPeer(unary={"/t.S/Keep": hold}, limits=limits).started()


def until_goaway(peer: Peer, octets: Callable[[int], bytes], max_rounds: int) -> int:
    """Feeds frames until the connection closes with ENHANCE_YOUR_CALM, and returns how many rounds were accepted."""
    for number in range(max_rounds):
        output = peer.feed(octets(number))
        if not peer.core.closed:
            continue
        assert goaway(output)[0] is ErrorCode.ENHANCE_YOUR_CALM
        return number
    raise AssertionError("the connection stayed open")


PRIORITY = frames.frame(frames.PRIORITY, 0, 9, b"\0\0\0\1\x10")
FLOODS = {
    "SETTINGS": frames.settings({}),
    "SETTINGS acknowledgement": frames.SETTINGS_ACK,
    "PRIORITY": PRIORITY,
    "WINDOW_UPDATE": frames.window_update(0, 1),
    "WINDOW_UPDATE of a stream": frames.window_update(1, 1),
    "WINDOW_UPDATE of a finished stream": frames.window_update(3, 1),
    "RST_STREAM of a finished stream": frames.rst_stream(3, 8),
    "empty DATA": data(1, b""),
    "empty padded DATA": frames.frame(frames.DATA, 8, 1, b"\x01\0"),
    "DATA of a reset stream": data(5, b"x"),
    "unknown": frames.frame(0x77, 0, 0, b""),
    "PING acknowledgement": frames.ping(b"x" * 8, ack=True),
    "GOAWAY": frames.goaway(0, 0, b""),
}


@pytest.mark.parametrize("name", FLOODS)
def test_flood_of_control_or_empty_frames_gets_goaway(name: str) -> None:
    peer = started_peer(ServerLimits(control_frames_burst=500))
    peer.feed(peer.headers(1, request_fields("/t.S/Keep")))
    peer.feed(peer.request(3, path="/t.S/None"))
    peer.feed(peer.headers(5, request_fields("/t.S/Keep")), frames.rst_stream(5, 8))
    assert 450 <= until_goaway(peer, lambda _: FLOODS[name], 700) <= 550


def test_ping_flood_exhausts_the_control_frame_budget() -> None:
    peer = started_peer(ServerLimits(control_frames_burst=500, keepalive_min_time_s=0))
    peer.feed(peer.headers(1, request_fields("/t.S/Keep")))
    assert 450 <= until_goaway(peer, lambda _: frames.ping(b"x" * 8, ack=False), 700) <= 550


def test_requests_replenish_the_control_frame_budget() -> None:
    peer = ServerPeer(limits=ServerLimits(control_frames_burst=100)).started()
    for number in range(500):
        peer.feed(peer.request(2 * number + 1), frames.window_update(0, 5), *[PRIORITY] * 6)
    assert peer.core.alive


def test_control_frame_budget_refills_over_time() -> None:
    peer = started_peer(ServerLimits(control_frames_burst=100, control_frames_per_s=10))
    for _ in range(50):
        peer.feed(*[PRIORITY] * 90)
        peer.now += 10
    assert peer.core.alive


def test_large_settings_frame_costs_more_of_the_control_frame_budget() -> None:
    peer = started_peer(ServerLimits(control_frames_burst=500))
    large = frames.frame(frames.SETTINGS, 0, 0, b"\0\x99\0\0\0\0" * 2_700)
    assert until_goaway(peer, lambda _: large, 10) <= 2


def test_rapid_reset_attack_gets_goaway() -> None:
    peer = started_peer(ServerLimits(resets_burst=100))

    def open_and_reset(number: int) -> bytes:
        return peer.headers(2 * number + 1, request_fields("/t.S/Keep")) + frames.rst_stream(2 * number + 1, 8)

    assert until_goaway(peer, open_and_reset, 200) == 100
    assert not peer.core.streams


def test_rapid_reset_through_provoked_stream_errors_gets_goaway() -> None:
    """A stream error makes the server reset the stream, which wastes its handler's work just like a client reset."""
    peer = started_peer(ServerLimits(resets_burst=100))

    def open_and_break(number: int) -> bytes:
        return peer.request(2 * number + 1, path="/t.S/Keep") + frames.window_update(2 * number + 1, 0)

    assert until_goaway(peer, open_and_break, 200) == 100


def test_resets_below_the_rate_limit_keep_the_connection() -> None:
    peer = started_peer(ServerLimits(resets_burst=10, resets_per_s=5))
    for number in range(100):
        stream_id = 2 * number + 1
        peer.feed(peer.headers(stream_id, request_fields("/t.S/Keep")), frames.rst_stream(stream_id, 8))
        peer.now += 0.21
    assert peer.core.alive


def open_calls(peer: ServerPeer, ids: range, timeout: bytes = b"") -> None:
    extra = [(b"grpc-timeout", timeout)] if timeout else []
    for stream_id in ids:
        peer.feed(peer.headers(stream_id, request_fields("/t.S/Keep", extra)), body(stream_id, message(b"")))


def reset_all(peer: ServerPeer, ids: range) -> bool:
    """Resets the streams and returns whether the connection is still open."""
    peer.feed(*[frames.rst_stream(stream_id, 8) for stream_id in ids])
    return peer.core.alive


def test_resets_of_calls_timing_out_together_keep_the_connection() -> None:
    peer = started_peer(ServerLimits(resets_burst=100))
    ids = range(1, 1_001, 2)
    open_calls(peer, ids, b"500m")
    peer.now += 0.49  # the client's clock began earlier
    assert reset_all(peer, ids)
    assert not peer.core.streams


@pytest.mark.slow
@pytest.mark.parametrize("timeout", [b"", b"20m", b"2S"])
def test_backlog_of_resets_after_a_server_pause_keeps_the_connection(timeout: bytes) -> None:
    peer = started_peer()
    extra = [(b"grpc-timeout", timeout)] if timeout else []
    peer.now += 3
    for first in range(1, 12_001, 1_000):
        ids = range(first, first + 1_000, 2)
        peer.feed(
            *[
                peer.headers(stream_id, request_fields("/t.S/Keep", extra)) + frames.rst_stream(stream_id, 8)
                for stream_id in ids
            ]
        )
    assert peer.core.alive


def test_rapid_reset_after_a_server_pause_still_gets_goaway() -> None:
    peer = started_peer(ServerLimits(resets_burst=100, backlog_resets_per_s=100))
    peer.now += 3

    def open_and_reset(number: int) -> bytes:
        return peer.headers(2 * number + 1, request_fields("/t.S/Keep")) + frames.rst_stream(2 * number + 1, 8)

    assert until_goaway(peer, open_and_reset, 500) == 400


def test_late_data_on_thousands_of_refused_streams_keeps_the_connection() -> None:
    peer = started_peer(ServerLimits(resets_burst=100, max_concurrent_streams=0))
    ids = range(1, 4_001, 2)
    peer.feed(*[peer.headers(stream_id, request_fields("/t.S/Keep")) for stream_id in ids])
    peer.feed(*[body(stream_id, message(b"")) for stream_id in ids])
    assert peer.core.alive


@pytest.mark.slow
def test_late_resets_of_more_finished_calls_than_a_burst_keep_the_connection() -> None:
    peer = started_peer(ServerLimits(control_frames_burst=100))
    ids = range(1, 4_001, 2)
    for stream_id in ids:
        peer.feed(peer.request(stream_id, path="/t.S/None"))
    peer.feed(*[frames.rst_stream(stream_id, 8) for stream_id in ids])
    assert peer.core.alive
    assert until_goaway(peer, lambda _: frames.rst_stream(1, 8), 5_000) <= 4_200


def test_rapid_reset_gets_goaway_even_if_calls_have_deadlines() -> None:
    for timeout in (b"10S", b"1n", b"5m"):
        peer = started_peer(ServerLimits(resets_burst=100))
        ids = range(1, 1_001, 2)
        open_calls(peer, ids, timeout)
        assert not reset_all(peer, ids)


def test_mass_cancel_of_long_running_calls_keeps_the_connection() -> None:
    peer = started_peer(ServerLimits(resets_burst=100))
    ids = range(1, 1_001, 2)
    open_calls(peer, ids)
    for _ in range(2):
        peer.now += 1
        peer.core.tick(peer.now)
    open_calls(peer, range(1_001, 1_101, 2))
    assert reset_all(peer, ids)
    assert reset_all(peer, range(1_001, 1_101, 2))  # these are young, but few


def test_mass_cancel_of_streams_that_got_responses_keeps_the_connection() -> None:
    peer = ServerPeer(streams={"/t.S/Keep": Echo}, limits=ServerLimits(resets_burst=100)).started()
    ids = range(1, 1_001, 2)
    for stream_id in ids:
        peer.feed(peer.headers(stream_id, request_fields("/t.S/Keep")), data(stream_id, message(b"hello")))
    assert reset_all(peer, ids)


@pytest.mark.slow
def test_mass_cancel_during_large_responses_keeps_the_connection() -> None:
    def large(call, head: Head, text: bytes) -> None:
        call.reply(b"x" * 100_000)

    peer = ServerPeer(unary={"/t.S/Keep": large}, limits=ServerLimits(resets_burst=100)).started()
    ids = range(1, 1_001, 2)
    open_calls(peer, ids)
    assert reset_all(peer, ids)


def test_calls_above_max_concurrent_streams_are_refused_without_goaway() -> None:
    peer = started_peer(ServerLimits(resets_burst=100, max_concurrent_streams=10))
    open_calls(peer, range(1, 20, 2))
    for stream_id in range(21, 1_021, 2):
        assert reset(peer.feed(peer.request(stream_id, path="/t.S/Keep")), stream_id) is ErrorCode.REFUSED_STREAM
    assert len(peer.core.streams) == 10


def test_flood_of_malformed_requests_gets_goaway() -> None:
    peer = started_peer(ServerLimits(resets_burst=100))
    assert until_goaway(peer, lambda number: peer.headers(2 * number + 1, [(b"a", b"b")]), 200) == 100


def test_continuation_flood_gets_goaway() -> None:
    peer = started_peer()
    peer.feed(frames.frame(frames.HEADERS, 0, 1, b"\x82"))
    pieces = [frames.frame(frames.CONTINUATION, 0, 1, b"")] * 40
    assert goaway(peer.feed(*pieces)) == (ErrorCode.ENHANCE_YOUR_CALM, "header block too large")


def test_oversized_header_block_gets_goaway() -> None:
    peer = started_peer()
    peer.feed(frames.frame(frames.HEADERS, 0, 1, b"\x82" * 16_384))
    pieces = [frames.frame(frames.CONTINUATION, 0, 1, b"\x82" * 16_384)] * 4
    assert goaway(peer.feed(*pieces)) == (ErrorCode.ENHANCE_YOUR_CALM, "header block too large")


def test_header_list_above_the_limit_fails_only_the_call() -> None:
    peer = ServerPeer().started()
    # One entry of the table, named again and again: few octets on the wire (the "bomb" of section 7.3).
    entry = b"\x40\x01b" + b"\x7f\xa1\x1e" + b"x" * 4_000
    block = peer.block(request_fields()) + entry + b"\xbe" * 100
    output = peer.feed(frames.frame(frames.HEADERS, 5, 1, block))
    assert peer.status(output[0]) == (8, "grpc: received header list larger than max")


def test_hpack_bomb_header_blocks_are_not_cached() -> None:
    peer = started_peer()
    block = b"\x40\x01b" + b"\x7f\xa1\x1e" + b"x" * 4_000
    peer.feed(frames.frame(frames.HEADERS, 5, 1, peer.block(request_fields()) + block))
    for number in range(50):
        peer.feed(frames.frame(frames.HEADERS, 5, 2 * number + 3, b"\xbe" * (number % 16 + 1)))
    assert len(peer.core._heads.by_block) <= 1


@pytest.mark.slow
def test_request_header_caches_are_bounded() -> None:
    peer = ServerPeer().started()
    for number in range(2_000):
        fields = request_fields(extra=[(b"token", b"%d" % number)])
        peer.feed(peer.headers(2 * number + 1, fields), body(2 * number + 1, message(b"")))
    assert len(peer.core._heads._by_key) <= 256
    assert len(peer.core._heads.by_block) <= 256


def test_huge_hpack_string_length_gets_compression_error() -> None:
    peer = started_peer()
    block = b"\x00\x01a\x7f\x80\x80\x80\x08"
    assert goaway(peer.feed(frames.frame(frames.HEADERS, 4, 1, block)))[0] is ErrorCode.COMPRESSION_ERROR


def test_streams_above_the_hard_limit_are_refused() -> None:
    peer = started_peer(ServerLimits(streams_hard_limit=50))
    for number in range(50):
        assert peer.feed(peer.request(2 * number + 1, path="/t.S/Keep")) == []
    assert reset(peer.feed(peer.request(101, path="/t.S/Keep")), 101) is ErrorCode.REFUSED_STREAM


def test_buffered_partial_messages_per_connection_are_bounded() -> None:
    peer = started_peer(ServerLimits(unfinished_bytes=100_000))
    large = message(b"x" * 50_000)[:49_999]
    for stream_id in (1, 3):
        peer.feed(peer.headers(stream_id, request_fields("/t.S/Keep")))
        for at in range(0, len(large), 10_000):
            assert not [
                frame
                for frame in peer.feed(data(stream_id, large[at : at + 10_000]))
                if frame.kind != frames.WINDOW_UPDATE
            ]
    assert peer.core.windows.unfinished_bytes == 2 * 49_999
    peer.feed(peer.headers(5, request_fields("/t.S/Keep")))
    output = peer.feed(data(5, large[:10_000]))
    assert peer.status(output[0]) == (8, "grpc: too many unfinished messages on the connection")
    assert output[1].kind == frames.RST_STREAM
    peer.feed(frames.rst_stream(1, 8), frames.rst_stream(3, 8))
    assert peer.core.windows.unfinished_bytes == 0


def test_one_byte_data_frames_are_reassembled_into_one_message() -> None:
    received: list[bytes] = []

    def collect(call, head: Head, text: bytes) -> None:
        received.append(text)
        call.reply(b"")

    peer = ServerPeer(unary={"/t.S/Echo": collect}).started()
    payload = message(bytes(range(256)) * 20)
    peer.feed(peer.headers(1, request_fields()))
    peer.feed(*[data(1, payload[at : at + 1]) for at in range(len(payload))])
    peer.feed(data(1, b"", end=True))
    assert received == [bytes(range(256)) * 20]


def test_stream_fails_when_handler_ignores_backpressure_and_fills_the_queue() -> None:
    cancelled: list[CancelReason] = []
    streams: list[ServerStream] = []

    class IgnoresBackpressure(Echo):
        def on_cancel(self, reason: CancelReason) -> None:
            cancelled.append(reason)

    def open_stream(stream: ServerStream, head: Head) -> IgnoresBackpressure:
        streams.append(stream)
        return IgnoresBackpressure(stream, head)

    limits = ServerLimits(stream_queue_bytes=100_000)
    peer = ServerPeer(streams={"/t.S/Deaf": open_stream}, limits=limits).started({frames.INITIAL_WINDOW_SIZE: 0})
    peer.feed(peer.headers(1, request_fields("/t.S/Deaf")))
    stream = streams[0]
    for _ in range(10):
        stream.send(b"x" * 20_000)
    output = peer.drain()
    assert peer.status(output[1]) == (8, "grpc: stream queue is full")
    assert cancelled == [CancelReason.OVERFLOW]
    assert peer.core.queued_bytes == 0
    stream.send(b"late")
    stream.end()
    assert peer.drain() == []


# The clock.


def test_connection_without_complete_preface_times_out() -> None:
    peer = ServerPeer()
    peer.feed(frames.PREFACE[:10])
    peer.core.tick(peer.now + 9)
    assert peer.core.alive
    peer.core.tick(peer.now + 10.1)
    assert goaway(peer.drain()) == (ErrorCode.SETTINGS_TIMEOUT, "no preface")


def test_connection_without_a_first_request_times_out() -> None:
    peer = started_peer()
    peer.core.tick(peer.now + 119)
    assert peer.core.alive
    peer.core.tick(peer.now + 121)
    assert goaway(peer.drain()) == (ErrorCode.NO_ERROR, "no request")


def test_idle_timeout_is_off_by_default_and_closes_gracefully_when_set() -> None:
    peer = ServerPeer().started()
    peer.echo(1)
    peer.core.tick(peer.now + 5_000)
    assert peer.drain() == []
    peer = ServerPeer(limits=ServerLimits(idle_timeout_s=60)).started()
    peer.echo(1)
    start = peer.now
    for second in range(1, 60):
        peer.core.tick(start + second)
    assert peer.drain() == []
    for second in range(60, 62):
        peer.core.tick(start + second)
    assert [frame.kind for frame in peer.drain()] == [frames.GOAWAY, frames.PING]


# Keepalive.


def count_acked_pings(peer: ServerPeer, times: int, gap_s: float) -> int:
    """Sends pings `gap_s` apart and returns how many are acknowledged."""
    for number in range(times):
        output = peer.feed(frames.ping(b"x" * 8, ack=False))
        if not peer.core.alive:
            assert goaway(output) == (ErrorCode.ENHANCE_YOUR_CALM, "too_many_pings")
            return number
        peer.now += gap_s
    return times


def test_pings_less_than_5_s_apart_with_an_open_stream_get_goaway() -> None:
    peer = started_peer()
    peer.feed(peer.headers(1, request_fields("/t.S/Keep")))
    assert count_acked_pings(peer, 50, 5.0) == 50
    peer = started_peer()
    peer.feed(peer.headers(1, request_fields("/t.S/Keep")))
    # The first ping follows the request; three strikes end the connection.
    assert count_acked_pings(peer, 50, 4.9) == 3


def test_pings_less_than_2_h_apart_without_streams_get_goaway() -> None:
    peer = started_peer()
    assert count_acked_pings(peer, 50, 7200.0) == 50
    peer = started_peer()
    assert count_acked_pings(peer, 50, 7199.0) == 3


def test_calls_between_pings_reset_the_ping_strike_count() -> None:
    peer = ServerPeer().started()
    for number in range(20):
        peer.echo(2 * number + 1)
        assert count_acked_pings(peer, 3, 0.1) == 3


def test_ping_rate_enforcement_can_be_disabled() -> None:
    peer = started_peer(ServerLimits(keepalive_min_time_s=None))
    assert count_acked_pings(peer, 500, 0.01) == 500
    peer.feed(peer.headers(1, request_fields("/t.S/Keep")))
    assert count_acked_pings(peer, 500, 0.01) == 500


def test_minimum_ping_interval_is_configurable() -> None:
    peer = started_peer(ServerLimits(keepalive_min_time_s=1.0))
    peer.feed(peer.headers(1, request_fields("/t.S/Keep")))
    assert count_acked_pings(peer, 50, 1.0) == 50


def test_server_pings_idle_client_and_closes_if_ping_is_not_acknowledged() -> None:
    peer = started_peer(ServerLimits(keepalive_interval_s=100, keepalive_timeout_s=20))
    peer.feed(peer.headers(1, request_fields("/t.S/Keep")))
    peer.core.tick(peer.now + 99)
    assert peer.drain() == []
    peer.core.tick(peer.now + 101)
    (sent,) = peer.drain()
    assert (sent.kind, sent.flags) == (frames.PING, 0)
    peer.now += 110
    peer.feed(frames.ping(sent.payload, ack=True))
    for second in (10, 30, 90):
        peer.core.tick(peer.now + second)
    assert peer.drain() == []
    peer.core.tick(peer.now + 101)
    peer.core.tick(peer.now + 122)
    output = peer.drain()
    assert [frame.kind for frame in output] == [frames.PING, frames.GOAWAY]
    assert goaway(output)[1] == "keepalive ping timed out"
    assert not peer.core.streams
