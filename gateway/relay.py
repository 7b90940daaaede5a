"""The gateway's zero-copy relay between two sockets, using splice(2) through pipes.

Each direction belongs to the side that it reads from. Data stays in a pipe only while the receiver is blocked; reading
then stops, which applies backpressure. Unblocked directions share one pipe, so an idle connection costs only its two
sockets. At most `pipes_max` directions hold their own pipe; others buffer up to 64 KiB in memory.

Half-closes and resets are propagated.
"""

import fcntl
import os
import select
import socket
import struct
from typing import Final, NamedTuple

IN: Final = select.EPOLLIN
OUT: Final = select.EPOLLOUT

PIPE_BYTES: Final = 1 << 20
"""Requested pipe size, the maximum for an unprivileged process. A GB costs 0.21 s of CPU at 1 MiB, against 0.31 to 0.50
s at the default 64 KiB."""

SMALL_READ_BYTES: Final = 1 << 16
"""Read size when no spare pipe is available. Unsent data is buffered in memory."""

FREE_PIPES_MAX: Final = 16
"""Idle pipes pooled for reuse. Further ones are closed."""

_FLAGS: Final = os.SPLICE_F_NONBLOCK | os.SPLICE_F_MOVE
_RESET: Final = struct.pack("ii", 1, 0)

_splice = os.splice


class Pipe(NamedTuple):
    """The two non-blocking ends of a pipe."""

    read_fd: int
    write_fd: int


class Side:
    """One socket of a relayed connection, and the direction that reads from it.

    `peer` is the other side, deleted on close. Data not yet sent to it is in `pipe` (`pipe_bytes`) or `held`. `ended`
    means that reading has finished, `shut` that writing has.
    """

    __slots__ = ("ended", "fd", "held", "mask", "peer", "pipe", "pipe_bytes", "registered", "shut", "sock")

    peer: "Side"

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.fd = sock.fileno()
        self.mask = 0
        self.registered = False
        self.pipe: Pipe | None = None
        self.pipe_bytes = 0
        self.held = b""
        self.ended = False
        self.shut = False


