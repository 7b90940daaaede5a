"""Deletes the rows of deleted keyspaces in slices. It resumes after a restart."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final

from kvorum.node.apply.machine.named import PURGING, keyspace_row, stored_ids
from kvorum.node.apply.mvcc.database import ROWS_END, Database
from kvorum.node.apply.mvcc.errors import is_database_error
from kvorum.node.apply.mvcc.prefixed import prefix_of
from kvorum.telemetry.log import Logger

SLICE_BYTES: Final = 1 << 20
ROW_BYTES: Final = 1024
"""A slice takes about 2 ms; each row is charged this much on top of its value, which the iterator reads."""

PAUSE_S: Final = 0.004
RETRY_S: Final = 60.0


class Purger:
    """The queue of deleted keyspaces."""

    def __init__(self, database: Database, now: Callable[[], float], logger: Logger) -> None:
        self._database = database
        self._now = now
        self._logger = logger
        self.queue = deque(stored_ids(database, PURGING))
        self._position = b""
        self._next_at = 0.0

    @property
    def due_at(self) -> float:
        """When `run` has work."""
        return self._next_at if self.queue else inf

    def run(self) -> bool:
        """Deletes a slice if that is due. Returns whether it was a keyspace's last."""
        if self._now() < self.due_at:
            return False
        try:
            # A crash before the deletion is committed would bring the keyspace back without its rows.
            is_done = keyspace_row(self.queue[0]) not in self._database.pending and self._delete_slice(self.queue[0])
        except Exception as error:
            if not is_database_error(error):
                raise
            self._logger.error("cannot reclaim disk space, trying again", error=str(error))
            self._next_at = self._now() + RETRY_S
            return False
        self._next_at = self._now() + PAUSE_S
        return is_done

    def _delete_slice(self, keyspace_id: int) -> bool:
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
            self.queue.popleft()
        return not rows
