"""The MVCC store's interface to the apply process: serialized API requests in, serialized responses out.

Writes execute in memory and are immediately visible to reads; `commit` writes them and the cursor to RocksDB
atomically. A failed commit loses nothing: it can be retried, and reads continue meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from struct import Struct
from typing import Any, Final

from kvorum import errors
from kvorum.base.runtime.memory import shares
from kvorum.errors import ApiError
from kvorum.node.apply.mvcc import plain_txn
from kvorum.node.apply.mvcc.compaction import Compaction
from kvorum.node.apply.mvcc.current import CachePool, CurrentKeys
from kvorum.node.apply.mvcc.database import POINTERS_FORMAT, Cursor, Database, HistoryView, Position
from kvorum.node.apply.mvcc.deltas import DeltaCache
from kvorum.node.apply.mvcc.engine import MIB
from kvorum.node.apply.mvcc.hashing import HashRun, StorageHash
from kvorum.node.apply.mvcc.history import HistorySteps, KeyRanges, load_previous, read_history
from kvorum.node.apply.mvcc.message import HeaderEncoder, HeaderFields
from kvorum.node.apply.mvcc.migration import Migration
from kvorum.node.apply.mvcc.pointers import POINTER, kv_size
from kvorum.node.apply.mvcc.prefixed import PrefixedDatabase
from kvorum.node.apply.mvcc.ranges import ALL_ROWS, RangeRead, execute_range
from kvorum.node.apply.mvcc.replay import Write, run_writes
from kvorum.node.apply.mvcc.rows import CURRENT, CURRENT_END, LIVE_BYTES
from kvorum.node.apply.mvcc.sliced_read import SlicedRead
from kvorum.node.apply.mvcc.spans import join
from kvorum.node.apply.mvcc.state import Event, Leases, MvccState, Pin
from kvorum.node.apply.mvcc.steps import Reply, Steps, advance, finish
from kvorum.node.apply.mvcc.stream import RangeStream
from kvorum.node.apply.mvcc.txn import (
    UnfinishedResponse,
    WriteTxn,
    check_put,
    prev_kv_field,
    resolve_put_values,
    run_delete_keys,
    run_delete_range,
    run_txn,
)
from kvorum.node.check import check_range
from kvorum.node.guarded_txn import GuardedPut
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    HashKVRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from kvorum.pb.varint import TABLE_SIZE, VARINT, varint

__all__ = ["NamedStore", "SlicedRead", "Store"]


EMPTY_BYTES: Final = 16 << 10
"""The size of a database without keys: manifest, options and member metadata."""

MAX_HASHED_KEYS: Final = 10_000
MAX_HASHED_BYTES: Final = 4 * MIB
"""Up to this much live data every compaction leaves a hash (H8), which reads the whole store."""

_LIVE_BYTES: Final = Struct(">Qqq")  # revision and row_bytes of the matching Position, then live bytes

# A range of up to this many rows is served in one step, about a millisecond.
SMALL_ROWS: Final = 1000


class _HashRead(SlicedRead):
    __slots__ = ("_header", "_pin", "_run")

    def __init__(self, header: bytes, run: HashRun | StorageHash, pin: Pin | None = None) -> None:
        self._header = header
        self._run = run
        self._pin = pin

    def step_in_pieces(self, rows: int) -> list[bytes] | None:
        if not self._run.step(rows):
            return None
        self._pin = None
        return [self._header + self._run.response_body()]


class _CompletedRead(SlicedRead):
    __slots__ = ("_reply",)

    def __init__(self, reply: bytes) -> None:
        self._reply = reply

    def step_in_pieces(self, rows: int) -> list[bytes] | None:
        return [self._reply]


@dataclass(slots=True)
class V2Usage:
    """The v2 tree's share of the database. Only `size_bytes` counts toward the quota."""

    size_bytes: int
    window_bytes: int
    freed_bytes: int = 0
    """By how much their sum has shrunk since the start."""

    def update(self, size_bytes: int, window_bytes: int) -> None:
        self.freed_bytes += max(0, self.size_bytes + self.window_bytes - size_bytes - window_bytes)
        self.size_bytes, self.window_bytes = size_bytes, window_bytes


