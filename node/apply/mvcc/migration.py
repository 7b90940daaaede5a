"""The migration to format 3, which runs in slices while the member serves.

Format 3 can hold every row of the earlier formats, so each intermediate state is a valid store. The row `MIGRATION`
is written atomically with each slice and records the next key, so that a restart resumes there.

1. `begin` raises the format. New writes use pointers from then on.
2. `step` replaces the second copy of each large live value with a pointer.
3. A defragmentation frees those copies and moves history to blob files; `finish` then deletes the row.
"""

from typing import Final

from kvorum.node.apply.mvcc import engine
from kvorum.node.apply.mvcc.database import POINTERS_FORMAT, Database
from kvorum.node.apply.mvcc.message import strip_value
from kvorum.node.apply.mvcc.past import PastVersions
from kvorum.node.apply.mvcc.pointers import POINTER, encode_pointer
from kvorum.node.apply.mvcc.rows import CURRENT, CURRENT_END, MIGRATION

SLICE_BYTES: Final = 192 << 10
_ROW_BYTES: Final = 100


def stored_form(history_row: bytes, kv: bytes) -> bytes:
    """The row of a live key in format 3, for the KeyValue in this history row."""
    return (
        kv
        if len(kv) < engine.LARGE_VALUE_BYTES
        else encode_pointer(history_row, len(kv), strip_value(kv, keep_lease=True))
    )


class Migration:
    def __init__(self, database: Database) -> None:
        self._database = database
        self._position = database.get(MIGRATION)

    @property
    def in_progress(self) -> bool:
        return self._position is not None

    @property
    def has_rows(self) -> bool:
        return self._position not in (None, CURRENT_END)

    def begin(self, *, has_keys: bool) -> None:
        """Becomes part of the batch being built."""
        self._database.require_format(POINTERS_FORMAT)
        if has_keys:
            self._position = self._database.pending[MIGRATION] = CURRENT

    def step(self) -> None:
        """Converts a slice of the committed rows. Raises the database's error; the next call then repeats it."""
        database = self._database
        assert self._position is not None
        if MIGRATION in database.pending:  # the format must reach the store before the first pointer
            return
        versions = PastVersions(database, database.position.revision)
        converted: dict[bytes, bytes] = {MIGRATION: CURRENT_END}
        size_bytes = 0
        for row, stored in database.scan_committed(self._position, CURRENT_END):
            if size_bytes >= SLICE_BYTES:
                converted[MIGRATION] = row
                break
            size_bytes += len(stored) + _ROW_BYTES
            if len(stored) >= engine.LARGE_VALUE_BYTES and stored[0] != POINTER:
                history_row = versions.row(row[1:])
                # A restored key whose lease was gone differs from its history row.
                if history_row is not None and versions.view.get(history_row) == stored:
                    converted[row] = stored_form(history_row, stored)
        database.write_unbatched(converted.items())
        self._position = converted[MIGRATION]

    def finish(self) -> None:
        """The files have been rewritten. Raises the database's error."""
        self._database.write_unbatched([(MIGRATION, None)])
        self._position = None
