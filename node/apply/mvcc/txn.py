"""Executes transactions on the MVCC store in steps: compares, validation, then the chosen branch.

All compares, including nested ones, are evaluated against the state before the transaction (T10). Every operation on
the resulting path is validated against the same state (T19). Only then do writes begin, and they cannot fail.

Only the member that responds executes the ranges. If it did so within the write, it would fall behind the others. So it
*postpones* all but the shortest: it completes the write, and then reads them from history, as other long reads.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice, repeat
from struct import Struct
from typing import Final, NamedTuple, TypeGuard

from kvorum import errors
from kvorum.base.runtime.memory import shares
from kvorum.errors import ApiError
from kvorum.node.apply.mvcc import steps
from kvorum.node.apply.mvcc.compares import open_compares, scans_hold
from kvorum.node.apply.mvcc.current import Entry
from kvorum.node.apply.mvcc.deleted_rows import DeletedRows
from kvorum.node.apply.mvcc.history import MeasuredChanges, memory_of
from kvorum.node.apply.mvcc.message import INNER_TXN_HEADER, HeaderEncoder, encode_deleted_key_values, encode_repeated
from kvorum.node.apply.mvcc.past import Pinned
from kvorum.node.apply.mvcc.pointers import kv_size
from kvorum.node.apply.mvcc.ranges import ALL_ROWS, RangeRead
from kvorum.node.apply.mvcc.spans import Pieces, RowSource, Span, held_bytes, join, repeated_field_bytes
from kvorum.node.apply.mvcc.state import Change, MvccState, Pin, key_interval
from kvorum.node.apply.mvcc.steps import ROW_BYTES, Steps, Work
from kvorum.node.links.events import Oversized
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from kvorum.pb.varint import varint

# Deleting up to this many keys uses cached point lookups; above it one scan is cheaper.
_MAX_POINT_LOOKUPS: Final = 4

PUT_ROWS: Final = 2
_DELETE_ROWS: Final = 2
REVOKE_ROWS: Final = 5
_RANGE_ROWS: Final = 5
"""The work for each key that is put, deleted or deleted with its lease, and for opening a range."""

_KEY_COPIES: Final = 6
"""A deleted key is in three rows, each of which is built and then committed."""

_FREED_PER_ROW: Final = 16

_PROGRESS: Final = Struct(">QI")
"""Stored: the changes made, and the operations completed. One byte for each branch taken follows."""

_JOINED_BYTES: Final = 256 << 10
_DELETED_KEY_BYTES: Final = 128 << 10


class TxnPath(NamedTuple):
    """The branch a transaction takes, nested ones resolved too."""

    succeeded: bool
    steps: list[PutRequest | RangeRequest | DeleteRangeRequest | TxnPath]


@dataclass(slots=True)
class _Postponed:
    """A ResponseOp that is not encoded yet: that of a range, or of a nested transaction with such a range."""

    body: RangeRequest | list[_Part]
    changes: int
    """The number of changes that the transaction had made before the operation."""


_Part = bytes | _Postponed


class WriteTxn(Work):
    """One revision in the making.

    Unless it `responds`, it skips what only the response needs. If it `postpones`, its response may be an
    `UnfinishedResponse`. With the `progress` of an earlier process, it completes that one's writes.
    """

    __slots__ = (
        "_before",
        "_deletions",
        "_discarded",
        "branches",
        "changes",
        "done_ops",
        "has_events",
        "has_puts",
        "main",
        "mvcc",
        "oversized",
        "postpones",
        "previous_bytes",
        "read_rows",
        "responds",
        "resumed",
        "sub",
    )

    def __init__(
        self, mvcc: MvccState, responds: bool = True, progress: bytes = b"", *, postpones: bool = False
    ) -> None:
        super().__init__()
        self.postpones = postpones
        self.read_rows = 0
        """The work of the ranges so far. Once it exceeds a step, the remaining ones are postponed."""
        self.previous_bytes = 0
        """The size of the deleted KeyValues that the response returns."""
        self.oversized: Oversized | None = None
        """Set once the changes are too many to hold. It then has the bounds of those that were discarded."""
        self.mvcc = mvcc
        self.responds = responds
        self.main = mvcc.revision + 1
        self.sub, self.done_ops = _PROGRESS.unpack_from(progress) if progress else (0, 0)
        self.branches = bytearray(progress[_PROGRESS.size :])
        self.resumed = iter(self.branches) if progress else None
        """The branches that the earlier process took."""
        self.has_puts = False
        self._discarded: list[Change] = []
        self.has_events = not progress
        """Whether `changes` is complete."""
        self.changes: list[Change] = []
        # Each key's row before the transaction: the prev_kv of events for a key written twice (WE10).
        self._before: dict[bytes, bytes | None] = {}
        # The first sub-revision, keys and rows of each batch that was deleted before the revision became oversized.
        self._deletions: list[tuple[int, list[bytes], list[bytes]]] = []

    @property
    def progress(self) -> bytes:
        return _PROGRESS.pack(self.sub, self.done_ops) + self.branches

    def limit_events(self, *, wants_prev: bool) -> None:
        """Replaces the changes so far with their bounds, if they exceed their share of memory. Call it after a step."""
        if type(self.changes) is not MeasuredChanges:
            self.changes = MeasuredChanges(self.changes)
        if memory_of(self.changes, with_prev=False) <= shares.events:
            return
        if self.oversized is None:
            self.oversized = Oversized()
            if wants_prev and not self.has_puts:  # otherwise a deleted row may be from this revision (WE10)
                self.oversized.cache = self.mvcc.deleted_rows[self.main] = DeletedRows(self.main)
        bounds = self.changes.bounds
        self.oversized.cover_keys([bounds.first_key, bounds.last_key])
        self._discarded = self.changes
        self.changes = []
        self._before = {}

    def release_earlier_changes(self) -> bool:
        """Frees some of the changes from before the revision became oversized, or caches one batch of their deleted
        rows. Returns False once the write may continue.

        All at once would block other keyspaces. These batches precede later ones, because the cache is ordered.
        """
        if self._discarded:
            del self._discarded[-_FREED_PER_ROW * steps.STEP_ROWS :]
            return True
        if not self._deletions or self.oversized is None:
            return False
        deletion = self._deletions.pop(0)
        if isinstance(self.oversized.cache, DeletedRows):
            self.oversized.cache.add(*deletion)
        return True

    def drop_events(self) -> None:
        self.has_events = False
        self._deletions.clear()
        self.changes.clear()
        self._before.clear()

    def put(self, key: bytes, value: bytes, lease: int) -> Entry | None:
        previous = self.mvcc.current.get(key)
        kv = self.mvcc.put(key, value, lease, self.main, self.sub, previous)
        self._record_change(False, key, kv, previous)
        return previous

    def delete(self, key: bytes) -> bytes | None:
        """Returns the key's stored row, if it existed."""
        entry = self.mvcc.current.get(key)
        if entry is None:
            return None
        self._record_change(True, key, self.mvcc.delete(key, entry, self.main, self.sub), entry)
        return entry[0]

    def delete_sorted(self, keys: list[bytes]) -> list[bytes]:
        """Deletes live keys; returns their stored rows."""
        if len(keys) <= _MAX_POINT_LOOKUPS:
            return list(filter(None, map(self.delete, keys)))
        stored = self.mvcc.current.rows_of(keys)
        tombstones = self.mvcc.delete_sorted(keys, stored, self.main, self.sub)
        if self.oversized is not None:  # only the bounds of the keys are needed
            self.oversized.cover_keys([keys[0], keys[-1]])
            if isinstance(cache := self.oversized.cache, DeletedRows):
                cache.add(self.sub, keys, stored)
        elif self.has_events:
            self._deletions.append((self.sub, keys, stored))
            before = map(self._before.setdefault, keys, stored, strict=True) if self.has_puts else stored
            self.changes += zip(repeat(True), keys, encode_deleted_key_values(tombstones, self.main), before)
        self.sub += len(keys)
        self.mvcc.revision = self.main
        return stored

    def _record_change(self, is_delete: bool, key: bytes, kv: bytes, previous: Entry | None) -> None:
        before = self._before.setdefault(key, None if previous is None else previous[0])
        self.changes.append((is_delete, key, kv, before))
        self.sub += 1
        # From the first write on, reads of this transaction show its revision (T25).
        self.mvcc.revision = self.main


