"""RFC 9113, frame by frame: how a server connection responds to a client's frames."""

import pytest

from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.frames import ErrorCode
from kvorum.base.wire.limits import ServerLimits
from kvorum.errors import Code
from tests.kvorum.base.wire.peer import SETTINGS, Frame, ServerPeer, data, goaway, message, request_fields, reset
from tests.kvorum.base.wire.serving import Echo, echo


def hold(call, head: Head, text: bytes) -> None:
    """A handler that leaves the call open."""


@pytest.fixture
def peer() -> ServerPeer:
    return ServerPeer(
        unary={"/t.S/Echo": echo, "/t.S/Keep": hold},
        streams={"/t.S/Chat": Echo},
    ).started()


def test_server_handshake_sends_settings_window_update_and_ack() -> None:
    peer = ServerPeer()
    output = peer.feed(frames.PREFACE + SETTINGS)
    assert [frame.kind for frame in output] == [frames.SETTINGS, frames.WINDOW_UPDATE, frames.SETTINGS]
    settings = output[0].payload
    values = {
        int.from_bytes(settings[at : at + 2], "big"): int.from_bytes(settings[at + 2 : at + 6], "big")
        for at in range(0, len(settings), 6)
    }
    assert values == {frames.INITIAL_WINDOW_SIZE: 65_535}
    assert output[1].number == 16 * 1024 * 1024 - 65_535
    assert output[2] == Frame(frames.SETTINGS, frames.ACK, 0, b"")


def test_max_concurrent_streams_is_advertised_and_enforced() -> None:
    peer = ServerPeer(unary={"/t.S/Echo": hold}, limits=ServerLimits(max_concurrent_streams=2))
    settings = peer.feed(frames.PREFACE + SETTINGS)[0].payload
    assert b"\x00\x03\x00\x00\x00\x02" in settings
    assert peer.feed(peer.request(1), peer.request(3)) == []
    assert reset(peer.feed(peer.request(5)), 5) is ErrorCode.REFUSED_STREAM
    peer.calls[1].reply(b"")
    peer.drain()
    assert peer.feed(peer.request(7)) == []


