"""Errors of the database. rocksdict raises plain `Exception`s, so only their text identifies the cause."""

from __future__ import annotations

from typing import Final

from kvorum.errors import Code, Status

REMEDY: Final = (
    "replace this member (remove it from the cluster, delete its data directory and add it again), "
    "or restore a snapshot"
)

_CORRUPTION_TEXTS: Final = ("Corruption", "No such file or directory")


class ReadFailed(Exception):
    """RocksDB could not read a row; its message names the file.

    This is not an `ApiError`: a log entry that fails with one counts as executed, and this member would diverge.
    """

    @property
    def status(self) -> Status:
        """The client's error. UNAVAILABLE makes clients retry at another member."""
        return Status(Code.UNAVAILABLE, describe_store_error(self))


def is_database_error(error: BaseException) -> bool:
    """Whether RocksDB reported the error, as opposed to a bug raising it."""
    return type(error) in (Exception, ReadFailed)


def is_corruption(error: BaseException) -> bool:
    """Whether a file of the store is corrupt or missing, so that a retry cannot succeed."""
    return is_database_error(error) and any(text in str(error) for text in _CORRUPTION_TEXTS)


def corruption_cause(error: BaseException | None) -> BaseException | None:
    while error is not None and not is_corruption(error):
        error = error.__cause__
    return error


def describe_store_error(error: BaseException) -> str:
    if is_corruption(error):
        return f"the store is corrupt: {error}; {REMEDY}"
    return f"cannot {'read' if isinstance(error, ReadFailed) else 'write to'} the store: {error}"
