"""Where the peer port does not prove membership, a join needs root's permission, and uses it up."""

import pytest

from kvorum.base.protocol.admission import NEEDS_PERMISSION, Admission
from kvorum.node.join import rules
from kvorum.node.links.requests import Op
from kvorum.pb.internal_pb2 import Cause
from kvorum.pb.join_pb2 import JoinRequest
from tests.node.join.leader import NEW, Leader, url

ADDED = 50
DENIED = "a join needs root's permission"


@pytest.fixture
def leader():
    leader = Leader()
    leader.options = {"admission": Admission.SHARED_CA}
    return leader


def permit(leader, number, **fields):
    """`member add`."""
    leader.apply(Op.MEMBER_ADD, ID=ADDED, peerURLs=[url(number)], **fields)
    leader.down |= {ADDED}


@pytest.mark.parametrize("admission", NEEDS_PERMISSION)
@pytest.mark.parametrize("number", [3, 4], ids=["at a member's address", "at a new address"])
def test_newcomer_without_permission_changes_nothing(leader, admission, number):
    leader.options = {"admission": admission}
    leader.down = {3}
    before = leader.membership.state()
    assert f"{NEEDS_PERMISSION[admission]}, so {DENIED}" in leader.admit(number)
    assert leader.membership.state() == before


def test_dead_disk_is_replaced_by_the_two_commands_that_the_leader_names(leader):
    leader.down = {3}
    add = f"run `kvorumctl member add m3 --peer-urls={url(3)}`"
    assert leader.admit(3).endswith(f"run `kvorumctl member remove 3`, then {add}")
    leader.apply(Op.MEMBER_REMOVE, ID=3, cause=Cause.BARRED)
    assert leader.admit(3).endswith(f"at a running member, {add}")
    permit(leader, 3)
    assert [leader.admit(3) for _ in range(3)] == ["PERMITTED", "JOINED", "START"]
    assert [member.ID for member in leader.membership.joining()] == [NEW]


def test_removal_of_a_running_member_is_not_advised(leader):
    assert "may still be running" in leader.admit(3)


@pytest.mark.parametrize("progress", ["added", "started", "promoted"])
def test_permission_is_used_up_by_one_join(leader, progress):
    permit(leader, 4)
    assert [leader.admit(4), leader.admit(4)] == ["PERMITTED", "JOINED"]
    if progress != "added":
        leader.publish(NEW)
    if progress == "promoted":
        leader.apply(Op.MEMBER_PROMOTE, ID=NEW, cause=Cause.JOINED)
    leader.down = {NEW}
    assert DENIED in leader.admit(4, member_id=NEW + 1)
    leader.apply(Op.MEMBER_REMOVE, ID=NEW, cause=Cause.BARRED)
    assert DENIED in leader.admit(4, member_id=NEW + 1)


@pytest.mark.parametrize("is_half_used", [False, True])
def test_permission_holds_only_at_its_peer_url(leader, is_half_used):
    permit(leader, 4)
    if is_half_used:
        assert leader.admit(4) == "PERMITTED"
    before = leader.membership.state()
    assert DENIED in leader.admit(5)
    assert "cannot reach" in leader.admit(4, reached=[])
    both = JoinRequest(id=NEW, name="m4", peer_urls=[url(4), url(5)])
    assert DENIED in rules.admit(both, both.peer_urls, leader._view()).reason
    assert leader.membership.state() == before


def test_newcomer_that_restarts_before_it_is_added_keeps_the_permission(leader):
    permit(leader, 4)
    assert [leader.admit(4), leader.admit(4, NEW + 1), leader.admit(4, NEW + 1)] == ["PERMITTED", "JOINED", "START"]


def test_added_learner_joins_and_is_not_promoted(leader):
    permit(leader, 4, isLearner=True)
    assert [leader.admit(4) for _ in range(3)] == ["PERMITTED", "JOINED", "START"]
    assert not leader.membership.joining()


@pytest.mark.parametrize("cause", [Cause.NO_CAUSE, Cause.BARRED, Cause.REPLACED, Cause.DAMAGED, Cause.ABANDONED])
def test_other_removal_is_no_permission(leader, cause):
    leader.apply(Op.MEMBER_REMOVE, ID=3, cause=cause)
    assert DENIED in leader.admit(3)


def test_removal_with_may_rejoin_permits_one_join(leader):
    leader.apply(Op.MEMBER_REMOVE, ID=3, cause=Cause.RELEASED)
    assert [leader.admit(3), leader.admit(3)] == ["JOINED", "START"]
    leader.down = {NEW}
    assert DENIED in leader.admit(3, NEW + 1)


def test_damaged_member_is_not_removed_and_learns_the_commands(leader):
    reason = leader.discard(3)
    assert reason.endswith(f"`kvorumctl member remove 3`, then run `kvorumctl member add m3 --peer-urls={url(3)}`")
    assert leader.membership.get(3) is not None
    leader.down = {2}
    assert "needs 2 other voters" in leader.discard(3)
