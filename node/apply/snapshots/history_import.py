"""Fills the history, version and current tables of an empty keyspace from the bucket "key" of a snapshot file."""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from itertools import compress
from operator import add
from typing import Final

from kvorum.base.etcd_files.batches import Batch
from kvorum.node.apply.mvcc import engine
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.imports import parse_rows
from kvorum.node.apply.mvcc.migration import stored_form
from kvorum.node.apply.mvcc.pointers import kv_size
from kvorum.node.apply.mvcc.rows import CURRENT, CURRENT_END, HISTORY, MARK_BYTES, skipped_rows, versions_prefixes
from kvorum.pb.mvcc_pb2 import KeyValue

RUN_BYTES: Final = 8 << 20
"""The memory of the rows that are sorted together. RocksDB inserts sorted rows about twice as fast."""

_OBJECT_BYTES: Final = 250
"""The memory of one version's objects beside their data."""

_WRITE_ROWS: Final = 2000


class HistoryImport:
    """An import of one keyspace's history. `leases` has the IDs that exist; None accepts any ID.

    History rows arrive in order and are written at once. Version and current rows are collected into a *run*, which is
    written in the order of its user keys.
    """

    def __init__(self, database: Database, leases: Container[int] | None) -> None:
        self._database = database
        self._leases = leases
        self.revision = 1
        self.row_bytes = 0
        """As in `Position`."""
        self.attached: dict[bytes, int] = {}
        """The lease of each live key that has one."""
        self._start_run()

    def _start_run(self) -> None:
        self._keys: list[bytes] = []
        self._version_rows: list[bytes] = []
        self._version_values: list[bytes] = []
        self._current_values: list[bytes | None] = []
        self._run_bytes = 0

    def run(self, batches: Iterable[Batch]) -> None:
        """Writes all rows. Raises CorruptFile and database errors."""
        for rows, kvs in batches:
            self._add_batch(rows, kvs)
            if self._run_bytes >= RUN_BYTES:
                self._write_run()
        self._write_run()
        current = self._database.scan_committed(CURRENT, CURRENT_END)
        self.row_bytes += sum(len(row) + kv_size(stored) for row, stored in current)

    def add_skipped_revision(self, revision_mark: bytes) -> None:
        """Writes the empty rows of a bumped revision."""
        rows = skipped_rows(revision_mark)
        self.row_bytes += sum(map(len, rows))
        self._database.write_unbatched((row, b"") for row in rows)

    def _add_batch(self, rows: list[bytes], kvs: list[bytes]) -> None:
        keys, parsed = parse_rows(rows, kvs)
        self.revision = max(self.revision, int.from_bytes(max(rows)[:8]))
        if not all(keys):
            for row, key in zip(rows, keys, strict=True):
                if not key:
                    self.add_skipped_revision(row)
            rows = list(compress(rows, keys))
            kvs = list(compress(kvs, keys))
            parsed = list(compress(parsed, keys))
            keys = list(filter(None, keys))
        self._database.write_unbatched(zip([HISTORY + row for row in rows], kvs, strict=True))
        self._add_versions(rows, kvs, keys)
        self._add_current_values(rows, kvs, keys, parsed)

    def _add_versions(self, rows: list[bytes], kvs: list[bytes], keys: list[bytes]) -> None:
        version_rows = list(map(add, versions_prefixes(keys), [row[:MARK_BYTES] for row in rows], strict=True))
        self._keys += keys
        self._version_rows += version_rows
        self._version_values += [row[MARK_BYTES:] or len(kv).to_bytes(4) for row, kv in zip(rows, kvs, strict=True)]
        mark_bytes = sum(map(len, rows))
        tombstones = mark_bytes - MARK_BYTES * len(rows)
        version_bytes = sum(map(len, version_rows))
        self.row_bytes += len(HISTORY) * len(rows) + mark_bytes + sum(map(len, kvs)) + version_bytes + tombstones
        self._run_bytes += 2 * version_bytes + _OBJECT_BYTES * len(rows)

    def _add_current_values(
        self, rows: list[bytes], kvs: list[bytes], keys: list[bytes], parsed: Sequence[KeyValue]
    ) -> None:
        """Most versions are small and have no lease, so that their current row is the KeyValue itself."""
        attached = self.attached
        large_bytes = engine.LARGE_VALUE_BYTES
        values = [
            kv
            if len(row) == MARK_BYTES and len(kv) < large_bytes and not item.lease and key not in attached
            else self._current_value(row, kv, item)
            for row, kv, key, item in zip(rows, kvs, keys, parsed, strict=True)
        ]
        self._current_values += values
        self._run_bytes += sum(map(len, filter(None, values)))

    def _current_value(self, row: bytes, kv: bytes, parsed: KeyValue) -> bytes | None:
        """The current row after this version, None after a tombstone. Also records the key's lease."""
        key = parsed.key
        lease = parsed.lease
        self.attached.pop(key, None)
        if len(row) > MARK_BYTES:
            return None
        if lease and self._leases is not None and lease not in self._leases:
            parsed.lease = 0  # the lease no longer exists, so the key becomes permanent
            return parsed.SerializeToString()
        if lease:
            self.attached[key] = lease
        return stored_form(HISTORY + row, kv)

    def _write_run(self) -> None:
        """The sort is stable, so a key's versions stay in order, and its last one decides its current row."""
        keys = self._keys
        order = sorted(range(len(keys)), key=keys.__getitem__)
        parts = [order[start : start + _WRITE_ROWS] for start in range(0, len(order), _WRITE_ROWS)]
        current_values = self._current_values
        for part in parts:
            current = {CURRENT + keys[index]: current_values[index] for index in part}
            self._database.write_unbatched(current.items())
        for part in parts:
            version_rows = map(self._version_rows.__getitem__, part)
            version_values = map(self._version_values.__getitem__, part)
            self._database.write_unbatched(zip(version_rows, version_values, strict=True))
        self._start_run()
