"""Locks and elections for callers that block; see `holding`."""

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
    """Something that one holds at a time, or waits for. `with` waits, and never runs its body without it.

    A thread cannot be stopped from outside. So a body that is long asks now and then: `lost` is set, and `check` raises
    LockLost, when it is lost; so does the end of the body.
    """

    def __init__(self, runner: CoroutineRunner, inner: H) -> None:
        self._runner = runner
        self._inner = inner
        self.lost = threading.Event()
        """Set when it is lost: its lease expired, was revoked, or could not be renewed in time."""

    @property
    def name(self) -> bytes:
        return self._inner.name

    @property
    def locked(self) -> bool:
        """Whether it is surely held."""
        return self._inner.locked

    @property
    def key(self) -> bytes:
        """The holder's key. Raises LockError when it is not held."""
        return self._inner.key

    @property
    def lease_id(self) -> int:
        """The lease that it is held by. Raises LockError when it is not held."""
        return self._inner.lease_id

    @property
    def header(self) -> rpc.ResponseHeader:
        """Of the API's reply that made the key. Raises LockError when it is not held."""
        return self._inner.header

    @property
    def fence(self) -> int:
        """A number that grows with every holder. Raises LockError when it is not held."""
        return self._inner.fence

    @property
    def held(self) -> Condition:
        """For transactions: it is still held. Raises LockError when it is not."""
        return self._inner.held

    def check(self) -> None:
        """Raises LockLost unless it is surely held."""
        if not self._inner.locked:
            raise LockLost(f"{self._inner.name!r} is not held any more")

    def acquire(self, *, wait: float | None = None) -> Self:
        """Wait until it is held, or for `wait` seconds (0: do not wait). Raises LockTimeout, and LockLost when its
        lease ended meanwhile."""
        self._runner.run(self._acquire(wait))
        return self

    async def _acquire(self, wait: float | None) -> None:
        await self._inner.acquire(wait=wait)
        self.lost.clear()
        self._inner.when_lost(self.lost.set)

    def release(self) -> None:
        """Give it up: the next one has it at once, or, if no member can be reached, when the lease has ended. Raises
        LockLost if it was lost before, and LockError if it was not held."""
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
    """A lock; see `Hold`."""


class Term(Hold[AsyncTerm]):
    """The time in which the caller leads; see `Hold`."""

    def announce(self, value: Text, *, timeout: Timeout = ...) -> None:
        """Tell another value to those who observe the election. Raises NotLeader."""
        self._runner.run(self._inner.announce(value, timeout=timeout))
