"""The blocking wrapper of `AsyncLease`."""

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
    """A lease that is kept alive in the background. `with` grants it, and revokes it at the end."""

    def __init__(self, runner: Runner, inner: AsyncClient, ttl: int, id: int) -> None:
        self._runner = runner
        self._client = inner
        self._ttl = ttl
        self._id = id
        self._inner: AsyncLease | None = None
        self.lost = threading.Event()
        """Set when the lease has expired, was revoked or was not renewed in time. `close` does not set it."""

    @property
    def id(self) -> int:
        """The lease ID; 0 until it is granted."""
        return self._id if self._inner is None else self._inner.id

    @property
    def ttl(self) -> int:
        """The granted TTL in seconds."""
        return self._ttl if self._inner is None else self._inner.ttl

    @property
    def alive(self) -> bool:
        """Whether the lease certainly has not expired."""
        return self._inner is not None and self._inner.alive

    def open(self, *, timeout: Timeout = ...) -> Self:
        """Grant the lease, or adopt the one with the given ID, and keep it alive."""
        self._runner.run(self._open(timeout))
        return self

    async def _open(self, timeout: Timeout) -> None:
        inner = self._client.lease(self._ttl, id=self._id)
        inner.when_lost(self.lost.set)
        self._inner = await inner.open(timeout=timeout)

    def leave(self) -> None:
        """Stop renewing the lease and let it expire."""
        if self._inner is not None:
            self._runner.run(self._inner.leave())

    def close(self, *, timeout: Timeout = ...) -> None:
        """Revoke the lease, which deletes its keys. Does nothing if it is closed or lost."""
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