class Relay:
    """The relay for all established connections. It owns their non-blocking sockets after `join`.

    The event loop calls `on_event` for descriptors in `sides`, and `close_dead` after each batch of events, so that no
    descriptor is reused while the batch may hold events for it.
    """

    def __init__(self, epoll: select.epoll, pipes_max: int) -> None:
        """Raises OSError if no pipe can be created."""
        self.sides: dict[int, Side] = {}
        self._epoll = epoll
        self._dead: list[socket.socket] = []
        self._pipes_max = pipes_max
        self._kept = 0
        self._free: list[Pipe] = []
        self._shared = _make_pipe()
        self._read_bytes = PIPE_BYTES if pipes_max else SMALL_READ_BYTES

    @property
    def connections(self) -> int:
        """Connections not yet closed; each has two sockets."""
        return (len(self.sides) + len(self._dead)) // 2

    def join(self, client: socket.socket, backend: socket.socket) -> None:
        """Relay between two connected sockets until both directions close.

        Closes them and raises OSError if they cannot be registered with epoll.
        """
        one, other = Side(client), Side(backend)
        one.peer, other.peer = other, one
        for side in (one, other):
            self.sides[side.fd] = side
        try:
            for side in (one, other):
                self._watch(side, IN)
        except OSError:
            self._close(one)
            raise

    def on_event(self, side: Side, events: int) -> None:
        """Handle an epoll event: readable, writable or failed."""
        if events & OUT:
            self._move(side.peer)
        if events & ~OUT and self.sides.get(side.fd) is side:
            if side.mask & IN:
                self._move(side)
            else:  # reading is paused, so this must be an error
                self._abort(side)

    def close_dead(self) -> None:
        """Close the sockets of finished connections."""
        for sock in self._dead:
            sock.close()
        self._dead.clear()

    def end_all(self) -> None:
        """Close all connections as if both sides had sent EOF. Buffered data is still sent."""
        for side in list(self.sides.values()):
            if self.sides.get(side.fd) is side and not side.ended:
                self._end(side)

    def drop_all(self) -> None:
        """Close all connections without waiting for buffered data."""
        for side in list(self.sides.values()):
            if self.sides.get(side.fd) is side:
                self._close(side)

    def close(self) -> None:
        """Close everything now."""
        self.drop_all()
        self.close_dead()
        for pipe in (self._shared, *self._free):
            _close_pipe(pipe)
        self._free.clear()

    def _move(self, source: Side) -> None:
        """Move as much data from the source as its peer accepts.

        Reads only once, for fairness: at 4 MiB per iteration, eight saturated streams were 20 % slower. After a short
        read there is rarely more, and an empty read costs 3 us.
        """
        sink = source.peer
        pipe = source.pipe or self._shared
        left = source.pipe_bytes
        has_read = False
        try:
            if source.held and not self._send_held(source, sink):
                return
            while True:
                if left:
                    try:
                        sent = _splice(pipe.read_fd, sink.fd, left, flags=_FLAGS)
                    except BlockingIOError:
                        sent = 0
                    left -= sent
                    if left:
                        self._wait(source, sink, pipe, left)
                        return
                if has_read or source.ended:
                    break
                has_read = True
                try:
                    left = _splice(source.fd, pipe.write_fd, self._read_bytes, flags=_FLAGS)
                except BlockingIOError:
                    break
                if not left:
                    source.ended = True
        except OSError:
            source.pipe_bytes = left
            self._abort(source)
            return
        if source.pipe is not None:
            source.pipe_bytes = 0
            self._give_back(source)
        if source.ended:
            self._end(source)
        elif not source.mask & IN:
            self._watch(source, source.mask | IN)
            self._watch(sink, sink.mask & ~OUT)

    def _send_held(self, source: Side, sink: Side) -> bool:
        """Send buffered data. Returns whether the buffer is empty."""
        try:
            source.held = source.held[sink.sock.send(source.held) :]
        except BlockingIOError:
            return False
        return not source.held

    def _wait(self, source: Side, sink: Side, pipe: Pipe, left: int) -> None:
        """Keep `left` bytes in the pipe and pause reading until the sink is writable."""
        if source.pipe is None:
            other = self._take_pipe()
            if other is None:
                source.held = _drain(pipe, left)
                left = 0
            else:
                source.pipe = pipe
                self._shared = other
        source.pipe_bytes = left
        self._watch(source, source.mask & ~IN)
        self._watch(sink, sink.mask | OUT)

    def _end(self, source: Side) -> None:
        """Handle EOF from the source: half-close the sink once all data is sent."""
        source.ended = True
        sink = source.peer
        if source.pipe_bytes or source.held or sink.shut:
            return
        try:
            sink.sock.shutdown(socket.SHUT_WR)
        except OSError:
            self._abort(source)
            return
        sink.shut = True
        if source.shut:
            self._close(source)
            return
        self._watch(source, source.mask & ~IN)
        self._watch(sink, sink.mask & ~OUT)

    def _abort(self, side: Side) -> None:
        """Reset the peer of a failed side."""
        for each in (side, side.peer):
            each.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        self._close(side)

    def _close(self, side: Side) -> None:
        peer = side.peer
        del side.peer, peer.peer  # break the reference cycle
        for each in (side, peer):
            if each.pipe is not None:
                self._give_back(each)
            elif each.pipe_bytes:
                _drain(self._shared, each.pipe_bytes)
            del self.sides[each.fd]
            if each.registered:
                self._epoll.unregister(each.fd)
            self._dead.append(each.sock)

    def _watch(self, side: Side, mask: int) -> None:
        """Set a side's epoll mask.

        Epoll reports errors even with an empty mask, which is wanted. But it would also report a hang-up endlessly
        while that side's data waits for the peer.
        """
        if mask or not side.shut:
            if not side.registered:
                self._epoll.register(side.fd, mask)
                side.registered = True
            elif mask != side.mask:
                self._epoll.modify(side.fd, mask)
        elif side.registered:
            self._epoll.unregister(side.fd)
            side.registered = False
        side.mask = mask

    def _take_pipe(self) -> Pipe | None:
        if self._free:
            pipe = self._free.pop()
        elif self._kept >= self._pipes_max:
            return None
        else:
            try:
                pipe = _make_pipe()
            except OSError:
                self._read_bytes = SMALL_READ_BYTES
                return None
        self._kept += 1
        if self._kept >= self._pipes_max:
            self._read_bytes = SMALL_READ_BYTES
        return pipe

    def _give_back(self, source: Side) -> None:
        assert source.pipe is not None
        if not source.pipe_bytes and len(self._free) < FREE_PIPES_MAX:
            self._free.append(source.pipe)
        else:
            _close_pipe(source.pipe)
        source.pipe = None
        self._kept -= 1
        self._read_bytes = PIPE_BYTES


def _make_pipe() -> Pipe:
    pipe = Pipe(*os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC))
    try:
        fcntl.fcntl(pipe.write_fd, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    except PermissionError:
        return pipe  # the user's pipe memory limit is reached; a smaller pipe works too
    return pipe


def _close_pipe(pipe: Pipe) -> None:
    os.close(pipe.read_fd)
    os.close(pipe.write_fd)


def _drain(pipe: Pipe, size_bytes: int) -> bytes:
    """Read the pipe's contents."""
    chunks: list[bytes] = []
    while size_bytes:
        chunks.append(os.read(pipe.read_fd, size_bytes))
        size_bytes -= len(chunks[-1])
    return b"".join(chunks)
