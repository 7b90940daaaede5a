"""TCP connections in memory, below the product's own transport. A certificate takes the place of the TLS handshake."""

from __future__ import annotations

import asyncio
import errno
import socket
import struct
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from select import EPOLLERR, EPOLLIN, EPOLLOUT
from types import SimpleNamespace
from typing import NamedTuple

from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.transport.read_limits import READ_BYTES, ReadLimits
from kvorum.base.wire.transport.socket_transport import SocketTransport, Transports
from tests.sim.clock import Scheduler
from tests.sim.proxy.certificates import Certificate

BUFFER_BYTES = 64 << 10
"""A socket is full while its peer has not read this much."""

BYTES_PER_S = 2 << 20
"""Of each direction of a connection. Like the sizes in `limits.py`, it is 1/64 of a real one."""

_READ_BUFFER = memoryview(bytearray(READ_BYTES))


class Listener(NamedTuple):
    host: Host
    loop: asyncio.AbstractEventLoop
    new_protocol: Callable[[], asyncio.Protocol]
    pool: MemoryPool


class Host:
    """The sockets of one process. All hosts of a run share `listeners`, which is keyed by IP address."""

    def __init__(self, scheduler: Scheduler, listeners: dict[str, list[Listener]]) -> None:
        self.scheduler = scheduler
        self.certificate: Certificate | None = None
        """It presents this one on new connections."""
        self.may_connect = True
        self.sockets: dict[_Socket, None] = {}
        self._listeners = listeners

    def listen(self, address: str, new_protocol: Callable[[], asyncio.Protocol], pool: MemoryPool) -> None:
        self._listeners.setdefault(address, []).append(Listener(self, asyncio.get_running_loop(), new_protocol, pool))

    def stop_listening(self) -> None:
        for listeners in self._listeners.values():
            listeners[:] = [listener for listener in listeners if listener.host is not self]

    def disconnect(self) -> None:
        self.may_connect = False
        self.stop_listening()
        for sock in list(self.sockets):
            sock.close()

    async def getaddrinfo(self, host, port, **_options):
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, port))]

    async def create_connection(self, new_protocol, host, port, **_options):
        random = self.scheduler.random
        await asyncio.sleep(random.uniform(0.001, 0.01))
        if not (self.may_connect and self._listeners.get(host)):
            raise ConnectionRefusedError(errno.ECONNREFUSED, "connection refused")
        listener = random.choice(self._listeners[host])
        near, far = _Socket(self, asyncio.get_running_loop()), _Socket(listener.host, listener.loop)
        near.peer, far.peer = far, near
        accepted = partial(
            _Transport, far, listener.pool, ("192.0.2.255", random.randrange(1024, 65536)), self.certificate
        )
        listener.loop.call_soon(lambda: accepted(listener.new_protocol()).start())
        transport = _Transport(near, None, (host, port), None, new_protocol())
        transport.start()
        return transport, transport.get_protocol()


