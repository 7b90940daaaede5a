"""The asyncio server: one listener's connections, plain or TLS, gRPC and HTTP/1.1 on one port.

    server = Server(unary={"/package.Service/Method": handler}, streams={}, limits=ServerLimits())
    acceptor = Acceptor(sock, log, plain=server.protocol_factory)

Handlers are called inside `data_received`; their responses go out in one write per connection at its end, or by
`flush` when they respond later.
"""

import asyncio
import os
import random
import ssl
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from math import ceil
from typing import Any, cast
from weakref import WeakSet

from kvorum.base.net import ping
from kvorum.base.net.listeners import format_socket_address
from kvorum.base.protocol.identities import BACKDATE_S, read_marks
from kvorum.base.wire.admission.accounts import UNCHARGED
from kvorum.base.wire.admission.output import Backlog
from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.admission.shedding import BACKLOG_READ_BYTES
from kvorum.base.wire.grpc.server_connection import ServerConnection
from kvorum.base.wire.grpc.tenant_input import STEP_BYTES, InputShare, TenantInput
from kvorum.base.wire.http1.connection import Http1Connection, Http1Handler
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.exchange import Http2Exchange, Http2Handler
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.peer import ClientsByIssuer, ExpiringClients, Peer, Session
from kvorum.base.wire.routes import RequestContext, Route, ServerShared, StreamOpen, UnaryHandler
from kvorum.base.wire.tls import guard
from kvorum.base.wire.tls.contexts import issuers_of
from kvorum.base.wire.transport.linger import Linger, has_unread_input, kernel_output_bytes
from kvorum.base.wire.transport.socket_transport import MAX_SEND_BUFFER_BYTES, SocketTransport
from kvorum.base.wire.transport.sockets import set_tcp_options
from kvorum.errors import Code, Status

CLOSED_FOR_VIOLATION = "closed a connection that violated HTTP/2 or a transport limit"

TOO_MANY_CONNECTIONS = "the tenant has too many connections"

MAX_PING_CONNECTIONS = 10_000
"""They need no certificate, so they also get at most a quarter of the descriptors. Beyond the limit, gateways probe
with new connections."""

MAX_PAUSE_S = 4.0
"""How long a connection is not read while its calls wait for memory. A gRPC client with keepalive gives up after
6 s or more of a closed TCP window."""

DENIED_S = 5.0
"""How long a denied connection stays open, so that a client that retries needs no handshake for each attempt."""

_OWN_ORGANIZATION = (("organizationName", "kvorum"),)
_TICK_S = 1.0
_FIRST_REQUEST_S = 0.2  # an HTTP client sends its request right behind the preface
_DISMISS_AFTER_S = 1.5  # it paces a client that reconnects without a backoff
_TIMER_RESOLUTION_S = 0.001  # uvloop's timers may fire this much early
_LINGER_S = 2.0  # for the peer to read the final frames before the socket closes
_DRAINED_LINGER_S = 30.0  # the last responses of a drained connection may still be on their way to a slow client
_GOAWAY_ACK_S = 0.5  # longer than a round trip; only clients that do not read take all of it
_GOAWAY_POLL_S = 0.005
_RETIRE_POLL_S = 0.02
_AGE_JITTER = 0.1  # as in gRPC's MAX_CONNECTION_AGE
_WRITE_HIGH = 256 * 1024
_WRITE_LOW = 64 * 1024
_LARGE_PIECE_BYTES = 4096  # output whose pieces average more is not joined: they may be views of a shared body
_RESPONSE_HEADER_BYTES = 128  # headers and errors bypass flow control, so they accumulate while a client is paused


