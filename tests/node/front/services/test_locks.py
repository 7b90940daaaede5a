"""Recipes carried out by a front: what it asks, what it waits for, and what is left when nobody waits any more."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable
from typing import Any

import pytest
from google.protobuf.message import Message

from kvorum import errors, methods
from kvorum.errors import Code
from kvorum.node.front.dispatch.calls import Sink
from kvorum.node.front.grpc_latency import GrpcLatency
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
from tests.fakes import Head, Stream
from tests.node.watch.assembly import World

OWN, OLDER = b"n/1f", b"n/a"


class Caller:
    """A unary call, and what it was answered with."""

    def __init__(self) -> None:
        self.gone: Callable[[], None] = lambda: None
        self.answers: list[Any] = []

    def on_abandon(self, _token: int, on_cancel: Callable[[], None]) -> None:
        self.gone = on_cancel

    def reply(self, _token: int, message: bytes) -> None:
        self.answers.append(message)

    def fail(self, _token: int, code: int, text: str) -> None:
        self.answers.append((code, text))


class Front:
    """The services on real watches. The requests for keys are answered by the test."""

    def __init__(self) -> None:
        self.world = World()
        front = self.world.fronts[0]
        self.service = front.service
        self.member = front.member
        self.locks = LockService(front.member, front.service, lambda: 0x1F)
        self.asked: list[tuple[Sink, int, Message]] = []
        for path, kind in (
            (methods.TXN, TxnRequest),
            (methods.RANGE, RangeRequest),
            (methods.DELETE_RANGE, DeleteRangeRequest),
        ):
            self.locks.handlers[path] = self._keeper(kind)
        self.unary = self.locks.unary_handlers()

    def _keeper(self, kind: Any) -> Any:
        return lambda sink, token, _caller, message: self.asked.append((sink, token, kind.FromString(message)))

    def take(self) -> Any:
        """The one request that is under way, left unanswered."""
        ((_, _, request),) = self.asked
        return request

    def answer(self, reply: Message | errors.Status) -> None:
        sink, token, _ = self.asked.pop(0)
        if isinstance(reply, errors.Status):
            sink.fail(token, *reply)
        else:
            sink.reply(token, reply.SerializeToString())
        self.world.run()

    def lock(self, *, hasleader: bool = False) -> Caller:
        """A Lock call that has sent its first request."""
        caller = Caller()
        head = Head({"hasleader": ("true",)} if hasleader else None)
        self.unary[methods.LOCK](caller, 1, head, LockRequest(name=b"n", lease=0x1F).SerializeToString())
        return caller

    def waiting(self, **options: bool) -> Caller:
        """A Lock call that waits for the older key."""
        caller = self.lock(**options)
        self.older = self.world.put(OLDER)
        self.own = self.world.put(OWN)
        self.answer(self.entered(self.older))
        self.answer(self.seen(OWN, OLDER))
        assert self.watches == 2 and not self.asked
        return caller

    def observing(self) -> tuple[ObserveStream, Stream]:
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

    def entered(self, oldest: int) -> TxnResponse:
        first = RangeResponse(kvs=[KeyValue(create_revision=oldest)])
        return TxnResponse(
            header=self.header(), succeeded=True, responses=[ResponseOp(), ResponseOp(response_range=first)]
        )

    def seen(self, *keys: bytes) -> TxnResponse:
        """The caller's own key and the one before it, as far as they are there."""
        created = {OWN: self.own, OLDER: self.older}
        found = [
            RangeResponse(kvs=[KeyValue(key=key, create_revision=created[key])] if key in keys else [])
            for key in (OWN, OLDER)
        ]
        return TxnResponse(header=self.header(), responses=[ResponseOp(response_range=one) for one in found])


@pytest.fixture
def front() -> Front:
    return Front()


def leaves(request: Any) -> bool:
    """Whether a request gives the caller's place back."""
    return bool(request.success[0].request_delete_range.key == OWN)


def test_a_release_wakes_the_caller(front: Front) -> None:
    caller = front.waiting()
    front.world.put(OLDER)  # no release
    front.world.run()
    assert not front.asked
    front.world.delete(OLDER)
    front.world.run()
    assert front.watches == 0
    front.answer(front.seen(OWN))
    assert caller.answers == [LockResponse(header=front.header(), key=OWN).SerializeToString()]
    assert not front.asked and not front.service.deliveries.streams


def test_a_lost_lease_ends_the_wait(front: Front) -> None:
    caller = front.waiting()
    front.world.delete(OWN)
    front.world.run()
    front.answer(front.seen(OLDER))
    front.answer(TxnResponse())
    assert caller.answers == [(Code.UNKNOWN, "mutex: session is expired")]


def test_LE7_a_caller_that_goes_while_it_waits_leaves_its_place(front: Front) -> None:
    caller = front.waiting()
    caller.gone()
    assert front.watches == 0 and leaves(front.take())


