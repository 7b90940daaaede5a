"""Deletes the rows of deleted keyspaces in slices. It resumes after a restart."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final

from kvorum.base.telemetry.log import Logger
from kvorum.node.apply.machine.named import PURGING, Keyspaces, NamedKeyspace, keyspace_row, stored_ids
from kvorum.node.apply.maintenance.scheduler import BackgroundJob
from kvorum.node.apply.mvcc.database import ROWS_END
from kvorum.node.apply.mvcc.errors import is_database_error
from kvorum.node.apply.mvcc.prefixed import prefix_of
from kvorum.node.apply.mvcc.scans import BoundedScan

SLICE_BYTES: Final = 1 << 20
SLICE_ROWS: Final = 1000
"""A slice takes about 2 ms. The iterator also reads the values."""

PAUSE_S: Final = 0.004
RETRY_S: Final = 60.0


class Purger(BackgroundJob):
    def __init__(self, keyspaces: Keyspaces, now: Callable[[], float], logger: Logger) -> None:
        self._keyspaces = keyspaces
        self._database = keyspaces.default.store.database
        self._now = now
        self._logger = logger
        self._queue = deque(stored_ids(self._database, PURGING))
        self._position = b""
        self._scan: BoundedScan | None = None
        self._next_at = 0.0

    def on_keyspace_deleted(self, keyspace: NamedKeyspace) -> None:
        self._queue.append(keyspace.id)

    def due_at(self, now: float) -> float:
        return self._next_at if self._queue else inf

    def run_slice(self) -> None:
        now = self._now()
        if now < self.due_at(now):
            return
        try:
            # A crash before the deletion is committed would bring the keyspace back without its rows.
            if keyspace_row(self._queue[0]) not in self._database.pending:
                self._delete_slice(self._queue[0])
        except Exception as error:
            if not is_database_error(error):
                raise
            self._logger.error("cannot reclaim disk space, trying again", error=str(error))
            self._next_at = self._now() + RETRY_S
        else:
            self._next_at = self._now() + PAUSE_S

    def _delete_slice(self, keyspace_id: int) -> None:
        prefix = prefix_of(keyspace_id)
        scan = self._scan or BoundedScan(self._database, self._position or prefix, prefix + ROWS_END, committed=True)
        self._scan = None  # after an error, the next slice starts again at the position
        rows = [row for row, _ in scan.take(SLICE_ROWS, SLICE_BYTES)]
        scan.release()
        if scan.is_done:
            rows.append(keyspace_row(keyspace_id))
        self._database.write_unbatched((row, None) for row in rows)
        if scan.is_done:
            self._position = b""
            self._queue.popleft()
            self._keyspaces.reclaims += 1
        else:
            self._scan, self._position = scan, rows[-1] if rows else self._position
