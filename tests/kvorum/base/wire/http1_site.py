"""An HTTP/1.1 site on a wire server, its fixtures, and reads from raw sockets."""

import asyncio
import contextlib
import json
import socket
from collections.abc import Iterator
from typing import cast

import pytest

from kvorum.base.tenancy.time_slices import TimeSlices
from kvorum.base.wire.grpc.tenant_input import TenantInput
from kvorum.base.wire.http1.connection import Http1Exchange
from kvorum.base.wire.limits import ServerLimits
from tests.kvorum.base.wire.serving import Serving, echo
from tests.virtual_time import LOOPS
from tests.waiting import DEADLINE_S

TEXT = [(b"content-type", b"text/plain")]


class UppercaseEcho(asyncio.Protocol):
    """A protocol to upgrade to: echoes in upper case."""

    def __init__(self) -> None:
        self.lost = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self.transport.write(data.upper())

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost += 1


class Site:
    """Handlers by path."""

    def __init__(self) -> None:
        self.open_exchanges: list[Http1Exchange] = []
        self.chunks: list[bytes] = []
        self.disconnects = 0
        self.upgraded: list[UppercaseEcho] = []

    def handle(self, exchange: Http1Exchange) -> None:
        path = exchange.target.partition("?")[0]
        match path:
            case "/hello":
                exchange.respond(200, TEXT, b"hello")
            case "/echo":
                parts: list[bytes] = []
                exchange.stream_body(parts.append, lambda: exchange.respond(200, TEXT, b"".join(parts)))
            case "/headers":
                names = {name.decode(): value.decode() for name, value in exchange.headers}
                echoed = {"method": exchange.method, "target": exchange.target, "headers": names}
                exchange.respond(200, [(b"content-type", b"application/json")], json.dumps(echoed).encode())
            case "/open":
                self.open_exchanges.append(exchange)
                exchange.on_disconnect = self.on_disconnect
                exchange.start(200, TEXT)
                exchange.write(b"first\n")
            case "/duplex":
                exchange.start(200, TEXT)
                exchange.stream_body(lambda chunk: exchange.write(b"got %d\n" % len(chunk)), exchange.finish)
            case "/late":
                self.open_exchanges.append(exchange)
            case "/flood":
                exchange.start(200, TEXT)
                exchange.on_writable = lambda: self.write_flood(exchange)
                self.write_flood(exchange)
            case "/deaf":
                exchange.stream_body(self.chunks.append, lambda: exchange.respond(200, TEXT, b"done"))
                exchange.pause_reading()
                self.open_exchanges.append(exchange)
            case "/upgrade":
                self.upgraded.append(UppercaseEcho())
                if not exchange.switch([(b"upgrade", b"shout"), (b"connection", b"upgrade")], self.upgraded[-1]):
                    exchange.respond(400, TEXT, b"not asked for")
            case "/ignores-body":
                exchange.respond(200, TEXT, b"no thanks")
            case _:
                exchange.respond(404, TEXT, b"404 page not found\n")

    def on_disconnect(self) -> None:
        self.disconnects += 1

    def write_flood(self, exchange: Http1Exchange) -> None:
        while exchange.writable and len(self.chunks) < 2_000:
            self.chunks.append(b"x" * 10_000)
            exchange.write(self.chunks[-1])
        if len(self.chunks) == 2_000:
            exchange.finish()


@pytest.fixture
def site() -> Site:
    return Site()


@pytest.fixture(params=[*LOOPS, "tenant"])
def serving(request: pytest.FixtureRequest, site: Site) -> Iterator[Serving]:
    """With a tenant, all input is processed in steps."""
    limits = ServerLimits(http1_header_bytes=4_096, http1_body_bytes=10_000)
    loop = "asyncio" if request.param == "tenant" else request.param
    with Serving(unary={"/t.S/Echo": echo}, http1=site, loop=loop, limits=limits) as running:
        if request.param == "tenant":
            slices = TimeSlices(running.loop.call_soon, running.loop.time)
            running.server.tenant_input = TenantInput(slices, lambda _connection: "shop", lambda _tenant: 100)
        yield running


def connect(serving: Serving) -> socket.socket:
    return socket.create_connection(("127.0.0.1", serving.port), DEADLINE_S)


def read_all(connection: socket.socket) -> bytes:
    octets = bytearray()
    while part := connection.recv(65_536):
        octets += part
    return bytes(octets)


def read_until_closed(connection: socket.socket) -> bytes:
    """Reads until the connection is closed. Returns nothing if it is reset."""
    with contextlib.suppress(ConnectionResetError):
        return read_all(connection)
    return b""


def read_until(connection: socket.socket, mark: bytes) -> bytes:
    octets = b""
    while mark not in octets:
        part = connection.recv(65_536)
        assert part, octets
        octets += part
    return octets
