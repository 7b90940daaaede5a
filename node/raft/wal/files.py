"""The WAL's file system interface, implemented by `disk.py` and by the tests' simulated disk.

Every method may raise OSError. Data is durable only after the file's `sync`, and a name after the directory's.
"""

from collections.abc import Sequence
from typing import Protocol


class File(Protocol):
    """An open file. Two threads may call it concurrently."""

    def size(self) -> int:
        """The length in bytes."""

    def data_end(self) -> int:
        """An offset from which the file was never written; its length if the file system cannot tell."""

    def read(self, offset: int, length: int) -> bytes:
        """Up to `length` bytes from `offset`, fewer only at the file's end."""

    def write(self, offset: int, parts: Sequence[bytes]) -> None:
        """Writes all parts contiguously at `offset`."""

    def allocate(self, size: int) -> None:
        """Make the file at least `size` bytes long, its new part zero and its blocks reserved."""

    def truncate(self, size: int) -> None:
        """Truncates the file to `size` bytes, or extends it sparsely."""

    def begin_sync(self, offset: int, length: int) -> None:
        """Starts writeback of this range, to shorten the upcoming `sync`."""

    def sync(self) -> None:
        """Return when the content and the length are on disk."""

    def drop_cache(self) -> None:
        """Drops cached pages that were synced or failed to sync. Required after a failed sync: see
        `log._rewrite_durably`."""

    def close(self) -> None:
        """Closes the file."""


class Directory(Protocol):
    """The directory that holds the log, locked for this process."""

    def names(self) -> list[str]:
        """The names of all files in it."""

    def create(self, name: str) -> File:
        """Creates an empty file with mode 0600, replacing any existing one."""

    def open(self, name: str) -> File:
        """An existing file, for reading and writing."""

    def rename(self, old: str, new: str) -> None:
        """Renames a file."""

    def remove(self, name: str) -> None:
        """Remove a file; open ones stay readable."""

    def sync(self) -> None:
        """Return when all names are on disk."""

    def close(self) -> None:
        """Closes the directory and releases its lock."""
