"""Finds the clients of one process that match a query, in slices, so that its other calls go on."""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from heapq import heappush, heappushpop
from struct import Struct
from typing import Final, NamedTuple, Protocol

from kvorum.base.protocol.ranges import FROM_KEY
from kvorum.base.telemetry.series import MetricValues
from kvorum.base.wire.grpc.server_protocol import GrpcProtocol
from kvorum.base.wire.peer import Peer, Session
from kvorum.base.wire.server import ClientProtocol, Server
from kvorum.base.wire.transport.linger import has_unread_input, undelivered_bytes
from kvorum.pb.clients_pb2 import ClientInfo, ClientQuery, ProxyReport, ServerProcess, WatchInfo
from kvorum.server.clients.certificates import ClientCertificates
from kvorum.server.clients.merge import MAX_LIMIT, MAX_TEXT_BYTES, printable, rank
from kvorum.server.clients.renewals import Renewals

WINDOW_S: Final = 1.0
"""Rates are measured over this time, and a client has as long to acknowledge a PING."""

MAX_PROBING_S: Final = 0.5
"""A scan sends PINGs for at most this long, so that a process with very many clients still responds in time."""

SLICE_S: Final = 0.002
MAX_SCANS: Final = 4
MAX_DETAILS: Final = 1000
MAX_REPORT_BYTES: Final = 480 << 10
"""A member accepts a message of this size with any --max-request-bytes."""

TOO_MANY_SCANS: Final = f"it runs at most {MAX_SCANS} queries at a time"

_TCP_BYTES: Final = Struct("=120xQQ")
"""tcpi_bytes_acked and tcpi_bytes_received of `struct tcp_info`, which Linux has had since 4.1."""

_PING_BYTES: Final = 17
_TLS_RECORD_BYTES: Final = 29
"""The overhead of a record in TLS 1.2 with AES-GCM. TLS 1.3 has 7 bytes less."""


class Watches(NamedTuple):
    """Identical watches of one connection."""

    session: Session
    keyspace: str
    key: bytes
    range_end: bytes
    number: int
    lag: int


class WatchSource(Protocol):
    def prepare(self) -> Iterator[None]:
        """Runs a second before `watches`, with a step for each unit of work."""

    def watches(self) -> Iterator[Watches]:
        """Yields the clients' watches. The iterator must tolerate changes between its steps."""


@dataclass(slots=True)
class _Holdings:
    """A connection's watches and leases."""

    watches: int = 0
    leases: int = 0
    lag: int = 0
    has_key: bool = False
    matched_leases: tuple[int, ...] = ()
    details: list[Watches] = field(default_factory=list)
    lease_ids: list[int] = field(default_factory=list)


_NOTHING: Final = _Holdings()


