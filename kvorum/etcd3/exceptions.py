"""python-etcd3's exceptions, and their mapping from those of `kvorum.Client`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from kvorum.client import exceptions
from kvorum.errors import Code


class Etcd3Exception(Exception):
    """The base of all errors. `__cause__` is kvorum's error, with the server's text."""


class WatchTimedOut(Etcd3Exception):
    """No event arrived in time."""


class InternalServerError(Etcd3Exception):
    """The server had an internal error."""


class NoServerAvailableError(Etcd3Exception):
    """All endpoints have failed. Failover is always on, so every ConnectionFailedError is one."""


class ConnectionFailedError(NoServerAvailableError):
    """No server could be reached."""

    def __str__(self) -> str:
        return super().__str__() or "etcd connection failed"


class ConnectionTimeoutError(Etcd3Exception):
    """No response arrived in time."""

    def __str__(self) -> str:
        return super().__str__() or "etcd connection timeout"


class PreconditionFailedError(Etcd3Exception):
    """The cluster's state does not allow the request."""


class RevisionCompactedError(Etcd3Exception):
    """The requested revision was compacted; `compacted_revision` is the oldest available."""

    def __init__(self, compacted_revision: int) -> None:
        super().__init__(compacted_revision)
        self.compacted_revision = compacted_revision


class LockNotAcquired(Etcd3Exception):
    """`with` could not acquire the lock. python-etcd3 would run the block without it."""


def translated(error: exceptions.EtcdError) -> Exception:
    """The equivalent python-etcd3 exception, or `error` itself if there is none."""
    if isinstance(error, exceptions.Compacted):
        return RevisionCompactedError(error.revision)
    if isinstance(error, exceptions.Unavailable):
        return ConnectionFailedError(str(error))
    if isinstance(error, exceptions.Timeout):
        return ConnectionTimeoutError(str(error))
    if error.code == Code.INTERNAL:
        return InternalServerError(str(error))
    if error.code == Code.FAILED_PRECONDITION:
        return PreconditionFailedError(str(error))
    return error


@contextmanager
def translating() -> Iterator[None]:
    """Translates errors raised in the block to python-etcd3's."""
    try:
        yield
    except exceptions.EtcdError as error:
        mapped = translated(error)
        if mapped is error:
            raise
        raise mapped from error
