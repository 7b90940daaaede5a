"""The MVCC store's live keys: an ordered in-memory index and a bounded cache of their rows.

The index is exact, so existence, order, ranks, counts and the first key of a range need no database access. The cache
saves a 3.8 us database read for hot keys.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from kvorum.node.apply.mvcc.database import Database, HistoryView
from kvorum.node.apply.mvcc.engine import LARGE_VALUE_BYTES
from kvorum.node.apply.mvcc.key_index import KeyIndex
from kvorum.node.apply.mvcc.pointers import HISTORY_ROW, POINTER, load_all
from kvorum.node.apply.mvcc.rows import CURRENT
from kvorum.node.apply.mvcc.scans import read_known_rows
from kvorum.pb.mvcc_pb2 import KeyValue

# Overhead per entry besides the KeyValue: the tuple and its ints, the key, two bytes headers, a dict slot.
_ENTRY_BYTES: Final = 400

_RESERVATION_BYTES: Final = 4 << 10

_MAX_SCANNED_PENDING: Final = 5000
"""A scan inspects the whole pending batch, which may hold all the keys that a request has deleted so far."""

_VALUES_BYTES: Final = 4 << 20
"""Large values have a cache of their own, so that they do not evict the entries."""


# A live key: its stored row (see `CurrentKeys.load`), create_revision, mod_revision, version, lease. A plain tuple:
# making a NamedTuple costs 0.3 us more, on every put.
Entry = tuple[bytes, int, int, int, int]


def parse_entry(stored: bytes) -> Entry:
    parsed = KeyValue.FromString(stored)
    return stored, parsed.create_revision, parsed.mod_revision, parsed.version, parsed.lease


class CachePool:
    """One size limit for the caches of many keyspaces. They reserve space as they grow, and all rotate together."""

    def __init__(self, cache_bytes: int) -> None:
        self._half_bytes = cache_bytes // 2
        self._reserved_bytes = 0
        self._young: set[CurrentKeys] = set()
        self._old: set[CurrentKeys] = set()

    def reserve(self, cache: CurrentKeys, size_bytes: int) -> bool:
        """Returns False if the pool was exhausted, and has rotated the caches instead."""
        self._young.add(cache)
        self._reserved_bytes += size_bytes
        if self._reserved_bytes <= self._half_bytes:
            return True
        for member in self._young | self._old:
            member.rotate()
        self._old, self._young, self._reserved_bytes = self._young, set(), 0
        return False

    def remove(self, cache: CurrentKeys) -> None:
        self._young.discard(cache)
        self._old.discard(cache)


class CurrentKeys:
    """The index and cache over the `current` table, including the uncommitted batch.

    The cache has two generations. The young one becomes the old one when it reaches half the capacity, and hits in the
    old one are promoted. A hit costs one dict lookup, with no LRU bookkeeping.
    """

    __slots__ = (
        "_database",
        "_half_bytes",
        "_old",
        "_pool",
        "_values",
        "_values_bytes",
        "_young",
        "_young_bytes",
        "has_large_rows",
        "index",
    )

    def __init__(self, database: Database, keys: Iterable[bytes], cache_bytes: int | CachePool) -> None:
        self._database = database
        self.index = KeyIndex(keys)
        self.has_large_rows = max(map(len, self.index), default=0) >= LARGE_VALUE_BYTES
        """Whether a stored row may be large: it has a long key, or a large value instead of a pointer."""
        self._young: dict[bytes, Entry] = {}
        self._old: dict[bytes, Entry] = {}
        self._young_bytes = 0
        self._values: dict[bytes, bytes] = {}
        self._values_bytes = 0
        self._pool = None if isinstance(cache_bytes, int) else cache_bytes
        self._half_bytes = cache_bytes // 2 if isinstance(cache_bytes, int) else 0

    def get(self, key: bytes) -> Entry | None:
        return self._young.get(key) or self._on_cache_miss(key)

    def load(self, stored: bytes) -> bytes:
        if stored[0] != POINTER:
            return stored
        kv = self._values.get(stored)
        if kv is None:
            kv = self._database.get(stored[HISTORY_ROW])
            if kv is None:
                raise self._database.missing_row_error(stored[HISTORY_ROW])
            self._values_bytes += len(kv)
            if self._values_bytes > _VALUES_BYTES:
                self._values.clear()
                self._values_bytes = len(kv)
            self._values[stored] = kv
            if self._pool is not None:
                self._pool.reserve(self, len(kv))
        return kv

    def load_all(self, stored: Iterator[bytes]) -> Iterator[bytes]:
        """The KeyValues of rows that are stored now, however late they are read."""
        return load_all(stored, HistoryView(self._database))

    def scan(self, first: int, last: int, *, reverse: bool = False) -> Iterator[bytes]:
        """The stored rows at these positions of the index, as of now."""
        if first == last:
            return iter(())
        keys, lowest, highest = self.index.view(first, last, reverse=reverse)
        return read_known_rows(self._database, CURRENT, keys, lowest, highest, reverse=reverse)

    def rows_of(self, keys: list[bytes]) -> list[bytes]:
        """The stored rows of sorted live keys, bypassing the cache."""
        database = self._database
        if len(database.pending) <= _MAX_SCANNED_PENDING and self._is_run(keys):
            stored = list(read_known_rows(database, CURRENT, keys, keys[0], keys[-1]))
        else:
            stored = list(filter(None, database.get_many(list(map(CURRENT.__add__, keys)))))
        assert len(stored) == len(keys), f"the index has keys from {keys[0]!r} on that the database has not"
        return stored

    def _is_run(self, keys: list[bytes]) -> bool:
        return bool(next(islice(self.index.irange(keys[0]), len(keys) - 1, None)) == keys[-1])

    def _on_cache_miss(self, key: bytes) -> Entry | None:
        entry = self._old.pop(key, None)
        if entry is None:
            if key not in self.index:
                return None
            kv = self._database.get(CURRENT + key)
            assert kv is not None, f"the index has a key that the database has not: {key!r}"
            entry = parse_entry(kv)
        self._cache(key, entry)
        return entry

    def add(self, key: bytes, entry: Entry) -> None:
        index = self.index
        if index.shared_blocks:
            index.unshare(key)
        index.add(key)
        if len(key) >= LARGE_VALUE_BYTES:
            self.has_large_rows = True
        self._cache(key, entry)

    def replace(self, key: bytes, entry: Entry) -> None:
        previous = self._young.get(key)
        if previous is None:
            self._old.pop(key, None)
            self._cache(key, entry)
        else:
            self._young[key] = entry
            self._young_bytes += len(entry[0]) - len(previous[0])
            if self._young_bytes > self._half_bytes:
                self._on_full()

    def delete(self, key: bytes) -> None:
        index = self.index
        if index.shared_blocks:
            index.unshare(key)
        index.remove(key)
        self._old.pop(key, None)
        entry = self._young.pop(key, None)
        if entry is not None:
            self._young_bytes -= len(entry[0]) + _ENTRY_BYTES

    def delete_sorted(self, keys: list[bytes]) -> None:
        if self._is_run(keys):
            self.index.remove_run(keys[0], len(keys))
        else:
            for key in keys:
                self.index.remove_run(key, 1)
        for key in self._old.keys() & keys:
            del self._old[key]
        for key in self._young.keys() & keys:
            self._young_bytes -= len(self._young.pop(key)[0]) + _ENTRY_BYTES

    def _cache(self, key: bytes, entry: Entry) -> None:
        self._young[key] = entry
        self._young_bytes += len(entry[0]) + _ENTRY_BYTES
        if self._young_bytes > self._half_bytes:
            self._on_full()

    def _on_full(self) -> None:
        if self._pool is None:
            self.rotate()
        elif self._pool.reserve(self, self._young_bytes + _RESERVATION_BYTES - self._half_bytes):
            self._half_bytes = self._young_bytes + _RESERVATION_BYTES

    def rotate(self) -> None:
        if self._pool is not None:
            self._values.clear()
            self._half_bytes = self._values_bytes = 0
        self._old = self._young
        self._young = {}
        self._young_bytes = 0

    def index_bounds(self, key: bytes, end: bytes | None) -> tuple[int, int]:
        """Positions in the index of the first live key of [key, end) and of the first after it; `end` None is open."""
        first = self.index.bisect_left(key)
        if end is None:
            return first, len(self.index)
        return first, max(first, self.index.bisect_left(end))