class Server:
    """Serves gRPC (and HTTP/1.1, when given a handler) on the listeners its `protocol_factory` is given to."""

    def __init__(
        self,
        *,
        unary: Mapping[str, UnaryHandler],
        streams: Mapping[str, StreamOpen],
        limits: ServerLimits | None = None,
        http1: Http1Handler | None = None,
        http2: Http2Handler | None = None,
        request_context: RequestContext | None = None,
        on_violation: Callable[[str, str], object] = lambda _peer, _text: None,
        is_ready: Callable[[], bool] = lambda: True,
        pool: MemoryPool | None = None,
    ) -> None:
        """Paths are `/package.Service/Method`. Without `http1` a connection that is not HTTP/2 is closed; without
        `http2` a request on HTTP/2 that is not gRPC is rejected. `on_violation` gets the peer and the reason when a
        connection is closed for a protocol error or an exceeded limit. `is_ready` decides the response to a ping.
        Without `pool`, only the limits of each connection apply."""
        self.is_ready = is_ready
        self.is_shedding = False
        """Whether new gRPC connections are rejected; see `shed`."""
        self.resets_backoff = False
        """Whether they are rejected by a completed handshake and a GOAWAY, which gRPC counts as a success."""
        self.ping_connections: set[ServedProtocol] = set()
        self.diverts_gateways = False
        self.on_violation = on_violation
        self.denial_of: Callable[[Peer], Status | None] = lambda _peer: None
        """Why a connection is no longer served. Call `check_clients` when its result may have changed."""
        self.on_denied: Callable[[Peer, Status], None] = lambda _peer, _status: None
        self.http1 = http1
        self.tenant_input: TenantInput | None = None
        """Set it to share the time for HTTP/2 input among tenants."""
        self.limits = limits if limits is not None else ServerLimits()
        self._loop = asyncio.get_running_loop()
        pool = pool or MemoryPool(self._loop.call_later, self._loop.time, is_limited=False)
        self._shared = ServerShared(dict(unary), dict(streams), self.limits, pool, http2, request_context)
        self._dirty: list[GrpcProtocol] = []
        self._flush_scheduled = False
        self._protocols: set[ServedProtocol] = set()
        self._clients: dict[Session, ClientProtocol] = {}
        self._disconnected: WeakSet[Peer] = WeakSet()
        """The clients of closed connections, for as long as a pending call refers to them."""
        self.expiring_clients = ExpiringClients()
        self.clients_by_issuer = ClientsByIssuer()
        self._ticking: set[ServedProtocol] = set()
        self._parked: dict[int, set[GrpcProtocol]] = {}
        """Quiet connections by the second of their next tick. The others are ticked each second."""
        self._tick_timer: asyncio.TimerHandle | None = None
        self._deadline_timer: asyncio.TimerHandle | None = None
        self._deadline_at = float("inf")
        self._stopping = False
        self._all_closed: asyncio.Future[None] | None = None
        self.connections_accepted = 0
        self.connections_rejected = 0
        self.bytes_received = 0

    # Metrics.

    @property
    def routes(self) -> Mapping[str, Route]:
        return self._shared.routes

    @property
    def bytes_sent(self) -> int:
        return self._shared.sent_bytes

    @property
    def connections_open(self) -> int:
        return len(self._protocols) - len(self.ping_connections)

    @property
    def clients(self) -> list["ClientProtocol"]:
        return list(self._clients.values())

    def check_clients(self, sessions: Iterable[Session] | None = None) -> None:
        """Checks these connections, or all. A denied or unserved one is closed after a grace period, since only a new
        connection can bring a renewed certificate."""
        if sessions is None:
            # A write that waits in a queue outlasts its connection, and must not be sent after a denial either.
            for peer in list(self._disconnected):
                if peer.session.denial is None and (status := self.denial_of(peer)) is not None:
                    self.on_denied(peer, status)
                    peer.session.denial = status
        for session in list(self._clients if sessions is None else sessions):
            if session.denial is None and (protocol := self._clients.get(session)) is not None:
                if (status := self.denial_of(protocol.peer)) is not None:
                    self.on_denied(protocol.peer, status)
                    protocol.deny(status)
                elif session.denied_authorities:
                    if (last := [*session.denied_authorities.values()][-1]).code != Code.UNAVAILABLE:
                        self.on_denied(protocol.peer, last)
                    (protocol.connection if isinstance(protocol, GrpcProtocol) else protocol).cancel_denied_streams()
                if status is not None or session.denied_authorities or session.is_unserved:
                    self._loop.call_later(DENIED_S, self._retire, session)

    def _retire(self, session: Session) -> None:
        if session in self._clients and (session.denial or session.denied_authorities or session.is_unserved):
            self._clients[session].retire()

    # Output.

    def protocol_factory(self) -> asyncio.Protocol:
        """For an `Acceptor`, or for `loop.create_server`."""
        return AcceptedProtocol(self)

    def ping_protocol_factory(self) -> asyncio.Protocol:
        """For the plaintext connections of a TLS port, which are served only a gateway's pings."""
        return AcceptedProtocol(self, serves_only_pings=True)

    def defer_flush(self) -> None:
        """Optional, before responses that `flush` follows immediately: no other flush is scheduled for them."""
        self._flush_scheduled = True

    def flush(self) -> None:
        self._flush_scheduled = False
        self._shared.flush_count += 1
        dirty = self._dirty
        if dirty:
            self._dirty = []
            for protocol in dirty:
                protocol.write()

    # Shutdown.

    def shed(self) -> None:
        """Closes the clients' connections, and rejects new gRPC connections until `is_shedding` is cleared. HTTP
        requests are still served, so that health checks and metrics show the reason."""
        self.is_shedding = True
        for protocol in self.clients:
            protocol.abort()

    def divert_gateways(self) -> None:
        """Makes gateways send new clients to another server if they have one. They leave the connected ones here."""
        self.diverts_gateways = True

    async def retire_all(self, period_s: float) -> None:
        """Retires the clients' present connections one by one, evenly over the period. Returns at its end, or when no
        client is connected. Close the listeners or call `divert_gateways` first."""
        waiting = list(self._protocols - self.ping_connections)
        count, started_at = len(waiting), time.monotonic()
        while self.connections_open and (elapsed_s := time.monotonic() - started_at) < period_s:
            while waiting and count - len(waiting) <= count * elapsed_s / period_s:
                if (protocol := waiting.pop()) in self._protocols:
                    protocol.retire()
            await asyncio.sleep(_RETIRE_POLL_S)

    async def stop_accepting(self) -> None:
        """Send GOAWAY, and return when no connection accepts new calls. Close the listeners first.

        Close long-lived streams only afterwards: otherwise their clients reopen them on the same connection.
        """
        self._drain()
        deadline_at = self._loop.time() + _GOAWAY_ACK_S
        accepting = [protocol.connection for protocol in self._grpc_protocols()]
        while accepting and self._loop.time() < deadline_at:
            await asyncio.sleep(_GOAWAY_POLL_S)
            accepting = [connection for connection in accepting if connection.accepts_calls]
        for connection in accepting:
            connection.finish_drain(time.monotonic())

    def _drain(self) -> None:
        if not self._stopping:
            self._stopping = True
            for protocol in list(self._protocols):
                protocol.drain()

    async def shutdown(self, grace_s: float) -> None:
        """Send GOAWAY, wait up to `grace_s` for open calls, then close all connections. Close the listeners first."""
        self._drain()
        if self._protocols:
            self._all_closed = self._loop.create_future()
            await asyncio.wait([self._all_closed], timeout=grace_s)
        for protocol in list(self._protocols):
            protocol.abort()
        if self._protocols:
            if self._all_closed is None or self._all_closed.done():
                self._all_closed = self._loop.create_future()
            await self._all_closed
        for timer in (self._tick_timer, self._deadline_timer):
            if timer is not None:
                timer.cancel()

    # For the protocols.

    @property
    def shared(self) -> ServerShared:
        return self._shared

    def add(self, protocol: "ServedProtocol") -> bool:
        """Registers a connection; False at the connection limit."""
        limit = self.limits.connections
        if self._stopping or (limit is not None and len(self._protocols) >= limit):
            self.connections_rejected += 1
            return False
        self.connections_accepted += 1
        self._protocols.add(protocol)
        self._ticking.add(protocol)
        if self._tick_timer is None:
            self._tick_timer = self._loop.call_later(_TICK_S, self._tick)
        return True

    def replace(self, old: "AcceptedProtocol", new: "ClientProtocol") -> None:
        self._clients[new.peer.session] = new
        self.expiring_clients.add(new.peer)
        self.clients_by_issuer.add(new.peer)
        self._protocols.discard(old)
        self._protocols.add(new)
        self._ticking.discard(old)
        self._ticking.add(new)

    def remove(self, protocol: "ServedProtocol") -> None:
        if isinstance(protocol, GrpcProtocol):
            self.unpark(protocol)
        if not isinstance(protocol, AcceptedProtocol):
            self._clients.pop(protocol.peer.session, None)
            self._disconnected.add(protocol.peer)
            self.expiring_clients.remove(protocol.peer)
            self.clients_by_issuer.remove(protocol.peer)
        self._protocols.discard(protocol)
        self._ticking.discard(protocol)
        self.ping_connections.discard(protocol)
        if not self._protocols and self._all_closed is not None and not self._all_closed.done():
            self._all_closed.set_result(None)

    def park(self, protocol: "GrpcProtocol", until: float) -> None:
        protocol.parked_until = ceil(until)
        self._ticking.remove(protocol)
        self._parked.setdefault(protocol.parked_until, set()).add(protocol)

    def unpark(self, protocol: "GrpcProtocol") -> None:
        if protocol.parked_until:
            self._parked[protocol.parked_until].remove(protocol)
            protocol.parked_until = 0
            self._ticking.add(protocol)

    def wake(self, protocol: "GrpcProtocol", connection: ServerConnection) -> None:
        self._dirty.append(protocol)
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self.flush)

    def schedule_deadline_timer(self) -> None:
        at = self._shared.deadlines.next_at()
        if at is not None and at < self._deadline_at:
            if self._deadline_timer is not None:
                self._deadline_timer.cancel()
            self._deadline_at = at
            self._deadline_timer = self._loop.call_at(at + _TIMER_RESOLUTION_S, self._expire)

    def _expire(self) -> None:
        self._deadline_timer = None
        self._deadline_at = float("inf")
        for call, connection in self._shared.deadlines.expire(time.monotonic()):
            connection.expire(call)
        self.flush()
        self.schedule_deadline_timer()

    def _tick(self) -> None:
        self._tick_timer = None
        now = time.monotonic()
        for second in [second for second in self._parked if second <= now]:
            for parked in list(self._parked[second]):
                self.unpark(parked)
            del self._parked[second]
        for protocol in list(self._ticking):
            protocol.tick(now)
        if self._protocols:
            self._tick_timer = self._loop.call_later(_TICK_S, self._tick)

    def _grpc_protocols(self) -> list["GrpcProtocol"]:
        return [protocol for protocol in self._protocols if isinstance(protocol, GrpcProtocol)]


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
        set_tcp_options(transport, min(self._server.limits.unsent_bytes, _send_buffer_bytes(transport)))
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
                # A gRPC client waits for the server's SETTINGS. Without them it backs off, and uses other endpoints.
                rejection = (
                    (_DISMISS_AFTER_S, self._dismiss) if server.resets_backoff else (_FIRST_REQUEST_S, self.abort)
                )
                self._rejection = self._rejection or asyncio.get_running_loop().call_later(*rejection)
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
            )
        else:
            transport.abort()
            return
        server.replace(self, protocol)
        transport.set_protocol(protocol)
        server.check_clients((protocol.peer.session,))
        protocol.data_received(first_bytes)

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
        self._serves_only_pings, self._first_bytes = True, b""
        self._accepted_at = time.monotonic()  # the next ping is due within the preface timeout
        transport.write(ping.NOT_READY if not server.is_ready() else ping.FULL if is_full else ping.READY)

    def _dismiss(self) -> None:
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


