"""Membership changes in raft's drivers: who may request one, when it is proposed, and how reads are served
meanwhile."""

from math import inf
from pathlib import Path

import pytest

from kvorum import errors
from kvorum.node.links.frames import HEADER_BYTES, LEADER_CONFIRMED, Kind, Process, pack_frame, unpack_frame
from kvorum.node.links.requests import Op, pack_batch, pack_record
from kvorum.node.membership import Membership
from kvorum.node.processes.child import Role
from kvorum.node.raft.core import ChangeType, ConfChange, EntryType, Message, MessageType, encode_change
from kvorum.pb.internal_pb2 import MemberChange
from kvorum.pb.rpc_pb2 import Member, MoveLeaderRequest, PutRequest
from tests.node.apply.entries import INCARNATION, batch
from tests.node.apply.fakes import FRONT, child_context
from tests.node.raft.driver_group import (
    MEMBERS,
    A,
    B,
    C,
    D,
    Group,
    RaftUnderTest,
    bootstrap_data,
    bootstrapped,
    data,
    proposal,
    url,
)
from tests.node.raft.simulated_disk import SimulatedDisk

PUT = batch(PutRequest(key=b"k", value=b"\0"), origin=FRONT, first=1)


def test_removed_leader_transfers_leadership_and_exits(group: Group) -> None:
    leader = group.elect(A)
    for member in MEMBERS:
        group[member].driver.membership.copy_published(Membership.restore(bootstrapped(*MEMBERS).state()).state())
    group.clock.now_s += 10
    group.request_change(B, Op.MEMBER_REMOVE, MemberChange(ID=A))
    group.settle()
    assert group[B].take_replies() == []
    group.tick(2)
    assert leader.exit_reasons == []
    group.tick(12)
    assert leader.exit_reasons, "a second after it gave its removal to apply"
    assert "permanently removed" in leader.exit_reasons[0]
    assert group[B].driver.state()["leader"] in (B, C)
    assert A in group[B].wire.removed
    assert set(group[B].wire.members) == {C}


def test_concurrent_membership_changes_are_applied_one_at_a_time(group: Group) -> None:
    leader = group.elect(A)
    for request, port in ((A, 1), (B, 2), (C, 3), (A, 4)):
        group.request_change(request, Op.MEMBER_UPDATE, MemberChange(ID=C, peerURLs=[f"http://127.0.0.1:{port}"]))
    group.tick()
    changes = [entry for entry in leader.entries() if entry[2] == EntryType.CONF_CHANGE]
    assert len(changes) == 4
    (urls,) = {member.wire.members[C] for name, member in group.members.items() if name != C}
    assert urls[0] in {f"http://127.0.0.1:{port}" for port in (1, 2, 3, 4)}


def test_membership_change_waits_for_first_entry_of_new_term(group: Group) -> None:
    group.elect(A)
    group.request_change(A, Op.MOVE_LEADER, MoveLeaderRequest(targetID=B))
    while not group[B].driver.is_leader:
        group.network.deliver()
        for member in (A, C):
            group[member].disk_thread.finish()
        if not group[B].driver.is_leader:
            group[B].disk_thread.finish()
    group.request_change(B, Op.MEMBER_UPDATE, MemberChange(ID=C, peerURLs=["http://127.0.0.1:9"]))
    group.settle()
    assert [type_ for _, _, type_, _ in group[B].entries()][-2:] == [EntryType.NORMAL, EntryType.CONF_CHANGE]


def test_joining_member_keeps_peers_missing_from_bootstrap_entry(group: Group) -> None:
    remotes = {member: (url(member),) for member in (A, C, D)}
    joiner = RaftUnderTest(group.child, SimulatedDisk(), member=B, members=(), remotes=remotes).start()
    assert set(joiner.wire.members) == {A, C, D}
    bootstrap_entry = (1, 1, EntryType.BOOTSTRAP, bootstrap_data((A, C)))
    sent = Message(MessageType.APP, B, D, 5, entries=[bootstrap_entry], commit=1)
    joiner.driver.on_messages(D, [sent])
    joiner.disk_thread.finish()
    assert joiner.entries(), "it applied the bootstrap entry with A and C"
    assert set(joiner.wire.members) == {A, C, D}, "D leads, and was added later"
    joiner.stop()


