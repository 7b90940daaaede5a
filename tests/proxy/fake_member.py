"""Scripted fake members, served by kvorum's own gRPC server."""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, cast

from kvorum import errors
from kvorum.base.protocol.methods import LOCK, OBSERVE, PUT, RANGE, RANGE_STREAM, WATCH
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.base.upstream.endpoints import Endpoint, Endpoints
from kvorum.base.upstream.upstream import DialOptions, Upstream
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.grpc.server_connection import ServerConnection
from kvorum.base.wire.grpc.server_protocol import GrpcProtocol
from kvorum.base.wire.limits import ClientLimits
from kvorum.base.wire.routes import CancelReason
from kvorum.base.wire.server import Server
from tests import virtual_time

LIMITS = ClientLimits(
    connect_timeout_s=5.0, backoff_first_s=0.01, backoff_max_s=0.05, max_stream_window_bytes=0, is_relay=True
)
"""A relay, like every proxy. Windows do not grow with the first round trip, which takes any time on a busy machine."""


class FakeMember:
    """A scripted member: `on_call` handles each unary call."""

    def __init__(self) -> None:
        self._sock = reusable_socket(0)  # holds the port, and refuses connections
        self.address = f"127.0.0.1:{self._sock.getsockname()[1]}"
        self.endpoint = Endpoint(self.address, None)
        self.on_call: Callable[[ServerConnection, int, str, bytes], None] = self.reply
        self.calls: list[str] = []
        self.heads: list[Head] = []
        self.streams: list[ServerStream] = []
        self.recorders: list[StreamRecorder] = []
        """One for each stream."""
        self.held_calls: list = []
        self._server: Server | None = None
        self._listener: asyncio.Server | None = None

    def reply(self, call, path: str, message: bytes) -> None:
        call.reply(self.address.encode() + b" " + message)

    def hold(self, call, path: str, message: bytes) -> None:
        self.held_calls.append(call)

    def no_leader(self, call, path: str, message: bytes) -> None:
        call.fail(*errors.NO_LEADER)

    def _on_call(self, call, head: Head, message: bytes) -> None:
        self.calls.append(head.path)
        self.heads.append(head)
        self.on_call(call, head.path, message)

    def _on_stream(self, stream: ServerStream, head: Head) -> Any:
        self.streams.append(stream)
        self.recorders.append(StreamRecorder())
        return self.recorders[-1]

    async def start(self) -> None:
        self._server = Server(
            unary={RANGE: self._on_call, PUT: self._on_call},
            streams=dict.fromkeys((WATCH, RANGE_STREAM, LOCK, OBSERVE), self._on_stream),
        )
        loop = asyncio.get_running_loop()
        port = self._sock.getsockname()[1]
        self._listener = await loop.create_server(self._server.protocol_factory, sock=reusable_socket(port))

    async def stop(self, grace_s: float = 0.0) -> None:
        if self._listener is not None and self._server is not None:
            self._listener.close()
            await self._server.shutdown(grace_s)
            self._listener = self._server = None

    def close(self) -> None:
        self._sock.close()


class StreamRecorder:
    """Records the client's messages and cancellation of a stream."""

    def __init__(self) -> None:
        self.messages: list[bytes] = []
        self.cancelled: CancelReason | None = None
        self.writable_hook: Callable[[], None] = lambda: None

    def on_message(self, message: bytes) -> None:
        self.messages.append(message)

    def on_half_close(self) -> None: ...

    def on_cancel(self, reason: CancelReason) -> None:
        self.cancelled = reason

    def on_writable(self) -> None:
        self.writable_hook()


class UnaryResult:
    """A callback that stores a call's outcome in a future."""

    def __init__(self) -> None:
        self.future: asyncio.Future[tuple[int, str, bytes]] = asyncio.get_running_loop().create_future()

    def __call__(self, code: int, text: str, message: bytes) -> None:
        self.future.set_result((code, text, message))


class StreamResult:
    """Collects a stream's messages, and its final status in a future."""

    def __init__(self) -> None:
        self.end: asyncio.Future[tuple[int, str]] = asyncio.get_running_loop().create_future()
        self.messages: list[bytes] = []

    def on_message(self, message: bytes) -> None:
        self.messages.append(message)

    def on_writable(self) -> None: ...

    def on_end(self, code: int, text: str, trailers: codec.Metadata) -> None:
        self.end.set_result((code, text))


async def call_upstream(
    upstream: Upstream, path: str, message: bytes = b"x", timeout_s: float | None = None
) -> tuple[int, bytes]:
    result = UnaryResult()
    upstream.call(path, message, result, None, timeout_s)
    code, text, reply = await result.future
    return code, reply if not code else text.encode()


def with_members(count: int) -> Callable[[Callable[..., Awaitable[None]]], Callable[[], None]]:
    """Runs a test on virtual time, with that many members and an upstream whose first choice is the first."""

    def decorate(test: Callable[..., Awaitable[None]]) -> Callable[[], None]:
        async def start_and_test() -> None:
            members = [FakeMember() for _ in range(count)]
            for member in members:
                await member.start()
            endpoints = Endpoints([member.endpoint for member in members], lambda found: found[0])
            upstream = Upstream(endpoints, DialOptions(LIMITS), Logger((), Level.ERROR, LogFormat.JSON))
            try:
                await test(upstream, *members)
            finally:
                await upstream.close()
                for member in members:
                    await member.stop()
                    member.close()

        def run() -> None:
            virtual_time.run(start_and_test, "uvloop")

        run.__name__ = test.__name__
        return run

    return decorate


def reusable_socket(port: int) -> socket.socket:
    """A bound socket that does not listen, and shares its port."""
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    sock.bind(("127.0.0.1", port))
    return sock


def abort_connection(connection: ServerConnection) -> None:
    """Simulates the member's death."""
    protocol: GrpcProtocol = cast("partial[None]", connection.wake).args[0]
    protocol.abort()


async def skip(duration_s: float) -> None:
    """Advances virtual time in steps, between which the sockets are served."""
    for _ in range(int(duration_s * 10)):
        virtual_time.clock.advance(0.1)
        await asyncio.sleep(0.003)
