"""Defines the backup's errors, and the interface that an object store (a directory or a bucket) must implement.

The type of an error decides what happens next. StoreUnavailable is retried, and StoreFull makes the writer prune.
Damage makes an export fall back on the complete part of the backup. WrongBackup stops `backup follow` for good.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Protocol


class BackupError(Exception):
    """The base class of the backup's errors. Unless a subclass says otherwise, a retry does not help."""


class StoreUnavailable(BackupError):
    """A call to the object store failed, and may succeed later. A put or delete may have taken effect."""


class StoreFull(StoreUnavailable):
    """The store has rejected a put for lack of space, or because of a quota."""


class WrongKey(BackupError):
    """An intact object cannot be read with the keys of --encryption-key-file."""


class IncompleteListing(BackupError):
    """The store does not list an object that it returns."""


class SlowListing(IncompleteListing):
    """The store has not finished a short listing in time."""


class Damage(BackupError):
    """The store has responded, but data that the backup needs is missing or corrupt."""


class MissingObject(Damage):
    def __init__(self, name: str, detail: str = "") -> None:
        super().__init__(f"the backup's object {name} is missing{detail}")


class ObjectExists(BackupError):
    def __init__(self, name: str) -> None:
        super().__init__(f"the backup's object {name} already exists")


class DamagedObject(Damage):
    def __init__(self, name: str, problem: str) -> None:
        super().__init__(f"the backup's object {name} is damaged: {problem}")


class WrongBackup(BackupError):
    """The backup belongs to another writer or cluster, so a restart does not help."""


class Fenced(WrongBackup):
    def __init__(self) -> None:
        super().__init__("another `backup follow` has taken over this backup")


class ObjectStore(Protocol):
    """A store of immutable objects with names such as `changes/000000/0000000012-1`. All methods raise BackupError."""

    async def get(self, name: str) -> bytes:
        """Returns an object's bytes. Raises MissingObject."""

    async def put(self, name: str, data: bytes) -> None:
        """Creates an object atomically and durably. Raises ObjectExists."""

    async def delete(self, name: str) -> None:
        """Deletes an object. It succeeds if the object is already missing, and fails if the object is locked."""

    def names(self, directory: str) -> AsyncIterator[str]:
        """Yields the full names of the objects below a directory such as `changes`, in any order."""
