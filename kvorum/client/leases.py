"""The client's lease keep-alive, which reports a lost lease before the server can expire it.

The TTL counts from when a renewal was sent, by the monotonic clock. The server counts from a later moment.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from types import TracebackType
from typing import Any, Final, Self

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.backoff import Backoff
from kvorum.base.protocol.methods import KEEP_ALIVE
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import ClientStream
from kvorum.client import forks
from kvorum.client.calls.lease import grant, new_lease_id, revoke
from kvorum.client.cleanup import result_of
from kvorum.client.core import Core
from kvorum.client.exceptions import TOKEN_REJECTED, Busy, Closed, EtcdError, LeaseNotFound, Refused, Unavailable
from kvorum.client.exceptions import Timeout as TimedOut
from kvorum.client.interfaces import Deadline, Timeout, lost_at, renew_at
from kvorum.client.interrupts import Undo
from kvorum.client.settings import log
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc

BACKOFF: Final = Backoff(0.02, 0.5)
"""The backoff before the stream is reopened: none after a working stream, then doubled, with jitter."""

_IN_USE: Final = "the lease object is already in use: call lease() once for each block"


async def revoke_before_expiry(core: Core, lease: int, ttl: int) -> None:
    """Revokes a lease that is no longer renewed. Retries through rate limits and outages until it has expired."""
    expiry = Deadline(ttl)
    backoff_s = 0.0
    while True:
        try:
            return await revoke(core, lease)
        except LeaseNotFound:
            return None
        except Unavailable, TimedOut, Busy:
            if expiry.is_expired:
                return None
        backoff_s = BACKOFF.after(backoff_s)
        await core.sleep_with_jitter(backoff_s)


class AsyncLease(forks.Checked):
    """A lease that is kept alive in the background. `async with` grants it, and revokes it at the end."""

    def __init__(self, core: Core, renewals: LeaseRenewer, ttl: int, id: int = 0) -> None:
        self._core = core
        self._renewer = renewals
        self.id = id
        """The lease ID; 0 until it is granted."""
        self.ttl = ttl
        """The granted TTL in seconds."""
        self.lost = asyncio.Event()
        """Set when the lease has expired, was revoked or was not renewed in time. `close` does not set it."""
        self.ends_at = 0.0
        """When the lease counts as lost unless it is renewed, by the monotonic clock."""
        self._listeners: list[Callable[[], object]] = []
        self._requested_id = id
        self._is_opening = False
        self._is_in_block = False
        self._has_lapsed = False
        """Whether it was lost because no renewal succeeded in time, as opposed to being revoked."""
        self._must_revoke = False
        """Whether this object is responsible for a lease that may still exist."""
        forks.register(self)

    @property
    def alive(self) -> bool:
        """Whether the lease certainly has not expired."""
        return self.ends_at > 0 and not self.lost.is_set() and time.monotonic() < self.ends_at

    async def open(self, *, timeout: Timeout = ...) -> Self:
        """Grant the lease, or adopt the one with the given ID, and keep it alive."""
        with Undo() as undo:
            await self._open(timeout, undo)
        return self

    async def leave(self) -> None:
        """Stop renewing the lease and let it expire."""
        self._leave()

    async def close(self, *, timeout: Timeout = ...) -> None:
        """Revoke the lease, which deletes its keys. After `timeout` the attempts continue in the background. Does
        nothing if it is closed or lost, or was opened by a parent process."""
        await self._wait_for_revoke(self._close(), timeout)

    async def __aenter__(self) -> Self:
        with Undo() as undo:
            await self._enter(undo)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        try:
            await self.close()
        except EtcdError:
            if error is None:
                raise

    async def _enter(self, undo: Undo) -> None:
        if self._is_in_block:
            raise Refused(_IN_USE, Code.FAILED_PRECONDITION)
        await self._open(..., undo)
        self._is_in_block = True
        undo.add(self._close)

    async def _open(self, timeout: Timeout, undo: Undo) -> None:
        if self._is_opening:
            raise Refused(_IN_USE, Code.FAILED_PRECONDITION)
        if self._must_revoke and self.alive:
            return
        sent_at = asyncio.get_running_loop().time()
        self._renewer.remove(self)
        self._is_opening = True
        try:
            if self._requested_id:
                await self._adopt(timeout)
            else:
                await self._grant(timeout, undo)
        finally:
            self._is_opening = False
        self._must_revoke = True
        undo.add(self._leave if self._requested_id else self._discard)  # an adopted lease has keys of others
        if self._core.cleanup.is_closing:
            raise Closed("the client is closed", Code.CANCELLED)
        if self.lost.is_set():
            self.lost = asyncio.Event()
            self._has_lapsed = False
        self._renewer.add(self, sent_at)

    async def _adopt(self, timeout: Timeout) -> None:
        ttl = (await self._core.renew(self.id, timeout)).TTL
        if ttl <= 0:
            raise LeaseNotFound(errors.LEASE_NOT_FOUND.message, errors.LEASE_NOT_FOUND.code)
        self.ttl = ttl

    async def _grant(self, timeout: Timeout, undo: Undo) -> None:
        """The request is not cancelled with its caller, because a revoke could then overtake it."""
        core, lease = self._core, new_lease_id()
        granting = core.cleanup.spawn(grant(core, self.ttl, lease, timeout))

        async def revoke_unused() -> None:
            await asyncio.wait([granting])
            if granting.cancelled() or granting.exception() is None:
                await revoke_before_expiry(core, lease, self.ttl)

        try:
            reply = await result_of(granting)
        except asyncio.CancelledError:
            undo.add(lambda: core.cleanup.spawn(revoke_unused()))
            raise
        self.id, self.ttl = reply.ID, reply.TTL

    def _leave(self) -> None:
        if self._renewer.remove(self):
            self._requested_id = self.id
        self._must_revoke = False

    def _close(self) -> asyncio.Task[None] | None:
        self._is_in_block = False
        return None if self.lost.is_set() else self._discard()

    def _after_fork(self) -> None:
        """The parent keeps the lease. The child cannot tell whether it is renewed, so here it counts as lost."""
        if self._must_revoke:
            self.lost.set()
        self._must_revoke = self._is_opening = self._is_in_block = False

    # For recipes.

    def _discard(self) -> asyncio.Task[None] | None:
        """Stops the renewals, and returns the task that revokes the lease. One that counts as lost may still exist."""
        if not self._must_revoke:
            return None
        self._must_revoke = False
        self._renewer.remove(self)
        self.ends_at = 0.0
        return self._core.cleanup.spawn(revoke_before_expiry(self._core, self.id, self.ttl))

    async def _wait_for_revoke(self, revoking: asyncio.Task[None] | None, timeout: Timeout) -> None:
        if revoking is not None and not self.lost.is_set():
            await asyncio.wait([revoking], timeout=self._core.resolve_timeout(timeout))
            if revoking.done():
                await result_of(revoking)
            else:
                log().warning("lease %x could not be revoked in time: retrying until it expires", self.id)

    async def _while_alive[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Runs the work. If the lease is lost first, discards the lease and raises LeaseNotFound."""
        task = asyncio.create_task(work())

        def on_lost() -> None:
            task.cancel()
            self._discard()  # at once, because a client that is closing waits only for cleanup that has started

        self.when_lost(on_lost)
        try:
            await asyncio.wait([task])
        finally:
            self.forget(on_lost)
            task.cancel()  # this also marks the error of a finished task as seen
        if task.cancelled() or not self.alive:
            raise LeaseNotFound("the lease was lost", errors.LEASE_NOT_FOUND.code)
        return task.result()

    def when_lost(self, listener: Callable[[], object]) -> None:
        """Call `listener` once when the lease is lost."""
        if self.lost.is_set():
            listener()
        else:
            self._listeners.append(listener)

    def forget(self, listener: Callable[[], object]) -> None:
        """Remove a listener of `when_lost`."""
        if listener in self._listeners:
            self._listeners.remove(listener)

    def on_lost(self) -> None:
        """Mark the lease as lost, and call the listeners."""
        if not self.lost.is_set():
            self.lost.set()
            listeners, self._listeners = self._listeners, []
            for listener in listeners:
                listener()


