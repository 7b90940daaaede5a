"""Executes transactions on the MVCC store: compares, validation, then the chosen branch.

All compares, including nested ones, are evaluated against the state before the transaction (T10). Every operation on
the resulting path is validated against the same state (T19). Only then do writes begin, and they cannot fail.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.mvcc.current import Entry, parse_entry
from kvorum.node.apply.mvcc.message import INNER_TXN_HEADER, HeaderEncoder, encode_repeated
from kvorum.node.apply.mvcc.ranges import execute_range
from kvorum.node.apply.mvcc.state import Change, MvccState, key_interval
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from kvorum.pb.varint import varint

_EQUAL: Final = Compare.CompareResult.EQUAL
_GREATER: Final = Compare.CompareResult.GREATER
_LESS: Final = Compare.CompareResult.LESS
_NOT_EQUAL: Final = Compare.CompareResult.NOT_EQUAL
_VERSION: Final = Compare.CompareTarget.VERSION
_CREATE: Final = Compare.CompareTarget.CREATE
_MOD: Final = Compare.CompareTarget.MOD
_VALUE: Final = Compare.CompareTarget.VALUE
_LEASE: Final = Compare.CompareTarget.LEASE

# The values of an absent key in a compare (T13, T14).
_ABSENT: Final[Entry] = (b"", 0, 0, 0, 0)
# Deleting up to this many keys uses cached point lookups; above it one scan is cheaper.
_MAX_POINT_LOOKUPS: Final = 4


class TxnPath(NamedTuple):
    """The branch a transaction takes, nested ones resolved too."""

    succeeded: bool
    steps: "list[PutRequest | RangeRequest | DeleteRangeRequest | TxnPath]"


class WriteTxn:
    __slots__ = ("_before", "_mvcc", "changes", "main", "sub")

    def __init__(self, mvcc: MvccState) -> None:
        self._mvcc = mvcc
        self.main = mvcc.revision + 1
        self.sub = 0
        self.changes: list[Change] = []
        # Each key's row before the transaction: the prev_kv of events for a key written twice (WE10).
        self._before: dict[bytes, bytes | None] = {}

    def put(self, key: bytes, value: bytes, lease: int) -> Entry | None:
        previous = self._mvcc.current.get(key)
        kv = self._mvcc.put(key, value, lease, self.main, self.sub, previous)
        self._record_change(False, key, kv, previous)
        return previous

    def delete(self, key: bytes, range_end: bytes, *, prev_kv: bool) -> tuple[int, list[bytes]]:
        """Deletes a range in key order (D3); returns the count and, with `prev_kv`, the KeyValues."""
        current = self._mvcc.current
        start, end = key_interval(key, range_end)
        first, last = current.index_bounds(start, end)
        if first == last:
            return 0, []
        keys: list[bytes] = current.index[first:last]
        if len(keys) <= _MAX_POINT_LOOKUPS:
            entries = [entry for key in keys if (entry := current.get(key)) is not None]
        else:
            entries = list(map(parse_entry, current.scan(first, last)))
        self.delete_entries(keys, entries)
        return len(keys), list(current.load_all(entry[0] for entry in entries)) if prev_kv else []

    def delete_entries(self, keys: list[bytes], entries: list[Entry]) -> None:
        for key, entry in zip(keys, entries, strict=True):
            self._record_change(True, key, self._mvcc.delete(key, entry, self.main, self.sub), entry)

    def _record_change(self, is_delete: bool, key: bytes, kv: bytes, previous: Entry | None) -> None:
        before = self._before.setdefault(key, None if previous is None else previous[0])
        self.changes.append((is_delete, key, kv, before))
        self.sub += 1
        # From the first write on, reads of this transaction show its revision (T25).
        self._mvcc.revision = self.main


def plan_txn(mvcc: MvccState, request: TxnRequest) -> TxnPath:
    """Evaluates the compares and validates every operation on the chosen path.

    Raises the first error: LeaseNotFound or KeyNotFound for a put, FutureRev or Compacted for a range.
    """
    path = _resolve(mvcc, request)
    for operation in _operations(path):
        if isinstance(operation, PutRequest):
            check_put(mvcc, operation)
        elif isinstance(operation, RangeRequest):
            _check_range(mvcc, operation.revision)
    return path


def _resolve(mvcc: MvccState, request: TxnRequest) -> TxnPath:
    succeeded = all(compare_holds(mvcc, compare) for compare in request.compare)
    steps: list[PutRequest | RangeRequest | DeleteRangeRequest | TxnPath] = []
    for operation in request.success if succeeded else request.failure:
        match operation.WhichOneof("request"):
            case "request_put":
                steps.append(operation.request_put)
            case "request_range":
                steps.append(operation.request_range)
            case "request_delete_range":
                steps.append(operation.request_delete_range)
            case "request_txn":
                steps.append(_resolve(mvcc, operation.request_txn))
            case None:
                raise ApiError(errors.KEY_NOT_FOUND)
    return TxnPath(succeeded, steps)


def _operations(path: TxnPath) -> Iterator[PutRequest | RangeRequest | DeleteRangeRequest]:
    for step in path.steps:
        if isinstance(step, TxnPath):
            yield from _operations(step)
        else:
            yield step


def check_put(mvcc: MvccState, request: PutRequest) -> None:
    """Raise LeaseNotFound, then KeyNotFound (PU1)."""
    if request.lease and not mvcc.leases.exists(request.lease):
        raise ApiError(errors.LEASE_NOT_FOUND)
    if (request.ignore_value or request.ignore_lease) and mvcc.current.get(request.key) is None:
        raise ApiError(errors.KEY_NOT_FOUND)


def _check_range(mvcc: MvccState, revision: int) -> None:
    # Unlike in a standalone Range, a negative revision does not mean the current one (T22).
    if revision == 0:
        return
    if revision > mvcc.revision:
        raise ApiError(errors.FUTURE_REV)
    if revision < mvcc.compacted_revision:
        raise ApiError(errors.COMPACTED)


def compare_holds(mvcc: MvccState, compare: Compare) -> bool:
    """Whether a compare holds now; over a range, for every key in it (T13 to T18)."""
    if not compare.range_end:
        entry = mvcc.current.get(compare.key)
        return _entry_holds(mvcc, compare, entry) if entry is not None else _absent_holds(mvcc, compare)
    start, end = key_interval(compare.key, compare.range_end)
    first, last = mvcc.current.index_bounds(start, end)
    if first == last:
        return _absent_holds(mvcc, compare)
    return all(_entry_holds(mvcc, compare, parse_entry(stored)) for stored in mvcc.current.scan(first, last))


def _absent_holds(mvcc: MvccState, compare: Compare) -> bool:
    return compare.target != _VALUE and _entry_holds(mvcc, compare, _ABSENT)


def _entry_holds(mvcc: MvccState, compare: Compare, entry: Entry) -> bool:
    # A target of another union member reads as 0 or empty (T16); an unknown target compares as equal (T17).
    target = compare.target
    if target == _VALUE:
        value = KeyValue.FromString(mvcc.current.load(entry[0])).value
        return _result_holds(compare.result, (value > compare.value) - (value < compare.value))
    if target == _MOD:
        difference = entry[2] - compare.mod_revision
    elif target == _VERSION:
        difference = entry[3] - compare.version
    elif target == _CREATE:
        difference = entry[1] - compare.create_revision
    elif target == _LEASE:
        difference = entry[4] - compare.lease
    else:
        difference = 0
    return _result_holds(compare.result, difference)


def _result_holds(result: int, difference: int) -> bool:
    if result == _EQUAL:
        return difference == 0
    if result == _GREATER:
        return difference > 0
    if result == _LESS:
        return difference < 0
    if result == _NOT_EQUAL:
        return difference != 0
    return True  # an unknown result (T17)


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


def execute_txn(mvcc: MvccState, path: TxnPath, txn: WriteTxn) -> bytes:
    """Run the operations of a checked path; returns the TxnResponse without its header."""
    parts = [b"\x10\x01"] if path.succeeded else []
    for step in path.steps:
        if isinstance(step, PutRequest):
            tag, body = b"\x12", _put(mvcc, step, txn)
        elif isinstance(step, RangeRequest):
            tag, body = b"\n", execute_range(mvcc, step, HeaderEncoder.inner(mvcc.revision))
        elif isinstance(step, DeleteRangeRequest):
            deleted = execute_delete_range(txn, step)
            tag, body = b"\x1a", HeaderEncoder.inner(mvcc.revision) + deleted
        else:
            tag, body = b'"', INNER_TXN_HEADER + execute_txn(mvcc, step, txn)
        operation = tag + varint(len(body)) + body
        parts += (b"\x1a", varint(len(operation)), operation)
    return b"".join(parts)


def _put(mvcc: MvccState, request: PutRequest, txn: WriteTxn) -> bytes:
    key = request.key
    if request.ignore_value or request.ignore_lease:
        value, lease = resolve_put_values(mvcc, request)
    else:
        value, lease = request.value, request.lease
    previous = txn.put(key, value, lease)
    return HeaderEncoder.inner(txn.main) + prev_kv_field(mvcc, request, previous)


def prev_kv_field(mvcc: MvccState, request: PutRequest, previous: Entry | None) -> bytes:
    """Field 2 of a PutResponse: the previous KeyValue, if requested and present (PU7)."""
    if not request.prev_kv or previous is None:
        return b""
    return encode_repeated(b"\x12", [mvcc.current.load(previous[0])])


def execute_delete_range(txn: WriteTxn, request: DeleteRangeRequest) -> bytes:
    deleted, prev_kvs = txn.delete(request.key, request.range_end, prev_kv=request.prev_kv)
    return (b"\x10" + varint(deleted) if deleted else b"") + encode_repeated(b"\x1a", prev_kvs)
