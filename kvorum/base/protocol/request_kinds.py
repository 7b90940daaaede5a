"""Recognizes the kinds of request that a server admits differently: reads, lock attempts, releases and health probes.

A release ends a session or frees a lock. A server never sheds it, because the lock would stay held.
"""

from typing import Final

from google.protobuf.message import DecodeError

from kvorum.base.protocol.methods import ALARM, DELETE_RANGE, LEASE_REVOKE, RANGE, RESIGN, STATUS, TXN, UNLOCK
from kvorum.base.protocol.ranges import HEALTH_GETS
from kvorum.pb.rpc_pb2 import Compare, DeleteRangeRequest, TxnRequest

MAY_RELEASE: Final = frozenset((LEASE_REVOKE, UNLOCK, RESIGN, DELETE_RANGE, TXN))
"""The Go client's mutex and election use the last two."""

MAX_RELEASE_BYTES: Final = 16 << 10

_CREATE_TARGET: Final = Compare(target=Compare.CREATE).SerializeToString()
"""The first field of a lock's comparison. It follows the comparison's tag and a length of one or two bytes."""


def is_probe(method: str, request: bytes) -> bool:
    """Whether a call is part of a health check, such as `endpoint health`. An empty AlarmRequest lists all alarms."""
    if method == RANGE:
        return request in HEALTH_GETS
    return method in (STATUS, ALARM) and not request


def is_release(method: str, request: bytes) -> bool:
    """A deletion is one if it names a single key, and a transaction if such a deletion is its only operation."""
    if method not in MAY_RELEASE or len(request) > MAX_RELEASE_BYTES:
        return False
    try:
        if method == TXN:
            txn = TxnRequest.FromString(request)
            if len(txn.success) + len(txn.failure) != 1:
                return False
            operation = (txn.success or txn.failure)[0]
            return operation.HasField("request_delete_range") and not operation.request_delete_range.range_end
        return method != DELETE_RANGE or not DeleteRangeRequest.FromString(request).range_end
    except DecodeError:
        return False  # its handler rejects it


def is_lock_txn(request: bytes) -> bool:
    """Whether a transaction joins the queue of a lock or election, as those of Go's `concurrency` package do: it
    creates a key with a lease, unless that exists. Its first bytes rule out most others without parsing."""
    if _CREATE_TARGET not in request[2:5] or len(request) > MAX_RELEASE_BYTES:
        return False
    try:
        txn = TxnRequest.FromString(request)
    except DecodeError:
        return False  # its handler rejects it
    if len(txn.compare) != 1 or txn.compare[0].create_revision or not txn.success:
        return False
    return bool(txn.success[0].request_put.lease)


def is_read_only(request: TxnRequest) -> bool:
    """Whether every operation of both branches is a plain range, or there is none; a nested one is a write (T28)."""
    return all(
        operation.WhichOneof("request") == "request_range"
        for branch in (request.success, request.failure)
        for operation in branch
    )


def is_read_only_txn(path: str, request: bytes) -> bool:
    """`path` may have a keyspace's prefix."""
    try:
        return path.endswith(TXN) and is_read_only(TxnRequest.FromString(request))
    except DecodeError:
        return False  # its handler rejects it