@pytest.mark.parametrize("start", [b"GET / HTTP/1.1\r\n\r\nxxxxxxxxx", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\rX", b"x"])
def test_invalid_connection_preface_gets_goaway(start: bytes) -> None:
    assert goaway(ServerPeer().feed(start)) == (ErrorCode.PROTOCOL_ERROR, "bad preface")


def test_first_frame_other_than_settings_gets_goaway() -> None:
    for first in (frames.ping(b"12345678", ack=False), frames.SETTINGS_ACK, ServerPeer().request(1)):
        output = ServerPeer().feed(frames.PREFACE + first)
        assert goaway(output) == (ErrorCode.PROTOCOL_ERROR, "first frame is not SETTINGS")


FRAME = frames.frame
CONNECTION_ERRORS = {
    "frame too large": (FRAME(frames.DATA, 0, 1, b"x" * 16_385), ErrorCode.FRAME_SIZE_ERROR),
    "length alone is too large": (b"\xff\xff\xff\x00\x00\x00\x00\x00\x01", ErrorCode.FRAME_SIZE_ERROR),
    "unknown frame too large": (FRAME(0x20, 0, 0, b"x" * 16_385), ErrorCode.FRAME_SIZE_ERROR),
    "DATA on stream 0": (data(0, b"x"), ErrorCode.PROTOCOL_ERROR),
    "DATA on an idle stream": (data(5, b"x"), ErrorCode.PROTOCOL_ERROR),
    "DATA on a server's stream": (data(2, b"x"), ErrorCode.PROTOCOL_ERROR),
    "DATA with all padding": (FRAME(frames.DATA, 8, 1, b"\x03xy"), ErrorCode.PROTOCOL_ERROR),
    "DATA without pad length": (FRAME(frames.DATA, 8, 1, b""), ErrorCode.FRAME_SIZE_ERROR),
    "HEADERS on stream 0": (FRAME(frames.HEADERS, 4, 0, b"\x82"), ErrorCode.PROTOCOL_ERROR),
    "HEADERS on an even stream": (FRAME(frames.HEADERS, 4, 2, b"\x82"), ErrorCode.PROTOCOL_ERROR),
    "HEADERS with too much padding": (FRAME(frames.HEADERS, 12, 5, b"\x09\x82"), ErrorCode.PROTOCOL_ERROR),
    "HEADERS too short for priority": (FRAME(frames.HEADERS, 0x24, 5, b"\0\0\0\0"), ErrorCode.FRAME_SIZE_ERROR),
    "HEADERS that depends on itself": (FRAME(frames.HEADERS, 0x24, 5, b"\0\0\0\5\0\x82"), ErrorCode.PROTOCOL_ERROR),
    "undecodable block": (FRAME(frames.HEADERS, 4, 5, b"\xff"), ErrorCode.COMPRESSION_ERROR),
    "undecodable trailers": (FRAME(frames.HEADERS, 5, 1, b"\x80"), ErrorCode.COMPRESSION_ERROR),
    "interrupted block": (
        FRAME(frames.HEADERS, 0, 5, b"\x82") + frames.ping(b"x" * 8, ack=False),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "block continued on another stream": (
        FRAME(frames.HEADERS, 0, 5, b"\x82") + FRAME(frames.CONTINUATION, 4, 7, b"\x84"),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "continuation too large": (
        FRAME(frames.HEADERS, 0, 5, b"\x82") + FRAME(frames.CONTINUATION, 4, 5, b"\x84" * 16_385),
        ErrorCode.FRAME_SIZE_ERROR,
    ),
    "CONTINUATION without HEADERS": (FRAME(frames.CONTINUATION, 4, 1, b"\x82"), ErrorCode.PROTOCOL_ERROR),
    "PRIORITY on stream 0": (FRAME(frames.PRIORITY, 0, 0, b"\0" * 5), ErrorCode.PROTOCOL_ERROR),
    "RST_STREAM on stream 0": (frames.rst_stream(0, 8), ErrorCode.PROTOCOL_ERROR),
    "RST_STREAM on an idle stream": (frames.rst_stream(7, 8), ErrorCode.PROTOCOL_ERROR),
    "RST_STREAM of a wrong size": (FRAME(frames.RST_STREAM, 0, 1, b"\0" * 5), ErrorCode.FRAME_SIZE_ERROR),
    "SETTINGS on a stream": (FRAME(frames.SETTINGS, 0, 1, b""), ErrorCode.PROTOCOL_ERROR),
    "SETTINGS of a wrong size": (FRAME(frames.SETTINGS, 0, 0, b"\0" * 5), ErrorCode.FRAME_SIZE_ERROR),
    "SETTINGS ack with payload": (FRAME(frames.SETTINGS, 1, 0, b"\0" * 6), ErrorCode.FRAME_SIZE_ERROR),
    "ENABLE_PUSH 2": (frames.settings({frames.ENABLE_PUSH: 2}), ErrorCode.PROTOCOL_ERROR),
    "window too large": (frames.settings({frames.INITIAL_WINDOW_SIZE: 2**31}), ErrorCode.FLOW_CONTROL_ERROR),
    "frame size too small": (frames.settings({frames.MAX_FRAME_SIZE: 16_383}), ErrorCode.PROTOCOL_ERROR),
    "frame size too large": (frames.settings({frames.MAX_FRAME_SIZE: 2**24}), ErrorCode.PROTOCOL_ERROR),
    "PUSH_PROMISE": (FRAME(frames.PUSH_PROMISE, 4, 1, b"\0\0\0\2\x82"), ErrorCode.PROTOCOL_ERROR),
    "PING on a stream": (FRAME(frames.PING, 0, 1, b"x" * 8), ErrorCode.PROTOCOL_ERROR),
    "PING of a wrong size": (FRAME(frames.PING, 0, 0, b"x" * 7), ErrorCode.FRAME_SIZE_ERROR),
    "GOAWAY on a stream": (FRAME(frames.GOAWAY, 0, 1, b"\0" * 8), ErrorCode.PROTOCOL_ERROR),
    "GOAWAY of a wrong size": (FRAME(frames.GOAWAY, 0, 0, b"\0" * 7), ErrorCode.FRAME_SIZE_ERROR),
    "WINDOW_UPDATE of 0": (frames.window_update(0, 0), ErrorCode.PROTOCOL_ERROR),
    "WINDOW_UPDATE too large": (frames.window_update(0, 2**31 - 1), ErrorCode.FLOW_CONTROL_ERROR),
    "WINDOW_UPDATE of a wrong size": (FRAME(frames.WINDOW_UPDATE, 0, 0, b"\0" * 3), ErrorCode.FRAME_SIZE_ERROR),
    "WINDOW_UPDATE on an idle stream": (frames.window_update(7, 1), ErrorCode.PROTOCOL_ERROR),
    "stream windows overflow by SETTINGS": (
        frames.window_update(1, 2**31 - 1 - 65_535) + frames.settings({frames.INITIAL_WINDOW_SIZE: 65_536}),
        ErrorCode.FLOW_CONTROL_ERROR,
    ),
}


@pytest.mark.parametrize("name", CONNECTION_ERRORS)
def test_protocol_violations_close_the_connection_with_the_right_goaway_code(peer: ServerPeer, name: str) -> None:
    octets, code = CONNECTION_ERRORS[name]
    assert peer.feed(peer.headers(1, request_fields("/t.S/Keep"))) == []
    assert goaway(peer.feed(octets))[0] is code
    assert not peer.core.alive
    assert not peer.core.streams
    assert peer.feed(peer.request(9)) == []
    assert peer.shared.routes["/t.S/Keep"].failed == {1: 1}


def test_headers_with_a_lower_stream_id_get_goaway_stream_closed(peer: ServerPeer) -> None:
    peer.echo(5)
    assert goaway(peer.feed(peer.headers(3, request_fields())))[0] is ErrorCode.STREAM_CLOSED


@pytest.mark.parametrize(
    ("octets", "code"),
    [
        (data(1, b"x"), ErrorCode.STREAM_CLOSED),
        (data(1, b"", end=True), ErrorCode.STREAM_CLOSED),
        (FRAME(frames.HEADERS, 5, 1, b"\x00\x01a\x01b"), ErrorCode.STREAM_CLOSED),
        (frames.window_update(1, 0), ErrorCode.PROTOCOL_ERROR),
        (frames.window_update(1, 2**31 - 1), ErrorCode.FLOW_CONTROL_ERROR),
        (FRAME(frames.PRIORITY, 0, 1, b"\0" * 4), ErrorCode.FRAME_SIZE_ERROR),
    ],
)
def test_stream_errors_reset_the_stream_but_keep_the_connection(
    peer: ServerPeer, octets: bytes, code: ErrorCode
) -> None:
    assert peer.feed(peer.request(1, path="/t.S/Keep")) == []
    assert reset(peer.feed(octets), 1) is code
    peer.calls[1].reply(b"")
    assert peer.echo(3) == b"hello"


def test_data_on_a_finished_stream_is_reset_once_and_then_ignored(peer: ServerPeer) -> None:
    peer.echo(1)
    assert reset(peer.feed(data(1, b"x")), 1) is ErrorCode.STREAM_CLOSED
    # Frames that were in flight when the reset was sent cause no further error.
    assert peer.feed(data(1, b"x"), frames.window_update(1, 5), frames.rst_stream(1, 8)) == []
    assert peer.echo(3) == b"hello"


def malformed(*fields: tuple[bytes, bytes]) -> list[tuple[bytes, bytes]]:
    return [*request_fields(), *fields]


@pytest.mark.parametrize(
    "fields",
    [
        [field for field in request_fields() if field[0] != b":method"],
        [field for field in request_fields() if field[0] != b":path"],
        [field for field in request_fields() if field[0] != b":scheme"],
        [(b":path", b""), *[field for field in request_fields() if field[0] != b":path"]],
        malformed((b":path", b"/late")),
        [(b":path", b"/twice"), *request_fields()],
        [(b":status", b"200"), *request_fields()],
        malformed((b"Upper", b"x")),
        malformed((b"connection", b"close")),
        malformed((b"transfer-encoding", b"chunked")),
        malformed((b"te", b"gzip")),
        malformed((b"a", b"line\r\nfeed")),
        malformed((b"a", b"nul\0")),
        malformed((b"sp ace", b"x")),
        malformed((b"", b"x")),
        [(b"only", b"trailers")],
    ],
)
def test_malformed_request_headers_reset_the_stream(peer: ServerPeer, fields: list[tuple[bytes, bytes]]) -> None:
    assert reset(peer.feed(peer.headers(1, fields)), 1) is ErrorCode.PROTOCOL_ERROR
    assert peer.echo(3) == b"hello"


def test_request_with_padding_priority_and_continuation_is_served(peer: ServerPeer) -> None:
    block = peer.block(request_fields())
    padded = FRAME(frames.HEADERS, 0x28, 1, b"\x03" + b"\0\0\0\0\x10" + block[:5] + b"\0\0\0")
    pieces = [FRAME(frames.CONTINUATION, 0, 1, block[at : at + 7]) for at in range(5, len(block), 7)]
    body = message(b"padded")
    padded_data = FRAME(frames.DATA, 9, 1, b"\x04" + body + b"\0\0\0\0")
    last = FRAME(frames.CONTINUATION, 4, 1, b"")
    output = peer.feed(padded, *pieces, last, padded_data)
    assert [frame.kind for frame in output] == [frames.HEADERS, frames.DATA, frames.HEADERS]
    assert output[1].payload == body


def test_request_trailers_end_the_request(peer: ServerPeer) -> None:
    trailers = peer.headers(1, [(b"checksum", b"1")], end=True)
    output = peer.feed(peer.headers(1, request_fields()), data(1, message(b"x")), trailers)
    assert output[1].payload == message(b"x")


@pytest.mark.parametrize("end", [True, False])
def test_trailers_with_pseudo_headers_or_without_end_stream_are_reset(peer: ServerPeer, end: bool) -> None:
    fields = request_fields() if end else [(b"a", b"b")]
    peer.feed(peer.headers(1, request_fields()))
    assert reset(peer.feed(peer.headers(1, fields, end=end)), 1) is ErrorCode.PROTOCOL_ERROR


def test_unknown_frames_priority_and_unknown_settings_are_ignored(peer: ServerPeer) -> None:
    unknown = FRAME(0x20, 0xFF, 3, b"extension")
    priority = FRAME(frames.PRIORITY, 0, 9, b"\0\0\0\1\x10")
    settings = frames.settings({0x99: 7, frames.ENABLE_PUSH: 1})
    assert peer.feed(unknown, priority) == []
    assert peer.feed(settings) == [Frame(frames.SETTINGS, frames.ACK, 0, b"")]
    assert peer.feed(frames.goaway(0, 0, b"bye")) == []
    assert peer.echo(1) == b"hello"


def test_reserved_bit_of_the_stream_id_is_ignored(peer: ServerPeer) -> None:
    request = bytearray(peer.headers(1, request_fields()))
    request[5] |= 0x80
    body = bytearray(data(1, message(b"x"), end=True))
    body[5] |= 0x80
    output = peer.feed(bytes(request + body))
    assert output[1].payload == message(b"x")


def test_ping_is_acknowledged(peer: ServerPeer) -> None:
    assert peer.feed(frames.ping(b"12345678", ack=False)) == [Frame(frames.PING, frames.ACK, 0, b"12345678")]
    assert peer.feed(frames.ping(b"12345678", ack=True)) == []


# Flow control, outbound.


def test_response_waits_for_the_stream_flow_control_window() -> None:
    peer = ServerPeer().started({frames.INITIAL_WINDOW_SIZE: 10})
    output = peer.feed(peer.request(1, b"x" * 20))
    assert [(frame.kind, len(frame.payload)) for frame in output[1:]] == [(frames.DATA, 10)]
    output = peer.feed(frames.window_update(1, 7))
    assert [(frame.kind, len(frame.payload)) for frame in output] == [(frames.DATA, 7)]
    output = peer.feed(frames.window_update(1, 100))
    assert [frame.kind for frame in output] == [frames.DATA, frames.HEADERS]
    assert len(output[0].payload) == 8
    assert peer.core.queued_bytes == 0
    assert not peer.core.streams


def test_initial_window_size_change_applies_to_open_streams() -> None:
    peer = ServerPeer().started({frames.INITIAL_WINDOW_SIZE: 10})
    peer.feed(peer.request(1, b"x" * 45))
    # 10 are sent; a window of 4 makes it -6, and one of 20 leaves 10 more.
    assert [frame.kind for frame in peer.feed(frames.settings({frames.INITIAL_WINDOW_SIZE: 4}))] == [frames.SETTINGS]
    assert peer.feed(frames.window_update(1, 6)) == []
    output = peer.feed(frames.settings({frames.INITIAL_WINDOW_SIZE: 20}))
    assert [(frame.kind, len(frame.payload)) for frame in output] == [(frames.SETTINGS, 0), (frames.DATA, 16)]
    output = peer.feed(frames.settings({frames.INITIAL_WINDOW_SIZE: 100}))
    assert [frame.kind for frame in output] == [frames.SETTINGS, frames.DATA, frames.HEADERS]


def test_connection_window_is_shared_round_robin_between_streams() -> None:
    peer = ServerPeer().started({frames.INITIAL_WINDOW_SIZE: 2**31 - 1})
    for stream_id in (1, 3, 5):
        peer.feed(peer.request(stream_id, b"x" * 200_000))
    assert peer.core.credit == 0
    seen: list[int] = []
    for _ in range(40):
        output = peer.feed(frames.window_update(0, 65_536))
        seen.extend([frame.stream_id for frame in output if frame.kind == frames.DATA])
    assert not peer.core.streams
    # No stream has to wait for another's end.
    assert len(set(seen[:13])) == 3


def test_blocked_stream_does_not_delay_small_responses_on_other_streams() -> None:
    peer = ServerPeer().started()
    peer.feed(peer.request(1, b"x" * 60_000))
    peer.feed(frames.window_update(0, 1_000_000))
    peer.feed(peer.request(3, b"x" * 100_000))
    assert peer.core.queued_bytes == 100_005 - 65_535
    assert peer.echo(5) == b"hello"
    output = peer.feed(frames.window_update(3, 100_000))
    assert output[-1].kind == frames.HEADERS
    assert sum(len(frame.payload) for frame in output[:-1]) == 100_005 - 65_535


@pytest.mark.parametrize(("frame_size", "expected"), [(16_384, 7), (100_000, 2), (200_000, 1)])
def test_data_frames_respect_the_peer_max_frame_size(frame_size: int, expected: int) -> None:
    peer = ServerPeer().started({frames.INITIAL_WINDOW_SIZE: 2**20, frames.MAX_FRAME_SIZE: frame_size})
    peer.feed(frames.window_update(0, 1_000_000))
    output = peer.feed(peer.request(1, b"x" * 100_000))
    payloads = [frame.payload for frame in output if frame.kind == frames.DATA]
    assert len(payloads) == expected
    assert max(len(payload) for payload in payloads) <= frame_size
    assert b"".join(payloads) == message(b"x" * 100_000)


def test_output_per_event_loop_iteration_is_limited() -> None:
    peer = ServerPeer(limits=ServerLimits(turn_bytes=100_000)).started({frames.INITIAL_WINDOW_SIZE: 2**31 - 1})
    peer.feed(frames.window_update(0, 10_000_000))
    peer.core.receive(peer.request(1, b"x" * 1_000_000), peer.now)
    sizes = []
    while peer.core.has_more_output:
        sizes.append(len(peer.core.take_output()))
        peer.core.refill_output()
    assert len(sizes) >= 10
    assert max(sizes) < 110_000
    assert not peer.core.streams


def test_congested_socket_holds_back_data_but_not_control_frames(peer: ServerPeer) -> None:
    peer.core.set_congested(True)
    output = peer.feed(peer.request(1, b"x"), frames.ping(b"12345678", ack=False))
    assert [frame.kind for frame in output] == [frames.HEADERS, frames.PING]
    peer.core.set_congested(False)
    assert [frame.kind for frame in peer.drain()] == [frames.DATA, frames.HEADERS]


def test_new_streams_get_refused_stream_while_too_many_bytes_are_queued() -> None:
    peer = ServerPeer(limits=ServerLimits(queued_bytes=1000)).started({frames.INITIAL_WINDOW_SIZE: 0})
    peer.feed(peer.request(1, b"x" * 2000))
    peer.feed(peer.request(3, b"x" * 2000))
    assert peer.core.queued_bytes == 2 * 2005, "one reply of any size does not count"
    assert reset(peer.feed(peer.headers(5, request_fields())), 5) is ErrorCode.REFUSED_STREAM
    peer.feed(frames.window_update(1, 5000))
    peer.feed(frames.settings({frames.INITIAL_WINDOW_SIZE: 65_535}))
    assert peer.echo(7) == b"hello"


def test_stream_reset_drops_its_queued_response() -> None:
    peer = ServerPeer().started({frames.INITIAL_WINDOW_SIZE: 0})
    peer.feed(peer.request(1, b"x" * 2000))
    assert peer.core.queued_bytes == 2005
    assert peer.feed(frames.rst_stream(1, ErrorCode.CANCEL)) == []
    assert peer.core.queued_bytes == 0
    assert not peer.core.streams


# Flow control, inbound.


def test_exceeding_the_stream_receive_window_resets_the_stream() -> None:
    limits = ServerLimits(stream_window_bytes=65_535)
    streams: list[ServerStream] = []

    def open_paused(stream: ServerStream, head: Head) -> Echo:
        stream.pause_reading()
        streams.append(stream)
        return Echo(stream, head)

    peer = ServerPeer(streams={"/t.S/Deaf": open_paused}, limits=limits).started()
    peer.feed(peer.headers(1, request_fields("/t.S/Deaf")))
    body = message(b"x" * 16_379)
    assert peer.feed(*[data(1, body)] * 3, data(1, body[:-1])) == []
    assert peer.core.windows.unfinished_bytes == 65_535
    streams[0].resume_reading()
    output = peer.drain()
    assert output[0].kind == frames.HEADERS
    assert [frame.number for frame in output if frame.kind == frames.WINDOW_UPDATE] == [65_535]
    streams[0].pause_reading()
    assert peer.core.windows.unfinished_bytes == 16_383
    output = peer.feed(*[data(1, b"x" * 16_384)] * 4)
    assert reset(output, 1) is ErrorCode.FLOW_CONTROL_ERROR
    assert peer.core.windows.unfinished_bytes == 0


def test_connection_receive_window_is_replenished_and_enforced() -> None:
    limits = ServerLimits(stream_window_bytes=2**20, connection_window_bytes=100_000)
    peer = ServerPeer(unary={"/t.S/Keep": hold}, limits=limits).started()
    peer.feed(peer.headers(1, request_fields("/t.S/Keep")))
    start = message(b"x" * 1_000_000)[:10_000]
    assert peer.feed(data(1, start), *[data(1, b"\0" * 10_000)] * 4) == []
    assert [(frame.stream_id, frame.number) for frame in peer.feed(data(1, b"\0"))] == [(0, 50_001)]
    octets = b"".join([data(1, b"\0" * 10_000)] * 10) + data(1, b"\0")
    assert goaway(peer.feed(octets)) == (ErrorCode.FLOW_CONTROL_ERROR, "connection window exceeded")


def test_single_frame_requests_obey_connection_window_and_message_limit() -> None:
    limits = ServerLimits(connection_window_bytes=100_000, message_bytes=12_000)
    peer = ServerPeer(unary={"/t.S/Keep": hold}, limits=limits).started()
    requests = [peer.request(stream_id, b"x" * 9_995, path="/t.S/Keep") for stream_id in range(1, 35, 2)]
    assert peer.feed(*requests[:5]) == []
    assert [(frame.stream_id, frame.number) for frame in peer.feed(requests[5])] == [(0, 60_000)]
    (output,) = peer.feed(peer.request(13, b"x" * 12_001, path="/t.S/Keep"))
    assert peer.status(output)[0] == Code.RESOURCE_EXHAUSTED
    assert goaway(peer.feed(*requests[7:])) == (ErrorCode.FLOW_CONTROL_ERROR, "connection window exceeded")


def test_data_on_reset_streams_still_counts_against_the_connection_window() -> None:
    limits = ServerLimits(connection_window_bytes=100_000)
    peer = ServerPeer(unary={"/t.S/Keep": hold}, limits=limits).started()
    peer.feed(peer.headers(1, request_fields("/t.S/Keep")), frames.rst_stream(1, 8))
    assert peer.feed(data(1, b"x" * 10))[0].kind == frames.RST_STREAM
    output = peer.feed(*[data(1, b"x" * 16_000)] * 4)
    assert [(frame.kind, frame.stream_id, frame.number) for frame in output] == [(frames.WINDOW_UPDATE, 0, 64_010)]


def test_padding_counts_against_the_flow_control_window() -> None:
    peer = ServerPeer(unary={"/t.S/Keep": hold}, limits=ServerLimits(stream_window_bytes=65_535)).started()
    peer.feed(peer.headers(1, request_fields("/t.S/Keep")))
    padded = FRAME(frames.DATA, 8, 1, b"\xff" + b"x" * 6 + b"\0" * 255)
    start = FRAME(frames.DATA, 8, 1, b"\xff" + message(b"x" * 10_000)[:6] + b"\0" * 255)
    output = peer.feed(start, *[padded] * 125)
    assert [(frame.kind, frame.stream_id, frame.number) for frame in output] == [(frames.WINDOW_UPDATE, 1, 126 * 262)]


# Ends.


def test_graceful_two_step_goaway_serves_all_in_flight_requests(peer: ServerPeer) -> None:
    peer.feed(peer.request(1, path="/t.S/Keep"))
    peer.core.drain(peer.now)
    first, ping = peer.drain()
    assert (first.kind, first.payload) == (frames.GOAWAY, b"\x7f\xff\xff\xff\0\0\0\0graceful_stop")
    assert peer.core.is_idle_since_goaway
    peer.now += 0.1
    # A request that crossed the GOAWAY is still served.
    peer.feed(peer.request(3, path="/t.S/Keep"))
    (second,) = peer.feed(frames.ping(ping.payload, ack=True))
    assert (second.kind, second.payload) == (frames.GOAWAY, b"\0\0\0\3\0\0\0\0")
    assert peer.feed(peer.request(5, path="/t.S/Keep")) == []
    assert not peer.core.drained
    assert not peer.core.is_idle_since_goaway
    peer.calls[1].reply(b"one")
    peer.calls[3].reply(b"three")
    assert len(peer.drain()) == 6
    assert peer.core.drained


@pytest.mark.parametrize(("calls", "timeout_s"), [(0, 0.5), (1, 5.0)])
def test_final_goaway_is_sent_after_timeout_if_drain_ping_is_not_acknowledged(
    peer: ServerPeer, calls: int, timeout_s: float
) -> None:
    """The wait is short if there is no call, because a client may read only while it has one."""
    if calls:
        peer.feed(peer.request(1, path="/t.S/Keep"))
    peer.core.drain(peer.now)
    peer.drain()
    peer.core.tick(peer.now + timeout_s - 0.1)
    assert peer.drain() == []
    peer.core.tick(peer.now + timeout_s + 0.1)
    assert [frame.kind for frame in peer.drain()] == [frames.GOAWAY]
    assert peer.core.drained == (not calls)
    assert peer.core.is_idle_since_goaway


def test_error_goaway_after_final_goaway_does_not_raise_the_last_stream_id(peer: ServerPeer) -> None:
    """Streams opened between the two were ignored, and the client may have retried them elsewhere."""
    peer.feed(peer.request(1, path="/t.S/Keep"))
    peer.core.drain(peer.now)
    peer.feed(frames.ping(peer.drain()[1].payload, ack=True))
    peer.feed(peer.request(3, path="/t.S/Keep"))
    (last,) = peer.feed(frames.window_update(0, 0))
    assert (last.kind, last.payload) == (frames.GOAWAY, b"\0\0\0\1\0\0\0\1WINDOW_UPDATE of 0")


def test_server_sends_goaway_before_stream_ids_run_out_and_serves_the_last_id(peer: ServerPeer) -> None:
    assert peer.echo(frames.MAX_STREAM_ID - 2**28) == b"hello"
    peer.core.tick(peer.now)
    assert peer.core.keepalive.drain_started_at is None
    peer.feed(peer.request(frames.MAX_STREAM_ID - 2, path="/t.S/Keep"))
    peer.core.tick(peer.now)
    first, ping = peer.drain()
    assert (first.kind, first.payload) == (frames.GOAWAY, b"\x7f\xff\xff\xff\0\0\0\0stream ids are running out")
    assert peer.echo(frames.MAX_STREAM_ID) == b"hello"
    peer.feed(frames.ping(ping.payload, ack=True))
    peer.calls[frames.MAX_STREAM_ID - 2].reply(b"done")
    assert len(peer.drain()) == 3
    assert peer.core.drained