def test_single_voter_revokes_read_grant_before_adding_voter(tmp_path: Path) -> None:
    child = child_context(tmp_path, Role.RAFT, "--strict-reconfig-check=false")
    voter = RaftUnderTest(child, SimulatedDisk(), member=A, members=(A,)).start()
    assert voter.leadership()[-1][3], "it holds the read grant"
    voter.entries()
    change = MemberChange(ID=D, peerURLs=[url(D)])
    record = pack_record(Op.MEMBER_ADD, change.SerializeToString())
    voter.propose(unpack_frame(pack_frame(FRONT, Kind.CHANGES, 0, pack_batch(FRONT, A, INCARNATION, 1, [record]))))
    assert voter.entries() == []
    assert not voter.leadership()[-1][3]
    voter.send_control(Kind.READ_GRANT_RETURNED, b"")
    (entry,) = voter.entries()
    assert entry[2] == EntryType.CONF_CHANGE
    assert voter.leadership() == []
    assert set(voter.wire.members) == {D}
    voter.propose(proposal())
    voter.disk_thread.finish()
    assert voter.entries() == [], "two of two must have it now"
    voter.stop()
    child.lifeline.close()


def test_read_grant_is_restored_after_invalid_membership_change(tmp_path: Path) -> None:
    child = child_context(tmp_path, Role.RAFT, "--strict-reconfig-check=false")
    voter = RaftUnderTest(child, SimulatedDisk(), member=A, members=(A,)).start()
    record = pack_record(Op.MEMBER_UPDATE, Member(ID=D, peerURLs=[url(D)]).SerializeToString())
    voter.propose(unpack_frame(pack_frame(FRONT, Kind.CHANGES, 0, pack_batch(FRONT, A, INCARNATION, 1, [record]))))
    voter.send_control(Kind.READ_GRANT_RETURNED, b"")
    _, _, catch_up_to, single_voter = voter.leadership()[-1]
    assert single_voter and catch_up_to == voter.entries()[-1][0], (
        "entries that others may have acknowledged are applied first"
    )
    voter.stop()
    child.lifeline.close()


def test_single_voter_has_no_read_grant_while_it_has_learner(tmp_path: Path) -> None:
    """A learner may have executed, and shown, what the voter's own apply has not."""
    child = child_context(tmp_path, Role.RAFT, "--strict-reconfig-check=false")
    voter = RaftUnderTest(child, SimulatedDisk(), member=A, members=(A,)).start()
    learner = MemberChange(ID=D, peerURLs=[url(D)], isLearner=True).SerializeToString()

    def change(sequence: int, op: Op) -> None:
        batch = pack_batch(FRONT, A, INCARNATION, sequence, [pack_record(op, learner)])
        voter.propose(unpack_frame(pack_frame(FRONT, Kind.CHANGES, 0, batch)))

    change(1, Op.MEMBER_ADD)
    voter.send_control(Kind.READ_GRANT_RETURNED, b"")
    assert voter.entries()[-1][2] == EntryType.CONF_CHANGE
    assert not voter.leadership()[-1][3]
    voter.links.take(Process.APPLY, Kind.LEADER_CONFIRMED)
    voter.driver.tick()
    assert voter.leadership() == []
    (leading,) = voter.links.take(Process.APPLY, Kind.LEADER_CONFIRMED)
    assert LEADER_CONFIRMED.unpack_from(leading, HEADER_BYTES)[1] < inf, "its leadership is confirmed again and again"
    change(2, Op.MEMBER_REMOVE)
    assert voter.entries()[-1][2] == EntryType.CONF_CHANGE
    assert voter.leadership()[-1][3]
    voter.stop()
    child.lifeline.close()


