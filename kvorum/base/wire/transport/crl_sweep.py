"""Drops a listener's open connections whose certificates a new CRL revokes.

TLS checks a certificate only in the handshake, and a client with a watch may never need another.
"""

import asyncio
import ssl
from collections.abc import Callable, Collection
from typing import Final

from kvorum.base.wire.tls.contexts import crl_of, revocation_of
from kvorum.base.wire.tls.reload import Reloadable
from kvorum.base.wire.transport.socket_transport import SocketTransport

CHECK_INTERVAL_S: Final = 1.0
"""Between checks of the files, which a listener without new connections would otherwise never reload."""

CONNECTIONS_PER_STEP: Final = 32
"""Decoding a connection's chain takes about 0.1 ms."""


class CrlSweep:
    def __init__(
        self,
        contexts: Reloadable[ssl.SSLContext],
        open_transports: Collection[SocketTransport],
        on_dropped: Callable[[SocketTransport, str], object],
    ) -> None:
        """`open_transports` is a live view. `on_dropped` gets each dropped connection and the reason."""
        self._contexts = contexts
        self._open_transports = open_transports
        self._on_dropped = on_dropped
        self._loop = asyncio.get_running_loop()
        self._revoked = self._current_crl()
        self._unchecked: list[SocketTransport] = []
        self._timer = self._loop.call_later(CHECK_INTERVAL_S, self._step)

    def on_established(self, transport: SocketTransport) -> None:
        """Queues a connection whose handshake has begun before the current CRL was loaded."""
        session: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
        if session is not None and crl_of(session.context) is not self._revoked:
            self._unchecked.append(transport)

    def close(self) -> None:
        self._timer.cancel()
        self._unchecked.clear()

    def _current_crl(self) -> frozenset[int]:
        revoked = crl_of(self._contexts.current())
        assert revoked is not None, "a listener's flags do not change"
        return revoked

    def _step(self) -> None:
        revoked = self._current_crl()
        if revoked is not self._revoked and not revoked <= self._revoked:
            self._unchecked = list(self._open_transports)
        self._revoked = revoked
        for _ in range(min(CONNECTIONS_PER_STEP, len(self._unchecked))):
            self._check(self._unchecked.pop())
        self._timer = self._loop.call_later(0 if self._unchecked else CHECK_INTERVAL_S, self._step)

    def _check(self, transport: SocketTransport) -> None:
        session: ssl.SSLObject | None = None if transport.is_closing() else transport.get_extra_info("ssl_object")
        if session is not None and (reason := revocation_of(session, self._revoked)):
            self._on_dropped(transport, reason)
            transport.abort()
