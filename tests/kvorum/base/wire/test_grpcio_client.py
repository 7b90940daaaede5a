"""kvorum's gRPC server, called by grpcio, on which real clients are built."""

import queue
import threading
from collections.abc import Iterator
from typing import Any

import grpc
import pytest

from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.routes import CancelReason
from tests.kvorum.base.wire.serving import Echo, Serving, echo
from tests.virtual_time import LOOPS
from tests.waiting import DEADLINE_S


def identity(message: bytes) -> bytes:
    return message


class RecordingEcho(Echo):
    """An echo handler that records cancellations."""

    def __init__(self, stream: ServerStream, head: Head) -> None:
        super().__init__(stream, head)
        self.cancelled: list[CancelReason] = []
        self.half_closed = 0

    def on_cancel(self, reason: CancelReason) -> None:
        self.cancelled.append(reason)


class Service:
    """Handlers for every kind of call."""

    def __init__(self) -> None:
        self.heads: list[Head] = []
        self.held_calls: list = []
        self.recorders: list[RecordingEcho] = []

    def record_head(self, call, head: Head, message: bytes) -> None:
        self.heads.append(head)
        call.reply(message)

    def failing(self, call, head: Head, message: bytes) -> None:
        call.fail(11, message.decode())

    def hold(self, call, head: Head, message: bytes) -> None:
        self.held_calls.append(call)

    def open_recorder(self, stream: ServerStream, head: Head) -> RecordingEcho:
        self.recorders.append(RecordingEcho(stream, head))
        return self.recorders[-1]


class Lister(Echo):
    """Server streaming: sends as many messages as the request specifies."""

    def on_message(self, message: bytes) -> None:
        for number in range(int(message)):
            self.stream.send(b"%d" % number)
        self.stream.end()


class Summer(Echo):
    """Client streaming: responds with the sum of all messages."""

    def __init__(self, stream: ServerStream, head: Head) -> None:
        super().__init__(stream, head)
        self.total = 0

    def on_message(self, message: bytes) -> None:
        self.total += int(message)

    def on_half_close(self) -> None:
        self.stream.send(b"%d" % self.total)
        self.stream.end()


@pytest.fixture
def service() -> Service:
    return Service()


@pytest.fixture(params=list(LOOPS))
def serving(request: pytest.FixtureRequest, service: Service) -> Iterator[Serving]:
    unary = {"/t.S/Echo": echo, "/t.S/Headed": service.record_head, "/t.S/Failing": service.failing}
    unary["/t.S/Silent"] = service.hold
    streams: dict[str, Any] = {
        "/t.S/List": Lister,
        "/t.S/Sum": Summer,
        "/t.S/Chat": Echo,
        "/t.S/Ear": service.open_recorder,
    }
    with Serving(unary=unary, streams=streams, loop=request.param, limits=ServerLimits()) as running:
        yield running


@pytest.fixture
def channel(serving: Serving) -> Iterator[grpc.Channel]:
    options = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]
    with grpc.insecure_channel(f"127.0.0.1:{serving.port}", options=options) as opened:
        yield opened


def unary(channel: grpc.Channel, method: str) -> Any:
    return channel.unary_unary(f"/t.S/{method}", identity, identity)


