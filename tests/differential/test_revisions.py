"""Rules V and P: the order of request checks, revisions and headers."""

import pytest

from kvorum import errors
from kvorum.errors import Code, Status
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    Compare,
    DefragmentRequest,
    DeleteRangeRequest,
    LeaseRevokeRequest,
    MemberListRequest,
    MemberRemoveRequest,
    MoveLeaderRequest,
    PutRequest,
    RangeRequest,
    SnapshotRequest,
    StatusRequest,
    TxnRequest,
)
from tests.calls import OK
from tests.differential.side import Side, delete_op, put_op, range_op, txn_op

pytestmark = pytest.mark.live


def test_P3_request_over_the_size_limit_is_rejected_as_too_large(api: Side) -> None:
    # two sizes known to lie on either side: the limit counts the internal request around the body
    assert api.status(PutRequest(key=b"key", value=bytes(1_572_834))) == OK
    assert api.status(PutRequest(key=b"key", value=bytes(1_572_844))) == errors.REQUEST_TOO_LARGE
    api(DeleteRangeRequest(key=b"key"))


def test_P4_message_over_grpc_receive_limit_returns_resource_exhausted(api: Side) -> None:
    request = PutRequest(key=api.key("a"), value=bytes(2_097_152))
    size = request.ByteSize()
    assert api.status(request) == Status(
        Code.RESOURCE_EXHAUSTED, f"grpc: received message larger than max ({size} vs. 2097152)"
    )


def test_P6_unmapped_error_is_returned_with_code_unknown_and_its_text(api: Side) -> None:
    member = api(MemberListRequest(linearizable=True)).members[0].ID
    assert api.status(MemberRemoveRequest(ID=member)) == errors.MEMBER_NOT_ENOUGH_STARTED


@pytest.mark.parametrize("range_end", [b"", b"a", b"\0"])
@pytest.mark.parametrize("request_type", [RangeRequest, DeleteRangeRequest])
def test_P7_empty_key_is_rejected_with_any_range_end(
    api: Side, request_type: type[RangeRequest] | type[DeleteRangeRequest], range_end: bytes
) -> None:
    assert api.status(request_type(range_end=range_end)) == errors.EMPTY_KEY


def test_P7_put_with_empty_key_is_rejected(api: Side) -> None:
    assert api.status(PutRequest(value=b"x")) == errors.EMPTY_KEY


@pytest.mark.parametrize(
    ("range_end", "names"),
    [("", "b"), ("c", "b bb"), ("b", ""), ("a", ""), ("bb\0", "b bb")],
)
def test_P8_range_end_is_exclusive_and_empty_means_single_key(api: Side, range_end: str, names: str) -> None:
    for name in ("a", "b", "bb", "c"):
        api.put(name)
    assert api.key_names(api.get("b", range_end=api.key(range_end)).kvs) == names


def test_P8_range_end_of_one_zero_byte_is_open_ended_but_two_are_not(api: Side) -> None:
    api.put("a")
    api.put("b")
    assert api.key_names(api.get("a", range_end=b"\0", limit=2).kvs) == "a b"
    assert api.get("a", range_end=b"\0\0").count == 0


def test_P9_put_with_lease_0_attaches_no_lease(api: Side) -> None:
    api.put("a", lease=0)
    assert api.get("a").kvs[0].lease == 0


def test_P18_serializable_read_returns_the_value(api: Side) -> None:
    api.put("a", b"1")
    assert api.get("a", serializable=True).kvs[0].value == b"1"


def test_V1_V12_R6_empty_store_is_at_revision_1_and_first_write_gets_2(fresh: Side) -> None:
    empty = fresh.get("a")
    assert (empty.header.revision, empty.count) == (1, 0)
    assert fresh.get("a", revision=1).count == 0
    assert fresh.put("a").header.revision == 2
    assert fresh.get("a", revision=1).count == 0
    kv = fresh.get("a").kvs[0]
    assert (kv.create_revision, kv.mod_revision, kv.version) == (2, 2, 1)
    status = fresh(StatusRequest())
    assert status.raftTerm >= 1 and status.raftIndex >= 1
    assert fresh.get("a").header.raft_term == status.raftTerm


def test_V2_transaction_increments_revision_once(api: Side) -> None:
    api.put("d")
    before = api.revision
    reply = api(TxnRequest(success=[put_op(api.key("a")), put_op(api.key("b")), delete_op(api.key("d"))]))
    assert reply.header.revision == before + 1 == api.revision
    assert {kv.mod_revision for kv in api.get_all().kvs} == {before + 1}


def test_V3_requests_that_change_no_key_keep_the_revision(api: Side) -> None:
    before = api.revision
    api.delete("absent")
    api(TxnRequest(success=[delete_op(api.key("absent"))]))
    api(TxnRequest(compare=[Compare(key=api.key("absent"), version=1)], success=[put_op(api.key("a"))]))
    lease = api.grant()
    api(LeaseRevokeRequest(ID=lease))
    api(MemberListRequest())
    api(AlarmRequest())
    assert api.revision == before


def test_V4_V5_each_put_increments_version_and_delete_resets_it(api: Side) -> None:
    first = api.put("a", b"1").header.revision
    second = api.put("a", b"1").header.revision
    kv = api.get("a").kvs[0]
    assert (second, kv.create_revision, kv.mod_revision, kv.version) == (first + 1, first, second, 2)
    api.delete("a")
    again = api.put("a", b"1").header.revision
    kv = api.get("a").kvs[0]
    assert (kv.create_revision, kv.mod_revision, kv.version) == (again, again, 1)


def test_V6_delete_after_put_in_sibling_nested_txns_removes_the_key(api: Side) -> None:
    key = api.key("a")
    reply = api(TxnRequest(success=[txn_op([put_op(key, b"1")]), txn_op([delete_op(key)])]))
    assert reply.responses[1].response_txn.responses[0].response_delete_range.deleted == 1
    assert api.get("a").count == 0
    assert api.get("a", revision=reply.header.revision).count == 0


def test_V7_header_has_cluster_id_member_id_and_term(api: Side) -> None:
    header = api.put("a").header
    members = api(MemberListRequest(linearizable=True))
    assert header.member_id == members.members[0].ID != 0
    assert header.cluster_id == members.header.cluster_id != 0
    assert header.raft_term == api(StatusRequest()).raftTerm


def test_V8_read_at_old_revision_has_current_revision_in_header(api: Side) -> None:
    old = api.put("a").header.revision
    new = api.put("a").header.revision
    assert api.get("a", revision=old).header.revision == new


def test_V9_write_response_header_has_the_revision_of_the_write(api: Side) -> None:
    put = api.put("a").header.revision
    assert api.delete("absent").header.revision == put
    assert api.delete("a").header.revision == put + 1


@pytest.mark.slow
def test_V10_V11_member_list_has_no_revision_and_some_maintenance_calls_no_header(api: Side) -> None:
    header = api(MemberListRequest(linearizable=True)).header
    assert header.revision == 0 and header.member_id
    assert not api(DefragmentRequest()).HasField("header")
    assert not api(MoveLeaderRequest(targetID=header.member_id)).HasField("header")
    assert not any(part.HasField("header") for part in api.stream(SnapshotRequest()))


def test_P1_request_with_several_errors_returns_the_first_failing_check(api: Side) -> None:
    """Fields are checked before the size, and the number of operations before their contents."""
    assert api.status(PutRequest(value=bytes(1_600_000))) == errors.EMPTY_KEY
    ops = [range_op(b"")] * 129
    assert api.status(TxnRequest(success=ops)) == errors.TOO_MANY_OPS
