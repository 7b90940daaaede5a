"""A set of sockets that an event loop watches as one descriptor, so that each set gets a bounded share of the loop.

The loop's own `add_reader` would run every ready socket in each iteration. uvloop also stops watching a socket after
one callback for EPOLLERR, although data may precede the error.
"""

import asyncio
import select
from collections import deque
from collections.abc import Callable
from math import inf
from time import monotonic
from typing import Protocol


class Pollable(Protocol):
    def on_events(self, events: int, /) -> None:
        """The socket is ready; `events` is epoll's mask."""


class Poller:
    """A level-triggered epoll. The kernel serves ready sockets round-robin (epoll_wait(2), "Notes")."""

    __slots__ = ("_epoll", "_loop", "_unserved", "_watched")

    def __init__(self, on_ready: Callable[[], object]) -> None:
        """`on_ready` is called in each loop iteration in which a socket is ready, and calls `dispatch`."""
        self._loop = asyncio.get_running_loop()
        self._epoll = select.epoll()
        self._watched: dict[int, Pollable] = {}
        self._unserved: deque[tuple[int, int]] = deque()
        """The sockets, with their events, for which the last `dispatch` had no time."""
        self._loop.add_reader(self._epoll.fileno(), on_ready)

    def watch(self, fd: int, events: int, pollable: Pollable) -> None:
        """Sets the events of interest. Call it with 0 before closing the socket."""
        if not events:
            if self._watched.pop(fd, None) is not None:
                self._epoll.unregister(fd)
        elif fd in self._watched:
            self._epoll.modify(fd, events)
        else:
            self._epoll.register(fd, events)
            self._watched[fd] = pollable

    def dispatch(self, max_sockets: int, until: float = inf) -> bool:
        """Serves ready sockets, and returns whether there were any. From the time `until`, the others stay in line."""
        watched = self._watched
        unserved = self._unserved
        if not unserved:
            unserved.extend(self._epoll.poll(0, max_sockets))
        has_ready = bool(unserved)
        while unserved:
            fd, events = unserved.popleft()
            pollable = watched.get(fd)
            if pollable is not None:  # else an earlier callback has closed it
                pollable.on_events(events)
            if unserved and monotonic() > until:
                # Any of them may be reset before its turn, so each checks for that.
                self._unserved = deque((fd, events | select.EPOLLERR) for fd, events in unserved)
                break
        return has_ready

    def close(self) -> None:
        if not self._epoll.closed:
            self._loop.remove_reader(self._epoll.fileno())
            self._epoll.close()
            self._watched.clear()
