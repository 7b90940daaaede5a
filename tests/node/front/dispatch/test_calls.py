"""A front's pending calls."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from random import Random

import pytest

from kvorum import errors
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.http2 import frames
from kvorum.errors import Code, Status
from kvorum.node.front.dispatch import proposals as module
from kvorum.node.front.dispatch.batching import MIN_PIPELINED_READS
from kvorum.node.front.dispatch.calls import PendingCalls
from kvorum.node.front.dispatch.proposals import BATCH_BYTES, MAX_CHANGES
from kvorum.node.links.frames import HEADER_BYTES, Kind, Process, pack_frame
from kvorum.node.links.requests import (
    ACCESS,
    ACCESS_SEQUENCE,
    DEFERRABLE,
    DEFERRED,
    FIRST_CHANGE_SEQUENCE,
    FIRST_READ_SEQUENCE,
    LINEARIZABLE,
    MORE,
    NEVER_PROPOSED,
    PIECE,
    PROBE,
    READ,
    RECORD,
    REPLY,
    SHARED_BODY,
    SHARED_ID,
    SHARED_REPLY,
    STREAM_CREDIT,
    V2_EVENTS_SEQUENCE,
    Op,
    iter_batches,
    pack_batch,
    pack_record,
)
from kvorum.node.links.shared_indexes import SharedIndexes
from tests.fakes import Responses
from tests.kvorum.base.wire.peer import ServerPeer, message, request_fields
from tests.kvorum.base.wire.peer import body as body_of
from tests.node.front.calls import make_calls

ORIGIN = Process.FRONT + 3
MEMBER, INCARNATION = 0x8E9E05C52164694D, 77


class Harness:
    def __init__(
        self, timeout_s: float = 7.0, late: Callable[[float], Status] = lambda _sent_at: errors.TIMEOUT
    ) -> None:
        self.sent: list[tuple[int, int, bytes]] = []
        self.soon: list[Callable[[], None]] = []
        self.time = 0.0
        self.sink = Responses()
        self.indexes = SharedIndexes()
        self.calls = make_calls(
            indexes=self.indexes,
            origin=ORIGIN,
            member=MEMBER,
            incarnation=INCARNATION,
            send=lambda process, kind, payload: self.sent.append((process, kind, payload)),
            call_soon=lambda callback: self.soon.append(callback),
            call_later=lambda _delay_s, callback: self.soon.append(callback),
            now=lambda: self.time,
            timeout_s=timeout_s,
            timeout_error=late,
        )

    def make_busy(self) -> None:
        """Leaves one call pending for ever, so that later calls are batched until the end of the iteration."""
        self.calls.reads.read(Responses()(0), Op.RANGE, b"")
        self.sent.clear()

    def run_once(self) -> None:
        soon, self.soon = self.soon, []
        for callback in soon:
            callback()

    def reply(self, *replies: tuple[int, int, bytes]) -> None:
        body = b"".join(REPLY.pack(sequence, len(text), code) + text for sequence, code, text in replies)
        self.calls.on_replies(pack_frame(Process.APPLY, Kind.REPLIES, 0, body))


def proposal_bytes(calls: PendingCalls) -> int:
    return calls.proposals._sent_bytes + calls.proposals._size_bytes


def test_proposals_of_one_iteration_form_one_batch_with_first_sequence() -> None:
    h = Harness()
    h.make_busy()
    for iteration, bodies in enumerate([[b"a", b"bb"], [b"ccc"]]):
        for body in bodies:
            h.calls.proposals.propose(h.sink(iteration), Op.PUT, body)
        assert len(h.soon) == 1
        h.run_once()
    assert [(process, kind) for process, kind, _ in h.sent] == [(Process.RAFT, Kind.PROPOSALS)] * 2
    (first,), (second,) = [list(iter_batches(payload)) for _, _, payload in h.sent]
    assert first[:5] == (ORIGIN, 2, MEMBER, INCARNATION, 1)
    assert second[:5] == (ORIGIN, 1, MEMBER, INCARNATION, 3)
    payload = h.sent[0][2]
    assert payload[first.records_at : first.end] == (
        RECORD.pack(1, Op.PUT, 0, 0) + b"a" + RECORD.pack(2, Op.PUT, 0, 0) + b"bb"
    )


def test_call_on_idle_front_is_sent_immediately() -> None:
    h = Harness()
    h.calls.proposals.propose(h.sink(1), Op.PUT, b"alone")
    assert len(h.sent) == 1
    h.calls.proposals.propose(h.sink(2), Op.PUT, b"one of two")
    assert len(h.sent) == 1
    h.run_once()
    assert len(h.sent) == 2


def test_batcher_awaits_clients_only_after_whole_batch_is_replied() -> None:
    h = Harness()
    for token in range(3):
        h.calls.reads.read(h.sink(token), Op.RANGE, b"")
    h.run_once()
    for token in (3, 4):
        h.calls.reads.read(h.sink(token), Op.RANGE, b"")
    batcher = h.calls.reads.batcher
    h.reply(*[(FIRST_READ_SEQUENCE + number, 0, b"") for number in (0, 1)])
    assert batcher.target_size == MIN_PIPELINED_READS
    h.reply((FIRST_READ_SEQUENCE + 2, 0, b""))
    assert batcher.target_size == 2 + 2


def pieces(sequence: int, *parts: bytes) -> list[bytes]:
    """The frames that apply makes of a reply that is large."""
    size = sum(map(len, parts))
    at = [sum(map(len, parts[:number])) for number in range(len(parts))]
    return [
        pack_frame(Process.APPLY, Kind.PIECES, 0, PIECE.pack(sequence, size, start, False) + piece)
        for start, piece in zip(at, parts, strict=True)
    ]


def test_large_reply_is_reassembled_for_non_streaming_sink() -> None:
    h = Harness()
    h.calls.reads.read(h.sink(5), Op.RANGE, b"r")
    h.calls.reads.read(h.sink(6), Op.RANGE, b"r")
    for frame in pieces(FIRST_READ_SEQUENCE, b"one ", b"two ", b"three"):
        assert h.sink.responses == []
        h.calls.on_piece(frame)
    assert h.sink.responses == [(5, b"one two three")]
    assert len(h.calls.table) == 1


def test_shared_replies_are_joined_with_their_own_headers() -> None:
    h = Harness()
    for token in (5, 6):
        h.calls.reads.read(h.sink(token), Op.RANGE, b"r", DEFERRABLE)
    h.reply((9, SHARED_BODY, b"body"), (FIRST_READ_SEQUENCE, SHARED_REPLY, SHARED_ID.pack(9) + b"first "))
    h.reply((FIRST_READ_SEQUENCE + 1, SHARED_REPLY, SHARED_ID.pack(9) + b"second "), (9, SHARED_BODY, b""))
    assert h.sink.responses == [(5, b"first body"), (6, b"second body")]
    assert (len(h.calls.table), h.calls._large._shared_bodies) == (0, {})


def test_large_reply_is_streamed_to_grpc_connection_piece_by_piece() -> None:
    h = Harness()

    def serve(call, _head: object, message: bytes) -> None:
        h.calls.reads.read(call, Op.RANGE, message)

    peer = ServerPeer(unary={"/t.S/Echo": serve}).started()
    peer.feed(peer.request(1), peer.request(3))
    first, second = pieces(FIRST_READ_SEQUENCE, b"one ", b"two")
    h.calls.on_piece(first)
    first_frames = peer.drain()
    assert [frame.kind for frame in first_frames] == [frames.HEADERS, frames.DATA, frames.DATA]
    assert first_frames[1].payload + first_frames[2].payload == b"\0\0\0\0\7one "
    h.reply((FIRST_READ_SEQUENCE + 1, 0, b"small"))
    assert [frame.stream_id for frame in peer.drain()] == [3, 3, 3]
    h.calls.on_piece(second)
    rest, trailers = peer.drain()
    assert rest.payload == b"two"
    assert peer.status(trailers) == (0, "")
    assert len(h.calls.table) == 0


def test_large_reply_is_reassembled_for_gzip_client() -> None:
    h = Harness()

    def serve(call, _head: object, message: bytes) -> None:
        h.calls.reads.read(call, Op.RANGE, message)

    peer = ServerPeer(unary={"/t.S/Echo": serve}).started()
    peer.feed(peer.headers(1, request_fields(extra=[(b"grpc-encoding", b"gzip")])), body_of(1, message(b"")))
    for frame in pieces(FIRST_READ_SEQUENCE, b"one ", b"two"):
        h.calls.on_piece(frame)
    response = peer.drain()
    assert codec.gunzip(response[1].payload[5:], 100) == b"one two"


def test_reads_and_proposals_use_separate_sequence_ranges() -> None:
    h = Harness()
    h.calls.reads.read(h.sink(1), Op.RANGE, b"r")
    h.calls.proposals.propose(h.sink(2), Op.PUT, b"p")
    h.run_once()
    assert h.sent[0] == (
        Process.APPLY,
        Kind.READS,
        READ.pack(1, Op.RANGE, 0, 0, FIRST_READ_SEQUENCE) + b"r",
    )
    h.reply((FIRST_READ_SEQUENCE, 0, b"read"), (1, 0, b"written"))
    assert h.sink.responses == [(1, b"read"), (2, b"written")]
    assert len(h.calls.table) == 0


def test_errors_and_partial_replies_reach_sink_and_unknown_replies_are_dropped() -> None:
    h = Harness()
    h.calls.reads.read(h.sink(5), Op.RANGE_STREAM, b"")
    h.calls.reads.read(h.sink(6), Op.RANGE, b"")
    h.run_once()
    stream, failing = FIRST_READ_SEQUENCE, FIRST_READ_SEQUENCE + 1
    h.reply((stream, MORE, b"1"), (failing, 11, b"no"), (stream, 0, b"2"), (stream, 0, b"late"), (999, 0, b"?"))
    assert h.sink.responses == [("part", 5, b"1"), (6, 11, "no"), (5, b"2")]


def test_proposals_are_split_into_batches_below_size_limit() -> None:
    h = Harness()
    h.make_busy()
    body = b"x" * (BATCH_BYTES // 3)
    for _ in range(7):
        h.calls.proposals.propose(h.sink(0), Op.PUT, body)
    h.run_once()
    sizes = [batch.size for _, _, payload in h.sent for batch in iter_batches(payload)]
    assert sizes == [3, 3, 1] or sizes == [2, 2, 2, 1]
    assert next(b.first_sequence for _, _, p in h.sent for b in iter_batches(p)) == 1
    h.reply(*[(n, 0, b"") for n in range(1, 8)])
    assert len(h.sink.responses) == 7
    assert proposal_bytes(h.calls) == 0


def test_oversized_proposal_gets_its_own_batch() -> None:
    h = Harness()
    for body in (b"a", b"x" * (BATCH_BYTES + 1), b"b"):
        h.calls.proposals.propose(h.sink(0), Op.PUT, body)
    h.run_once()
    assert [batch.size for _, _, payload in h.sent for batch in iter_batches(payload)] == [1, 1, 1]


@pytest.mark.slow
def test_proposal_over_pending_limit_waits_for_a_response() -> None:
    h = Harness()
    for n in range(module.MAX_PROPOSALS + 1):
        h.calls.proposals.propose(h.sink(n), Op.PUT, b"")
    h.run_once()
    assert (h.sink.responses, len(h.calls.table)) == ([], module.MAX_PROPOSALS)
    h.reply((1, 0, b"ok"))
    h.run_once()
    h.reply((module.MAX_PROPOSALS + 1, 0, b"ok"))
    assert h.sink.responses == [(0, b"ok"), (module.MAX_PROPOSALS, b"ok")]


@pytest.mark.parametrize(("op", "flags"), [(Op.TOKEN, 0), (Op.PASSWORD, 0), (Op.RANGE, PROBE)])
def test_logins_and_health_checks_have_twice_the_read_limit(
    op: Op, flags: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum.node.front.dispatch.reads.MAX_READS", 2)
    h = Harness()
    for n in range(3):
        h.calls.reads.read(h.sink(n), Op.RANGE, b"")
    for n in range(3, 6):
        h.calls.reads.read(h.sink(n), op, b"", flags)
    assert h.sink.take() == [(n, *errors.REQUEST_TOO_MANY_REQUESTS) for n in (2, 5)]


@pytest.mark.slow
def test_P5_urgent_proposal_gets_own_batch_and_extra_capacity() -> None:
    h = Harness()
    h.make_busy()
    h.calls.proposals.propose(h.sink(1), Op.PUT, b"a")
    h.calls.proposals.propose_urgently(h.sink(2), Op.LEASE_REVOKE, b"b")
    h.calls.proposals.propose(h.sink(3), Op.PUT, b"c")
    h.run_once()
    payloads = [payload for _, _, payload in h.sent]
    assert len(payloads) == 3
    assert [(batch.first_sequence, batch.size) for payload in payloads for batch in iter_batches(payload)] == [
        (1, 1),
        (2, 1),
        (3, 1),
    ]
    h.reply((1, 0, b"ok"), (2, 0, b"gone"), (3, 0, b"ok"))
    assert h.sink.take() == [(1, b"ok"), (2, b"gone"), (3, b"ok")]
    for n in range(module.MAX_PROPOSALS):
        h.calls.proposals.propose(h.sink(n), Op.PUT, b"")
    assert len(h.calls.table) == module.MAX_PROPOSALS + 1, "a read is pending too"
    for n in range(module.MAX_PROPOSALS + 1):
        h.calls.proposals.propose_urgently(h.sink(n), Op.LEASE_REVOKE, b"")
    assert (h.sink.take(), len(h.calls.table)) == ([], 2 * module.MAX_PROPOSALS + 1), "the last one waits"


def propose_burst(h: Harness, count: int) -> int:
    """Proposes writes of 1 MiB, and returns how many of them raft gets at once."""
    body = bytes(1 << 20)
    for n in range(count):
        h.calls.proposals.propose(h.sink(n), Op.PUT, body)
    h.run_once()
    return len(h.calls.table)


@pytest.mark.slow
def test_burst_of_large_writes_waits_without_a_timeout_while_small_ones_pass() -> None:
    h = Harness(timeout_s=7.0)
    assert propose_burst(h, 100) == 32
    h.calls.proposals.propose(h.sink(100), Op.PUT, b"small")
    assert len(h.calls.table) == 33
    while h.calls.table:
        h.run_once()
        h.time += 5
        h.calls.expire()
        h.reply(*((sequence, 0, b"ok") for sequence in list(h.calls.table)))
    assert sorted(h.sink.responses) == [(n, b"ok") for n in range(101)]


def test_waiting_writes_are_rejected_unproposed_when_the_cluster_makes_no_progress() -> None:
    h = Harness(timeout_s=7.0)
    propose_burst(h, 40)
    h.time = 9
    h.calls.expire()
    assert [tuple(status) for _, *status in sorted(h.sink.responses)] == [errors.TIMEOUT] * 32 + [
        errors.REQUEST_TOO_MANY_REQUESTS
    ] * 8
    assert (h.calls.table, h.calls.proposals.next_sequence) == ({}, 33)


@pytest.mark.parametrize(("op", "is_sent"), [(Op.PUT, False), (Op.DELETE_RANGE, True)])
def test_only_a_release_is_still_proposed_after_its_client_has_left_the_queue(op, is_sent, monkeypatch) -> None:
    monkeypatch.setattr(module, "MAX_PROPOSALS", 1)
    h, leaving = Harness(), Responses()
    h.calls.proposals.propose(h.sink(1), Op.PUT, b"")
    h.calls.proposals.propose(leaving(2), op, b"\n\1k")
    h.run_once()
    leaving.close()
    h.calls.expire()
    h.reply((1, 0, b""))
    assert len(h.calls.table) == is_sent


def test_p12_proposal_times_out_and_late_reply_is_dropped() -> None:
    h = Harness(timeout_s=7.0)
    h.calls.proposals.propose(h.sink(1), Op.PUT, b"old")
    h.run_once()
    h.time = 5.0
    h.calls.proposals.propose(h.sink(2), Op.PUT, b"young")
    h.calls.reads.read(h.sink(3), Op.RANGE, b"reads of any size may take their time")
    h.run_once()
    h.time = 7.5
    h.calls.expire()
    assert h.sink.responses == [(1, *errors.TIMEOUT)]
    h.reply((1, 0, b"late"), (2, 0, b"in time"))
    assert h.sink.responses[1:] == [(2, b"in time")]
    h.time = 100.0
    h.calls.expire()
    assert h.sink.responses[2:] == []
    assert proposal_bytes(h.calls) == 0


def test_p12_lost_batch_times_out_although_later_batches_completed() -> None:
    h = Harness(timeout_s=7.0)
    for iteration, bodies in enumerate(([b"lost", b"lost too"], [b"answered"], [b"overtaken"], [b"answered"])):
        h.time = float(iteration)
        for body in bodies:
            h.calls.proposals.propose(h.sink(iteration), Op.PUT, body)
        h.run_once()
    h.reply((3, 0, b""), (5, 0, b""))
    assert (proposal_bytes(h.calls), h.calls.proposals.oldest_at) == (0, 0.0)
    h.reply((4, 0, b"in the end"))
    h.sink.responses.clear()
    h.time = 7.0
    h.calls.expire()
    assert h.sink.responses == []
    h.time = 7.1
    h.calls.expire()
    assert h.sink.responses == [(0, *errors.TIMEOUT)] * 2
    h.time = 20.0
    h.calls.expire()
    assert (h.sink.responses[2:], len(h.calls.table), h.calls.proposals.oldest_at) == ([], 0, None)


def test_p12_timeout_error_depends_on_send_time() -> None:
    h = Harness(timeout_s=7.0, late=lambda sent_at: Status(Code.UNAVAILABLE, f"sent at {sent_at:g}"))
    h.calls.proposals.propose(h.sink(1), Op.PUT, b"")
    h.run_once()
    h.time = 1.0
    h.calls.proposals.propose(h.sink(2), Op.COMPACT, b"")
    h.calls.proposals.send_change(h.sink(3), Op.MEMBER_ADD, b"")
    h.calls.reads.read(h.sink(4), Op.TXN_READ, b"")
    h.run_once()
    h.time = 20.0
    h.calls.expire()
    assert sorted(h.sink.responses, key=str) == [
        (1, Code.UNAVAILABLE, "sent at 0"),
        (2, Code.UNAVAILABLE, "sent at 1"),
        (3, Code.UNAVAILABLE, "sent at 1"),
        (4, *errors.TIMEOUT),
    ]


def test_p11_only_raft_can_report_that_a_write_was_never_proposed() -> None:
    """A paused raft process may still propose the write, and the Go client retries on DEADLINE_EXCEEDED."""
    h = Harness(timeout_s=7.0, late=lambda _sent_at: NEVER_PROPOSED)
    for token in (1, 2):
        h.calls.proposals.propose(h.sink(token), Op.PUT, b"")
        h.run_once()
    h.time = 7.5
    h.calls.expire()
    assert h.sink.responses == []
    h.reply((1, NEVER_PROPOSED.code, NEVER_PROPOSED.message.encode()))
    h.time = 8.1
    h.calls.expire()
    assert h.sink.responses == [(1, *NEVER_PROPOSED), (2, *errors.TIMEOUT)]


def test_c7_applied_physical_compaction_does_not_time_out() -> None:
    h = Harness(timeout_s=7.0)
    for token in (1, 2):
        h.calls.proposals.propose(h.sink(token), Op.COMPACT, b"physical")
        h.run_once()
    h.reply((2, MORE, b""))
    h.time = 20.0
    h.calls.expire()
    assert h.sink.responses == [(1, *errors.TIMEOUT)]
    h.reply((2, 0, b"gone"))
    assert h.sink.responses[1:] == [(2, b"gone")]


def test_p16_shutdown_fails_pending_calls_with_stopped() -> None:
    h = Harness()
    h.calls.proposals.propose(h.sink(1), Op.PUT, b"")
    h.calls.reads.read(h.sink(2), Op.RANGE, b"")
    h.run_once()
    h.calls.fail_all()
    assert h.sink.responses == [(1, *errors.STOPPED), (2, *errors.STOPPED)]


def test_empty_reply_at_end_of_frame_is_delivered() -> None:
    h = Harness()
    h.calls.proposals.propose(h.sink(1), Op.PUT, b"")
    h.run_once()
    frame = pack_frame(Process.APPLY, Kind.REPLIES, 0, REPLY.pack(1, 0, 0))
    assert len(frame) == HEADER_BYTES + REPLY.size
    h.calls.on_replies(frame)
    assert h.sink.responses == [(1, b"")]


def test_membership_change_is_sent_immediately_in_own_batch() -> None:
    h = Harness()
    h.make_busy()
    h.calls.proposals.propose(h.sink(1), Op.PUT, b"a")
    h.calls.proposals.send_change(h.sink(2), Op.MEMBER_ADD, b"m")
    h.calls.proposals.send_change(h.sink(3), Op.MOVE_LEADER, b"l")
    assert h.sent == [
        (
            Process.RAFT,
            Kind.CHANGES,
            pack_batch(ORIGIN, MEMBER, INCARNATION, FIRST_CHANGE_SEQUENCE + i, [pack_record(op, body)]),
        )
        for i, (op, body) in enumerate([(Op.MEMBER_ADD, b"m"), (Op.MOVE_LEADER, b"l")])
    ]
    h.run_once()
    (batch,) = iter_batches(h.sent[2][2])
    assert (batch.first_sequence, batch.size) == (1, 1)  # proposals leave no number out
    h.reply((FIRST_CHANGE_SEQUENCE + 1, 9, b"no"), (FIRST_CHANGE_SEQUENCE, 0, b"yes"))
    assert h.sink.responses == [(3, 9, "no"), (2, b"yes")]


def test_completed_membership_change_does_not_cancel_timeouts_of_older_calls() -> None:
    """A change can be rejected long before an earlier request is executed."""
    h = Harness(timeout_s=7)
    h.calls.proposals.propose(h.sink(1), Op.PUT, b"a")
    h.calls.reads.read(h.sink(2), Op.MEMBER_LIST, b"")
    h.run_once()
    h.calls.proposals.send_change(h.sink(3), Op.MEMBER_ADD, b"m")
    h.reply((FIRST_CHANGE_SEQUENCE, 0, b"yes"))
    assert proposal_bytes(h.calls) == 1
    h.time = 7.1
    h.calls.expire()
    assert h.sink.responses == [(3, b"yes"), (1, *errors.TIMEOUT), (2, *errors.TIMEOUT)]


def test_membership_change_times_out_but_move_leader_does_not() -> None:
    h = Harness(timeout_s=7)
    h.calls.proposals.send_change(h.sink(1), Op.MEMBER_ADD, b"m")
    h.calls.proposals.send_change(h.sink(2), Op.MOVE_LEADER, b"l")
    h.time = 7.1
    h.calls.expire()
    assert h.sink.responses == [(1, *errors.TIMEOUT)]
    h.reply((FIRST_CHANGE_SEQUENCE, 0, b"late"), (FIRST_CHANGE_SEQUENCE + 1, 0, b"moved"))
    assert h.sink.responses[1:] == [(2, b"moved")]
    h.calls.proposals.send_change(h.sink(3), Op.MEMBER_ADD, b"m")
    h.calls.fail_all()
    h.time = 20.0
    h.calls.expire()
    assert h.sink.responses[2:] == [(3, *errors.STOPPED)]


def test_pending_membership_changes_are_bounded() -> None:
    h = Harness()
    for token in range(MAX_CHANGES + 1):
        h.calls.proposals.send_change(h.sink(token), Op.MEMBER_ADD, b"m")
    assert h.sink.responses == [(MAX_CHANGES, *errors.REQUEST_TOO_MANY_REQUESTS)]
    assert len(h.sent) == MAX_CHANGES
    h.reply((FIRST_CHANGE_SEQUENCE, 0, b""))
    h.calls.proposals.send_change(h.sink(0), Op.MEMBER_ADD, b"m")
    assert len(h.sent) == MAX_CHANGES + 1


def test_proposal_durations_are_recorded_per_batch_and_labelled_by_type() -> None:
    h = Harness(timeout_s=7)
    h.make_busy()
    for op in (Op.PUT, Op.PUT, Op.TXN, Op.PUT, Op.LEASE_GRANT):
        h.calls.proposals.propose(h.sink(1), op, b"")
    h.run_once()
    h.time = 0.5
    h.reply(*[(sequence, 0, b"") for sequence in range(1, 4)])
    h.reply((4, 5, b"an error is an answer"), (5, 0, b""))
    h.calls.proposals.propose(h.sink(1), Op.DELETE_RANGE, b"")
    h.run_once()
    h.time = 8
    h.calls.expire()
    assert [
        (*values, histogram["count"], histogram["sum"]) for values, histogram in h.calls.proposals.request_s.snapshot()
    ] == [
        ("Put", "true", 3, 1.5),
        ("Txn", "true", 1, 0.5),
        ("LeaseGrant", "true", 1, 0.5),
        ("DeleteRange", "false", 1, 7.5),
    ]


@pytest.mark.parametrize("op", [Op.RANGE, Op.RANGE_STREAM, Op.V2_READ, Op.LEASE_TIME_TO_LIVE])
def test_read_times_out_only_after_apply_was_blocked_for_the_whole_timeout(op) -> None:
    h = Harness()
    h.calls.reads.read(h.sink(0), op, b"", LINEARIZABLE)
    for h.time in range(0, 61, 6):
        h.indexes.count_apply_tick()
        h.calls.expire()
    h.time = 66.0
    h.calls.reads.read(h.sink(1), op, b"", LINEARIZABLE)
    for h.time, in_flight in ((66.5, 2), (67.5, 1), (73.5, 0)):
        h.calls.expire()
        assert len(h.calls.table) == in_flight


def test_stream_that_begins_after_its_timeout_is_cancelled() -> None:
    h = Harness()
    h.reply((FIRST_READ_SEQUENCE, MORE, b"chunk"))
    h.run_once()
    assert h.sent[-1][2].endswith(STREAM_CREDIT.pack(FIRST_READ_SEQUENCE, False))


def test_notices_keep_their_order_among_replies() -> None:
    h = Harness()
    h.calls.notices.on_access = h.calls.notices.on_v2_event = h.sink.responses.append
    for token in (1, 2):
        h.calls.proposals.propose(h.sink(token), Op.PUT, b"")
    h.run_once()
    h.reply((1, 0, b"a"), (ACCESS_SEQUENCE, MORE, ACCESS.pack(True, 0)), (2, 0, b"b"), (V2_EVENTS_SEQUENCE, MORE, b"e"))
    assert h.sink.responses == [(1, b"a"), (True, 0, 0, 0, frozenset()), (2, b"b"), b"e"]


def random_run(seed: int, *, has_fast_path: bool):
    """Everything observable of random calls with lost, late, reordered, accepted and deferred replies."""
    random, h, seen, observed = Random(seed), Harness(), [1], []
    proposals = h.calls.proposals
    h.calls.windows.has_tenants = bool(seed % 2)
    if not has_fast_path:
        h.calls.slow_calls.slow_before = lambda _now: inf
    for token in range(0, 400, 2):
        proposals.propose(h.sink(token), random.choice((Op.PUT, Op.TXN)), b"write")
        h.calls.reads.read(h.sink(token + 1), random.choice((Op.RANGE, Op.MEMBER_LIST)), b"read", DEFERRABLE)
        if random.random() < 0.4:
            h.run_once()
            seen = [*h.calls.table, random.choice(seen)]
            results = [(0, b"ok")] * 5 + [(0, b""), (5, b"error"), (MORE, b""), (DEFERRED, b"")]
            chosen = random.sample(seen, random.randint(1, len(seen)))
            h.reply(*[(n, *random.choice(results if n >= FIRST_READ_SEQUENCE else results[:-1])) for n in chosen])
            h.time += random.uniform(0, 4)
            h.calls.expire()
            observed.append((list(h.calls.table), proposals.pending, proposals._sent_bytes, proposals.failed))
    h.run_once()
    h.calls.fail_all()
    h.time += 100
    h.calls.expire()
    assert sorted(token for token, *_ in h.sink.responses) == list(range(400))
    assert (proposals.pending, proposals._sent_bytes, h.calls.windows._admitted) == (0, 0, {})
    return observed, h.sent, h.sink.responses, proposals.request_s.snapshot()


@pytest.mark.parametrize("seed", range(6))
def test_fast_path_for_replies_matches_general_path(seed: int) -> None:
    assert random_run(seed, has_fast_path=True) == random_run(seed, has_fast_path=False)
