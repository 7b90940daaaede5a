"""Locks and elections served by a front: its requests, its waits, and cleanup when the caller leaves."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
from google.protobuf.message import Message

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.base.wire.admission.pacer import MIN_STARTS, MIN_WRITES
from kvorum.base.wire.call import ServerCall
from kvorum.client.recipes import protocol
from kvorum.errors import Code
from kvorum.node.front.grpc_latency import GrpcLatency
from kvorum.node.front.services import kv
from kvorum.node.front.services.lock_attempts import RECIPE_BYTES, LockAttempts
from kvorum.node.front.services.locks import LockService, ObserveStream
from kvorum.pb.election_pb2 import LeaderRequest, LeaderResponse
from kvorum.pb.lock_pb2 import LockRequest, LockResponse, UnlockRequest
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import (
    DeleteRangeRequest,
    RangeRequest,
    RangeResponse,
    ResponseHeader,
    ResponseOp,
    TxnRequest,
    TxnResponse,
)
from tests.fakes import Clock, Head, Stream, pool_on
from tests.kvorum.base.wire.peer import ServerPeer, data, message, request_fields
from tests.node.watch.assembly import World

OWN, OLDER = b"n/1f", b"n/a"


class Caller(ServerCall):
    """A unary call and its responses."""

    is_closed = False

    def __init__(self) -> None:
        self.disconnect: Callable[[], None] = lambda: None
        self.responses: list[Any] = []

    def on_abandon(self, on_cancel: Callable[[], None]) -> None:
        self.disconnect = on_cancel

    def reply(self, message: bytes) -> None:
        self.responses.append(message)

    def fail(self, code: int, text: str) -> None:
        self.responses.append((code, text))


class Front:
    """The lock services on real watches. The test replies to the KV requests."""

    def __init__(self) -> None:
        self.world = World()
        front = self.world.fronts[0]
        self.service = front.service
        self.member = front.member
        self.soon: list[Callable[[], None]] = []
        self.attempts = LockAttempts(front.member, self.soon.append, Mock(), float)
        self.locks = LockService(front.member, front.service, lambda: 0x1F, self.attempts)
        self.requests: list[tuple[ServerCall, int, Message]] = []
        for path, kind in (
            (methods.TXN, TxnRequest),
            (methods.RANGE, RangeRequest),
            (methods.DELETE_RANGE, DeleteRangeRequest),
        ):
            self.locks.handlers[path] = self._recording_handler(kind)
        self.unary = self.locks.unary_handlers()

    def _recording_handler(self, kind: Any) -> Any:
        return lambda call, _caller, message: self.requests.append((call, kind.FromString(message)))

    def take(self) -> Any:
        """The single pending request, which stays pending."""
        ((_, request),) = self.requests
        return request

    def reply(self, reply: Message | errors.Status) -> None:
        call, _ = self.requests.pop(0)
        if isinstance(reply, errors.Status):
            call.fail(*reply)
        else:
            call.reply(reply.SerializeToString())
        self.world.run()

    def lock(self, *, hasleader: bool = False) -> Caller:
        """A Lock call that has sent its first request."""
        caller = Caller()
        head = Head({"hasleader": ("true",)} if hasleader else None)
        self.unary[methods.LOCK](caller, head, LockRequest(name=b"n", lease=0x1F).SerializeToString())
        return caller

    def start_waiting_lock(self, **options: bool) -> Caller:
        """A Lock call that waits for the older key."""
        caller = self.lock(**options)
        self.older = self.world.put(OLDER)
        self.own = self.world.put(OWN)
        self.reply(self.enqueue_response(self.older))
        self.reply(self.queue_response(OWN, OLDER))
        assert self.watches == 2 and not self.requests
        return caller

    def start_observe(self) -> tuple[ObserveStream, Stream]:
        stream = Stream()
        call = self.locks.observe(stream, Head())
        assert call is not None
        call.on_message(LeaderRequest(name=b"n").SerializeToString())
        call.on_half_close()
        return call, stream

    @property
    def watches(self) -> int:
        return self.service.deliveries.watches

    def header(self) -> ResponseHeader:
        return ResponseHeader(revision=self.world.store.revision)

    def enqueue_response(self, oldest: int) -> TxnResponse:
        first = RangeResponse(kvs=[KeyValue(create_revision=oldest)])
        return TxnResponse(
            header=self.header(), succeeded=True, responses=[ResponseOp(), ResponseOp(response_range=first)]
        )

    def queue_response(self, *keys: bytes) -> TxnResponse:
        """The response that holds the caller's key and its predecessor, if they exist."""
        created = {OWN: self.own, OLDER: self.older}
        found = [
            RangeResponse(kvs=[KeyValue(key=key, create_revision=created[key])] if key in keys else [])
            for key in (OWN, OLDER)
        ]
        return TxnResponse(
            header=self.header(), responses=[ResponseOp(response_range=range_response) for range_response in found]
        )


