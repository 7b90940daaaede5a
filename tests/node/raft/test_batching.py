"""Proposals share entries, and inputs share a Ready, without waiting longer than that pays."""

from contextlib import closing
from unittest.mock import Mock

import pytest

from kvorum.base.runtime.cpu_pressure import CpuPressure
from kvorum.node.links.frames import HEADER_BYTES, Kind, Process, pack_frame, unpack_frame
from kvorum.node.links.requests import Op, pack_batch, pack_record
from kvorum.node.raft import batching, leadership, writer
from kvorum.node.raft.core import Message, MessageType
from kvorum.node.raft.proposals import ProposalQueue, QueuedBatch
from tests.node.apply.entries import MEMBER
from tests.node.apply.fakes import FRONT, MonotonicClock
from tests.node.raft.driver_group import A, B, C, Group, data, proposal


@pytest.fixture
def group(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "MAX_INLINE_BYTES", 1 << 20)
    with closing(Group(tmp_path)) as group:
        yield group


@pytest.mark.parametrize(("near_s", "interval_s", "entries"), [(0.001, 0, 2), (0, 0, 4), (0.001, 0.05, 4)])
def test_proposals_are_batched_behind_recent_entry_if_quorum_latency_is_low(
    group, monkeypatch, near_s, interval_s, entries
):
    monkeypatch.setattr(leadership, "NEAR_RTT_S", near_s)
    leader = group.elect(A)
    frames = [proposal(first=number) for number in range(4)]
    for frame in frames:
        leader.propose(frame)
        group.clock.now_s += interval_s
    group.settle()
    logged = data(group[B].entries())
    assert len(logged) == entries
    assert b"".join(logged) == b"".join(frame.data[HEADER_BYTES:] for frame in frames)


def test_local_and_forwarded_proposals_of_one_iteration_share_an_entry(group):
    leader, scheduled = group.elect(A), []
    leader.driver._call_soon = scheduled.append
    before = leader.wal.last_index
    leader.propose(proposal())
    group[B].propose(proposal(first=2))
    group.settle()
    (work,) = scheduled
    work()
    (entry,) = leader.wal.read(before + 1, leader.wal.last_index + 1, 1 << 20)
    assert entry[3] == proposal().data[HEADER_BYTES:] + proposal(first=2).data[HEADER_BYTES:]


def test_tick_never_records_a_commit_index_over_an_entry_that_is_being_replaced(group, monkeypatch):
    group.elect(A)
    driver, wal = group[B].driver, group[B].wal
    term, last = driver.term_and_commit
    driver.on_messages(A, [Message(MessageType.APP, B, A, term, term, last, last, entries=[(term, last + 1, 0, b"")])])
    driver._call_soon = Mock()
    entries = [(term + 1, last + 1, 0, b"")]
    driver.on_messages(C, [Message(MessageType.APP, B, C, term + 1, term, last, last + 1, entries=entries)])
    monkeypatch.setattr(wal, "append", Mock(wraps=wal.append))
    driver.tick()
    assert wal.append.call_args_list[0].args[0] == entries


def test_held_proposals_are_released_by_timer_or_unreachable_follower(group):
    leader, call_later = group.elect(A), Mock()
    leader.driver._batching._call_later = call_later
    for number in (1, 2):
        leader.propose(proposal(first=number))
    assert leader.driver._proposer.has_queued
    delay_s, recheck = call_later.call_args.args
    assert delay_s == pytest.approx(batching.IN_FLIGHT_S)
    group.clock.now_s += 2 * delay_s
    recheck()
    assert not leader.driver._proposer.has_queued
    leader.propose(proposal(first=3))
    assert leader.driver._proposer.has_queued
    leader.driver.on_unreachable(B)
    assert not leader.driver._proposer.has_queued


def test_batching_resumes_while_a_follower_stays_down(group):
    driver = group.elect(A).driver
    group.network.partitioned = {B}
    near = []
    for _ in range(20):
        driver.on_unreachable(B)
        near.append(driver._leadership.is_quorum_near())
        group.clock.now_s += 0.1
        driver.tick()
        group.settle()
    assert near == [False] + 19 * [True]


