"""A waiting member that was one of two voters keeps its vote until the other voter cannot forget the removal."""

from contextlib import closing, contextmanager
from unittest.mock import Mock, call

import pytest

from kvorum.base.protocol.admission import Admission
from kvorum.node.eligibility import Fence, FenceCause
from kvorum.node.identity import MemberIdentity
from kvorum.node.join.steps import StepLog
from kvorum.node.join.waiting import JOIN_STATUS, OldData, OtherAddress, Settings, WaitingMember
from kvorum.node.links.requests import Op
from kvorum.node.raft.host import JoinHost
from kvorum.node.raft.wal.errors import LogFull
from kvorum.pb.internal_pb2 import Cause, MemberChange
from tests.node.apply.fakes import LogCapture
from tests.node.raft.driver_group import CLUSTER, A, B, C, D, Group, url

IDENTITY = MemberIdentity(B, CLUSTER, True, ())
WAITING = pytest.mark.parametrize(
    "state",
    [OldData(IDENTITY, "its WAL is missing", has_served=False), OtherAddress(IDENTITY, ("http://127.0.0.1:1",))],
    ids=["unmounted WAL", "other address"],
)


@pytest.fixture
def two(tmp_path):
    host = JoinHost(CLUSTER, float, lambda: Admission.AUTOMATIC, str, lambda _urls: None, StepLog(LogCapture().logger))
    flags = "--join=127.0.0.1:2379", "--address=127.0.0.1:2379", "--strict-reconfig-check=false", "--max-learners=2"
    with closing(Group(tmp_path, *flags, initial_members=(A, B), join_host=host)) as group:
        group.elect(A)
        yield group


def remove_b(group):
    group.request_change(A, Op.MEMBER_REMOVE, MemberChange(ID=B, cause=Cause.RELEASED))
    group.tick(5)
    assert group[A].driver.membership.is_removed(B)


def add_learner(group, member, address):
    group.request_change(A, Op.MEMBER_ADD, MemberChange(ID=member, peerURLs=[url(address)], isLearner=True))
    group.tick(5)
    assert group[A].driver.membership.get(member)


def poll(state, group, *reachable, listed=(A, B, D)):
    """Polls once as the waiting member B, and returns its disk and the member."""
    disk = Mock(discard_obstacle=str)
    settings = Settings("b", (url(B),), tuple(map(url, listed)))
    waiting = WaitingMember(settings, state, disk, lambda: 99, StepLog(LogCapture().logger))
    steps, drivers = waiting.poll(), {url(member): group[member].driver for member in reachable}

    def respond(rpc):
        if (driver := drivers.get(rpc.url)) is None:
            return "timed out"
        return driver.join_status() if rpc.method == JOIN_STATUS else driver.on_join_request(rpc.request, [url(B)])

    responses = None
    try:
        while True:
            responses = [respond(rpc) for rpc in steps.send(responses)]
    except StopIteration:
        return disk, waiting


@contextmanager
def unpersisted_removal(group):
    """A applies the removal of B, but has no space to record that it is committed."""
    append = group[A].wal.append

    def append_only_entries(entries, hard_state=None):
        if not entries:
            raise LogFull("no space")
        return append(entries, hard_state)

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(group[A].wal, "append", append_only_entries)
        remove_b(group)
        assert B in group[A].driver.join_status().still_needed
        yield


@WAITING
def test_member_keeps_its_vote_and_data_while_the_leader_cannot_persist_the_removal(two, state):
    with unpersisted_removal(two):
        disk, waiting = poll(state, two, A)
    assert (disk.method_calls, waiting.identity) == ([], None)
    if isinstance(state, OldData):
        assert waiting.reason.endswith("the leader has no disk space for its WAL")
    else:
        assert "the leader has not confirmed that yet" in waiting.reason
        assert f"at its previous peer URL {state.registered_urls[0]}" in waiting.reason
    two.tick()
    disk, _ = poll(state, two, A)
    disk.save_fence.assert_called_once_with(Fence(FenceCause.REMOVED, B))
    assert disk.discard.called == isinstance(state, OldData), "the other state discards at its next poll"


@pytest.mark.parametrize("is_learner", [True, False])
def test_removed_member_is_advised_to_return_only_to_a_single_voter(two, is_learner, monkeypatch):
    with unpersisted_removal(two):
        status = two[A].driver.join_status()
    status.members.add(ID=D, peerURLs=[url(D)], isLearner=is_learner)
    monkeypatch.setattr(two[A].driver, "join_status", lambda: status)
    _, waiting = poll(OtherAddress(IDENTITY, ("http://127.0.0.1:1",)), two, A)
    assert "the leader has not confirmed that yet" in waiting.reason
    assert ("at its previous peer URL" in waiting.reason) == is_learner


def test_member_behind_nat_starts_while_its_removal_is_unconfirmed(two):
    with unpersisted_removal(two):
        disk, waiting = poll(OtherAddress(IDENTITY, (url(B),)), two, A)
    assert (disk.method_calls, waiting.identity) == ([], IDENTITY)


def test_copy_of_a_running_member_is_fenced_while_its_removal_is_unconfirmed(two):
    original = two[B].driver.join_status()  # B has not learned of its removal yet
    with unpersisted_removal(two), pytest.MonkeyPatch.context() as patched:
        patched.setattr(two[B].driver, "join_status", lambda: original)
        disk, waiting = poll(OtherAddress(IDENTITY, (url(B),)), two, A, B)
    assert (disk.method_calls, waiting.identity) == ([call.save_fence(Fence(FenceCause.COPY, B))], None)


@WAITING
@pytest.mark.parametrize("is_readmitted", [False, True])
@pytest.mark.parametrize("listed", [(A, B, D), (B, D)], ids=["voter is listed", "voter is not listed"])
def test_only_the_single_voter_confirms_a_removal_that_its_learner_knows_of(two, state, listed, is_readmitted):
    two.add(D, ()).start()
    add_learner(two, D, D)
    remove_b(two)
    if is_readmitted:
        add_learner(two, C, B)
    assert B in two[D].driver.join_status().removed, "a member without data must not take this ID"
    disk, waiting = poll(state, two, D, listed=listed)
    assert (disk.method_calls, waiting.identity) == ([], None)
    disk, _ = poll(state, two, A, D, listed=listed)
    disk.save_fence.assert_called_once_with(Fence(FenceCause.REMOVED, B))
    assert disk.discard.called == isinstance(state, OldData)
