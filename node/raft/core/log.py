"""The Raft core's log: stable and unstable entries, with the commit and applied indexes."""

from collections.abc import Sequence

from kvorum.node.raft.core.messages import INDEX, NO_LIMIT, Entry, LogLevel, Snapshot, encoded_size
from kvorum.node.raft.core.storage import Storage, limit_size
from kvorum.node.raft.core.unstable import Log, Unstable


class RaftLog:
    """The Raft log. Invariant: applied <= applying (handed to the application) <= committed <= last_index.

    At most `max_applying_bytes` are being applied at a time, or a single larger entry.
    """

    __slots__ = (
        "_log",
        "_max_applying_bytes",
        "_paused",
        "_storage",
        "applied",
        "applying",
        "applying_bytes",
        "committed",
        "unstable",
    )

    def __init__(self, storage: Storage, max_applying_bytes: int, log: Log) -> None:
        self._storage = storage
        self._max_applying_bytes = max_applying_bytes
        self._log = log
        self._paused = False
        self.unstable = Unstable(storage.last_index + 1, log)
        self.committed = self.applying = self.applied = storage.first_index - 1
        self.applying_bytes = 0

    def __str__(self) -> str:
        unstable = self.unstable
        return (
            f"committed={self.committed}, applied={self.applied}, applying={self.applying}, "
            f"unstable.offset={unstable.offset}, unstable.offsetInProgress={unstable.offset_in_progress}, "
            f"len(unstable.Entries)={len(unstable.entries)}"
        )

    def first_index(self) -> int:
        """The oldest entry held; last_index + 1 when none is."""
        snapshot = self.unstable.snapshot
        return self._storage.first_index if snapshot is None else snapshot.index + 1

    def last_index(self) -> int:
        """The newest entry's index; that of the snapshot, or 0, when no entry is held."""
        unstable = self.unstable
        return unstable.offset + len(unstable.entries) - 1

    def term_of(self, index: int) -> int | None:
        """The term of an entry held, or of the one just before the first; None when the log does not know it."""
        unstable = self.unstable
        if index >= unstable.offset or unstable.snapshot is not None:
            return unstable.term_of(index)
        return self._storage.term_of(index)

    def last_term_and_index(self) -> tuple[int, int]:
        index = self.last_index()
        term = self.term_of(index)
        assert term is not None, f"the term of the last entry, {index}, is not known"
        return term, index

    def is_up_to_date(self, term: int, index: int) -> bool:
        """Whether a log that ends in this entry is at least as up to date as ours (Raft paper, section 5.4.1)."""
        return (term, index) >= self.last_term_and_index()

    def read(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Entries low, …, high - 1, which the log must hold: the first at least, then as many as fit in max_bytes."""
        unstable = self.unstable
        offset = unstable.offset
        if low >= offset:
            return limit_size(unstable.entries[low - offset : high - offset], max_bytes)
        entries = self._storage.read(low, min(high, offset), max_bytes)
        if high <= offset or len(entries) < offset - low:
            return entries
        return limit_size(entries + unstable.entries[: high - offset], max_bytes)

    def append(self, entries: list[Entry]) -> None:
        """Appends entries, replacing any suffix from the first one's index, which must not be committed."""
        assert entries[0][INDEX] > self.committed, f"entry {entries[0][INDEX]} is behind commit index {self.committed}"
        self.unstable.append(entries)

    def maybe_append(self, term: int, index: int, entries: list[Entry], committed: int) -> int | None:
        """Appends a leader's entries after (term, index). Returns the last matched index, or None on a mismatch.

        Existing entries are not rewritten; a conflict truncates the log from there.
        """
        if self.term_of(index) != term:
            return None
        last = index + len(entries)
        if entries:
            new = 0 if index == self.last_index() else self._first_new(entries)
            if new < len(entries):
                self.append(entries[new:] if new else entries)
        self.commit_to(min(committed, last))
        return last

    def _first_new(self, entries: list[Entry]) -> int:
        """The position of the first entry that the log lacks, or len(entries)."""
        for position, (term, index, _, _) in enumerate(entries):
            local_term = self.term_of(index)
            if local_term == term:
                continue
            if local_term is not None:
                self._log(
                    LogLevel.INFO,
                    f"found conflict at index {index} [existing term: {local_term}, conflicting term: {term}]",
                )
                assert index > self.committed, f"entry {index} conflicts with the committed one"
            return position
        return len(entries)

    def find_conflict(self, index: int, term: int) -> tuple[int, int]:
        """(index, term) of the last entry up to `index` whose term is at most `term`; term 0 if unknown.

        Terms never decrease, so a log with `term` at `index` cannot match this one after that entry.
        """
        while index > 0:
            local_term = self.term_of(index)
            if local_term is None:
                return index, 0
            if local_term <= term:
                return index, local_term
            index -= 1
        return 0, 0

    def commit_to(self, index: int) -> None:
        if index > self.committed:
            assert index <= self.last_index(), (
                f"entry {index} is committed, but the log ends at {self.last_index()}: was it damaged, cut or lost?"
            )
            self.committed = index

    def maybe_commit(self, term: int, index: int) -> bool:
        """Commits the quorum's `index` if it is new and belongs to the leader's `term`.

        Entries of earlier terms are committed only indirectly (Raft paper, section 5.4.2).
        """
        if index > self.committed and self.term_of(index) == term:
            self.commit_to(index)
            return True
        return False

    def appliable_index(self, *, allow_unstable: bool) -> int:
        return self.committed if allow_unstable else min(self.committed, self.unstable.offset - 1)

    def has_next_committed(self, *, allow_unstable: bool) -> bool:
        """Whether entries are ready to apply. None are while a snapshot is pending."""
        if self._paused or self.unstable.snapshot is not None:
            return False
        return self.applying < self.appliable_index(allow_unstable=allow_unstable)

    def next_committed(self, *, allow_unstable: bool) -> list[Entry]:
        last = self.appliable_index(allow_unstable=allow_unstable)
        if last <= self.applying or self._paused or self.unstable.snapshot is not None:
            return []
        budget_bytes = self._max_applying_bytes - self.applying_bytes
        assert budget_bytes > 0
        return self.read(self.applying + 1, last + 1, budget_bytes)

    def accept_applying(self, index: int, size_bytes: int, *, allow_unstable: bool) -> None:
        """Entries up to `index`, of this size on the wire, were handed out to be applied."""
        assert self.applying < index <= self.committed
        self.applying = index
        self.applying_bytes += size_bytes
        # Also pause if the next entry did not fit; otherwise it would be handed out alone despite the limit.
        self._paused = self.applying_bytes >= self._max_applying_bytes or (
            index < self.committed and index < self.appliable_index(allow_unstable=allow_unstable)
        )

    def applying_size(self, entries: Sequence[Entry]) -> int:
        """The size that counts against the applying limit; 0 if there is no limit."""
        if self._max_applying_bytes >= NO_LIMIT:
            return 0
        return sum([encoded_size(entry) for entry in entries])

    def applied_to(self, index: int, size_bytes: int) -> None:
        """Advances the applied index and releases `size_bytes` of the applying limit."""
        assert self.applied <= index <= self.committed, f"applied {index}, not in [{self.applied}, {self.committed}]"
        self.applied = index
        self.applying = max(self.applying, index)
        self.applying_bytes = max(0, self.applying_bytes - size_bytes)
        self._paused = self.applying_bytes >= self._max_applying_bytes

    def advance_to_stable(self, index: int) -> None:
        """Entries up to `index` were appended to the stable log directly; they are committed and applied."""
        unstable = self.unstable
        assert not unstable.entries and unstable.snapshot is None
        unstable.offset = unstable.offset_in_progress = index + 1
        self.committed = self.applying = self.applied = index

    def snapshot(self) -> Snapshot | None:
        """A snapshot to send, or None if it is temporarily unavailable."""
        return self.unstable.snapshot or self._storage.snapshot()

    def restore(self, snapshot: Snapshot) -> None:
        self._log(
            LogLevel.INFO,
            f"log [{self}] starts to restore snapshot [index: {snapshot.index}, term: {snapshot.term}]",
        )
        self.committed = snapshot.index
        self.unstable.restore(snapshot)

    def stable_to(self, index: int, term: int) -> None:
        self.unstable.stable_to(index, term)
