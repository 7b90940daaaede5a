"""The client's lease keep-alive, which reports a lost lease before the server can expire it.

The TTL counts from when a renewal was sent, by the monotonic clock. The server counts from a later moment.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import deque
from collections.abc import Callable
from types import TracebackType
from typing import Final, Self

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.client.calls.lease import grant, revoke
from kvorum.client.core import Core
from kvorum.client.exceptions import TOKEN_REFUSED, EtcdError, LeaseNotFound, Unavailable
from kvorum.client.exceptions import Timeout as TimedOut
from kvorum.client.interfaces import Timeout, lost_at, renew_at
from kvorum.client.settings import log
from kvorum.methods import KEEP_ALIVE
from kvorum.pb import rpc_pb2 as rpc
from kvorum.wire import grpc
from kvorum.wire.calls import ClientStream

PAUSE_S: Final = 0.02
PAUSE_MAX_S: Final = 0.5
"""The backoff before the stream is reopened: none after a working stream, then doubled, with jitter."""


class AsyncLease:
    """A lease that is kept alive in the background. `async with` grants it, and revokes it at the end."""

    def __init__(self, core: Core, renewals: LeaseRenewer, ttl: int, id: int = 0) -> None:
        self._core = core
        self._renewals = renewals
        self.id = id
        """The lease ID; 0 until it is granted."""
        self.ttl = ttl
        """The granted TTL in seconds."""
        self.lost = asyncio.Event()
        """Set when the lease has expired, was revoked or was not renewed in time. `close` does not set it."""
        self.ends_at = 0.0
        """When the lease counts as lost unless it is renewed, by the monotonic clock."""
        self._listeners: list[Callable[[], object]] = []

    @property
    def alive(self) -> bool:
        """Whether the lease certainly has not expired."""
        return self.ends_at > 0 and not self.lost.is_set() and time.monotonic() < self.ends_at

    async def open(self, *, timeout: Timeout = ...) -> Self:
        """Grant the lease, or adopt the one with the given ID, and keep it alive."""
        loop = asyncio.get_running_loop()
        asked_at = loop.time()
        if self.id:
            ttl = (await self._core.renew(self.id, timeout)).TTL
            if ttl <= 0:
                raise LeaseNotFound(errors.LEASE_NOT_FOUND.message, errors.LEASE_NOT_FOUND.code)
        else:
            reply = await grant(self._core, self.ttl, timeout=timeout)
            self.id, ttl = reply.ID, reply.TTL
        self.ttl = ttl
        self._renewals.add(self, asked_at)
        return self

    async def leave(self) -> None:
        """Stop renewing the lease and let it expire."""
        self._renewals.remove(self)

    async def close(self, *, timeout: Timeout = ...) -> None:
        """Revoke the lease, which deletes its keys. If no member is reachable, it is left to expire. Does nothing if it
        is closed or lost."""
        if self._renewals.remove(self):
            try:
                await revoke(self._core, self.id, timeout)
            except LeaseNotFound:
                pass
            except (Unavailable, TimedOut) as error:
                log().warning("lease %x could not be revoked, and is left to expire: %s", self.id, error)

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        try:
            await self.close()
        except EtcdError:
            if error is None:
                raise

    # For recipes.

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


class _Kept:
    """A lease that is being renewed."""

    __slots__ = ("asked", "due_at", "lease", "timer")

    def __init__(self, lease: AsyncLease, due_at: float) -> None:
        self.lease = lease
        self.due_at = due_at
        self.asked: deque[float] = deque()
        """The send times of the renewals in flight."""
        self.timer: asyncio.TimerHandle | None = None


class LeaseRenewer:
    """Renews all leases of a client on one stream, each when a third of its time has passed."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._kept: dict[int, _Kept] = {}
        self._stream: ClientStream | None = None
        self._address = ""
        self._token: str | None = None
        self._pause_s = 0.0
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def add(self, lease: AsyncLease, asked_at: float) -> None:
        """Renew it from now on; it was granted or renewed by a request sent at `asked_at`."""
        kept = self._kept[lease.id] = _Kept(lease, renew_at(asked_at, lease.ttl))
        self._lives(kept, asked_at)
        self._wake.set()
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._run())

    def remove(self, lease: AsyncLease) -> bool:
        """Stop renewing the lease. Returns whether it was being renewed."""
        kept = self._kept.get(lease.id)
        if kept is None or kept.lease is not lease:
            return False
        del self._kept[lease.id]
        if kept.timer is not None:
            kept.timer.cancel()
        self._wake.set()
        return True

    def close(self) -> None:
        """Stop all renewals, and mark the leases as lost."""
        if self._task is not None:
            self._task.cancel()
        for kept in list(self._kept.values()):
            self._lose(kept)

    # The stream's handler.

    def on_message(self, message: bytes) -> None:
        try:
            reply = rpc.LeaseKeepAliveResponse.FromString(message)
        except DecodeError:
            self._restart()
            return
        kept = self._kept.get(reply.ID)
        if kept is None or not kept.asked:
            return
        asked_at = kept.asked.popleft()
        self._pause_s = 0.0
        if reply.TTL <= 0:
            self._lose(kept)
        else:
            kept.lease.ttl = reply.TTL
            self._lives(kept, asked_at)

    def on_end(self, code: int, text: str, _trailers: grpc.Metadata) -> None:
        self._stream = None
        if text in TOKEN_REFUSED:
            self._core.log_in_again(self._token)
        elif self._core.fails_over(code, text):
            self._core.avoid(self._address)
        self._wake.set()

    def on_writable(self) -> None:
        """Renewals are small: they wait in the stream."""

    # Internals.

    def _lives(self, kept: _Kept, asked_at: float) -> None:
        ttl = kept.lease.ttl
        kept.lease.ends_at = lost_at(asked_at, ttl)
        if kept.timer is not None:
            kept.timer.cancel()
        kept.timer = asyncio.get_running_loop().call_at(kept.lease.ends_at, self._lose, kept)

    def _lose(self, kept: _Kept) -> None:
        if self.remove(kept.lease):
            kept.lease.on_lost()

    def _restart(self) -> None:
        """Reopen the stream at another endpoint."""
        stream = self._stream
        if stream is not None:
            self._core.avoid(self._address)
            stream.cancel()

    async def _run(self) -> None:
        """While there are leases: keep a stream, and send what is due."""
        loop = asyncio.get_running_loop()
        self._pause_s = 0.0
        while self._kept:
            self._wake.clear()
            if self._stream is None:
                if self._pause_s:
                    await asyncio.sleep(self._pause_s * random.uniform(0.5, 1.0))
                self._pause_s = min(max(2 * self._pause_s, PAUSE_S), PAUSE_MAX_S)
                try:
                    self._stream, self._address = await self._core.open(KEEP_ALIVE, self)
                except EtcdError:
                    continue
                self._token = self._core.token
                for kept in self._kept.values():
                    if kept.asked:
                        kept.asked.clear()
                        kept.due_at = loop.time()
            now = loop.time()
            for kept in list(self._kept.values()):
                if kept.due_at <= now:
                    if kept.asked:
                        self._restart()
                        break
                    self._stream.send(rpc.LeaseKeepAliveRequest(ID=kept.lease.id).SerializeToString())
                    kept.asked.append(now)
                    kept.due_at = renew_at(now, kept.lease.ttl)
            if self._stream is None:
                continue
            next_at = min([kept.due_at for kept in self._kept.values()], default=now)
            try:
                async with asyncio.timeout_at(next_at):
                    await self._wake.wait()
            except TimeoutError:
                pass
        if self._stream is not None:
            self._stream.cancel()
