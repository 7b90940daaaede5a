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

SLICE_BYTES: Final = 1 << 20
ROW_BYTES: Final = 1024
"""A slice takes about 2 ms; each row is charged this much on top of its value, which the iterator reads."""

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
        rows = []
        size_bytes = 0
        for row, value in self._database.scan_committed(self._position or prefix, prefix + ROWS_END):
            rows.append(row)
            size_bytes += len(value) + ROW_BYTES
            if size_bytes >= SLICE_BYTES:
                break
        self._database.write_unbatched((row, None) for row in rows or [keyspace_row(keyspace_id)])
        self._position = rows[-1] if rows else b""
        if not rows:
            self._queue.popleft()
            self._keyspaces.reclaims += 1
