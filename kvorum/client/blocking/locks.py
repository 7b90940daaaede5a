"""The blocking wrappers of locks and elections (`recipes/locks.py`)."""

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Self, cast

from kvorum.client.blocking.runner import Runner
from kvorum.client.blocking.scoped import Scoped
from kvorum.client.exceptions import EtcdError, LockError
from kvorum.client.interfaces import Timeout
from kvorum.client.interrupts import Undo
from kvorum.client.operations import Condition
from kvorum.client.recipes.locks import AsyncHold, AsyncLock, AsyncTerm
from kvorum.client.recipes.tenures import Tenure, Tenures
from kvorum.client.values import Text
from kvorum.pb import rpc_pb2 as rpc


class Hold[H: AsyncHold](Scoped):
    """The base of locks and election terms. `with` acquires it, and never runs its body without it.

    A thread cannot be cancelled, so a long body should poll `lost` or `check`. After a loss the block raises LockLost.
    Threads that share the object take turns.
    """

    def __init__(self, runner: Runner, inner: H) -> None:
        self._runner = runner
        self._inner = inner
        inner._tenures = Tenures(threading.current_thread, threading.Event)

    @property
    def lost(self) -> threading.Event:
        """Set when its key was deleted, or its lease has expired, was revoked or was not renewed in time."""
        return cast("threading.Event", self._inner.lost)

    @property
    def name(self) -> bytes:
        return self._inner.name

    @property
    def locked(self) -> bool:
        """Whether the caller holds it, and its lease cannot have expired."""
        return self._inner.locked

    @property
    def key(self) -> bytes:
        """The holder's key. Raises LockError when it is not held."""
        return self._inner.key

    @property
    def lease_id(self) -> int:
        """The ID of the holder's lease. Raises LockError when it is not held."""
        return self._inner.lease_id

    @property
    def header(self) -> rpc.ResponseHeader:
        """The header of the response that created the key. Raises LockError when it is not held."""
        return self._inner.header

    @property
    def fence(self) -> int:
        """A fencing token, which increases with every holder. Raises LockError when it is not held."""
        return self._inner.fence

    @property
    def held(self) -> Condition:
        """A transaction condition: the caller is still the holder. Raises LockError when it is not held."""
        return self._inner.held

    def check(self) -> None:
        """Raises LockLost unless `locked` is true."""
        self._inner.check()

    def acquire(self, *, wait: float | None = None) -> Self:
        """Acquire it, waiting at most `wait` seconds (0: do not wait), also through an outage. Raises LockTimeout,
        and LockLost if it loses its place meanwhile."""
        return self._runner.acquire(partial(self._acquire, threading.current_thread(), wait))

    async def _acquire(self, caller: threading.Thread, wait: float | None, undo: Undo) -> Self:
        await self._inner._acquire(caller, wait, undo)
        return self

    def release(self) -> None:
        """Release it to the next waiter; if no member is reachable, that happens when the lease expires. Raises
        LockLost if it was already lost, and LockError if it was not held. A forked child leaves it to its parent."""
        self._release(self._inner._releasable_by)

    def _enter(self, block: Undo) -> None:
        self._runner.run(self._inner._acquire(threading.current_thread(), None, block, is_block=True))

    def _exit(self, block: Undo | None) -> None:
        self._release(partial(self._inner._held_by, block=block))

    def _release(self, find: Callable[[object], Tenure]) -> None:
        tenure = None
        try:
            tenure = find(threading.current_thread())
            self._runner.run(self._inner._release(tenure))
        except EtcdError:
            raise
        except BaseException:
            with suppress(LockError):  # the caller holds nothing
                self._runner.undo(Undo(partial(self._inner._tenures.end, tenure or find(threading.current_thread()))))
            raise


class Lock(Hold[AsyncLock]):
    """A distributed lock. `with` acquires it. A long body should poll `lost` or `check`."""


class Term(Hold[AsyncTerm]):
    """The caller's leadership in an election. `with` waits for it. A long body should poll `lost` or `check`."""

    def announce(self, value: Text, *, timeout: Timeout = ...) -> None:
        """Publish a new value to the election's observers. Raises NotLeader."""
        self._runner.run(self._inner._announce(threading.current_thread(), value, timeout))
