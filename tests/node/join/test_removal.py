"""A waiting member that was one of two voters keeps its vote until the other voter cannot forget the removal."""

from contextlib import closing
from unittest.mock import Mock

import pytest

from kvorum.node.eligibility import Fence, FenceCause
from kvorum.node.identity import MemberIdentity
from kvorum.node.join.steps import StepLog
from kvorum.node.join.waiting import JOIN_STATUS, OldData, OtherAddress, Settings, WaitingMember
from kvorum.node.links.requests import Op
from kvorum.node.raft.host import JoinHost
from kvorum.node.raft.wal.errors import LogFull
from kvorum.pb.internal_pb2 import Cause, MemberChange
from tests.node.apply.fakes import LogCapture
from tests.node.raft.driver_group import CLUSTER, A, B, D, Group, url

IDENTITY = MemberIdentity(B, CLUSTER, True, ())
WAITING = pytest.mark.parametrize(
    "state",
    [OldData(IDENTITY, "its WAL is missing", has_served=False), OtherAddress(IDENTITY, ("http://127.0.0.1:1",))],
    ids=["unmounted WAL", "other address"],
)


@pytest.fixture
def two(tmp_path):
    host = JoinHost(CLUSTER, float, str, str, lambda _urls: None, StepLog(LogCapture().logger))
    flags = "--join=127.0.0.1:2379", "--address=127.0.0.1:2379", "--strict-reconfig-check=false"
    with closing(Group(tmp_path, *flags, initial_members=(A, B), join_host=host)) as group:
        group.elect(A)
        yield group


def remove_b(group):
    group.request_change(A, Op.MEMBER_REMOVE, MemberChange(ID=B, cause=Cause.RELEASED))
    group.tick(5)
    assert group[A].driver.membership.is_removed(B)


def poll(state, group, reachable):
    """Polls once as the waiting member B, and returns its disk."""
    disk = Mock(discard_obstacle=str)
    settings = Settings("b", (url(B),), (url(A), url(B), url(D)))
    steps = WaitingMember(settings, state, disk, lambda: 99, StepLog(LogCapture().logger)).poll()

    def respond(call):
        if call.url != url(reachable):
            return "timed out"
        driver = group[reachable].driver
        return driver.join_status() if call.method == JOIN_STATUS else driver.on_join_request(call.request, [url(B)])

    responses = None
    try:
        while True:
            responses = [respond(call) for call in steps.send(responses)]
    except StopIteration:
        return disk


@WAITING
def test_member_keeps_its_vote_and_data_while_the_leader_cannot_persist_the_removal(two, state, monkeypatch):
    append = two[A].wal.append

    def append_only_entries(entries, hard_state=None):
        if not entries:
            raise LogFull("no space")
        return append(entries, hard_state)

    with monkeypatch.context() as patched:
        patched.setattr(two[A].wal, "append", append_only_entries)
        remove_b(two)
        assert poll(state, two, A).method_calls == []
    two.tick()
    disk = poll(state, two, A)
    disk.save_fence.assert_called_once_with(Fence(FenceCause.REMOVED, B))
    assert disk.discard.called == isinstance(state, OldData), "the other state discards at its next poll"


@WAITING
def test_member_keeps_its_vote_if_only_a_learner_reports_the_removal(two, state):
    two.add(D, ()).start()
    two.request_change(A, Op.MEMBER_ADD, MemberChange(ID=D, peerURLs=[url(D)], isLearner=True))
    two.tick(5)
    remove_b(two)
    assert B in two[D].driver.join_status().removed, "a member without data must not take this ID"
    assert poll(state, two, D).method_calls == []
    poll(state, two, A).save_fence.assert_called_once_with(Fence(FenceCause.REMOVED, B))
