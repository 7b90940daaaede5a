"""The asyncio server: one listener's connections, plain or TLS, gRPC and HTTP/1.1 on one port.

    server = Server(unary={"/package.Service/Method": handler}, streams={}, limits=ServerLimits())
    acceptor = Acceptor(sock, log, plain=server.protocol_factory)

Handlers are called inside `data_received`; their responses go out in one write per connection at its end, or by
`flush` when they respond later.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping
from math import ceil
from weakref import WeakSet, proxy

from kvorum.base.wire.accepted_protocol import AcceptedProtocol
from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.grpc.server_connection import ServerConnection
from kvorum.base.wire.grpc.server_protocol import TICK_S, GrpcProtocol
from kvorum.base.wire.grpc.stepped_writes import STEP_CONNECTIONS, write_in_steps
from kvorum.base.wire.grpc.tenant_input import TenantInput
from kvorum.base.wire.http1.connection import Http1Connection, Http1Handler
from kvorum.base.wire.http2.exchange import Http2Handler
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.peer import ClientsByIssuer, ExpiringClients, Peer, Session
from kvorum.base.wire.routes import RequestContext, Route, ServerShared, StreamOpen, UnaryHandler
from kvorum.errors import Code, Status

CLOSED_FOR_VIOLATION = "closed a connection that violated HTTP/2 or a transport limit"

DENIED_S = 5.0
"""How long a denied connection stays open, so that a client that retries needs no handshake for each attempt."""

_TIMER_RESOLUTION_S = 0.001  # uvloop's timers may fire this much early
_GOAWAY_ACK_S = 0.5  # longer than a round trip; only clients that do not read take all of it
_GOAWAY_POLL_S = 0.005
_RETIRE_POLL_S = 0.02

ClientProtocol = GrpcProtocol | Http1Connection
ServedProtocol = AcceptedProtocol | ClientProtocol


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
        """Set it to share the time for input among tenants."""
        self.limits = limits if limits is not None else ServerLimits()
        self._loop = asyncio.get_running_loop()
        pool = pool or MemoryPool(self._loop.call_later, self._loop.time, is_limited=False)
        self._shared = ServerShared(dict(unary), dict(streams), self.limits, pool, http2, request_context)
        weak_self = proxy(self)  # a strong reference would be a cycle
        self._shared.has_tenants = lambda: weak_self.has_tenants
        self._dirty: list[GrpcProtocol] = []
        self._flush_scheduled = False
        self._protocols: set[ServedProtocol] = set()
        self._clients: dict[Session, ClientProtocol] = {}
        self._disconnected: WeakSet[Peer] = WeakSet()
        """The clients of closed connections, for as long as a pending call refers to them."""
        self.expiring_clients = ExpiringClients()
        self.clients_by_issuer = ClientsByIssuer()
        self._ticking: set[ServedProtocol] = set()
        self._quiet: dict[int, set[GrpcProtocol]] = {}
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
    def clients(self) -> list[ClientProtocol]:
        return list(self._clients.values())

    def check_clients(self, sessions: Iterable[Session] | None = None) -> None:
        """Checks these connections, or all. A denied or unserved one is closed after a grace period, since only a new
        connection can bring a renewed certificate."""
        if sessions is None:
            self._check_disconnected()
        for session in list(self._clients if sessions is None else sessions):
            if session.denial is None and (protocol := self._clients.get(session)) is not None:
                self._check_client(session, protocol)

    def _check_disconnected(self) -> None:
        """Records the denials of clients that have disconnected. A write that waits in a queue outlasts its connection,
        and must not be sent after a denial either."""
        for peer in list(self._disconnected):
            if peer.session.denial is None and (status := self.denial_of(peer)) is not None:
                self.on_denied(peer, status)
                peer.session.denial = status

    def _check_client(self, session: Session, protocol: ClientProtocol) -> None:
        status = self.denial_of(protocol.peer)
        if status is not None:
            self.on_denied(protocol.peer, status)
            protocol.deny(status)
        elif session.denied_authorities:
            last = [*session.denied_authorities.values()][-1]
            if last.code != Code.UNAVAILABLE:
                self.on_denied(protocol.peer, last)
            connection = protocol.connection if isinstance(protocol, GrpcProtocol) else protocol
            connection.cancel_denied_streams()
        if status is not None or session.denied_authorities or session.is_unserved:
            self._loop.call_later(DENIED_S, self._retire, session)

    def _retire(self, session: Session) -> None:
        if session in self._clients and (session.denial or session.denied_authorities or session.is_unserved):
            self._clients[session].retire()

    # Output.

    def protocol_factory(self) -> asyncio.Protocol:
        """Returns the protocol of a new connection, for an `Acceptor` or for `loop.create_server`."""
        return AcceptedProtocol(self)

    def ping_protocol_factory(self) -> asyncio.Protocol:
        """Returns the protocol of a plaintext connection to a TLS port, which serves only a gateway's pings."""
        return AcceptedProtocol(self, serves_only_pings=True)

    @property
    def has_tenants(self) -> bool:
        """Whether connections must share the time for their output."""
        return self.tenant_input is not None and self.tenant_input.has_tenants

    def defer_flush(self) -> None:
        """Keeps the next responses from scheduling a flush. The caller must call `flush` right after them."""
        self._flush_scheduled = True

    def flush(self) -> None:
        self._flush_scheduled = False
        self._shared.flush_count += 1
        dirty = self._dirty
        if dirty:
            self._dirty = []
            if len(dirty) > STEP_CONNECTIONS and self.has_tenants:
                write_in_steps(dirty, self._shared.pool.output)
            else:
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
        count = len(waiting)
        started_at = time.monotonic()
        while self.connections_open and (elapsed_s := time.monotonic() - started_at) < period_s:
            while waiting and count - len(waiting) <= count * elapsed_s / period_s:
                if (protocol := waiting.pop()) in self._protocols:
                    protocol.retire()
            await asyncio.sleep(_RETIRE_POLL_S)

    async def stop_accepting(self) -> None:
        """Sends GOAWAY, and returns when no connection accepts new calls. Close the listeners first.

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
        """Sends GOAWAY, waits up to `grace_s` for open calls, and closes all connections. Close the listeners first."""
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

    def add(self, protocol: ServedProtocol) -> bool:
        """Registers a connection; False at the connection limit."""
        limit = self.limits.connections
        if self._stopping or (limit is not None and len(self._protocols) >= limit):
            self.connections_rejected += 1
            return False
        self.connections_accepted += 1
        self._protocols.add(protocol)
        self._ticking.add(protocol)
        if self._tick_timer is None:
            self._tick_timer = self._loop.call_later(TICK_S, self._tick)
        return True

    def replace(self, old: AcceptedProtocol, new: ClientProtocol) -> None:
        self._clients[new.peer.session] = new
        self.expiring_clients.add(new.peer)
        self.clients_by_issuer.add(new.peer)
        self._protocols.discard(old)
        self._protocols.add(new)
        self._ticking.discard(old)
        self._ticking.add(new)

    def remove(self, protocol: ServedProtocol) -> None:
        if isinstance(protocol, GrpcProtocol):
            self.resume_ticks(protocol)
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

    def suspend_ticks(self, protocol: GrpcProtocol, until: float) -> None:
        """Suspends the ticks of a quiet connection until this time."""
        protocol.quiet_until_s = ceil(until)
        self._ticking.remove(protocol)
        self._quiet.setdefault(protocol.quiet_until_s, set()).add(protocol)

    def resume_ticks(self, protocol: GrpcProtocol) -> None:
        """Ticks the connection each second again."""
        if protocol.quiet_until_s:
            self._quiet[protocol.quiet_until_s].remove(protocol)
            protocol.quiet_until_s = 0
            self._ticking.add(protocol)

    def wake(self, protocol: GrpcProtocol, connection: ServerConnection) -> None:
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
        for second in [second for second in self._quiet if second <= now]:
            for quiet in list(self._quiet[second]):
                self.resume_ticks(quiet)
            del self._quiet[second]
        for protocol in list(self._ticking):
            protocol.tick(now)
        if self._protocols:
            self._tick_timer = self._loop.call_later(TICK_S, self._tick)

    def _grpc_protocols(self) -> list[GrpcProtocol]:
        return [protocol for protocol in self._protocols if isinstance(protocol, GrpcProtocol)]
