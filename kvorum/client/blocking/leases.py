"""The blocking wrapper of `AsyncLease`."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Self

from kvorum.client import forks
from kvorum.client.blocking.runner import Runner
from kvorum.client.blocking.scoped import Scoped
from kvorum.client.interfaces import Timeout
from kvorum.client.interrupts import Undo
from kvorum.client.leases import AsyncLease


class Lease(Scoped, forks.Checked):
    """A lease that is kept alive in the background. `with` grants it, and revokes it at the end."""

    def __init__(self, runner: Runner, inner: AsyncLease) -> None:
        self._runner = runner
        self._inner = inner
        self.lost = threading.Event()
        """Set when the lease has expired, was revoked or was not renewed in time. `close` does not set it."""
        forks.register(self)

    @property
    def id(self) -> int:
        """The lease ID; 0 until it is granted."""
        return self._inner.id

    @property
    def ttl(self) -> int:
        """The granted TTL in seconds."""
        return self._inner.ttl

    @property
    def alive(self) -> bool:
        """Whether the lease certainly has not expired."""
        return self._inner.alive

    def open(self, *, timeout: Timeout = ...) -> Self:
        """Grant the lease, or adopt the one with the given ID, and keep it alive."""
        return self._runner.acquire(lambda undo: self._open(partial(self._inner._open, timeout, undo)))

    def leave(self) -> None:
        """Stop renewing the lease and let it expire."""
        if self._inner._must_revoke:
            self._runner.run(self._inner.leave())

    def close(self, *, timeout: Timeout = ...) -> None:
        """Revoke the lease, which deletes its keys. After `timeout` the attempts continue in the background. Does
        nothing if it is closed or lost, or was opened by a parent process."""
        if self._inner._must_revoke or self._inner._is_in_block:
            try:
                self._runner.run(self._inner.close(timeout=timeout))
            except BaseException:
                self._runner.undo(Undo(self._inner._close))
                raise

    async def _open(self, open_inner: Callable[[], Awaitable[None]]) -> Self:
        await open_inner()
        self.lost.clear()
        self._inner.forget(self.lost.set)
        self._inner.when_lost(self.lost.set)
        return self

    def _enter(self, block: Undo) -> None:
        self._runner.run(self._open(partial(self._inner._enter, block)))

    def _exit(self, block: Undo | None) -> None:
        self.close()

    def _after_fork(self) -> None:
        if self._inner.lost.is_set():  # objects are reset in the order of their creation
            forks.set_event(self.lost)
