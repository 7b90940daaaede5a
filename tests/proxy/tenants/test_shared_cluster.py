"""Tenants of one proxy share lease ids, revisions and compactions."""

from collections.abc import Iterator

import pytest

from kvorum import errors
from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    RangeRequest,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from loadtest.harness.launcher import Server
from tests.calls import Api, WatchStream
from tests.servers import start_in_process_proxy

FILE = """
tenants:
  - {name: alpha, namespace: shared/alpha/, authorities: [alpha.test]}
  - {name: beta, namespace: shared/beta/, authorities: [beta.test]}
"""


@pytest.fixture(scope="module")
def shared_proxy(kvorum_server: Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    path = tmp_path_factory.mktemp("shared") / "tenants.yaml"
    path.write_text(FILE)
    with start_in_process_proxy([kvorum_server.address], {"namespaces-file": str(path)}) as proxy:
        yield proxy


@pytest.fixture
def alpha(shared_proxy: Server) -> Iterator[Api]:
    with Api(shared_proxy.address, authority="alpha.test:2379") as api:
        api(DeleteRangeRequest(key=b"\0", range_end=b"\0"))
        yield api


@pytest.fixture
def beta(shared_proxy: Server) -> Iterator[Api]:
    with Api(shared_proxy.address, authority="beta.test:2379") as api:
        api(DeleteRangeRequest(key=b"\0", range_end=b"\0"))
        yield api


def lease_keys(api: Api, lease: int) -> list[bytes]:
    return sorted(api(LeaseTimeToLiveRequest(ID=lease, keys=True)).keys)


def all_keys(api: Api) -> list[bytes]:
    return [kv.key for kv in api(RangeRequest(key=b"\0", range_end=b"\0")).kvs]


def watch_everything(stream: WatchStream, start_revision: int = 0) -> None:
    """The stream's first watcher."""
    create = WatchCreateRequest(range_end=b"\0", start_revision=start_revision)
    stream.send(WatchRequest(create_request=create))
    stream.wait(lambda replies: [reply for reply in replies if reply.created])


def test_tenant_cannot_revoke_lease_with_another_tenants_keys(alpha: Api, beta: Api, direct: Api) -> None:
    lease = alpha(LeaseGrantRequest(TTL=600)).ID
    alpha(PutRequest(key=b"leased", lease=lease))
    assert beta.status(LeaseRevokeRequest(ID=lease)) == errors.PERMISSION_DENIED
    assert not lease_keys(beta, lease)
    assert direct(RangeRequest(key=b"shared/alpha/leased")).count == 1
    alpha(LeaseRevokeRequest(ID=lease))
    assert alpha(RangeRequest(key=b"leased")).count == 0
    assert alpha.status(LeaseRevokeRequest(ID=lease)) == errors.LEASE_NOT_FOUND


def test_revoke_deletes_only_keys_of_that_lease(alpha: Api, beta: Api) -> None:
    leases = [api(LeaseGrantRequest(TTL=600)).ID for api in (alpha, beta)]
    for api, lease in zip((alpha, beta), leases, strict=True):
        api(PutRequest(key=b"free"))
        api(PutRequest(key=b"leased", lease=lease))
    alpha(LeaseRevokeRequest(ID=leases[0]))
    assert (all_keys(alpha), all_keys(beta)) == ([b"free"], [b"free", b"leased"])
    assert lease_keys(beta, leases[1]) == [b"leased"]


def test_lease_shared_by_two_tenants_shows_each_only_its_own_keys(alpha: Api, beta: Api, direct: Api) -> None:
    lease = alpha(LeaseGrantRequest(TTL=600)).ID
    for api, names in ((alpha, (b"both", b"mine")), (beta, (b"both", b"of beta"))):
        for name in names:
            api(PutRequest(key=name, lease=lease))
    with beta.keep_alive() as stream:
        stream.send(LeaseKeepAliveRequest(ID=lease))
        assert stream.wait(lambda replies: replies)[0].TTL == 600
    assert lease_keys(alpha, lease) == [b"both", b"mine"]
    assert lease_keys(beta, lease) == [b"both", b"of beta"]
    assert lease_keys(direct, lease) == [
        b"shared/alpha/both",
        b"shared/alpha/mine",
        b"shared/beta/both",
        b"shared/beta/of beta",
    ]
    for api in (alpha, beta):
        assert api.status(LeaseRevokeRequest(ID=lease)) == errors.PERMISSION_DENIED
    assert (all_keys(alpha), all_keys(beta)) == ([b"both", b"mine"], [b"both", b"of beta"])
    beta(PutRequest(key=b"both"))  # without the lease
    beta(DeleteRangeRequest(key=b"of beta"))
    alpha(LeaseRevokeRequest(ID=lease))
    assert (all_keys(alpha), all_keys(beta)) == ([], [b"both"])


def test_lease_shared_by_two_tenants_ends_for_both(alpha: Api, beta: Api, direct: Api) -> None:
    lease = alpha(LeaseGrantRequest(TTL=600)).ID
    with alpha.watch() as alpha_stream, beta.watch() as beta_stream:
        for api, stream, name in ((alpha, alpha_stream, b"a"), (beta, beta_stream, b"b")):
            watch_everything(stream)
            api(PutRequest(key=name, lease=lease))
        direct(LeaseRevokeRequest(ID=lease))  # the proxy sees the same events as at an expiry
        for stream, name in ((alpha_stream, b"a"), (beta_stream, b"b")):

            def put_and_deleted(replies: list[WatchResponse]) -> list[Event]:
                events = [event for reply in replies for event in reply.events]
                return events if len(events) >= 2 else []

            events = stream.wait(put_and_deleted)
            assert [(event.type, event.kv.key) for event in events] == [(Event.PUT, name), (Event.DELETE, name)]
    assert [api(LeaseTimeToLiveRequest(ID=lease)).TTL for api in (alpha, beta)] == [-1, -1]


def test_tenant_cannot_revoke_lease_attached_to_bare_prefix_key(alpha: Api, direct: Api) -> None:
    """That key has no name in the namespace, so it belongs to no tenant."""
    lease = alpha(LeaseGrantRequest(TTL=600)).ID
    direct(PutRequest(key=b"shared/alpha/", lease=lease))
    assert not lease_keys(alpha, lease)
    assert alpha.status(LeaseRevokeRequest(ID=lease)) == errors.PERMISSION_DENIED
    assert direct(DeleteRangeRequest(key=b"shared/alpha/")).deleted == 1
    alpha(LeaseRevokeRequest(ID=lease))


def test_explicit_lease_ids_collide_across_tenants(alpha: Api, beta: Api) -> None:
    grant = LeaseGrantRequest(TTL=600, ID=271_828)
    alpha(grant)
    assert beta.status(grant) == errors.LEASE_EXIST
    assert beta(LeaseTimeToLiveRequest(ID=grant.ID)).grantedTTL == 600
    alpha(LeaseRevokeRequest(ID=grant.ID))
    assert beta(grant).ID == grant.ID
    beta(LeaseRevokeRequest(ID=grant.ID))


@pytest.mark.slow
def test_compaction_applies_to_all_tenants_and_keeps_current_keys(alpha: Api, beta: Api, direct: Api) -> None:
    with alpha.watch() as alpha_stream, beta.watch() as beta_stream:
        streams = ((alpha, alpha_stream), (beta, beta_stream))
        for _, stream in streams:
            watch_everything(stream)
        old = [api(PutRequest(key=b"k", value=b"old")).header.revision for api in (alpha, beta)]
        compact_revision = [api(PutRequest(key=b"k", value=b"new")).header.revision for api in (alpha, beta)][-1]
        historical_reads = [RangeRequest(key=b"k", revision=revision, serializable=True) for revision in old]
        for (api, _), past in zip(streams, historical_reads, strict=True):
            assert api(past).kvs[0].value == b"old"
        direct(CompactionRequest(revision=compact_revision, physical=True))
        for (api, stream), past in zip(streams, historical_reads, strict=True):
            assert api(RangeRequest(key=b"k", revision=compact_revision)).kvs[0].value == b"new"
            linearizable = RangeRequest(key=b"k", revision=past.revision)
            # A member rejects the first read; that evicts the second from the proxy's cache.
            assert [api.status(read) for read in (linearizable, past)] == [errors.COMPACTED] * 2
            api(PutRequest(key=b"k", value=b"newest"))

            def three_events(replies: list[WatchResponse]) -> list[Event]:
                events = [event for reply in replies for event in reply.events]
                return events if len(events) == 3 else []

            assert [event.kv.value for event in stream.wait(three_events)] == [b"old", b"new", b"newest"]
            with api.watch() as late:
                watch_everything(late, old[0] - 1)
                canceled = late.wait(lambda replies: [reply for reply in replies if reply.canceled])[0]
                assert canceled.compact_revision == compact_revision