class UnfinishedResponse(list[bytes]):
    """The pieces that precede a transaction's postponed ranges. The transaction's writes are complete."""

    def __init__(self, txn: WriteTxn, parts: list[_Part]) -> None:
        super().__init__()
        self._mvcc, self._main, self._changes, self._parts = txn.mvcc, txn.main, txn.sub, parts
        self._pin = txn.mvcc.pin(txn.mvcc.compacted_revision)
        self._free_bytes = shares.lists

    def finish(self) -> Steps[list[bytes]]:
        """Returns all pieces. Its steps must not run while a write is in progress. Raises ReadFailed, and ApiError if
        the response needs too much memory."""
        return [*self, *(yield from self._encode(self._parts))]

    def _encode(self, parts: list[_Part]) -> Steps[list[bytes]]:
        pieces: list[bytes] = []
        for part in parts:
            if isinstance(part, bytes):
                pieces.append(part)
            elif isinstance(part.body, list):
                pieces += response_op(b'"', (yield from self._encode(part.body)))
            else:
                pieces += response_op(b"\n", (yield from self._read(part.body, part.changes)))
        return pieces

    def _read(self, request: RangeRequest, changes: int) -> Steps[list[bytes]]:
        """Reads what the range would have seen after that many changes of the transaction."""
        if request.revision > 0:
            pinned = Pinned(request.revision)
        elif 0 < changes == self._changes:
            pinned = Pinned(self._main)
        else:
            pinned = Pinned(self._main - 1, changes)
        header = HeaderEncoder.inner(self._main if changes else self._main - 1)
        read = RangeRead(self._mvcc, request, header, pinned)
        read.hold_at_most(max(0, self._free_bytes))
        while (pieces := read.step_in_pieces(steps.STEP_ROWS)) is None:
            yield
        self._free_bytes -= held_bytes(pieces)
        if -self._free_bytes > shares.whole_response:
            raise ApiError(errors.response_too_large(shares.whole_response))
        yield
        return pieces