@pytest.mark.slow
@pytest.mark.parametrize("op", [Op.LEASE_REVOKE, Op.ALARM])
def test_deposed_leader_does_not_forward_its_lease_revokes(group, op):
    deposed, scheduled = group.elect(A), []
    group.network.partitioned = {A}
    for _ in range(100):
        group.clock.now_s += 0.1
        for member in (B, C):
            group[member].driver.tick()
        group.settle()
    successor = next(member for member in (B, C) if group[member].driver.is_leader)
    group.network.partitioned = set()
    deposed.driver._process_ready()
    deposed.driver._call_soon = scheduled.append
    own = pack_batch(Process.APPLY, A, 1, 1, [pack_record(op, b"")])
    deposed.propose(unpack_frame(pack_frame(Process.APPLY, Kind.PROPOSALS, 0, own)))
    deposed.driver.on_messages(
        successor, [Message(MessageType.HEARTBEAT, A, successor, group[successor].driver.term_and_commit[0])]
    )
    scheduled.pop()()
    group.settle()
    assert data(group[successor].entries()) == ([own] if op is Op.ALARM else [])


def pending_proposals(count, size_bytes=1):
    proposals = ProposalQueue()
    if count:
        proposals.enqueue(QueuedBatch(0.0, 0, proposal(size_bytes, count=count).data[HEADER_BYTES:]))
    return proposals


def test_queue_counts_requests_as_batches_are_added_and_removed():
    queue = ProposalQueue()
    for deadline, sender, count in [(1.0, FRONT, 1), (2.0, 0, 2), (3.0, FRONT, 4)]:
        queue.enqueue(QueuedBatch(deadline, sender, proposal(1, count=count).data[HEADER_BYTES:] * 2))
    assert queue.queued_requests == 14
    queue.take_expired(1.0)
    assert queue.queued_requests == 12
    queue.drop_from(FRONT)
    assert queue.queued_requests == 4
    queue.take(1.0)
    assert queue.queued_requests == 0


def policy_after_commit(requests, *, is_cpu_short=True, earlier_origin=B):
    clock, call_later, wake = MonotonicClock(), Mock(), Mock()
    policy = batching.Batching(clock, lambda: True, lambda: is_cpu_short, call_later, wake)
    policy.on_proposed(4, [QueuedBatch(0.0, 0, pack_batch(FRONT, earlier_origin, 1, 1, []))])
    policy.on_proposed(5, pending_proposals(requests).take(-1.0))
    clock.now_s += 1
    policy.on_commit(5, pending_proposals(0))
    return policy, call_later, wake


@pytest.mark.parametrize(
    ("before", "is_cpu_short", "waiting", "waits"),
    [
        (4, True, pending_proposals(3), True),
        (4, True, pending_proposals(4), False),
        (4, False, pending_proposals(3), False),
        (1, True, pending_proposals(0), False),
        (4, True, pending_proposals(1, batching.FULL_BYTES), False),
        (1000, True, pending_proposals(batching.ENOUGH_REQUESTS), False),
    ],
)
def test_leader_lingers_for_previous_entrys_clients_only_under_cpu_pressure(before, is_cpu_short, waiting, waits):
    policy, _, _ = policy_after_commit(before, is_cpu_short=is_cpu_short)
    assert policy.must_wait(5, waiting) == waits


def test_leader_does_not_linger_if_all_clients_use_one_member():
    policy, _, _ = policy_after_commit(4, earlier_origin=MEMBER)
    assert not policy.must_wait(5, pending_proposals(1))


def test_linger_time_is_limited():
    policy, call_later, wake = policy_after_commit(4)
    delay_s, expire = call_later.call_args.args
    assert delay_s == batching.MAX_LINGER_S
    expire()
    wake.assert_called_once()
    assert not policy.must_wait(5, pending_proposals(1))


def test_cpu_pressure_follows_the_run_queue_delay(tmp_path):
    clock, path = MonotonicClock(), tmp_path / "schedstat"
    pressure = CpuPressure(clock, path)
    for waited_ms, is_high in ((10, False), (500, True), (510, False), (900, True)):
        path.write_text(f"7 {waited_ms * 10**6} 3\n")
        clock.now_s += 1
        assert pressure.is_high() == is_high
    path.unlink()
    clock.now_s += 1
    assert not pressure.is_high()
