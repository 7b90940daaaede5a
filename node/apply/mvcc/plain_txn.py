"""The fast path for transactions whose branch has only plain puts or only plain gets.

These are Kubernetes' guarded put, and the reads and commits of the Go client's STM. They need neither steps nor a
`RangeRead`. A function that returns None has changed nothing, and the general path (`txn.py`) executes the request.
"""

from collections.abc import Sequence
from typing import Final

from kvorum.node.apply.mvcc import steps
from kvorum.node.apply.mvcc.compares import open_compares
from kvorum.node.apply.mvcc.message import HeaderEncoder
from kvorum.node.apply.mvcc.pointers import POINTER
from kvorum.node.apply.mvcc.state import Change, MvccState
from kvorum.node.apply.mvcc.txn import PUT_ROWS, response_op
from kvorum.pb.rpc_pb2 import RequestOp, TxnRequest
from kvorum.pb.varint import varint

PlainPut = tuple[bytes, bytes, int]
"""Key, value and lease."""

Branch = tuple[bytes, Sequence[RequestOp]]
"""The encoded field `succeeded` of the response, and the operations to execute."""

SUCCEEDED: Final = b"\x10\x01"

_KVS_FIELD: Final = b"\x12"
_COUNT_OF_ONE: Final = b" \x01"


def choose_branch(mvcc: MvccState, request: TxnRequest, request_bytes: int) -> Branch | None:
    """Evaluates the compares, unless one needs a scan or the transaction may exceed one step."""
    compares = request.compare
    if len(compares) > 1 and any(compare.range_end for compare in compares):  # their views would be opened twice
        return None
    scans = open_compares(mvcc, compares) if 0 < len(compares) < steps.STEP_ROWS else []
    if scans:
        return None
    succeeded, operations = (b"", request.failure) if scans is None else (SUCCEEDED, request.success)
    rows = len(compares) + PUT_ROWS * len(operations) + request_bytes // steps.ROW_BYTES
    return (succeeded, operations) if rows < steps.STEP_ROWS else None


def decode_puts(operations: Sequence[RequestOp]) -> list[PlainPut] | None:
    """Returns the operations if there are any, and all are puts without an option other than a lease."""
    puts = []
    for operation in operations:
        put = operation.request_put
        key = put.key  # empty for any other operation
        if not key or put.prev_kv or put.ignore_value or put.ignore_lease:
            return None
        puts.append((key, put.value, put.lease))
    return puts or None


def put_all(mvcc: MvccState, puts: Sequence[PlainPut]) -> list[Change] | None:
    """Writes distinct keys in one new revision and returns its changes, unless a lease is missing."""
    for _, _, lease in puts:
        if lease and not mvcc.leases.exists(lease):
            return None
    revision = mvcc.revision + 1
    changes: list[Change] = []
    for key, value, lease in puts:
        previous = mvcc.current.get(key)
        kv = mvcc.put(key, value, lease, revision, len(changes), previous)
        changes.append((False, key, kv, None if previous is None else previous[0]))
    mvcc.revision = revision
    return changes


def get_all(mvcc: MvccState, operations: Sequence[RequestOp]) -> bytes | None:
    """Returns the field `responses`, if all operations are gets that the current rows of small values can serve."""
    header = HeaderEncoder.inner(mvcc.revision)
    parts: list[bytes] = []
    for operation in operations:
        get = operation.request_range
        key = get.key  # empty for any other operation
        revision = get.revision
        has_other_options = len(get.ListFields()) != 1 + bool(revision) + get.serializable
        if not key or has_other_options:
            return None
        entry = mvcc.current.get(key)
        if entry is None:
            if revision:  # the key may have existed then
                return None
            response = header
        else:
            kv, _, mod_revision, _, _ = entry
            is_current = not revision or max(mod_revision, mvcc.compacted_revision) <= revision <= mvcc.revision
            is_large = kv[0] == POINTER or len(kv) >= steps.ROW_BYTES  # early store formats have no pointers
            if is_large or not is_current:
                return None
            response = b"".join((header, _KVS_FIELD, varint(len(kv)), kv, _COUNT_OF_ONE))
        parts += response_op(b"\n", [response])
    return b"".join(parts)
