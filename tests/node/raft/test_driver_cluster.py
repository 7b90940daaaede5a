"""The raft drivers of three members, message by message: what is sent, what waits, and what apply is notified of."""

from pathlib import Path

import pytest

from kvorum import errors
from kvorum.base.runtime.memory import MIB, member_plan, shares
from kvorum.node.links.frames import (
    FORWARD,
    HEADER_BYTES,
    LEADER_CONFIRMED,
    PROGRESS,
    READ_INDEX,
    READ_INDEX_REQUEST,
    Frame,
    Kind,
    Process,
    pack_frame,
    unpack_frame,
)
from kvorum.node.links.requests import NEVER_PROPOSED, REPLY, Op, pack_batch, pack_record
from kvorum.node.membership import Membership
from kvorum.node.processes.child import Role
from kvorum.node.raft import changes, proposals, writer
from kvorum.node.raft.core import (
    ChangeType,
    ConfChange,
    Entry,
    EntryType,
    Message,
    MessageType,
    Snapshot,
    encode_change,
)
from kvorum.pb.internal_pb2 import MemberChange
from kvorum.pb.rpc_pb2 import MoveLeaderRequest, PutRequest
from tests.node.apply.entries import INCARNATION, batch
from tests.node.apply.fakes import FRONT, child_context
from tests.node.raft.driver_group import (
    KIB,
    MEMBERS,
    A,
    B,
    C,
    D,
    Group,
    RaftUnderTest,
    bootstrapped,
    data,
    proposal,
    url,
)
from tests.node.raft.simulated_disk import SimulatedDisk

PUT = batch(PutRequest(key=b"k", value=b"\0"), origin=FRONT, first=1)


def test_new_cluster_elects_leader_and_every_member_notifies_apply(group: Group) -> None:
    group.tick(30)
    leader = group.leader()
    assert leader in MEMBERS
    for member in group.members.values():
        term, lead, catch_up_to, single_voter = member.leadership()[-1]
        assert (lead, single_voter) == (leader, False)
        bootstrap, first = member.entries()
        assert bootstrap[:3] == (1, 1, EntryType.BOOTSTRAP)
        assert first == (2, term, EntryType.NORMAL, b"")
        assert catch_up_to == 2, "what the quorum had committed at the time of the query"


def test_entry_reaches_apply_only_after_quorum_commit_and_local_sync(group: Group) -> None:
    """Invariant 1."""
    leader = group.elect(A)
    leader.propose(proposal())
    assert leader.entries() == []
    leader.disk_thread.finish()
    assert leader.entries() == [], "on one of three disks"
    group.network.deliver()
    assert group[B].entries() == []
    group[B].disk_thread.finish()
    group.network.deliver()
    assert data(leader.entries()) == [PUT], "on two of three"
    group.network.deliver()
    assert data(group[B].entries()) == [PUT]
    assert group[C].entries() == [], "committed, but not on its own disk"
    group.settle()
    assert data(group[C].entries()) == [PUT]