class Store:
    """The MVCC store over one database.

    Requests must be validated (`kvorum.node.check`). Any remaining failure raises `ApiError` before the first write.
    """

    v2: V2Usage | None = None
    partial: WriteTxn | None = None
    """The unfinished request, once it has written."""

    def __init__(
        self,
        database: Database,
        leases: Leases,
        header_fields: HeaderFields,
        *,
        cache_bytes: int | CachePool | None = None,
    ) -> None:
        """Loads the key index: 0.3 us per key. The first start after an earlier release takes 0.4 us per key and also
        reads the values."""
        self.database = database
        keys, live_bytes = _load_live_keys(database)
        self.compaction = Compaction(database)
        current = CurrentKeys(database, keys, shares.row_cache if cache_bytes is None else cache_bytes)
        self.mvcc = MvccState(database, current, leases, self.compaction.compacted_revision, live_bytes)
        self.compaction.pins = self.mvcc.pins
        self.migration = Migration(database)
        if current.index and (database.format < POINTERS_FORMAT or self.migration.has_rows):
            current.has_large_rows = True
        self.hashes_compactions = False
        """Whether compactions leave a hash however large the store is."""
        self.cursor = database.position.cursor
        self._headers = HeaderEncoder(header_fields)
        self._events: list[Event] = []
        self.is_watched: Callable[[], bool] = lambda: True
        self.wants_prev: Callable[[], bool] = lambda: True

    @classmethod
    def open(cls, path: str, leases: Leases, header_fields: HeaderFields) -> Store:
        return cls(Database(path), leases, header_fields)

    @property
    def revision(self) -> int:
        """The last executed revision; 1 for an empty store."""
        return self.mvcc.revision

    @property
    def compacted_revision(self) -> int:
        """The oldest readable revision; -1 before the first compaction."""
        return self.mvcc.compacted_revision

    def set_term(self, raft_term: int) -> None:
        self._headers = HeaderEncoder(self._headers.header_fields._replace(raft_term=raft_term))

    def header(self, revision: int | None = None) -> bytes:
        return self._headers.full(self.mvcc.revision if revision is None else revision)

    # --- writes ------------------------------------------------------------------------------------------------------

    def put(self, request: bytes, parsed: tuple[PutRequest, bytes, int] | None = None) -> bytes:
        """PutRequest to PutResponse. Raises LeaseNotFound, KeyNotFound.

        A caller that has parsed the request passes it in `parsed` with its key and lease: a field access costs 0.05 us.
        """
        if parsed is None:
            message = PutRequest.FromString(request)
            key = message.key
            lease = message.lease
        else:
            message, key, lease = parsed
        mvcc = self.mvcc
        if message.ignore_value or message.ignore_lease:
            check_put(mvcc, message)
            value, lease = resolve_put_values(mvcc, message)
        else:
            if lease and not mvcc.leases.exists(lease):
                raise ApiError(errors.LEASE_NOT_FOUND)
            value = message.value
        revision = mvcc.revision + 1
        previous = mvcc.current.get(key)
        kv = mvcc.put(key, value, lease, revision, 0, previous)
        mvcc.revision = revision
        self._events.append((revision, [(False, key, kv, None if previous is None else previous[0])]))
        if message.prev_kv:
            return self._headers.full(revision) + prev_kv_field(mvcc, message, previous)
        return self._headers.full(revision)

    def delete_range(self, request: bytes) -> bytes:
        return finish(self.begin_delete_range(request))

    def txn(self, request: bytes) -> bytes:
        """Executes a transaction in one step, whether or not it writes. Raises as `run_txn`."""
        return finish(self.begin_txn(request))

    # These four run the first step. Until the last, `revision` stays the same, but live keys must not be read.
    # `responds`, `progress` and `postpones` are those of `WriteTxn`.

    def begin_delete_range(self, request: bytes, responds: bool = True, progress: bytes = b"") -> Reply:
        txn = WriteTxn(self.mvcc, responds, progress)
        message = DeleteRangeRequest.FromString(request)
        if not (message.range_end or message.prev_kv or progress):
            self.mvcc.counts.deletes += 1
            txn.delete(message.key)
            self._record_events(txn)
            return self.header() + b"\x10\x01" if txn.sub else self.header()
        return self._begin(txn, run_delete_range(txn, message))

    def begin_txn(
        self, request: bytes, responds: bool = True, progress: bytes = b"", *, postpones: bool = False
    ) -> Reply:
        """With `postpones`, the steps may return an `UnfinishedResponse`."""
        message = TxnRequest.FromString(request)
        if not progress and (response := self._run_plain_txn(message, len(request))):
            return response
        txn = WriteTxn(self.mvcc, responds, progress, postpones=postpones)
        return self._begin(txn, run_txn(txn, message))

    def begin_delete_keys(self, keys: Iterable[bytes], progress: bytes = b"") -> Reply:
        """Deletes live keys in key order. The response is a header."""
        txn = WriteTxn(self.mvcc, False, progress)
        return self._begin(txn, run_delete_keys(txn, keys))

    def begin_replay(self, writes: Iterable[Write], progress: bytes = b"") -> Reply:
        """Writes one revision of a source. The response is a header."""
        txn = WriteTxn(self.mvcc, False, progress)
        return self._begin(txn, run_writes(txn, islice(writes, txn.sub, None)))

    def _begin(self, txn: WriteTxn, steps: Steps[list[bytes]]) -> Reply:
        pieces = self._step(txn, steps)
        assert not isinstance(pieces, UnfinishedResponse), "it is never the result of the first step"
        return self._continue(txn, steps) if pieces is None else join(pieces)

    def _continue(self, txn: WriteTxn, steps: Steps[list[bytes]]) -> Steps[list[bytes]]:
        while txn.release_earlier_changes() or (pieces := self._step(txn, steps)) is None:
            yield
        return pieces

    def _step(self, txn: WriteTxn, steps: Steps[list[bytes]]) -> list[bytes] | None:
        """Returns the response after the last step. Only that one publishes the revision."""
        mvcc = self.mvcc
        if txn.sub:
            mvcc.revision = txn.main
        if (pieces := advance(steps)) is not None:
            self.partial = None
            if txn.has_events:  # otherwise watchers read the revision from history
                self._record_events(txn)
            pieces.insert(0, self.header())
            return pieces
        if txn.sub:
            mvcc.revision, self.partial = txn.main - 1, txn
            if not (txn.has_events and self.is_watched()):  # a million events would take 300 MiB
                txn.drop_events()
            else:
                txn.limit_events(wants_prev=self.wants_prev())
        return None

    def guarded_put(self, fields: GuardedPut) -> bytes | None:
        """The TxnResponse if the put succeeds; otherwise None, and `txn` gives the response or the error."""
        key, mod_revision, value, lease = fields
        previous = self.mvcc.current.get(key)
        if mod_revision != (0 if previous is None else previous[2]):
            return None
        return self._put_all(plain_txn.SUCCEEDED, ((key, value, lease),))

    def _run_plain_txn(self, request: TxnRequest, request_bytes: int) -> bytes | None:
        """Returns the TxnResponse, if the fast path can execute the transaction."""
        branch = plain_txn.choose_branch(self.mvcc, request, request_bytes)
        if branch is None:
            return None
        succeeded, operations = branch
        if puts := plain_txn.decode_puts(operations):
            return self._put_all(succeeded, puts)
        return self._get_all(succeeded, operations)

    def _get_all(self, succeeded: bytes, operations: Sequence[RequestOp]) -> bytes | None:
        responses = plain_txn.get_all(self.mvcc, operations)
        return None if responses is None else self.header() + succeeded + responses

    def _put_all(self, succeeded: bytes, puts: Sequence[plain_txn.PlainPut]) -> bytes | None:
        """Executes a branch of plain puts, and returns the TxnResponse. Returns None if a lease is missing."""
        changes = plain_txn.put_all(self.mvcc, puts)
        if changes is None:
            return None
        revision = self.mvcc.revision
        self._events.append((revision, changes))
        return self._headers.put_txn_response(revision, succeeded, len(puts))

    def delete_keys(self, keys: Iterable[bytes]) -> bool:
        """Deletes the existing keys in one transaction, in the given order; returns whether any existed.

        Used to revoke a lease, whose keys are sorted (L20).
        """
        txn = WriteTxn(self.mvcc)
        for key in keys:
            txn.delete(key)
        self.mvcc.counts.deletes += txn.sub
        self._record_events(txn)
        return bool(txn.changes)

    def compact(self, request: bytes) -> bytes:
        """CompactionRequest to CompactionResponse, when scheduled; `compaction.step` deletes, later.

        Raises Compacted for a revision at or below the last one, FutureRev for one above the current (C1, C2). A
        physical one is done when `compaction.finished_revision` has reached it (C7).
        """
        self.compact_to(CompactionRequest.FromString(request).revision)
        return self.header()

    def compact_to(self, revision: int, *, may_hash: bool = True) -> None:
        if revision <= self.mvcc.compacted_revision:
            raise ApiError(errors.COMPACTED)
        if revision > self.mvcc.revision:
            raise ApiError(errors.FUTURE_REV)
        keys = len(self.mvcc.current.index)
        hashed = self.hashes_compactions or (keys <= MAX_HASHED_KEYS and self.mvcc.live_bytes <= MAX_HASHED_BYTES)
        self.compaction.schedule(revision, hashed=hashed and may_hash, retained_rows=keys + self.revision - revision)
        self.mvcc.compacted_revision = revision
        self.mvcc.large_puts.drop_through(revision)

    def _record_events(self, txn: WriteTxn) -> None:
        if txn.oversized is not None:
            txn.oversized.cover(txn.changes)
            self._events.append((txn.main, txn.oversized))
        elif txn.changes:
            self._events.append((txn.main, txn.changes))

    def commit(self, cursor: Cursor) -> None:
        """Write everything since the last commit, and the cursor, atomically.

        Raises the database's error; then nothing is lost, and the call can be repeated.
        """
        self.database.commit(self._stage_position(cursor))
        self.mvcc.on_commit()
        self.cursor = cursor

    def _stage_position(self, cursor: Cursor) -> Position:
        mvcc = self.mvcc
        row_bytes = mvcc.history_bytes + mvcc.live_bytes
        self.database.pending[LIVE_BYTES] = _LIVE_BYTES.pack(mvcc.revision, row_bytes, mvcc.live_bytes)
        return Position(cursor, mvcc.revision, row_bytes)

    def take_events(self) -> list[Event]:
        events = self._events
        self._events = []
        return events

    def load_previous(self, events: list[Event]) -> None:
        """Replaces the pointers among the previous values with their KeyValues. Call it before compaction continues."""
        for _ in load_previous(events, HistoryView(self.database)):
            pass

    # --- reads -------------------------------------------------------------------------------------------------------

    def range(self, request: bytes) -> bytes:
        """RangeRequest to RangeResponse, in one step. Raises FutureRev, Compacted."""
        key = decode_single_key(request)
        if key is not None:
            return self.get(key)
        return execute_range(self.mvcc, RangeRequest.FromString(request), self.header())

    def get(self, key: bytes) -> bytes:
        mvcc = self.mvcc
        entry = mvcc.current.get(key)
        if entry is None:
            return self._headers.full(mvcc.revision)
        kv = entry[0]
        if kv[0] == POINTER:
            kv = mvcc.current.load(kv)
        size = len(kv)
        return b"".join(
            (
                self._headers.full(mvcc.revision),
                b"\x12",
                VARINT[size] if size < TABLE_SIZE else varint(size),
                kv,
                b" \x01",
            )
        )

    def read_plain_txn(self, request: bytes) -> bytes | None:
        """Returns the TxnResponse of a read-only transaction, if the fast path can serve it."""
        branch = plain_txn.choose_branch(self.mvcc, TxnRequest.FromString(request), len(request))
        return None if branch is None else self._get_all(*branch)

    def begin_range(self, request: bytes, *, may_refer: bool = False) -> bytes | SlicedRead:
        """As `range`, but a long one as a `SlicedRead`, to be stepped while others are served.

        The request need not be checked: raises DecodeError, EmptyKey, InvalidSortOption (P7, R1, R2), too.
        """
        key = decode_single_key(request)
        if key is not None:
            return self.get(key)
        message = RangeRequest.FromString(request)
        check_range(message)
        read = RangeRead(self.mvcc, message, self.header(), may_refer=may_refer)
        if read.rows * read.row_work <= SMALL_ROWS and (response := read.step(ALL_ROWS)) is not None:
            return response
        return read

    def begin_range_stream(self, request: bytes, max_request_bytes: int) -> RangeStream:
        """RangeRequest to RangeStreamResponses, one by one. Raises FutureRev, Compacted."""
        return RangeStream(self.mvcc, self._headers, RangeRequest.FromString(request), max_request_bytes)

    def begin_hash_kv(self, request: bytes) -> SlicedRead:
        """HashKVRequest to HashKVResponse. Raises FutureRev, Compacted (H6)."""
        revision = HashKVRequest.FromString(request).revision
        stored = self.compaction.hash_of(revision) if revision > 0 else None
        if stored is not None:
            return _CompletedRead(self.header() + stored.response_body())
        if revision > self.mvcc.committed_revision:
            raise ApiError(errors.FUTURE_REV)
        if 0 < revision < self.mvcc.compacted_revision:
            raise ApiError(errors.COMPACTED)
        hash_revision = revision or self.mvcc.committed_revision
        compacted = self.mvcc.compacted_revision
        pin = self.mvcc.pin(compacted)
        pin.revision = min(compacted, hash_revision)  # a compaction beyond the committed revision has not begun
        return _HashRead(self.header(), HashRun(self.database, hash_revision, compacted), pin)

    def begin_hash(self) -> SlicedRead:
        return _HashRead(self.header(), StorageHash(self.database))

    def history(self, from_revision: int, **options: Any) -> tuple[list[Event], int]:
        steps = self.history_steps(from_revision, **options)
        while True:
            try:
                next(steps)
            except StopIteration as end:
                events, to_revision = end.value
                return events, to_revision

    def history_steps(
        self,
        from_revision: int,
        *,
        max_rows: int,
        max_bytes: int,
        ranges: KeyRanges | None = None,
        want_prev: bool = False,
        oldest: int | None = None,
        want_pointers: bool = False,
    ) -> HistorySteps:
        """See `read_history`. Raises Compacted below `oldest`, a pinned revision or by default the compacted one."""
        return read_history(
            self.database,
            from_revision,
            self.mvcc.revision,
            self.mvcc.compacted_revision if oldest is None else oldest,
            self.mvcc.large_puts,
            max_rows=max_rows,
            max_bytes=max_bytes,
            ranges=ranges,
            want_prev=want_prev,
            want_pointers=want_pointers,
        )

    # --- sizes -------------------------------------------------------------------------------------------------------

    def sizes(self) -> tuple[int, int]:
        """dbSize and dbSizeInUse in bytes.

        The first is the size on disk, including unflushed memtables. The second counts each uncompacted version once,
        with its key and revision; the quota applies to it.
        """
        size_bytes = self.database.files.size_bytes
        retained_bytes = max(0, self.mvcc.history_bytes - self.compaction.freed_bytes)
        if self.v2 is not None:
            retained_bytes += self.v2.size_bytes
        return EMPTY_BYTES + size_bytes, EMPTY_BYTES + min(size_bytes, retained_bytes)

    def close(self) -> None:
        """Closes the database and discards uncommitted writes, which the WAL has. Release all sliced reads first."""
        self.database.close()


