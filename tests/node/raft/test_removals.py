"""When a removed member exits, so that the remaining members can always elect a leader (M17, M18)."""

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from kvorum.node.links.requests import Op
from kvorum.node.raft.core import (
    ConfState,
    EntryType,
    MemoryStorage,
    Message,
    MessageType,
    RaftConfig,
    RawNode,
    Snapshot,
)
from kvorum.node.raft.core.messages import HardState
from kvorum.node.raft.start import initial_hard_state
from kvorum.node.raft.wal.errors import LogFull
from kvorum.node.raft.wal.log import WriteAheadLog
from kvorum.pb.internal_pb2 import MemberChange
from tests.node.raft.driver_group import A, B, C, D, Group, RaftUnderTest, bootstrapped, url
from tests.node.raft.simulated_disk import SimulatedDirectory, SimulatedDisk


@pytest.fixture
def two(tmp_path: Path, threaded_sync: None) -> Iterator[Group]:
    group = Group(tmp_path, "--strict-reconfig-check=false", initial_members=(A, B))
    yield group
    group.close()


def remove(group: Group, via: int, member: int) -> None:
    group.request_change(via, Op.MEMBER_REMOVE, MemberChange(ID=member))


def step(group: Group) -> None:
    """Delivers every message in flight, and completes one sync on each disk."""
    group.network.deliver()
    for member in group.members.values():
        member.disk_thread.finish()


def until_removed(group: Group, member: int, removed: int) -> RaftUnderTest:
    """Runs until `member` has applied the removal, and no further."""
    for _ in range(20):
        if group[member].driver.membership.is_removed(removed):
            return group[member]
        step(group)
    raise AssertionError("it is not executed")


def after_power_loss(group: Group, member: int, random: Random) -> RaftUnderTest:
    """Restarts a member after a power loss; its store retains only the bootstrap entry."""
    disk = group[member].disk.crash(random)
    return RaftUnderTest(group.child, disk, member=member, members=(), clock=group.clock).start(
        1, 1, bootstrapped(A, B)
    )


@pytest.mark.slow
def test_remaining_voter_leads_after_power_loss_following_follower_removal(two: Group) -> None:
    two.elect(A)
    remove(two, A, B)
    leader = until_removed(two, A, B)
    assert leader.wire.removed == {B}, "the removed member is notified and exits"
    for seed in range(20):
        restarted = after_power_loss(two, A, Random(seed))
        assert restarted.driver.is_leader
        restarted.stop()


@pytest.mark.slow
def test_remaining_voter_leads_after_power_loss_following_leader_removal(two: Group) -> None:
    two.elect(A)
    remove(two, A, A)
    two.network.deliver()
    follower = two[B]
    assert follower.disk_thread.finish()
    term, _ = follower.driver.term_and_commit
    heartbeat = Message(MessageType.HEARTBEAT, B, A, term, commit=follower.wal.last_index)
    follower.driver.on_messages(A, [heartbeat])
    assert follower.wire.removed == {A}
    for seed in range(20):
        restarted = after_power_loss(two, B, Random(seed))
        assert restarted.driver.is_leader
        restarted.stop()


