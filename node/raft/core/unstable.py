"""The unstable tail of the Raft log: entries that are not yet durable, and a snapshot that is not yet installed."""

from collections.abc import Callable

from kvorum.node.raft.core.messages import INDEX, TERM, Entry, LogLevel, Snapshot

type Log = Callable[[LogLevel, str], None]


class Unstable:
    """The unstable entries. `entries[i]` has index `offset + i`; those before `offset_in_progress` are being written.

    If `offset` is inside the stable log, the next write truncates the log there.
    """

    __slots__ = ("_log", "entries", "offset", "offset_in_progress", "snapshot", "snapshot_in_progress")

    def __init__(self, offset: int, log: Log) -> None:
        self.entries: list[Entry] = []
        self.offset = offset
        self.offset_in_progress = offset
        self.snapshot: Snapshot | None = None
        self.snapshot_in_progress = False
        self._log = log

    def last_index(self) -> int | None:
        if self.entries:
            return self.offset + len(self.entries) - 1
        return None if self.snapshot is None else self.snapshot.index

    def term_of(self, index: int) -> int | None:
        """The term of an entry here, or of the snapshot."""
        position = index - self.offset
        if position >= 0:
            return self.entries[position][TERM] if position < len(self.entries) else None
        snapshot = self.snapshot
        return snapshot.term if snapshot is not None and snapshot.index == index else None

    def next_entries(self) -> list[Entry]:
        """The entries that are not yet being written."""
        return self.entries[self.offset_in_progress - self.offset :]

    def has_next_entries(self) -> bool:
        return self.offset_in_progress - self.offset < len(self.entries)

    def next_snapshot(self) -> Snapshot | None:
        return None if self.snapshot_in_progress else self.snapshot

    def accept_in_progress(self) -> None:
        self.offset_in_progress = self.offset + len(self.entries)
        self.snapshot_in_progress = self.snapshot is not None

    def stable_to(self, index: int, term: int) -> None:
        """Marks the log stable up to (`index`, `term`). No write in flight may overwrite that prefix."""
        local_term = self.term_of(index)
        if local_term is None:
            self._log(LogLevel.INFO, f"entry at index {index} missing from unstable log; ignoring")
        elif index < self.offset:
            self._log(LogLevel.INFO, f"entry at index {index} matched unstable snapshot; ignoring")
        elif local_term != term:
            self._log(
                LogLevel.INFO,
                f"entry at (index,term)=({index},{term}) mismatched with entry at "
                f"({index},{local_term}) in unstable log; "
                "ignoring",
            )
        else:
            del self.entries[: index + 1 - self.offset]
            self.offset = index + 1
            self.offset_in_progress = max(self.offset_in_progress, self.offset)

    def stable_snapshot_to(self, index: int) -> None:
        if self.snapshot is not None and self.snapshot.index == index:
            self.snapshot = None
            self.snapshot_in_progress = False

    def restore(self, snapshot: Snapshot) -> None:
        self.entries = []
        self.offset = self.offset_in_progress = snapshot.index + 1
        self.snapshot = snapshot
        self.snapshot_in_progress = False

    def append(self, entries: list[Entry]) -> None:
        """Add entries, replacing what is here from the first one's index on."""
        first = entries[0][INDEX]
        position = first - self.offset
        assert position <= len(self.entries), f"entry {first} behind {self.offset + len(self.entries)}"
        if position == len(self.entries):
            self.entries += entries
        elif position <= 0:
            self._log(LogLevel.INFO, f"replace the unstable entries from index {first}")
            self.entries = list(entries)
            self.offset = self.offset_in_progress = first
        else:
            self._log(LogLevel.INFO, f"truncate the unstable entries before index {first}")
            del self.entries[position:]
            self.entries += entries
            self.offset_in_progress = min(self.offset_in_progress, first)
