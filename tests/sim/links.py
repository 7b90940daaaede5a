"""The links between a member's processes with in-memory sockets; everything else is the real `Links`.

Each transport, ZeroMQ's queue and the datagrams, keeps the order from one process to one inbox, and nothing more: the
two transports, data and control, and two senders may overtake each other. Nothing is lost while both processes live.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from typing import NamedTuple

import zmq

from kvorum.node.links.frames import Frame
from kvorum.node.links.inbox import Inbox, Sender
from kvorum.node.links.link import Inlet
from kvorum.node.links.link_zmq import Links
from tests.sim.clock import Scheduler

_EMPTY = zmq.Again()
_FULL = BlockingIOError()
MAX_DATAGRAMS = 3
"""Queued per socket: Linux allows 11 by default."""


class _ReceivingSocket:
    """Of ZeroMQ's queue, or of datagrams."""

    def __init__(self, wake: Callable[[], None], empty: Exception) -> None:
        self.frames: deque[bytes] = deque()
        self.wake = wake
        self.in_flight = 0
        self._empty = empty

    def recv(self, _flags: int) -> bytes:
        if not self.frames:
            raise self._empty.with_traceback(None)  # making one takes 7 us
        return self.frames.popleft()

    def has_more(self) -> bool:
        return bool(self.frames)

    def close(self, _linger: int = 0) -> None:
        self.frames.clear()


class _SendingSocket:
    """Frames arrive later, and in order."""

    def __init__(self, links: GenerationLinks, to: _ReceivingSocket, max_frames: float = inf) -> None:
        self._links = links
        self._to = to
        self._max_frames = max_frames
        self._last_s = 0.0

    def send(self, data: bytes, _flags: int = 0) -> None:
        links, to = self._links, self._to
        if len(to.frames) + to.in_flight >= self._max_frames:
            raise _FULL.with_traceback(None)
        scheduler = links.scheduler
        at_s = self._last_s = max(self._last_s, scheduler.now_s + scheduler.elapsed_s + links.delay_s())
        to.in_flight += 1
        scheduler.call_at(at_s, partial(self._arrive, data))

    def _arrive(self, data: bytes) -> None:
        self._to.in_flight -= 1
        if self._links.alive:
            self._to.frames.append(data)
            self._to.wake()

    def close(self, _linger: int = 0) -> None:
        pass


class _InboxSockets(NamedTuple):
    queue: _ReceivingSocket
    datagrams: _ReceivingSocket


class GenerationLinks:
    """All inboxes of one generation of a member. Frames in flight are lost when it dies."""

    def __init__(self, scheduler: Scheduler, window_bytes: int) -> None:
        self.scheduler = scheduler
        self.window_bytes = window_bytes
        self.alive = True
        self._inboxes: dict[tuple[int, bool], _InboxSockets] = {}

    def delay_s(self) -> float:
        """A frame's latency: usually tens of microseconds, occasionally a scheduling delay."""
        random = self.scheduler.random
        return random.uniform(0.00002, 0.0002) if random.random() < 0.97 else random.uniform(0.0002, 0.02)

    def add(self, process: int, wake: Callable[[], None]) -> None:
        """Registers a process and its wake-up callback. Add all before the first `links_of`."""
        for control in (False, True):
            self._inboxes[process, control] = _InboxSockets(
                _ReceivingSocket(wake, _EMPTY), _ReceivingSocket(wake, _FULL)
            )

    def links_of(self, process: int, peers: Iterable[int]) -> SimulatedLinks:
        return SimulatedLinks(self, process, peers)

    def inbox_sockets(self, process: int, *, control: bool) -> _InboxSockets:
        return self._inboxes[process, control]


class SimulatedLinks(Links):
    """`Links` on sockets in memory."""

    def __init__(self, generation: GenerationLinks, process: int, peers: Iterable[int]) -> None:
        self.process = process
        inboxes = [generation.inbox_sockets(process, control=control) for control in (False, True)]
        self._data, self._control = (Inbox(*sockets) for sockets in inboxes)
        self._data_frames, self._control_frames = ((queue.frames, datagrams.frames) for queue, datagrams in inboxes)
        self._out = {peer: self._sender_to(generation, peer, control=False) for peer in peers}
        self._out_control = {peer: self._sender_to(generation, peer, control=True) for peer in peers}
        self._window_bytes = generation.window_bytes
        self._init_streams()

    def inlet(self, sender: int, kind: int) -> Inlet:
        """See Links."""
        inlet = self._inlets.get((sender, kind))
        if inlet is None:
            inlet = self._inlets[sender, kind] = Inlet(self._window_bytes)
        return inlet

    def _sender_to(self, generation: GenerationLinks, peer: int, *, control: bool) -> Sender:
        queue, datagrams = generation.inbox_sockets(peer, control=control)
        return Sender(
            self.process, _SendingSocket(generation, queue), _SendingSocket(generation, datagrams, MAX_DATAGRAMS)
        )

    @property
    def control_waiting(self) -> bool:
        return any(self._control_frames)

    @property
    def waiting(self) -> bool:
        return any(self._data_frames) or any(self._control_frames)

    # Most iterations find an inbox empty, and the real code learns that from an exception, which is slow.

    def receive(self, *, queued: bool = True) -> list[Frame]:
        return super().receive(queued=queued) if any(self._data_frames) or self._data.has_more_queued else []

    def receive_control(self, *, queued: bool = True) -> list[Frame]:
        return super().receive_control(queued=queued) if any(self._control_frames) else []
