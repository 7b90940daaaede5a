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
from math import inf
from operator import itemgetter
from struct import Struct
from typing import Final, NamedTuple

from kvorum.node.apply.mvcc.database import NEIGHBOUR_SKIPS, Database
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
from kvorum.node.apply.mvcc.scans import BoundedScan
from kvorum.node.apply.mvcc.state import Pin

# Limit on retained hashes and on queued compactions. In a full queue, a new compaction replaces the last.
_MAX_HASHES: Final = 10
_MAX_QUEUED: Final = 16

SCAN_FACTOR: Final = 10
"""Walking one history row costs about as much as scanning this many rows of the versions table."""

_SLICE_BYTES: Final = 1 << 20
"""Of the rows that a scan reads, which have whole keys."""

_NO_ROW: Final[tuple[bytes, bytes]] = (b"", b"")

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
        self._scan: BoundedScan | None = None
        self._last_version = _NO_ROW  # that the scan has read, with its value, unless it is deleted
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
        if self._run_slice(target, rows):
            self._finish(target)
        elif not target.uses_scan and target.revision > 0 and self._walked_rows * SCAN_FACTOR > target.retained_rows:
            self._queue[0] = target._replace(uses_scan=True)
            self._position, self._scan = VERSIONS, None
        return not self._queue

    def _run_slice(self, target: _Target, rows: int) -> bool:
        """Returns True after the last. The scan outlasts the slice, because it may be in the middle of a gap."""
        assert self._position is not None
        if self._scan is None:
            end = VERSIONS_END if target.uses_scan else history_lower_bound(target.revision + 1)
            self._scan, self._last_version = BoundedScan(self._database, self._position, end, committed=True), _NO_ROW
        scan, self._scan = self._scan, None  # after an error, the next slice starts again at the position
        if target.uses_scan:
            self._scan_slice(scan, target, rows)
        else:
            self._walk_slice(scan, target, rows)
        scan.release()
        self._scan = scan
        return scan.is_done

    def _walk_slice(self, scan: BoundedScan, target: _Target, count: int) -> None:
        seeker = self._database.seeker(NEIGHBOUR_SKIPS)
        obsolete: dict[bytes, bytes] = {}
        walked = scan.take(count)
        for row, kv in walked:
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
        if walked:
            self._position = walked[-1][0] + b"\0"
        self._walked_rows += len(walked)

    def _scan_slice(self, scan: BoundedScan, target: _Target, count: int) -> None:
        """Deletes each key's versions oldest first, as the walk does, so a walk can resume after a crash."""
        revision_bytes = target.revision.to_bytes(8, "big")
        next_revision_bytes = (target.revision + 1).to_bytes(8, "big")
        obsolete: dict[bytes, bytes] = {}
        last, last_value = self._last_version
        last_key = last[:-MARK_BYTES]
        max_work = scan.work + count * SCAN_FACTOR + 1
        free_bytes = _SLICE_BYTES
        while not scan.is_done and free_bytes > 0:
            if (budget := max_work - scan.work - len(obsolete) * (SCAN_FACTOR - 1)) <= 0:
                break
            versions = scan.take(1 + budget // (SCAN_FACTOR + 1), free_bytes)
            free_bytes -= sum(map(len, map(itemgetter(0), versions)))
            for version, value in versions:
                key = version[:-MARK_BYTES]
                if key == last_key and version[-MARK_BYTES:] < next_revision_bytes:
                    obsolete[last] = last_value
                if value == TOMBSTONE and version[-MARK_BYTES:] < revision_bytes:
                    obsolete[version] = value
                last, last_key, last_value = version, key, value
        self._delete_versions(obsolete)
        self._position = last or self._position  # a new scan reads it again: its successor may be the next row
        self._last_version = _NO_ROW if last in obsolete else (last, last_value)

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
        self._position = self._scan = None
        self._walked_rows = 0
        self.finished_revision = target.revision
