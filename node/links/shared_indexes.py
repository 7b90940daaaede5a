"""Shared memory through which raft and apply track speculative entries without waking each other."""

import mmap


class SharedIndexes:
    """The synced and replied indexes (0: none yet), shared by all processes forked after its creation."""

    def __init__(self) -> None:
        self._numbers = memoryview(mmap.mmap(-1, mmap.PAGESIZE)).cast("Q")  # each is read and written atomically

    @property
    def synced(self) -> int:
        """The last speculative entry synced to the WAL. Raft updates it right after the sync."""
        return self._numbers[0]

    @synced.setter
    def synced(self, index: int) -> None:
        self._numbers[0] = index

    @property
    def replied(self) -> int:
        """The last entry whose responses were sent. The sender updates it before a client can react."""
        return self._numbers[1]

    @replied.setter
    def replied(self, index: int) -> None:
        self._numbers[1] = index
