"""Builds the guarded transactions of the leasing protocol, and unwraps their responses."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from kvorum.base.protocol.ranges import FROM_KEY, end_of_prefix
from kvorum.errors import NO_SPACE, UNDELIVERED, Code
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RequestOp,
    ResponseOp,
    TxnRequest,
    TxnResponse,
)

REVOKE: Final = b"REVOKE"
"""The value that a writer puts into a leasing key to make its owner release it."""

REJECTED_CODES: Final = frozenset(
    {
        *(Code.INVALID_ARGUMENT, Code.NOT_FOUND, Code.ALREADY_EXISTS, Code.PERMISSION_DENIED, Code.UNAUTHENTICATED),
        *(Code.RESOURCE_EXHAUSTED, Code.FAILED_PRECONDITION, Code.OUT_OF_RANGE, Code.UNIMPLEMENTED),
    }
)

MAX_GUARDS: Final = 100
"""The most keys that get a guard each; beyond it their whole range is guarded. A member allows 128 comparisons."""

Range = tuple[bytes, bytes]
"""(start, end); no end: one key."""


@dataclass(frozen=True, slots=True)
class LeasingKeys:
    """Maps keys to their leasing keys: `<namespace><prefix><key without the namespace>`."""

    namespace: bytes
    prefix: bytes

    @property
    def start(self) -> bytes:
        return self.namespace + self.prefix

    @property
    def end(self) -> bytes:
        return end_of_prefix(self.start)

    def leasing_key_of(self, key: bytes) -> bytes:
        """The leasing key of a key. Both include the namespace."""
        return self.start + key[len(self.namespace) :]

    def key_of(self, leasing_key: bytes) -> bytes:
        return self.namespace + leasing_key[len(self.start) :]

    def leasing_range_of(self, start: bytes, end: bytes) -> Range:
        if end == FROM_KEY or (self.namespace and not end.startswith(self.namespace)):
            return self.leasing_key_of(start), self.end
        return self.leasing_key_of(start), self.leasing_key_of(end)

    def is_leasing_key(self, key: bytes) -> bool:
        """Whether a key is itself a leasing key, which cannot be leased."""
        return key.startswith(self.start)


def parse_single_key_range(request: bytes) -> bytes | None:
    """The key of a RangeRequest that has nothing else, shorter than 128 bytes; None for any other."""
    if len(request) > 2 and request[0] == 0x0A and request[1] == len(request) - 2 and request[1] < 0x80:
        return request[2:]
    return None


def compare_create_revision(
    leasing_key: bytes, result: Compare.CompareResult, revision: int, end: bytes = b""
) -> Compare:
    """A comparison of creation revisions; of all leasing keys of a range when there is an end."""
    return Compare(key=leasing_key, range_end=end, target=Compare.CREATE, result=result, create_revision=revision)


def range_op(key: bytes, end: bytes = b"") -> RequestOp:
    return RequestOp(request_range=RangeRequest(key=key, range_end=end))


def acquire_txn(key: bytes, leasing_key: bytes, lease: int) -> TxnRequest:
    """Reads the key, and creates its leasing key unless that exists, or the key has a lease and may expire."""
    return TxnRequest(
        compare=[
            compare_create_revision(leasing_key, Compare.EQUAL, 0),
            Compare(key=key, target=Compare.LEASE, result=Compare.EQUAL, lease=0),
        ],
        success=[range_op(key), RequestOp(request_put=PutRequest(key=leasing_key, lease=lease))],
        failure=[range_op(key)],
    )


def revoke_txn(leasing_key: bytes, revision: int) -> TxnRequest:
    """Requests that the owner release the leasing key that was created at `revision`."""
    put = PutRequest(key=leasing_key, value=REVOKE, ignore_lease=True)
    return TxnRequest(
        compare=[compare_create_revision(leasing_key, Compare.EQUAL, revision)], success=[RequestOp(request_put=put)]
    )


def release_txn(leasing_keys: Iterable[tuple[bytes, int]]) -> TxnRequest:
    """Deletes leasing keys if all still have the given create revisions."""
    request = TxnRequest()
    for leasing_key, revision in leasing_keys:
        request.compare.append(compare_create_revision(leasing_key, Compare.EQUAL, revision))
        request.success.append(RequestOp(request_delete_range=DeleteRangeRequest(key=leasing_key)))
    return request


def written_ranges(operations: Iterable[RequestOp]) -> Iterator[Range]:
    for operation in operations:
        match operation.WhichOneof("request"):
            case "request_put":
                yield operation.request_put.key, b""
            case "request_delete_range":
                yield operation.request_delete_range.key, operation.request_delete_range.range_end
            case "request_txn":
                yield from written_ranges(operation.request_txn.success)
                yield from written_ranges(operation.request_txn.failure)


def guard_targets(operation: RequestOp, leasing: LeasingKeys) -> tuple[list[bytes], list[Range]]:
    keys: dict[bytes, None] = {}
    ranges: dict[Range, None] = {}
    for start, end in written_ranges([operation]):
        if end:
            ranges[start, end] = None
        elif not leasing.is_leasing_key(start):
            keys[start] = None
    if len(keys) > MAX_GUARDS:
        ranges[min(keys), max(keys) + b"\0"] = None
        keys = {}
    return list(keys), list(ranges)


def guarded_txn(
    operation: RequestOp,
    keys: Iterable[tuple[bytes, int]],
    ranges: Iterable[Range],
    leasing: LeasingKeys,
    read_back: Iterable[bytes],
) -> TxnRequest:
    """Executes the operation unless another session owns a key that it writes; otherwise reads those leasing keys.

    `keys` have their leasing key's revision, or 0 if they are not owned. The keys in `read_back` are read afterwards.
    """
    request = TxnRequest(success=[operation, *[range_op(key) for key in read_back]])
    for key, revision in keys:
        leasing_key = leasing.leasing_key_of(key)
        request.compare.append(compare_create_revision(leasing_key, Compare.LESS, revision + 1))
        request.failure.append(range_op(leasing_key))
    for start, end in ranges:
        range_start, range_end = leasing.leasing_range_of(start, end)
        request.compare.append(compare_create_revision(range_start, Compare.LESS, 1, range_end))
        request.failure.append(range_op(range_start, range_end))
    return request


def kvs_of(responses: Iterable[ResponseOp]) -> list[KeyValue]:
    return [kv for response in responses for kv in response.response_range.kvs]


def single_kv(response: ResponseOp) -> KeyValue | None:
    kvs = response.response_range.kvs
    return kvs[0] if kvs else None


def unwrap(reply: TxnResponse) -> PutResponse | DeleteRangeResponse | TxnResponse:
    """The guarded operation's response, with the header that it would have without the guard."""
    response = reply.responses[0]
    inner: PutResponse | DeleteRangeResponse | TxnResponse
    match response.WhichOneof("response"):
        case "response_put":
            inner = response.response_put
        case "response_delete_range":
            inner = response.response_delete_range
        case _:
            inner = response.response_txn
    inner.header.CopyFrom(reply.header)
    return inner


def was_rejected(code: int, text: str) -> bool:
    """Whether a write that failed with this status changed nothing. etcd applies some writes that get NO_SPACE."""
    return code in REJECTED_CODES and text != NO_SPACE.message and not text.startswith(UNDELIVERED)
