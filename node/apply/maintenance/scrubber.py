"""Scrubs the store's history once after startup, so that health checks report corruption before a client hits it."""

from __future__ import annotations

from typing import Final

from kvorum.node.apply.maintenance.scheduler import BackgroundJob
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.engine import MIB
from kvorum.node.apply.mvcc.errors import ReadFailed, is_corruption
from kvorum.node.apply.mvcc.rows import HISTORY, VERSIONS, VERSIONS_END, history_lower_bound
from kvorum.node.apply.mvcc.scans import BoundedScan

SLICE_BYTES: Final = 2 * MIB
SLICE_ROWS: Final = 5000
"""A slice ends at the first of these limits, after about 3 ms."""


class Scrubber(BackgroundJob):
    """One pass over the history. Startup has read the other tables; the database reports errors to StoreHealth."""

    def __init__(self, database: Database) -> None:
        self._database = database
        # Not the history written since the start: under load the pass would never end.
        self._ranges = [(VERSIONS, VERSIONS_END), (HISTORY, history_lower_bound(database.position.revision + 1))]
        self._scan: BoundedScan | None = None

    @property
    def is_done(self) -> bool:
        return not self._ranges

    def tick(self, now: float) -> None:
        """Reads a slice. After an I/O error the next call retries it; damage ends the pass."""
        rows = SLICE_ROWS
        try:
            while self._ranges and rows > 0:
                rows -= self._read_slice(rows)
        except ReadFailed as error:
            if is_corruption(error):
                self._ranges.clear()

    def _read_slice(self, rows: int) -> int:
        """Returns the work that it has used, which is all unless the range is finished."""
        start, end = self._ranges[-1]
        scan = self._scan or BoundedScan(self._database, start, end, committed=True)
        self._scan = None  # after an error, the next slice starts again at the range's position
        work_before = scan.work
        found = scan.take(rows, SLICE_BYTES)
        scan.release()
        if scan.is_done:
            self._ranges.pop()
            return scan.work - work_before
        self._scan = scan
        if found:
            self._ranges[-1] = (found[-1][0], end)
        return rows
