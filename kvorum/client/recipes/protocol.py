"""The lock and election algorithms without I/O, with the same requests and keys as the Go client.

A recipe is a generator. It yields a step, and its driver sends the outcome:

- for a request, the response, or it throws ApiError;
- for `NextEvent`, a WatchResponse;
- for `Notify`, None.

To cancel a recipe, throw ApiError at any step; it then yields its cleanup and raises the error. A request that was
sent always gets its outcome, so that the recipe knows what it has written. A member sends the request that follows
an error with its own permissions, so that request may only delete the caller's key.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.errors import ApiError, Code, Status
from kvorum.pb.election_pb2 import (
    CampaignResponse,
    LeaderKey,
    LeaderResponse,
    ProclaimResponse,
    ResignResponse,
)
from kvorum.pb.lock_pb2 import LockResponse, UnlockResponse
from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    ResponseHeader,
    TxnRequest,
    WatchCreateRequest,
)

SESSION_TTL_S: Final = 60
"""The TTL of the lease granted for a caller without one. It is not kept alive (LE2)."""

SESSION_EXPIRED: Final = Status(Code.UNKNOWN, "mutex: session is expired")
NO_LEADER: Final = Status(Code.UNKNOWN, "election: no leader")
NOT_LEADER: Final = Status(Code.UNKNOWN, "election: not leader")
LEADER_MISSING: Final = Status(Code.UNKNOWN, '"leader" field must be provided')


class NextEvent(NamedTuple):
    """A step that waits for the first event of any of the watches, which all start at one revision.

    The response has only that event, with its revision in the header; it has none after a compaction.
    """

    watches: tuple[WatchCreateRequest, ...]


class Notify(NamedTuple):
    """A step that delivers a response to the recipe's caller."""

    reply: Message


Step = TxnRequest | RangeRequest | DeleteRangeRequest | LeaseGrantRequest | NextEvent | Notify
type Steps[T] = Generator[Step, Any, T]
Recipe = Steps[None]


class Stepper[T]:
    """Iterates over a recipe's steps. The driver sets `outcome` for each, and reads `result` after the last."""

    result: T

    def __init__(self, steps: Steps[T]) -> None:
        self._steps = steps
        self.outcome: Message | ApiError | None = None

    def __iter__(self) -> Iterator[Step]:
        try:
            while True:
                outcome, self.outcome = self.outcome, None
                yield self._steps.throw(outcome) if isinstance(outcome, ApiError) else self._steps.send(outcome)
        except StopIteration as end:
            self.result = end.value


class QueueEntry(NamedTuple):
    """A caller's key in the queue of a lock or election, which is ordered by create revision."""

    prefix: bytes
    key: bytes
    lease: int
    revision: int
    value: bytes
    is_new: bool
    is_first: bool
    header: ResponseHeader
    waited_until: int = 0
    """The revision at which the caller became the holder, if it had to check."""


def lock(name: bytes, lease: int) -> Recipe:
    """Delivers a LockResponse once the lock is held (LE1-LE8)."""
    entry = yield from _enqueue(name, lease, b"")
    written_at = entry.header.revision
    try:
        if not entry.is_new and not entry.is_first:
            written_at = yield from _take_over(entry)
        header = entry.header if entry.is_first else (yield from _wait_until_first(entry, SESSION_EXPIRED))
        yield Notify(LockResponse(header=header, key=entry.key))
    except ApiError:
        yield from _dequeue(entry, written_at)
        raise


def acquire(name: bytes, lease: int, value: bytes = b"") -> Steps[QueueEntry]:
    """Wait until the caller is first in the queue of a lock or, with a value, an election.

    The lease must be dedicated to this, because the caller releases or cancels by revoking it.
    """
    entry = yield from _enqueue(name, lease, value)
    if entry.value != value:
        yield from _put_as_leader(LeaderKey(key=entry.key, rev=entry.revision, lease=lease), value)
    if entry.is_first:
        return entry
    header = yield from _wait_until_first(entry, SESSION_EXPIRED)
    return entry._replace(waited_until=header.revision)


