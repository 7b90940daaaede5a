"""The client's distributed locks and leader elections, granted in FIFO order.

Each acquisition has its own lease, so threads and tasks exclude each other, and a release is a revoke. The keys are
the same as the Go client's, so programs that use either exclude each other.

A paused process can believe that it holds a lock that it has lost. Pass `fence` to the protected resource as a fencing
token, and guard transactions with `held`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import Any, Self

from kvorum.client import api, values
from kvorum.client.core import Core
from kvorum.client.exceptions import EtcdError, LeaseNotFound, LockError, LockLost, NotLeader
from kvorum.client.interfaces import Deadline, Timeout
from kvorum.client.interrupts import Undo
from kvorum.client.leases import AsyncLease, revoke_before_expiry
from kvorum.client.operations import Condition, Key, Put, Txn
from kvorum.client.recipes import protocol
from kvorum.client.recipes.driver import call_idempotent, first_event, open_within, run_recipe
from kvorum.client.recipes.protocol import NextEvent, QueueEntry, Steps
from kvorum.client.recipes.tenures import Tenure, Tenures
from kvorum.client.requests import key_range_of, range_request
from kvorum.client.settings import log
from kvorum.client.values import KeyValue, Text, to_bytes
from kvorum.errors import ApiError
from kvorum.pb import mvcc_pb2 as mvcc
from kvorum.pb import rpc_pb2 as rpc


@dataclass(frozen=True, slots=True)
class Contender:
    """A holder of a lock, or a waiter."""

    label: str
    """The `label` of its lock, or a candidate's value. Empty if it has none, as with the Go client's locks."""
    key: bytes
    lease_id: int
    fence: int


@dataclass(frozen=True, slots=True)
class LockInfo:
    """A lock's holders and waiters at one revision, in order of arrival. Only a read lock has several holders."""

    holders: tuple[Contender, ...]
    waiters: tuple[Contender, ...]

    @property
    def holder(self) -> Contender | None:
        """The first holder, or None if the lock is free."""
        return self.holders[0] if self.holders else None