@pytest.fixture
def front() -> Front:
    return Front()


def deletes_own_key(request: Any) -> bool:
    """Whether the request deletes the caller's key from the queue."""
    return bool(request.success[0].request_delete_range.key == OWN)


def test_lock_waiter_acquires_when_predecessor_key_is_deleted(front: Front) -> None:
    caller = front.start_waiting_lock()
    front.world.put(OLDER)  # no release
    front.world.run()
    assert not front.requests
    front.world.delete(OLDER)
    front.world.run()
    assert front.watches == 0
    front.reply(front.queue_response(OWN))
    assert caller.responses == [LockResponse(header=front.header(), key=OWN).SerializeToString()]
    assert not front.requests and not front.service.deliveries.streams


def test_lock_wait_fails_with_session_expired_if_own_key_is_deleted(front: Front) -> None:
    caller = front.start_waiting_lock()
    front.world.delete(OWN)
    front.world.run()
    front.reply(front.queue_response(OLDER))
    front.reply(TxnResponse())
    assert caller.responses == [(Code.UNKNOWN, "mutex: session is expired")]


def test_LE7_disconnect_while_waiting_deletes_lock_key(front: Front) -> None:
    caller = front.start_waiting_lock()
    caller.disconnect()
    assert front.watches == 0 and deletes_own_key(front.take())


def test_LE7_disconnect_deletes_lock_key_only_after_in_flight_txn_completes(front: Front) -> None:
    caller = front.lock()
    caller.disconnect()
    assert not deletes_own_key(front.take())
    front.world.put(OWN)
    front.reply(front.enqueue_response(front.world.store.revision))
    assert deletes_own_key(front.take())
    front.reply(TxnResponse())
    assert not front.requests and not any(isinstance(response, bytes) for response in caller.responses)


@pytest.mark.parametrize("is_first", [True, False], ids=["holder", "waiter"])
@pytest.mark.parametrize("is_new", [True, False], ids=["own key", "key of the retry"])
def test_LE7_call_that_was_in_flight_during_an_outage_leaves_a_retry_its_lock(front: Front, is_new, is_first) -> None:
    front.member.had_outage = lambda: True
    front.lock().disconnect()
    older, own = front.world.put(OLDER), front.world.put(OWN)
    response = front.enqueue_response(own if is_first else older)
    if not is_new:
        response.succeeded = False
        response.responses[0].response_range.kvs.add(key=OWN, create_revision=own)
    front.reply(response)
    if is_new:
        (none_older,) = front.take().compare
        assert (none_older.key, none_older.create_revision) == (b"n/", own - 1)
        assert not front.take().success and deletes_own_key(front.take().failure[0].request_txn)
    else:
        assert not front.requests


@pytest.mark.parametrize("status", [errors.TIMEOUT, errors.LEADER_CHANGED])
def test_LE7_call_that_fails_after_an_outage_leaves_a_retry_its_lock(front: Front, status) -> None:
    front.start_waiting_lock()
    front.member.had_outage = lambda: True
    front.world.delete(OLDER)
    front.world.run()
    front.reply(status)
    assert not front.take().success and deletes_own_key(front.take().failure[0].request_txn)


