"""Accepts the connections of a listening socket: plaintext, TLS, or both on one port.

An event loop's own listener would not reload certificates, log rejected handshakes, pace a reconnect storm or keep
descriptors in reserve.
"""

from __future__ import annotations

import asyncio
import errno
import os
import resource
import socket
import ssl
import time
from collections.abc import Callable
from functools import partial
from math import inf
from select import EPOLLIN, EPOLLOUT, EPOLLRDHUP
from typing import Final, NamedTuple

from kvorum.base.net.listeners import BACKLOG, format_socket_address
from kvorum.base.net.ping import PINGS
from kvorum.base.net.tcp_keepalive import TCP_FAMILIES, tune_socket
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.tls.contexts import crl_of
from kvorum.base.wire.tls.reload import Reloadable
from kvorum.base.wire.transport.crl_sweep import CrlSweep
from kvorum.base.wire.transport.poller import Poller
from kvorum.base.wire.transport.socket_transport import SocketTransport, Transports
from kvorum.base.wire.transport.tls_transport import TLS_AGENT_BYTES, ServerHandshake, SharedBios, TlsTransport

HANDSHAKE_SLICE_S: Final = 0.01
"""The time for accepting and handshakes in each loop iteration. In a storm, the first calls of that many new
connections then form a batch."""

SHARED_HANDSHAKE_SLICE_S: Final = 0.002
"""That time at a listener of tenants, where one's storm must not delay the calls of another."""

HANDSHAKES_MAX: Final = 256
"""Concurrent handshakes per listener: a quarter of a second of CPU. At the limit, new connections wait in the accept
queue."""

SLOW_HANDSHAKE_S: Final = 2.0
"""An older handshake no longer counts against the limit, so that stalled clients do not block the others. It is not
aborted: a client on a busy machine would only repeat it."""

HANDSHAKE_TIMEOUT_S: Final = 20.0
"""The connect timeout of gRPC clients. For plaintext on a TLS port, it is the time to the first byte."""

RESERVED_FDS: Final = 128
"""Descriptors that clients never get, at most an eighth of the limit: for upstream connections, certificate files,
imports and child processes."""

RESOURCE_ERRNOS: Final = frozenset((errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM))
ACCEPT_PAUSE_S: Final = 1.0
"""How long accepting pauses when descriptors or memory run out."""

LOG_INTERVAL_S: Final = 10.0
"""The minimum interval between log entries with the same reason and host."""

MAX_LOG_ENTRIES: Final = 100

_STEPS_PER_POLL: Final = 4
_SWEEP_INTERVAL_S: Final = 0.1
_CLOSED: Final = "the connection was closed during the handshake"

_HANDSHAKE_RECORD: Final = 0x16
"""The first byte of TLS (RFC 8446, section 5.1); no request in plain text begins with it."""

ProtocolFactory = Callable[[], asyncio.Protocol]


class RejectionLog:
    """Logs rejected connections, once per host and reason in `LOG_INTERVAL_S`."""

    def __init__(self, log: Logger, text: str, now: Callable[[], float]) -> None:
        self._log = log
        self._text = text
        self._now = now
        self._suppressed_until: dict[tuple[str, ...], float] = {}
        self._suppressed_count = 0

    def report(self, remote: str, error: str, **fields: str) -> bool:
        """Returns whether it has logged the connection. `remote` is formatted by `format_socket_address`."""
        now = self._now()
        subject = remote.rpartition(":")[0], error, *fields.values()
        if len(self._suppressed_until) >= MAX_LOG_ENTRIES:
            self._suppressed_until = {key: until for key, until in self._suppressed_until.items() if until > now}
        if len(self._suppressed_until) >= MAX_LOG_ENTRIES or self._suppressed_until.get(subject, now) > now:
            self._suppressed_count += 1
            return False
        self._suppressed_until[subject] = now + LOG_INTERVAL_S
        extra = {"not_logged": self._suppressed_count} if self._suppressed_count else {}
        self._suppressed_count = 0
        self._log.warn(self._text, remote_addr=remote, error=error, **fields, **extra)
        return True


class Tls(NamedTuple):
    """How a listener serves TLS."""

    contexts: Reloadable[ssl.SSLContext]
    protocol: ProtocolFactory
    """Called after a successful handshake."""
    rejections: RejectionLog
    pings: ProtocolFactory | None = None
    """For a plaintext connection that starts with a gateway's ping. It must serve nothing else."""


class _Arrival:
    """An accepted connection of a TLS port, until its handshake is complete or it turns out to be plaintext."""

    __slots__ = ("_advance", "handshake", "peer", "sock")

    def __init__(self, sock: socket.socket, peer: object, advance: Callable[[_Arrival, int], None]) -> None:
        self.sock = sock
        self.peer = peer
        self._advance = advance
        self.handshake: ServerHandshake | None = None

    def on_events(self, events: int) -> None:
        self._advance(self, events)