def test_force_new_cluster_removes_other_members_and_keeps_data(group: Group, tmp_path: Path) -> None:
    group.elect(A)
    group[B].propose(proposal())
    group.settle()
    group[B].stop()
    child = child_context(tmp_path / "forced", Role.RAFT, "--force-new-cluster")
    last = group[B].wal.last_index
    forced = RaftUnderTest(child, group[B].disk.killed(), member=B, members=())
    forced.start()
    entries = forced.entries()
    assert sum(map(len, data(entries[:last]))) == len(PUT)
    assert [type_ for _, _, type_, _ in entries[last:]][:3] == [EntryType.NORMAL, *[EntryType.CONF_CHANGE] * 2]
    assert forced.leadership()[-1][1] == B
    assert forced.leadership() == [] and forced.wire.members == {}
    forced.propose(proposal(first=9))
    assert forced.entries()
    forced.stop()
    restarted = RaftUnderTest(child, forced.disk.killed(), member=B, members=()).start()
    written = restarted.wal.last_index
    assert written == forced.wal.last_index + 1, "only the new term's empty entry"
    restarted.stop()
    del group.members[B]
    child.lifeline.close()


def test_leaderless_member_reports_local_check_errors_before_no_leader(group: Group) -> None:
    """M5, MA24: it applies the checks that it can make locally; the other requests need a leader."""
    isolated = group.elect(A)
    for member in MEMBERS:
        group[member].driver.membership.copy_published(Membership.restore(bootstrapped(*MEMBERS).state()).state())
    group.network.partitioned = {B, C}
    group.tick(30)
    assert isolated.driver.state()["leader"] == 0
    isolated.take_replies()
    request: list[tuple[Op, MemberChange | MoveLeaderRequest, errors.Status]] = [
        (Op.MEMBER_ADD, MemberChange(ID=D, peerURLs=[url(D)]), errors.UNHEALTHY),
        (Op.MEMBER_REMOVE, MemberChange(ID=A), errors.UNHEALTHY),
        (Op.MEMBER_REMOVE, MemberChange(ID=B), errors.NO_LEADER),  # one that is down may go
        (Op.MEMBER_UPDATE, MemberChange(ID=A, peerURLs=[url(D)]), errors.NO_LEADER),
        (Op.MEMBER_PROMOTE, MemberChange(ID=B), errors.NO_LEADER),
        (Op.MOVE_LEADER, MoveLeaderRequest(targetID=B), errors.NOT_LEADER),
    ]
    for op, body, status in request:
        group.request_change(A, op, body)
        assert isolated.take_replies() == [(77, status.code, status.message.encode())], op


def test_malformed_conf_change_does_not_block_queued_changes(group: Group) -> None:
    leader = group.elect(A)
    group.request_change(A, Op.MEMBER_UPDATE, MemberChange(ID=C, peerURLs=["http://127.0.0.1:1"]))
    no_change = Message(MessageType.PROP, A, B, entries=[(0, 0, EntryType.CONF_CHANGE, b"no change")])
    leader.driver.on_messages(B, [no_change])
    group.request_change(A, Op.MEMBER_UPDATE, MemberChange(ID=C, peerURLs=["http://127.0.0.1:2"]))
    group.settle()
    assert [type_ for _, _, type_, _ in leader.entries()] == [EntryType.CONF_CHANGE] * 2


@pytest.mark.parametrize("op", [Op.MEMBER_REMOVE, Op.MOVE_LEADER, Op.PUT])
def test_forwarded_change_other_than_promotion_is_dropped(group: Group, op: Op) -> None:
    leader = group.elect(A)
    record = pack_record(op, MemberChange(ID=C).SerializeToString())
    leader.driver.on_forward(B, b"c" + pack_batch(FRONT, B, INCARNATION, 1, [record]))
    assert "dropped an invalid message from a peer" in leader.log.lines[-1]
    group.settle()
    assert not leader.entries() and not group[B].take_replies()


