"""What raft decides about a change of members or of the leader before it is proposed (M5, M11-M15, M24, MA24)."""

from collections.abc import Iterable

import pytest

from kvorum import errors
from kvorum.errors import Code, Status
from kvorum.node.links.frames import HEADER_BYTES, Kind, Process, pack_frame
from kvorum.node.links.requests import REPLY, Op, pack_batch, pack_record
from kvorum.node.membership import Membership
from kvorum.node.raft.changes import (
    HEALTHY_S,
    ChangeRequest,
    ClusterView,
    PendingTransfers,
    check_change,
    check_transfer,
    conf_change,
    decode_requests,
    error_reply,
    transfer_success_reply,
)
from kvorum.node.raft.core.change import ChangeType
from kvorum.pb.internal_pb2 import MemberChange, MembershipState
from kvorum.pb.rpc_pb2 import Member

ADD, REMOVE, UPDATE, PROMOTE = Op.MEMBER_ADD, Op.MEMBER_REMOVE, Op.MEMBER_UPDATE, Op.MEMBER_PROMOTE
NOW = 100.0
LONG_AGO = NOW - HEALTHY_S - 1
NEW, ME = 99, 1


def membership(started: int, unstarted: int = 0, learners: int = 0) -> Membership:
    """Voters 1, 2, … of which the first are started; then learners 11, 12, …"""
    members = [Member(ID=1 + i, name="m" if i < started else "") for i in range(started + unstarted)]
    members += [Member(ID=11 + i, name="l", isLearner=True) for i in range(learners)]
    return Membership.restore(MembershipState(members=members))


def cluster_view(
    members: Membership,
    connected: Iterable[int] = (),
    *,
    since: float = LONG_AGO,
    matches: dict[int, int] | None = None,
    strict: bool = True,
) -> ClusterView:
    return ClusterView(ME, members, dict.fromkeys(connected, since), matches or {}, NOW, strict)


def add(conditions: ClusterView, *, learner: bool = False) -> Status | None:
    return check_change(ADD, MemberChange(ID=NEW, isLearner=learner), conditions)


@pytest.mark.parametrize(
    ("started", "unstarted", "status"),
    [
        (1, 0, None),  # the exception, or no cluster could grow
        (1, 1, errors.MEMBER_NOT_ENOUGH_STARTED),
        (2, 0, None),
        (2, 1, errors.MEMBER_NOT_ENOUGH_STARTED),
        (3, 0, None),
        (3, 1, None),
        (3, 2, errors.MEMBER_NOT_ENOUGH_STARTED),
        (0, 1, errors.MEMBER_NOT_ENOUGH_STARTED),
    ],
)
def test_M12_M14_adding_voter_requires_quorum_of_started_voters(
    started: int, unstarted: int, status: Status | None
) -> None:
    conditions = cluster_view(membership(started, unstarted), range(2, 10))
    assert add(conditions) == status
    assert add(conditions, learner=True) is None
    assert add(conditions._replace(strict=False)) is None


@pytest.mark.parametrize(
    ("voters", "connected", "status"),
    [
        (1, 0, None),
        (2, 0, errors.UNHEALTHY),
        (2, 1, None),
        (3, 1, errors.UNHEALTHY),
        (3, 2, None),
        (4, 1, errors.UNHEALTHY),
        (4, 2, None),
        (5, 2, errors.UNHEALTHY),
        (5, 3, None),
    ],
)
@pytest.mark.parametrize("learner", [False, True])
def test_M13_X19_member_add_requires_connected_quorum_counting_new_member_as_down(
    voters: int, connected: int, status: Status | None, learner: bool
) -> None:
    conditions = cluster_view(
        membership(voters, learners=3), [*range(2, 2 + connected), 11, 12, 13]
    )  # learners do not count
    assert add(conditions, learner=learner) == status
    assert add(conditions._replace(strict=False), learner=learner) is None


def test_M13_peer_connection_counts_as_healthy_after_five_seconds() -> None:
    members = membership(2)
    assert add(cluster_view(members, [2], since=NOW - HEALTHY_S - 0.001)) is None
    assert add(cluster_view(members, [2], since=NOW - HEALTHY_S)) == errors.UNHEALTHY


def remove(conditions: ClusterView, member_id: int) -> Status | None:
    return check_change(REMOVE, MemberChange(ID=member_id), conditions)


def test_M15_member_remove_must_leave_quorum_of_started_voters() -> None:
    assert remove(cluster_view(membership(1)), ME) == errors.MEMBER_NOT_ENOUGH_STARTED
    assert remove(cluster_view(membership(1, learners=1)), ME) == errors.MEMBER_NOT_ENOUGH_STARTED
    two_and_one = membership(2, 1)
    assert remove(cluster_view(two_and_one, [2]), 2) == errors.MEMBER_NOT_ENOUGH_STARTED
    assert remove(cluster_view(two_and_one, [2]), 3) is None
    assert remove(cluster_view(two_and_one, [2], strict=False), 2) is None


def test_M15_member_remove_must_leave_connected_quorum_unless_target_is_down() -> None:
    three = membership(3)
    assert remove(cluster_view(three, [2]), 3) is None  # it is down
    assert remove(cluster_view(three, [2]), 2) == errors.UNHEALTHY
    assert remove(cluster_view(three, [2]), ME) == errors.UNHEALTHY
    assert remove(cluster_view(three, [2, 3]), 2) is None
    assert remove(cluster_view(three, [2, 3]), ME) is None
    assert remove(cluster_view(three, [2, 3], since=NOW), 2) == errors.UNHEALTHY
    assert remove(cluster_view(three, [], since=NOW), 2) is None
    assert remove(cluster_view(three, [2], strict=False), 2) is None


