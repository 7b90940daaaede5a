"""The asyncio transport of accepted connections. An idle one holds no buffer, timer or task.

Unlike the event loop's transports, it writes immediately, and queues references to large output instead of copies.
"""

import asyncio
import os
import socket
import struct
import sys
from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, auto
from itertools import islice
from operator import call
from time import monotonic
from types import MappingProxyType
from typing import Any, Final, cast

from kvorum.base.telemetry.long_steps import MIN_STEP_S, long_steps
from kvorum.base.wire.admission.accounts import CONNECTION_BYTES, CONNECTIONS
from kvorum.base.wire.admission.output import STALL_BYTES, Backlog
from kvorum.base.wire.admission.pool import MIN_SEND_BUFFER_BYTES, MemoryPool
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.limits import KIB
from kvorum.base.wire.transport.linger import kernel_output_bytes
from kvorum.base.wire.transport.poller import Poller
from kvorum.base.wire.transport.read_limits import (
    CATCH_UP_PAUSE,
    CATCH_UP_S,
    MAX_CATCH_UP_READS,
    READ_BYTES,
    READING_LIMIT_S,
    ReadLimits,
)
from kvorum.base.wire.transport.sockets import discard_output_on_close

if sys.platform == "linux":  # Elsewhere, `kvorumctl console` imports this module but uses asyncio's transports.
    from select import EPOLLERR, EPOLLIN, EPOLLOUT

CHUNK_BYTES: Final = 128 * KIB
"""Output is encrypted this much at a time, which bounds the private copy that a slow reader holds."""

MAX_SEND_BUFFER_BYTES: Final = 512 * KIB
"""The cap for each of a connection's output buffers, unless the server has many connections."""

REFILL_S: Final = 0.01
"""The time for refilling writable sockets in each loop iteration. Each takes up to a millisecond."""

MAX_REFILLS: Final = 64
"""The writable sockets that one poll fetches."""

_PIECES_PER_SEND: Final = 256  # below IOV_MAX

Piece = bytes | memoryview


class Transports:
    """The established connections of one listening socket, with the poller and read buffer that they share."""

    def __init__(self, pool: MemoryPool | None = None) -> None:
        self.loop = asyncio.get_running_loop()
        self.pool = pool or MemoryPool(self.loop.call_later, self.loop.time, is_limited=False)
        self.poller = Poller(self._on_ready)
        self.output_poller = Poller(self._on_writable)
        """Full sockets have their own line, so that no request waits until thousands of them are refilled."""
        self.read_buffer = memoryview(bytearray(READ_BYTES))
        self.read_limits = ReadLimits()
        self.stale: OrderedDict[SocketTransport, int] = OrderedDict()
        """The stale connections that have input, in their turns, with the reads that each may still make in a row."""
        self._catch_up_at = 0.0
        self.open: set[SocketTransport] = set()
        self.eventual_bytes = 0
        """Their memory once each TLS client has a watch and a lease. The pings of gateways never grow."""
        self._is_closing = False

    def _on_ready(self) -> None:
        started_at = monotonic()
        self.poller.dispatch(self.read_limits.reads, until=started_at + READING_LIMIT_S)
        reading_s = monotonic() - started_at
        if reading_s > MIN_STEP_S:
            long_steps.record(reading_s)
        self.read_limits.adapt(reading_s)
        if self.stale and started_at >= self._catch_up_at:
            self._catch_up()

    def _on_writable(self) -> None:
        """Refills the next writable sockets, for one iteration's time."""
        started_at = monotonic()
        self.output_poller.dispatch(MAX_REFILLS, until=started_at + REFILL_S)
        if (refilling_s := monotonic() - started_at) > MIN_STEP_S:
            long_steps.record(refilling_s)

    def _catch_up(self) -> None:
        """Reads all input of a few stale connections, so that their newest calls get their responses in time."""
        started_at = monotonic()
        reading_s = 0.0
        while self.stale and reading_s < CATCH_UP_S:
            transport, reads = self.stale.popitem(last=False)
            if transport.catch_up() == READ_BYTES and reads > 1:
                self.stale[transport] = reads - 1
                self.stale.move_to_end(transport, last=False)
            reading_s = monotonic() - started_at
        self._catch_up_at = started_at + (1 + CATCH_UP_PAUSE) * reading_s
        if reading_s > MIN_STEP_S:
            long_steps.record(reading_s)

    def add(self, transport: SocketTransport) -> None:
        self.open.add(transport)
        self.eventual_bytes += transport.EVENTUAL_BYTES
        self.pool.connections += 1

    def remove(self, transport: SocketTransport) -> None:
        self.pool.connections -= 1
        self.open.remove(transport)
        self.stale.pop(transport, None)
        self.eventual_bytes -= transport.EVENTUAL_BYTES
        if self._is_closing:
            self.close_when_empty()

    def close_when_empty(self) -> None:
        self._is_closing = True
        if not self.open:
            self.poller.close()
            self.output_poller.close()


