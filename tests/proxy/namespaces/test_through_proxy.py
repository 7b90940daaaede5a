"""`--namespace` in front of real members: clients see only the keys under the prefix, without it."""

import os
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection

import pytest

from kvorum import errors
from kvorum.pb.auth_pb2 import Permission
from kvorum.pb.election_pb2 import CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest
from kvorum.pb.lock_pb2 import LockRequest, UnlockRequest
from kvorum.pb.rpc_pb2 import (
    AuthRoleAddRequest,
    AuthRoleGetRequest,
    AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest,
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseTimeToLiveRequest,
    MemberAddRequest,
    MemberUpdateRequest,
    PutRequest,
    RangeRequest,
    SnapshotRequest,
    StatusRequest,
    TxnRequest,
)
from kvorum.proxy.namespaces.response_filter import OUTSIDE_NAMESPACE
from loadtest.harness.launcher import Server
from tests.calls import Api
from tests.identities.site import Site
from tests.keyspaces import wait_for_catalogs
from tests.servers import start_in_process_proxy


@pytest.fixture(scope="module")
def namespaced(kvorum_server: Server) -> Iterator[Api]:
    """A connection to a proxy with a namespace, in front of kvorum."""
    with start_in_process_proxy([kvorum_server.address], {"namespace": "live/"}) as proxy, Api(proxy.address) as api:
        yield api


@pytest.fixture(scope="module")
def namespaced_etcd(etcd_server: Server) -> Iterator[Api]:
    """The same in front of etcd."""
    with start_in_process_proxy([etcd_server.address], {"namespace": "live/"}) as proxy, Api(proxy.address) as api:
        yield api


def test_PX22_keys_are_prefixed_and_stripped(namespaced: Api, direct: Api) -> None:
    direct(PutRequest(key=b"live0", value=b"behind"))
    direct(PutRequest(key=b"live.", value=b"before"))
    put = namespaced(PutRequest(key=b"a", value=b"1"))
    assert direct(RangeRequest(key=b"live/a")).kvs[0].mod_revision == put.header.revision
    assert [kv.key for kv in namespaced(RangeRequest(key=b"\0", range_end=b"\0")).kvs] == [b"a"]
    assert namespaced(PutRequest(key=b"a", value=b"2", prev_kv=True)).prev_kv.key == b"a"
    found = namespaced(
        TxnRequest(
            compare=[{"key": b"a", "range_end": b"\0", "target": "VALUE", "value": b"2"}],
            success=[{"request_range": RangeRequest(key=b"a")}],
        )
    )
    assert found.succeeded
    assert found.responses[0].response_range.kvs[0].key == b"a"
    assert [part.range_response.kvs[0].key for part in namespaced.stream(RangeRequest(key=b"a"))] == [b"a"]
    deleted = namespaced(DeleteRangeRequest(key=b"\0", range_end=b"\0", prev_kv=True))
    assert [kv.key for kv in deleted.prev_kvs] == [b"a"]
    assert direct(RangeRequest(key=b"live.", range_end=b"live1")).count == 2


def test_namespace_prefix_may_be_non_utf8(kvorum_server: Server, direct: Api) -> None:
    with (
        start_in_process_proxy([kvorum_server.address], {"namespace": os.fsdecode(b"\xff\xfe")}) as proxy,
        Api(proxy.address) as api,
    ):
        direct(PutRequest(key=b"\xff\xffbehind"))
        api(PutRequest(key=b"\xffa"))
        assert direct(RangeRequest(key=b"\xff\xfe\xffa")).count == 1
        assert [kv.key for kv in api(RangeRequest(key=b"\0", range_end=b"\0")).kvs] == [b"\xffa"]


def test_P7_empty_key_is_rejected_by_the_member(namespaced: Api) -> None:
    for request in (
        RangeRequest(range_end=b"\0"),
        PutRequest(value=b"v"),
        DeleteRangeRequest(range_end=b"\0"),
        TxnRequest(compare=[{"range_end": b"\0"}]),
    ):
        assert namespaced.status(request) == errors.EMPTY_KEY


def test_lease_time_to_live_lists_only_keys_in_namespace(namespaced: Api, direct: Api) -> None:
    lease = namespaced(LeaseGrantRequest(TTL=60)).ID
    direct(PutRequest(key=b"other", lease=lease))
    namespaced(PutRequest(key=b"leased", lease=lease))
    assert list(namespaced(LeaseTimeToLiveRequest(ID=lease, keys=True)).keys) == [b"leased"]