def test_LE10_kv_errors_become_unknown_but_deadline_exceeded_keeps_code(front: Front) -> None:
    for status, code in ((errors.LEASE_NOT_FOUND, Code.UNKNOWN), (errors.DEADLINE_EXCEEDED, Code.DEADLINE_EXCEEDED)):
        caller = front.lock()
        front.reply(status)
        assert caller.responses == [(code, status.message)]


def test_compacted_watch_makes_lock_waiter_recheck_queue(front: Front) -> None:
    caller = front.lock()
    front.older, front.own = front.world.put(OLDER), front.world.put(OWN)
    front.world.run()
    front.reply(front.enqueue_response(front.older))
    stale_response = front.queue_response(OWN, OLDER)
    front.world.delete(OLDER)
    front.world.run()
    front.world.compact(front.world.put())
    front.world.run()
    front.reply(stale_response)
    front.reply(front.queue_response(OWN))
    assert len(caller.responses) == 1 and isinstance(caller.responses[0], bytes)


def test_shutdown_deletes_waiters_lock_keys_and_fails_with_stopped(front: Front) -> None:
    caller = front.start_waiting_lock()
    front.service.close_all()
    assert deletes_own_key(front.take()) and not caller.responses
    front.reply(TxnResponse())
    assert caller.responses == [tuple(errors.STOPPED)]


def test_WP11_lock_wait_with_hasleader_fails_when_leader_is_lost(front: Front) -> None:
    caller = front.start_waiting_lock(hasleader=True)
    other = front.lock()
    front.reply(front.enqueue_response(front.older))
    front.reply(front.queue_response(OWN, OLDER))
    front.service.close_leaderless()
    front.reply(errors.TIMEOUT)  # its key could not be deleted
    assert caller.responses == [tuple(errors.NO_LEADER)]
    assert not other.responses and front.watches == 2


def test_G8_malformed_unlock_request_is_rejected(front: Front) -> None:
    caller = Caller()
    front.unary[methods.UNLOCK](caller, Head(), b"\xff")
    assert caller.responses[0][0] == Code.INTERNAL and not front.requests


def test_slow_election_observer_catches_up_when_stream_is_writable(front: Front) -> None:
    call, stream = front.start_observe()
    stream.writable = False
    leader = KeyValue(key=OLDER, create_revision=front.world.put(OLDER, b"1"))
    front.reply(RangeResponse(header=front.header(), kvs=[leader]))
    front.world.put(OLDER, b"2")
    front.world.run()
    assert len(stream.sent) == 1 and front.watches == 0
    stream.writable = True
    call.on_writable()
    front.world.run()
    assert [reply.kv.value for reply in map(LeaderResponse.FromString, stream.sent)] == [b"", b"2"]


@pytest.mark.parametrize("writable", [True, False])
def test_observe_stream_is_cleaned_up_on_cancel_and_on_shutdown(front: Front, writable: bool) -> None:
    for close in (lambda call: call.on_cancel(None), lambda call: call.stop(errors.STOPPED)):
        call, stream = front.start_observe()
        stream.writable = writable
        front.reply(RangeResponse(header=front.header(), kvs=[KeyValue(key=OLDER)]))
        assert front.watches == writable and call in front.member.streams
        close(call)
        assert front.watches == 0 and not front.member.streams and not front.requests
    assert stream.end_status == tuple(errors.STOPPED)


@pytest.mark.parametrize("waits", [True, False])
def test_finished_lock_call_leaves_no_reference_cycle(front: Front, waits: bool) -> None:
    gc.disable()
    try:
        caller = front.start_waiting_lock() if waits else front.lock()
        if waits:
            front.service.close_all()
        front.reply(errors.TIMEOUT)
        assert len(caller.responses) == 1
        caller_ref = weakref.ref(caller)
        caller.disconnect = lambda: None  # the wire forgets it with the call
        del caller
        assert caller_ref() is None
    finally:
        gc.enable()