class AsyncHold:
    """The base of locks and election terms. `async with` acquires it, and never runs its body without it.

    If it is lost, the body is cancelled and LockLost is raised. Tasks that share the object take turns.
    """

    def __init__(
        self,
        core: Core,
        new_lease: Callable[[], AsyncLease],
        name: Text,
        steps: Callable[[int], Steps[QueueEntry]],
        wait: Timeout,
    ) -> None:
        self._core = core
        self._new_lease = new_lease
        self._steps = steps
        self._wait_s = wait
        self._tenures = Tenures(_current_task, asyncio.Event)
        self.name = to_bytes(name)

    @property
    def lost(self) -> asyncio.Event:
        """Set when its key was deleted, or its lease has expired, was revoked or was not renewed in time."""
        tenure = self._tenures.find(self._tenures.caller())
        event: asyncio.Event = self._tenures.latest_lost if tenure is None else tenure.lost
        return event

    @property
    def locked(self) -> bool:
        """Whether the caller holds it, and its lease cannot have expired."""
        tenure = self._tenures.find(self._tenures.caller())
        return tenure is not None and tenure.lease.alive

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
        """Call `listener` once in the event loop when it is lost. If it is not held, the next acquisition counts."""
        tenure = self._tenures.find(self._tenures.caller())
        if tenure is None:
            self._tenures.early_listeners.append(listener)
        else:
            tenure.lease.when_lost(listener)

    def check(self) -> None:
        """Raises LockLost unless `locked` is true."""
        if not self.locked:
            raise LockLost(f"{self.name!r} is not held any more")

    # `acquire`, `release` and `announce` identify their caller before they return a coroutine, because `shield` runs
    # that in a task of its own.

    def acquire(self, *, wait: float | None = None) -> Coroutine[Any, Any, Self]:
        """Acquire it, waiting at most `wait` seconds (0: do not wait), also through an outage. Raises LockTimeout,
        and LockLost if it loses its place meanwhile."""
        return self._acquire_for(_current_task(), wait)

    def release(self) -> Coroutine[Any, Any, None]:
        """Release it to the next waiter; if no member is reachable, that happens when the lease expires. Raises
        LockLost if it was already lost, and LockError if it was not held. A forked child leaves it to its parent."""
        return self._release_for(_current_task())

    async def _acquire_for(self, caller: object, wait: float | None) -> Self:
        with Undo() as undo:
            await self._acquire(caller or _current_task(), wait, undo)
        return self

    async def _release_for(self, caller: object) -> None:
        await self._release(self._releasable_by(caller or _current_task()))

    async def __aenter__(self) -> Self:
        task = asyncio.current_task()
        assert task is not None
        with Undo() as undo:
            tenure = await self._acquire(task, None, undo, is_block=True)
        tenure.cancellations_before_body = task.cancelling()
        tenure.lease.when_lost(tenure.cancel_body)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        is_ours = error is None
        try:
            tenure = self._held_by(_current_task())
            if tenure.has_cancelled_body:
                assert isinstance(tenure.owner, asyncio.Task)
                is_only_cancellation = tenure.owner.uncancel() <= tenure.cancellations_before_body
                is_ours |= is_only_cancellation and isinstance(error, asyncio.CancelledError)
            await self._release(tenure)
        except EtcdError as failure:
            if is_ours:
                raise failure from None

    async def _acquire(self, caller: object, wait: float | None, undo: Undo, *, is_block: bool = False) -> Tenure:
        held = self._tenures.find(caller)
        if held is not None and held.owner is caller and not held.is_inherited:
            raise LockError(f"{self.name!r} is already held")
        tenure = Tenure(caller, self._new_lease(), undo if is_block else None)
        self._tenures.add(tenure)
        undo.add(partial(self._tenures.end, tenure))
        entry = await self._wait_until_held(tenure, self._wait_s if wait is None else wait, undo)
        lease = tenure.lease
        self._tenures.on_acquired(tenure, entry)
        tenure.key_watch = asyncio.create_task(self._watch_key(entry, lease))
        lease.when_lost(tenure.key_watch.cancel)
        return tenure

    async def _wait_until_held(self, tenure: Tenure, wait: Timeout, undo: Undo) -> QueueEntry:
        """With an explicit `wait`, it outlasts an outage, and queues again if that has cost it its lease."""
        outlasts_outage = wait is not ...
        deadline = Deadline(None if wait is ... else wait)
        lapsed: AsyncLease | None = None
        while True:
            lease = tenure.lease
            remaining_s = deadline.remaining_s
            deadline_at = None if remaining_s is None else time.monotonic() + remaining_s
            grant = partial(lease._open, ..., undo)
            await (open_within(self._core, remaining_s, grant) if outlasts_outage else grant())
            if lapsed is not None:  # A restarted cluster has renewed it, and its key would be ahead in the queue.
                self._core.cleanup.spawn(revoke_before_expiry(self._core, lapsed.id, lapsed.ttl))
            try:
                return await lease._while_alive(partial(run_recipe, self._core, self._steps(lease.id), deadline_at))
            except LeaseNotFound:
                if not (outlasts_outage and lease._has_lapsed) or deadline.is_expired:
                    raise LockLost(f"the lease of {self.name!r} was lost while waiting") from None
            except ApiError as error:
                raise LockLost(f"{error.status.message}: {self.name!r}", error.status.code) from None
            lapsed = lease
            tenure.lease = self._new_lease()

    async def _watch_key(self, entry: QueueEntry, lease: AsyncLease) -> None:
        """Reports the lock as lost when its key is deleted, which leaves the lease alive."""
        watch = rpc.WatchCreateRequest(key=entry.key, start_revision=max(entry.revision, entry.waited_until) + 1)
        try:
            while True:
                reply = await first_event(self._core, NextEvent((watch,)))
                if not reply.events:
                    await run_recipe(self._core, protocol.wait_until_lost(entry))
                if not reply.events or reply.events[0].type == mvcc.Event.DELETE:
                    break
                watch.start_revision = reply.header.revision + 1
        except Exception as error:  # under gevent, also that of a signal handler
            log().warning("%r counts as lost, because its key cannot be watched: %s", self.name, error)
        lease._renewer.remove(lease)  # not revoked before the release, because the holder may still be working
        lease.on_lost()

    async def _release(self, tenure: Tenure) -> None:
        is_lost = not tenure.lease.alive and not tenure.is_inherited
        revoking = self._tenures.end(tenure)
        if is_lost:
            raise LockLost(f"{self.name!r} was lost while it was held")
        await tenure.lease._wait_for_revoke(revoking, ...)

    def _held_by(self, caller: object, block: Undo | None = None) -> Tenure:
        tenure = self._tenures.find(caller, block)
        if tenure is None:
            raise LockError(f"{self.name!r} is not held")
        return tenure

    def _releasable_by(self, caller: object) -> Tenure:
        tenure = self._held_by(caller)
        if tenure.block is not None and tenure.owner is not caller and not tenure.is_inherited:
            raise LockError(f"{self.name!r} is held by a `with` block of another thread or task")
        if tenure.block is not None:
            self._tenures.released_in_block.add(tenure.owner)
        return tenure

    def _held_entry(self) -> QueueEntry:
        entry = self._held_by(self._tenures.caller()).entry
        assert entry is not None
        return entry


