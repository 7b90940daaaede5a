"""The leader's decisions for --join, on the replicated state that they lead to."""

import pytest

from kvorum.node.capabilities import THIS_RELEASE, Release
from kvorum.node.cluster_settings import QuotaUse
from kvorum.node.corruption import PeerHash, StoreHash, compare_with_majority
from kvorum.node.join import rules
from kvorum.node.links.requests import Op
from kvorum.node.membership import JOIN_TABLE
from kvorum.pb.internal_pb2 import Cause
from kvorum.pb.rpc_pb2 import Member
from tests.node.join.leader import DAY_S, NEW, Leader, url


def test_wiped_member_replaces_its_disconnected_predecessor():
    leader = Leader()
    assert "may still be running" in leader.admit(3)
    leader.down = {3}
    assert "cannot reach this member" in leader.admit(3, reached=[])
    assert [leader.admit(3) for _ in range(3)] == ["REPLACED", "JOINED", "START"]
    assert [member.ID for member in leader.membership.joining()] == [NEW]
    assert leader.membership.join.repaired == [3] and not leader.membership.join.departures


def test_id_that_was_added_for_another_address_is_not_admitted():
    leader = Leader()
    assert [leader.admit(4), leader.admit(5), leader.admit(4)] == ["JOINED", "NEW_ID", "START"]


def test_newcomer_that_restarts_before_its_first_start_replaces_its_unused_id():
    leader = Leader()
    assert leader.admit(4) == "JOINED"
    leader.down = {NEW}
    assert [leader.admit(4, member_id=NEW + 1) for _ in range(3)] == ["REPLACED", "JOINED", "START"]


def test_id_that_has_run_or_was_removed_is_never_admitted():
    leader = Leader()
    assert leader.admit(3, member_id=3) == "NEW_ID"
    leader.apply(Op.MEMBER_REMOVE, ID=3)
    assert leader.admit(3, member_id=3) == "NEW_ID"


@pytest.mark.parametrize(
    ("size", "down", "outcome"),
    [
        (2, {2}, "at least three voters"),
        (3, {2, 3}, "needs 2 other voters that are healthy, and there are 1"),
        (4, {2, 3}, "needs 3 other voters"),
        (5, {2, 3, 4}, "needs 3 other voters"),
        (5, {2, 3}, ""),
    ],
)
def test_voter_is_removed_only_if_the_others_are_a_quorum(size, down, outcome):
    for request, cause in ((Leader.admit, "REPLACED"), (Leader.discard, "DAMAGED")):
        leader = Leader(size)
        leader.down = down
        assert (outcome or cause) in request(leader, 2)


def test_damaged_member_may_discard_only_after_the_others_have_stored_its_removal():
    leader = Leader()
    assert leader.discard(3) == "DAMAGED"
    leader.options["matches"] = {1: 5, 2: 4}
    assert "too few of the other members" in leader.discard(3)
    leader.options.clear()
    assert leader.discard(3) == leader.discard(3, damage="") == "DISCARD"


def test_discards_happen_one_at_a_time_and_once_per_interval():
    leader = Leader(5)
    leader.options["repair_interval_s"] = 0
    assert leader.discard(5) == "DAMAGED"
    assert "still in progress" in leader.discard(4)
    assert leader.admit(5) == "JOINED"
    assert "still joining" in leader.discard(4)
    leader.apply(Op.MEMBER_PROMOTE, ID=NEW, cause=Cause.JOINED)
    for unix_s in (11 * DAY_S - 1, 10 * DAY_S - 60):  # the next leader's clock may be behind
        leader.options = {"unix_s": unix_s}
        assert "--repair-interval (24h0m0s)" in leader.discard(4)
    leader.options = {"unix_s": 11 * DAY_S}
    assert leader.discard(4) == "DAMAGED"


@pytest.mark.parametrize("has_rejoined", [False, True])
def test_member_that_dies_during_its_repair_does_not_block_the_next_one(has_rejoined):
    leader = Leader(5)
    leader.options["repair_interval_s"] = 0
    assert leader.discard(5) == "DAMAGED"
    leader.down = {5, NEW}
    if has_rejoined:
        assert (leader.admit(5), leader.discard(4)) == ("JOINED", "ABANDONED")
    assert leader.discard(4) == "DAMAGED"


def test_member_add_is_not_advised_while_the_leader_admits_no_member():
    leader = Leader()
    leader.apply(Op.MEMBER_REMOVE, ID=3)
    leader.options["obstacle"] = "restart it without that flag"
    assert "without that flag" in (reason := leader.discard(3)) and "member add" not in reason


def test_operator_removal_bars_the_address_until_member_add():
    leader = Leader()
    leader.apply(Op.MEMBER_REMOVE, ID=3, cause=Cause.BARRED)
    assert "kvorumctl member add m3 --peer-urls=http://m3:2380" in leader.admit(3)
    assert "an operator has removed this member" in leader.discard(3)
    leader.apply(Op.MEMBER_ADD, ID=7, peerURLs=[url(3)])
    leader.down = {7}
    assert [leader.admit(3) for _ in range(3)] == ["REPLACED", "JOINED", "START"]


