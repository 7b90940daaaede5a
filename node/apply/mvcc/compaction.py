"""MVCC compaction: deletes obsolete key versions in background slices.

A version is obsolete if its key has a later version at or below the compacted revision. So is a tombstone below that
revision, but not one exactly at it (C4, C5). The successor of each obsolete version was written since the previous
compaction, so a compaction walks those rows and looks up their predecessors. If they are a large part of the store, one
scan of the versions table is cheaper. Either way the cost is proportional to the writes since.

Only the number of revisions is known in advance, and a transaction may have thousands of rows. So a walk gives way to a
scan once it has cost as much.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import islice
from math import inf
from struct import Struct
from typing import Final, NamedTuple

from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.errors import ReadFailed
from kvorum.node.apply.mvcc.hashing import HashRun, KeyValueHash
from kvorum.node.apply.mvcc.message import encode_tombstone, key_of
from kvorum.node.apply.mvcc.rows import (
    COMPACTION_FINISHED,
    COMPACTION_SCHEDULED,
    HISTORY,
    MARK_BYTES,
    TOMBSTONE,
    VERSIONS,
    VERSIONS_END,
    history_lower_bound,
    key_of_version,
    main_revision_of,
    versions_prefix,
)
from kvorum.node.apply.mvcc.state import Pin

# Limit on retained hashes and on queued compactions. In a full queue, a new compaction replaces the last.
_MAX_HASHES: Final = 10
_MAX_QUEUED: Final = 16

SCAN_FACTOR: Final = 10
"""Walking one history row costs about as much as scanning this many rows of the versions table."""

_SCHEDULED: Final = Struct(">q")
_FINISHED: Final = Struct(">qQ")


class _Target(NamedTuple):
    revision: int
    compacted_before: int
    hashed: bool
    uses_scan: bool = False
    retained_rows: float = inf
    """Unknown after a restart."""


class Compaction:
    """The compaction queue of one database. An unfinished compaction resumes at startup (C8).

    `compacted_revision` is the last one scheduled (-1: none), `finished_revision` the last one completed.
    """

    def __init__(self, database: Database) -> None:
        self._database = database
        scheduled = database.get(COMPACTION_SCHEDULED)
        finished = database.get(COMPACTION_FINISHED)
        self.compacted_revision: int = -1 if scheduled is None else _SCHEDULED.unpack(scheduled)[0]
        self.finished_revision: int
        self.freed_bytes: int
        self.finished_revision, self.freed_bytes = (-1, 0) if finished is None else _FINISHED.unpack(finished)
        self._queue: deque[_Target] = deque()
        self._hash_run: HashRun | None = None
        self._position: bytes | None = None
        self._walked_rows = 0
        self._hashes: list[KeyValueHash] = []
        self.deleted_versions = 0
        self.pins: Iterable[Pin] = ()
        """Those of the store's `MvccState`."""
        if self.compacted_revision > self.finished_revision:
            # An interrupted compaction leaves no hash (H9).
            self._queue.append(_Target(self.compacted_revision, self.finished_revision, hashed=False))

    def schedule(self, revision: int, *, hashed: bool, retained_rows: int) -> None:
        """Compact to `revision`; the mark becomes part of the batch being built. `hashed` reads the whole store first
        (H8); `retained_rows` estimates the versions that remain."""
        assert revision > self.compacted_revision
        before = self.compacted_revision
        if len(self._queue) == _MAX_QUEUED:
            self._queue.pop()
        uses_scan = revision > 0 and retained_rows < (revision - before) * SCAN_FACTOR
        self._queue.append(_Target(revision, before, hashed, uses_scan, retained_rows))
        self._database.pending[COMPACTION_SCHEDULED] = _SCHEDULED.pack(revision)
        self.compacted_revision = revision

    @property
    def is_idle(self) -> bool:
        return not self._queue

    @property
    def hashes(self) -> Sequence[KeyValueHash]:
        """The hashes taken by the last ten compactions since start, the newest last (H8)."""
        return self._hashes

    def hash_of(self, revision: int) -> KeyValueHash | None:
        """The hash taken when the store was compacted to `revision`, if it is one of the last ten since start (H8)."""
        return next((stored for stored in self._hashes if stored.revision == revision), None)

    def step(self, rows: int) -> bool:
        """Compacts about `rows` rows (12 us each) in a separate write; returns True when idle.

        Does nothing until the batch that scheduled it is committed. After a database error, the next call retries the
        slice.
        """
        if not self._queue or COMPACTION_SCHEDULED in self._database.pending:
            return not self._queue
        target = self._queue[0]
        if any(target.revision > pin.revision for pin in self.pins):
            return False
        if target.hashed and self._position is None:
            if self._hash_run is None:
                self._hash_run = HashRun(self._database, target.revision, target.compacted_before)
            try:
                if not self._hash_run.step(rows):
                    return False
            except ReadFailed:
                self._hash_run = None  # its scan cannot be resumed
                raise
        if self._position is None:
            # Rows at the finished revision, too: a tombstone there was kept until now.
            self._position = VERSIONS if target.uses_scan else history_lower_bound(max(self.finished_revision, 0))
        if self._scan_slice(target, rows) if target.uses_scan else self._walk_slice(target, rows):
            self._finish(target)
        elif not target.uses_scan and target.revision > 0 and self._walked_rows * SCAN_FACTOR > target.retained_rows:
            self._queue[0] = target._replace(uses_scan=True)
            self._position = VERSIONS
        return not self._queue

    def release(self) -> None:
        """Releases the database view of a hash in progress; the next step restarts the hash."""
        self._hash_run = None

    def _walk_slice(self, target: _Target, count: int) -> bool:
        assert self._position is not None
        seeker = self._database.seeker()
        obsolete: dict[bytes, bytes] = {}
        row = b""
        walked = 0
        for row, kv in islice(
            self._database.scan_committed(self._position, history_lower_bound(target.revision + 1)), count
        ):
            walked += 1
            prefix = versions_prefix(key_of(kv))
            version = prefix + row[1 : 1 + MARK_BYTES]
            if len(row) > 1 + MARK_BYTES and main_revision_of(row) < target.revision:
                obsolete[version] = TOMBSTONE
            seeker.seek(version)
            assert seeker.valid(), f"a history row without its version row: {row!r}"
            seeker.prev()
            if seeker.valid() and seeker.key().startswith(prefix):
                obsolete[seeker.key()] = seeker.value()
        self._delete_versions(obsolete)
        self._position = row + b"\0" if row else self._position
        self._walked_rows += walked
        return walked < count

    def _scan_slice(self, target: _Target, count: int) -> bool:
        """Deletes each key's versions oldest first, as the walk does, so a walk can resume after a crash."""
        assert self._position is not None
        revision_bytes = target.revision.to_bytes(8, "big")
        next_revision_bytes = (target.revision + 1).to_bytes(8, "big")
        obsolete: dict[bytes, bytes] = {}
        last = last_key = last_value = b""
        budget = count * SCAN_FACTOR + 1
        for version, value in self._database.scan_committed(self._position, VERSIONS_END):
            key = version[:-MARK_BYTES]
            if key == last_key and version[-MARK_BYTES:] < next_revision_bytes:
                obsolete[last] = last_value
                budget -= SCAN_FACTOR - 1
            if value == TOMBSTONE and version[-MARK_BYTES:] < revision_bytes:
                obsolete[version] = value
                budget -= SCAN_FACTOR - 1
            last, last_key, last_value = version, key, value
            budget -= 1
            if budget <= 0:
                break
        self._delete_versions(obsolete)
        self._position = last or self._position  # it is read again: its successor may be the next row
        return budget > 0

    def _delete_versions(self, versions: dict[bytes, bytes]) -> None:
        if not versions:
            return
        freed_bytes = self.freed_bytes
        history = []
        unsized = []
        for version, value in versions.items():
            row = HISTORY + version[-MARK_BYTES:]
            if value == TOMBSTONE:
                row += TOMBSTONE
                freed_bytes += len(TOMBSTONE) + len(encode_tombstone(key_of_version(version)))
            elif value:
                freed_bytes += int.from_bytes(value)
            else:
                unsized.append(row)
            freed_bytes += len(version) + len(row)
            history.append(row)
        freed_bytes += sum(len(self._database.get(row) or b"") for row in unsized)
        rows: dict[bytes, bytes | None] = dict.fromkeys([*sorted(history), *versions])
        rows[COMPACTION_FINISHED] = _FINISHED.pack(self.finished_revision, freed_bytes)
        self._database.delete_history(rows.items())
        self.freed_bytes = freed_bytes
        self.deleted_versions += len(versions)

    def _finish(self, target: _Target) -> None:
        self._database.write_unbatched([(COMPACTION_FINISHED, _FINISHED.pack(target.revision, self.freed_bytes))])
        if self._hash_run is not None:
            self._hashes.append(self._hash_run.result)
            del self._hashes[:-_MAX_HASHES]
        self._queue.popleft()
        self._hash_run = None
        self._position = None
        self._walked_rows = 0
        self.finished_revision = target.revision
