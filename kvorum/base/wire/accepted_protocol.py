"""The first protocol of each connection that a `Server` accepts. It selects the protocol that serves the client."""

from __future__ import annotations

import asyncio
import os
import time
from typing import TYPE_CHECKING, cast

from kvorum.base.net import ping
from kvorum.base.wire.grpc.server_protocol import GrpcProtocol
from kvorum.base.wire.http1.connection import Http1Connection
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.transport.connection_info import peer_of, send_buffer_bytes
from kvorum.base.wire.transport.sockets import set_tcp_options

if TYPE_CHECKING:
    from kvorum.base.wire.server import Server

MAX_PING_CONNECTIONS = 10_000
"""The limit for gateways' ping connections. They need no certificate, so they also get at most a quarter of the
descriptors. Beyond the limit, gateways probe with new connections."""

_FIRST_REQUEST_S = 0.2  # an HTTP client sends its request right behind the preface
_DISMISS_AFTER_S = 1.5  # it paces a client that reconnects without a backoff


class AcceptedProtocol(asyncio.Protocol):
    """A new connection, until its first bytes show whether it is HTTP/2 or HTTP/1.1. A gateway's connection for
    pings stays in this state."""

    def __init__(self, server: Server, *, serves_only_pings: bool = False) -> None:
        self._serves_only_pings = serves_only_pings
        self._rejection: asyncio.TimerHandle | None = None
        self._server = server
        self._transport: asyncio.Transport | None = None
        self._first_bytes = b""
        self._accepted_at = 0.0
        self._added = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not subclass asyncio's, but have the same methods.
        self._transport = cast(asyncio.Transport, transport)
        set_tcp_options(transport, min(self._server.limits.unsent_bytes, send_buffer_bytes(transport)))
        self._accepted_at = time.monotonic()
        self._added = self._server.add(self)
        if not self._added:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        first_bytes = self._first_bytes = self._first_bytes + data
        if not self._added:
            return
        transport = self._transport
        assert transport is not None
        if self._serves_only_pings or first_bytes in ping.PINGS:
            self._respond_to_ping(transport)
            return
        if len(first_bytes) < len(frames.PREFACE) and frames.PREFACE.startswith(first_bytes):
            return
        server = self._server
        protocol: GrpcProtocol | Http1Connection
        if first_bytes.startswith(frames.PREFACE):
            if server.is_shedding and not _has_request(first_bytes):
                self._schedule_rejection()
                return
            self._cancel_rejection()
            protocol = GrpcProtocol(server, transport, self._accepted_at)
        elif server.http1 is not None:
            protocol = Http1Connection(
                transport,
                server.http1,
                server.limits,
                accepted_at=self._accepted_at,
                peer=peer_of(transport),
                on_lost=server.remove,
                tenants=server.tenant_input,
            )
        else:
            transport.abort()
            return
        server.replace(self, protocol)
        transport.set_protocol(protocol)
        server.check_clients((protocol.peer.session,))
        protocol.data_received(first_bytes)

    def _schedule_rejection(self) -> None:
        """Closes the connection soon, unless an HTTP request arrives first. A gRPC client waits for the server's
        SETTINGS. Without them it backs off, and uses other endpoints."""
        if self._rejection is not None:
            return
        loop = asyncio.get_running_loop()
        if self._server.resets_backoff:
            self._rejection = loop.call_later(_DISMISS_AFTER_S, self._dismiss)
        else:
            self._rejection = loop.call_later(_FIRST_REQUEST_S, self.abort)

    def _respond_to_ping(self, transport: asyncio.Transport) -> None:
        server = self._server
        is_admitted = self in server.ping_connections or len(server.ping_connections) < min(
            MAX_PING_CONNECTIONS, os.sysconf("SC_OPEN_MAX") // 4
        )
        if self._first_bytes not in ping.PINGS or transport.get_write_buffer_size() or not is_admitted:
            transport.abort()
            return
        server.ping_connections.add(self)
        wants_no_clients = server.diverts_gateways or server.shared.pool.ledger.is_short
        is_full = wants_no_clients and self._first_bytes == ping.CAPACITY_PING
        self._serves_only_pings = True
        self._first_bytes = b""
        self._accepted_at = time.monotonic()  # the next ping is due within the preface timeout
        transport.write(ping.NOT_READY if not server.is_ready() else ping.FULL if is_full else ping.READY)

    def _dismiss(self) -> None:
        """Completes the handshake and closes with GOAWAY. gRPC counts that as a success, and resets its backoff."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(frames.settings({}) + frames.goaway(0, frames.ErrorCode.NO_ERROR, b""))
            self._transport.close()

    def _cancel_rejection(self) -> None:
        if self._rejection is not None:
            self._rejection.cancel()
            self._rejection = None

    def connection_lost(self, exc: Exception | None) -> None:
        self._cancel_rejection()
        self._transport = None
        if self._added:
            self._server.remove(self)

    def tick(self, now: float) -> None:
        if now - self._accepted_at > self._server.limits.preface_timeout_s:
            self.abort()

    def drain(self) -> None:
        self.abort()

    retire = drain

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()


def _has_request(first_bytes: bytes) -> bool:
    """Whether an HTTP/2 connection's first bytes have a HEADERS frame, or are too many to be only its settings."""
    offset = len(frames.PREFACE)
    while offset + 4 <= len(first_bytes):
        if first_bytes[offset + 3] == frames.HEADERS or len(first_bytes) > frames.DEFAULT_FRAME_SIZE:
            return True
        offset += frames.HEADER_SIZE + int.from_bytes(first_bytes[offset : offset + 3])
    return False
