"""A transport that follows the leasing protocol: reads acquire ownership of keys, and writes revoke it.

A proxy with --experimental-leasing-prefix and `Client.leasing` use it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.client.leasing import guards
from kvorum.client.leasing.guards import REVOKE, LeasingKeys, Range, lone_key, was_rejected
from kvorum.client.leasing.ownership import BLOCKED_S, Ownership, reply_of
from kvorum.client.leasing.session import LeasingSession, LeasingUpstream
from kvorum.client.transport.replies import read_as
from kvorum.methods import DELETE_RANGE, PUT, RANGE, TXN
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import (
    DeleteRangeRequest,
    PutRequest,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from kvorum.timers import CallLater, Timer
from kvorum.wire.calls import CallHandler, ClientStream, Fields, UnaryDone
from kvorum.wire.log import Log

ASK_AGAIN_S: Final = 1.0
"""A waiting writer repeats its revoke at this interval."""

PATIENCE_S: Final = 90.0
"""How long a write without a deadline waits for an owner: longer than any session's TTL, which is a minute in etcd."""

MAX_WAITING: Final = 10_000
"""The most writes that wait for owners; further ones fail immediately."""

GIVE_UP_AGAIN_S: Final = 0.5
"""The deletion of a leasing key that failed is repeated after this."""

MAX_GIVEN_UP: Final = 100
"""Leasing keys deleted in one transaction, of which a member takes 128 operations."""

_WHO: Final = frozenset((b"token", b"authorization", b"hasleader"))
"""Calls with these headers go to a member, which checks permissions and leadership."""


