"""A transport that follows the leasing protocol: reads acquire ownership of keys, and writes revoke it.

A proxy with --experimental-leasing-prefix and `Client.leasing` use it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.protocol.identities import FORWARDED_USER
from kvorum.base.protocol.methods import DELETE_RANGE, PUT, RANGE, TXN
from kvorum.base.telemetry.log_interface import Log
from kvorum.base.timers import CallLater, Timer
from kvorum.base.upstream.replies import parsing_callback
from kvorum.base.wire.grpc.calls import CallHandler, ClientStream, Fields, UnaryDone, ignore
from kvorum.client.leasing import guards
from kvorum.client.leasing.guards import REVOKE, LeasingKeys, Range, parse_single_key_range, was_rejected
from kvorum.client.leasing.ownership import BLOCKED_S, Ownership, encode_range_response
from kvorum.client.leasing.session import LeasingSession, LeasingUpstream
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import (
    DeleteRangeRequest,
    PutRequest,
    RequestOp,
    TxnRequest,
    TxnResponse,
)

REVOKE_RETRY_S: Final = 1.0

DEFAULT_WRITE_TIMEOUT_S: Final = 90.0
"""How long a write without a deadline waits for an owner: longer than any session's TTL, which is a minute in etcd."""

MAX_WAITING: Final = 10_000
"""The most writes that wait for owners; further ones fail immediately."""

RELEASE_RETRY_S: Final = 0.5

MAX_RELEASES_PER_TXN: Final = 100
"""A member allows 128 operations per transaction."""

_BYPASS_HEADERS: Final = frozenset((b"token", b"authorization", FORWARDED_USER.encode(), b"hasleader"))
"""Calls with these headers go to a member, which checks permissions and leadership."""