def acquire_shared(name: bytes, lease: int, timestamp_ns: int, *, write: bool, value: bytes = b"") -> Steps[QueueEntry]:
    """The same for a read-write lock: readers wait for earlier writers, and writers for all earlier callers.

    `timestamp_ns` is the Unix time in nanoseconds, which names these keys.
    """
    prefix = name + b"/"
    while True:
        key = prefix + (b"write/%d" if write else b"read/%d") % timestamp_ns
        reply = yield TxnRequest(
            compare=[Compare(key=key, target=Compare.VERSION, result=Compare.EQUAL, version=0)],
            success=[RequestOp(request_put=PutRequest(key=key, value=value, lease=lease))],
            failure=[RequestOp(request_range=RangeRequest(key=key))],
        )
        if reply.succeeded:
            revision = reply.header.revision
            break
        (existing,) = reply.responses[0].response_range.kvs
        if existing.lease == lease:  # a retry: the first response was lost
            revision = existing.create_revision
            break
        timestamp_ns += 1
    entry = QueueEntry(prefix, key, lease, revision, value, True, False, reply.header)
    header = yield from _wait_until_first(entry, SESSION_EXPIRED, prefix if write else prefix + b"write/")
    return entry._replace(waited_until=header.revision)


def wait_until_lost(entry: QueueEntry) -> Recipe:
    """Returns once the holder's key has been deleted."""
    while True:
        reply = yield RangeRequest(key=entry.key)
        if not reply.kvs or reply.kvs[0].create_revision != entry.revision:
            return
        yield NextEvent((WatchCreateRequest(key=entry.key, start_revision=reply.header.revision + 1),))


def unlock(key: bytes) -> Recipe:
    """Delivers an UnlockResponse (LE11)."""
    reply = yield DeleteRangeRequest(key=key)
    yield Notify(UnlockResponse(header=reply.header))


def campaign(name: bytes, lease: int, value: bytes) -> Recipe:
    """Delivers a CampaignResponse once the caller leads (LE13-LE15)."""
    entry = yield from _enqueue(name, lease, value)
    leader = LeaderKey(name=name, key=entry.key, rev=entry.revision, lease=entry.lease)
    written_at = entry.header.revision
    try:
        if entry.value != value:
            written_at = (yield from _put_as_leader(leader, value)).revision
        elif not entry.is_new and not entry.is_first:
            written_at = yield from _take_over(entry)
        if not entry.is_first:
            yield from _wait_until_first(entry, NOT_LEADER)
        yield Notify(CampaignResponse(header=entry.header, leader=leader))
    except ApiError:
        yield from _dequeue(entry, written_at)
        raise


def proclaim(leader: LeaderKey | None, value: bytes) -> Recipe:
    """Updates the value and delivers a ProclaimResponse, if the caller still leads (LE17, LE19)."""
    if leader is None:
        raise ApiError(LEADER_MISSING)
    if not leader.lease:
        lease = yield from _ensure_lease(0)
        leader = LeaderKey(name=leader.name, key=leader.key, rev=leader.rev, lease=lease)
    header = yield from _put_as_leader(leader, value)
    yield Notify(ProclaimResponse(header=header))


def resign(leader: LeaderKey | None) -> Recipe:
    """Delivers a ResignResponse, whether or not the caller led (LE18, LE19)."""
    if leader is None:
        raise ApiError(LEADER_MISSING)
    reply = yield _if_created_at(leader.key, leader.rev, _delete_op(leader.key))
    yield Notify(ResignResponse(header=reply.header))


def leader_of(name: bytes) -> Recipe:
    """Delivers a LeaderResponse (LE16)."""
    reply = yield range_oldest(name + b"/")
    if not reply.kvs:
        raise ApiError(NO_LEADER)
    yield Notify(LeaderResponse(header=reply.header, kv=reply.kvs[0]))


def observe(name: bytes) -> Recipe:
    """Delivers the current leader, then each new leader or value. Short-lived leaders may be skipped (LE20)."""
    prefix = name + b"/"
    while True:
        reply = yield range_oldest(prefix)
        header = reply.header
        if reply.kvs:
            leader = reply.kvs[0]
        else:
            first = WatchCreateRequest(
                key=prefix,
                range_end=end_of_prefix(prefix),
                start_revision=header.revision + 1,
                filters=[WatchCreateRequest.NODELETE],
            )
            reply = yield NextEvent((first,))
            if not reply.events:
                continue
            header, leader = reply.header, reply.events[0].kv
        while True:
            yield Notify(LeaderResponse(header=header, kv=leader))
            reply = yield NextEvent((WatchCreateRequest(key=leader.key, start_revision=header.revision + 1),))
            if not reply.events or reply.events[0].type == Event.DELETE:
                break
            header, leader = reply.header, reply.events[0].kv


def _ensure_lease(lease: int) -> Steps[int]:
    if lease:
        return lease
    granted = yield LeaseGrantRequest(TTL=SESSION_TTL_S)
    return int(granted.ID)


