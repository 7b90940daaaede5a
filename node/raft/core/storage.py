"""The Raft core's interface to stable storage, and an in-memory implementation for simulations."""

from collections.abc import Sequence
from typing import Protocol

from kvorum.node.raft.core.messages import INDEX, NO_LIMIT, TERM, ConfState, Entry, HardState, Snapshot, encoded_size


class Storage(Protocol):
    """The stable log. The core keeps entries in memory until they are reported stable.

    Appends, compaction and snapshot installation happen only between calls into the core. Only entries that were handed
    out for applying may be compacted.
    """

    @property
    def first_index(self) -> int:
        """The oldest entry held; last_index + 1 when none is."""
        ...

    @property
    def last_index(self) -> int:
        """The newest entry's index; that of the snapshot, or 0, when no entry is held."""
        ...

    def term_of(self, index: int) -> int | None:
        """The term of an entry held, or of the one just before the first; None when the log does not know it."""
        ...

    def read(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Entries low, …, high - 1: the first at least, then as many as fit in max_bytes.

        first_index <= low < high <= last_index + 1.
        """
        ...

    def snapshot(self) -> Snapshot | None:
        """A snapshot for a follower that needs entries before first_index; None if temporarily unavailable.

        It must have the latest applied configuration: a follower rejects a snapshot that does not list it.
        """
        ...


def limit_size(entries: list[Entry], max_bytes: int) -> list[Entry]:
    """As many entries from the front as fit in max_bytes, at least one."""
    if max_bytes >= NO_LIMIT or len(entries) == 1:
        return entries
    size = 0
    for count, entry in enumerate(entries):
        size += encoded_size(entry)
        if size > max_bytes and count:
            return entries[:count]
    return entries


class MemoryStorage:
    """An in-memory `Storage` whose writes are immediately stable."""

    def __init__(self) -> None:
        self.hard_state = HardState(0, 0, 0)
        self.installed = Snapshot(0, 0, ConfState())
        self.offered: Snapshot | None = None  # returned by `snapshot`; if None, the installed one is
        self._boundary = (0, 0)  # (index, term) of the entry before the first
        self._entries: list[Entry] = []

    @property
    def first_index(self) -> int:
        return self._boundary[0] + 1

    @property
    def last_index(self) -> int:
        return self._boundary[0] + len(self._entries)

    def term_of(self, index: int) -> int | None:
        boundary, term = self._boundary
        if index == boundary:
            return term
        if boundary < index <= boundary + len(self._entries):
            return self._entries[index - boundary - 1][TERM]
        return None

    def read(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        begin = self._boundary[0] + 1
        assert begin <= low < high <= begin + len(self._entries)
        return limit_size(self._entries[low - begin : high - begin], max_bytes)

    def snapshot(self) -> Snapshot | None:
        if self.offered is not None:
            return self.offered
        return self.installed if self.installed.index else None

    def append(self, entries: Sequence[Entry]) -> None:
        """Appends contiguous entries, replacing any suffix from the first one's index. Compacted ones are skipped."""
        if not entries:
            return
        boundary = self._boundary[0]
        first = entries[0][INDEX]
        assert first <= self.last_index + 1, f"entry {first} behind {self.last_index}"
        if first <= boundary:
            entries = [entry for entry in entries if entry[INDEX] > boundary]
            if not entries:
                return
            first = boundary + 1
        del self._entries[first - boundary - 1 :]
        self._entries += entries

    def install(self, snapshot: Snapshot) -> None:
        assert snapshot.index > self.installed.index, "a snapshot older than the one installed"
        self.installed = snapshot
        self._boundary = (snapshot.index, snapshot.term)
        self._entries = []

    def compact(self, index: int) -> None:
        assert self.first_index <= index <= self.last_index
        boundary = self._boundary[0]
        term = self._entries[index - boundary - 1][TERM]
        del self._entries[: index - boundary]
        self._boundary = (index, term)