def run_txn(txn: WriteTxn, request: TxnRequest) -> Steps[list[bytes]]:
    """Returns the TxnResponse without its header.

    Raises the first error: LeaseNotFound or KeyNotFound for a put, FutureRev or Compacted for a range.
    """
    operations: list[PutRequest | RangeRequest] = []
    path = yield from _resolve(txn, request, operations)
    if txn.resumed is None:
        for operation in operations:
            if isinstance(operation, PutRequest):
                txn.has_puts = True
                check_put(txn.mvcc, operation)
            else:
                check_txn_revision(txn.mvcc, operation.revision)
            if txn.spend(1):
                yield
    parts = yield from _execute(txn, path, repeat(True, txn.done_ops))
    if _is_encoded(parts):
        return parts
    yield  # only a request that takes several steps can return its response in pieces
    return UnfinishedResponse(txn, parts)


def _resolve(txn: WriteTxn, request: TxnRequest, to_check: list[PutRequest | RangeRequest]) -> Steps[TxnPath]:
    if txn.resumed is None:
        compares = request.compare
        scans = open_compares(txn.mvcc, compares)
        succeeded = (yield from scans_hold(scans, txn)) if scans else scans is not None
        txn.branches.append(succeeded)
        if txn.spend(len(compares)):
            yield
    else:
        succeeded = bool(next(txn.resumed))
    path: list[PutRequest | RangeRequest | DeleteRangeRequest | TxnPath] = []
    for operation in request.success if succeeded else request.failure:
        match operation.WhichOneof("request"):
            case "request_put":
                to_check.append(operation.request_put)
                path.append(to_check[-1])
            case "request_range":
                to_check.append(operation.request_range)
                path.append(to_check[-1])
            case "request_delete_range":
                path.append(operation.request_delete_range)
            case "request_txn":
                path.append((yield from _resolve(txn, operation.request_txn, to_check)))
            case None:
                raise ApiError(errors.KEY_NOT_FOUND)
    if txn.spend(len(path)):
        yield
    return TxnPath(succeeded, path)


