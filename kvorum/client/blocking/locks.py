"""The blocking wrappers of locks and elections (`recipes/locks.py`)."""

from __future__ import annotations

import threading
from types import TracebackType
from typing import Generic, Self, TypeVar

from kvorum.client.blocking.loop_thread import CoroutineRunner
from kvorum.client.exceptions import EtcdError, LockLost
from kvorum.client.interfaces import Timeout
from kvorum.client.operations import Condition
from kvorum.client.recipes.locks import AsyncHold, AsyncLock, AsyncTerm
from kvorum.client.values import Text
from kvorum.pb import rpc_pb2 as rpc

H = TypeVar("H", bound=AsyncHold)


class Hold(Generic[H]):
    """The base of locks and election terms. `with` acquires it, and never runs its body without it.

    A thread cannot be cancelled, so a long body should poll `lost` or `check`. After a loss the block raises LockLost.
    """

    def __init__(self, runner: CoroutineRunner, inner: H) -> None:
        self._runner = runner
        self._inner = inner
        self.lost = threading.Event()
        """Set when its lease has expired, was revoked or was not renewed in time."""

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
        if not self._inner.locked:
            raise LockLost(f"{self._inner.name!r} is not held any more")

    def acquire(self, *, wait: float | None = None) -> Self:
        """Acquire it, waiting at most `wait` seconds (0: do not wait). Raises LockTimeout, and LockLost if its lease
        expires meanwhile."""
        self._runner.run(self._acquire(wait))
        return self

    async def _acquire(self, wait: float | None) -> None:
        await self._inner.acquire(wait=wait)
        self.lost.clear()
        self._inner.when_lost(self.lost.set)

    def release(self) -> None:
        """Release it to the next waiter; if no member is reachable, that happens when the lease expires. Raises
        LockLost if it was already lost, and LockError if it was not held."""
        self._runner.run(self._inner.release())

    def __enter__(self) -> Self:
        return self.acquire()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        try:
            self.release()
        except EtcdError:
            if error is None:
                raise


class Lock(Hold[AsyncLock]):
    """A distributed lock. `with` acquires it. A long body should poll `lost` or `check`."""


class Term(Hold[AsyncTerm]):
    """The caller's leadership in an election. `with` waits for it. A long body should poll `lost` or `check`."""

    def announce(self, value: Text, *, timeout: Timeout = ...) -> None:
        """Publish a new value to the election's observers. Raises NotLeader."""
        self._runner.run(self._inner.announce(value, timeout=timeout))