def test_LE7_a_request_under_way_is_awaited_before_its_key_goes(front: Front) -> None:
    caller = front.lock()
    caller.gone()
    assert not leaves(front.take())
    front.world.put(OWN)
    front.answer(front.entered(front.world.store.revision))
    assert leaves(front.take())
    front.answer(TxnResponse())
    assert not front.asked and not any(isinstance(answer, bytes) for answer in caller.answers)


def test_LE10_errors_of_keys_lose_their_code_and_ends_of_calls_keep_it(front: Front) -> None:
    for status, code in ((errors.LEASE_NOT_FOUND, Code.UNKNOWN), (errors.DEADLINE_EXCEEDED, Code.DEADLINE_EXCEEDED)):
        caller = front.lock()
        front.answer(status)
        assert caller.answers == [(code, status.message)]


def test_a_compaction_under_the_watch_makes_the_caller_look_again(front: Front) -> None:
    caller = front.lock()
    front.older, front.own = front.world.put(OLDER), front.world.put(OWN)
    front.world.run()
    front.answer(front.entered(front.older))
    look = front.seen(OWN, OLDER)
    front.world.delete(OLDER)
    front.world.run()
    front.world.compact(front.world.put())
    front.world.run()
    front.answer(look)
    front.answer(front.seen(OWN))
    assert len(caller.answers) == 1 and isinstance(caller.answers[0], bytes)


def test_a_stopping_member_ends_the_waits_and_gives_the_places_back(front: Front) -> None:
    caller = front.waiting()
    front.service.close_all()
    assert leaves(front.take()) and not caller.answers
    front.answer(TxnResponse())
    assert caller.answers == [tuple(errors.STOPPED)]


def test_WP11_a_wait_that_wants_a_leader_ends_without_one(front: Front) -> None:
    caller = front.waiting(hasleader=True)
    other = front.lock()
    front.answer(front.entered(front.older))
    front.answer(front.seen(OWN, OLDER))
    front.service.close_leaderless()
    front.answer(errors.TIMEOUT)  # its place could not be given back
    assert caller.answers == [tuple(errors.NO_LEADER)]
    assert not other.answers and front.watches == 2


def test_G8_what_is_no_protobuf_is_refused(front: Front) -> None:
    caller = Caller()
    front.unary[methods.UNLOCK](caller, 1, Head(), b"\xff")
    assert caller.answers[0][0] == Code.INTERNAL and not front.asked


def test_an_observer_that_reads_slowly_is_told_when_it_takes_something_again(front: Front) -> None:
    call, stream = front.observing()
    stream.writable = False
    leader = KeyValue(key=OLDER, create_revision=front.world.put(OLDER, b"1"))
    front.answer(RangeResponse(header=front.header(), kvs=[leader]))
    front.world.put(OLDER, b"2")
    front.world.run()
    assert len(stream.sent) == 1 and front.watches == 0
    stream.writable = True
    call.on_writable()
    front.world.run()
    assert [reply.kv.value for reply in map(LeaderResponse.FromString, stream.sent)] == [b"", b"2"]


@pytest.mark.parametrize("writable", [True, False])
def test_an_observation_ends_with_its_client_and_with_the_member(front: Front, writable: bool) -> None:
    for ends in (lambda call: call.on_cancel(None), lambda call: call.stop(errors.STOPPED)):
        call, stream = front.observing()
        stream.writable = writable
        front.answer(RangeResponse(header=front.header(), kvs=[KeyValue(key=OLDER)]))
        assert front.watches == writable and call in front.member.streams
        ends(call)
        assert front.watches == 0 and not front.member.streams and not front.asked
    assert stream.ended == tuple(errors.STOPPED)


@pytest.mark.parametrize("waits", [True, False])
def test_nothing_is_left_for_the_collector_of_cycles(front: Front, waits: bool) -> None:
    """It is off in a member's processes."""
    gc.disable()
    try:
        caller = front.waiting() if waits else front.lock()
        if waits:
            front.service.close_all()
        front.answer(errors.TIMEOUT)
        assert len(caller.answers) == 1
        ended = weakref.ref(caller)
        caller.gone = lambda: None  # the wire forgets it with the call
        del caller
        assert ended() is None
    finally:
        gc.enable()


def test_unlock_tells_the_revision_of_the_delete(front: Front) -> None:
    caller = Caller()
    front.unary[methods.UNLOCK](caller, 1, Head(), UnlockRequest(key=OWN).SerializeToString())
    assert front.take() == DeleteRangeRequest(key=OWN)
    front.answer(errors.EMPTY_KEY)
    assert caller.answers == [(Code.UNKNOWN, errors.EMPTY_KEY.message)]


def test_LE7_holds_while_the_times_of_calls_are_taken(front: Front) -> None:
    front.unary = GrpcLatency(lambda: 0.0).timed(front.unary)
    caller = front.waiting()
    caller.gone()
    assert leaves(front.take())
