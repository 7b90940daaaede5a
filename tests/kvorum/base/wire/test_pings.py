"""A server's responses to a gateway's pings, and how it sheds its clients."""

import asyncio
import contextlib
import socket
import struct
import time

import pytest

from kvorum.base.net.ping import NOT_READY, PING, READY
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.base.wire import accepted_protocol as module
from kvorum.base.wire.client import Channel, RpcError
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.server import Server
from kvorum.base.wire.tls import Reloadable, server_context
from kvorum.base.wire.transport.acceptor import Acceptor, RejectionLog, Tls
from kvorum.errors import Code
from tests import virtual_time
from tests.node.raft.peers.certificates import Authority

GET = b"GET / HTTP/1.1\r\nHost: h\r\n\r\n"
SETTINGS = bytes.fromhex("000000 04 00 00000000")
GET_HEADERS = bytes.fromhex("000006 01 05 00000001 828684 010168")


class Page:
    requests = 0

    def handle(self, exchange):
        self.requests += 1
        exchange.respond(200, (), b"page")


@contextlib.asynccontextmanager
async def serving(files=None):
    """Yields the server, its address, and a function that opens a connection and returns its request function."""
    unary = {"/s/m": lambda call, _head, message: call.reply(message)}
    server, log = Server(unary=unary, streams={}, http1=Page(), http2=Page()), Logger((), Level.FATAL, LogFormat.JSON)
    sock, writers = socket.create_server(("127.0.0.1", 0)), []
    if files is None:
        acceptor = Acceptor(sock, log, plain=server.protocol_factory)
    else:
        contexts = Reloadable([], lambda: server_context(files.certificate, files.key), log)
        rejections = RejectionLog(log, "", time.monotonic)
        acceptor = Acceptor(
            sock, log, tls=Tls(contexts, server.protocol_factory, rejections, server.ping_protocol_factory)
        )

    async def connect():
        reader, writer = await asyncio.open_connection(*sock.getsockname())
        writers.append(writer)

        async def request(data):
            writer.write(data)
            with contextlib.suppress(ConnectionError):
                return await reader.read(1000)
            return b""

        return request

    try:
        yield server, f"127.0.0.1:{sock.getsockname()[1]}", connect
    finally:
        for writer in writers:
            writer.close()
        acceptor.close()
        await server.shutdown(0)


@pytest.mark.parametrize("uses_tls", [False, True], ids=["plain", "tls"])
@pytest.mark.parametrize(
    "other", [GET, frames.PREFACE + SETTINGS, PING + GET, b""], ids=["http", "grpc", "both", "idle"]
)
def test_ping_connection_reports_readiness_and_is_served_nothing_else(tmp_path, monkeypatch, uses_tls, other):
    monkeypatch.setattr(module, "MAX_PING_CONNECTIONS", 1)

    async def test():
        async with serving(Authority(tmp_path, "ca").certificate("s") if uses_tls else None) as (server, _, connect):
            request = await connect()
            for _ in range(3):
                assert await request(PING) == READY
                virtual_time.clock.advance(6)
            assert await (await connect())(PING) == b"", "beyond the limit"
            server.is_ready = lambda: False
            server.shed()
            assert await request(PING) == NOT_READY
            assert server.connections_open == 0
            virtual_time.clock.advance(0 if other else 11)
            assert await request(other) == b""
            assert not uses_tls or b"HTTP" not in await (await connect())(PING + GET)
            assert await (await connect())(PING) == NOT_READY

    virtual_time.run(test)


@pytest.mark.slow
def test_shedding_server_rejects_grpc_connections_and_serves_http():
    async def test():
        async with serving() as (server, address, connect):
            channel = Channel(address)
            assert await channel.unary("/s/m", b"x") == b"x"
            server.shed()
            for _ in range(2):
                with pytest.raises(RpcError) as rejected:
                    await channel.unary("/s/m", b"x")
                assert rejected.value.code == Code.UNAVAILABLE
            assert await (await connect())(frames.PREFACE + SETTINGS) == b""
            assert b"page" in await (await connect())(GET)
            assert b"page" in await (await connect())(frames.PREFACE + SETTINGS + GET_HEADERS)
            server.is_shedding = False
            assert await channel.unary("/s/m", b"x") == b"x"
            await channel.close()

    virtual_time.run(test)


def test_server_that_resumes_ignores_the_requests_of_a_connection_that_was_reset():
    async def test():
        async with serving() as (server, address, connect):
            with socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2]))) as evicted:
                await (await connect())(GET)
                evicted.sendall(GET)
                evicted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            await (await connect())(GET)
            assert server.http1.requests == 2

    virtual_time.run(test)
