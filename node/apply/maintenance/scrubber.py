"""Scrubs the store's history once after startup, so that health checks report corruption before a client hits it."""

from __future__ import annotations

from typing import Final

from kvorum.node.apply.maintenance.scheduler import BackgroundJob
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.engine import MIB
from kvorum.node.apply.mvcc.errors import ReadFailed, is_corruption
from kvorum.node.apply.mvcc.rows import HISTORY, VERSIONS, VERSIONS_END, history_lower_bound

SLICE_BYTES: Final = 2 * MIB
ROW_BYTES: Final = 300
"""A slice ends when its values, plus `ROW_BYTES` for each row, reach `SLICE_BYTES`: about 3 ms."""


class Scrubber(BackgroundJob):
    """One pass over the history. Startup has read the other tables; the database reports errors to StoreHealth."""

    def __init__(self, database: Database) -> None:
        self._database = database
        # Not the history written since the start: under load the pass would never end.
        self._ranges = [(VERSIONS, VERSIONS_END), (HISTORY, history_lower_bound(database.position.revision + 1))]

    @property
    def is_done(self) -> bool:
        return not self._ranges

    def tick(self, now: float) -> None:
        """Reads a slice. After an I/O error the next call retries it; damage ends the pass."""
        size_bytes = 0
        try:
            while self._ranges:
                start, end = self._ranges[-1]
                for row, value in self._database.scan_committed(start, end):
                    if size_bytes >= SLICE_BYTES:
                        self._ranges[-1] = (row, end)
                        return
                    size_bytes += len(value) + ROW_BYTES
                self._ranges.pop()
        except ReadFailed as error:
            if is_corruption(error):
                self._ranges.clear()
