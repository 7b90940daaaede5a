"""Accepts the browser's connections. Without the secret, a client gets only the static files, which are public."""

import asyncio
import re
import time
from collections.abc import Callable
from hmac import compare_digest
from typing import Final, cast

from kvorum.base.wire.exchange import Exchange, Request
from kvorum.base.wire.http1.connection import Http1Connection
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.peer import Session
from kvorum.base.wire.transport.connection_info import peer_of
from kvorum.server.console.files import ServerKind, files, redirect_browser, send_file

HOST: Final = "127.0.0.1"
SECRET_HEADER: Final = b"kvorum-console-secret"
MAX_UNAUTHENTICATED: Final = 64
"""A further connection replaces the oldest, so that another user's idle ones cannot lock out the browser."""

_LOOPBACK: Final = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:\d+)?", re.IGNORECASE)
"""Another name may be a site that has rebound its DNS record. Any port is valid, because a tunnel has its own."""


class Listener(asyncio.Protocol):
    """The first protocol of every connection, and the handler of its requests."""

    def __init__(self, secret: str, serve: Callable[[Request], None]) -> None:
        self._secret, self._serve = secret.encode(), serve
        self._connections: set[Http1Connection] = set()
        self._unauthenticated: dict[Session, Http1Connection] = {}

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if len(self._unauthenticated) >= MAX_UNAUTHENTICATED:
            self._unauthenticated.pop(next(iter(self._unauthenticated))).abort()
        transport, peer = cast(asyncio.Transport, transport), peer_of(transport)
        connection = self._unauthenticated[peer.session] = Http1Connection(
            transport, self, ServerLimits(), accepted_at=time.monotonic(), peer=peer, on_lost=self._on_lost
        )
        self._connections.add(connection)
        transport.set_protocol(connection)

    def _on_lost(self, connection: Http1Connection) -> None:
        self._connections.discard(connection)
        self._unauthenticated.pop(connection.peer.session, None)

    def handle(self, exchange: Exchange) -> None:
        request = Request(exchange)
        if not _LOOPBACK.fullmatch(request.header(b"host") or ""):
            request.text(403, f"The console is served only as {HOST} or localhost.\n")
        elif request.method == "GET" and request.path in files(ServerKind.KVORUMCTL):
            send_file(request, ServerKind.KVORUMCTL)
        elif redirect_browser(request):
            pass
        elif request.is_cross_origin:
            request.text(403, "Only the console's pages may call its API.\n")
        elif not compare_digest((request.header(SECRET_HEADER) or "").encode(), self._secret):
            request.text(403, "Open the whole URL that kvorumctl console has printed. Each run has a new secret.\n")
        else:
            self._unauthenticated.pop(exchange.peer.session, None)
            self._serve(request)

    async def check_timeouts(self) -> None:
        while True:
            await asyncio.sleep(1)
            for connection in list(self._connections):
                connection.tick(time.monotonic())

    def close(self) -> None:
        for connection in list(self._connections):
            connection.abort()
