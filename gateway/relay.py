"""The gateway's zero-copy relay between two sockets, using splice(2) through pipes.

Each direction belongs to the side that it reads from. Data stays in a pipe only while the receiver is blocked; reading
then stops, which applies backpressure. Unblocked directions share one pipe, so an idle connection costs only its two
sockets. At most `pipes_max` directions hold their own pipe; others buffer up to 64 KiB in memory.

A direction with a large read moves to a thread while it stays saturated (`pump.py`).

On a host without a working splice, all data is copied through memory.

Half-closes and resets are propagated.
"""

from __future__ import annotations

import fcntl
import os
import select
import socket
import struct
from contextlib import suppress
from typing import Final, NamedTuple

from kvorum.base.runtime.platforms import if_supported
from kvorum.gateway.pump import SPLICE_FLAGS, ByteCount, Pump
from kvorum.gateway.wakeup import Wakeup

IN: Final = select.EPOLLIN
OUT: Final = select.EPOLLOUT

PIPE_BYTES: Final = 1 << 20
"""Requested pipe size, the maximum for an unprivileged process. A GB costs 0.21 s of CPU at 1 MiB, against 0.31 to 0.50
s at the default 64 KiB."""

SMALL_READ_BYTES: Final = 1 << 16
"""Read size when no spare pipe is available. Unsent data is buffered in memory."""

PUMP_READ_BYTES: Final = 1 << 17
"""After a read of this size, more data is probably waiting."""

PUMPS_MAX: Final = 16
"""Further saturated directions stay in the event loop."""

FREE_PIPES_MAX: Final = 16
"""Idle pipes pooled for reuse. Further ones are closed."""

_PROBE_TIMEOUT_S: Final = 1.0
_PROBE_BYTES: Final = 65 << 10
_RESET: Final = struct.pack("ii", 1, 0)


class Pipe(NamedTuple):
    read_fd: int
    write_fd: int


class Traffic:
    """The open connections to one server, and the bytes that all its connections have carried."""

    __slots__ = ("connections", "received", "sent")

    def __init__(self) -> None:
        self.connections = 0
        self.received, self.sent = ByteCount(), ByteCount()

    @property
    def received_bytes(self) -> int:
        return self.received.total

    @property
    def sent_bytes(self) -> int:
        return self.sent.total


class Side:
    """One socket of a relayed connection, and the direction that reads from it.

    `peer` is the other side, deleted on close. Data not yet sent to it is in `pipe` (`pipe_bytes`) or `buffered`.
    `read_closed` means that reading has finished, `write_closed` that writing has.
    """

    __slots__ = (
        "buffered",
        "fd",
        "mask",
        "peer",
        "pipe",
        "pipe_bytes",
        "read_closed",
        "read_count",
        "registered",
        "sock",
        "traffic",
        "write_closed",
    )

    peer: Side

    def __init__(self, sock: socket.socket, traffic: Traffic, read_count: ByteCount) -> None:
        self.sock = sock
        self.traffic = traffic
        self.read_count = read_count
        self.fd = sock.fileno()
        self.mask = 0
        self.registered = False
        self.pipe: Pipe | None = None
        self.pipe_bytes = 0
        self.buffered = b""
        self.read_closed = False
        self.write_closed = False