class GrpcProtocol(asyncio.Protocol):
    __slots__ = (
        "_close_by",
        "_has_unread_input",
        "_input_share",
        "_linger",
        "_paused_at",
        "_paused_reading",
        "_server",
        "_time",
        "_transport",
        "connection",
        "parked_until",
    )

    def __init__(self, server: Server, transport: asyncio.Transport, accepted_at: float) -> None:
        self._server = server
        self._transport = transport
        self._time = time.monotonic
        self._paused_reading = False
        self._paused_at: float | None = None
        """Since when the socket is not read, because its requests wait for memory."""
        self._input_share: InputShare | None = None
        self._has_unread_input = False
        """Input waits for its tenant's turn, and the socket is not read meanwhile."""
        self._close_by: float | None = None
        self._linger: Linger | None = None
        self.parked_until = 0
        """The second of the next tick, or 0 if it is ticked each second."""
        high_bytes = min(_WRITE_HIGH, _send_buffer_bytes(transport))
        transport.set_write_buffer_limits(high=high_bytes, low=high_bytes // 4)
        self.connection = ServerConnection(
            server.shared, partial(server.wake, self), accepted_at, peer_of(transport, is_grpc=True)
        )
        if isinstance(transport, SocketTransport):
            self.connection.transport = transport
        if server.limits.max_age_s is not None:
            jitter = random.uniform(1 - _AGE_JITTER, 1 + _AGE_JITTER)
            self.connection.keepalive.retire_at = accepted_at + server.limits.max_age_s * jitter
        if transport.get_extra_info("ssl_object") is not None:
            self.connection.out.append(self.connection.windows.grow())  # G14

    def data_received(self, data: bytes) -> None:
        server = self._server
        if self.connection.gate.input is not None:
            has_backlog = len(data) >= BACKLOG_READ_BYTES and has_unread_input(self._transport)
            self.connection.on_socket_read(has_backlog, self._time())
        tenants = server.tenant_input
        if tenants is None or (share := self._find_input_share(tenants)) is None or not tenants.has_tenants:
            self._receive(data)
        elif len(data) <= STEP_BYTES and not share.time.must_wait:
            started = self._time()
            self._receive(data)
            share.time.charge(started)
        else:
            self._has_unread_input = True
            share.time.call(partial(self._receive_step, share, data, 0))
            if self._has_unread_input:
                self._transport.pause_reading()

    def _find_input_share(self, tenants: TenantInput) -> InputShare | None:
        tenant, share = tenants.tenant_of(self.connection), self._input_share
        if tenant != (None if share is None else share.tenant):
            if share is not None:
                tenants.leave(share)
            share = self._input_share = None if tenant is None else tenants.join(tenant)
            self.connection.time_share = None if share is None else share.time
            self.connection.gate.account.move_to(tenant or "")
            if tenant is not None and share is None:
                self.connection.reject(TOO_MANY_CONNECTIONS)
        return share

    def _receive_step(self, share: InputShare, data: bytes, offset: int) -> None:
        if self._transport.is_closing():
            return
        end = offset + self.connection.missing_frame_bytes + STEP_BYTES
        self._receive(data[offset:end])
        if end < len(data):
            share.time.call(partial(self._receive_step, share, data, end))  # behind the tenant's other connections
        else:
            self._has_unread_input = False
            self._resume_reading()

    def _resume_reading(self) -> None:
        if not (self._paused_reading or self._has_unread_input) and self._paused_at is None:
            self._transport.resume_reading()

    def _end_pause(self) -> None:
        self._paused_at = None
        self._resume_reading()

    def _receive(self, data: bytes) -> None:
        server = self._server
        connection = self.connection
        ledger = connection.gate.account.ledger
        server.bytes_received += len(data)
        last_stream_id = connection.last_stream_id
        connection.receive(data, self._time())
        if self.parked_until and connection.last_stream_id != last_stream_id:
            server.unpark(self)
        if (
            connection.out
            or connection.ready_streams
            or connection.closed
            or connection.keepalive.final_stream_id is not None
        ):
            self.write()
        else:  # most responses are sent later
            connection.dirty = False
        if ledger.used_bytes >= ledger.short_bytes and self._paused_at is None and connection.must_pause:
            self._paused_at = self._time()
            connection.on_socket_read(False, self._paused_at)  # a pause does not show that the server is too slow
            self._transport.pause_reading()
            server.unpark(self)
        if connection.shared.deadlines.has_earlier_slot:
            server.schedule_deadline_timer()

    def pause_writing(self) -> None:
        self.connection.set_congested(True)

    def resume_writing(self) -> None:
        if self._paused_reading:
            self._paused_reading = False
            self._resume_reading()
        self.connection.set_congested(False)
        self.write()

    def connection_lost(self, exc: Exception | None) -> None:
        self._server.remove(self)
        if self._input_share is not None and self._server.tenant_input is not None:
            self._server.tenant_input.leave(self._input_share)
        self.connection.on_connection_lost("connection lost" if exc is None else str(exc))
        self._server.flush()

    def write(self) -> None:
        connection = self.connection
        transport = self._transport
        if self._close_by is not None or transport.is_closing():
            connection.out.clear()
            connection.dirty = False
            return
        pieces = connection.take_pieces()
        if pieces:
            size_bytes = sum(map(len, pieces))
            connection.shared.sent_bytes += size_bytes
            if size_bytes > _WRITE_LOW and size_bytes > _LARGE_PIECE_BYTES * len(pieces):
                transport.writelines(pieces)
            else:
                transport.write(b"".join(pieces))
            if connection.congested:
                self._check_backlog()
        if connection.queued_bytes:
            connection.shared.pool.output.track(self, connection.queued_bytes)
        if self._paused_at is not None and not connection.must_pause:
            self._end_pause()
        if connection.ready_streams and connection.has_more_output:
            asyncio.get_running_loop().call_soon(self._continue_writing)
        elif connection.closed or (connection.keepalive.final_stream_id is not None and connection.drained):
            self._close_with_linger()

    def tick(self, now: float) -> None:
        if self._close_by is not None:
            if now > self._close_by and (self._linger is None or self._linger.is_over(self._transport, now)):
                self._transport.abort()
            return
        self.connection.tick(now)
        if self._paused_at is not None:
            if now >= self._paused_at + MAX_PAUSE_S - _TICK_S:
                self._end_pause()
                self.connection.send_control(frames.settings({}))  # its keepalive ping may be behind the unread data
        elif (quiet_until := self.connection.quiet_until(now)) > now + _TICK_S:
            self._server.park(self, quiet_until)
        self.write()

    def drain(self) -> None:
        self._server.unpark(self)
        self.connection.drain(self._time())
        self.write()

    def retire(self) -> None:
        self.connection.keepalive.retire_at = min(self.connection.keepalive.retire_at, self._time())
        self.drain()

    def abort(self) -> None:
        self._transport.abort()

    def deny(self, status: Status) -> None:
        """A proxy would pass the error on to its clients. It loses its connection instead, so that it connects again
        with a renewed certificate, or else its clients fail over."""
        self._server.unpark(self)
        if self.peer.proxy_name:
            self.peer.session.denial = status
            self.connection.reject(status.message)
        else:
            self.connection.deny(status)
        self.write()

    # For the list of clients.

    @property
    def peer(self) -> Peer:
        return self.connection.peer

    @property
    def calls(self) -> int:
        return (self.connection.last_stream_id + 1) // 2

    @property
    def transport(self) -> asyncio.Transport:
        return self._transport

    @property
    def unsent_bytes(self) -> int:
        return self.connection.queued_bytes

    def backlogs(self) -> Iterator[Backlog]:
        connection = self.connection
        if not connection.queued_bytes:
            return
        kernel_bytes = kernel_output_bytes(self._transport)
        received_bytes = connection.sent_data_bytes - self._transport.get_write_buffer_size() - (kernel_bytes or 0)
        for stream in connection.streams.values():
            if stream.queue is not None:
                # A stream that has a window only waits for its turn, as long as the connection moves.
                sent_bytes = stream.dequeued_bytes + (received_bytes if stream.send_window > 0 else 0)
                drop, is_coarse = partial(self._drop_response, stream), kernel_bytes is None and stream.send_window > 0
                yield Backlog(stream, stream.account, sent_bytes, stream.queue, drop, is_coarse=is_coarse)

    def _drop_response(self, stream: Any) -> None:
        error = reject(Reason.STALLED_RESPONSE)
        if isinstance(stream, Http2Exchange):
            stream.drop_response()
        else:
            self.connection.abort_response(stream, *error)

    def _continue_writing(self) -> None:
        if not self._transport.is_closing():
            self.connection.refill_output()
            self.write()

    def _check_backlog(self) -> None:
        limits = self._server.limits
        calls = min(self.connection.last_stream_id // 2, limits.streams_hard_limit)
        control_bytes = limits.control_backlog_bytes + calls * _RESPONSE_HEADER_BYTES
        if self._transport.get_write_buffer_size() > _WRITE_HIGH + limits.turn_bytes + control_bytes:
            self._server.on_violation(self.connection.peer.address, "too many unread control frames")
            self._transport.abort()
        elif not (self._paused_reading or self.connection.is_relay) and (
            self.connection.backlog_bytes > limits.queued_bytes // 2
        ):
            self._paused_reading = True
            self._transport.pause_reading()

    def _close_with_linger(self) -> None:
        """Half-closes the connection, and lingers so that the peer can read the reason."""
        if self._close_by is None:
            self._close_by = self._time() + (_LINGER_S if self.connection.closed else _DRAINED_LINGER_S)
            self._linger = None if self.connection.closed else Linger()
            self._server.unpark(self)
            violation = self.connection.violation
            if violation is not None and violation.code != frames.ErrorCode.NO_ERROR:
                self._server.on_violation(self.connection.peer.address, violation.text)
            self.connection.on_connection_lost("connection closed")
            if self._transport.can_write_eof() and not self.connection.is_idle_since_goaway:
                self._transport.write_eof()
            else:  # there is nothing to lose
                self._transport.close()


ClientProtocol = GrpcProtocol | Http1Connection
ServedProtocol = AcceptedProtocol | ClientProtocol


def _has_request(first_bytes: bytes) -> bool:
    """Whether an HTTP/2 connection's first bytes have a HEADERS frame, or are too many to be only its settings."""
    offset = len(frames.PREFACE)
    while offset + 4 <= len(first_bytes):
        if first_bytes[offset + 3] == frames.HEADERS or len(first_bytes) > frames.DEFAULT_FRAME_SIZE:
            return True
        offset += frames.HEADER_SIZE + int.from_bytes(first_bytes[offset : offset + 3])
    return False


def _send_buffer_bytes(transport: asyncio.BaseTransport) -> int:
    return int(transport.get_extra_info("send_buffer_bytes") or MAX_SEND_BUFFER_BYTES)


def peer_of(transport: asyncio.BaseTransport, *, is_grpc: bool = False) -> Peer:
    address = format_socket_address(transport.get_extra_info("peername"))
    session = Session(transport.get_extra_info("account") or UNCHARGED.ledger.new_account())
    tls: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
    if tls is None or not (der := tls.getpeercert(binary_form=True)):
        return Peer(address, session=session)
    fields: guard.Certificate = tls.getpeercert() or {}
    proxy_name, tenant = read_marks(guard.alternative_names(fields, "URI"))
    is_backdated = _OWN_ORGANIZATION in fields.get("subject", ()) and _OWN_ORGANIZATION in fields.get("issuer", ())
    start_s, end_s = (guard.unix_time(fields["notBefore"]), guard.unix_time(fields["notAfter"])) if fields else (0, 0)
    return Peer(
        address,
        guard.common_name(fields),
        guard.certificate_digest(der),
        is_grpc=is_grpc,
        is_from_agent_ca=getattr(tls, "is_from_agent_ca", False),
        expires_s=end_s,
        lifetime_s=end_s - start_s - is_backdated * BACKDATE_S,
        issuers=issuers_of(tls, der),
        proxy_name=proxy_name,
        tenant=tenant,
        session=session,
    )