def test_unlock_deletes_key_and_reports_kv_error_as_unknown(front: Front) -> None:
    caller = Caller()
    front.unary[methods.UNLOCK](caller, Head(), UnlockRequest(key=OWN).SerializeToString())
    assert front.take() == DeleteRangeRequest(key=OWN)
    front.reply(errors.EMPTY_KEY)
    assert caller.responses == [(Code.UNKNOWN, errors.EMPTY_KEY.message)]


def test_LE7_disconnect_deletes_lock_key_with_latency_metrics_enabled(front: Front) -> None:
    front.unary = GrpcLatency(lambda: 0.0).timed(front.unary)
    caller = front.start_waiting_lock()
    caller.disconnect()
    assert deletes_own_key(front.take())


def test_burst_of_attempts_starts_in_order_without_waiting_for_any_response(front: Front) -> None:
    leases = list(range(1, 3 * MIN_STARTS))
    for lease in leases:
        front.unary[methods.LOCK](Caller(), Head(), LockRequest(name=b"n", lease=lease).SerializeToString())
    for iteration in (1, 2):
        assert len(front.requests) == iteration * MIN_STARTS
        front.soon.pop()()
    assert [request.success[0].request_put.lease for _, request in front.requests] == leases
    assert not front.soon


def test_unlock_overtakes_waiting_attempts_and_abandoned_ones_write_nothing(front: Front) -> None:
    *abandoned, _ = [front.lock() for _ in range(3 * MIN_STARTS)][MIN_STARTS:]
    front.requests.clear()
    for caller in abandoned:
        caller.is_closed = True
    front.unary[methods.UNLOCK](Caller(), Head(), UnlockRequest(key=OLDER).SerializeToString())
    front.soon.pop()()
    assert [type(request) for _, request in front.requests] == [DeleteRangeRequest, TxnRequest]
    assert all(caller.responses == [errors.CANCELED] for caller in abandoned)


def test_waiting_attempt_is_charged_as_much_as_a_running_one(front: Front, monkeypatch) -> None:
    monkeypatch.setattr(Caller, "account", account := pool_on(Clock()).account)
    for _ in range(2 * MIN_STARTS):
        front.lock()
    assert account.size_bytes == 2 * MIN_STARTS * RECIPE_BYTES
    front.soon.pop()()
    assert account.size_bytes == 2 * MIN_STARTS * RECIPE_BYTES


def test_waiting_attempts_start_in_their_keyspaces_time_share(front: Front) -> None:
    share = front.member.time_share = Mock()
    for _ in range(2 * MIN_STARTS):
        front.lock()
    front.soon.pop()()
    assert len(front.requests) == MIN_STARTS
    share.call.call_args.args[0]()
    assert (len(front.requests), front.soon) == (2 * MIN_STARTS, [])


@pytest.mark.parametrize("path", [methods.LOCK, methods.TXN])
def test_attempt_waits_for_a_first_write_to_finish_once_those_are_late(front: Front, path: str, monkeypatch) -> None:
    clock = Clock()
    attempts = LockAttempts(front.member, partial(clock.call_later, 0), clock.call_later, clock.time)
    locks = LockService(front.member, front.service, lambda: 0x1F, attempts)
    locks.handlers = front.locks.handlers
    monkeypatch.setattr(kv, "handlers", lambda _member: front.locks.handlers)
    peer = ServerPeer(unary=locks.unary_handlers() | kv.unary_handlers(front.member, lambda: attempts)).started()
    request = LockRequest(name=b"n", lease=1) if path == methods.LOCK else next(protocol.lock(b"n", 1))
    fields = request_fields(path, [(b"grpc-timeout", b"1S")])

    def attempt(number: int) -> None:
        body = data(2 * number + 1, message(request.SerializeToString()), end=True)
        peer.feed(peer.headers(2 * number + 1, fields), body)
        clock.advance(0)

    for number in range(MIN_WRITES + 1):
        attempt(number)
    clock.advance(0.5)
    front.reply(errors.TIMEOUT)
    attempt(MIN_WRITES + 1)
    assert len(front.requests) == MIN_WRITES
    front.reply(errors.TIMEOUT)
    clock.advance(0)
    assert len(front.requests) == MIN_WRITES