def check_put(mvcc: MvccState, request: PutRequest) -> None:
    """Raise LeaseNotFound, then KeyNotFound (PU1)."""
    if request.lease and not mvcc.leases.exists(request.lease):
        raise ApiError(errors.LEASE_NOT_FOUND)
    if (request.ignore_value or request.ignore_lease) and request.key not in mvcc.current.index:
        raise ApiError(errors.KEY_NOT_FOUND)


def check_txn_revision(mvcc: MvccState, revision: int) -> None:
    # Unlike in a standalone Range, a negative revision does not mean the current one (T22).
    if revision == 0:
        return
    if revision > mvcc.revision:
        raise ApiError(errors.FUTURE_REV)
    if revision < mvcc.compacted_revision:
        raise ApiError(errors.COMPACTED)


def resolve_put_values(mvcc: MvccState, request: PutRequest) -> tuple[bytes, int]:
    """The value and lease that a put writes, resolving ignore_value and ignore_lease (PU2 to PU4).

    A key deleted earlier in the same transaction has neither.
    """
    previous = mvcc.current.get(request.key)
    value = request.value
    lease = request.lease
    if request.ignore_value:
        value = b"" if previous is None else KeyValue.FromString(mvcc.current.load(previous[0])).value
    if request.ignore_lease:
        lease = 0 if previous is None else previous[4]
    return value, lease


def _execute(txn: WriteTxn, path: TxnPath, skips: Iterator[bool]) -> Steps[list[_Part]]:
    """`skips` has an item for each operation that an earlier process has completed."""
    mvcc = txn.mvcc
    parts: list[_Part] = [b"\x10\x01"] if path.succeeded else []
    total_bytes = 0
    for step in path.steps:
        rows = size_bytes = 0
        body: list[bytes] | _Postponed
        if isinstance(step, TxnPath):
            nested = [INNER_TXN_HEADER, *(yield from _execute(txn, step, skips))]
            tag, body = b'"', nested if _is_encoded(nested) else _Postponed(nested, txn.sub)
        elif next(skips, False):
            continue
        else:
            if isinstance(step, PutRequest):
                written_before = mvcc.history_bytes
                tag, body, rows = b"\x12", [_put(txn, step)], PUT_ROWS
                size_bytes = mvcc.history_bytes - written_before
            elif isinstance(step, RangeRequest):
                tag, body = b"\n", (yield from _range(txn, step)) if txn.responds else []
            else:
                deleted = yield from run_delete_range(txn, step)
                tag, body, rows = b"\x1a", [HeaderEncoder.inner(mvcc.revision), *deleted], PUT_ROWS
            txn.done_ops += 1
        if isinstance(body, _Postponed):
            parts.append(body)
            rows = 1
        else:
            parts += response_op(tag, body)
            body_bytes = sum(map(len, body))
            total_bytes += body_bytes
            size_bytes += body_bytes
        if txn.spend(rows, size_bytes):
            yield
    return [join(parts)] if total_bytes <= _JOINED_BYTES and _is_encoded(parts) else parts


def _is_encoded(parts: list[_Part]) -> TypeGuard[list[bytes]]:
    return _Postponed not in map(type, parts)


def response_op(tag: bytes, body: list[bytes]) -> list[bytes]:
    """One element of a TxnResponse's `responses`. `tag` is that of the ResponseOp's field."""
    body_bytes = sum(map(len, body))
    size = varint(body_bytes)
    return [b"\x1a" + varint(1 + len(size) + body_bytes) + tag + size, *body]


def _put(txn: WriteTxn, request: PutRequest) -> bytes:
    if request.ignore_value or request.ignore_lease:
        value, lease = resolve_put_values(txn.mvcc, request)
    else:
        value, lease = request.value, request.lease
    previous = txn.put(request.key, value, lease)
    return HeaderEncoder.inner(txn.main) + prev_kv_field(txn.mvcc, request, previous) if txn.responds else b""


def prev_kv_field(mvcc: MvccState, request: PutRequest, previous: Entry | None) -> bytes:
    """Field 2 of a PutResponse: the previous KeyValue, if requested and present (PU7)."""
    if not request.prev_kv or previous is None:
        return b""
    return encode_repeated(b"\x12", [mvcc.current.load(previous[0])])


