"""The Cluster service, MoveLeader and Status: validation in the front, and the requests sent to raft."""

from __future__ import annotations

from hashlib import sha1
from types import SimpleNamespace
from typing import Any

import pytest
from google.protobuf.message import Message

from kvorum import API_VERSION, errors
from kvorum.base.wire.call import CallbackCall
from kvorum.errors import Code
from kvorum.node.front.services import maintenance
from kvorum.node.front.services.maintenance import KeyspaceStatus
from kvorum.node.links.frames import Kind, Process, pack_frame, unpack_frame
from kvorum.node.links.requests import LINEARIZABLE, READ, Op
from kvorum.node.links.state import TIMEOUT_S, state_response
from kvorum.pb.internal_pb2 import MemberChange
from kvorum.pb.operator_pb2 import Description
from kvorum.pb.rpc_pb2 import (
    DowngradeInfo,
    MemberAddRequest,
    MemberListRequest,
    MemberPromoteRequest,
    MemberRemoveRequest,
    MemberUpdateRequest,
    MoveLeaderRequest,
    ResponseHeader,
    StatusRequest,
    StatusResponse,
)
from tests.node.front.services.harness import CLUSTER, MEMBER, Front

URLS = ["http://10.0.0.2:2380", "http://10.0.0.1:2380"]


@pytest.mark.parametrize(
    "urls",
    [
        [],
        ["10.0.0.1:2380"],
        ["http://10.0.0.1"],
        ["http://10.0.0.1:2380/path"],
        ["ftp://10.0.0.1:2380"],
        ["http://10.0.0.1:2380", ""],
        ["http://a:b"],
    ],
)
def test_M1_M20_M21_invalid_peer_urls_are_rejected(urls: list[str]) -> None:
    front = Front()
    front.member.members = frozenset([7])
    for method, request in (
        ("Cluster/MemberAdd", MemberAddRequest(peerURLs=urls)),
        ("Cluster/MemberUpdate", MemberUpdateRequest(ID=7, peerURLs=urls)),
    ):
        assert front.call(method, request) == [tuple(errors.MEMBER_BAD_URLS)]
    unknown = MemberUpdateRequest(ID=8, peerURLs=urls)
    assert front.call("Cluster/MemberUpdate", unknown) == [tuple(errors.MEMBER_NOT_FOUND)]
    assert front.sent == []


@pytest.mark.parametrize("learner", [False, True])
def test_M1_M3_new_member_id_is_hash_of_sorted_urls_and_unix_time(learner: bool) -> None:
    front = Front()
    assert front.call("Cluster/MemberAdd", MemberAddRequest(peerURLs=URLS, isLearner=learner)) == []
    text = "http://10.0.0.1:2380http://10.0.0.2:23801700000000"
    op, body = front.change()
    assert op == Op.MEMBER_ADD
    assert MemberChange.FromString(body) == MemberChange(
        ID=int.from_bytes(sha1(text.encode()).digest()[:8], "big"),
        peerURLs=sorted(URLS),
        isLearner=learner,
        max_learners=3,
    )


def test_member_remove_promote_and_update_are_sent_to_raft_with_member_id() -> None:
    requests: list[tuple[str, Message, Op, MemberChange]] = [
        ("MemberRemove", MemberRemoveRequest(ID=7), Op.MEMBER_REMOVE, MemberChange(ID=7)),
        ("MemberPromote", MemberPromoteRequest(ID=7), Op.MEMBER_PROMOTE, MemberChange(ID=7)),
        (
            "MemberUpdate",
            MemberUpdateRequest(ID=7, peerURLs=URLS),
            Op.MEMBER_UPDATE,
            MemberChange(ID=7, peerURLs=URLS),
        ),
    ]
    for method, request, op, change in requests:
        front = Front()
        assert front.call(f"Cluster/{method}", request) == []
        sent_op, body = front.change()
        assert (sent_op, MemberChange.FromString(body)) == (op, change)


@pytest.mark.slow
def test_P3_member_change_over_request_size_limit_is_rejected() -> None:
    front = Front()
    urls = [f"http://{'a' * 60}.{'b' * 60}.{'c' * 60}.example:{port}" for port in range(1, 15_000)]
    assert front.call("Cluster/MemberAdd", MemberAddRequest(peerURLs=urls)) == [tuple(errors.REQUEST_TOO_LARGE)]
    assert front.sent == []


@pytest.mark.parametrize(
    "method",
    [f"Cluster/Member{name}" for name in ("Add", "Remove", "Update", "Promote", "List")]
    + ["Maintenance/MoveLeader", "Maintenance/Status"],
)
def test_G8_malformed_protobuf_is_rejected_in_front(method: str) -> None:
    front = Front()
    ((code, text),) = front.call(method, b"\xff\xff")
    assert code == Code.INTERNAL
    assert str(text).startswith("grpc: error unmarshalling request: ")
    assert front.sent == []