class _Renewal:
    __slots__ = ("due_at", "leases", "send_times", "timer")

    def __init__(self, due_at: float) -> None:
        self.leases: list[AsyncLease] = []
        """Several objects may adopt one lease."""
        self.due_at = due_at
        self.send_times: deque[float] = deque()
        self.timer: asyncio.TimerHandle | None = None


class LeaseRenewer(forks.Checked):
    """Renews all leases of a client on one stream, each when a third of its time has passed."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._reset()
        forks.register(self)

    def _after_fork(self) -> object:
        inherited = self._task, self._stream, self._renewals_by_id
        self._reset()
        return inherited

    def _reset(self) -> None:
        self._awaiting_response = ExitStack()
        """Runs the failure detector, which also moves the watches of locks away from a hung member."""
        self._renewals_by_id: dict[int, _Renewal] = {}
        self._stream: ClientStream | None = None
        self._address = ""
        self._token: str | None = None
        self._backoff_s = 0.0
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def add(self, lease: AsyncLease, sent_at: float) -> None:
        """Renew it from now on; it was granted or renewed by a request sent at `sent_at`."""
        renewal = self._renewals_by_id.setdefault(lease.id, _Renewal(renew_at(sent_at, lease.ttl)))
        renewal.leases.append(lease)
        self._extend_expiry(renewal, sent_at, lease.ttl)
        self._core.cleanup.on_close.add(self.close)
        self._wake.set()
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._run())

    def remove(self, lease: AsyncLease) -> bool:
        """Stop renewing the lease. Returns whether it was being renewed."""
        renewal = self._renewals_by_id.get(lease.id)
        if renewal is None or lease not in renewal.leases:
            return False
        renewal.leases.remove(lease)
        if renewal.leases:
            return True
        del self._renewals_by_id[lease.id]
        if not self._renewals_by_id:
            self._core.cleanup.on_close.discard(self.close)
        if renewal.timer is not None:
            renewal.timer.cancel()
        self._wake.set()
        return True

    def close(self) -> None:
        """Stop all renewals, and mark the leases as lost."""
        if self._task is not None:
            self._task.cancel()
            self._task = None
        if self._stream is not None:
            self._stream.cancel()
        for renewal in list(self._renewals_by_id.values()):
            self._mark_lost(renewal)

    # The stream's handler.

    def on_message(self, message: bytes) -> None:
        self._awaiting_response.close()
        try:
            reply = rpc.LeaseKeepAliveResponse.FromString(message)
        except DecodeError:
            self._reopen_elsewhere()
            return
        renewal = self._renewals_by_id.get(reply.ID)
        if renewal is None or not renewal.send_times:
            return
        sent_at = renewal.send_times.popleft()
        self._backoff_s = 0.0
        if reply.TTL <= 0:
            self._mark_lost(renewal)
        else:
            self._extend_expiry(renewal, sent_at, reply.TTL)

    def on_end(self, code: int, text: str, _trailers: codec.Metadata) -> None:
        self._awaiting_response.close()
        self._stream = None
        if text in TOKEN_REJECTED:
            self._core.invalidate_token(self._token)
        elif self._core.should_fail_over(code, text):
            self._core.avoid(self._address)
        self._wake.set()

    def on_writable(self) -> None:
        """Renewals are small: they wait in the stream."""

    # Internals.

    def _extend_expiry(self, renewal: _Renewal, sent_at: float, ttl: int) -> None:
        ends_at = lost_at(sent_at, ttl)
        for lease in renewal.leases:
            lease.ttl, lease.ends_at = ttl, ends_at
        if renewal.timer is not None:
            renewal.timer.cancel()
        renewal.timer = asyncio.get_running_loop().call_at(ends_at, self._on_lapsed, renewal)

    def _on_lapsed(self, renewal: _Renewal) -> None:
        for lease in renewal.leases:
            lease._has_lapsed = True
        self._mark_lost(renewal)

    def _mark_lost(self, renewal: _Renewal) -> None:
        for lease in list(renewal.leases):
            if self.remove(lease):
                lease.on_lost()

    def _reopen_elsewhere(self) -> None:
        stream = self._stream
        if stream is not None:
            self._core.avoid(self._address)
            stream.cancel()

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        self._backoff_s = 0.0
        while self._renewals_by_id:
            self._wake.clear()
            if self._stream is None:
                if self._backoff_s:
                    await asyncio.sleep(self._backoff_s * random.uniform(0.5, 1.0))
                self._backoff_s = BACKOFF.after(self._backoff_s)
                try:
                    self._stream, self._address = await self._core.open(KEEP_ALIVE, self)
                except EtcdError:
                    continue
                self._token = self._core.token
                for renewal in self._renewals_by_id.values():
                    if renewal.send_times:
                        renewal.send_times.clear()
                        renewal.due_at = loop.time()
            now = loop.time()
            for renewal in list(self._renewals_by_id.values()):
                if renewal.due_at <= now:
                    if renewal.send_times:
                        self._reopen_elsewhere()
                        break
                    self._awaiting_response.enter_context(self._core.expect_response())
                    self._stream.send(rpc.LeaseKeepAliveRequest(ID=renewal.leases[0].id).SerializeToString())
                    renewal.send_times.append(now)
                    renewal.due_at = renew_at(now, renewal.leases[0].ttl)
            if self._stream is None:
                continue
            next_at = min([renewal.due_at for renewal in self._renewals_by_id.values()], default=now)
            try:
                async with asyncio.timeout_at(next_at):
                    await self._wake.wait()
            except TimeoutError:
                pass
        if self._stream is not None:
            self._stream.cancel()
