"""The proxy's client connections, which speak only HTTP/1.1.

`kvorum.base.wire.server.Server` would also accept gRPC, and has no limit on connections.
"""

import asyncio
from collections.abc import Callable
from typing import cast

from kvorum.base.wire.exchange import Exchange
from kvorum.base.wire.http1.connection import Http1Connection
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.transport.connection_info import peer_of
from kvorum.base.wire.transport.sockets import set_tcp_options

Serve = Callable[[Exchange], None]


class ClientConnections:
    def __init__(self, limit: int) -> None:
        """Connections beyond `limit` are closed immediately."""
        self._limit = limit
        self._limits = ServerLimits()
        self._open: set[Http1Connection] = set()
        self._all_closed = asyncio.Event()
        self._is_draining = False

    def protocol(self, serve: Serve) -> asyncio.Protocol:
        return _AcceptedProtocol(self, serve)

    def add(self, transport: asyncio.Transport, handler: _AcceptedProtocol) -> None:
        if self._is_draining or len(self._open) >= self._limit:
            transport.abort()
            return
        set_tcp_options(transport, self._limits.unsent_bytes)
        connection = Http1Connection(
            transport,
            handler,
            self._limits,
            accepted_at=asyncio.get_running_loop().time(),
            peer=peer_of(transport),
            on_lost=self._remove,
        )
        self._open.add(connection)
        transport.set_protocol(connection)

    def tick(self, now_s: float) -> None:
        """Checks timeouts; call it about once a second."""
        for connection in list(self._open):
            connection.tick(now_s)

    def drain(self) -> None:
        """Closes each connection after its current response."""
        self._is_draining = True
        for connection in list(self._open):
            connection.drain()

    async def close(self, grace_s: float) -> None:
        """After `drain`: gives the clients `grace_s` to read their responses."""
        if self._open:
            try:
                await asyncio.wait_for(self._all_closed.wait(), grace_s)
            except TimeoutError:
                for connection in list(self._open):
                    connection.abort()

    def _remove(self, connection: Http1Connection) -> None:
        self._open.discard(connection)
        if self._is_draining and not self._open:
            self._all_closed.set()


class _AcceptedProtocol(asyncio.Protocol):
    """The protocol of a new connection, and then the handler of its requests."""

    def __init__(self, clients: ClientConnections, serve: Serve) -> None:
        self._clients = clients
        self._serve = serve

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._clients.add(cast(asyncio.Transport, transport), self)  # uvloop's transports have the same methods

    def handle(self, exchange: Exchange) -> None:
        self._serve(exchange)
