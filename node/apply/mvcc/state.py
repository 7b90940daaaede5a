"""The shared state of the MVCC store (keys, versions, revisions) and its two primitive writes, put and delete."""

from dataclasses import dataclass
from operator import add
from typing import Final, Protocol
from weakref import WeakSet, WeakValueDictionary

from kvorum.node.apply.mvcc import engine
from kvorum.node.apply.mvcc.current import CurrentKeys, Entry
from kvorum.node.apply.mvcc.database import POINTERS_FORMAT, Database
from kvorum.node.apply.mvcc.deleted_rows import DeletedRows
from kvorum.node.apply.mvcc.deltas import DeltaCache
from kvorum.node.apply.mvcc.large_puts import LargePuts
from kvorum.node.apply.mvcc.message import (
    encode_deleted_key_value,
    encode_key_value,
    encode_tombstone,
    encode_tombstones,
)
from kvorum.node.apply.mvcc.pointers import POINTER, encode_pointer, has_pointer, kv_size
from kvorum.node.apply.mvcc.rows import (
    CURRENT,
    HISTORY,
    MARK_BYTES,
    TOMBSTONE,
    encode_revision_mark,
    encode_revision_marks,
    skipped_rows,
    versions_prefix,
    versions_prefixes,
)
from kvorum.pb.mvcc_pb2 import KeyValue

# One change, as the watch process needs it: whether it is a deletion, the key, the KeyValue of the event, and the
# stored row before the whole transaction or None (see `Store.load_previous`). A plain tuple: every put makes one.
Change = tuple[bool, bytes, bytes, bytes | None]
# All changes of one revision, in order.
Event = tuple[int, list[Change]]

_COMMIT_ROW_BYTES: Final = 2048
_HISTORY_KEY_BYTES: Final = 1 + MARK_BYTES


class Leases(Protocol):
    """The store's interface to the lessor. `attach` and `detach` are called during execution, in log order."""

    attached_keys: int

    def exists(self, lease_id: int) -> bool: ...

    def attach(self, key: bytes, lease_id: int) -> None: ...

    def detach(self, key: bytes, lease_id: int) -> None: ...


@dataclass(slots=True)
class WriteCounts:
    """For metrics: the changes of all keyspaces since the process started."""

    puts: int = 0
    put_bytes: int = 0
    deletes: int = 0


class Pin:
    """While it is referenced, compactions beyond `revision` are scheduled as usual, but delete nothing."""

    __slots__ = ("__weakref__", "is_renewed", "revision")

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self.is_renewed = False
        """Tells the owner of a pin that expires that it is still needed."""


