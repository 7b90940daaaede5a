"""What is left of long leases is logged, and the next leader goes on from there (behaviour L27)."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum.node.apply.machine.lessor import (
    CHECKPOINT_INTERVAL_S,
    CHECKPOINT_TABLE,
    LEASE_TABLE,
    MAX_CHECKPOINTS,
    RETRY_S,
    WAIT,
    Lessor,
)
from kvorum.node.links.requests import Op
from kvorum.pb.rpc_pb2 import (
    LeaseCheckpoint,
    LeaseCheckpointRequest,
    LeaseGrantRequest,
    LeaseKeepAliveResponse,
    LeaseTimeToLiveResponse,
)
from tests.node.apply.entries import MEMBER, batch, normal
from tests.node.apply.test_cluster import OTHER, MemberUnderTest, grant, keep_alive, own, time_to_live

ELECTION_S = 1.0


def leader(*leases: tuple[int, int], now: float = 0.0) -> Lessor:
    """One that checkpoints, with leases (id, TTL) granted at `now`."""
    lessor = Lessor(checkpoints=True)
    lessor.promote(now - 0.5, ELECTION_S)
    for lease_id, ttl_s in leases:
        lessor.grant(lease_id, ttl_s)
    lessor.advance_clock(now)
    return lessor


def pass_time(lessor: Lessor, begin: float, end: float, *, logged: bool = True) -> list[tuple[float, int, int]]:
    """(when, lease, seconds left) of every checkpoint between two times; `logged`: each is applied at once."""
    found = []
    for half in range(round(2 * begin) + 1, round(2 * end) + 1):
        now = half / 2
        lessor.advance_clock(now)
        for lease_id, left_s in lessor.checkpoints(now):
            found.append((now, lease_id, left_s))
            if logged:
                lessor.checkpoint(lease_id, left_s)
    return found


def test_long_leases_are_checkpointed_every_five_minutes() -> None:
    lessor = leader((1, 1000), (2, 300), (3, 301))
    assert pass_time(lessor, 0, 1000) == [(300.0, 1, 700), (300.0, 3, 1), (600.0, 1, 400), (900.0, 1, 100)]


def test_only_a_confirmed_leader_that_is_told_to_does_it() -> None:
    silent = Lessor()
    silent.promote(0.0, ELECTION_S)
    silent.grant(1, 1000)
    assert pass_time(silent, 0, 400) == []
    follower = Lessor(checkpoints=True)
    follower.grant(1, 1000)
    assert pass_time(follower, 0, 400) == []
    lessor = leader((1, 1000))
    lessor.limit_leadership(1.0, 2.0)
    assert pass_time(lessor, 1, 400) == []


def test_the_next_leader_goes_on_from_the_checkpoint() -> None:
    old, new = leader((1, 1000), (2, 1000)), Lessor()
    for lease_id in (1, 2):
        new.grant(lease_id, 1000)
    for _, lease_id, left_s in pass_time(old, 0, 450):
        if lease_id == 1:
            new.checkpoint(lease_id, left_s)
    new.promote(5000.0, ELECTION_S)
    assert (new.time_to_live(1, 5000.0).ttl_s, new.time_to_live(2, 5000.0).ttl_s) == (700, 1000)
    assert new.time_to_live(1, 5000.0).granted_ttl_s == 1000


def test_a_renewal_is_answered_once_the_checkpoint_is_gone() -> None:
    """Else a leader that comes just then would end the lease too early."""
    lessor = leader((1, 1000))
    pass_time(lessor, 0, 310)
    assert lessor.keep_alive(1, 310.0) == WAIT
    assert lessor.checkpoints(310.0) == [(1, 0)]
    assert lessor.keep_alive(1, 310.5) == WAIT
    assert pass_time(lessor, 310.5, 314, logged=False) == [(310.0 + RETRY_S, 1, 0)], "the first was lost"
    lessor.checkpoint(1, 0)
    assert lessor.keep_alive(1, 314.0) == 1000
    assert lessor.checkpoints(314.0) == []
    assert pass_time(lessor, 314, 700) == [(600.0, 1, 714)], "one plan a lease"


def test_a_lease_that_is_renewed_all_the_time_needs_no_checkpoint() -> None:
    lessor = leader((1, 600))
    found = []
    for second in range(1, 2000):
        assert lessor.keep_alive(1, float(second)) == 600
        found += lessor.checkpoints(float(second))
    assert found == []


def test_one_request_has_a_thousand_at_most() -> None:
    lessor = leader(*((number, 1000) for number in range(1, MAX_CHECKPOINTS + 11)))
    for half in range(600):
        lessor.advance_clock(half / 2)
    assert [len(lessor.checkpoints(300.0)) for _ in range(3)] == [MAX_CHECKPOINTS, 10, 0]


def test_the_rows_say_it_too_and_go_with_the_lease() -> None:
    lessor = Lessor()
    lessor.grant(1, 1000)
    lessor.checkpoint(1, 700)
    lessor.checkpoint(2, 700)  # revoked meanwhile
    rows = dict(lessor.drain_rows())
    assert {row[:1] for row in rows} == {LEASE_TABLE, CHECKPOINT_TABLE} and len(rows) == 2
    restored = Lessor()
    tables = [
        [(row, value) for row, value in rows.items() if row[:1] == table and value is not None]
        for table in (LEASE_TABLE, CHECKPOINT_TABLE)
    ]
    restored.restore(tables[0], (), [*tables[1], (CHECKPOINT_TABLE + bytes(7) + b"\x09", bytes(7) + b"\x05")])
    restored.promote(0.0, ELECTION_S)
    assert restored.time_to_live(1, 0.0).ttl_s == 700
    restored.revoke(1)
    assert set(restored.drain_rows()) == {(row, None) for row in rows}


@pytest.fixture
def member(tmp_path: Path) -> Iterator[MemberUnderTest]:
    opened = MemberUnderTest(tmp_path, "--feature-gates=LeaseCheckpoint=true,LeaseCheckpointPersist=true")
    yield opened
    opened.close()


def ttl(member: MemberUnderTest) -> int:
    member.turn(own(time_to_live(0, 5)))
    for ask in member.asks():
        member.answer_ask(ask, 0)
    ((_, code, body),) = member.answered()
    assert code == 0
    return LeaseTimeToLiveResponse.FromString(body).TTL


def test_a_leader_logs_it_and_answers_a_renewal_after_that(member: MemberUnderTest) -> None:
    member.lead_by(MEMBER, solo=True)
    grant(member, 5, ttl_s=1000)
    for _ in range(int(CHECKPOINT_INTERVAL_S * 2) + 2):
        member.clock.now_s += 0.5
        member.turn()
    ((op, body),) = member.proposals()
    assert op == Op.LEASE_CHECKPOINT
    logged = LeaseCheckpointRequest.FromString(body)
    assert logged == LeaseCheckpointRequest(checkpoints=[LeaseCheckpoint(ID=5, remaining_TTL=700)])
    member.turn(member.entries(normal(batch(logged, member=OTHER))))
    member.turn(own(keep_alive(1, 5)))
    assert member.answered() == []
    ((op, body),) = member.proposals()
    cleared = LeaseCheckpointRequest.FromString(body)
    assert cleared == LeaseCheckpointRequest(checkpoints=[LeaseCheckpoint(ID=5)])
    member.turn(member.entries(normal(batch(cleared, member=OTHER))))
    ((_, code, body),) = member.answered()
    assert (code, LeaseKeepAliveResponse.FromString(body).TTL) == (0, 1000)


def test_a_follower_that_comes_to_lead_goes_on_with_what_was_logged_also_after_a_start(tmp_path: Path) -> None:
    member = MemberUnderTest(tmp_path)
    member.lead_by(OTHER)
    logged = LeaseCheckpointRequest(checkpoints=[LeaseCheckpoint(ID=5, remaining_TTL=700)])
    member.turn(member.entries(normal(batch(LeaseGrantRequest(ID=5, TTL=1000), logged, member=OTHER))))
    member.close()
    again = MemberUnderTest(tmp_path)
    again.sent_entries = member.sent_entries
    again.leadership(MEMBER, 3, again.entries(normal(term=3)), solo=True)
    again.forget()
    assert ttl(again) == 700
    again.close()