@pytest.mark.parametrize(("linearizable", "flags"), [(True, LINEARIZABLE), (False, 0)])
def test_M9_member_list_is_read_with_requested_consistency(linearizable: bool, flags: int) -> None:
    front = Front()
    assert front.call("Cluster/MemberList", MemberListRequest(linearizable=linearizable)) == []
    ((process, kind, payload),) = front.sent
    assert (process, kind) == (Process.APPLY, Kind.READS)
    assert READ.unpack_from(payload)[1:3] == (Op.MEMBER_LIST, flags)


def test_MA24_move_leader_is_sent_to_raft() -> None:
    front = Front()
    request = MoveLeaderRequest(targetID=7)
    assert front.call("Maintenance/MoveLeader", request) == []
    assert front.change() == (Op.MOVE_LEADER, request.SerializeToString())


RAFT: dict[str, Any] = {"term": 3, "leader": 9, "committed": 12, "is_learner": False}
APPLY: dict[str, Any] = {
    "cluster_id": CLUSTER,
    "member_id": MEMBER,
    "revision": 4,
    "db_size": 30,
    "db_size_in_use": 20,
    "quota": 1000,
    "applied": 11,
    "cluster_version": "3.7.0",
    "downgrade_target": "",
    "alarms": [],
}


def status(raft: dict[str, Any], apply: dict[str, Any]) -> StatusResponse:
    return StatusResponse.FromString(maintenance.status_response(raft, apply))


def test_MA1_MA2_status_combines_raft_and_apply_state() -> None:
    expected = StatusResponse(
        header=ResponseHeader(cluster_id=CLUSTER, member_id=MEMBER, revision=4, raft_term=3),
        version=API_VERSION,
        dbSize=30,
        dbSizeInUse=20,
        dbSizeQuota=1000,
        leader=9,
        raftIndex=12,
        raftTerm=3,
        raftAppliedIndex=11,
        storageVersion=API_VERSION,
    )
    expected.downgradeInfo.SetInParent()
    assert status(RAFT, APPLY) == expected
    expected.isLearner = True
    expected.leader = 0
    expected.errors.extend(["etcdserver: no leader", "memberID:1 alarm:NOSPACE"])
    assert (
        status(RAFT | {"leader": 0, "is_learner": True}, APPLY | {"alarms": ["memberID:1 alarm:NOSPACE"]}) == expected
    )


def test_MA32_status_reports_downgrade_target() -> None:
    results = status(RAFT, APPLY | {"cluster_version": "3.6.0", "downgrade_target": "3.6.0"})
    assert (results.version, results.storageVersion) == (API_VERSION, "3.6.0")
    assert results.downgradeInfo == DowngradeInfo(enabled=True, targetVersion="3.6.0")


def test_MA6_status_has_no_storage_version_until_cluster_version_is_known() -> None:
    assert status(RAFT, APPLY | {"cluster_version": ""}).storageVersion == ""


@pytest.mark.parametrize("responding", [{Process.RAFT, Process.APPLY}, {Process.RAFT}])
def test_MA2_status_depends_only_on_local_raft_and_apply_processes(responding: set[int]) -> None:
    """It needs neither the log nor a leader."""
    front = Front()
    assert front.call("Maintenance/Status", StatusRequest()) == []
    assert front.sent == []
    assert {process for process, _ in front.queries} == {Process.RAFT, Process.APPLY}
    states: dict[int, dict[str, Any]] = {Process.RAFT: RAFT, Process.APPLY: APPLY}
    for process, payload in front.queries:
        if process in responding:
            query = unpack_frame(pack_frame(Process.FRONT, Kind.STATE_REQUEST, 0, payload))
            front.states.on_state(
                unpack_frame(pack_frame(process, Kind.STATE, 0, state_response(query, states[process])))
            )
    front.clock.advance(TIMEOUT_S)
    if len(responding) == 2:
        assert front.sink.responses == [(5, maintenance.status_response(RAFT, APPLY))]
    else:
        assert front.sink.responses == [(5, *errors.TIMEOUT)]


@pytest.mark.parametrize("outcome", [Description(used_bytes=7).SerializeToString(), errors.TIMEOUT])
def test_keyspace_status_calls_that_share_reports_share_one_query(outcome):
    queries, responses = [], []
    shared = KeyspaceStatus(SimpleNamespace(read=lambda call, *_: queries.append(call)))
    earlier, later = ({Process.RAFT: RAFT, Process.APPLY: APPLY} for _ in range(2))
    for reports in (earlier, earlier, earlier, later):
        shared.respond(CallbackCall(responses.append), reports)
    assert len(queries) == 2
    if outcome is errors.TIMEOUT:
        queries[0].fail(*outcome)
        assert responses == [outcome] * 3
    else:
        queries[0].reply(outcome)
        assert [StatusResponse.FromString(response).dbSize for response in responses] == [7] * 3