@pytest.mark.slow
@pytest.mark.live
def test_LE22_locks_and_elections_are_within_the_namespace(namespaced_etcd: Api, etcd_server: Server) -> None:
    api = namespaced_etcd
    lock = api(LockRequest(name=b"lock"))
    assert lock.key.startswith(b"lock/")
    leader = api(CampaignRequest(name=b"election", value=b"1")).leader
    assert leader.name == b"election"
    assert leader.key.startswith(b"election/")
    with Api(etcd_server.address) as direct:
        keys = [kv.key for kv in direct(RangeRequest(key=b"live/", range_end=b"live0")).kvs]
        assert keys == [b"live/" + leader.key, b"live/" + lock.key]
    api(ProclaimRequest(leader=leader, value=b"2"))
    assert (api(LeaderRequest(name=b"election")).kv.key, api(LeaderRequest(name=b"election")).kv.value) == (
        leader.key,
        b"2",
    )
    assert next(api.stream(LeaderRequest(name=b"election"))).kv.key == leader.key
    api(ResignRequest(leader=leader))
    api(UnlockRequest(key=lock.key))
    assert not api(RangeRequest(key=b"\0", range_end=b"\0")).kvs


@pytest.mark.slow
@pytest.mark.live
def test_role_permissions_are_prefixed_and_filtered(namespaced_etcd: Api, etcd_server: Server) -> None:
    api = namespaced_etcd
    api(AuthRoleAddRequest(name="live-role"))
    api(AuthRoleGrantPermissionRequest(name="live-role", perm=Permission(key=b"a", range_end=b"\0")))
    with Api(etcd_server.address) as direct:
        assert list(direct(AuthRoleGetRequest(role="live-role")).perm) == [
            Permission(key=b"live/a", range_end=b"live0")
        ]
        direct(AuthRoleGrantPermissionRequest(name="live-role", perm=Permission(key=b"other")))
    assert list(api(AuthRoleGetRequest(role="live-role")).perm) == [Permission(key=b"a", range_end=b"\0")]
    api(AuthRoleRevokePermissionRequest(role="live-role", key=b"a", range_end=b"\0"))
    assert not api(AuthRoleGetRequest(role="live-role")).perm


@pytest.mark.live
@pytest.mark.parametrize("proxy", ["namespaced", pytest.param("namespaced_etcd", marks=pytest.mark.slow)])
def test_PX22_snapshot_is_denied(proxy: str, request: pytest.FixtureRequest) -> None:
    api = request.getfixturevalue(proxy)
    with pytest.raises(errors.ApiError) as denied:
        next(api.stream(SnapshotRequest()))
    assert denied.value.status == OUTSIDE_NAMESPACE
    with closing(HTTPConnection(api.address, timeout=30)) as connection:
        connection.request("POST", "/v3/maintenance/snapshot", "{}")
        body = connection.getresponse().read()
    assert OUTSIDE_NAMESPACE.message.encode() in body and b"blob" not in body


@pytest.mark.parametrize(
    "call", [MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True), MemberUpdateRequest(ID=1)]
)
def test_PX22_client_cannot_register_a_peer_that_would_get_all_keys(namespaced: Api, call) -> None:
    assert namespaced.status(call) == OUTSIDE_NAMESPACE


def test_PX22_compaction_and_status_are_forwarded(namespaced: Api) -> None:
    revision = namespaced(PutRequest(key=b"a")).header.revision
    namespaced(CompactionRequest(revision=revision))
    assert namespaced.status(RangeRequest(key=b"a", revision=revision - 1)) == errors.COMPACTED
    assert namespaced(StatusRequest()).dbSize


@pytest.mark.live
@pytest.mark.slow
def test_PX22_named_keyspace_keeps_its_snapshot_beside_a_namespace(tmp_path) -> None:
    with Site(tmp_path) as site:
        site.start_cluster()
        site.ctl("keyspace create shop")
        tenant = site.issue("root", "--tenant shop", "shop-root")
        proxy = site.start_proxy(flags={"namespace": "live/"})
        wait_for_catalogs(proxy, 1)
        site.ctl(f"snapshot save {tmp_path / 'shop.db'}", proxy, tenant)
        status, _, stderr = site.run(f"snapshot save {tmp_path / 'all.db'}", proxy)
    assert (tmp_path / "shop.db").exists() and not (tmp_path / "all.db").exists()
    assert status and "outside the proxy's --namespace" in stderr
