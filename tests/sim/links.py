"""The links between a member's processes, without their sockets: everything else is the real `Links`.

Each way, ZeroMQ's queue and the datagrams, keeps the order of what one process sends to one inbox of another, and
nothing more: the two ways, data and control, and two senders may overtake each other. Nothing is lost while both live.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from math import inf
from typing import NamedTuple

import zmq

from kvorum.node.links.inbox import Inbox, Sender
from kvorum.node.links.link import Inlet
from kvorum.node.links.link_zmq import Links
from tests.sim.clock import Scheduler

_EMPTY = zmq.Again()
_FULL = BlockingIOError()
MOST_DATAGRAMS = 3
"""That lie in one socket: Linux takes 11 by default."""


class _Socket:
    """The receiving end of one way: ZeroMQ's queue, or datagrams."""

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


class _End:
    """The sending end: what is sent arrives later, and in order."""

    def __init__(self, links: GenerationLinks, to: _Socket, most: float = inf) -> None:
        self._links = links
        self._to = to
        self._most = most
        self._last_s = 0.0

    def send(self, data: bytes, _flags: int = 0) -> None:
        links, to = self._links, self._to
        if len(to.frames) + to.in_flight >= self._most:
            raise _FULL.with_traceback(None)
        scheduler = links.scheduler
        at_s = self._last_s = max(self._last_s, scheduler.now_s + scheduler.elapsed_s + links.delay_s())
        to.in_flight += 1
        scheduler.at(at_s, lambda: self._arrive(data))

    def _arrive(self, data: bytes) -> None:
        self._to.in_flight -= 1
        if self._links.alive:
            self._to.frames.append(data)
            self._to.wake()

    def close(self, _linger: int = 0) -> None:
        pass


class _Place(NamedTuple):
    """Where an inbox is."""

    queue: _Socket
    datagrams: _Socket


class GenerationLinks:
    """All inboxes of one generation of a member. When it dies, what is on its way is gone."""

    def __init__(self, scheduler: Scheduler, window_bytes: int) -> None:
        self.scheduler = scheduler
        self.window_bytes = window_bytes
        self.alive = True
        self._places: dict[tuple[int, bool], _Place] = {}

    def delay_s(self) -> float:
        """How long a frame is under way: mostly tens of microseconds, now and then a scheduler's whim."""
        random = self.scheduler.random
        return random.uniform(0.00002, 0.0002) if random.random() < 0.97 else random.uniform(0.0002, 0.02)

    def add(self, process: int, wake: Callable[[], None]) -> None:
        """A process, and how it is woken; all before the first `links_of`."""
        for control in (False, True):
            self._places[process, control] = _Place(_Socket(wake, _EMPTY), _Socket(wake, _FULL))

    def links_of(self, process: int, peers: Iterable[int]) -> SimulatedLinks:
        """The links of one process."""
        return SimulatedLinks(self, process, peers)

    def place(self, process: int, *, control: bool) -> _Place:
        """Where a process's inbox is."""
        return self._places[process, control]


class SimulatedLinks(Links):
    """`Links` on sockets in memory."""

    def __init__(self, generation: GenerationLinks, process: int, peers: Iterable[int]) -> None:
        self.process = process
        self._places = [generation.place(process, control=control) for control in (False, True)]
        self._data, self._control = (Inbox(*place) for place in self._places)
        self._out = {peer: self._to(generation, peer, control=False) for peer in peers}
        self._out_control = {peer: self._to(generation, peer, control=True) for peer in peers}
        self._window_bytes = generation.window_bytes
        self._init_streams()

    def inlet(self, sender: int, kind: int) -> Inlet:
        """See Links."""
        inlet = self._inlets.get((sender, kind))
        if inlet is None:
            inlet = self._inlets[sender, kind] = Inlet(self._window_bytes)
        return inlet

    def _to(self, generation: GenerationLinks, peer: int, *, control: bool) -> Sender:
        queue, datagrams = generation.place(peer, control=control)
        return Sender(self.process, _End(generation, queue), _End(generation, datagrams, MOST_DATAGRAMS))

    @property
    def control_waiting(self) -> bool:
        """Whether anything has come for control."""
        return any(socket.frames for socket in self._places[True])

    @property
    def waiting(self) -> bool:
        """Whether anything has come."""
        return any(socket.frames for place in self._places for socket in place)
