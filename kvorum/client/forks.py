"""Separates a forked child's client objects from the parent's.

A fork in C, as by uWSGI, runs no Python hook. So objects call `check` before they use their state, and the hook only
makes that happen earlier. It just resets state, because most children never use the client. Objects reconnect at their
next use.
"""

import atexit
import os
import socket
import sys
import threading
from typing import TYPE_CHECKING, Any, Final, Protocol
from weakref import ref

from kvorum.base.runtime.platforms import after_fork, unix_family


class Forkable(Protocol):
    def _after_fork(self) -> object:
        """Resets the object in the child. Returns the parent's objects that it has dropped."""


class Checked:
    """Calls `check` at every access to an attribute. Objects on a hot path call it themselves, less often."""

    if not TYPE_CHECKING:  # mypy would accept any attribute

        def __getattribute__(self, name: str) -> Any:
            check()
            return object.__getattribute__(self, name)


class _Registry:
    """Weak references without callbacks: Python would discard a signal's exception that arrives in one."""

    def __init__(self) -> None:
        self._references: dict[object, ref[Forkable | socket.socket]] = {}
        self._prune_at = 0
        self._pid = os.getpid()
        self._resetting_pid = 0
        self._gevent_watcher: Any = None
        self._locks: dict[int, threading.RLock] = {}
        """By process, because a child may inherit a lock that is held."""

    def add(self, item: Forkable | socket.socket) -> None:
        self.check()  # first, or the child's own object would be reset
        if self._gevent_watcher is None and uses_gevent():  # a child's greenlets would read the parent's sockets
            self._gevent_watcher = sys.modules["gevent"].get_hub().loop.fork(ref=False)
            self._gevent_watcher.start(self.check)
        references = self._references
        references[object()] = ref(item)
        if len(references) > self._prune_at:
            for key, reference in references.copy().items():
                if reference() is None:
                    references.pop(key, None)
            self._prune_at = 2 * len(references) + 64

    def check(self) -> None:
        if self._pid != (pid := os.getpid()):
            with self._locks.setdefault(pid, threading.RLock()):  # the child's other threads wait for the reset
                if pid not in (self._pid, self._resetting_pid):
                    try:
                        self._resetting_pid = pid
                        self._reset_all()
                        self._pid = pid
                    finally:
                        self._resetting_pid = 0

    def _reset_all(self) -> None:
        for item in [reference() for reference in self._references.values()]:
            if isinstance(item, socket.socket) or hasattr(item, "fileno"):  # gevent replaces the class
                disconnect(item.fileno())  # type: ignore[union-attr]
            elif item is not None:
                _keep_forever(item._after_fork())


_registry: Final = _Registry()

check: Final = _registry.check
"""Resets all registered objects, at its first call in a forked child."""
after_fork(check)

register: Final = _registry.add
"""In each forked child, resets this object or disconnects this socket."""


def disconnect(descriptor: int) -> None:
    """Replaces the child's copy of a socket with an unconnected one, so that code that still uses it gets an error.
    Closing it would free its number for another file."""
    if descriptor >= 0:
        with socket.socket(unix_family()) as unconnected:
            os.dup2(unconnected.fileno(), descriptor, inheritable=False)


def set_event(event: Any) -> None:
    """Sets an event in the child, where a thread that no longer exists may hold the event's lock."""
    if hasattr(event, "_at_fork_reinit") and not uses_gevent():
        event._at_fork_reinit()
    event.set()


def uses_gevent() -> bool:
    """Whether threads are greenlets, which continue in a forked child."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def uses_eventlet() -> bool:
    """Whether threads are eventlet's greenlets, all of which an ordinary event loop would block."""
    patcher = sys.modules.get("eventlet.patcher")
    return patcher is not None and bool(patcher.is_monkey_patched("thread"))


_inherited: Final[list[object]] = []


def _keep_forever(inherited: object) -> None:
    """Collecting the parent's tasks would run their cleanup, and collecting its loop would alter the parent's epoll."""
    if inherited is not None:
        _inherited.append(inherited)


@atexit.register
def _outlive_interpreter() -> None:
    check()
    if _inherited:
        import ctypes

        ctypes.pythonapi.Py_IncRef(ctypes.py_object(_inherited))
