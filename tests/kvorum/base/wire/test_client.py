"""kvorum's gRPC client, against grpcio's server and against kvorum's."""

import asyncio
import gc
import socket
from collections.abc import Iterator
from concurrent import futures
from typing import Any

import grpc
import pytest

from kvorum.base.wire import client
from kvorum.base.wire.client import Channel, RpcError
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.limits import ClientLimits, ServerLimits
from kvorum.base.wire.routes import CancelReason
from tests.kvorum.base.wire.serving import Echo, Serving, echo
from tests.virtual_time import LOOPS, run
from tests.waiting import DEADLINE_S


def echo_metadata(call, head: Head, message: bytes) -> None:
    text = repr(sorted((name, value) for name, value in head.metadata.items()))
    call.reply(text.encode())


def failing(call, head: Head, message: bytes) -> None:
    call.fail(9, message.decode())


class KvorumServer:
    """kvorum's server, in a thread."""

    def __init__(self) -> None:
        self.held_calls: list = []
        self.cancelled: list[CancelReason] = []
        unary = {"/t.S/Echo": echo, "/t.S/Headed": echo_metadata, "/t.S/Fail": failing, "/t.S/Silent": self.hold}
        self.serving = Serving(unary=unary, streams={"/t.S/Chat": self.chat})

    def hold(self, call, head: Head, message: bytes) -> None:
        self.held_calls.append(call)

    def chat(self, stream: ServerStream, head: Head) -> Echo:
        reasons = self.cancelled

        class Chat(Echo):
            def on_cancel(self, reason: CancelReason) -> None:
                reasons.append(reason)

        return Chat(stream, head)


class GrpcioHandlers:
    """The handlers of a grpcio server."""

    def service(self, details: Any) -> Any:
        match details.method:
            case "/t.S/Echo":
                return grpc.unary_unary_rpc_method_handler(lambda message, context: message)
            case "/t.S/Headed":
                return grpc.unary_unary_rpc_method_handler(self.echo_metadata)
            case "/t.S/Fail":
                return grpc.unary_unary_rpc_method_handler(self.fail)
            case "/t.S/Chat":
                return grpc.stream_stream_rpc_method_handler(lambda messages, context: messages)
        return None

    def echo_metadata(self, message: bytes, context: Any) -> bytes:
        merged: dict[str, list[str | bytes]] = {}
        for name, value in context.invocation_metadata():
            if name != "user-agent":
                merged.setdefault(name, []).append(value)
        return repr(sorted((name, tuple(values)) for name, values in merged.items())).encode()

    def fail(self, message: bytes, context: Any) -> bytes:
        context.set_trailing_metadata((("why-bin", b"\x00\x01"),))
        context.abort(grpc.StatusCode.FAILED_PRECONDITION, message.decode())
        return b""