def test_M15_learner_may_always_be_removed() -> None:
    assert remove(cluster_view(membership(1, 2, learners=1), [11]), 11) is None


def test_M16_removal_of_unknown_member_passes_pre_proposal_check() -> None:
    assert remove(cluster_view(membership(1)), NEW) is None
    assert remove(cluster_view(membership(3), [2, 3]), NEW) is None


def promote(conditions: ClusterView, member_id: int) -> Status | None:
    return check_change(PROMOTE, MemberChange(ID=member_id), conditions)


def test_M24_promotion_checks_membership_then_log_progress_then_strict_quorum() -> None:
    matches = {1: 1000, 2: 1000, 11: 899}
    weak = membership(1, 2, learners=1)  # with the learner 2 of 4 are started
    conditions = cluster_view(weak, matches=matches)
    assert promote(conditions, NEW) == errors.MEMBER_NOT_FOUND
    assert promote(conditions, 11) == errors.LEARNER_NOT_READY
    ready = conditions._replace(matches={**matches, 11: 900})
    assert promote(ready, 11) == errors.MEMBER_NOT_ENOUGH_STARTED
    assert promote(ready._replace(strict=False), 11) is None
    assert promote(conditions._replace(strict=False), 11) == errors.LEARNER_NOT_READY
    assert promote(ready._replace(membership=membership(1, 1, learners=1)), 11) is None
    assert promote(ready._replace(membership=membership(3)), 2) is None  # a voter: refused when it is executed
    assert promote(cluster_view(membership(3), matches={1: 1000, 2: 0}), 2) == errors.MEMBER_NOT_LEARNER


def test_M23_promotion_check_on_follower_fails_with_not_leader() -> None:
    assert promote(cluster_view(membership(1, learners=1)), 11) == errors.NOT_LEADER


def test_member_update_skips_strict_reconfig_check() -> None:
    assert check_change(UPDATE, MemberChange(ID=NEW), cluster_view(membership(1, 2))) is None


def test_member_ops_map_to_conf_change_types_with_batch_as_context() -> None:
    voter, learner = MemberChange(ID=NEW), MemberChange(ID=NEW, isLearner=True)
    types = [
        (ADD, voter, ChangeType.ADD_VOTER),
        (ADD, learner, ChangeType.ADD_LEARNER),
        (REMOVE, voter, ChangeType.REMOVE),
        (UPDATE, learner, ChangeType.UPDATE),
        (PROMOTE, voter, ChangeType.ADD_VOTER),
    ]
    for op, change, type_ in types:
        result = conf_change(op, change, b"batch")
        assert (result.changes, result.context, result.enters_joint) == (((type_, NEW),), b"batch", False)


def test_changes_frame_is_parsed_into_one_request_per_batch() -> None:
    changes = [MemberChange(ID=5, peerURLs=["http://h:1"], max_learners=1), MemberChange(ID=6)]
    bodies = [change.SerializeToString() for change in changes]
    packed = [
        pack_batch(Process.FRONT + 1, ME, 7, 40 + i, [pack_record(op, body)])
        for i, (op, body) in enumerate(zip([ADD, REMOVE], bodies, strict=True))
    ]
    frame = pack_frame(Process.FRONT + 1, Kind.CHANGES, 0, b"".join(packed))
    assert list(decode_requests(frame, HEADER_BYTES)) == [
        ChangeRequest(Process.FRONT + 1, 40, ADD, bodies[0], packed[0]),
        ChangeRequest(Process.FRONT + 1, 41, REMOVE, bodies[1], packed[1]),
    ]
    with pytest.raises(AssertionError):
        list(decode_requests(pack_batch(Process.FRONT, ME, 7, 1, [pack_record(ADD, b"")] * 2)))


def test_MA24_M27_move_leader_requires_leader_as_source_and_voter_as_target() -> None:
    members = membership(3, learners=1)
    assert check_transfer(2, ME, 2, members) == errors.NOT_LEADER
    assert check_transfer(NEW, ME, 0, members) == errors.NOT_LEADER
    assert check_transfer(NEW, ME, ME, members) == errors.BAD_LEADER_TRANSFEREE
    assert check_transfer(11, ME, ME, members) == errors.BAD_LEADER_TRANSFEREE
    assert check_transfer(2, ME, ME, members) is None
    assert check_transfer(ME, ME, ME, members) is None


def transfer_request(sequence: int) -> ChangeRequest:
    return ChangeRequest(Process.FRONT, sequence, Op.MOVE_LEADER, b"", b"")


def test_MA24_MA25_leader_transfer_completes_when_target_leads_or_times_out() -> None:
    transfers = PendingTransfers()
    for sequence, (target, deadline) in enumerate([(2, 10.0), (3, 10.0), (2, 20.0), (3, 30.0)], 1):
        transfers.add_waiter(target, transfer_request(sequence), deadline)
    assert transfers.on_leader(0) == []
    assert transfers.on_leader(2) == [
        (Process.FRONT, transfer_success_reply(transfer_request(1))),
        (Process.FRONT, transfer_success_reply(transfer_request(3))),
    ]
    assert transfers.on_leader(2) == []
    assert transfers.expire(9.9) == []
    ((process, reply),) = transfers.expire(10.0)
    assert process == Process.FRONT
    assert reply == error_reply(transfer_request(2), errors.TIMEOUT_LEADER_TRANSFER)
    assert len(transfers) == 1
    sequence, length, code = REPLY.unpack_from(reply)
    assert (sequence, code) == (2, Code.UNKNOWN)
    assert reply[REPLY.size :] == b"etcdserver: request timed out, leader transfer took too long"
    assert length == len(reply) - REPLY.size
    assert REPLY.unpack(transfer_success_reply(transfer_request(4))) == (4, 0, 0)  # MA24: no header
