"""The Raft peer transport over gRPC: an outgoing connection to each peer, and a server for incoming ones.

transport = PeerTransport(identity=…, listeners=…, tls=…, members=…, cluster_version=…, logger=…)
await transport.start(handlers)      # inside the running loop
transport.set_members(urls, removed)
transport.send(messages)
await transport.close()
"""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Final, cast

from kvorum.base.net.listeners import BACKLOG, listen_error, strip_ipv4_mapping
from kvorum.base.telemetry.log import Level, Logger
from kvorum.base.wire.accepted_protocol import AcceptedProtocol
from kvorum.base.wire.client import Channel
from kvorum.base.wire.routes import StreamOpen, UnaryHandler
from kvorum.base.wire.server import CLOSED_FOR_VIOLATION, Server
from kvorum.base.wire.tls.contexts import crl_of
from kvorum.base.wire.tls.guard import Certificate
from kvorum.base.wire.transport.acceptor import Acceptor, RejectionLog, Tls
from kvorum.base.wire.transport.connection_info import peer_of
from kvorum.errors import Code
from kvorum.node.cluster_settings import QuotaUse
from kvorum.node.config import PeerTls
from kvorum.node.links.stats import MetricValues
from kvorum.node.processes.child import Listener
from kvorum.node.raft.core import Message
from kvorum.node.raft.peers.channel import peer_channel
from kvorum.node.raft.peers.http_routes import PeerRoutes, RequestHash
from kvorum.node.raft.peers.identity import ADVERTISED_URLS, URLS, URLS_INDEX, PeerIdentity, format_urls
from kvorum.node.raft.peers.incoming import PEER_SERVER_LIMITS, IncomingStreams
from kvorum.node.raft.peers.peer import Peer, PeerState
from kvorum.node.raft.peers.tls import address_mismatch, addresses_of, certificate_of, names_of
from kvorum.node.raft.transport import TransportHandlers
from kvorum.node.tls import reloading_client_context, reloading_server_context
from kvorum.pb.rpc_pb2 import Member
from kvorum.server.http_access import HttpAccess, RebindingGuard

if TYPE_CHECKING:
    from kvorum.node.raft.peers.v2_stats import V2Stats

PROBE_INTERVAL_S: Final = 1.0

CLOCK_DRIFT_S: Final = 1.0
"""Clock drift above this is logged, since leases and certificates depend on clocks."""

LOG_INTERVAL_S: Final = 30.0
"""Minimum interval between identical log messages about one member."""

LOGGED_MAX: Final = 1000


SendSnapshot = Callable[[Message, str], None]


