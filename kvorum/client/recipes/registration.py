"""A leased key, such as a service instance's, that restores itself after the lease or the key is lost."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import Final, Self

from kvorum.base.backoff import Backoff
from kvorum.client import api, forks
from kvorum.client.core import Core
from kvorum.client.exceptions import Closed, EtcdError, LeaseNotFound, Refused
from kvorum.client.interrupts import Undo
from kvorum.client.leases import AsyncLease
from kvorum.client.operations import Condition, Key, Put, Txn
from kvorum.client.recipes.driver import call_idempotent, first_event, open_within
from kvorum.client.recipes.protocol import NextEvent
from kvorum.client.settings import log
from kvorum.client.values import Text, to_bytes
from kvorum.errors import Code
from kvorum.pb import mvcc_pb2 as mvcc
from kvorum.pb import rpc_pb2 as rpc

BACKOFF: Final = Backoff(0.05, 2.0)


class AsyncRegistration(forks.Checked):
    """Keeps a key or an instance registered within `async with`, with a new lease whenever one is lost.

    If another process registers the same name, this one waits until that registration is deleted.
    """

    def __init__(
        self, core: Core, new_lease: Callable[[], AsyncLease], key: bytes, value: bytes, wait_s: float | None
    ) -> None:
        self._core = core
        self._new_lease = new_lease
        self._key = key
        self._value = value
        self._wait_s = wait_s
        self._lease: AsyncLease | None = None
        """None unless the registration is open."""
        self._written_with = 0
        """The ID of the lease with which the key was last seen."""
        self._task: asyncio.Task[None] | None = None
        self._backoff_s = 0.0
        forks.register(self)

    @property
    def registered(self) -> bool:
        """Whether the instance is registered now. False while it registers again, and in a forked child."""
        lease = self._lease
        return lease is not None and lease.alive and lease.id == self._written_with

    async def open(self) -> Self:
        """Register the instance. Raises EtcdError unless that succeeds within `wait`. Later failures are retried."""
        with Undo() as undo:
            await self._open(undo)
        return self

    async def update(self, value: Text) -> None:
        """Change the key's value, also for later registrations. Raises EtcdError, and may then be repeated."""
        self._value = to_bytes(value)
        lease = self._lease
        if lease is not None and self.registered:
            await self._write_if(Key(self._key).lease == lease.id, lease.id)

    async def close(self) -> None:
        """Deregister the instance. Does nothing if it is closed, or was opened by a parent process."""
        lease = self._lease
        if lease is not None:
            await lease._wait_for_revoke(self._stop(), ...)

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

    async def _open(self, undo: Undo) -> None:
        if self._lease is not None:
            raise Refused(f"the registration of {self._key!r} is already open", Code.FAILED_PRECONDITION)
        lease = self._lease = self._new_lease()
        undo.add(self._stop)
        self._core.cleanup.on_close.add(self._stop)

        def require_open() -> None:
            if self._lease is not lease:
                raise Closed("the registration is closed", Code.CANCELLED)

        async def attempt() -> None:
            """A retry keeps the lease, unless it has been lost."""
            require_open()
            await lease._open(..., undo)
            await self._core.call(api.PUT, Put(self._key, self._value, lease).to_request())

        await open_within(self._core, self._wait_s, attempt)
        require_open()
        self._written_with = lease.id
        self._task = asyncio.create_task(self._maintain(lease))

    def _stop(self) -> asyncio.Task[None] | None:
        self._core.cleanup.on_close.discard(self._stop)
        lease = self._lease
        task = self._task
        self._lease = None
        self._task = None
        if task is not None:
            task.cancel()
        return None if lease is None else lease._discard()

    def _after_fork(self) -> object:
        task = self._task
        self._lease = None
        self._task = None
        return task

    async def _maintain(self, lease: AsyncLease) -> None:
        while True:
            try:
                if not lease.alive:
                    lease._discard()
                    lease = self._lease = self._new_lease()
                    await lease.open()
                await lease._while_alive(partial(self._keep_key, lease.id))
            except EtcdError as error:
                log().warning("registering %r again: %s", self._key, error)
                if isinstance(error, LeaseNotFound):
                    lease._discard()
                self._written_with = 0
                self._backoff_s = BACKOFF.after(self._backoff_s)
                await self._core.sleep_with_jitter(self._backoff_s)

    async def _keep_key(self, lease: int) -> None:
        """Writes the key whenever it is missing, or has missed an update while it was not registered."""
        while True:
            reply = await call_idempotent(self._core, api.RANGE, rpc.RangeRequest(key=self._key))
            self._written_with = reply.kvs[0].lease if reply.kvs else 0
            if not reply.kvs:
                if await self._write_if(Key(self._key).version == 0, lease):
                    self._written_with = lease
            elif self._written_with == lease and reply.kvs[0].value != self._value:
                await self._write_if(Key(self._key).lease == lease, lease)
            else:
                watch = rpc.WatchCreateRequest(key=self._key, start_revision=reply.header.revision + 1)
                await first_event(self._core, NextEvent((watch,)), partial(self._is_own_write, lease))
                self._backoff_s = 0.0

    def _is_own_write(self, lease: int, event: mvcc.Event) -> bool:
        return event.kv.lease == lease == self._written_with and event.kv.value == self._value

    async def _write_if(self, condition: Condition, lease: int) -> bool:
        request = Txn([condition], [Put(self._key, self._value, lease)]).to_request()
        return (await self._core.call(api.TXN, request)).succeeded