class LeasingTransport:
    """Wraps an upstream with the leasing protocol. All writers of the keys must follow it, with the same prefix."""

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
        self.waiting: dict[bytes, set[_GuardedWrite]] = {}
        """Writes by the keys whose owners they wait for."""
        self.waiting_writes = 0
        self._session = LeasingSession(
            upstream, leasing, self.ownership, self._on_event, now=now, call_later=call_later, logger=logger
        )

    def start(self) -> None:
        """Starts the session. Without one, no key is owned, and calls go to the members."""
        self._session.start()

    def stop(self, done: Callable[[], None]) -> None:
        self._session.stop(done)

    def read(self, request: bytes) -> bytes | None:
        """The cached response to a RangeRequest; None if it must go to a member."""
        key = parse_single_key_range(request)
        return None if key is None else self.ownership.read(key, self.now())

    def metrics(self) -> dict[str, int]:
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
        fields = metadata or ()
        if path == RANGE:
            key = parse_single_key_range(message)
            if key is not None and self._may_own(key, fields) and self.ownership.begin_acquire(key, self.now()):
                self._acquire(key, message, done, fields, timeout_s)
                return
        elif path in (PUT, DELETE_RANGE, TXN):
            operation = _parse_write(path, message)
            if operation is not None:
                keys, ranges = guards.guard_targets(operation, self.leasing)
                if keys or ranges:
                    _GuardedWrite(self, operation, keys, ranges, done, fields, timeout_s).attempt()
                    return
        self.upstream.call(path, message, done, fields, timeout_s)

    def open(
        self,
        path: str,
        handler: CallHandler,
        metadata: Fields | None = None,
        timeout_s: float | None = None,
    ) -> ClientStream:
        return self.upstream.open(path, handler, metadata, timeout_s)

    # Reads.

    def _may_own(self, key: bytes, fields: Fields) -> bool:
        return not self.leasing.is_leasing_key(key) and not any(name in _BYPASS_HEADERS for name, _ in fields)

    def _acquire(self, key: bytes, message: bytes, done: UnaryDone, fields: Fields, timeout_s: float | None) -> None:
        lease = self.ownership.lease
        request = guards.acquire_txn(key, self.leasing.leasing_key_of(key), lease).SerializeToString()
        on_response = partial(self._on_acquire_response, key, lease, message, done, fields, timeout_s)
        self.upstream.call(TXN, request, parsing_callback(TxnResponse, on_response), fields, timeout_s)

    def _on_acquire_response(
        self,
        key: bytes,
        lease: int,
        message: bytes,
        done: UnaryDone,
        fields: Fields,
        timeout_s: float | None,
        code: int,
        _text: str,
        response: TxnResponse,
    ) -> None:
        ownership = self.ownership
        if code:
            # The session may be lost, or the caller may lack permission on the leasing keys: send a plain read.
            ownership.on_acquire_failed(key)
            self.upstream.call(RANGE, message, done, fields, timeout_s)
            return
        kv = guards.single_kv(response.responses[0])
        if response.succeeded:
            evicted = ownership.on_acquired(key, lease, response.header, kv)
            if evicted is not None:
                self.release([evicted])
        else:
            ownership.on_acquire_failed(key)
        done(0, "", encode_range_response(response.header, kv))

    # Releases.

    def release(self, keys: Iterable[tuple[bytes, int]]) -> None:
        """Deletes the leasing keys of keys that are no longer owned, as long as this session lasts. Each is given with
        the revision of its leasing key's creation: the key may be owned again by the time that a repeated deletion
        arrives."""
        leasing_keys = [(self.leasing.leasing_key_of(key), revision) for key, revision in keys]
        for first in range(0, len(leasing_keys), MAX_RELEASES_PER_TXN):
            self._delete_leasing_keys(self.ownership.lease, leasing_keys[first : first + MAX_RELEASES_PER_TXN])

    def _delete_leasing_keys(self, lease: int, leasing_keys: list[tuple[bytes, int]]) -> None:
        if not lease or lease != self.ownership.lease:
            return  # they vanish with the lease

        def on_deleted(code: int, _text: str, response: TxnResponse) -> None:
            if code:
                self.call_later(RELEASE_RETRY_S, partial(self._delete_leasing_keys, lease, leasing_keys))
            elif len(leasing_keys) > 1 and not response.succeeded:
                for leasing_key in leasing_keys:  # one was deleted, or has another owner now
                    self._delete_leasing_keys(lease, [leasing_key])

        request = guards.release_txn(leasing_keys).SerializeToString()
        self.upstream.call(TXN, request, parsing_callback(TxnResponse, on_deleted), ())

    def _on_event(self, event: Event) -> None:
        kv = event.kv
        key = self.leasing.key_of(kv.key)
        ownership = self.ownership
        if event.type == Event.DELETE:
            ownership.release(key, kv.mod_revision)
            for write in self.waiting.pop(key, ()):
                write.on_leasing_key_deleted(key)
        elif kv.lease != ownership.lease:
            ownership.release(key, kv.mod_revision)
        elif kv.value == REVOKE:
            # Even if the key is not owned yet: the acquisition's response may be in flight.
            ownership.release(key, kv.mod_revision, self.now() + BLOCKED_S)
            self.release([(key, kv.create_revision)])