def _enqueue(name: bytes, lease: int, value: bytes) -> Steps[QueueEntry]:
    """Join the queue, or find the lease's existing entry."""
    lease = yield from _ensure_lease(lease)
    prefix = name + b"/"
    key = prefix + b"%x" % lease
    oldest = RequestOp(request_range=range_oldest(prefix))
    reply = yield TxnRequest(
        compare=[Compare(key=key, target=Compare.CREATE, result=Compare.EQUAL, create_revision=0)],
        success=[RequestOp(request_put=PutRequest(key=key, value=value, lease=lease)), oldest],
        failure=[RequestOp(request_range=RangeRequest(key=key)), oldest],
    )
    revision = reply.header.revision
    if not reply.succeeded:
        (own,) = reply.responses[0].response_range.kvs
        revision, value = own.create_revision, own.value
    (first,) = reply.responses[1].response_range.kvs
    is_first = first.create_revision == revision
    return QueueEntry(prefix, key, lease, revision, value, reply.succeeded, is_first, reply.header)


def _wait_until_first(
    entry: QueueEntry, lost_status: Status, predecessor_prefix: bytes | None = None
) -> Steps[ResponseHeader]:
    """Waits until all earlier entries, or those with the prefix `predecessor_prefix`, are deleted. Raises `lost_status`
    if the caller's key is.

    Each caller watches only its predecessor, so that a release wakes one waiter (LE4).
    """
    prefix = entry.prefix if predecessor_prefix is None else predecessor_prefix
    predecessor = RangeRequest(
        key=prefix,
        range_end=end_of_prefix(prefix),
        sort_target=RangeRequest.CREATE,
        sort_order=RangeRequest.DESCEND,
        limit=1,
        max_create_revision=entry.revision - 1,
        keys_only=True,
    )
    check = TxnRequest(
        success=[RequestOp(request_range=RangeRequest(key=entry.key)), RequestOp(request_range=predecessor)],
    )
    while True:
        reply = yield check
        own, older = (response.response_range.kvs for response in reply.responses)
        if not own or own[0].create_revision != entry.revision:
            raise ApiError(lost_status)
        if not older:
            header: ResponseHeader = reply.header
            return header
        yield NextEvent(
            tuple(
                WatchCreateRequest(
                    key=key, start_revision=reply.header.revision + 1, filters=[WatchCreateRequest.NOPUT]
                )
                for key in (older[0].key, entry.key)
            )
        )


def _take_over(entry: QueueEntry) -> Steps[int]:
    """Rewrites the key of a waiter that repeats its call, and returns the revision. The first call may still be open
    at a failed member or proxy, and its cleanup must not delete the key later."""
    put = PutRequest(key=entry.key, value=entry.value, lease=entry.lease)
    reply = yield _if_created_at(entry.key, entry.revision, RequestOp(request_put=put))
    return int(reply.header.revision)


def _dequeue(entry: QueueEntry, written_at: int) -> Recipe:
    """Leave the queue, unless a later call has taken the key over. If that fails, the key expires with its lease, and
    the caller gets the original error."""
    if not entry.is_new and (entry.is_first or written_at == entry.header.revision):
        return  # the key belongs to another call
    request = _if_created_at(entry.key, entry.revision, _delete_op(entry.key))
    request.compare.add(key=entry.key, target=Compare.MOD, result=Compare.LESS, mod_revision=written_at + 1)
    with suppress(ApiError):
        yield request


def range_oldest(prefix: bytes) -> RangeRequest:
    return RangeRequest(
        key=prefix,
        range_end=end_of_prefix(prefix),
        sort_target=RangeRequest.CREATE,
        sort_order=RangeRequest.ASCEND,
        limit=1,
    )


def _if_created_at(key: bytes, revision: int, operation: RequestOp) -> TxnRequest:
    """The operation, guarded by the key's create revision: the same lease may have recreated the key."""
    unchanged = Compare(key=key, target=Compare.CREATE, result=Compare.EQUAL, create_revision=revision)
    return TxnRequest(compare=[unchanged], success=[operation])


def _delete_op(key: bytes) -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key))


def _put_as_leader(leader: LeaderKey, value: bytes) -> Steps[ResponseHeader]:
    put = PutRequest(key=leader.key, value=value, lease=leader.lease)
    reply = yield _if_created_at(leader.key, leader.rev, RequestOp(request_put=put))
    if not reply.succeeded:
        raise ApiError(NOT_LEADER)
    header: ResponseHeader = reply.header
    return header