@pytest.fixture(scope="module", params=["ours", "grpcio", "grpcio gzip"])
def address(request: pytest.FixtureRequest) -> Iterator[str]:
    if request.param == "ours":
        with KvorumServer().serving as serving:
            yield f"127.0.0.1:{serving.port}"
        return
    compression = grpc.Compression.Gzip if "gzip" in request.param else None
    options = [("grpc.max_receive_message_length", -1)]
    server = grpc.server(futures.ThreadPoolExecutor(4), options=options, compression=compression)
    handlers = type("Handlers", (GrpcioHandlers, grpc.GenericRpcHandler), {})
    server.add_generic_rpc_handlers((handlers(),))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"127.0.0.1:{port}"
    server.stop(None).wait()


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("size", [0, 1, 16_379, 16_380, 65_530, 65_531, 300_000, 1_500_000])
def test_client_unary_call_echoes_messages_of_every_size(address: str, loop: str, size: int) -> None:
    async def test() -> None:
        channel = Channel(address)
        message = (bytes(range(256)) * (size // 256 + 1))[:size]
        assert await channel.unary("/t.S/Echo", message, timeout_s=DEADLINE_S) == message
        await channel.close()

    run(test, loop)


@pytest.mark.slow
@pytest.mark.parametrize("loop", LOOPS)
def test_client_multiplexes_300_concurrent_calls(address: str, loop: str) -> None:
    async def test() -> None:
        channel = Channel(address)
        calls = [channel.unary("/t.S/Echo", b"%d" % number) for number in range(300)]
        assert await asyncio.gather(*calls) == [b"%d" % number for number in range(300)]
        await channel.close()

    run(test, loop)


def test_client_sends_text_and_binary_metadata_and_rejects_invalid_names(address: str) -> None:
    async def test() -> None:
        channel = Channel(address)
        metadata: dict[str, str | bytes | list[str]] = {"token": "abc", "Many": ["1", "2"], "raw-bin": b"\x00\xff"}
        for _ in range(3):
            reply = await channel.unary("/t.S/Headed", b"", metadata=metadata, timeout_s=DEADLINE_S)
            assert reply == repr([("many", ("1", "2")), ("raw-bin", (b"\x00\xff",)), ("token", ("abc",))]).encode()
        with pytest.raises(ValueError, match="metadata name"):
            await channel.unary("/t.S/Headed", b"", metadata={"bad name": "x"})
        with pytest.raises(ValueError, match="metadata name"):
            await channel.unary("/t.S/Headed", b"", metadata={"grpc-status": "0"})
        with pytest.raises(ValueError, match="metadata value"):
            await channel.unary("/t.S/Headed", b"", metadata={"x": "a\r\nb"})
        await channel.close()

    run(test)


@pytest.mark.slow
def test_metadata_larger_than_one_frame_is_sent() -> None:
    async def test() -> None:
        channel = Channel(f"127.0.0.1:{peer.serving.port}")
        for _ in range(3):
            assert (b"x" * 40_000) in await channel.unary("/t.S/Headed", b"?", {"long": "x" * 40_000}, 5.0)
        await channel.close()

    peer = KvorumServer()
    with peer.serving:
        run(test)


def test_client_raises_rpc_error_with_server_code_and_message(address: str) -> None:
    async def test() -> None:
        channel = Channel(address)
        with pytest.raises(RpcError) as caught:
            await channel.unary("/t.S/Fail", "weiß 100%".encode())
        assert (caught.value.code, caught.value.text) == (9, "weiß 100%")
        with pytest.raises(RpcError) as caught:
            await channel.unary("/t.S/None", b"")
        assert caught.value.code == 12
        await channel.close()

    run(test)


@pytest.mark.slow
@pytest.mark.parametrize("loop", LOOPS)
def test_client_bidirectional_stream_echoes_messages_in_order(address: str, loop: str) -> None:
    async def test() -> None:
        channel = Channel(address)
        call = channel.stream("/t.S/Chat", timeout_s=DEADLINE_S)
        messages = [b"%d" % number * 1000 for number in range(300)]

        async def send() -> None:
            for message in messages:
                await call.send(message)
            call.half_close()

        sending = asyncio.create_task(send())
        assert [message async for message in call] == messages
        await sending
        await channel.close()

    run(test, loop)


def test_client_deadline_and_cancel_fail_the_call_and_reset_the_stream() -> None:
    async def test() -> None:
        channel = Channel(f"127.0.0.1:{peer.serving.port}")
        await channel.unary("/t.S/Echo", b"")  # so that the next reaches the server, however long connecting takes
        with pytest.raises(RpcError) as caught:
            await channel.unary("/t.S/Silent", b"", timeout_s=0.05)
        assert (caught.value.code, caught.value.text) == (4, "context deadline exceeded")
        task = asyncio.create_task(channel.unary("/t.S/Silent", b""))
        await asyncio.to_thread(peer.serving.wait, lambda: len(peer.held_calls) == 2)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await asyncio.to_thread(peer.serving.wait, lambda: peer.serving.streams_open == 0)
        call = channel.stream("/t.S/Chat")
        await call.send(b"x")
        assert await call.read() == b"x"
        call.cancel()
        with pytest.raises(RpcError) as caught:
            await call.read()
        assert caught.value.code == 1
        with pytest.raises(RpcError):
            await call.send(b"y")
        await asyncio.to_thread(peer.serving.wait, lambda: peer.cancelled == [CancelReason.RESET])
        await channel.close()

    peer = KvorumServer()
    with peer.serving:
        run(test)


def test_call_to_closed_port_fails_with_unavailable() -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]

    async def test() -> None:
        channel = Channel(f"127.0.0.1:{port}", limits=ClientLimits(backoff_first_s=0.01))
        for _ in range(3):
            with pytest.raises(RpcError) as caught:
                await channel.unary("/t.S/Echo", b"")
            assert caught.value.code == 14
            assert caught.value.text.startswith("connection error: ")
        await channel.close()

    run(test)


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize(
    "address",
    ["127.0.0.1:", f"127.0.0.1:{1 << 70}", "127.0.0.1:port", f"{'a' * 70}.x:1", "a..x:1", "\u00fc.invalid:1", ":1", ""],
)
def test_call_to_malformed_address_fails_with_unavailable(address: str, loop: str) -> None:
    async def test() -> None:
        channel = Channel(address)
        with pytest.raises(RpcError, match="connection error: ") as caught:
            await channel.unary("/t.S/Echo", b"")
        assert caught.value.code == 14
        await channel.close()

    run(test, loop)


@pytest.mark.parametrize("loop", LOOPS)
def test_closing_channel_during_dns_lookup_leaks_nothing(loop: str) -> None:
    async def test() -> None:
        running = asyncio.get_running_loop()
        for _ in range(5):
            channel = Channel("no-such-host.invalid:1")
            call = asyncio.ensure_future(channel.unary("/t.S/Echo", b""))
            while not call.done():
                await asyncio.sleep(0)
                await channel.close()
            assert isinstance(call.exception(), RpcError)
            with pytest.raises(OSError):
                await running.getaddrinfo("no-such-host.invalid", 1)
            del channel, call
            gc.collect()

    run(test, loop)


@pytest.mark.parametrize("loop", LOOPS)
def test_closing_channel_at_the_moment_it_connects_closes_the_socket(loop: str) -> None:
    async def test() -> None:
        closing: list[asyncio.Task[None]] = []

        class Closing(Channel):
            def new_connection(self, protocol):
                closing.append(asyncio.ensure_future(self.close()))
                return super().new_connection(protocol)

        with socket.create_server(("127.0.0.1", 0)) as unresponsive:
            channel = Closing(f"127.0.0.1:{unresponsive.getsockname()[1]}")
            with pytest.raises(RpcError):
                await channel.unary("/t.S/Echo", b"")
            await closing[0]
            accepted, _ = unresponsive.accept()
            with accepted:
                accepted.settimeout(DEADLINE_S)
                while await asyncio.to_thread(accepted.recv, 1000):
                    pass

    run(test, loop)


def test_connect_times_out_if_server_never_sends_settings() -> None:
    async def test() -> None:
        with socket.create_server(("127.0.0.1", 0)) as unresponsive:
            limits = ClientLimits(connect_timeout_s=0.05, backoff_first_s=0.01)
            channel = Channel(f"127.0.0.1:{unresponsive.getsockname()[1]}", limits=limits)
            with pytest.raises(RpcError) as caught:
                await channel.unary("/t.S/Echo", b"")
            assert (caught.value.code, caught.value.text) == (14, "connection error: timed out")
            await channel.close()

    run(test)


def test_client_reconnects_after_the_server_restarts() -> None:
    async def test() -> None:
        first = KvorumServer().serving
        await asyncio.to_thread(first.__enter__)
        port = first.port
        channel = Channel(f"127.0.0.1:{port}", limits=ClientLimits(backoff_first_s=0.01, backoff_max_s=0.05))
        assert await channel.unary("/t.S/Echo", b"one") == b"one"
        await asyncio.to_thread(first.__exit__, None, None, None)
        with pytest.raises(RpcError) as caught:
            await channel.unary("/t.S/Echo", b"lost")
        assert caught.value.code == 14
        second = Serving(unary={"/t.S/Echo": echo}, port=port)
        await asyncio.to_thread(second.__enter__)
        while True:
            try:
                assert await channel.unary("/t.S/Echo", b"two") == b"two"
                break
            except RpcError as error:
                assert error.code == 14
        await channel.close()
        await asyncio.to_thread(second.__exit__, None, None, None)

    run(test)


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize(
    ("local_host", "expected_host"), [("127.0.0.2", "127.0.0.2"), ("::1", "127.0.0.1"), ("", "127.0.0.1")]
)
def test_client_binds_to_the_configured_local_address(loop: str, local_host: str, expected_host: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:

        async def test() -> None:
            channel = Channel(f"127.0.0.1:{listener.getsockname()[1]}", local_host=local_host)
            call = asyncio.ensure_future(channel.unary("/s/m", b"", timeout_s=DEADLINE_S))
            connection, (host, _) = await asyncio.get_running_loop().run_in_executor(None, listener.accept)
            assert host == expected_host
            connection.close()
            await asyncio.gather(call, return_exceptions=True)
            await channel.close()

        run(test, loop)


def test_goaway_moves_new_calls_to_a_new_connection() -> None:
    async def test() -> None:
        channel = Channel(f"127.0.0.1:{peer.serving.port}")
        old = asyncio.create_task(channel.unary("/t.S/Silent", b""))
        await asyncio.to_thread(peer.serving.wait, lambda: len(peer.held_calls) == 1)
        held = peer.held_calls[0]
        connection = held.connection
        peer.serving.call(lambda: connection.drain(connection.now))
        await asyncio.to_thread(peer.serving.wait, lambda: connection.keepalive.final_stream_id is not None)
        assert await channel.unary("/t.S/Echo", b"new") == b"new"
        peer.serving.call(lambda: held.reply(b"old"))
        assert await old == b"old"
        await asyncio.to_thread(peer.serving.wait, lambda: peer.serving.server.connections_open == 1)
        assert peer.serving.server.connections_accepted == 2
        await channel.close()

    peer = KvorumServer()
    with peer.serving:
        run(test)


def use_up_stream_ids(channel: Channel, calls: int) -> None:
    """Advances the stream id so that the channel's connection has ids left for only this many calls."""
    channel._protocol.connection.last_stream_id = frames.MAX_STREAM_ID - 2 * calls


def test_calls_move_to_a_new_connection_before_stream_ids_run_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "_TICK_S", 0.01)

    async def test() -> None:
        server = peer.serving.server
        lost: list[str] = []
        channel = Channel(f"127.0.0.1:{peer.serving.port}", on_lost=lambda _, reason: lost.append(reason))
        chat = channel.stream("/t.S/Chat")
        await chat.send(b"before")
        assert await chat.read() == b"before"
        use_up_stream_ids(channel, 100_000)
        assert await channel.unary("/t.S/Echo", b"old") == b"old"
        await asyncio.to_thread(peer.serving.wait, lambda: server.connections_open == 2)
        while len(channel._retiring) != 1:
            await asyncio.sleep(0.001)
        assert await channel.unary("/t.S/Echo", b"new") == b"new"
        assert channel._protocol.connection.last_stream_id == 1
        await chat.send(b"still there")
        assert await chat.read() == b"still there"
        chat.half_close()
        assert await chat.read() is None
        await asyncio.to_thread(peer.serving.wait, lambda: server.connections_open == 1)
        assert await channel.unary("/t.S/Echo", b"alone") == b"alone"
        assert not lost
        await channel.close()

    peer = KvorumServer()
    with peer.serving:
        run(test)


def test_calls_use_the_last_stream_ids_if_no_new_connection_can_be_opened(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(client, "_TICK_S", 0.01)

    async def test() -> None:
        server = peer.serving.server
        default_limits = server.limits
        channel = Channel(f"127.0.0.1:{peer.serving.port}", limits=ClientLimits(backoff_first_s=0, backoff_max_s=0))
        assert await channel.unary("/t.S/Echo", b"") == b""
        server.limits = ServerLimits(connections=1)
        use_up_stream_ids(channel, 3)
        await asyncio.to_thread(peer.serving.wait, lambda: server.connections_rejected > 2)
        for number in range(3):
            assert await channel.unary("/t.S/Echo", b"%d" % number) == b"%d" % number
        with pytest.raises(RpcError, match="connection error") as caught:
            await channel.unary("/t.S/Echo", b"")
        assert caught.value.code == 14
        server.limits = default_limits
        while True:
            try:
                assert await channel.unary("/t.S/Echo", b"again") == b"again"
                break
            except RpcError as error:
                assert error.code == 14
        await channel.close()

    peer = KvorumServer()
    with peer.serving:
        run(test)


def test_calls_beyond_max_concurrent_streams_are_queued() -> None:
    limits = ServerLimits(max_concurrent_streams=3)
    with Serving(unary={"/t.S/Echo": echo}, limits=limits) as serving:

        async def test() -> None:
            channel = Channel(f"127.0.0.1:{serving.port}")
            calls = [channel.unary("/t.S/Echo", b"%d" % number) for number in range(50)]
            assert await asyncio.gather(*calls) == [b"%d" % number for number in range(50)]
            await channel.close()

        run(test)
        assert serving.server.routes["/t.S/Echo"].ok == 50


def test_calls_beyond_the_waiting_limit_fail_with_resource_exhausted() -> None:
    async def test() -> None:
        with socket.create_server(("127.0.0.1", 0)) as unresponsive:
            limits = ClientLimits(connect_timeout_s=0.2, waiting_calls=2)
            channel = Channel(f"127.0.0.1:{unresponsive.getsockname()[1]}", limits=limits)
            calls = [channel.unary("/t.S/Echo", b"") for _ in range(3)]
            results = await asyncio.gather(*calls, return_exceptions=True)
            assert [result.code for result in results if isinstance(result, RpcError)] == [14, 14, 8]
            await channel.close()

    run(test)


def test_closing_the_channel_cancels_open_and_later_calls() -> None:
    async def test() -> None:
        channel = Channel(f"127.0.0.1:{peer.serving.port}")
        task = asyncio.create_task(channel.unary("/t.S/Silent", b""))
        await asyncio.to_thread(peer.serving.wait, lambda: len(peer.held_calls) == 1)
        await channel.close()
        with pytest.raises(RpcError) as caught:
            await task
        assert caught.value.code == 1
        with pytest.raises(RpcError) as caught:
            await channel.unary("/t.S/Echo", b"")
        assert caught.value.code == 1

    peer = KvorumServer()
    with peer.serving:
        run(test)


@pytest.mark.slow
def test_slow_stream_reader_applies_backpressure_without_blocking_other_calls() -> None:
    sent = 0

    class Source(Echo):
        def on_message(self, message: bytes) -> None:
            self.on_writable()

        def on_half_close(self) -> None:
            pass

        def on_writable(self) -> None:
            nonlocal sent
            while self.stream.writable and sent < 20_000:
                sent += 1
                self.stream.send(b"x" * 1000)
            if sent == 20_000:
                self.stream.end()

    with Serving(unary={"/t.S/Echo": echo}, streams={"/t.S/Source": Source}) as serving:

        async def test() -> None:
            # Otherwise the window grows with the first round trip, which takes any time on a busy machine.
            channel = Channel(f"127.0.0.1:{serving.port}", limits=ClientLimits(max_stream_window_bytes=0))
            call = channel.stream("/t.S/Source")
            await call.send(b"go")
            call.half_close()
            assert await call.read() == b"x" * 1000
            # Other calls of the connection continue while this one is blocked.
            for _ in range(50):
                assert await channel.unary("/t.S/Echo", b"y") == b"y"
            sent_while_blocked = serving.call(lambda: sent)
            assert sent_while_blocked < 3_000
            assert serving.call(lambda: sent) == sent_while_blocked
            assert len([message async for message in call]) == 19_999
            await channel.close()

        run(test)