def test_member_that_was_removed_without_a_cause_keeps_its_data():
    """--force-new-cluster removes members in this way."""
    leader = Leader()
    leader.apply(Op.MEMBER_REMOVE, ID=3)
    assert JOIN_TABLE not in leader.rows
    assert "may have writes that the cluster lacks" in leader.discard(3)


def test_released_member_rejoins_only_after_a_restart():
    leader = Leader()
    leader.apply(Op.MEMBER_REMOVE, ID=3, cause=Cause.RELEASED)
    assert "at its next start" in leader.discard(3, damage="", has_served=True)
    assert leader.discard(3, damage="") == "DISCARD"


def test_operator_learner_stays_a_learner_and_yields_its_slot_while_it_is_down():
    leader = Leader()
    leader.apply(Op.MEMBER_ADD, ID=4, peerURLs=[url(4)], isLearner=True)
    assert "--max-learners" in leader.admit(5)
    leader.down = {4}
    leader.complete_repair(5, 50)
    assert leader.membership.get(4) is not None
    assert [leader.admit(4) for _ in range(3)] == ["REPLACED", "JOINED", "START"]
    assert leader.membership.get(NEW).isLearner and not leader.membership.joining()


def test_automatic_changes_wait_for_the_upgrade_of_every_other_member():
    leader = Leader()
    leader.publish(2, Release("0.13.0", THIS_RELEASE.capabilities - {"join"}))
    assert leader.admit(4) == leader.discard(3) == "--join requires an upgrade of member 2 (m2)"
    leader.down = {2}
    assert leader.admit(2) == "REPLACED"


def test_leader_with_an_obstacle_changes_nothing():
    leader = Leader()
    leader.down, leader.options = {3}, {"obstacle": "no"}
    assert leader.admit(3) == leader.admit(4) == leader.discard(3) == "no"


def test_newcomer_needs_a_unique_name_and_the_capabilities_of_the_store():
    leader = Leader()
    assert "has this name at another address" in leader.admit(4, name="m2")
    leader.membership.store_format = 2
    assert "capabilities that this release lacks: auth" in leader.admit(4)


@pytest.mark.parametrize(
    ("hashes", "voters", "outvoted"),
    [
        ("aab", 3, (3,)),
        ("baa", 3, (1,)),
        ("aaa", 3, None),
        ("abc", 3, None),
        ("ab-", 3, None),
        ("ab", 2, None),
        ("aabb", 4, None),
        ("aab--", 5, None),
        ("ab-a", 3, None),  # a learner has no vote
        ("aaab", 3, (4,)),
        ("aaB", 3, None),  # compacted at another revision
    ],
)
def test_only_a_majority_of_all_voters_outvotes_a_member(hashes, voters, outvoted):
    found = [StoreHash(ord(letter), int(letter.isupper()), 9) for letter in hashes]
    responses = {n + 1: "down" if hashes[n] == "-" else PeerHash(found[n], 9) for n in range(1, len(hashes))}
    result = compare_with_majority(1, found[0], responses, range(1, voters + 1))
    assert (result and result.corrupt_members) == outvoted


def test_suspect_leader_is_not_copied_but_a_lost_member_is_still_removed():
    leader = Leader()
    leader.down, leader.options = {3}, {"is_suspect": True}
    assert "a CORRUPT alarm is active" in leader.admit(4) == leader.discard(3)
    assert leader.admit(3) == "REPLACED" and "a CORRUPT alarm is active" in leader.admit(3)


def test_repair_is_exempt_from_max_learners():
    leader = Leader()
    leader.apply(Op.MEMBER_ADD, ID=4, peerURLs=[url(4)], isLearner=True)
    assert leader.discard(3) == "DAMAGED"
    leader.complete_repair(3, NEW)


def test_damage_report_counts_only_from_the_disconnected_member_at_its_own_url():
    member = Member(ID=3, peerURLs=[url(3)])
    assert rules.identity_obstacle(member, [url(3)], {2}) == ""
    assert "still connected" in rules.identity_obstacle(member, [url(3)], {2, 3})
    assert "check --address" in rules.identity_obstacle(member, [url(4)], {2})


def test_newcomer_with_too_small_a_quota_neither_joins_nor_removes_its_predecessor():
    leader = Leader()
    leader.down, leader.options = {3}, {"quota_use": QuotaUse(3000, 8000, 2000)}
    for number in (3, 4):
        assert "kvorumctl cluster update --quota=8000" in leader.admit(number, quota_flag=0)
    assert [member.ID for member in leader.membership.members()] == [1, 2, 3]
    assert leader.admit(3, quota_flag=8000) == "REPLACED"


def test_damaged_member_returns_with_the_small_quota_that_it_had():
    leader = Leader()
    leader.options = {"quota_use": QuotaUse(3000, 8000, 8000)}
    assert leader.discard(3) == "DAMAGED"
    assert leader.admit(3, quota_flag=2000) == "JOINED"
