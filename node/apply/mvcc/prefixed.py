"""A named keyspace's part of the database: the default keyspace's tables behind a prefix."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import Final, cast

from kvorum.node.apply.mvcc.blob_index import BlobIndex
from kvorum.node.apply.mvcc.database import KEYSPACES_FORMAT, ROWS_END, Cursor, Database
from kvorum.node.apply.mvcc.iterators import Seeker

TABLE: Final = b"K"
"""Rows: TABLE + 8 bytes of ID + the keyspace's row."""

_PREFIX_BYTES: Final = 9
_UNPREFIXED: Final = itemgetter(slice(_PREFIX_BYTES, None))


def prefix_of(keyspace_id: int) -> bytes:
    return TABLE + keyspace_id.to_bytes(8)


class PrefixedDatabase(Database):
    """The rows of one keyspace, with a pending batch and a revision of its own. Files belong to `root`."""

    def __init__(self, root: Database, keyspace_id: int) -> None:
        self._root = root
        self._prefix = prefix_of(keyspace_id)
        self.pending = {}
        self.before_deletes = []
        self.position = self._load_position()
        self.format = KEYSPACES_FORMAT

    def get(self, row: bytes) -> bytes | None:
        return self.pending[row] if row in self.pending else self._root.get(self._prefix + row)

    def get_many(self, rows: list[bytes]) -> list[bytes | None]:
        values = self._root.get_many(list(map(self._prefix.__add__, rows)))
        return list(map(self.pending.get, rows, values, strict=True)) if self.pending else values

    def blob_source(self) -> tuple[BlobIndex, bytes]:
        return self._root.blob_index, self._prefix

    def scan_committed(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        return _unprefixed(self._root.scan_committed(self._prefix + start, self._prefix + end))

    def keys(self, start: bytes, end: bytes) -> Iterator[bytes]:
        return map(_UNPREFIXED, self._root.keys(self._prefix + start, self._prefix + end))

    def seeker(self, max_skipped: int, end: bytes = ROWS_END) -> Seeker:
        return cast(Seeker, _PrefixedSeeker(self._root.seeker(max_skipped, self._prefix + end), self._prefix))

    def missing_row_error(self, row: bytes) -> Exception:
        return self._root.missing_row_error(self._prefix + row)

    def copy_pending(self) -> None:
        """Adds the pending rows to the root's batch. They stay pending here, because that commit may fail."""
        self._root.pending.update(zip(map(self._prefix.__add__, self.pending), self.pending.values(), strict=True))

    def flush(self) -> Cursor:
        return self._root.flush()

    def _write(self, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
        prefix = self._prefix
        self._root.write_unbatched([(prefix + row, value) for row, value in rows])


class _PrefixedSeeker:
    __slots__ = ("_prefix", "_rows", "is_in_gap", "next", "prev", "value")

    def __init__(self, rows: Seeker, prefix: bytes) -> None:
        self._rows = rows
        self._prefix = prefix
        self.next, self.prev, self.value = rows.next, rows.prev, rows.value
        self.is_in_gap = rows.is_in_gap

    def seek(self, row: bytes) -> None:
        self._rows.seek(self._prefix + row)

    def seek_for_prev(self, row: bytes) -> None:
        self._rows.seek_for_prev(self._prefix + row)

    def valid(self) -> bool:
        return self._rows.valid() and self._rows.key().startswith(self._prefix)

    def key(self) -> bytes | None:
        row: bytes | None = self._rows.key()
        return None if row is None else row[_PREFIX_BYTES:]


def _unprefixed(rows: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
    return ((row[_PREFIX_BYTES:], value) for row, value in rows)