class LeasingTransport:
    """An upstream through the leasing protocol. All writers of the keys must keep to it, with the same prefix."""

    def __init__(
        self,
        upstream: LeasingUpstream,
        leasing: LeasingKeys,
        *,
        now: Callable[[], float],
        call_later: CallLater,
        logger: Log,
    ) -> None:
        self.upstream = upstream
        self.leasing = leasing
        self.ownership = Ownership()
        self.now = now
        self.call_later = call_later
        self.waiting: dict[bytes, set[_Write]] = {}
        """Writes by the keys whose owners they wait for."""
        self.waiting_writes = 0
        self._session = LeasingSession(
            upstream, leasing, self.ownership, self._on_event, now=now, call_later=call_later, logger=logger
        )

    def start(self) -> None:
        """Starts the session. Without one, no key is owned, and calls go to the members."""
        self._session.start()

    def stop(self, done: Callable[[], None]) -> None:
        """Release the owned keys. Calls `done` on confirmation, or after a timeout."""
        self._session.stop(done)

    def read(self, request: bytes) -> bytes | None:
        """The reply to a RangeRequest from what is owned; None when a member must be asked."""
        key = lone_key(request)
        return None if key is None else self.ownership.read(key, self.now())

    def figures(self) -> dict[str, int]:
        """The metrics of leasing."""
        return {
            "kvorum_grpc_proxy_leasing_keys": len(self.ownership),
            "kvorum_grpc_proxy_leasing_hits_total": self.ownership.hits,
        }

    def call(
        self,
        path: str,
        message: bytes,
        done: UnaryDone,
        metadata: Fields | None = None,
        timeout_s: float | None = None,
    ) -> None:
        """See Upstream."""
        fields = metadata or ()
        if path == RANGE:
            key = lone_key(message)
            if key is not None and self._may_own(key, fields) and self.ownership.begin_acquire(key, self.now()):
                self._acquire(key, message, done, fields, timeout_s)
                return
        elif path in (PUT, DELETE_RANGE, TXN):
            operation = _operation(path, message)
            if operation is not None:
                keys, ranges = guards.targets(operation, self.leasing)
                if keys or ranges:
                    _Write(self, operation, keys, ranges, done, fields, timeout_s).attempt()
                    return
        self.upstream.call(path, message, done, fields, timeout_s)

    def open(
        self,
        path: str,
        handler: CallHandler,
        metadata: Fields | None = None,
        timeout_s: float | None = None,
    ) -> ClientStream:
        """See Upstream."""
        return self.upstream.open(path, handler, metadata, timeout_s)

    # Reads.

    def _may_own(self, key: bytes, fields: Fields) -> bool:
        return not self.leasing.is_one(key) and not any(name in _WHO for name, _ in fields)

    def _acquire(self, key: bytes, message: bytes, done: UnaryDone, fields: Fields, timeout_s: float | None) -> None:
        lease = self.ownership.lease
        request = guards.acquire(key, self.leasing.of(key), lease).SerializeToString()
        acquired = partial(self._acquired, key, lease, message, done, fields, timeout_s)
        self.upstream.call(TXN, request, read_as(TxnResponse, acquired), fields, timeout_s)

    def _acquired(
        self,
        key: bytes,
        lease: int,
        message: bytes,
        done: UnaryDone,
        fields: Fields,
        timeout_s: float | None,
        code: int,
        _text: str,
        answer: TxnResponse,
    ) -> None:
        ownership = self.ownership
        if code:
            # The session may be lost, or the caller may lack permission on the leasing keys: send a plain read.
            ownership.not_acquired(key)
            self.upstream.call(RANGE, message, done, fields, timeout_s)
            return
        kv = guards.only(answer.responses[0])
        if answer.succeeded:
            other = ownership.acquired(key, lease, answer.header, kv)
            if other is not None:
                self.give_up([other])
        else:
            ownership.not_acquired(key)
        done(0, "", reply_of(answer.header, kv))

    # Releases.

    def give_up(self, keys: Iterable[tuple[bytes, int]]) -> None:
        """Deletes the leasing keys of keys that are no longer owned, as long as this session lasts. Each is given with
        the revision of its leasing key's creation: the key may be owned again by the time that a repeated deletion
        arrives."""
        leasing_keys = [(self.leasing.of(key), revision) for key, revision in keys]
        for first in range(0, len(leasing_keys), MAX_GIVEN_UP):
            self._delete(self.ownership.lease, leasing_keys[first : first + MAX_GIVEN_UP])

    def _delete(self, lease: int, leasing_keys: list[tuple[bytes, int]]) -> None:
        if not lease or lease != self.ownership.lease:
            return  # they vanish with the lease

        def done(code: int, _text: str, answer: TxnResponse) -> None:
            if code:
                self.call_later(GIVE_UP_AGAIN_S, partial(self._delete, lease, leasing_keys))
            elif len(leasing_keys) > 1 and not answer.succeeded:
                for leasing_key in leasing_keys:  # one was deleted, or has another owner now
                    self._delete(lease, [leasing_key])

        request = guards.give_up(leasing_keys).SerializeToString()
        self.upstream.call(TXN, request, read_as(TxnResponse, done), ())

    def _on_event(self, event: Event) -> None:
        """Something has happened to a leasing key."""
        kv = event.kv
        key = self.leasing.key(kv.key)
        ownership = self.ownership
        if event.type == Event.DELETE:
            ownership.end(key, kv.mod_revision)
            for write in self.waiting.pop(key, ()):
                write.gone(key)
        elif kv.lease != ownership.lease:
            ownership.end(key, kv.mod_revision)
        elif kv.value == REVOKE:
            # Even if the key is not owned yet: the acquisition's response may be in flight.
            ownership.end(key, kv.mod_revision, self.now() + BLOCKED_S)
            self.give_up([(key, kv.create_revision)])