class PeerTransport:
    """The network implementation of `kvorum.node.raft.transport.Transport`."""

    def __init__(
        self,
        *,
        identity: PeerIdentity,
        listeners: Sequence[Listener],
        tls: PeerTls | None,
        members: Callable[[], Sequence[Member]],
        cluster_version: Callable[[], str],
        logger: Logger,
        request_hash: RequestHash | None = None,
        routes: Mapping[str, StreamOpen] | None = None,
        unary_routes: Mapping[str, UnaryHandler] | None = None,
        send_snapshot: SendSnapshot | None = None,
        extra_metrics: Sequence[Callable[[], MetricValues]] = (),
        store_format: Callable[[], int] = lambda: 0,
        quota_use: Callable[[], QuotaUse] = QuotaUse,
        v2_stats: V2Stats | None = None,
        membership_index: Callable[[], int] = lambda: 0,
        advertised_urls: Sequence[str] = (),
        http_access: HttpAccess | None = None,
    ) -> None:
        """Takes ownership of the bound `listeners`. `members`, `cluster_version`, `store_format` and `request_hash`
        back the peer HTTP endpoints. `routes` and `unary_routes` add gRPC methods, `send_snapshot` implements
        `Transport.send_snapshot`, and `extra_metrics` adds metrics. https and unixs URLs require `tls`. On the others,
        `http_access` has the host names that a browser may use."""
        self.identity = identity
        self.loop = asyncio.get_running_loop()
        self.removed: Collection[int] = frozenset()
        self._listeners = list(listeners)
        self._tls = tls
        self._outgoing_tls = reloading_client_context(tls, logger) if tls is not None else None
        self.rejection_log = RejectionLog(logger, "rejected connection on peer endpoint", time.monotonic)
        self._violation_log = RejectionLog(logger, CLOSED_FOR_VIOLATION, time.monotonic)
        self._logger = logger
        self._send_snapshot = send_snapshot
        self._v2_stats = v2_stats
        self._extra_metrics = tuple(extra_metrics)
        self._peers: dict[int, Peer] = {}
        self._unknown_peers: set[int] = set()  # peers with open streams that are not known members yet
        self._members = members
        self.membership_index = membership_index
        self._advertised_urls = format_urls(advertised_urls)
        self._url_indexes: dict[int, int] = {}  # for peers that have sent their own URLs, the log index of those
        self._incoming = IncomingStreams(self)
        self._http_routes = PeerRoutes(
            identity.cluster_id, members, cluster_version, request_hash, store_format, quota_use
        )
        self._plain_http_routes = RebindingGuard(http_access or HttpAccess(), self._http_routes.handle)
        self._routes = dict(routes) if routes is not None else {}
        self._unary_routes = dict(unary_routes or {})
        self._servers: list[tuple[Acceptor, Server]] = []
        self._handlers: TransportHandlers | None = None
        self._unreachable: dict[int, None] = {}
        self._background_tasks: set[asyncio.Task[None]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._next_log_at: dict[tuple[int, str], float] = {}
        self._reported_removed = False
        self._closed = False

    # lifecycle

    async def start(self, handlers: TransportHandlers) -> None:
        """Starts listening and dialing. Raises ListenFailed if another process took the port, and OSError for unusable
        TLS files."""
        assert self._handlers is None
        self._handlers = handlers
        while self._listeners:
            listener = self._listeners.pop(0)
            self._listen(listener)
            self._logger.info("serving peer traffic", address=str(listener.url))
        for peer in self._peers.values():
            peer.connect()
        self._timer = self.loop.call_later(PROBE_INTERVAL_S, self._probe)

    async def close(self) -> None:
        """Closes all connections, which peers notice immediately."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        for peer in self._peers.values():
            peer.close()
        for unopened in self._listeners:
            os.close(unopened.fd)
        for listener, _ in self._servers:
            listener.close()
        self._incoming.close_all()
        await asyncio.gather(*[server.shutdown(0.5) for _, server in self._servers])
        while self._background_tasks:
            await asyncio.wait(self._background_tasks)

    # Transport

    def set_members(self, urls: Mapping[int, Sequence[str]], removed: Collection[int]) -> None:
        self.removed = frozenset(removed)
        assert self.identity.member_id not in urls, "a member is no peer of itself"
        self._unknown_peers -= urls.keys() | self.removed
        for member in [member for member in self._peers if member not in urls and member not in self._unknown_peers]:
            self._close_peer(member)
        for member, member_urls in urls.items():
            existing = self._peers.get(member)
            if existing is None:
                peer = self._peers[member] = Peer(member, member_urls, self)
                if self._handlers is not None and not self._closed:
                    peer.connect()
            elif self._url_indexes.get(member, 0) <= self.membership_index():
                existing.set_urls(member_urls)
        self._incoming.close_removed(self.removed)

    def urls_of(self, member: int) -> Sequence[str]:
        peer = self._peers.get(member)
        return peer.urls if peer is not None else ()

    def send(self, messages: Sequence[Message]) -> None:
        peers = self._peers
        batches_by_member: dict[int, list[Message]] = {}
        for message in messages:
            to = message.to
            batch = batches_by_member.get(to)
            if batch is None:
                batches_by_member[to] = [message]
            else:
                batch.append(message)
        for to, batch in batches_by_member.items():
            peer = peers.get(to)
            if peer is None:
                self.report_unreachable(to)
            elif self._v2_stats is None:
                peer.send(batch)
            else:
                failures = peer.failures
                peer.send(batch)
                self._v2_stats.on_sent(to, batch, dropped=peer.failures > failures)

    def forward(self, member: int, payload: bytes) -> None:
        peer = self._peers.get(member)
        if peer is not None:
            peer.forward(payload)

    def send_snapshot(self, message: Message, path: str) -> None:
        assert self._send_snapshot is not None
        self._send_snapshot(message, path)

    def connected_since(self, member: int) -> float | None:
        peer = self._peers.get(member)
        return peer.connected_since if peer is not None else None

    def metrics(self) -> MetricValues:
        own_id = f"{self.identity.member_id:x}"
        peers = [(f"{member:x}", peer) for member, peer in self._peers.items()]
        counts = [(f"{member:x}", counts) for member, counts in self._incoming.counts.items()]
        values: MetricValues = {}
        for collect in self._extra_metrics:
            values |= collect()
        return values | {
            "etcd_network_known_peers": [
                [[own_id, f"{member:x}"], int(member not in self.removed)]
                for member in sorted({self.identity.member_id, *self._peers, *self.removed})
            ],
            "etcd_network_active_peers": [
                [[own_id, name], int(peer.state is PeerState.CONNECTED)] for name, peer in peers
            ],
            "etcd_network_disconnected_peers_total": [[[own_id, name], peer.disconnects] for name, peer in peers],
            "etcd_network_peer_sent_bytes_total": [[[name], peer.sent_bytes] for name, peer in peers],
            "etcd_network_peer_sent_failures_total": [[[name], peer.failures] for name, peer in peers],
            "etcd_network_peer_received_bytes_total": [[[name], count.bytes] for name, count in counts],
            "etcd_network_peer_received_failures_total": [[[name], count.failures] for name, count in counts],
            "etcd_network_peer_round_trip_time_seconds": [
                [[name], peer.round_trips.snapshot()] for name, peer in peers
            ],
        }

    # PeerContext

    def metadata(self, member: int) -> dict[str, str]:
        identity = self.identity
        urls = [format_urls(known.peerURLs) for known in self._members() if known.ID == identity.member_id]
        index = self.membership_index()
        optional = {
            URLS: "".join(urls),
            URLS_INDEX: f"{index:x}" if index else "",
            ADVERTISED_URLS: self._advertised_urls,
        }
        return identity.metadata(member) | {name: value for name, value in optional.items() if value}

    def dial(self, url: str) -> Channel:
        return peer_channel(url, self._tls, context=self._outgoing_tls)

    def close_channel(self, channel: Channel) -> None:
        self.spawn(channel.close())

    def spawn(self, coroutine: Coroutine[None, None, None]) -> None:
        """Runs a background task that `close` waits for."""
        task = self.loop.create_task(coroutine)
        self._background_tasks.add(task)
        task.add_done_callback(self._background_tasks.discard)

    def report_unreachable(self, member: int) -> None:
        if not self._unreachable:
            self.loop.call_soon(self._flush_unreachable)
        self._unreachable[member] = None

    def on_reported_removed(self, member: int) -> None:
        self._logger.warn("a peer reports that this member was removed from the cluster", remote_peer_id=f"{member:x}")
        if not self._reported_removed and self._handlers is not None:
            self._reported_removed = True
            self.loop.call_soon(self._handlers.on_removed)

    def on_reported_moved(self) -> None:
        if self._handlers is not None:
            self.loop.call_soon(self._handlers.on_moved)

    def log_limited(self, level: Level, member: int, text: str, **fields: object) -> None:
        """`member` is 0 if the message concerns no specific member."""
        now = time.monotonic()
        key = (member, text)
        if now < self._next_log_at.get(key, now):
            return
        if len(self._next_log_at) >= LOGGED_MAX:
            self._next_log_at.clear()
        self._next_log_at[key] = now + LOG_INTERVAL_S
        if member:
            fields = {"remote_peer_id": f"{member:x}", **fields}
        self._logger.log(level, text, **fields)

    def reset_log_limit(self, member: int) -> None:
        for key in [key for key in self._next_log_at if key[0] == member]:
            del self._next_log_at[key]

    # IncomingContext

    def is_known(self, member: int) -> bool:
        return member in self._peers and member not in self._unknown_peers

    def on_stream(self, member: int, urls: tuple[str, ...], index: int) -> None:
        """A member that has missed a change of the leader's URLs needs the new ones to receive that change."""
        peer = self._peers.get(member)
        if peer is not None:
            if urls and index > max(self.membership_index(), self._url_indexes.get(member, 0)):
                self._url_indexes[member] = index
                peer.set_urls(urls)
            peer.reconnect_now()

    def on_unknown_peer(self, member: int, urls: tuple[str, ...]) -> None:
        peer = self._peers.get(member)
        if not urls or self._closed:
            return
        if peer is not None:
            peer.set_urls(urls)
        else:
            self._unknown_peers.add(member)
            peer = self._peers[member] = Peer(member, urls, self)
            peer.connect()

    def on_last_stream_closed(self, member: int) -> None:
        if member in self._unknown_peers:
            self._unknown_peers.discard(member)
            self._close_peer(member)

    def on_messages(self, sender: int, messages: list[Message]) -> None:
        if self._handlers is not None and not self._closed:
            self._handlers.on_messages(sender, messages)
            if self._v2_stats is not None:
                self._v2_stats.received.add(messages)

    def on_forward(self, sender: int, payload: bytes) -> None:
        if self._handlers is not None and not self._closed:
            self._handlers.on_forward(sender, payload)

    # internals

    def _close_peer(self, member: int) -> None:
        self._peers.pop(member).close()
        self._url_indexes.pop(member, None)
        if self._v2_stats is not None:
            self._v2_stats.remove_peer(member)

    def _flush_unreachable(self) -> None:
        members, self._unreachable = self._unreachable, {}
        if self._handlers is not None and not self._closed:
            for member in members:
                self._handlers.on_unreachable(member)

    def _listen(self, listener: Listener) -> None:
        tls = self._tls if listener.is_secure else None
        assert tls is not None or not listener.is_secure, "a secure listener without TLS settings"
        server = Server(
            unary={**self._incoming.unary, **self._unary_routes},
            streams={**self._incoming.streams, **self._routes},
            limits=PEER_SERVER_LIMITS,
            http1=self._http_routes if tls is not None else self._plain_http_routes,
            http2=self._http_routes if tls is not None else None,
            on_violation=self._violation_log.report,
        )
        sock = socket.socket(fileno=listener.fd)
        sock.setblocking(False)
        try:
            sock.listen(BACKLOG)
        except OSError as error:
            sock.close()
            raise listen_error(f"tcp {listener.url.host}", error) from None

        def accept() -> asyncio.Protocol:
            return PeerConnectionProtocol(server, self, tls)

        if tls is None:
            acceptor = Acceptor(sock, self._logger, plain=accept)
        else:
            contexts = reloading_server_context(tls, self._logger)
            acceptor = Acceptor(sock, self._logger, tls=Tls(contexts, accept, self.rejection_log))
        self._servers.append((acceptor, server))

    def _probe(self) -> None:
        self._timer = self.loop.call_later(PROBE_INTERVAL_S, self._probe)
        revoked = self._revoked_serials()
        for peer in self._peers.values():
            if revoked:
                peer.disconnect_if_revoked(revoked)
            peer.probe(self._on_clock)
            is_one_way = peer.state is PeerState.CONNECTED and not self._incoming.has_stream(peer.member)
            if is_one_way and peer.sent_metadata.get(URLS) != self.metadata(peer.member).get(URLS):
                peer.on_lost(Code.UNAVAILABLE, "reconnecting to send this member's new peer URLs")

    def _revoked_serials(self) -> frozenset[int] | None:
        """Returns the current peer CRL, if any. The listener applies it only to the connections that peers open."""
        if self._tls is None or self._outgoing_tls is None or not self._tls.crl_file:
            return None
        context = self._outgoing_tls.contexts.usable()
        return None if context is None else crl_of(context)

    def _on_clock(self, peer: Peer, drift_s: float, round_trip_s: float) -> None:
        if self._v2_stats is not None:
            self._v2_stats.on_round_trip(peer.member, round_trip_s)
        if abs(drift_s) > CLOCK_DRIFT_S + round_trip_s:
            self.log_limited(
                Level.WARN,
                peer.member,
                "clock drift detected between this member and a peer",
                clock_drift=f"{drift_s:.3f}s",
                rtt=f"{round_trip_s:.6f}s",
            )


class PeerConnectionProtocol(AcceptedProtocol):
    """An accepted connection on a peer listener. Its certificate's SANs are checked first."""

    def __init__(self, server: Server, peers: PeerTransport, tls: PeerTls | None) -> None:
        super().__init__(server)
        self._peers = peers
        self._tls = tls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        tls = self._tls
        if tls is None or tls.skip_client_san_verification or not self._added:
            return
        certificate = certificate_of(transport)
        peer = transport.get_extra_info("peername")
        if certificate and isinstance(peer, tuple):
            # DNS lookups run in a thread. Reading pauses meanwhile, and the preface timeout keeps running.
            cast(asyncio.Transport, transport).pause_reading()
            self._peers.spawn(self._check_address(certificate, strip_ipv4_mapping(peer[0])))

    async def _check_address(self, certificate: Certificate, address: str) -> None:
        rejection = await address_mismatch(certificate, address, addresses_of, names_of)
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if rejection is not None:
            self._peers.rejection_log.report(peer_of(transport).address, rejection)
            self.abort()
        else:
            transport.resume_reading()