class _Socket:
    """One end of a connection, and its level-triggered `Poller`."""

    family = socket.AF_UNIX  # it has no TCP options
    peer: _Socket

    def __init__(self, host: Host, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._host = host
        self._input = bytearray()
        self._unread_bytes = 0
        """Includes those in flight."""
        self._last_arrival_s = 0.0
        self._has_eof = self._is_closed = self._is_cut = self._is_polling = False
        self._resets_on_close = self._is_reset = False
        self._interest, self._transport = 0, None
        host.sockets[self] = None

    def send(self, data) -> int:
        if self._is_cut or self._is_closed or self.peer._is_closed:
            return len(data)
        data = bytes(data[: BUFFER_BYTES - self.peer._unread_bytes])
        if not data:
            raise BlockingIOError
        self.peer._unread_bytes += len(data)
        self._transmit(data)
        return len(data)

    def sendmsg(self, pieces) -> int:
        data = b"".join(pieces)
        return self.send(data) if data else 0

    def recv_into(self, buffer, max_bytes: int) -> int:
        if not self._input and not self._has_eof:
            raise BlockingIOError
        size_bytes = min(max_bytes, len(self._input))
        buffer[:size_bytes] = self._input[:size_bytes]
        del self._input[:size_bytes]
        self._unread_bytes -= size_bytes
        self.peer._poll()
        return size_bytes

    def shutdown(self, _how: int) -> None:
        self._transmit(b"")

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            del self._host.sockets[self]
            self._transmit(b"", is_reset=self._resets_on_close and not self._is_cut)

    def cut(self) -> None:
        """Both ends get an end of file, and lose what they send from now on."""
        for sock in (self, self.peer):
            sock._transmit(b"")
            sock._is_cut = True

    def fileno(self) -> int:
        return -1

    def getsockopt(self, level: int, option: int, *_size) -> int:
        if (level, option) != (socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(errno.ENOPROTOOPT, "protocol not available")
        return errno.ECONNRESET if self._is_reset else 0

    def setsockopt(self, level: int, option: int, value) -> None:
        """Only SO_LINGER is simulated. Unlike on Linux, nothing else causes a reset, all output arrives before it, and
        `send` never reports it."""
        if (level, option) == (socket.SOL_SOCKET, socket.SO_LINGER):
            self._resets_on_close = struct.unpack("ii", value) == (1, 0)

    def watch(self, event: int, _fd: int, events: int, transport: SocketTransport) -> None:
        """As `Poller.watch`, for the poller of this event."""
        self._interest, self._transport = self._interest & ~event | events, transport
        self._poll()

    def _transmit(self, data: bytes, *, is_reset: bool = False) -> None:
        scheduler = self._host.scheduler
        arrival_s = scheduler.now_s + scheduler.elapsed_s + scheduler.random.uniform(0.0001, 0.002)
        self._last_arrival_s = max(self._last_arrival_s, arrival_s) + len(data) / BYTES_PER_S
        scheduler.call_at(self._last_arrival_s, partial(self.peer._arrive, data, is_reset))

    def _arrive(self, data: bytes, is_reset: bool) -> None:
        self._is_reset |= is_reset
        self._input += data
        self._has_eof |= not data
        self._poll()

    def _ready_events(self) -> int:
        is_readable = self._input or self._has_eof
        is_writable = self.peer._unread_bytes < BUFFER_BYTES or self._is_cut or self.peer._is_closed
        events = (EPOLLIN if is_readable else 0) | (EPOLLOUT if is_writable else 0)
        if self._is_closed or not self._interest:
            return 0
        return self._interest & events | (EPOLLERR if self._is_reset else 0)

    def _poll(self) -> None:
        if not self._is_polling and self._ready_events():
            self._is_polling = True
            self.loop.call_soon(self._dispatch)

    def _dispatch(self) -> None:
        if events := self._ready_events():
            self._transport.on_events(events)
            stale = self._transport._transports.stale
            if stale:  # it has no other connection to wait for
                stale.popitem()[0].catch_up()
        self._is_polling = False
        self._poll()


class _OneTransport(Transports):
    def __init__(self, sock: _Socket, pool: MemoryPool | None) -> None:
        self.loop = sock.loop
        self.poller = SimpleNamespace(watch=partial(sock.watch, EPOLLIN))
        self.output_poller = SimpleNamespace(watch=partial(sock.watch, EPOLLOUT))
        self.pool = pool or MemoryPool(self.loop.call_later, self.loop.time, is_limited=False)
        self.read_buffer, self.read_limits = _READ_BUFFER, ReadLimits()
        self.open, self.eventual_bytes = set(), 0
        self.stale = OrderedDict()
        self._is_closing = False


class _Transport(SocketTransport):
    def __init__(self, sock: _Socket, pool: MemoryPool | None, peer, certificate: Certificate | None, protocol) -> None:
        super().__init__(_OneTransport(sock, pool), sock, peer, protocol)
        self._certificate = certificate

    def get_extra_info(self, name, default=None):
        return self._certificate if name == "ssl_object" else super().get_extra_info(name, default)