@pytest.mark.parametrize("size", [0, 1, 16_379, 16_380, 65_530, 65_531, 300_000, 2 * 1024 * 1024])
def test_grpcio_unary_call_echoes_messages_of_every_size(channel: grpc.Channel, size: int) -> None:
    message = bytes(range(256)) * (size // 256 + 1)
    assert unary(channel, "Echo")(message[:size], timeout=DEADLINE_S) == message[:size]


@pytest.mark.slow
def test_grpcio_500_concurrent_calls_succeed_and_are_counted(channel: grpc.Channel, serving: Serving) -> None:
    call = unary(channel, "Echo")
    futures = [call.future(b"%d" % number, timeout=DEADLINE_S) for number in range(500)]
    assert [future.result() for future in futures] == [b"%d" % number for number in range(500)]
    route = serving.server.routes["/t.S/Echo"]
    assert (route.started, route.received, route.ok, route.sent_messages, route.failed) == (500, 500, 500, 500, {})
    assert serving.call(lambda: serving.streams_open) == 0


@pytest.mark.slow
def test_grpcio_server_streaming_call_gets_all_messages(channel: grpc.Channel) -> None:
    call = channel.unary_stream("/t.S/List", identity, identity)
    assert list(call(b"3000", timeout=DEADLINE_S)) == [b"%d" % number for number in range(3000)]


@pytest.mark.slow
def test_grpcio_client_streaming_call_delivers_all_messages(channel: grpc.Channel) -> None:
    call = channel.stream_unary("/t.S/Sum", identity, identity)
    assert call((b"%d" % number for number in range(1000)), timeout=DEADLINE_S) == b"499500"


@pytest.mark.slow
def test_grpcio_bidirectional_stream_echoes_messages_in_order(channel: grpc.Channel) -> None:
    call = channel.stream_stream("/t.S/Chat", identity, identity)
    messages = [b"%d" % number * 1000 for number in range(200)]
    assert list(call(iter(messages), timeout=DEADLINE_S)) == messages


@pytest.mark.slow
@pytest.mark.parametrize("loop", LOOPS)
def test_fast_grpcio_ping_pong_is_not_treated_as_a_control_frame_flood(loop: str) -> None:
    """grpcio sends WINDOW_UPDATEs and a PING for each message, thousands a second, which exceeds the burst limit."""
    limits = ServerLimits(control_frames_burst=1_000, control_frames_per_s=10)
    with (
        Serving(streams={"/t.S/Chat": Echo}, loop=loop, limits=limits) as serving,
        grpc.insecure_channel(f"127.0.0.1:{serving.port}") as channel,
    ):
        call = channel.stream_stream("/t.S/Chat", identity, identity)
        sent: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        replies = call(iter(sent.get, b""), timeout=DEADLINE_S)
        for number in range(1, 1_000):
            message = b"%d" % number
            sent.put(message)
            assert next(replies) == message
        sent.put(b"")
        assert list(replies) == []


def test_grpcio_receives_non_ascii_error_message_intact(channel: grpc.Channel) -> None:
    text = "größer als 100 %\n\x01"
    with pytest.raises(grpc.RpcError) as caught:
        unary(channel, "Failing")(text.encode(), timeout=DEADLINE_S)
    assert caught.value.code() is grpc.StatusCode.OUT_OF_RANGE
    assert caught.value.details() == text


def test_grpcio_text_and_binary_metadata_reach_the_handler(channel: grpc.Channel, service: Service) -> None:
    metadata = (("token", "abc"), ("many", "1"), ("many", "2"), ("raw-bin", b"\x00\xff\x10"), ("raw-bin", b""))
    unary(channel, "Headed")(b"", metadata=metadata, timeout=DEADLINE_S)
    head = service.heads[0]
    assert head.path == "/t.S/Headed"
    assert head.authority.startswith("127.0.0.1:")
    assert dict(head.metadata) == {"token": ("abc",), "many": ("1", "2"), "raw-bin": (b"\x00\xff\x10", b"")}
    assert head.timeout_s is not None
    assert DEADLINE_S - 5 < head.timeout_s <= DEADLINE_S + 1


@pytest.mark.timed  # grpcio has its own clock, and must send the request before the deadline
def test_grpcio_deadline_closes_the_call_and_late_response_is_dropped(
    channel: grpc.Channel, service: Service, serving: Serving
) -> None:
    unary(channel, "Echo")(b"", timeout=DEADLINE_S)  # so that connecting does not use up the next deadline
    with pytest.raises(grpc.RpcError) as caught:
        unary(channel, "Silent")(b"", timeout=0.2)
    assert caught.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    serving.wait(lambda: bool(service.held_calls) and serving.streams_open == 0)
    held = service.held_calls[0]
    serving.call(lambda: held.reply(b"late"))
    serving.call(lambda: held.fail(13, "late"))
    assert held.is_closed and held.route.ok == 0 and 13 not in held.route.failed


def test_grpcio_unary_cancel_closes_the_call_and_counts_as_cancelled(
    channel: grpc.Channel, service: Service, serving: Serving
) -> None:
    call = unary(channel, "Silent").future(b"")
    serving.wait(lambda: bool(service.held_calls))
    call.cancel()
    serving.wait(lambda: serving.streams_open == 0)
    assert serving.server.routes["/t.S/Silent"].failed == {1: 1}


def test_grpcio_stream_cancel_notifies_the_handler_once(
    channel: grpc.Channel, service: Service, serving: Serving
) -> None:
    release = threading.Event()

    def requests() -> Iterator[bytes]:
        yield b"one"
        release.wait(DEADLINE_S)

    call = channel.stream_stream("/t.S/Ear", identity, identity)(requests())
    assert next(call) == b"one"
    call.cancel()
    release.set()
    serving.wait(lambda: bool(service.recorders[0].cancelled))
    assert service.recorders[0].cancelled == [CancelReason.RESET]
    serving.wait(lambda: serving.streams_open == 0)


def test_lost_connection_cancels_streams(channel: grpc.Channel, service: Service, serving: Serving) -> None:
    release = threading.Event()

    def requests() -> Iterator[bytes]:
        yield b"one"
        release.wait(DEADLINE_S)

    call = channel.stream_stream("/t.S/Ear", identity, identity)(requests())
    assert next(call) == b"one"
    channel.close()
    release.set()
    serving.wait(lambda: serving.server.connections_open == 0)
    assert len(service.recorders[0].cancelled) == 1


@pytest.mark.parametrize("method", ["Echo", "Chat"])
def test_grpcio_gzip_compressed_calls_are_echoed(channel: grpc.Channel, method: str) -> None:
    call = channel.stream_stream(f"/t.S/{method}", identity, identity)
    message = b"compressible " * 10_000
    responses = call(iter([message]), compression=grpc.Compression.Gzip, timeout=DEADLINE_S)
    assert list(responses) == [message]


@pytest.mark.parametrize("method", ["Echo", "Chat"])
def test_message_above_the_size_limit_returns_resource_exhausted(channel: grpc.Channel, method: str) -> None:
    call = channel.stream_stream(f"/t.S/{method}", identity, identity)
    with pytest.raises(grpc.RpcError) as caught:
        list(call(iter([b"x" * 2_200_010]), timeout=DEADLINE_S))
    assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert caught.value.details() == "grpc: received message larger than max (2200010 vs. 2097152)"


@pytest.mark.slow
def test_gzip_bomb_returns_resource_exhausted(channel: grpc.Channel) -> None:
    with pytest.raises(grpc.RpcError) as caught:
        unary(channel, "Echo")(b"\0" * 50_000_000, compression=grpc.Compression.Gzip, timeout=DEADLINE_S)
    assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert caught.value.details() == "grpc: received message after decompression larger than max 2097152"


def test_deflate_compression_returns_unimplemented(channel: grpc.Channel) -> None:
    with pytest.raises(grpc.RpcError) as caught:
        unary(channel, "Echo")(b"x" * 1000, compression=grpc.Compression.Deflate, timeout=DEADLINE_S)
    assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED


@pytest.mark.parametrize(
    ("path", "text"),
    [("/t.S/None", "unknown method None for service t.S"), ("/t.X/None", "unknown service t.X")],
)
def test_unknown_method_or_service_returns_unimplemented(channel: grpc.Channel, path: str, text: str) -> None:
    with pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary(path, identity, identity)(b"", timeout=DEADLINE_S)
    assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED
    assert caught.value.details() == text


def test_graceful_shutdown_lets_open_calls_finish(channel: grpc.Channel, service: Service, serving: Serving) -> None:
    call = unary(channel, "Silent").future(b"", timeout=DEADLINE_S)
    serving.wait(lambda: bool(service.held_calls))
    done = serving.shutdown(DEADLINE_S)
    held = service.held_calls[0]
    serving.wait(lambda: held.connection.keepalive.final_stream_id is not None)
    serving.call(lambda: held.reply(b"kept"))
    assert call.result() == b"kept"
    done.result(DEADLINE_S)
    assert serving.server.connections_open == 0