class Relay:
    """The relay for all established connections. It owns their non-blocking sockets after `add_connection`.

    The event loop calls `on_event` for descriptors in `sides`, and `close_finished` after each batch of events, so that
    no descriptor is reused while the batch may hold events for it. It calls `on_pumps_done` when `wake_fd` is
    readable.
    """

    def __init__(self, epoll: select.epoll, pipes_max: int) -> None:
        """Raises OSError if no pipe can be created."""
        self.sides: dict[int, Side] = {}
        self._epoll = epoll
        self._to_close: list[socket.socket] = []
        self._pipes_max = pipes_max
        self._pipes_in_use = 0
        self._free_pipes: list[Pipe] = []
        self._can_splice = _can_splice()
        self._shared_pipe = _make_pipe()
        self._read_bytes = PIPE_BYTES if pipes_max else SMALL_READ_BYTES
        self.pumps: dict[Side, Pump] = {}
        self._loop_wakeup = Wakeup()
        self.wake_fd = self._loop_wakeup.fd
        epoll.register(self.wake_fd, IN)

    @property
    def connections(self) -> int:
        """Connections not yet closed; each has two sockets."""
        return (len(self.sides) + len(self._to_close)) // 2

    def add_connection(self, client: socket.socket, backend: socket.socket, traffic: Traffic) -> None:
        """Relay between two connected sockets until both directions close.

        Closes them and raises OSError if they cannot be registered with epoll.
        """
        client_side, backend_side = Side(client, traffic, traffic.sent), Side(backend, traffic, traffic.received)
        traffic.connections += 1
        client_side.peer, backend_side.peer = backend_side, client_side
        for side in (client_side, backend_side):
            self.sides[side.fd] = side
        try:
            for side in (client_side, backend_side):
                self._set_mask(side, IN)
        except OSError:
            self._close(client_side)
            raise

    def on_event(self, side: Side, events: int) -> None:
        if events & OUT:
            self._transfer(side.peer)
        if events & ~OUT and self.sides.get(side.fd) is side:
            if side.mask & IN:
                self._transfer(side)
            else:  # reading is paused, so this must be an error
                self._abort(side)

    def on_pumps_done(self) -> None:
        self._loop_wakeup.clear()
        for source in [source for source, pump in self.pumps.items() if pump.is_done]:
            if source in self.pumps:  # unless the opposite direction has just closed the connection
                self._resume(source)

    def close_finished(self) -> None:
        for sock in self._to_close:
            sock.close()
        self._to_close.clear()

    def detach_idle(self) -> list[tuple[socket.socket, socket.socket]]:
        """Stops relaying the open connections that have no data in this process, so that another can continue them.
        Returns their client and server sockets, which stay open until `close_finished`."""
        pairs = []
        for side in [side for side in self.sides.values() if side.read_count is side.traffic.sent]:
            if not any(each.pipe or each.buffered or each.read_closed for each in (side, side.peer)):
                pairs.append((side.sock, side.peer.sock))
                self._close(side)
        return pairs

    def shutdown_all(self) -> None:
        """Close all connections as if both sides had sent EOF. Buffered data is still sent."""
        for source in self.pumps:
            source.read_closed = True
        while self.pumps:
            self._resume(next(iter(self.pumps)))
        for side in list(self.sides.values()):
            if self.sides.get(side.fd) is side and not side.read_closed:
                self._on_eof(side)

    def close_all(self) -> None:
        """Close all connections without waiting for buffered data."""
        for side in list(self.sides.values()):
            if self.sides.get(side.fd) is side:
                self._close(side)

    def reset_all(self, traffic: Traffic) -> None:
        """Reset the connections to one server. The kernel then discards unsent requests, and cannot deliver them when
        the network recovers."""
        for side in [side for side in self.sides.values() if side.read_count is traffic.received]:
            self._abort(side)

    def close(self) -> None:
        self.close_all()
        self.close_finished()
        self._loop_wakeup.close()
        for pipe in (self._shared_pipe, *self._free_pipes):
            _close_pipe(pipe)
        self._free_pipes.clear()

    def _transfer(self, source: Side) -> None:
        """Move as much data from the source as its peer accepts.

        Reads only once, for fairness. After a short read there is rarely more, and an empty read costs 3 us.
        """
        sink = source.peer
        pipe = source.pipe or self._shared_pipe
        remaining = source.pipe_bytes
        read_bytes = 0
        try:
            if source.buffered and not self._send_buffered(source, sink):
                return
            if not self._can_splice and not self._copy(source, sink):
                return
            while self._can_splice:
                if remaining:
                    try:
                        sent = os.splice(pipe.read_fd, sink.fd, remaining, flags=SPLICE_FLAGS)
                    except BlockingIOError:
                        sent = 0
                    remaining -= sent
                    if remaining:
                        self._wait_for_writable(source, sink, pipe, remaining)
                        return
                if read_bytes or source.read_closed:
                    break
                try:
                    read_bytes = remaining = os.splice(source.fd, pipe.write_fd, self._read_bytes, flags=SPLICE_FLAGS)
                except BlockingIOError:
                    break
                source.read_count.total += remaining
                if not remaining:
                    source.read_closed = True
        except OSError:
            source.pipe_bytes = remaining
            self._abort(source)
            return
        if source.pipe is not None:
            source.pipe_bytes = 0
            self._release_pipe(source)
        if source.read_closed:
            self._on_eof(source)
        elif read_bytes >= PUMP_READ_BYTES and self._start_pump(source):
            self._set_mask(source, source.mask & ~IN)
            self._set_mask(sink, sink.mask & ~OUT)
        elif not source.mask & IN:
            self._set_mask(source, source.mask | IN)
            self._set_mask(sink, sink.mask & ~OUT)

    def _copy(self, source: Side, sink: Side) -> bool:
        """Forwards one read through memory. Returns False if the rest must wait until the sink is writable."""
        if not source.read_closed:
            with suppress(BlockingIOError):
                source.buffered = source.sock.recv(SMALL_READ_BYTES)
                source.read_count.total += len(source.buffered)
                source.read_closed = not source.buffered
        if not source.buffered or self._send_buffered(source, sink):
            return True
        self._set_mask(source, source.mask & ~IN)
        self._set_mask(sink, sink.mask | OUT)
        return False

    def _start_pump(self, source: Side) -> bool:
        source.pipe = self._acquire_pipe() if len(self.pumps) < PUMPS_MAX else None
        if source.pipe is None:
            return False
        pump = Pump(source.fd, source.peer.fd, source.pipe, PIPE_BYTES, self._loop_wakeup, source.read_count)
        try:
            pump.start()
        except RuntimeError:  # the limit on threads is reached, so the event loop continues
            self._release_pipe(source)
            return False
        self.pumps[source] = pump
        return True

    def _stop_pump(self, source: Side) -> bool:
        """Waits for the thread, for at most its WAIT_MS. Returns whether a socket has failed."""
        pump = self.pumps.pop(source)
        pump.must_stop = True
        pump.join()
        source.pipe_bytes = pump.pipe_bytes
        return pump.has_failed

    def _resume(self, source: Side) -> None:
        if self._stop_pump(source):
            self._abort(source)
        else:
            self._transfer(source)

    def _send_buffered(self, source: Side, sink: Side) -> bool:
        try:
            source.buffered = source.buffered[sink.sock.send(source.buffered) :]
        except BlockingIOError:
            return False
        return not source.buffered

    def _wait_for_writable(self, source: Side, sink: Side, pipe: Pipe, remaining: int) -> None:
        """Keep `remaining` bytes in the pipe and pause reading until the sink is writable."""
        if source.pipe is None:
            spare = self._acquire_pipe()
            if spare is None:
                source.buffered = _drain(pipe, remaining)
                remaining = 0
            else:
                source.pipe = pipe
                self._shared_pipe = spare
        source.pipe_bytes = remaining
        self._set_mask(source, source.mask & ~IN)
        self._set_mask(sink, sink.mask | OUT)

    def _on_eof(self, source: Side) -> None:
        """Handle EOF from the source: half-close the sink once all data is sent."""
        source.read_closed = True
        sink = source.peer
        if source.pipe_bytes or source.buffered or sink.write_closed:
            return
        try:
            sink.sock.shutdown(socket.SHUT_WR)
        except OSError:
            self._abort(source)
            return
        sink.write_closed = True
        if source.write_closed:
            self._close(source)
            return
        self._set_mask(source, source.mask & ~IN)
        self._set_mask(sink, sink.mask & ~OUT)

    def _abort(self, side: Side) -> None:
        """Reset the peer of a failed side."""
        for endpoint in (side, side.peer):
            endpoint.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        self._close(side)

    def _close(self, side: Side) -> None:
        peer = side.peer
        side.traffic.connections -= 1
        del side.peer, peer.peer  # break the reference cycle
        for endpoint in self.pumps.keys() & (side, peer):
            self._stop_pump(endpoint)
        for endpoint in (side, peer):
            if endpoint.pipe is not None:
                self._release_pipe(endpoint)
            elif endpoint.pipe_bytes:
                _drain(self._shared_pipe, endpoint.pipe_bytes)
            del self.sides[endpoint.fd]
            if endpoint.registered:
                self._epoll.unregister(endpoint.fd)
            self._to_close.append(endpoint.sock)

    def _set_mask(self, side: Side, mask: int) -> None:
        """Set a side's epoll mask.

        Epoll reports errors even with an empty mask, which is wanted. But it would also report a hang-up endlessly
        while that side's data waits for the peer.
        """
        if mask or not side.write_closed:
            if not side.registered:
                self._epoll.register(side.fd, mask)
                side.registered = True
            elif mask != side.mask:
                self._epoll.modify(side.fd, mask)
        elif side.registered:
            self._epoll.unregister(side.fd)
            side.registered = False
        side.mask = mask

    def _acquire_pipe(self) -> Pipe | None:
        if self._free_pipes:
            pipe = self._free_pipes.pop()
        elif self._pipes_in_use >= self._pipes_max:
            return None
        else:
            try:
                pipe = _make_pipe()
            except OSError:
                self._read_bytes = SMALL_READ_BYTES
                return None
        self._pipes_in_use += 1
        if self._pipes_in_use >= self._pipes_max:
            self._read_bytes = SMALL_READ_BYTES
        return pipe

    def _release_pipe(self, source: Side) -> None:
        assert source.pipe is not None
        if not source.pipe_bytes and len(self._free_pipes) < FREE_PIPES_MAX:
            self._free_pipes.append(source.pipe)
        else:
            _close_pipe(source.pipe)
        source.pipe = None
        self._pipes_in_use -= 1
        self._read_bytes = PIPE_BYTES


