"""The two ways to a process: datagrams for small frames, ZeroMQ's queue for all others.

A datagram is read by the process's own thread, so one thread wakes up where a ZeroMQ message wakes three: its sender's
and its receiver's I/O thread, too. That is most of what a lone request costs. But a socket holds few datagrams, and no
large ones. What it does not take goes through the queue, which takes everything. So frames may overtake each other on
the way; each has a number, and the inbox puts those of one sender in order.
"""

from __future__ import annotations

import select
import socket
from typing import Final, Protocol

import zmq

from kvorum.node.links.frames import Frame, Kind, pack, unpack

DATAGRAM_BYTES: Final = 120 << 10
"""Larger frames go through the queue: they are batches, for which a wake-up is nothing. Each receive allocates this
much, so it stays below the 128 KiB from which glibc maps memory."""

MOST_FRAMES: Final = 256
"""Frames taken in at once, so that one turn stays short."""

AWAITED: Final = frozenset({Kind.AHEAD, Kind.ANSWERS})
"""Whoever sent one of these waits for what is made of it, or a client does. So nothing is looked for behind it."""


class QueueIn(Protocol):
    """A ZeroMQ PULL socket."""

    def recv(self, flags: int, /) -> bytes:
        """Raises zmq.Again when it is empty."""

    def close(self, linger: int, /) -> None: ...


class QueueOut(Protocol):
    """A ZeroMQ PUSH socket without a high-water mark."""

    def send(self, data: bytes, flags: int, /) -> object: ...

    def close(self, linger: int, /) -> None: ...


class DatagramsIn(Protocol):
    """A datagram socket that does not block."""

    def has_more(self) -> bool:
        """Whether one is there."""

    def recv(self, size_bytes: int, /) -> bytes:
        """Raises BlockingIOError when none is there."""

    def close(self) -> None: ...


class DatagramsOut(Protocol):
    """Where datagrams go."""

    def send(self, data: bytes, /) -> object:
        """Raises OSError when they are not taken: for want of room, or since nobody is there yet."""

    def close(self) -> None: ...


class Inbox:
    """What comes to one process, each sender's frames in the order in which they were sent."""

    def __init__(self, queue: QueueIn, datagrams: DatagramsIn) -> None:
        self._queue = queue
        self._datagrams = datagrams
        self._next: dict[int, int] = {}  # by sender: the number of the frame that is due
        self._early: dict[tuple[int, int], Frame] = {}  # by sender and number: came before the one that is due
        self.left = False
        """The queue may hold more: read it again without waiting."""

    def read(self, *, queued: bool) -> list[Frame]:
        """The frames that are there; with `queued` false those in the queue are left there. No datagram is looked for
        behind one of `AWAITED`.

        To look into an empty queue costs 3 us, 10 in a process that has just been woken.
        """
        frames: list[Frame] = []
        datagrams = self._datagrams
        has_more = not queued or datagrams.has_more()  # without the queue it was they that called
        while has_more:
            try:
                datagram = datagrams.recv(DATAGRAM_BYTES)
            except BlockingIOError:
                break  # they were read since, when the queue was
            frame = unpack(datagram)
            self._take(frame, frames)
            has_more = frame.kind not in AWAITED and len(frames) < MOST_FRAMES and datagrams.has_more()
        if queued:
            self.left = self._read_queue(frames)
        return frames

    def _read_queue(self, frames: list[Frame]) -> bool:
        receive = self._queue.recv
        try:
            for _ in range(MOST_FRAMES):
                self._take(unpack(receive(zmq.NOBLOCK)), frames)
        except zmq.Again:
            return False
        return True

    def _take(self, frame: Frame, frames: list[Frame]) -> None:
        sender, number = frame.sender, frame.number
        if number != self._next.get(sender, 0):
            assert number > self._next.get(sender, 0), f"frame {number} came again, or has the number of another"
            self._early[sender, number] = frame
            return
        frames.append(frame)
        self._next[sender] = number + 1
        if self._early:
            self._take_early(sender, number + 1, frames)

    def _take_early(self, sender: int, due: int, frames: list[Frame]) -> None:
        while (frame := self._early.pop((sender, due), None)) is not None:
            frames.append(frame)
            due += 1
        self._next[sender] = due

    def close(self) -> None:
        """What has not been read is gone."""
        self._queue.close(0)
        self._datagrams.close()


class Sender:
    """Frames of the process `sender` on their way to one inbox."""

    def __init__(self, sender: int, queue: QueueOut, datagrams: DatagramsOut) -> None:
        self._sender = sender
        self._queue = queue
        self._datagrams = datagrams
        self._number = 0

    def send(self, kind: int, start: int, payload: bytes) -> None:
        """Sends one frame, and never blocks."""
        frame = pack(self._sender, kind, start, payload, self._number)
        self._number += 1
        if len(frame) <= DATAGRAM_BYTES:
            try:
                self._datagrams.send(frame)
            except OSError:
                pass  # the queue takes it
            else:
                return
        self._queue.send(frame, zmq.NOBLOCK)

    def close(self) -> None:
        """Nothing unsent is kept."""
        self._queue.close(0)
        self._datagrams.close()


class BoundDatagrams:
    """`DatagramsIn`, bound at `path`."""

    def __init__(self, path: str) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(path)
        self._socket.setblocking(False)
        self.recv = self._socket.recv
        self.fileno = self._socket.fileno
        self._poll = select.epoll()  # a look costs 0.7 us, an empty socket's exception 3
        self._poll.register(self._socket, select.EPOLLIN)

    def has_more(self) -> bool:
        """See DatagramsIn."""
        return bool(self._poll.poll(0, 1))

    def close(self) -> None:
        """See DatagramsIn."""
        self._poll.close()
        self._socket.close()


class Datagrams:
    """`DatagramsOut` to the socket at `path`, which may be bound later."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        self.send = self._connect_and_send
        """Raises OSError when the datagram is not taken."""

    def _connect_and_send(self, data: bytes, /) -> int:
        self._socket.connect(self._path)
        self.send = self._socket.send
        return self._socket.send(data)

    def close(self) -> None:
        """Nothing more is sent."""
        self._socket.close()