def _current_task() -> object:
    """None in another thread, and in a forked child that unwinds its parent's stack."""
    return asyncio.current_task() if asyncio._get_running_loop() is not None else None


class AsyncLock(AsyncHold):
    """A distributed lock. `async with` acquires it. If it is lost, the body is cancelled and LockLost is raised."""


class AsyncTerm(AsyncHold):
    """The caller's leadership in an election. `async with` waits for it; a loss cancels the body with LockLost."""

    def announce(self, value: Text, *, timeout: Timeout = ...) -> Coroutine[Any, Any, None]:
        """Publish a new value to the election's observers. Raises NotLeader."""
        return self._announce(_current_task(), value, timeout)

    async def _announce(self, caller: object, value: Text, timeout: Timeout) -> None:
        tenure = self._held_by(caller)
        entry = tenure.entry
        if entry is None or tenure.is_inherited:
            raise NotLeader("election: not leader")
        txn = Txn([Key(entry.key).create_revision == entry.revision], [Put(entry.key, value, entry.lease)])
        reply = await self._core.call(api.TXN, txn.to_request(), timeout=timeout)
        if not reply.succeeded:
            raise NotLeader("election: not leader")


def lock(core: Core, new_lease: Callable[[], AsyncLease], name: Text, wait: Timeout, label: Text) -> AsyncLock:
    return AsyncLock(core, new_lease, name, partial(protocol.acquire, to_bytes(name), value=to_bytes(label)), wait)


def shared_lock(
    core: Core, new_lease: Callable[[], AsyncLease], name: Text, wait: Timeout, label: Text, *, write: bool
) -> AsyncLock:
    value = to_bytes(label)

    def acquire_steps(lease: int) -> Steps[QueueEntry]:
        return protocol.acquire_shared(to_bytes(name), lease, time.time_ns(), write=write, value=value)

    return AsyncLock(core, new_lease, name, acquire_steps, wait)


def campaign(core: Core, new_lease: Callable[[], AsyncLease], name: Text, value: Text, wait: Timeout) -> AsyncTerm:
    return AsyncTerm(core, new_lease, name, partial(protocol.acquire, to_bytes(name), value=to_bytes(value)), wait)


async def lock_info(core: Core, name: Text, timeout: Timeout) -> LockInfo:
    prefix = to_bytes(name) + b"/"
    reply = await core.call(api.RANGE, range_request(key_range_of(prefix=prefix), sort="created"), timeout=timeout)
    holders: list[Contender] = []
    waiters: list[Contender] = []
    is_behind_writer = False
    for kv in reply.kvs:
        holds = not holders or (kv.key.startswith(prefix + b"read/") and not is_behind_writer)
        is_behind_writer |= kv.key.startswith(prefix + b"write/")
        label = kv.value.decode(errors="backslashreplace")
        (holders if holds else waiters).append(Contender(label, kv.key, kv.lease, kv.create_revision))
    return LockInfo(tuple(holders), tuple(waiters))


async def leader(core: Core, name: Text, timeout: Timeout = ...) -> KeyValue | None:
    request = protocol.range_oldest(to_bytes(name) + b"/")
    reply = await core.call(api.RANGE, request, timeout=timeout)
    return values.key_value_from_proto(reply.kvs[0]) if reply.kvs else None


async def leaders(core: Core, name: Text) -> AsyncGenerator[KeyValue]:
    last = None
    for step in (recipe := protocol.Stepper(protocol.observe(to_bytes(name)))):
        if isinstance(step, protocol.Notify):
            previous, last = last, step.reply.kv  # type: ignore[attr-defined]
            if last != previous:
                yield values.key_value_from_proto(last)
        elif isinstance(step, NextEvent):
            recipe.outcome = await first_event(core, step)
        else:
            recipe.outcome = await call_idempotent(core, api.RANGE, step)
