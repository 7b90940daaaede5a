"""Serves the proxy's gRPC handlers in the test's own event loop."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from kvorum.base.protocol.methods import LOCK, OBSERVE, PUT, RANGE, RANGE_STREAM
from kvorum.base.upstream.upstream import Upstream
from kvorum.base.wire.client import Channel
from kvorum.base.wire.server import Server
from kvorum.proxy.callers.resolver import Callers
from kvorum.proxy.forward.calls import Relays, pass_through
from tests.proxy.fake_member import LIMITS, reusable_socket


class ProxyFront:
    """The proxy's gRPC handlers on a port, and a channel to it."""

    def __init__(self, channel: Channel, relays: Relays, server: Server) -> None:
        self.server = server
        self.channel = channel
        self.relays = relays


@asynccontextmanager
async def running_front(upstream: Upstream) -> AsyncIterator[ProxyFront]:
    callers = Callers()
    relays = Relays(upstream, callers)
    unary = pass_through(upstream.call, callers, (RANGE, PUT))
    server = Server(unary=unary, streams=relays.handlers_for((RANGE_STREAM, LOCK, OBSERVE)))
    sock = reusable_socket(0)
    listener = await asyncio.get_running_loop().create_server(server.protocol_factory, sock=sock)
    channel = Channel(f"127.0.0.1:{sock.getsockname()[1]}", limits=LIMITS)
    try:
        yield ProxyFront(channel, relays, server)
    finally:
        await channel.close()
        listener.close()
        await server.shutdown(1.0)