def _range(txn: WriteTxn, request: RangeRequest) -> Steps[list[bytes] | _Postponed]:
    if txn.postpones and txn.read_rows > steps.STEP_ROWS:
        return _Postponed(request, txn.sub)
    read = RangeRead(txn.mvcc, request, HeaderEncoder.inner(txn.mvcc.revision))
    rows = read.rows
    if request.revision > 0:  # opening it may have read a step's worth of history, or inspected the pending batch
        rows = max(rows, steps.STEP_ROWS // 2 if request.range_end else len(txn.mvcc.database.pending) // 10)
    is_short = read.rows <= steps.STEP_ROWS
    pieces = read.step_in_pieces(ALL_ROWS) if is_short else None
    while pieces is None:
        if txn.postpones:
            txn.read_rows = ALL_ROWS
            return _Postponed(request, txn.sub)
        yield
        pieces = read.step_in_pieces(steps.STEP_ROWS)
    txn.read_rows += _RANGE_ROWS + rows + read.scanned_bytes // ROW_BYTES
    if txn.spend(_RANGE_ROWS + rows, read.scanned_bytes):
        yield
    return pieces


def run_delete_range(txn: WriteTxn, request: DeleteRangeRequest) -> Steps[list[bytes]]:
    """Deletes in key order (D3). Returns the DeleteRangeResponse without its header."""
    current = txn.mvcc.current
    start, end = key_interval(request.key, request.range_end)
    wants_previous = txn.responds and request.prev_kv
    first_sub = txn.sub
    txn.mvcc.counts.deletes += 1
    pieces: Pieces = [b""]
    previous_bytes = 0
    pin: Pin | None = None  # set once the previous values are too large to hold
    is_last = False
    while not is_last:
        keys, is_last = _next_keys(current.index.irange(start, end, (True, False)), _DELETE_ROWS)
        stored = txn.delete_sorted(keys)
        if txn.spend(_DELETE_ROWS * len(keys), _KEY_COPIES * sum(map(len, keys))):
            yield
        if wants_previous:
            size_bytes = repeated_field_bytes(list(map(kv_size, stored)))
            previous_bytes += size_bytes
            txn.previous_bytes += size_bytes
            if pin is None and txn.previous_bytes > shares.lists:
                pin, pieces = txn.mvcc.pin(txn.main - 1), [b""]
        if wants_previous and pin is None:
            kvs: list[bytes] = []
            for kv in current.load_all(iter(stored)):
                kvs.append(kv)
                if len(kv) >= ROW_BYTES and txn.spend(0, len(kv)):
                    pieces.append(encode_repeated(b"\x1a", kvs))
                    kvs.clear()
                    yield
            pieces.append(encode_repeated(b"\x1a", kvs))
    if txn.sub > first_sub:
        pieces[0] = b"\x10" + varint(txn.sub - first_sub)
    if pin is not None:
        source = RowSource(txn.mvcc, start, end, Pinned(txn.main - 1, first_sub), txn.sub - first_sub, b"\x1a")
        pieces.append(Span(previous_bytes, pin, source))
        yield  # the result of a first step would be sent whole
    return pieces


def run_delete_keys(txn: WriteTxn, unsorted: Iterable[bytes]) -> Steps[list[bytes]]:
    """Deletes live keys in key order."""
    remaining = yield from steps.sort_in_steps(list(unsorted))
    while batch := list(islice(remaining, steps.STEP_ROWS)):
        while batch:
            keys, _ = _next_keys(iter(batch), REVOKE_ROWS)
            del batch[: len(keys)]
            txn.delete_sorted(keys)
            txn.mvcc.counts.deletes += len(keys)  # etcd deletes each key of a lease with an operation of its own.
            yield
    return []


def _next_keys(source: Iterator[bytes], key_rows: int) -> tuple[list[bytes], bool]:
    """The keys for one step, fewer if they are long; and whether these are all."""
    count = steps.STEP_ROWS // key_rows or 1
    keys = list(islice(source, count))
    is_last = len(keys) < count
    while len(keys) > 1 and sum(map(len, keys)) > _DELETED_KEY_BYTES:
        del keys[len(keys) // 2 :]
        is_last = False
    return keys, is_last