class _Write:
    """A write that is retried until no other session owns its keys."""

    def __init__(
        self,
        way: LeasingTransport,
        operation: RequestOp,
        keys: list[bytes],
        ranges: list[Range],
        done: UnaryDone,
        fields: Fields,
        timeout_s: float | None,
    ) -> None:
        self._way = way
        self._operation = operation
        self._keys = keys
        self._ranges = ranges
        self._done = done
        self._fields = fields
        self._has_deadline = timeout_s is not None
        self._until = way.now() + (PATIENCE_S if timeout_s is None else timeout_s)
        self._pending: set[bytes] = set()
        self._timer: Timer | None = None

    def attempt(self) -> None:
        """Sends the write."""
        way = self._way
        ownership = way.ownership
        for start, end in self._ranges:
            given_up = ownership.begin_range_write(start, end)
            if given_up:
                way.give_up(given_up)  # on the way before the write
        guarded = [(key, ownership.revision(key)) for key in self._keys]
        own = [(key, revision) for key, revision in guarded if revision]
        ownership.begin_write([key for key, _ in own])
        request = guards.guarded(self._operation, guarded, self._ranges, way.leasing, [key for key, _ in own])
        timeout_s = max(0.0, self._until - way.now())
        done = read_as(TxnResponse, partial(self._answered, own))
        way.upstream.call(TXN, request.SerializeToString(), done, self._fields, timeout_s)

    def _answered(self, own: list[tuple[bytes, int]], code: int, text: str, answer: TxnResponse) -> None:
        way = self._way
        ownership = way.ownership
        for _ in self._ranges:
            ownership.end_range_write()
        if code:
            ownership.end_write(own)
            if not was_rejected(code, text):
                self._lose(own)
            if code == errors.Code.DEADLINE_EXCEEDED and not self._has_deadline:
                code, text = errors.TIMEOUT  # the caller's context is live, so a Go client would retry (G20)
            self._done(code, text, b"")
            return
        if not answer.succeeded:
            ownership.end_write(own)
            found = guards.found(answer.responses)
            still = {(way.leasing.key(kv.key), kv.create_revision) for kv in found if kv.lease == ownership.lease}
            self._lose([one for one in own if one not in still])
            kept = {one for one in own if one in still}
            in_the_way = [kv for kv in found if (way.leasing.key(kv.key), kv.create_revision) not in kept]
            self._ask_for(in_the_way, answer.header.revision)
            return
        for (key, revision), response in zip(own, answer.responses[1:], strict=True):
            kv = guards.only(response)
            if kv is not None and kv.lease:
                self._lose([(key, revision)])  # its lease may expire
            else:
                ownership.wrote(key, revision, answer.header, kv)
        ownership.end_write(own)
        self._done(0, "", guards.unwrap(answer).SerializeToString())

    def _lose(self, own: list[tuple[bytes, int]]) -> None:
        """Releases keys whose state is unknown or cannot be cached."""
        way = self._way
        lost = [(key, revision) for key, revision in own if way.ownership.end(key, revision + 1)]
        if lost:
            way.give_up(lost)

    def _ask_for(self, kvs: list[KeyValue], revision: int) -> None:
        """Revokes these leasing keys, read at that revision, and waits until all are deleted."""
        way = self._way
        if way.waiting_writes >= MAX_WAITING:
            self._done(*errors.REQUEST_TOO_MANY_REQUESTS, b"")
            return
        way.waiting_writes += 1
        mine: list[tuple[bytes, int]] = []
        for kv in kvs:
            key = way.leasing.key(kv.key)
            if way.ownership.ended_after(key, revision):
                continue
            self._pending.add(key)
            way.waiting.setdefault(key, set()).add(self)
            if kv.lease and kv.lease == way.ownership.lease:
                way.ownership.end(key, revision + 1)
                mine.append((key, kv.create_revision))
            else:
                request = guards.ask_for(kv.key, kv.create_revision).SerializeToString()
                way.upstream.call(TXN, request, _ignored, self._fields)
        if mine:
            way.give_up(mine)
        pause_s = min(ASK_AGAIN_S, max(0.0, self._until - way.now())) if self._pending else 0.0
        self._timer = way.call_later(pause_s, self._again)

    def gone(self, key: bytes) -> None:
        """A leasing key that was waited for is gone."""
        self._pending.discard(key)
        if not self._pending:
            self._again()

    def _again(self) -> None:
        way = self._way
        assert self._timer is not None
        self._timer.cancel()
        self._timer = None
        way.waiting_writes -= 1
        for key in self._pending:
            writes = way.waiting.get(key)
            if writes is not None:
                writes.discard(self)
                if not writes:
                    del way.waiting[key]
        self._pending.clear()
        if way.now() >= self._until:
            self._done(*errors.TIMEOUT, b"")
        else:
            self.attempt()


def _ignored(_code: int, _text: str, _reply: bytes) -> None:
    """The writer retries on a timer."""


def _operation(path: str, message: bytes) -> RequestOp | None:
    """A write as a transaction's operation; None for a malformed one, which a member rejects."""
    try:
        if path == PUT:
            return RequestOp(request_put=PutRequest.FromString(message))
        if path == DELETE_RANGE:
            return RequestOp(request_delete_range=DeleteRangeRequest.FromString(message))
        return RequestOp(request_txn=TxnRequest.FromString(message))
    except DecodeError:
        return None