class State(Enum):
    OPEN = auto()
    HALF_CLOSED = auto()
    """After `write_eof`."""
    CLOSING = auto()
    """After `close`, until the output is sent."""
    CLOSED = auto()


class SocketTransport(asyncio.Transport):
    """A plaintext connection. Written data must not be modified afterwards."""

    _MEMORY_BYTES = CONNECTION_BYTES
    EVENTUAL_BYTES = CONNECTION_BYTES
    _INFO_ATTRIBUTES = MappingProxyType(
        {"socket": "_sock", "peername": "_peer", "account": "_account", "send_buffer_bytes": "_buffer_bytes"}
    )

    __slots__ = (
        "_account",
        "_buffer_bytes",
        "_chunk_bytes",
        "_events",
        "_high_bytes",
        "_is_direct",
        "_is_input_closed",
        "_is_read_paused",
        "_is_stale",
        "_is_write_paused",
        "_low_bytes",
        "_peer",
        "_protocol",
        "_queue",
        "_queued_bytes",
        "_resets",
        "_sock",
        "_state",
        "_tracked_bytes",
        "_transports",
        "_unsent",
        "_untracked_bytes",
    )

    def __init__(self, transports: Transports, sock: socket.socket, peer: object, protocol: asyncio.Protocol) -> None:
        """Takes ownership of the non-blocking `sock`. Call `start` next."""
        self._transports = transports
        self._sock = sock
        self._peer = peer
        self._protocol = protocol
        self._state = State.OPEN
        self._events = 0
        self._resets = False
        self._is_read_paused = self._is_write_paused = self._is_input_closed = False
        self._is_stale = False
        self._is_direct = True
        """Whether the connection is open and no output waits."""
        self._unsent: Piece = b""
        """Encoded output that the kernel has not accepted yet. It precedes the queue."""
        self._queue: deque[Piece] | None = None
        self._queued_bytes = 0
        self._tracked_bytes = self._untracked_bytes = 0
        """What it has sent before and after the pool was last notified."""
        self._account = transports.pool.ledger.new_account()
        self._buffer_bytes = transports.pool.socket_bytes(MIN_SEND_BUFFER_BYTES, MAX_SEND_BUFFER_BYTES)
        self._chunk_bytes = min(CHUNK_BYTES, self._buffer_bytes)
        self._high_bytes, self._low_bytes = 64 * KIB, 16 * KIB

    def start(self) -> None:
        self._transports.add(self)
        self._account.charge(self._MEMORY_BYTES, CONNECTIONS)
        self._update_events()
        try:
            self._protocol.connection_made(self)
        except OSError as error:
            self._lose(error)

    # asyncio.Transport.

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        attribute = self._INFO_ATTRIBUTES.get(name)
        return default if attribute is None else getattr(self, attribute)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.Protocol, protocol)

    def is_closing(self) -> bool:
        return not self._is_direct and self._state in (State.CLOSING, State.CLOSED)

    def pause_reading(self) -> None:
        self._is_read_paused = True
        self._update_events()

    def resume_reading(self) -> None:
        self._is_read_paused = False
        self._update_events()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        assert high is not None and low is not None and low <= high
        self._high_bytes, self._low_bytes = high, low

    def get_write_buffer_size(self) -> int:
        return len(self._unsent) + self._queued_bytes

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self._is_direct or len(data) > self._chunk_bytes:
            self.writelines((data,))
            return
        try:
            encoded = self._encode(data)  # type: ignore[arg-type]  # a call of `cast` would slow a fan-out
            try:
                sent = self._sock.send(encoded)
            except BlockingIOError:
                sent = 0
        except OSError as error:
            self._lose(error)
            return
        self._untracked_bytes += sent
        if sent < len(encoded):
            self._unsent = memoryview(encoded)[sent:]
            self._on_output_change()
        elif self._untracked_bytes > STALL_BYTES:
            self._track_output()

    @staticmethod
    def write_batch(transports: Sequence[SocketTransport], data: bytes) -> None:
        """`write` for distinct transports. It encrypts for all, and then sends to all in a loop without bytecode,
        because each system call evicts the interpreter and OpenSSL from the CPU's caches."""
        size = len(data)
        direct: list[SocketTransport] = []
        records: list[Piece] = []
        for transport in transports:
            if not transport._is_direct or size > transport._chunk_bytes:
                transport.writelines((data,))
                continue
            try:
                records.append(transport._encode(data))
                direct.append(transport)
            except OSError as error:
                transport._lose(error)
        sent_sizes: list[int] = []
        sends = map(call, [transport._sock.send for transport in direct], records, strict=True)
        while len(sent_sizes) < len(direct):
            try:
                sent_sizes.extend(sends)  # after an error, it continues with the next socket
            except OSError as error:
                if not isinstance(error, BlockingIOError):
                    direct[len(sent_sizes)]._lose(error)
                sent_sizes.append(0)
        for transport, record, sent in zip(direct, records, sent_sizes, strict=True):
            transport._untracked_bytes += sent
            if sent == len(record):
                if transport._untracked_bytes > STALL_BYTES:
                    transport._track_output()
            elif transport._state is not State.CLOSED:
                transport._unsent = memoryview(record)[sent:]
                transport._on_output_change()

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        if self._state is not State.OPEN:
            return
        if self._queue is None:
            self._queue = deque()
        pieces = list(list_of_data)
        self._queue.extend(pieces)
        self._queued_bytes += sum(map(len, pieces))
        if self._is_direct:
            self._flush()
        else:
            self._on_output_change()

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        if self._state is State.OPEN:
            self._state = State.HALF_CLOSED
            self._flush()

    def close(self) -> None:
        if not self.is_closing():
            self._state = State.CLOSING
            self._flush()

    def abort(self) -> None:
        self._lose(None)

    def set_resets(self, resets: bool) -> None:
        """Until `close` or `write_eof` has sent all output, any end of the connection, even by the death of the
        process, resets it. That shows the peer that the output is incomplete."""
        if self._state is not State.CLOSED:
            self._resets = resets
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))

    def mark_stale(self) -> None:
        """The input is so old that its clients have given up. A small read would bring only more of that, so the next
        read waits for its turn and is a whole one."""
        self._is_stale = True

    # For the pool.

    def backlogs(self) -> Iterator[Backlog]:
        """Yields the socket's unread output, for the pool's sweep.

        Less than a step of progress is no backlog: a healthy client always has a little in flight. A client that has
        emptied the kernel's queue waits for a busy server, so it cannot stall.
        """
        reported_bytes = kernel_output_bytes(self)
        kernel_bytes, is_coarse = reported_bytes or 0, reported_bytes is None
        if kernel_bytes + self.get_write_buffer_size() >= STALL_BYTES:
            pieces = (self._unsent, *(self._queue or ()))
            read_bytes = self._tracked_bytes + self._untracked_bytes - kernel_bytes
            drop = None if reported_bytes == 0 else self._drop_output
            yield Backlog(self, self._account, read_bytes, pieces, drop, kernel_bytes, is_coarse=is_coarse)

    def _drop_output(self) -> None:
        reject(Reason.STALLED_RESPONSE)
        discard_output_on_close(self)
        self.abort()

    def _track_output(self) -> None:
        self._transports.pool.output.track(self, self._untracked_bytes + self.get_write_buffer_size())
        self._tracked_bytes, self._untracked_bytes = self._tracked_bytes + self._untracked_bytes, 0

    # For the poller.

    def on_events(self, events: int) -> None:
        try:
            if events & EPOLLERR:
                self._raise_socket_error()
            if events != EPOLLIN and self._unsent:
                self._flush()
                if self._is_write_paused and not self.is_closing() and self.get_write_buffer_size() <= self._low_bytes:
                    self._is_write_paused = False
                    self._protocol.resume_writing()
            if events != EPOLLOUT and self._events & EPOLLIN:
                if self._is_stale:
                    self._transports.stale.setdefault(self, MAX_CATCH_UP_READS)
                else:
                    self._read(self._transports.read_limits.read_bytes)
        except OSError as error:
            self._lose(error)
        except BaseException:  # a bug, for the loop's exception handler
            self._lose(None)
            raise

    def catch_up(self) -> int:
        """Makes a whole read, and returns its size."""
        if not self._events & EPOLLIN:  # it was paused or closed while it waited
            return 0
        self._is_stale = False
        try:
            self._raise_socket_error()
            return self._read(READ_BYTES)
        except OSError as error:
            self._lose(error)
            return 0
        except BaseException:  # as above
            self._lose(None)
            raise

    def _raise_socket_error(self) -> None:
        """Linux still returns the input that preceded a reset. After a hang those requests are outdated: their client
        has moved to another server, and a late write would undo its newer ones."""
        if code := self._sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(code, os.strerror(code))

    def _read(self, max_bytes: int) -> int:
        buffer = self._transports.read_buffer
        try:
            size = self._sock.recv_into(buffer, max_bytes)
        except BlockingIOError:
            return 0
        if size:
            self._on_input(buffer[:size])
        else:
            self._on_eof()
        return size

    # Hooks for TLS.

    def _encode(self, data: Piece) -> Piece:
        return data

    def _advance_queue(self, queue: deque[Piece]) -> None:
        """Removes the next output from the queue, and sends it or leaves it in `_unsent`."""
        pieces = list(islice(queue, _PIECES_PER_SEND))
        try:
            sent = self._sock.sendmsg(pieces)
        except BlockingIOError:
            sent = 0
        for piece in pieces:
            queue.popleft()
            self._queued_bytes -= len(piece)
            if sent < len(piece):
                self._unsent = memoryview(piece)[sent:]
                return
            sent -= len(piece)

    def _on_input(self, data: memoryview) -> None:
        self._protocol.data_received(data.tobytes())

    def _on_eof(self) -> None:
        self._is_input_closed = True
        self._update_events()
        if not self._protocol.eof_received():
            self.close()

    def _wants_input(self) -> bool:
        return not (self._is_read_paused or self._is_input_closed or self._state is State.CLOSING)

    def _finish_closing(self) -> None:
        """All output of a closing connection is sent."""
        self._lose(None)

    # Internals.

    def _flush(self) -> None:
        """Sends output until the socket is full."""
        size_bytes = self.get_write_buffer_size()
        try:
            while self._unsent or self._queue:
                if self._queue and not self._unsent:
                    self._advance_queue(self._queue)
                    continue
                sent = self._sock.send(self._unsent)
                if sent < len(self._unsent):
                    self._unsent = memoryview(self._unsent)[sent:]
                    break
                self._unsent = b""
            else:
                self._queue = None
                if self._resets and self._state is not State.OPEN:
                    self.set_resets(False)
                if self._state is State.HALF_CLOSED:
                    self._sock.shutdown(socket.SHUT_WR)
                elif self._state is State.CLOSING:
                    self._finish_closing()
        except BlockingIOError:
            pass
        except OSError as error:
            self._lose(error)
        self._untracked_bytes += size_bytes - self.get_write_buffer_size()
        self._on_output_change()

    def _on_output_change(self) -> None:
        self._is_direct = self._state is State.OPEN and not self._unsent
        self._update_events()
        if self._unsent or self._untracked_bytes > STALL_BYTES:
            self._track_output()
        if not self._is_write_paused and self.get_write_buffer_size() > self._high_bytes:
            self._is_write_paused = True
            self._protocol.pause_writing()

    def _update_events(self) -> None:
        events = 0
        if self._state is not State.CLOSED:
            events = (EPOLLIN if self._wants_input() else 0) | (EPOLLOUT if self._unsent else 0)
        changed, self._events = events ^ self._events, events
        if changed & EPOLLIN:
            self._transports.poller.watch(self._sock.fileno(), events & EPOLLIN, self)
        if changed & EPOLLOUT:
            self._transports.output_poller.watch(self._sock.fileno(), events & EPOLLOUT, self)

    def _lose(self, error: OSError | None) -> None:
        if self._state is State.CLOSED:
            return
        self._state = State.CLOSED
        self._unsent, self._queue, self._queued_bytes = b"", None, 0
        self._on_output_change()
        self._sock.close()
        self._transports.loop.call_soon(self._notify_lost, error)

    def _notify_lost(self, error: OSError | None) -> None:
        protocol, self._protocol = self._protocol, _NO_PROTOCOL
        self._transports.remove(self)
        self._account.charge(-self._MEMORY_BYTES, CONNECTIONS)
        protocol.connection_lost(error)


_NO_PROTOCOL: Final = asyncio.Protocol()
