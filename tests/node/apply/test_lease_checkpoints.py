"""Lease checkpoints: the remaining TTL of long leases is logged, and the next leader resumes from it (behaviour
L27)."""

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
from tests.node.apply.entries import MEMBER, batch, normal_entry
from tests.node.apply.voter import OTHER, MemberUnderTest, grant, keep_alive, local_reads, time_to_live

ELECTION_S = 1.0


def primary_lessor(*leases: tuple[int, int], now: float = 0.0) -> Lessor:
    """A primary lessor with checkpoints enabled, and leases (id, TTL) granted at `now`."""
    lessor = Lessor(checkpoints=True)
    lessor.promote(now - 0.5, ELECTION_S)
    for lease_id, ttl_s in leases:
        lessor.grant(lease_id, ttl_s)
    lessor.advance_clock(now)
    return lessor


def collect_checkpoints(
    lessor: Lessor, begin: float, end: float, *, logged: bool = True
) -> list[tuple[float, int, int]]:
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
    lessor = primary_lessor((1, 1000), (2, 300), (3, 301))
    assert collect_checkpoints(lessor, 0, 1000) == [(300.0, 1, 700), (300.0, 3, 1), (600.0, 1, 400), (900.0, 1, 100)]


def test_only_confirmed_leader_with_feature_enabled_checkpoints_leases() -> None:
    disabled = Lessor()
    disabled.promote(0.0, ELECTION_S)
    disabled.grant(1, 1000)
    assert collect_checkpoints(disabled, 0, 400) == []
    follower = Lessor(checkpoints=True)
    follower.grant(1, 1000)
    assert collect_checkpoints(follower, 0, 400) == []
    lessor = primary_lessor((1, 1000))
    lessor.limit_leadership(1.0, 2.0)
    assert collect_checkpoints(lessor, 1, 400) == []


def test_new_leader_resumes_ttl_from_checkpoint() -> None:
    old, new = primary_lessor((1, 1000), (2, 1000)), Lessor()
    for lease_id in (1, 2):
        new.grant(lease_id, 1000)
    for _, lease_id, left_s in collect_checkpoints(old, 0, 450):
        if lease_id == 1:
            new.checkpoint(lease_id, left_s)
    new.promote(5000.0, ELECTION_S)
    assert (new.time_to_live(1, 5000.0).ttl_s, new.time_to_live(2, 5000.0).ttl_s) == (700, 1000)
    assert new.time_to_live(1, 5000.0).granted_ttl_s == 1000


def test_keep_alive_waits_until_checkpoint_is_cleared() -> None:
    """Otherwise a leader elected at that moment would expire the lease too early."""
    lessor = primary_lessor((1, 1000))
    collect_checkpoints(lessor, 0, 310)
    assert lessor.keep_alive(1, 310.0) == WAIT
    assert lessor.checkpoints(310.0) == [(1, 0)]
    assert lessor.keep_alive(1, 310.5) == WAIT
    assert collect_checkpoints(lessor, 310.5, 314, logged=False) == [(310.0 + RETRY_S, 1, 0)], "the first was lost"
    lessor.checkpoint(1, 0)
    assert lessor.keep_alive(1, 314.0) == 1000
    assert lessor.checkpoints(314.0) == []
    assert collect_checkpoints(lessor, 314, 700) == [(600.0, 1, 714)], "one scheduled checkpoint per lease"


def test_regularly_renewed_lease_is_never_checkpointed() -> None:
    lessor = primary_lessor((1, 600))
    found = []
    for second in range(1, 2000):
        assert lessor.keep_alive(1, float(second)) == 600
        found += lessor.checkpoints(float(second))
    assert found == []


def test_checkpoint_request_holds_at_most_1000_leases() -> None:
    lessor = primary_lessor(*((number, 1000) for number in range(1, MAX_CHECKPOINTS + 11)))
    for half in range(600):
        lessor.advance_clock(half / 2)
    assert [len(lessor.checkpoints(300.0)) for _ in range(3)] == [MAX_CHECKPOINTS, 10, 0]


def test_lease_checkpoint_is_persisted_and_deleted_on_revoke() -> None:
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
    member.run_once(local_reads(time_to_live(0, 5)))
    for request in member.read_index_requests():
        member.send_read_index(request, 0)
    ((_, code, body),) = member.take_replies()
    assert code == 0
    return LeaseTimeToLiveResponse.FromString(body).TTL


@pytest.mark.slow
def test_leader_proposes_checkpoint_and_clears_it_before_keep_alive_reply(member: MemberUnderTest) -> None:
    member.set_leader(MEMBER, single_voter=True)
    grant(member, 5, ttl_s=1000)
    for _ in range(int(CHECKPOINT_INTERVAL_S * 2) + 2):
        member.clock.now_s += 0.5
        member.run_once()
    ((op, body),) = member.proposals()
    assert op == Op.LEASE_CHECKPOINT
    logged = LeaseCheckpointRequest.FromString(body)
    assert logged == LeaseCheckpointRequest(checkpoints=[LeaseCheckpoint(ID=5, remaining_TTL=700)])
    member.run_once(member.entries(normal_entry(batch(logged, member=OTHER))))
    member.run_once(local_reads(keep_alive(1, 5)))
    assert member.take_replies() == []
    ((op, body),) = member.proposals()
    cleared = LeaseCheckpointRequest.FromString(body)
    assert cleared == LeaseCheckpointRequest(checkpoints=[LeaseCheckpoint(ID=5)])
    member.run_once(member.entries(normal_entry(batch(cleared, member=OTHER))))
    ((_, code, body),) = member.take_replies()
    assert (code, LeaseKeepAliveResponse.FromString(body).TTL) == (0, 1000)


def test_restarted_follower_resumes_ttl_from_checkpoint_when_elected(tmp_path: Path) -> None:
    member = MemberUnderTest(tmp_path)
    member.set_leader(OTHER)
    logged = LeaseCheckpointRequest(checkpoints=[LeaseCheckpoint(ID=5, remaining_TTL=700)])
    member.run_once(member.entries(normal_entry(batch(LeaseGrantRequest(ID=5, TTL=1000), logged, member=OTHER))))
    member.close()
    restarted = MemberUnderTest(tmp_path)
    restarted.sent_entries = member.sent_entries
    restarted.notify_leadership(MEMBER, 3, restarted.entries(normal_entry(term=3)), single_voter=True)
    restarted.clear_sent()
    assert ttl(restarted) == 700
    restarted.close()