class Acceptor:
    """Accepts connections, and hands them to protocols."""

    def __init__(
        self,
        sock: socket.socket,
        log: Logger,
        *,
        plain: ProtocolFactory | None = None,
        tls: Tls | None = None,
        is_for_monitoring: bool = False,
        has_siblings: bool = False,
        has_tenants: Callable[[], bool] = lambda: False,
        pool: MemoryPool | None = None,
    ) -> None:
        """Takes ownership of the bound `sock`, and listens on it. Without `plain`, plaintext connections are rejected.

        A listener that `is_for_monitoring` may use half of the reserved descriptors. `has_siblings`: other processes
        have their own sockets for this port (SO_REUSEPORT), and get its connections while this one has no descriptors.

        Raises OSError if the socket cannot listen or the TLS context cannot be loaded.
        """
        assert plain is not None or tls is not None
        if tls is not None:
            tls.contexts.current()
        sock.setblocking(False)
        sock.listen(BACKLOG)
        self._sock = sock
        self._log = log
        self._plain = plain
        self._tls = tls
        self._is_tcp = sock.family in TCP_FAMILIES
        self._is_for_monitoring = is_for_monitoring
        self._has_siblings = has_siblings
        self._has_tenants = has_tenants
        self._loop = asyncio.get_running_loop()
        self._transports = Transports(pool)
        self._bios = SharedBios()
        self._poller = Poller(self._run_slice)
        self._recent: dict[_Arrival, float] = {}
        self._slow: dict[_Arrival, float] = {}
        """Handshakes in progress with their start times, oldest first."""
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._resume_timer: asyncio.TimerHandle | None = None
        """Set while descriptors are short."""
        self._pause_logged_at = -inf
        self._is_accepting = self._is_closed = False
        self._crl_sweep: CrlSweep | None = None
        if tls is not None and crl_of(tls.contexts.current()) is not None:
            self._crl_sweep = CrlSweep(tls.contexts, self._transports.open, partial(_report_revoked, tls.rejections))
        self._update_accepting()

    def close(self) -> None:
        """Stops accepting. Established connections belong to their protocols and stay open."""
        if self._is_closed:
            return
        self._is_closed = True
        for timer in (self._sweep_timer, self._resume_timer):
            if timer is not None:
                timer.cancel()
        if self._crl_sweep is not None:
            self._crl_sweep.close()
        self._poller.close()
        self._sock.close()
        for arrivals in (self._recent, self._slow):
            for arrival in arrivals:
                arrival.sock.close()
            arrivals.clear()
        self._transports.close_when_empty()

    def abort(self) -> None:
        """Stops accepting, and drops all established connections."""
        self.close()
        for transport in self._transports.open:
            transport.abort()

    def _run_slice(self) -> None:
        slice_s, steps = (SHARED_HANDSHAKE_SLICE_S, 1) if self._has_tenants() else (HANDSHAKE_SLICE_S, _STEPS_PER_POLL)
        until = time.monotonic() + slice_s
        while self._poller.dispatch(steps) and time.monotonic() < until:
            pass

    # Accepting.

    def _update_accepting(self) -> None:
        should_accept = self._resume_timer is None and len(self._recent) < HANDSHAKES_MAX
        if should_accept != self._is_accepting:
            self._is_accepting = should_accept
            self._poller.watch(self._sock.fileno(), EPOLLIN if should_accept else 0, self)

    def on_events(self, _events: int) -> None:
        """Accepts one connection. More would only queue for their handshakes, and this spreads connections evenly over
        the processes that share the socket."""
        try:
            self._check_resources()
            sock, peer = self._sock.accept()
        except OSError as error:
            if error.errno in RESOURCE_ERRNOS:
                self._pause(error)
            return  # else another process was faster, or it broke before it was accepted (accept(2), "Error handling")
        sock.setblocking(False)
        if self._is_tcp:
            tune_socket(sock, socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._tls is None:
            assert self._plain is not None
            SocketTransport(self._transports, sock, peer, self._plain()).start()
            return
        arrival = _Arrival(sock, peer, self._advance)
        self._recent[arrival] = time.monotonic()
        self._poller.watch(sock.fileno(), EPOLLIN | EPOLLRDHUP, arrival)
        self._update_accepting()
        if self._sweep_timer is None:
            self._sweep_timer = self._loop.call_later(_SWEEP_INTERVAL_S, self._sweep)

    def _check_resources(self) -> None:
        """Raises OSError if the next connection would exceed the memory limit, or get a reserved descriptor: the kernel
        takes the lowest one."""
        eventual_bytes = 0 if self._plain else self._transports.eventual_bytes + len(self._recent) * TLS_AGENT_BYTES
        if not (self._is_for_monitoring or self._transports.pool.admits_connection(eventual_bytes)):
            reject(Reason.CONNECTION_MEMORY)
            raise OSError(errno.ENOMEM, "clients fill their pool of --memory-limit")
        limit = descriptor_limit()
        reserved = min(RESERVED_FDS, limit // 8) // (2 if self._is_for_monitoring else 1)
        lowest_free = os.dup(self._sock.fileno())
        os.close(lowest_free)
        if lowest_free >= limit - reserved:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    def _pause(self, error: OSError) -> None:
        now = time.monotonic()
        if now - self._pause_logged_at >= LOG_INTERVAL_S:
            self._pause_logged_at = now
            self._log.warn(
                "paused accepting connections",
                reason=(error.strerror or str(error)).lower(),
                limit=descriptor_limit(),
                connections=len(self._transports.open),
            )
        was_listening = self._resume_timer is None
        self._resume_timer = self._loop.call_later(ACCEPT_PAUSE_S, self._resume)
        self._update_accepting()
        if self._has_siblings and was_listening:
            # The socket stays bound, but stops listening. Clients in its queue are reset, and reconnect to a sibling.
            # A second shutdown would fail, yet set a flag that makes every later connection read an end of file.
            self._sock.shutdown(socket.SHUT_RD)

    def _resume(self) -> None:
        try:
            self._check_resources()
            self._sock.listen(BACKLOG)
        except OSError as error:
            self._pause(error)
        else:
            self._resume_timer = None
            self._update_accepting()

    # Handshakes.

    def _advance(self, arrival: _Arrival, events: int) -> None:
        try:
            transport = self._step(arrival, events)
        except BlockingIOError:
            return
        except EOFError:  # a probe of a gateway or load balancer, which is not worth a log entry
            self._forget(arrival)
            arrival.sock.close()
        except ConnectionError:
            self._reject(arrival, _CLOSED)
        except OSError as error:
            self._reject(arrival, str(error))
        except BaseException:  # a bug, for the loop's exception handler
            self._reject(arrival, "internal error")
            raise
        else:
            if transport is not None:
                self._forget(arrival)
                transport.start()
                if self._crl_sweep is not None:
                    self._crl_sweep.on_established(transport)

    def _step(self, arrival: _Arrival, events: int) -> SocketTransport | None:
        """Returns the connection's transport once it is established. Raises OSError, and EOFError if the client
        closes the connection without sending anything."""
        sock, handshake, tls = arrival.sock, arrival.handshake, self._tls
        assert tls is not None
        was_blocked = handshake is not None and bool(handshake.unsent)
        if handshake is not None and was_blocked:
            handshake.send()
        else:
            # Peeking leaves what follows the handshake in the socket, for the transport and its flow control.
            buffer = self._transports.read_buffer
            peeked = buffer[: sock.recv_into(buffer, 0, socket.MSG_PEEK)]
            if not peeked:
                raise EOFError if handshake is None else ConnectionResetError
            if handshake is None:
                if peeked[0] != _HANDSHAKE_RECORD:
                    plain = self._plain or (tls.pings if bytes(peeked) in PINGS else None)
                    if plain is not None:
                        return SocketTransport(self._transports, sock, arrival.peer, plain())
                elif events & EPOLLRDHUP:  # it gave up in the accept queue; a storm must not waste signatures on those
                    raise ConnectionResetError
                handshake = arrival.handshake = ServerHandshake(sock, tls.contexts.current(), self._bios)
            handshake.receive(peeked)
        if handshake.is_complete:
            return TlsTransport(self._transports, sock, arrival.peer, tls.protocol(), handshake.session, self._bios)
        if was_blocked != bool(handshake.unsent):
            self._poller.watch(sock.fileno(), EPOLLOUT if handshake.unsent else EPOLLIN, arrival)
        return None

    def _forget(self, arrival: _Arrival) -> None:
        del (self._recent if arrival in self._recent else self._slow)[arrival]
        self._poller.watch(arrival.sock.fileno(), 0, arrival)
        self._update_accepting()

    def _reject(self, arrival: _Arrival, reason: str) -> None:
        assert self._tls is not None
        self._forget(arrival)
        arrival.sock.close()
        self._tls.rejections.report(format_socket_address(arrival.peer), reason)

    def _sweep(self) -> None:
        now = time.monotonic()
        for arrival in _started_before(self._recent, now - min(SLOW_HANDSHAKE_S, HANDSHAKE_TIMEOUT_S)):
            self._slow[arrival] = self._recent.pop(arrival)
        for arrival in _started_before(self._slow, now - HANDSHAKE_TIMEOUT_S):
            problem = "nothing was sent for" if arrival.handshake is None else "the handshake took longer than"
            self._reject(arrival, f"{problem} {HANDSHAKE_TIMEOUT_S:g} s")
        self._update_accepting()
        has_arrivals = self._recent or self._slow
        self._sweep_timer = self._loop.call_later(_SWEEP_INTERVAL_S, self._sweep) if has_arrivals else None


def _report_revoked(rejections: RejectionLog, transport: SocketTransport, reason: str) -> None:
    rejections.report(format_socket_address(transport.get_extra_info("peername")), reason)


def _started_before(arrivals: dict[_Arrival, float], moment: float) -> list[_Arrival]:
    return [arrival for arrival, started_at in arrivals.items() if started_at <= moment]


def descriptor_limit() -> int:
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]
