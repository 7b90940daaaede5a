"""The client's distributed locks and leader elections, granted in FIFO order.

Each has its own lease, so threads and tasks of one program exclude each other, and a release is a revoke. The keys are
the same as the Go client's, so programs that use either exclude each other.

A paused process can believe that it holds a lock that it has lost. Pass `fence` to the protected resource as a fencing
token, and guard transactions with `held`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from types import TracebackType
from typing import Self

from kvorum.client import api, values
from kvorum.client.core import Core
from kvorum.client.exceptions import EtcdError, LockError, LockLost, NotLeader
from kvorum.client.interfaces import Timeout
from kvorum.client.leases import AsyncLease
from kvorum.client.operations import Condition, Key, Put, Txn
from kvorum.client.recipes import protocol
from kvorum.client.recipes.driver import call_with_retries, first_event, run_recipe
from kvorum.client.recipes.protocol import NextEvent, QueueEntry, Steps
from kvorum.client.values import KeyValue, Text, to_bytes
from kvorum.errors import ApiError
from kvorum.pb import rpc_pb2 as rpc


class AsyncHold:
    """The base of locks and election terms. `async with` acquires it, and never runs its body without it.

    If it is lost, the body is cancelled and LockLost is raised.
    """

    def __init__(
        self,
        core: Core,
        new_lease: Callable[[], AsyncLease],
        name: Text,
        steps: Callable[[int], Steps[QueueEntry]],
        wait: float | None,
    ) -> None:
        self._core = core
        self._new_lease = new_lease
        self._lease = new_lease()
        self._steps = steps
        self._wait_s = wait
        self._entry: QueueEntry | None = None
        self._body_task: asyncio.Task[object] | None = None
        self._cancelled_before = 0
        self._interrupted = False
        self.name = to_bytes(name)

    @property
    def lost(self) -> asyncio.Event:
        """Set when its lease has expired, was revoked or was not renewed in time."""
        return self._lease.lost

    @property
    def locked(self) -> bool:
        """Whether the caller holds it, and its lease cannot have expired."""
        return self._entry is not None and self._lease.alive

    @property
    def key(self) -> bytes:
        """The holder's key. Raises LockError when it is not held."""
        return self._held_entry().key

    @property
    def lease_id(self) -> int:
        """The ID of the holder's lease. Raises LockError when it is not held."""
        return self._held_entry().lease

    @property
    def header(self) -> rpc.ResponseHeader:
        """The header of the response that created the key. Raises LockError when it is not held."""
        return self._held_entry().header

    @property
    def fence(self) -> int:
        """A fencing token, which increases with every holder. Raises LockError when it is not held."""
        return self._held_entry().revision

    @property
    def held(self) -> Condition:
        """A transaction condition: the caller is still the holder. Raises LockError when it is not held."""
        entry = self._held_entry()
        return Key(entry.key).create_revision == entry.revision

    def when_lost(self, listener: Callable[[], object]) -> None:
        """Call `listener` once in the event loop when it is lost."""
        self._lease.when_lost(listener)

    async def acquire(self, *, wait: float | None = None) -> Self:
        """Acquire it, waiting at most `wait` seconds (0: do not wait). Raises LockTimeout, and LockLost if its lease
        expires meanwhile."""
        if self._entry is not None:
            raise LockError(f"{self.name!r} is already held")
        timeout_s = self._wait_s if wait is None else wait
        deadline_at = None if timeout_s is None else time.monotonic() + timeout_s
        self._lease = self._new_lease()
        await self._lease.open()
        waiting = asyncio.ensure_future(run_recipe(self._core, self._steps(self._lease.id), deadline_at))
        self._lease.when_lost(waiting.cancel)
        try:
            entry = await waiting
            if not self._lease.alive:
                raise LockLost(f"the lease of {self.name!r} was lost while waiting")
            self._entry = entry
        except asyncio.CancelledError:
            if self._lease.lost.is_set() and waiting.cancelled():
                raise LockLost(f"the lease of {self.name!r} was lost while waiting") from None
            waiting.cancel()
            raise
        except ApiError as error:
            raise LockLost(f"{error.status.message}: {self.name!r}", error.status.code) from None
        finally:
            self._lease.forget(waiting.cancel)
            if self._entry is None:
                self._core.spawn_cleanup(self._lease.close())
        return self

    async def release(self) -> None:
        """Release it to the next waiter; if no member is reachable, that happens when the lease expires. Raises
        LockLost if it was already lost, and LockError if it was not held."""
        if self._entry is None:
            raise LockError(f"{self.name!r} is not held")
        self._entry = None
        lost = not self._lease.alive
        await self._lease.close()
        if lost:
            raise LockLost(f"{self.name!r} was lost before it was released")

    async def __aenter__(self) -> Self:
        await self.acquire()
        task = self._body_task = asyncio.current_task()
        assert task is not None
        self._cancelled_before = task.cancelling()
        self._interrupted = False
        self._lease.when_lost(self._cancel_body)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        task, self._body_task = self._body_task, None
        assert task is not None
        self._lease.forget(self._cancel_body)
        if self._interrupted:
            only_our_cancel = task.uncancel() <= self._cancelled_before
            self._entry = None
            self._core.spawn_cleanup(self._lease.close())
            if error is None or (only_our_cancel and isinstance(error, asyncio.CancelledError)):
                raise LockLost(f"{self.name!r} was lost while it was held") from None
            return
        try:
            await self.release()
        except EtcdError:
            if error is None:
                raise

    def _cancel_body(self) -> None:
        if self._body_task is not None:
            self._interrupted = True
            self._body_task.cancel()

    def _held_entry(self) -> QueueEntry:
        if self._entry is None:
            raise LockError(f"{self.name!r} is not held")
        return self._entry