def test_small_writes_sync_inline_only_while_disk_is_fast(group: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    leader = group.elect(A)
    monkeypatch.setattr(writer, "MAX_INLINE_BYTES", 4 * KIB)
    leader.propose(proposal(first=1))
    assert not leader.disk_thread.waiting
    assert leader.entries() == [], "on one of three disks"
    group.network.deliver()
    assert not group[B].disk_thread.waiting
    group.network.deliver()
    assert data(leader.entries()) == [PUT]

    def sync_takes(seconds: float) -> None:
        leader.propose(proposal(5 * KIB))
        assert leader.disk_thread.waiting, "a large write syncs in the thread"
        group.clock.now_s += seconds
        leader.disk_thread.finish()
        group.settle()

    def syncs_inline() -> bool:
        leader.propose(proposal())
        waits = not leader.disk_thread.waiting
        group.settle()
        return waits

    sync_takes(0.003)
    assert syncs_inline(), "the disk can be faster"
    sync_takes(0.1)
    assert not syncs_inline(), "that would be too long"
    assert syncs_inline()
    for _ in range(writer.SYNC_SAMPLES):
        sync_takes(0.003)
    assert not syncs_inline(), "no recent sync was fast"


def test_proposals_arriving_during_wal_sync_share_one_entry(group: Group) -> None:
    leader = group.elect(A)
    leader.propose(proposal(first=1))
    leader.propose(proposal(first=2))
    leader.propose(proposal(first=3))
    group.settle()
    assert [len(entry) for entry in data(leader.entries())] == [len(PUT), 2 * len(PUT)]


def test_follower_proposals_are_forwarded_and_applied_once(group: Group) -> None:
    group.elect(A)
    group[B].propose(proposal(first=1), proposal(first=2))
    group.settle()
    for member in MEMBERS:
        assert b"".join(data(group[member].entries())) == PUT + batch(
            PutRequest(key=b"k", value=b"\0"), origin=FRONT, first=2
        )


@pytest.mark.slow
def test_proposal_without_leader_waits_and_is_applied_once_after_election(group: Group) -> None:
    group.elect(A)
    group.network.partitioned = {A}
    group.tick(25)
    assert group[B].driver.state()["leader"] in (B, C)
    group.network.partitioned = {A, B, C}
    group.tick(45)
    assert group[B].driver.state()["leader"] == 0
    group[B].propose(proposal())
    group.network.partitioned = set()
    group.tick(40)
    assert group.leader()
    assert sum(map(len, data(group[C].entries()))) == len(PUT)


def test_proposals_wait_for_the_connection_to_the_leader(group: Group) -> None:
    group.elect(A)
    members, group[B].wire.members = group[B].wire.members, {}
    group[B].propose(proposal())
    group.tick(3)
    assert data(group[B].entries()) == []
    group[B].wire.members = members
    group.tick()
    assert data(group[B].entries()) == [PUT]


def test_P11_proposal_without_a_leader_is_rejected_at_the_request_timeout(group: Group) -> None:
    group.elect(A)
    group.network.partitioned = {A, B, C}
    group.tick(25)
    group[B].propose(proposal())
    group.tick()
    assert group[B].take_replies() == []
    group.clock.now_s += 8
    group.tick()
    assert [(code, text.decode()) for _, code, text in group[B].take_replies()] == [NEVER_PROPOSED]


@pytest.mark.slow
def test_proposals_that_waited_longer_than_the_request_timeout_are_not_proposed(group: Group) -> None:
    group.elect(A)
    group.network.partitioned = {A, B, C}
    group.tick(25)
    group[B].propose(proposal())
    group.clock.now_s += 8
    group.network.partitioned = set()
    group.tick(40)
    assert group.leader()
    assert data(group[B].entries()) == []


def test_proposals_over_held_bytes_limit_are_rejected(group: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposals, "MAX_QUEUED_BYTES", 100)
    group.network.partitioned = {A, B, C}
    group[B].propose(proposal(200))
    group[B].propose(proposal(200, first=5, count=2))
    code, text = errors.REQUEST_TOO_MANY_REQUESTS
    assert group[B].take_replies() == [(5, code, text.encode()), (6, code, text.encode())]


@pytest.mark.slow
@pytest.mark.rotating
def test_burst_of_large_writes_waits_for_a_slow_quorum_at_the_smallest_memory_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = member_plan()
    for name, size_bytes in (plan.sizes(plan.min_bytes) | {"limit_bytes": plan.min_bytes}).items():
        monkeypatch.setattr(shares, name, size_bytes)
    group = Group(tmp_path)
    leader = group.elect(A)
    group[B].disk_thread.hangs = group[C].disk_thread.hangs = True
    first_index = leader.wal.last_index
    for number, member in enumerate(MEMBERS):
        group[member].propose(*(proposal(MIB, first=100 * number + count) for count in range(40)))
        group.settle()
    assert 64 <= leader.wal.last_index - first_index <= 80
    group[B].disk_thread.hangs = group[C].disk_thread.hangs = False
    group.settle()
    assert len(data(leader.entries())) == 120
    assert not any(member.take_replies() for member in group.members.values())


@pytest.mark.parametrize("member", MEMBERS)
def test_read_index_is_returned_on_any_member_after_quorum_confirms_leader(group: Group, member: int) -> None:
    group.elect(A).propose(proposal())
    group.settle()
    requester = group[member]
    requester.send_control(Kind.READ_INDEX_REQUEST, READ_INDEX_REQUEST.pack(5))
    assert not requester.links.take(Process.APPLY, Kind.READ_INDEX)
    group.settle()
    (response,) = requester.links.take(Process.APPLY, Kind.READ_INDEX)
    assert READ_INDEX.unpack_from(response, HEADER_BYTES) == (5, group[A].wal.last_index)


def test_partitioned_leader_serves_no_read_index_and_steps_down(group: Group) -> None:
    leader = group.elect(A)
    group.network.partitioned = {A}
    leader.send_control(Kind.READ_INDEX_REQUEST, READ_INDEX_REQUEST.pack(5))
    group.tick(30)
    assert not leader.links.take(Process.APPLY, Kind.READ_INDEX)
    assert leader.driver.state()["leader"] == 0, "and it stepped down, for want of a quorum"


def test_leadership_confirmation_lasts_less_than_election_timeout(group: Group) -> None:
    leader = group.elect(A)
    group.tick()
    (message,) = leader.links.take(Process.APPLY, Kind.LEADER_CONFIRMED)
    term, until = LEADER_CONFIRMED.unpack_from(message, HEADER_BYTES)
    assert term == leader.driver.state()["term"]
    assert until == pytest.approx(group.clock.now_s + 0.8)
    group.network.partitioned = {A}
    group.tick(3)
    assert not leader.links.take(Process.APPLY, Kind.LEADER_CONFIRMED)
    assert not group[B].links.take(Process.APPLY, Kind.LEADER_CONFIRMED)


def test_leader_with_stalled_apply_transfers_leadership(group: Group) -> None:
    leader = group.elect(A)
    leader.propose(proposal())
    group.settle()
    group.tick(25, stalled=[A, B])
    assert group.leader() == C


def test_leader_with_blocked_apply_transfers_leadership_without_a_writer(group: Group) -> None:
    group.elect(A)
    group.tick(20, stalled=[A, B])
    assert group.leader() == C


@pytest.mark.slow
@pytest.mark.parametrize(("ticks", "stalled", "new_entries"), [(5, [A], 0), (12, [A], 1), (50, MEMBERS, 1)])
def test_idle_leader_keeps_leadership_if_apply_is_blocked_briefly_or_on_all_members(
    group: Group, ticks: int, stalled: list[int], new_entries: int
) -> None:
    leader = group.elect(A)
    term, commit = leader.driver.term_and_commit
    group.tick(ticks, stalled=stalled)
    group.tick(30)
    assert leader.driver.term_and_commit == (term, commit + new_entries)


@pytest.mark.slow
def test_leader_keeps_leadership_if_apply_is_stalled_on_all_members(group: Group) -> None:
    """One request can take many seconds; when the first has executed it, the others are given time to do so, too."""
    leader = group.elect(A)
    leader.propose(proposal())
    group.settle()
    term, _ = leader.driver.term_and_commit
    group.tick(100, stalled=MEMBERS)
    group.tick(5, stalled=[A, C])
    group.tick(50)
    assert leader.driver.is_leader
    assert leader.driver.term_and_commit[0] == term


@pytest.mark.slow
def test_leader_keeps_leadership_if_a_follower_has_applied_only_the_entry_before_a_long_request(group: Group) -> None:
    leader = group.elect(A)
    for _ in range(2):
        leader.propose(proposal())
        group.settle()
    term, commit = leader.driver.term_and_commit
    group.tick(stalled=MEMBERS)
    group[B].send_control(Kind.PROGRESS, PROGRESS.pack(commit - 1))
    group.tick(100, stalled=MEMBERS)
    assert (group.leader(), leader.driver.term_and_commit[0]) == (A, term)


@pytest.mark.slow
def test_slow_apply_after_idle_period_does_not_trigger_leader_transfer(group: Group) -> None:
    """Apply reports nothing while idle, and then takes more than a heartbeat for the first request."""
    leader = group.elect(A)
    for _ in range(3):
        group.tick(15, stalled=MEMBERS)
        leader.propose(proposal())
        group.settle()
        group.tick(3, stalled=MEMBERS)
        assert group.leader() == A
        group.tick()


REPLIES = REPLY.pack(1, 7, 0) + b"answers"


def forwards(member: int, payload: bytes) -> Frame:
    return unpack_frame(pack_frame(FRONT, Kind.FORWARDS, 0, FORWARD.pack(member, INCARNATION, FRONT) + payload))


def test_forwarded_requests_reach_leader_and_replies_reach_current_incarnation(group: Group) -> None:
    group.elect(A)
    group[B].propose(forwards(B, b"questions"))
    group.settle()
    (request,) = group[A].links.take(Process.APPLY, Kind.FORWARDS)
    assert request[HEADER_BYTES:] == FORWARD.pack(B, INCARNATION, FRONT) + b"questions"
    response = FORWARD.pack(B, INCARNATION, FRONT) + REPLIES
    group[A].propose(unpack_frame(pack_frame(Process.APPLY, Kind.FORWARD_REPLIES, 0, response)))
    group.settle()
    (reply,) = group[B].links.take(FRONT, Kind.REPLIES)
    assert reply[HEADER_BYTES:] == REPLIES
    stale_reply = FORWARD.pack(B, INCARNATION + 1, FRONT) + REPLIES
    group[A].propose(unpack_frame(pack_frame(Process.APPLY, Kind.FORWARD_REPLIES, 0, stale_reply)))
    group.settle()
    assert not group[B].links.take(FRONT, Kind.REPLIES)


def test_move_leader_replies_once_target_is_leader(group: Group) -> None:
    leader = group.elect(A)
    group.request_change(A, Op.MOVE_LEADER, MoveLeaderRequest(targetID=C))
    assert leader.take_replies() == []
    group.settle()
    assert group.leader() == C
    assert leader.take_replies() == [(77, 0, b"")]
    group.request_change(A, Op.MOVE_LEADER, MoveLeaderRequest(targetID=C))
    assert [code for _, code, _ in leader.take_replies()] == [errors.NOT_LEADER.code]


def test_driver_state_reports_peer_connection_times(group: Group) -> None:
    since = dict(group.elect(A).driver.state()["connected_since"])
    assert since == {member: group[A].wire.connected_since(member) for member in (B, C)}


def test_move_leader_to_unreachable_member_times_out(group: Group) -> None:
    leader = group.elect(A)
    group.network.partitioned = {C}
    group.request_change(A, Op.MOVE_LEADER, MoveLeaderRequest(targetID=C))
    leader.propose(proposal())
    group.tick(12)
    status = errors.TIMEOUT_LEADER_TRANSFER
    assert leader.take_replies() == [(77, status.code, status.message.encode())]
    assert sum(map(len, data(leader.entries()))) == len(PUT), "what came meanwhile waited"


INVALID_FORWARDS = [
    b"",
    b"?",
    b"a",
    b"a" + bytes(30),
    b"c",
    b"c" + bytes(60),
    b"h?",
    b"e" + bytes(7),
    b"a" + FORWARD.pack(A, INCARNATION, FRONT) + b"a",
]


@pytest.mark.parametrize("payload", INVALID_FORWARDS, ids=repr)
def test_malformed_forward_from_peer_is_dropped_and_logged(group: Group, payload: bytes) -> None:
    leader = group.elect(A)
    leader.driver.on_forward(B, payload)
    assert not leader.take_replies()
    assert "dropped an invalid message from a peer" in leader.log.lines[-1]


def test_read_index_response_with_malformed_context_is_ignored(group: Group) -> None:
    group.elect(A)
    term = group[B].driver.term_and_commit[0]
    response = Message(MessageType.READ_INDEX_RESP, B, A, term, index=1, entries=[(0, 0, EntryType.NORMAL, b"short")])
    group[B].driver.on_messages(A, [response])
    assert not group[B].links.take(Process.APPLY, Kind.READ_INDEX)


def test_forwarded_replies_are_dropped_if_front_has_no_credit(group: Group) -> None:
    """The front retries."""
    group.elect(A)
    reply = FORWARD.pack(B, INCARNATION, FRONT) + REPLY.pack(1, 4, 0) + b"text"
    outlet = group[B].links.outlet(FRONT, Kind.REPLIES)
    outlet.position = outlet.credit_end - 1
    for _ in range(2):
        group[B].driver.on_forward(A, b"a" + reply)
    group.request_change(B, Op.MOVE_LEADER, MoveLeaderRequest(targetID=C))  # a local rejection finds no credit either
    assert len(group[B].links.take(FRONT, Kind.REPLIES)) == 1


@pytest.mark.slow
def test_internal_proposal_made_without_leader_is_dropped_on_next_election(group: Group) -> None:
    """A lease that expired under the old leader may have been renewed by the new one."""
    group.elect(A)
    group.network.partitioned = {B, C}
    group.tick(25)
    assert group[A].driver.state()["leader"] == 0
    group[A].propose(proposal(sender=Process.APPLY), proposal(first=2))
    group.network.partitioned = set()
    group.tick(40)
    assert group.leader()
    assert data(group[A].entries()) == [batch(PutRequest(key=b"k", value=b"\0"), origin=FRONT, first=2)]


@pytest.mark.slow
def test_internal_proposal_queued_behind_sync_is_dropped_on_step_down(group: Group) -> None:
    leader = group.elect(A)
    leader.propose(proposal(first=2))  # the disk is busy with this one
    leader.propose(proposal(sender=Process.APPLY))
    group.network.partitioned = {B, C}
    for _ in range(25):
        group.clock.now_s += 0.1
        leader.driver.tick()
    assert leader.driver.state()["leader"] == 0
    group.network.partitioned = set()
    group.tick(40)
    assert group.leader()
    assert b"".join(data(leader.entries())) in (b"", batch(PutRequest(key=b"k", value=b"\0"), origin=FRONT, first=2))


def test_no_old_entries_reach_apply_while_snapshot_is_being_recorded(tmp_path: Path) -> None:
    child = child_context(tmp_path, Role.RAFT)
    follower = RaftUnderTest(child, SimulatedDisk(), 1, member=B, members=MEMBERS).start()
    entries = [(2, index, EntryType.NORMAL, PUT) for index in range(2, 5)]
    follower.driver.on_messages(A, [Message(MessageType.APP, B, A, 2, 1, 1, entries=entries, commit=4)])
    while follower.disk_thread.finish():
        pass
    assert follower.driver.term_and_commit == (2, 4)
    state = Membership.restore(bootstrapped(*MEMBERS).state())
    snapshot = Snapshot(100, 2, state.conf_state(), state.state().SerializeToString())
    follower.driver.on_snapshot_received(Message(MessageType.SNAP, B, A, 2, snapshot=snapshot))
    follower.entries()
    follower.grant(1 << 20)
    assert follower.entries() == []
    follower.disk_thread.finish()
    assert follower.received.decided == [100] and len(follower.exit_reasons) == 1
    follower.stop()
    child.lifeline.close()


MISSING_ID = MemberChange(peerURLs=[url(D)])
ADD_WITHOUT_ID = pack_batch(FRONT, B, INCARNATION, 77, [pack_record(Op.MEMBER_ADD, MISSING_ID.SerializeToString())])


@pytest.mark.parametrize(
    "entry",
    [
        (0, 0, EntryType.NORMAL, b""),
        (0, 0, EntryType.NORMAL, b"no batch at all, though it is long enough to hold the header of one"),
        (0, 0, EntryType.NORMAL, PUT[:-1]),
        (0, 0, EntryType.NORMAL, PUT + b"x"),
        (0, 0, EntryType.BOOTSTRAP, b""),
        (0, 0, EntryType.CONF_CHANGE, b""),
        (0, 0, EntryType.CONF_CHANGE, b"no change"),
        (0, 0, EntryType.CONF_CHANGE, encode_change(ConfChange(((ChangeType.REMOVE, C),)))),
        (0, 0, EntryType.CONF_CHANGE, encode_change(ConfChange(((ChangeType.REMOVE, C),), context=PUT))),
        (0, 0, EntryType.CONF_CHANGE, encode_change(changes.conf_change(Op.MEMBER_ADD, MISSING_ID, ADD_WITHOUT_ID))),
        (0, 0, EntryType.CONF_CHANGE_V2, b""),
    ],
)
def test_malformed_proposal_from_peer_is_dropped(group: Group, entry: Entry) -> None:
    """In the log it would crash every member that applies it, at every start."""
    leader = group.elect(A)
    last = leader.wal.last_index
    leader.driver.on_messages(B, [Message(MessageType.PROP, A, B, entries=[entry])])
    group.settle()
    assert leader.wal.last_index == last
    assert leader.log.has("dropped a malformed proposal")


@pytest.mark.slow
def test_queued_responses_are_bounded_while_follower_wal_disk_is_full(group: Group) -> None:
    group.elect(A)
    follower = group[B]
    follower.disk.free_bytes = 0
    for number in range(30):
        group[A].propose(proposal(5 * KIB, first=1 + number))
        group.settle()
    assert follower.log.has("no disk space for the WAL")
    group.tick(300)
    writer = follower.driver._writer
    assert sum(len(work.responses) for work in writer._blocked) < 300
    follower.disk.free_bytes = 1 << 30
    group.tick(20)
    assert follower.wal.last_index == group[A].wal.last_index


def fill_log(leader: RaftUnderTest, group: Group) -> int:
    """Proposes until a proposal is rejected for lack of space; returns how many were accepted."""
    accepted = 0
    while not (rejected := leader.take_replies()):
        assert accepted < 100, "the disk never filled up"
        accepted += 1
        leader.propose(proposal(5 * KIB, first=accepted))
        group.settle()
    assert rejected == [(accepted, errors.NO_SPACE.code, errors.NO_SPACE.message.encode())]
    return accepted - 1


@pytest.mark.slow
def test_leader_with_full_wal_disk_transfers_leadership(group: Group) -> None:
    leader = group.elect(A)
    leader.disk.free_bytes = 0
    accepted = fill_log(leader, group)
    group.tick(20)
    assert group.leader() in (B, C)
    assert leader.log.has("no disk space for the WAL; transferring leadership")
    leader.propose(proposal(5 * KIB, first=accepted + 2))
    group.settle()
    new_leader = group[group.leader()]
    assert len(data(new_leader.entries())) == accepted + 1, (
        "including the proposal that did not fit in the old leader's WAL"
    )
    leader.disk.free_bytes = 1 << 30
    group.tick(20)
    assert leader.wal.last_index == new_leader.wal.last_index
    assert len(data(leader.entries())) == accepted + 1


@pytest.mark.slow
def test_leader_stays_and_serves_reads_if_all_wal_disks_are_full(group: Group) -> None:
    """It still knows the commit index, so it can serve reads."""
    leader = group.elect(A)
    for member in MEMBERS:
        group[member].disk.free_bytes = 0
    accepted = fill_log(leader, group)
    group.tick(50)
    assert group.leader() == A
    leader.send_control(Kind.READ_INDEX_REQUEST, READ_INDEX_REQUEST.pack(5))
    group.settle()
    ((number, index),) = (
        READ_INDEX.unpack_from(sent, HEADER_BYTES) for sent in leader.links.take(Process.APPLY, Kind.READ_INDEX)
    )
    assert number == 5 and index <= leader.wal.last_index
    for member in MEMBERS:
        group[member].disk.free_bytes = 1 << 30
    group.tick(20)
    leader.propose(proposal(5 * KIB, first=accepted + 2))
    group.settle()
    assert len(data(leader.entries())) == accepted + 1, "the proposal that waited for space is logged too"


@pytest.mark.slow
def test_stopping_leader_forwards_the_proposals_that_arrive_during_the_transfer(group: Group) -> None:
    leader = group.elect(A)
    leader.driver.transfer_leadership()
    group[C].propose(proposal())
    for _ in range(100):
        group.network.deliver()
        for member in MEMBERS:
            group[member].disk_thread.finish()
        if not leader.driver.is_transferring_leadership:
            break
    assert not leader.driver.is_transferring_leadership
    del group.network.drivers[A]
    group.settle()
    assert len(data(group[C].entries())) == 1
