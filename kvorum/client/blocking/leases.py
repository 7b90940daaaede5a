"""Leases for callers that block; see `leases`."""

from __future__ import annotations

import threading
from types import TracebackType
from typing import Self

from kvorum.client.aio import AsyncClient
from kvorum.client.blocking.runner import Runner
from kvorum.client.exceptions import EtcdError
from kvorum.client.interfaces import Timeout
from kvorum.client.leases import AsyncLease


class Lease:
    """A lease that is renewed in the background until it is closed. `with` grants it and revokes it at the end."""

    def __init__(self, runner: Runner, inner: AsyncClient, ttl: int, id: int) -> None:
        self._runner = runner
        self._client = inner
        self._ttl = ttl
        self._id = id
        self._inner: AsyncLease | None = None
        self.lost = threading.Event()
        """Set when it is gone: expired, revoked, or not renewed in time. Never set by closing it."""

    @property
    def id(self) -> int:
        """Its number; 0 until it is granted."""
        return self._id if self._inner is None else self._inner.id

    @property
    def ttl(self) -> int:
        """Seconds that a renewal gives."""
        return self._ttl if self._inner is None else self._inner.ttl

    @property
    def alive(self) -> bool:
        """Whether its keys surely still exist."""
        return self._inner is not None and self._inner.alive

    def open(self, *, timeout: Timeout = ...) -> Self:
        """Grant it and renew it from now on. With the number of a lease that exists it takes that over."""
        self._runner.run(self._open(timeout))
        return self

    async def _open(self, timeout: Timeout) -> None:
        inner = self._client.lease(self._ttl, id=self._id)
        inner.when_lost(self.lost.set)
        self._inner = await inner.open(timeout=timeout)

    def leave(self) -> None:
        """Renew it no more, and let it end by itself."""
        if self._inner is not None:
            self._runner.run(self._inner.leave())

    def close(self, *, timeout: Timeout = ...) -> None:
        """Revoke it, which deletes its keys. Closing again, or after it was lost, does nothing."""
        if self._inner is not None:
            self._runner.run(self._inner.close(timeout=timeout))

    def __enter__(self) -> Self:
        return self.open()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        try:
            self.close()
        except EtcdError:
            if error is None:
                raise