class ClientScanner:
    """`servers` and `new_source` give the process's connections and watches."""

    def __init__(self, renewals: Renewals, new_source: Callable[[], WatchSource]) -> None:
        self.servers: Sequence[Server] = ()
        self.tls_context: Callable[[], ssl.SSLContext | None] = lambda: None
        """Returns the context of the servers' next handshake."""
        self._renewals = renewals
        self._new_source = new_source
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, query: ClientQuery, status: ServerProcess, on_done: Callable[[ProxyReport], None]) -> None:
        """Completes `status`, and gives `on_done` a report with it; possibly synchronously."""
        report = ProxyReport(status=status, query_id=query.id)
        report.status.connections = sum(server.connections_open for server in self.servers)
        certificates = ClientCertificates(self.servers, self.tls_context())
        certificates.add_to(report.status)
        if query.servers_only or query.server not in ("", status.name, status.address):
            on_done(report)
        elif len(self._tasks) >= MAX_SCANS:
            report.status.error = TOO_MANY_SCANS
            on_done(report)
        else:
            scan = _Scan(query, report, certificates.has_old_ca)
            task = asyncio.get_running_loop().create_task(self._scan(scan, report, on_done))
            self._tasks.add(task)
            task.add_done_callback(self._on_finished)

    def metrics(self) -> MetricValues:
        return ClientCertificates(self.servers, self.tls_context()).metrics()

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()

    def _on_finished(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            task.result()  # an exception is a defect, which the event loop reports

    async def _scan(self, scan: _Scan, report: ProxyReport, on_done: Callable[[ProxyReport], None]) -> None:
        source = self._new_source()
        await _run(source.prepare())
        await _run(scan.sample(self._clients()))
        await asyncio.sleep(scan.last_probe_at + WINDOW_S - time.monotonic())
        await _run(scan.add_watches(source.watches()))
        await _run(scan.add_leases(self._renewals.current()))
        await _run(scan.select(self._clients()))
        await _run(scan.fill_report())
        on_done(report)

    def _clients(self) -> list[ClientProtocol]:
        return [client for server in self.servers for client in server.clients]


async def _run(steps: Iterable[None]) -> None:
    pause_at = time.monotonic() + SLICE_S
    for _ in steps:
        if time.monotonic() >= pause_at:
            await asyncio.sleep(0)
            pause_at = time.monotonic() + SLICE_S


class _Scan:
    def __init__(self, query: ClientQuery, report: ProxyReport, has_old_ca: Callable[[Peer], bool]) -> None:
        self._has_old_ca = has_old_ca
        self.started_at = self.last_probe_at = time.monotonic()
        self._leases = {query.lease, *query.more_leases}
        self._query, self._report = query, report
        self._samples: dict[Session, tuple[float, int, int]] = {}
        self._holdings: dict[Session, _Holdings] = {}
        self._top: list[tuple[tuple[float, ...], int, Peer, tuple[float, float, int, float | None]]] = []  # a heap

    def sample(self, clients: Iterable[ClientProtocol]) -> Iterator[None]:
        """Takes the first sample of the rates, and probes the clients: first those that the last scan has left out."""
        for client in sorted(clients, key=_probed_at):
            now, size_bytes = time.monotonic(), _transferred_bytes(client)
            if now < self.started_at + MAX_PROBING_S and self._matches_peer(client.peer):
                size_bytes += _probe(client, now)
                self.last_probe_at = now
            self._samples[client.peer.session] = now, client.calls, size_bytes
            yield

    def _unanswered_ping_s(self, client: ClientProtocol) -> float | None:
        if not isinstance(client, GrpcProtocol) or not client.connection.streams:
            return None
        keepalive = client.connection.keepalive
        if not keepalive.is_probe_pending:
            return 0.0 if client.connection.now >= self.started_at and keepalive.probed_at else None
        # The PING of a later scan is not due yet, and an ACK that this server has not read is not the client's fault.
        if keepalive.probed_at > self.last_probe_at or has_unread_input(client.transport):
            return None
        return time.monotonic() - keepalive.probed_at

    def _holdings_of(self, session: Session) -> _Holdings:
        return self._holdings.get(session) or self._holdings.setdefault(session, _Holdings())

    def add_watches(self, all_watches: Iterable[Watches]) -> Iterator[None]:
        query = self._query
        for watches in all_watches:
            held = self._holdings_of(watches.session)
            held.watches += watches.number
            held.lag = max(held.lag, watches.lag)
            if not query.HasField("keyspace") or query.keyspace == watches.keyspace:
                held.has_key = held.has_key or _covers(watches, query.watched_key)
            if query.details and len(held.details) < MAX_DETAILS:
                held.details.append(watches)
            yield

    def add_leases(self, leases: Iterable[tuple[Session, int]]) -> Iterator[None]:
        for session, lease_id in leases:
            held = self._holdings_of(session)
            held.leases += 1
            if lease_id in self._leases:
                held.matched_leases += (lease_id,)
            if self._query.details and len(held.lease_ids) < MAX_DETAILS:
                held.lease_ids.append(lease_id)
            yield

    def select(self, clients: Iterable[ClientProtocol]) -> Iterator[None]:
        limit, order = min(self._query.limit, MAX_LIMIT), self._query.order
        for number, client in enumerate(clients):
            peer = client.peer
            held = self._holdings.get(peer.session, _NOTHING)
            if not client.transport.is_closing() and self._matches(peer, held):
                self._report.status.matches += 1
                sampled_at, calls, size_bytes = self._samples.get(peer.session, (self.started_at, 0, 0))
                elapsed_s = time.monotonic() - sampled_at
                load = (
                    (client.calls - calls) / elapsed_s,
                    max(0, _transferred_bytes(client) - size_bytes) / elapsed_s,
                    client.unsent_bytes + undelivered_bytes(client.transport),
                    self._unanswered_ping_s(client),
                )
                row = (rank(order, *load, held.lag, held.watches, held.leases, peer.expires_s), number, peer, load)
                (heappush if len(self._top) < limit else heappushpop)(self._top, row)
            yield

    def _matches(self, peer: Peer, held: _Holdings) -> bool:
        query = self._query
        if query.lease and not held.matched_leases and self._leases.isdisjoint(peer.session.granted_leases):
            return False
        if query.HasField("watched_key") and not held.has_key:
            return False
        return self._matches_peer(peer)

    def _is_console(self, peer: Peer) -> bool:
        console, is_member = self._query.console, not self._report.status.address
        if is_member and console.caller_address and peer.address == console.caller_address:
            return True
        user_agent = peer.session.user_agent
        return bool(user_agent) and user_agent == console.browser_user_agent and host_of(peer) == console.browser_host

    def _matches_peer(self, peer: Peer) -> bool:
        query = self._query
        if (peer.proxy_name and not query.with_proxies) or (query.HasField("console") and self._is_console(peer)):
            return False
        if query.address and query.address not in (peer.address, host_of(peer)):
            return False
        if query.HasField("keyspace") and query.keyspace != _keyspace_of(peer) and not query.HasField("watched_key"):
            return False
        if query.expires_before_s and not 0 < peer.expires_s < query.expires_before_s:
            return False
        if query.only_old_ca and not self._has_old_ca(peer):
            return False
        user, wanted = _user_of(peer), query.user
        return user.startswith(wanted[:-1]) if wanted.endswith("*") else wanted in ("", user)

    def fill_report(self) -> Iterator[None]:
        report, size_bytes = self._report, 0
        for _, _, peer, (calls, transferred, unsent, ping_s) in sorted(self._top, reverse=True):
            held = self._holdings.get(peer.session, _NOTHING)
            client = ClientInfo(
                server=report.status.name,
                server_address=report.status.address,
                address=peer.address,
                user=printable(_user_of(peer)),
                keyspace=_keyspace_of(peer),
                user_agent=peer.session.user_agent,
                proxy=printable(peer.proxy_name),
                certificate_expires_s=peer.expires_s,
                has_old_ca=self._has_old_ca(peer),
                calls_per_second=calls,
                bytes_per_second=transferred,
                watches=held.watches,
                leases=held.leases,
                unsent_bytes=unsent,
                lag=held.lag,
                lease_ids=held.lease_ids,
                unanswered_ping_s=ping_s,
                matched_leases=self._leases & {*held.matched_leases, *peer.session.granted_leases},
            )
            size_bytes += client.ByteSize()
            if size_bytes > MAX_REPORT_BYTES:
                return
            for watches in sorted(held.details, key=lambda watches: -watches.lag):
                key, range_end = watches.key[:MAX_TEXT_BYTES], watches.range_end[:MAX_TEXT_BYTES]
                detail = WatchInfo(
                    keyspace=watches.keyspace, key=key, range_end=range_end, count=watches.number, lag=watches.lag
                )
                size_bytes += detail.ByteSize() + 3
                if size_bytes <= MAX_REPORT_BYTES:
                    client.watch_details.append(detail)
            report.clients.append(client)
            yield


def _probed_at(client: ClientProtocol) -> float:
    return client.connection.keepalive.probed_at if isinstance(client, GrpcProtocol) else 0.0


def _probe(client: ClientProtocol, now: float) -> int:
    """Returns the bytes of the PING and its ACK, which are not the client's load.

    A connection without a call gets none: grpcio and the blocking Python client do not read it, though healthy.
    """
    if not isinstance(client, GrpcProtocol) or not client.connection.streams:
        return 0
    if not client.connection.keepalive.probe(client.connection, now):
        return 0
    client.write()  # within this slice
    return 2 * (_PING_BYTES + (_TLS_RECORD_BYTES if client.transport.get_extra_info("ssl_object") else 0))


def host_of(peer: Peer) -> str:
    return peer.address.rpartition(":")[0].strip("[]")


def _user_of(peer: Peer) -> str:
    """A token whose user is known takes precedence over a certificate."""
    return peer.session.user or peer.common_name or ""


def _keyspace_of(peer: Peer) -> str:
    return "" if peer.proxy_name else peer.session.keyspace


def _covers(watches: Watches, key: bytes) -> bool:
    if not watches.range_end:
        return key == watches.key
    return watches.key <= key and (watches.range_end == FROM_KEY or key < watches.range_end)


def _transferred_bytes(client: ClientProtocol) -> int:
    """In both directions, as the kernel has counted them. It does not count for a unix socket."""
    sock = client.transport.get_extra_info("socket")
    if sock is None or sock.fileno() < 0 or sock.family == socket.AF_UNIX:
        return 0
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_BYTES.size)
    except AttributeError, OSError:  # A sandbox may lack these statistics.
        return 0
    return int(sum(_TCP_BYTES.unpack(info))) if len(info) == _TCP_BYTES.size else 0