class AsyncLock(AsyncHold):
    """A distributed lock. `async with` acquires it. If it is lost, the body is cancelled and LockLost is raised."""


class AsyncTerm(AsyncHold):
    """The caller's leadership in an election. `async with` waits for it; a loss cancels the body with LockLost."""

    async def announce(self, value: Text, *, timeout: Timeout = ...) -> None:
        """Publish a new value to the election's observers. Raises NotLeader."""
        entry = self._held_entry()
        txn = Txn([self.held], [Put(entry.key, value, entry.lease)])
        reply = await self._core.call(api.TXN, txn.to_request(), timeout=timeout)
        if not reply.succeeded:
            raise NotLeader("election: not leader")


def lock(core: Core, new_lease: Callable[[], AsyncLease], name: Text, wait: float | None) -> AsyncLock:
    return AsyncLock(core, new_lease, name, partial(protocol.acquire, to_bytes(name)), wait)


def shared_lock(
    core: Core, new_lease: Callable[[], AsyncLease], name: Text, wait: float | None, *, write: bool
) -> AsyncLock:

    def acquire_steps(lease: int) -> Steps[QueueEntry]:
        return protocol.acquire_shared(to_bytes(name), lease, time.time_ns(), write=write)

    return AsyncLock(core, new_lease, name, acquire_steps, wait)


def campaign(core: Core, new_lease: Callable[[], AsyncLease], name: Text, value: Text, wait: float | None) -> AsyncTerm:
    return AsyncTerm(core, new_lease, name, partial(protocol.acquire, to_bytes(name), value=to_bytes(value)), wait)


async def leader(core: Core, name: Text, timeout: Timeout = ...) -> KeyValue | None:
    request = protocol.range_oldest(to_bytes(name) + b"/")
    reply = await core.call(api.RANGE, request, timeout=timeout)
    return values.key_value_from_proto(reply.kvs[0]) if reply.kvs else None


async def leaders(core: Core, name: Text) -> AsyncIterator[KeyValue]:
    for step in (recipe := protocol.Stepper(protocol.observe(to_bytes(name)))):
        if isinstance(step, protocol.Notify):
            yield values.key_value_from_proto(step.reply.kv)  # type: ignore[attr-defined]
        elif isinstance(step, NextEvent):
            recipe.outcome = await first_event(core, step)
        else:
            recipe.outcome = await call_with_retries(core, api.RANGE, step)
