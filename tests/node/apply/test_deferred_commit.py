"""A write is acknowledged when it is executed; the store has it a moment later."""

from pathlib import Path

from kvorum.node.apply.writes.pipeline import DEFER_BYTES, DEFER_S
from kvorum.node.links.frames import Kind, Process
from kvorum.pb.rpc_pb2 import LeaseGrantRequest, PutRequest, RangeResponse
from tests.node.apply.entries import batch, normal_entry
from tests.node.apply.fakes import MonotonicClock, get, reads_frame
from tests.node.apply.harness import ApplyUnderTest
from tests.node.apply.lessors import listed_leases


def put(apply: ApplyUnderTest, number: int, value: bytes = b"") -> None:
    apply.run_once(apply.entries(normal_entry(batch(PutRequest(key=b"%d" % number, value=value), first=number))))


def uncommitted_entries(apply: ApplyUnderTest) -> int:
    """How many entries the database lacks."""
    return apply.sent_entries - apply.apply._store.database.position.cursor.index


def test_writes_are_acknowledged_before_batched_store_commit(apply: ApplyUnderTest, clock: MonotonicClock) -> None:
    for number in (1, 2, 3):
        put(apply, number)
        assert [sequence for sequence, _, _ in apply.take_replies()] == [number]
        assert uncommitted_entries(apply) == number
    clock.now_s += apply.apply.poll_timeout_s()
    apply.run_once()
    assert uncommitted_entries(apply) == 0


def test_read_sees_write_before_store_commit(apply: ApplyUnderTest) -> None:
    put(apply, 1)
    apply.take_replies()
    apply.run_once(reads_frame(get(b"1")))
    ((_, _, body),) = apply.take_replies()
    assert (RangeResponse.FromString(body).count, uncommitted_entries(apply)) == (1, 1)


def test_watch_events_are_sent_before_store_commit(apply: ApplyUnderTest) -> None:
    apply.subscribe()
    put(apply, 1)
    assert (uncommitted_entries(apply), len(apply.links.take(Process.WATCH, Kind.EVENTS))) == (1, 1)


def test_large_write_is_committed_immediately(apply: ApplyUnderTest) -> None:
    put(apply, 1, bytes(DEFER_BYTES))
    assert uncommitted_entries(apply) == 0


def test_continuous_writes_do_not_postpone_commit_indefinitely(apply: ApplyUnderTest, clock: MonotonicClock) -> None:
    for number in range(1, 12):
        put(apply, number)
        clock.now_s += DEFER_S / 5
    assert uncommitted_entries(apply) < 6


def test_shutdown_commits_deferred_writes(tmp_path: Path, clock: MonotonicClock) -> None:
    apply = ApplyUnderTest(tmp_path, now=clock)
    apply.become_leader()
    apply.run_once(apply.entries(normal_entry(batch(LeaseGrantRequest(ID=5, TTL=60)))))
    assert uncommitted_entries(apply) == 1
    apply.close()
    restarted = ApplyUnderTest(tmp_path)
    assert listed_leases(restarted.apply._lessor) == [5]
    restarted.close()