def test_removed_member_is_not_rejected_until_removal_commit_is_persisted(
    two: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = two.elect(A)
    append = leader.wal.append

    def append_to_full_wal(entries: object, hard_state: HardState | None = None) -> int:
        if not entries:
            raise LogFull("no room")
        return append(entries, hard_state)  # type: ignore[arg-type]  # as it was given

    with monkeypatch.context() as patched:
        patched.setattr(leader.wal, "append", append_to_full_wal)
        remove(two, A, B)
        until_removed(two, A, B)
        leader.driver.tick()
        assert leader.wire.removed == set()
        assert set(leader.wire.members) == set()
    leader.driver.tick()
    assert leader.wire.removed == {B}


def test_removed_voter_of_two_exits_only_when_survivor_confirms(two: Group) -> None:
    """The other voter needs this one's vote until it knows of the removal."""
    leader = two.elect(A)
    remove(two, A, A)
    until_removed(two, A, A)
    two.network.partitioned = {B}
    two.tick(50)
    assert leader.exit_reasons == []
    assert not two[B].driver.membership.is_removed(A)
    two.network.partitioned = set()
    two.tick(30)
    assert two[B].driver.is_leader
    assert two[B].wire.removed == {A}
    leader.driver.on_removed()
    assert "permanently removed" in leader.exit_reasons[0]


def test_removed_member_keeps_its_grace_period_when_a_peer_reports_the_removal(two: Group) -> None:
    """Otherwise it could exit before it has responded to the request that removed it."""
    leader = two.elect(A)
    remove(two, A, A)
    until_removed(two, A, A)
    leader.driver.on_removed()
    assert leader.exit_reasons == []
    two.tick(30)
    assert "permanently removed" in leader.exit_reasons[0]


def remove_while_its_disk_hangs(group: Group, member: int) -> RaftUnderTest:
    """The member gets the request for its own removal. The other two commit it, and report it to the member."""
    group.elect(A)
    group.clock.now_s += 10  # for the strict check
    slow = group[member]
    slow.entries()
    slow.disk_thread.hangs = True
    remove(group, member, member)
    group.settle()
    assert group[C].wire.removed == {member}
    slow.driver.on_removed()
    return slow


@pytest.mark.parametrize("member", [A, B], ids=["leader", "follower"])
def test_member_with_a_slow_disk_delivers_its_removal_to_apply_before_it_exits(group: Group, member: int) -> None:
    """Otherwise its client would get an error for a removal that has succeeded."""
    slow = remove_while_its_disk_hangs(group, member)
    group.tick(20)
    assert slow.exit_reasons == []
    slow.disk_thread.hangs = False
    group.tick(12)
    assert EntryType.CONF_CHANGE in [type_ for _, _, type_, _ in slow.entries()]
    assert "permanently removed" in slow.exit_reasons[0]


@pytest.mark.parametrize("member", [A, B], ids=["leader", "follower"])
def test_removed_member_with_a_hanging_disk_exits_after_the_request_timeout(group: Group, member: int) -> None:
    slow = remove_while_its_disk_hangs(group, member)
    group.clock.now_s += group.child.config.request_timeout_s
    slow.driver.tick()
    assert "permanently removed" in slow.exit_reasons[0]


def test_member_that_lacks_its_removal_exits_as_soon_as_a_peer_reports_it(group: Group) -> None:
    group.elect(A)
    group[B].driver.on_removed()
    assert "permanently removed" in group[B].exit_reasons[0]


@pytest.mark.parametrize(("survivor_term", "committed"), [(1, 2), (2, 1)])
def test_removed_member_with_a_longer_log_reports_its_commit_index(survivor_term, committed):
    """The survivor of two voters has crashed and lost its commit index. It commits only an entry that matches."""

    def core(member, voters, terms, commit):
        log = MemoryStorage()
        log.install(Snapshot(1, 1, ConfState(voters)))
        log.append([(term, index, EntryType.NORMAL, b"") for index, term in enumerate(terms, 2)])
        return RawNode(RaftConfig(member, 10, 1), log, HardState(3, 0, commit), ConfState(voters), Random(1))

    survivor, removed = core(A, (A, B), [survivor_term], 1), core(B, (A,), [1, 3], 2)
    survivor.campaign()
    for sender, receiver in ((survivor, removed), (removed, survivor)):
        (message,) = sender.ready().messages
        receiver.step(message)
    assert message.reject
    assert survivor.commit == committed


def test_learner_of_single_voter_does_not_reject_removed_member_until_promoted(two: Group) -> None:
    """The voter itself may not know it yet."""
    leader = two.elect(A)
    two.add(D, ()).start()
    two.request_change(A, Op.MEMBER_ADD, MemberChange(ID=D, peerURLs=[url(D)], isLearner=True))
    two.tick(5)
    remove(two, A, B)
    two.tick(5)
    assert leader.wire.removed == {B}
    assert two[D].driver.membership.is_removed(B)
    assert two[D].wire.removed == set()
    two.request_change(A, Op.MEMBER_PROMOTE, MemberChange(ID=D))
    two.tick(5)
    assert not two[D].driver.state()["is_learner"]
    assert two[D].wire.removed == {B}, "it votes now, and had to know for that"


CHANGE, NORMAL = EntryType.CONF_CHANGE, EntryType.NORMAL


@pytest.mark.parametrize(
    ("types", "known", "commit"),
    [
        ((), 1, 1),
        ((NORMAL, NORMAL), 1, 1),
        ((NORMAL, CHANGE), 1, 1),
        ((NORMAL, CHANGE, NORMAL, CHANGE, NORMAL), 1, 3),
        ((CHANGE, CHANGE, CHANGE), 1, 3),
        ((CHANGE, CHANGE, NORMAL), 2, 2),
        ((CHANGE, CHANGE, NORMAL), 4, 4),
    ],
)
def test_all_conf_changes_but_last_count_as_committed_at_startup(
    types: tuple[EntryType, ...], known: int, commit: int
) -> None:
    """A leader had applied each of them when it proposed the next one."""
    with WriteAheadLog.create(SimulatedDirectory(SimulatedDisk()), b"", segment_bytes=4096) as log:
        log.append([(1, 1, EntryType.BOOTSTRAP, b"")], HardState(1, 0, 1))
        log.append([(2, 2 + offset, type_, b"x") for offset, type_ in enumerate(types)], HardState(2, A, 1))
        assert initial_hard_state(log, known) == HardState(2, A, commit)