def _can_splice() -> bool:
    """Checks the data too: some versions of gVisor repeat the first 64 KiB of a larger splice to a TCP socket."""
    pipe, data, received = _make_pipe(), os.urandom(_PROBE_BYTES), b""
    try:
        with socket.socket() as sock:
            sock.settimeout(_PROBE_TIMEOUT_S)
            sock.bind(("127.0.0.1", 0))
            sock.connect(sock.getsockname())  # A connection to itself needs no listener.
            sent = os.splice(pipe.read_fd, sock.fileno(), os.write(pipe.write_fd, data), flags=SPLICE_FLAGS)
            while len(received) < sent and (chunk := sock.recv(sent)):
                received += chunk
            return received == data[:sent]
    except AttributeError, OSError:  # Copying is always correct, also if only the loopback interface is missing.
        return False
    finally:
        _close_pipe(pipe)


def _make_pipe() -> Pipe:
    pipe = Pipe(*os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC))
    with if_supported():  # It also fails at the user's pipe memory limit. A smaller pipe works too.
        fcntl.fcntl(pipe.write_fd, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    return pipe


def _close_pipe(pipe: Pipe) -> None:
    os.close(pipe.read_fd)
    os.close(pipe.write_fd)


def _drain(pipe: Pipe, size_bytes: int) -> bytes:
    chunks: list[bytes] = []
    while size_bytes:
        chunks.append(os.read(pipe.read_fd, size_bytes))
        size_bytes -= len(chunks[-1])
    return b"".join(chunks)
