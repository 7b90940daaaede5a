"""A write is acknowledged when it is executed; the store has it a moment later."""

from pathlib import Path

from kvorum.node.apply.writes.pipeline import DEFER_BYTES, DEFER_S
from kvorum.node.links.frames import Kind, Process
from kvorum.pb.rpc_pb2 import LeaseGrantRequest, PutRequest, RangeResponse
from tests.node.apply.entries import batch, normal
from tests.node.apply.shell import MonotonicClock, get, reads
from tests.node.apply.turns import ApplyUnderTest


def put(apply: ApplyUnderTest, number: int, value: bytes = b"") -> None:
    apply.turn(apply.entries(normal(batch(PutRequest(key=b"%d" % number, value=value), first=number))))


def lacks(apply: ApplyUnderTest) -> int:
    """How many entries the database lacks."""
    return apply.sent_entries - apply.apply._store.database.position.cursor.index


def test_it_is_answered_first_and_stored_with_what_comes_meanwhile(
    apply: ApplyUnderTest, clock: MonotonicClock
) -> None:
    for number in (1, 2, 3):
        put(apply, number)
        assert [sequence for sequence, _, _ in apply.answered()] == [number]
        assert lacks(apply) == number
    clock.now_s += apply.apply.poll_timeout_s()
    apply.turn()
    assert lacks(apply) == 0


def test_a_read_shows_it_before_the_commit(apply: ApplyUnderTest) -> None:
    put(apply, 1)
    apply.answered()
    apply.turn(reads(get(b"1")))
    ((_, _, body),) = apply.answered()
    assert (RangeResponse.FromString(body).count, lacks(apply)) == (1, 1)


def test_whoever_watches_hears_of_it_at_once(apply: ApplyUnderTest) -> None:
    apply.apply._feed.wants_events = True
    put(apply, 1)
    assert (lacks(apply), len(apply.links.take(Process.WATCH, Kind.EVENTS))) == (1, 1)


def test_what_is_large_is_stored_at_once(apply: ApplyUnderTest) -> None:
    put(apply, 1, bytes(DEFER_BYTES))
    assert lacks(apply) == 0


def test_it_does_not_wait_for_ever_for_a_quiet_moment(apply: ApplyUnderTest, clock: MonotonicClock) -> None:
    for number in range(1, 12):
        put(apply, number)
        clock.now_s += DEFER_S / 5
    assert lacks(apply) < 6


def test_a_member_that_stops_has_stored_it(tmp_path: Path) -> None:
    apply = ApplyUnderTest(tmp_path)
    apply.lead()
    apply.turn(apply.entries(normal(batch(LeaseGrantRequest(ID=5, TTL=60)))))
    assert lacks(apply) == 1
    apply.close()
    again = ApplyUnderTest(tmp_path)
    assert again.apply._lessor.leases() == [5]
    again.close()
