"""The front's gRPC services: validation, values that the front chooses, and the order of keep-alives."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.base.protocol.relayed_renewals import MAX_TOKEN_BYTES, PER_RENEWAL_TOKEN, encode_error, with_number
from kvorum.base.wire.routes import CancelReason
from kvorum.errors import Code
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.member import (
    KEEP_ALIVE,
    MAX_CLIENT_VERSIONS,
    RECEIVE,
    SEND,
    WATCH,
    Caller,
    Limits,
    Member,
    UnaryHandler,
)
from kvorum.node.front.services import health, kv, lease, maintenance
from kvorum.node.front.services.lease import MAX_PENDING_KEEP_ALIVES, KeepAliveStream
from kvorum.node.front.services.lock_attempts import LockAttempts
from kvorum.node.links.requests import DEFERRABLE, LINEARIZABLE, READ, RECORD, STREAM_CREDIT, Op, iter_batches
from kvorum.node.links.state import StateQueries
from kvorum.pb.health_pb2 import HealthCheckRequest
from kvorum.pb.relay_pb2 import RelayedRenewalRequest
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseTimeToLiveRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from tests.fakes import Clock, Head, Responses, Stream, pool_on
from tests.node.front.calls import make_calls
from tests.node.front.services.harness import CLUSTER, MEMBER


class Front:
    def __init__(self) -> None:
        self.sent: list[bytes] = []
        calls = self.calls = make_calls(member=MEMBER, send=lambda _process, _kind, payload: self.sent.append(payload))
        self.member = Member(
            MEMBER, CLUSTER, Limits(1_572_864, 128, 2, 7.0), KeyspaceCalls(calls), term=2, leader=MEMBER
        )
        self.sink = Responses()
        self.health = health.Health()
        states = StateQueries(lambda *_: None, lambda *_: None)
        self.unary: dict[str, UnaryHandler] = {
            **kv.unary_handlers(self.member, lambda: LockAttempts(self.member, Mock(), Mock(), float)),
            **lease.unary_handlers(self.member, iter((0, 0, 77)).__next__),
            **maintenance.unary_handlers(self.member, states),
            **health.unary_handlers(self.health),
        }

    def call(self, path: str, message: bytes, head: Head | None = None) -> list[tuple[object, ...]]:
        self.unary[path](self.sink(5), head or Head(), message)
        results = self.sink.take()
        assert all(token == 5 for token, *_ in results)
        return [tuple(response) for _, *response in results]

    def last(self) -> tuple[int, bytes]:
        """Op and body of the one request that was sent last."""
        payload = self.sent[-1]
        (batch,) = iter_batches(payload)
        length, op, _, _ = RECORD.unpack_from(payload, batch.records_at)
        body_at = batch.records_at + RECORD.size
        return op, payload[body_at : body_at + length]


def test_g8_malformed_protobuf_is_rejected_in_front() -> None:
    front = Front()
    for name in ("KV/Put", "KV/DeleteRange", "KV/Txn", "KV/Compact", "Lease/LeaseGrant", "Maintenance/Alarm"):
        ((code, text),) = front.call(f"/etcdserverpb.{name}", b"\xff\xff")
        assert code == Code.INTERNAL and str(text).startswith("grpc: error unmarshalling request: ")
    assert front.sent == []


@pytest.mark.parametrize(("size", "passes"), [(1_572_834, True), (1_572_837, True), (1_572_838, False)])
def test_p3_request_size_limit_counts_log_entry_overhead(size: int, passes: bool) -> None:
    front = Front()
    body = PutRequest(key=b"key", value=bytes(size)).SerializeToString()
    results = front.call("/etcdserverpb.KV/Put", body)
    assert results == ([] if passes else [tuple(errors.REQUEST_TOO_LARGE)])
    assert len(front.sent) == passes


def test_request_is_proposed_with_original_bytes_including_unknown_fields() -> None:
    front = Front()
    body = CompactionRequest(revision=7).SerializeToString() + b"\xf8\x07\x01"  # with a field of a later version
    assert front.call("/etcdserverpb.KV/Compact", body) == []
    assert front.last() == (Op.COMPACT, body)


def test_g5_non_utf8_client_api_version_is_rejected() -> None:
    front = Front()
    body = PutRequest(key=b"k").SerializeToString()
    rejected = front.call("/etcdserverpb.KV/Put", body, Head({"client-api-version": ("\udcff",)}))
    assert rejected == [tuple(errors.INVALID_CLIENT_API_VERSION)]
    front.call("/etcdserverpb.KV/Put", body, Head({"client-api-version": ("3.5.1",)}))
    front.call("/etcdserverpb.KV/Put", body)
    assert front.member.requests_by_version == {("3.5.1", "unary"): 1, ("unknown", "unary"): 1}


def test_client_api_version_label_cardinality_is_bounded() -> None:
    front = Front()
    body = PutRequest(key=b"k").SerializeToString()
    for number in range(MAX_CLIENT_VERSIONS + 50):
        front.call("/etcdserverpb.KV/Put", body, Head({"client-api-version": (str(number),)}))
    counts = front.member.requests_by_version
    assert len(counts) == MAX_CLIENT_VERSIONS + 1
    assert counts["other", "unary"] == 50


@pytest.mark.parametrize(("value", "rejected"), [("true", True), ("True", False), ("1", False)])
def test_wp10_wp13_only_hasleader_true_fails_call_without_leader(value: str, rejected: bool) -> None:
    front = Front()
    front.member.leader = 0
    results = front.call(
        "/etcdserverpb.KV/Put", PutRequest(key=b"k").SerializeToString(), Head({"hasleader": (value,)})
    )
    assert results == ([tuple(errors.NO_LEADER)] if rejected else [])


@pytest.mark.parametrize(
    ("requested", "granted"), [(0, 2), (-5, 2), (1, 2), (2, 2), (60, 60), (9_000_000_000, 9_000_000_000)]
)
def test_l1_l3_front_assigns_lease_id_and_enforces_minimum_ttl(requested: int, granted: int) -> None:
    front = Front()
    front.call("/etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest(TTL=requested).SerializeToString())
    op, body = front.last()
    assert op == Op.LEASE_GRANT
    assert LeaseGrantRequest.FromString(body) == LeaseGrantRequest(ID=77, TTL=granted)


def test_l2_ttl_above_maximum_is_rejected() -> None:
    front = Front()
    results = front.call("/etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest(TTL=9_000_000_001).SerializeToString())
    assert results == [tuple(errors.LEASE_TTL_TOO_LARGE)]


def keep_alive(front: Front) -> tuple[KeepAliveStream, Stream]:
    stream = Stream()
    return KeepAliveStream(front.member, stream), stream


PING = LeaseKeepAliveRequest(ID=7).SerializeToString()


@pytest.mark.parametrize(
    ("streams", "previous_id", "period_s", "is_held"),
    [
        (lease.MIN_HOLD_STREAMS, 7, 10.0, True),
        (lease.MIN_HOLD_STREAMS - 1, 7, 10.0, False),
        (lease.MIN_HOLD_STREAMS, 8, 10.0, False),
        (lease.MIN_HOLD_STREAMS, 7, 0.5, False),
        (lease.MIN_HOLD_STREAMS, 7, 16.0, False),
    ],
    ids=["fleet", "few streams", "another lease", "not periodic", "under half the TTL left"],
)
def test_periodic_renewals_of_a_fleet_are_held_and_sent_together(streams, previous_id, period_s, is_held):
    front, clock, queried = Front(), Clock(100.0), []
    front.member.calls.now = clock.time
    front.member.calls.query_leader = lambda renewal, *_: queried.append(renewal._stream)
    front.member.hold_renewal = lease.RenewalBatch(clock.call_later).add
    handlers = [keep_alive(front)[0] for _ in range(streams)]
    for handler in handlers:
        handler.on_message(LeaseKeepAliveRequest(ID=previous_id).SerializeToString())
        handler.on_renewed(0, LeaseKeepAliveResponse(ID=previous_id, TTL=30).SerializeToString())
    assert queried == handlers
    clock.advance(period_s)
    for handler in handlers:
        handler.on_message(PING)
    assert queried == handlers * (1 if is_held else 2)
    clock.advance(lease.HOLD_S)
    assert queried == handlers * 2


def test_relayed_renewal_with_oversized_token_fails_without_a_lookup() -> None:
    front, lookups = Front(), []
    front.member.calls.auth_enabled = True
    front.member.tokens.resolve = lambda token, _on_done, _is_release: lookups.append(len(token))
    handler, stream = keep_alive(front)
    handler.caller = Caller(token=PER_RENEWAL_TOKEN)
    for size_bytes in (MAX_TOKEN_BYTES + 1, MAX_TOKEN_BYTES):
        handler.on_message(RelayedRenewalRequest(ID=7, token=b"t" * size_bytes).SerializeToString())
    assert (stream.sent, lookups) == ([encode_error(7, *errors.INVALID_AUTH_TOKEN)], [MAX_TOKEN_BYTES])


def test_numbered_renewals_get_their_responses_in_any_order() -> None:
    front, renewals = Front(), []
    front.member.calls.query_leader = lambda call, *_: renewals.append(call)
    handler, stream = keep_alive(front)
    for number in (5, 6):
        handler.on_message(RelayedRenewalRequest(ID=7, number=number).SerializeToString())
    handler.on_half_close()
    renewals[1].reply(PING)
    assert stream.sent == [with_number(PING, 6)] and handler in front.member.streams
    renewals[0].reply(PING)
    assert stream.sent == [with_number(PING, 6), with_number(PING, 5)] and handler not in front.member.streams


@pytest.mark.parametrize("is_overtaken", [True, False])
def test_timeout_of_a_numbered_renewal_closes_the_stream_unless_a_later_one_succeeded(is_overtaken: bool) -> None:
    front, renewals = Front(), []
    front.member.calls.query_leader = lambda call, *_: renewals.append(call)
    handler, stream = keep_alive(front)
    for number in (1, 2, 3):
        handler.on_message(RelayedRenewalRequest(ID=10 + number, number=number).SerializeToString())
    renewals[2 if is_overtaken else 0].reply(PING)
    renewals[1].fail(*errors.TIMEOUT)
    assert (handler in front.member.streams) == is_overtaken
    assert stream.sent[1:] == [with_number(encode_error(12, *errors.TIMEOUT), 2)] * is_overtaken


FIRST, SECOND, THIRD, ANSWER, LATE = (LeaseKeepAliveResponse(ID=n).SerializeToString() for n in range(1, 6))


def test_l7_l9_keep_alive_responses_keep_request_order() -> None:
    handler, stream = keep_alive(Front())
    for _ in range(3):
        handler.on_message(PING)
    handler.on_renewed(2, THIRD)
    handler.on_renewed(1, SECOND)
    assert stream.sent == []
    handler.on_renewed(0, FIRST)
    assert stream.sent == [FIRST, SECOND, THIRD]


@pytest.mark.parametrize(
    ("reason", "direction"),
    [
        (CancelReason.BAD_MESSAGE, RECEIVE),
        (CancelReason.OVERFLOW, SEND),
        (CancelReason.RESET, None),
        (CancelReason.LOST, None),
        (CancelReason.DEADLINE, None),
    ],
)
def test_stream_failures_are_counted_but_client_cancellations_are_not(
    reason: CancelReason, direction: str | None
) -> None:
    front = Front()
    handler, _ = keep_alive(front)
    handler.on_cancel(reason)
    front.member.count_stream_failure(WATCH, reason)
    assert {labels for labels, count in front.member.stream_failures.items() if count} == (
        {(KEEP_ALIVE, direction), (WATCH, direction)} if direction else set()
    )


def test_g8_malformed_keep_alive_closes_stream() -> None:
    front = Front()
    handler, stream = keep_alive(front)
    handler.on_message(b"\xff\xff")
    assert stream.end_status is not None and stream.end_status[0] == Code.INTERNAL
    assert front.member.stream_failures[KEEP_ALIVE, RECEIVE] == 1


def test_l10_half_closed_keep_alive_stream_closes_ok_after_last_response() -> None:
    handler, stream = keep_alive(Front())
    handler.on_message(PING)
    handler.on_half_close()
    assert not stream.end_status
    handler.on_renewed(0, ANSWER)
    assert stream.sent == [ANSWER]
    assert stream.end_status == (0, "")


def test_keep_alive_stream_pauses_reading_at_pending_limit() -> None:
    handler, stream = keep_alive(Front())
    for _ in range(MAX_PENDING_KEEP_ALIVES):
        handler.on_message(PING)
    assert not stream.reading
    handler.on_renewed(0, ANSWER)
    assert stream.reading


def test_keep_alive_responses_are_held_until_stream_is_writable() -> None:
    handler, stream = keep_alive(Front())
    stream.writable = False
    handler.on_message(PING)
    handler.on_renewed(0, ANSWER)
    assert stream.sent == []
    stream.writable = True
    handler.on_writable()
    assert stream.sent == [ANSWER]


class LeaderLost:
    """A front, and the metadata of streams that set `hasleader`."""

    def __init__(self, hasleader: str = "true") -> None:
        self.front = Front()
        self.head = Head({"hasleader": (hasleader,)})

    def end_leaderless(self) -> None:
        for open_stream in list(self.front.member.leader_streams):
            open_stream.stop(errors.NO_LEADER)


def test_wp11_hasleader_streams_close_when_leader_is_lost() -> None:
    world = LeaderLost()
    alive, ranged, health_watch = Stream(), Stream(), Stream()
    handler = lease.KeepAliveStream.opener(world.front.member)(alive, world.head)
    kv.RangeStreamCall.opener(world.front.member)(ranged, world.head)
    health.HealthWatch.opener(world.front.member, world.front.health)(health_watch, world.head)
    world.end_leaderless()
    assert alive.end_status == ranged.end_status == health_watch.end_status == tuple(errors.NO_LEADER)
    assert world.front.member.leader_streams == world.front.member.streams == {}
    handler.on_message(PING)
    handler.on_renewed(0, LATE)
    assert alive.sent == []


@pytest.mark.parametrize("hasleader", ["false", "True", ""])
def test_wp12_wp13_streams_without_hasleader_true_survive_leader_loss(hasleader: str) -> None:
    world = LeaderLost(hasleader)
    stream = Stream()
    lease.KeepAliveStream.opener(world.front.member)(stream, world.head)
    world.end_leaderless()
    assert stream.end_status is None


def test_closed_streams_are_unregistered() -> None:
    world = LeaderLost()
    member = world.front.member
    half_closed, cancelled, ranged, ranged_cancelled = Stream(), Stream(), Stream(), Stream()
    lease.KeepAliveStream.opener(member)(half_closed, world.head).on_half_close()
    lease.KeepAliveStream.opener(member)(cancelled, world.head).on_cancel(None)
    kv.RangeStreamCall.opener(member)(ranged, world.head).on_half_close()
    kv.RangeStreamCall.opener(member)(ranged_cancelled, world.head).on_cancel(None)
    assert member.leader_streams == member.streams == {}


def test_wp10_hasleader_stream_is_rejected_without_leader() -> None:
    world = LeaderLost()
    world.front.member.leader = 0
    streams = [Stream(), Stream()]
    lease.KeepAliveStream.opener(world.front.member)(streams[0], world.head)
    ranged = kv.RangeStreamCall.opener(world.front.member)(streams[1], world.head)
    assert [stream.end_status for stream in streams] == [tuple(errors.NO_LEADER)] * 2
    ranged.on_message(RangeRequest(key=b"k").SerializeToString())
    ranged.on_half_close()
    assert world.front.sent == [] and world.front.member.leader_streams == {}


# learners

SERIALIZABLE = RangeRequest(key=b"k", serializable=True).SerializeToString()
READ_ONLY = TxnRequest(success=[RequestOp(request_range=RangeRequest(key=b"k", serializable=True))]).SerializeToString()


def test_m25_m26_learner_serves_only_serializable_range_status_and_health() -> None:
    front = Front()
    front.member.is_learner = True
    front.member.leader = 0
    rejected = [tuple(errors.NOT_SUPPORTED_FOR_LEARNER)]
    for path in front.unary:
        if path in ("/etcdserverpb.Maintenance/Status", methods.HEALTH_CHECK):
            continue
        assert front.call(path, b"", Head({"hasleader": ("true",)})) == rejected, f"P1: {path}"
    assert front.call("/etcdserverpb.KV/Txn", READ_ONLY) == rejected
    assert front.sent == []
    assert front.call("/etcdserverpb.KV/Range", SERIALIZABLE) == []
    assert len(front.sent) == 1
    assert front.call("/etcdserverpb.KV/Range", b"\xff") == [], "apply reports the parse error"
    assert front.call("/etcdserverpb.Maintenance/Status", b"") == []
    ((body,),) = front.call(methods.HEALTH_CHECK, b"")
    assert body == health.SERVING


def test_MA19_health_check_and_watch_reflect_serving_changes() -> None:
    front = Front()
    stream, other = Stream(), Stream()
    watching = health.HealthWatch.opener(front.member, front.health)(stream, Head())
    watching.on_message(b"")
    health.HealthWatch.opener(front.member, front.health)(other, Head()).on_message(
        HealthCheckRequest(service="x").SerializeToString()
    )
    for serves in (False, False, True):
        front.health.set_serving(serves)
    assert stream.sent == [health.SERVING, health.NOT_SERVING, health.SERVING]
    assert other.sent == [health.SERVICE_UNKNOWN]
    front.health.set_serving(False)
    assert front.call(methods.HEALTH_CHECK, b"") == [(health.NOT_SERVING,)]
    watching.on_cancel(None)
    front.health.set_serving(True)
    assert len(stream.sent) == 4


def test_m26_learner_rejects_streams() -> None:
    front = Front()
    front.member.is_learner = True
    streams = [Stream(), Stream(), Stream()]
    lease.KeepAliveStream.opener(front.member)(streams[0], Head())
    kv.RangeStreamCall.opener(front.member)(streams[1], Head())
    handler = health.HealthWatch.opener(front.member, front.health)(streams[2], Head())
    handler.on_message(b"")
    handler.on_half_close()
    assert [stream.end_status for stream in streams] == [tuple(errors.NOT_SUPPORTED_FOR_LEARNER)] * 3
    assert front.member.streams == {} and streams[2].sent == []


# which reads are linearizable


def range_op(*, serializable: bool) -> RequestOp:
    return RequestOp(request_range=RangeRequest(key=b"k", serializable=serializable))


@pytest.mark.parametrize(
    ("serializable", "flags"), [((True, True), 0), ((True, False), LINEARIZABLE), ((False,), LINEARIZABLE), ((), 0)]
)
def test_t29_read_only_txn_is_linearizable_unless_all_ranges_are_serializable(
    serializable: tuple[bool, ...], flags: int
) -> None:
    front = Front()
    request = TxnRequest(failure=[range_op(serializable=flag) for flag in serializable])
    assert front.call("/etcdserverpb.KV/Txn", request.SerializeToString()) == []
    assert READ.unpack_from(front.sent[-1])[1:3] == (Op.TXN_READ, flags | DEFERRABLE)


@pytest.mark.parametrize("serializable", [True, False])
def test_range_stream_is_flagged_linearizable_unless_serializable(serializable: bool) -> None:
    front = Front()
    call = kv.RangeStreamCall.opener(front.member)(Stream(), Head())
    call.on_message(RangeRequest(key=b"k", serializable=serializable).SerializeToString())
    assert READ.unpack_from(front.sent[-1])[1:3] == (
        Op.RANGE_STREAM,
        DEFERRABLE | (0 if serializable else LINEARIZABLE),
    )


def test_range_stream_cancelled_before_its_first_chunk_is_cancelled_in_apply() -> None:
    front = Front()
    call = kv.RangeStreamCall.opener(front.member)(Stream(), Head())
    call.on_message(RangeRequest(key=b"k").SerializeToString())
    sequence = READ.unpack_from(front.sent[-1])[4]
    call.on_cancel(None)
    assert front.sent[-1].endswith(STREAM_CREDIT.pack(sequence, False))


def test_range_stream_gets_credit_only_while_the_pool_has_capacity() -> None:
    clock, front, stream = Clock(), Front(), Stream()
    pool = pool_on(clock)
    front.member.calls.output, stream.account, stream.writable = pool.output, pool.ledger.new_account(), True
    call = kv.RangeStreamCall.opener(front.member)(stream, Head())
    call.on_message(RangeRequest(key=b"k").SerializeToString())
    credits = []
    front.member.calls.credit_stream = lambda _sequence, keep_going: credits.append(keep_going)
    call.partial_reply(b"first")
    pool.output.charge(stream.account, pool.ledger.max_bytes)  # until the next sweep
    call.partial_reply(b"second")
    assert credits == [True]
    clock.advance(1)
    assert credits == [True, True]


def test_unknown_fields_are_stripped_from_time_to_live_request() -> None:
    front = Front()
    front.calls.leader_reads.on_leader(MEMBER)
    request = LeaseTimeToLiveRequest(ID=-1, keys=True).SerializeToString()
    assert front.call("/etcdserverpb.Lease/LeaseTimeToLive", request + b"\xfa\x0a\x7f" + bytes(127)) == []
    assert front.sent[-1][READ.size :] == request
    assert READ.unpack_from(front.sent[-1])[1:3] == (Op.LEASE_TIME_TO_LIVE, LINEARIZABLE)


def test_p16_shutdown_closes_each_stream_once() -> None:
    front = Front()
    handler, stream = keep_alive(front)
    watching = Stream()
    health.HealthWatch(front.member, watching, front.health)
    for open_stream in list(front.member.streams):
        open_stream.stop(errors.STOPPED)
    assert stream.end_status == watching.end_status == tuple(errors.STOPPED)
    handler.on_message(PING)
    handler.on_renewed(0, LATE)
    assert stream.sent == []
    assert front.member.streams == {}


def test_m26_joining_learner_rejects_streams_as_temporary() -> None:
    front = Front()
    front.member.is_learner = front.member.is_joining = True
    stream = Stream()
    lease.KeepAliveStream.opener(front.member)(stream, Head())
    code, text = stream.end_status
    assert code == errors.Code.UNAVAILABLE and text.startswith(errors.MEMBER_WAITING)