class MvccState:
    """The live keys and history of one database, including the uncommitted batch.

    `revision` is the last executed revision, `committed_revision` the last committed one. History up to
    `compacted_revision` may be deleted.

    `history_bytes` is the size of all history and version rows ever written; `live_bytes` is that of the live keys,
    each with its full KeyValue. Neither depends on the store format.
    """

    __slots__ = (
        "_committed_history_bytes",
        "committed_revision",
        "compacted_revision",
        "counts",
        "current",
        "database",
        "deleted_rows",
        "deltas",
        "history_bytes",
        "large_puts",
        "leases",
        "live_bytes",
        "pins",
        "revision",
    )

    def __init__(
        self, database: Database, current: CurrentKeys, leases: Leases, compacted_revision: int, live_bytes: int
    ) -> None:
        self.database = database
        self.current = current
        self.counts = WriteCounts()
        self.deltas = DeltaCache(database)
        self.leases = leases
        self.large_puts = LargePuts()
        self.revision = database.position.revision
        self.committed_revision = self.revision
        self.live_bytes = live_bytes
        self.history_bytes = database.position.row_bytes - live_bytes
        self._committed_history_bytes = self.history_bytes
        self.compacted_revision = compacted_revision
        self.pins: WeakSet[Pin] = WeakSet()
        self.deleted_rows: WeakValueDictionary[int, DeletedRows] = WeakValueDictionary()
        """By revision. The transaction keeps an entry alive, then its event, and then the retention of its pin."""

    @property
    def uncommitted_rows(self) -> int:
        """The work of the next commit. Bytes count too, because a small request can delete long keys."""
        return len(self.database.pending) + (self.history_bytes - self._committed_history_bytes) // _COMMIT_ROW_BYTES

    def on_commit(self) -> None:
        self.committed_revision = self.revision
        self._committed_history_bytes = self.history_bytes

    @property
    def oldest_revision(self) -> int:
        """The oldest revision whose rows are all still stored."""
        return min([self.compacted_revision, *(pin.revision for pin in self.pins)])

    def retains(self, revision: int) -> bool:
        """Whether the revision is at least `oldest_revision`.

        It rarely looks at the pins: a transaction has one for each of its ranges, and may have thousands.
        """
        return revision >= self.compacted_revision or any(revision >= pin.revision for pin in self.pins)

    def pin(self, revision: int) -> Pin:
        assert self.retains(revision), "compaction may have deleted rows of this revision"
        pin = Pin(revision)
        self.pins.add(pin)
        return pin

    def put(self, key: bytes, value: bytes, lease: int, main: int, sub: int, previous: Entry | None) -> bytes:
        """Write one version of a key at (main, sub), `previous` being its entry; returns its KeyValue."""
        if previous is None:
            create_revision = main
            version = 1
            old_lease = 0
            self.live_bytes += len(key) + 1
        else:
            replaced, create_revision, _, version, old_lease = previous
            version += 1
            self.live_bytes -= kv_size(replaced) if replaced[0] == POINTER else len(replaced)
        if sub:
            self.large_puts.discard(main)
        stored = kv = encode_key_value(key, create_revision, main, version, value, lease)
        size = len(kv)
        revision_mark = encode_revision_mark(main, sub)
        history_row = HISTORY + revision_mark
        version_row = versions_prefix(key) + revision_mark
        database = self.database
        pending = database.pending
        if database.format >= POINTERS_FORMAT:
            pending[version_row] = size.to_bytes(4)
            if size >= engine.LARGE_VALUE_BYTES:
                stored = encode_pointer(
                    history_row, size, encode_key_value(key, create_revision, main, version, b"", lease)
                )
                if not sub:
                    self.large_puts.add(main, key, size, b"" if previous is None else previous[0])
        else:
            pending[version_row] = b""
            self.current.has_large_rows |= size >= engine.LARGE_VALUE_BYTES
        pending[history_row] = kv
        pending[CURRENT + key] = stored
        if previous is None:
            self.current.add(key, (stored, main, main, 1, lease))
        else:
            self.current.replace(key, (stored, create_revision, main, version, lease))
        counts = self.counts
        counts.puts += 1
        counts.put_bytes += size
        self.live_bytes += size
        self.history_bytes += size + len(version_row) + _HISTORY_KEY_BYTES
        if old_lease != lease:
            if old_lease:
                self.leases.detach(key, old_lease)
            if lease:
                self.leases.attach(key, lease)
        return kv

    def delete(self, key: bytes, previous: Entry, main: int, sub: int) -> bytes:
        """Delete a live key at (main, sub), `previous` being its entry. Returns the KeyValue of the event."""
        self.current.delete(key)
        if sub:
            self.large_puts.discard(main)
        revision_mark = encode_revision_mark(main, sub)
        kv = encode_tombstone(key)
        pending = self.database.pending
        pending[HISTORY + revision_mark + TOMBSTONE] = kv
        pending[CURRENT + key] = None
        version_row = versions_prefix(key) + revision_mark
        pending[version_row] = TOMBSTONE
        self.live_bytes -= 1 + len(key) + kv_size(previous[0])
        self.history_bytes += len(kv) + len(version_row) + _HISTORY_KEY_BYTES + 2
        if previous[4]:
            self.leases.detach(key, previous[4])
        return encode_deleted_key_value(key, main)

    def delete_sorted(self, keys: list[bytes], stored: list[bytes], main: int, sub: int) -> list[bytes]:
        """As `delete` for each key, from (main, sub) on, at a third of the cost. `stored` has their rows. Returns
        their tombstones.

        The rows are grouped by table, because RocksDB inserts consecutive ones faster.
        """
        self.current.delete_sorted(keys)
        if keys:
            self.large_puts.discard(main)
        marks = encode_revision_marks(main, range(sub, sub + len(keys)))
        tombstones = encode_tombstones(keys)
        version_rows = list(map(add, versions_prefixes(keys), marks, strict=True))
        pending = self.database.pending
        pending.update(zip([HISTORY + mark + TOMBSTONE for mark in marks], tombstones, strict=True))
        pending.update(dict.fromkeys([CURRENT + key for key in keys]))
        pending.update(dict.fromkeys(version_rows, TOMBSTONE))
        self.live_bytes -= len(keys) + sum(map(len, keys)) + sum(map(kv_size if has_pointer(stored) else len, stored))
        self.history_bytes += sum(map(len, tombstones + version_rows)) + len(keys) * (_HISTORY_KEY_BYTES + 2)
        if self.leases.attached_keys:
            for key, kv in zip(keys, map(KeyValue.FromString, stored), strict=True):
                if lease := kv.lease:
                    self.leases.detach(key, lease)
        return tombstones

    def detach_missing_lease(self, key: bytes) -> None:
        """Detaches a live key from a lease that does not exist, without a new revision."""
        entry = self.current.get(key)
        assert entry is not None
        stored, create_revision, mod_revision, version, lease = entry
        kv = encode_key_value(
            key, create_revision, mod_revision, version, KeyValue.FromString(self.current.load(stored)).value, 0
        )
        self.database.pending[CURRENT + key] = kv
        self.current.has_large_rows |= len(kv) >= engine.LARGE_VALUE_BYTES
        self.current.replace(key, (kv, create_revision, mod_revision, version, 0))
        self.live_bytes += len(kv) - kv_size(stored)
        self.leases.detach(key, lease)

    def bump_revision_to(self, revision: int) -> None:
        """Raises the revision without a change of keys."""
        rows = skipped_rows(encode_revision_mark(revision, 0))
        self.database.pending.update(dict.fromkeys(rows, b""))
        self.history_bytes += sum(map(len, rows))
        self.revision = revision


def key_interval(key: bytes, range_end: bytes) -> tuple[bytes, bytes | None]:
    """A request's key and range_end as [start, end), end None when open (behaviour.md P8)."""
    if not range_end:
        return key, key + b"\0"
    if range_end == b"\0":
        return key, None
    return key, range_end