class _GuardedWrite:
    """A write that is retried until no other session owns its keys."""

    def __init__(
        self,
        transport: LeasingTransport,
        operation: RequestOp,
        keys: list[bytes],
        ranges: list[Range],
        done: UnaryDone,
        fields: Fields,
        timeout_s: float | None,
    ) -> None:
        self._transport = transport
        self._operation = operation
        self._keys = keys
        self._ranges = ranges
        self._done = done
        self._fields = fields
        self._has_deadline = timeout_s is not None
        self._deadline_at = transport.now() + (DEFAULT_WRITE_TIMEOUT_S if timeout_s is None else timeout_s)
        self._pending: set[bytes] = set()
        self._timer: Timer | None = None

    def attempt(self) -> None:
        transport = self._transport
        ownership = transport.ownership
        for start, end in self._ranges:
            released = ownership.begin_range_write(start, end)
            if released:
                transport.release(released)  # on the way before the write
        guarded = [(key, ownership.create_revision_of(key)) for key in self._keys]
        owned = [(key, revision) for key, revision in guarded if revision]
        ownership.begin_write([key for key, _ in owned])
        request = guards.guarded_txn(
            self._operation, guarded, self._ranges, transport.leasing, [key for key, _ in owned]
        )
        timeout_s = max(0.0, self._deadline_at - transport.now())
        done = parsing_callback(TxnResponse, partial(self._on_response, owned))
        transport.upstream.call(TXN, request.SerializeToString(), done, self._fields, timeout_s)

    def _on_response(self, owned: list[tuple[bytes, int]], code: int, text: str, response: TxnResponse) -> None:
        transport = self._transport
        ownership = transport.ownership
        for _ in self._ranges:
            ownership.end_range_write()
        if code:
            ownership.end_write(owned)
            if not was_rejected(code, text):
                self._release_owned(owned)
            if code == errors.Code.DEADLINE_EXCEEDED and not self._has_deadline:
                code, text = errors.TIMEOUT  # the caller's context is live, so a Go client would retry (G20)
            self._done(code, text, b"")
            return
        if not response.succeeded:
            ownership.end_write(owned)
            leasing_kvs = guards.kvs_of(response.responses)
            still_owned = {
                (transport.leasing.key_of(kv.key), kv.create_revision)
                for kv in leasing_kvs
                if kv.lease == ownership.lease
            }
            self._release_owned([entry for entry in owned if entry not in still_owned])
            retained = {entry for entry in owned if entry in still_owned}
            blocking = [
                kv for kv in leasing_kvs if (transport.leasing.key_of(kv.key), kv.create_revision) not in retained
            ]
            self._revoke_and_wait(blocking, response.header.revision)
            return
        for (key, revision), op_response in zip(owned, response.responses[1:], strict=True):
            kv = guards.single_kv(op_response)
            if kv is not None and kv.lease:
                self._release_owned([(key, revision)])  # its lease may expire
            else:
                ownership.cache_write(key, revision, response.header, kv)
        ownership.end_write(owned)
        self._done(0, "", guards.unwrap(response).SerializeToString())

    def _release_owned(self, owned: list[tuple[bytes, int]]) -> None:
        """Releases keys whose state is unknown or cannot be cached."""
        transport = self._transport
        lost = [(key, revision) for key, revision in owned if transport.ownership.release(key, revision + 1)]
        if lost:
            transport.release(lost)

    def _revoke_and_wait(self, kvs: list[KeyValue], revision: int) -> None:
        """Revokes these leasing keys, read at that revision, and waits until all are deleted."""
        transport = self._transport
        if transport.waiting_writes >= MAX_WAITING:
            self._done(*errors.REQUEST_TOO_MANY_REQUESTS, b"")
            return
        transport.waiting_writes += 1
        own_keys: list[tuple[bytes, int]] = []
        for kv in kvs:
            key = transport.leasing.key_of(kv.key)
            if transport.ownership.released_after(key, revision):
                continue
            self._pending.add(key)
            transport.waiting.setdefault(key, set()).add(self)
            if kv.lease and kv.lease == transport.ownership.lease:
                transport.ownership.release(key, revision + 1)
                own_keys.append((key, kv.create_revision))
            else:
                request = guards.revoke_txn(kv.key, kv.create_revision).SerializeToString()
                transport.upstream.call(TXN, request, ignore, self._fields)  # the timer retries
        if own_keys:
            transport.release(own_keys)
        delay_s = min(REVOKE_RETRY_S, max(0.0, self._deadline_at - transport.now())) if self._pending else 0.0
        self._timer = transport.call_later(delay_s, self._retry)

    def on_leasing_key_deleted(self, key: bytes) -> None:
        self._pending.discard(key)
        if not self._pending:
            self._retry()

    def _retry(self) -> None:
        transport = self._transport
        assert self._timer is not None
        self._timer.cancel()
        self._timer = None
        transport.waiting_writes -= 1
        for key in self._pending:
            writes = transport.waiting.get(key)
            if writes is not None:
                writes.discard(self)
                if not writes:
                    del transport.waiting[key]
        self._pending.clear()
        if transport.now() >= self._deadline_at:
            self._done(*errors.TIMEOUT, b"")
        else:
            self.attempt()


def _parse_write(path: str, message: bytes) -> RequestOp | None:
    """A write as a transaction's operation; None for a malformed one, which a member rejects."""
    try:
        if path == PUT:
            return RequestOp(request_put=PutRequest.FromString(message))
        if path == DELETE_RANGE:
            return RequestOp(request_delete_range=DeleteRangeRequest.FromString(message))
        return RequestOp(request_txn=TxnRequest.FromString(message))
    except DecodeError:
        return None