class NamedStore(Store):
    """A named keyspace's store, which is committed in one write with the default keyspace's."""

    database: PrefixedDatabase

    def __init__(self, root: Store, keyspace_id: int, leases: Leases, pool: CachePool) -> None:
        super().__init__(
            PrefixedDatabase(root.database, keyspace_id), leases, root._headers.header_fields, cache_bytes=pool
        )
        self.mvcc.deltas = DeltaCache(self.database, root.mvcc.deltas)
        self.mvcc.counts = root.mvcc.counts
        self.hashes_compactions = root.hashes_compactions
        self._staged = self.database.position
        self.follow_term(root)

    def follow_term(self, root: Store) -> None:
        self._headers = root._headers

    def before_commit(self) -> None:
        self._staged = self._stage_position(self.cursor)
        self.database.stage_position(self._staged)
        self.database.copy_pending()

    def after_commit(self) -> None:
        self.database.pending = {}
        self.database.position = self._staged
        self.mvcc.on_commit()

    def sizes(self) -> tuple[int, int]:
        """Both count rows, because files cannot be attributed to a keyspace."""
        size_bytes = EMPTY_BYTES + max(0, self.mvcc.history_bytes - self.compaction.freed_bytes)
        return size_bytes, size_bytes


def _load_live_keys(database: Database) -> tuple[list[bytes], int]:
    """All live keys and the total size of their rows.

    Earlier releases do not maintain that total, so the stored one may be stale.
    """
    position = database.position
    stored_total = database.get(LIVE_BYTES)
    if stored_total is not None:
        revision, row_bytes, live_bytes = _LIVE_BYTES.unpack(stored_total)
        if (revision, row_bytes) == (position.revision, position.row_bytes):
            return [row[1:] for row in database.keys(CURRENT, CURRENT_END)], live_bytes
    keys = []
    live_bytes = 0
    for row, kv in database.scan_committed(CURRENT, CURRENT_END):
        keys.append(row[1:])
        live_bytes += len(row) + kv_size(kv)
    return keys, live_bytes


def decode_single_key(request: bytes) -> bytes | None:
    """The key of a RangeRequest that has only a short key and, optionally, `serializable`.

    This most common request is decoded directly in 0.25 us; parsing it and reading 13 fields costs 1.2 us.
    """
    size = len(request)
    if size > 2 and request[0] == 10:
        key_size = request[1]
        if 0 < key_size < 128 and (key_size == size - 2 or (key_size == size - 4 and request.endswith(b"8\x01"))):
            return request[2 : 2 + key_size]
    return None