def test_forwarded_member_add_revokes_read_grant_first(tmp_path: Path) -> None:
    child = child_context(tmp_path, Role.RAFT, "--strict-reconfig-check=false")
    voter = RaftUnderTest(child, SimulatedDisk(), member=A, members=(A,)).start()
    voter.leadership()
    voter.entries()
    record = pack_record(Op.MEMBER_ADD, MemberChange(ID=D, peerURLs=[url(D)]).SerializeToString())
    context = pack_batch(FRONT, B, INCARNATION, 1, [record])
    change = encode_change(ConfChange(((ChangeType.ADD_VOTER, D),), context=context))
    request = Message(MessageType.PROP, A, B, entries=[(0, 0, EntryType.CONF_CHANGE, change)])
    voter.driver.on_messages(B, [request])
    assert voter.entries() == []
    assert [single_voter for *_, single_voter in voter.leadership()] == [False]
    voter.send_control(Kind.READ_GRANT_RETURNED, b"")
    assert [type_ for _, _, type_, _ in voter.entries()] == [EntryType.CONF_CHANGE]
    assert voter.leadership() == []
    voter.stop()
    child.lifeline.close()


def test_read_grant_is_not_restored_between_queued_changes(tmp_path: Path) -> None:
    child = child_context(tmp_path, Role.RAFT, "--strict-reconfig-check=false")
    voter = RaftUnderTest(child, SimulatedDisk(), member=A, members=(A,)).start()
    voter.leadership()
    for sequence, port in enumerate((1, 2)):
        change = MemberChange(ID=A, peerURLs=[f"http://127.0.0.1:{port}"])
        record = pack_record(Op.MEMBER_UPDATE, change.SerializeToString())
        voter.propose(
            unpack_frame(pack_frame(FRONT, Kind.CHANGES, 0, pack_batch(FRONT, A, INCARNATION, sequence, [record])))
        )
    voter.entries()
    assert [single_voter for *_, single_voter in voter.leadership()] == [False]
    voter.send_control(Kind.READ_GRANT_RETURNED, b"")
    last = voter.entries()[-1]
    assert last[2] == EntryType.CONF_CHANGE
    ((_, _, catch_up_to, single_voter),) = voter.leadership()
    assert single_voter and catch_up_to == last[0]
    voter.stop()
    child.lifeline.close()


@pytest.mark.slow
def test_learner_promotions_are_counted_only_on_leader(group: Group) -> None:
    leader = group.elect(A)
    learner = group.add(D, ()).start()
    learner.driver.membership.copy_published(bootstrapped(*MEMBERS).state())
    group.tick(60)  # until all have been connected for long enough
    group.request_change(A, Op.MEMBER_ADD, MemberChange(ID=D, peerURLs=[url(D)], isLearner=True))
    group.network.partitioned = {D}
    group.settle()
    promotion = MemberChange(ID=D)
    group.request_change(A, Op.MEMBER_PROMOTE, promotion)
    group.request_change(B, Op.MEMBER_PROMOTE, promotion)
    group.request_change(A, Op.MEMBER_PROMOTE, MemberChange(ID=0xE))
    group.settle()
    group.network.partitioned = set()
    group.tick(10)
    assert learner.driver.state()["metrics"]["etcd_server_is_learner"] == 1
    group.request_change(B, Op.MEMBER_PROMOTE, promotion)
    group.tick(2)
    group.request_change(A, Op.MEMBER_PROMOTE, MemberChange(ID=B))
    group.settle()
    metrics = leader.driver.state()["metrics"]
    assert metrics["etcd_server_learner_promote_successes"] == 1
    assert metrics["etcd_server_learner_promote_failures"] == [
        [[errors.LEARNER_NOT_READY.message], 2],
        [[errors.MEMBER_NOT_FOUND.message], 1],
        [[errors.MEMBER_NOT_LEARNER.message], 1],
    ]
    for member in (B, C, D):
        metrics = group[member].driver.state()["metrics"]
        assert metrics["etcd_server_learner_promote_successes"] == 0
        assert metrics["etcd_server_learner_promote_failures"] == []
        assert metrics["etcd_server_is_learner"] == 0
