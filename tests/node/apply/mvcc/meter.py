"""Counts the rows that RocksDB's iterators visit, deleted ones included, as if no file had been compacted."""

from rocksdict import ReadOptions
from sortedcontainers import SortedSet

from kvorum.node.apply.mvcc import database as database_module
from kvorum.node.apply.mvcc.database import Database


class _Options:
    """ReadOptions whose settings can be read."""

    def __init__(self):
        self.real, self.end, self.limit = ReadOptions(), b"\xff", 0

    def set_iterate_upper_bound(self, end):
        self.end = end
        self.real.set_iterate_upper_bound(end)

    def set_max_skippable_internal_keys(self, limit):
        self.limit = limit
        self.real.set_max_skippable_internal_keys(limit)

    def fill_cache(self, fills):
        self.real.fill_cache(fills)


class _Iterator:
    def __init__(self, meter, rows, options):
        self._meter, self._rows, self._options = meter, rows, options
        self.key, self.value, self.valid, self.status = rows.key, rows.value, rows.valid, rows.status

    def seek(self, row):
        self._rows.seek(row)
        self._count(row, self._options.end)

    def seek_for_prev(self, row):
        self._rows.seek_for_prev(row)
        self._count(row, b"")

    def next(self):
        row = self.key()
        self._rows.next()
        self._count(row, self._options.end)

    def prev(self):
        row = self.key()
        self._rows.prev()
        self._count(row, b"")

    def _count(self, origin, bound):
        position = self._meter.written.bisect_left
        passed = abs(position(self.key() or bound) - position(origin))
        visited = max(1, min(passed, self._options.limit or passed))
        self._meter.rows += visited
        self._meter.longest_move = max(self._meter.longest_move, visited)


class _RocksDB:
    def __init__(self, meter, real):
        self._meter, self._real = meter, real

    def __getattr__(self, name):
        return getattr(self._real, name)

    def iter(self, options):
        return _Iterator(self._meter, self._real.iter(options.real), options)


class Meter:
    """Measures the databases that are opened after its creation."""

    def __init__(self, monkeypatch):
        self.written = SortedSet()
        self.reset()
        open_rocksdb, write = database_module.open_rocksdb, Database._write

        def recording_write(database, rows):
            rows = list(rows)
            self.written.update([row for row, _ in rows])
            write(database, rows)

        monkeypatch.setattr(Database, "_write", recording_write)
        monkeypatch.setattr(database_module, "ReadOptions", _Options)
        monkeypatch.setattr(
            database_module, "open_rocksdb", lambda *args, **options: _RocksDB(self, open_rocksdb(*args, **options))
        )

    def reset(self):
        self.rows = self.longest_move = 0

    def run(self, step):
        """Calls `step` until it returns a true value. Returns that, and the rows that the longest call visited."""
        longest = 0
        while True:
            before = self.rows
            result = step()
            longest = max(longest, self.rows - before)
            if result:
                return result, longest
