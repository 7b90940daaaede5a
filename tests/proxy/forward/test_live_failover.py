"""Members of a cluster that die behind a proxy: clients see at most errors that they may retry."""

import contextlib
import time
from collections.abc import Iterator

import pytest

from kvorum.base.net.http import Connection
from kvorum.errors import ApiError, Code
from kvorum.pb.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    MemberListRequest,
    PutRequest,
    RangeRequest,
    StatusRequest,
)
from loadtest.harness.cluster import Cluster, running_cluster, status
from loadtest.harness.launcher import Kind, Server, wait_until
from tests.calls import Api
from tests.servers import start_gateway, start_kvorum, start_kvorum_cluster, start_proxy
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with start_kvorum_cluster(3) as cluster:
        yield cluster


@pytest.fixture
def healthy_cluster(cluster: Cluster) -> Iterator[Cluster]:
    """All members run, before and after."""
    cluster.start()
    cluster.wait_for_leader()
    yield cluster
    cluster.start()


def current_member(api: Api, cluster: Cluster) -> Server:
    """The member that the proxy is connected to."""
    member_id = api(StatusRequest()).header.member_id
    return next(member for member in cluster.running if status(member, DEADLINE_S).member_id == member_id)


def put_with_retries(api: Api, key: bytes, value: bytes) -> None:
    call_with_retries(api, PutRequest(key=key, value=value))


def call_with_retries(api, request):
    """Retries after UNAVAILABLE and DEADLINE_EXCEEDED, as a client would."""
    deadline = time.monotonic() + DEADLINE_S
    while True:
        try:
            return api(request, timeout_s=DEADLINE_S)
        except ApiError as error:
            assert error.status.code in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED), error.status
            assert time.monotonic() < deadline, error.status


def test_proxy_fails_over_when_current_member_dies(healthy_cluster: Cluster) -> None:
    with start_proxy(healthy_cluster.addresses) as proxy, Api(proxy.address) as api:
        api(PutRequest(key=b"failover/a", value=b"1"))
        for n in range(2):
            dead = current_member(api, healthy_cluster)
            dead.kill()
            put_with_retries(api, b"failover/a", b"%d" % n)
            assert api(RangeRequest(key=b"failover/a")).kvs[0].value == b"%d" % n
            assert current_member(api, healthy_cluster) is not dead
            dead.start()


def test_reads_succeed_without_error_when_current_follower_dies(healthy_cluster: Cluster) -> None:
    with start_proxy(healthy_cluster.addresses) as proxy, Api(proxy.address) as api:
        api(PutRequest(key=b"failover/b", value=b"1"))
        for member in healthy_cluster.members:  # any of them may serve the serializable read
            with Api(member.address) as direct:
                direct(RangeRequest(key=b"failover/b"))
        leader = healthy_cluster.wait_for_leader()
        current = current_member(api, healthy_cluster)
        if current is leader:  # an election is another matter: here a follower is to die
            other = next(member for member in healthy_cluster.members if member is not current)
            healthy_cluster.move_leader(other, DEADLINE_S)
            healthy_cluster.wait_for_leader(lambda found: found is not current)
        current.kill()
        for serializable in (True, False):
            read = api(RangeRequest(key=b"failover/b", serializable=serializable))
            assert read.kvs[0].value == b"1"


def test_proxy_recovers_after_all_members_restart(healthy_cluster: Cluster) -> None:
    with start_proxy(healthy_cluster.addresses) as proxy, Api(proxy.address) as api:
        api(PutRequest(key=b"failover/c", value=b"1"))
        for member in healthy_cluster.members:
            member.kill()
        healthy_cluster.start()
        put_with_retries(api, b"failover/c", b"2")
        assert api(RangeRequest(key=b"failover/c")).kvs[0].value == b"2"


@pytest.mark.full
def test_keep_alive_stream_survives_leader_death_and_full_cluster_restart(healthy_cluster: Cluster) -> None:
    with start_proxy(healthy_cluster.addresses) as proxy, Api(proxy.address) as api, api.keep_alive() as stream:
        lease = api(LeaseGrantRequest(TTL=30)).ID

        def renew() -> None:
            reply_count = len(stream.replies)
            stream.send(LeaseKeepAliveRequest(ID=lease))
            (reply,) = stream.wait(lambda replies: replies[reply_count:], timeout_s=DEADLINE_S)
            assert (reply.ID, reply.TTL) == (lease, 30)

        renew()
        leader = healthy_cluster.wait_for_leader()
        leader.kill()
        renew()
        leader.start()
        for member in healthy_cluster.members:
            member.kill()
        stream.send(LeaseKeepAliveRequest(ID=lease))
        healthy_cluster.start()
        responses = stream.wait(lambda replies: replies if len(replies) == 3 else [], timeout_s=DEADLINE_S)
        assert [reply.TTL for reply in responses] == [30] * 3
        renew()
        assert stream.status is None


def test_leasing_cache_is_never_stale_across_member_failover(healthy_cluster: Cluster) -> None:
    flags = {"experimental-leasing-prefix": "leasing/"}
    with (
        start_proxy(healthy_cluster.addresses, flags) as reader_proxy,
        start_proxy(healthy_cluster.addresses, flags) as other,
        Api(reader_proxy.address) as reader,
        Api(other.address) as writer,
    ):
        for n in range(6):
            put_with_retries(writer, b"failover/owned", b"%d" % n)
            for _ in range(3):
                assert reader(RangeRequest(key=b"failover/owned")).kvs[0].value == b"%d" % n
            if n % 3 == 1:
                dead = current_member(reader, healthy_cluster)
                dead.kill()  # if it was the leader, a read that misses the cache can fail with "leader changed"
                assert call_with_retries(reader, RangeRequest(key=b"failover/owned")).kvs[0].value == b"%d" % n
                dead.start()


def test_proxy_fails_over_from_suspended_member(healthy_cluster: Cluster) -> None:
    with start_proxy(healthy_cluster.addresses) as proxy, Api(proxy.address) as api:
        api(PutRequest(key=b"failover/d", value=b"1"))
        current = current_member(api, healthy_cluster)
        current.suspend()
        try:
            put_with_retries(api, b"failover/d", b"2")
        finally:
            current.resume()


def test_auto_sync_discovers_all_members_endpoints(healthy_cluster: Cluster) -> None:
    first, *others = healthy_cluster.members
    flags = {"endpoints-auto-sync-interval": "100ms", "advertise-client-url": ""}
    with start_proxy([first.address], flags) as proxy, Api(proxy.address) as api:
        assert len(api(MemberListRequest()).members) == 3

        def has_synced() -> bool:
            return all(other.address in proxy.log_path.read_text() for other in others)

        wait_until(has_synced, "the endpoints to be those of all members")
        assert not proxy.log_records("endpoint in use changed"), "the first endpoint lacks only its URL's scheme"
        first.kill()
        put_with_retries(api, b"failover/e", b"1")


@pytest.mark.full
@pytest.mark.parametrize("shed_after", ["2s", "0"], ids=["by itself", "by the gateway"])
def test_proxy_that_reaches_no_member_loses_its_clients_until_it_does(kvorum_server, shed_after):
    with (
        start_kvorum() as member,
        start_proxy([member.address], {"shed-after": shed_after}) as proxy,
        start_gateway([proxy.address, kvorum_server.address]) as gateway,
        Api(gateway.address if shed_after == "0" else proxy.address) as api,
        api.keep_alive() as stream,
    ):
        assert api(StatusRequest()).header.member_id == status(member, DEADLINE_S).member_id
        member.suspend()
        wait_until(lambda: stream.status is not None, "the stream is closed", DEADLINE_S)
        assert stream.status.code == Code.UNAVAILABLE
        with contextlib.closing(Connection(("127.0.0.1", int(proxy.address.rpartition(":")[2])), DEADLINE_S)) as http:
            assert http.send_request("/health")[0].status == 503
        wait_until(lambda: proxy.log_records("the endpoint in use does not serve"), "the warning", DEADLINE_S)
        member.resume()
        with Api(proxy.address) as direct:
            put_with_retries(direct, b"failover/shed", b"1")


@pytest.mark.full
@pytest.mark.parametrize("path", ["proxy and load balancer", "gateway"])
def test_clients_of_one_address_leave_a_member_that_loses_its_peers(path):
    """etcd's gateway stands for a load balancer, since it probes nothing."""
    with (
        running_cluster(Kind.KVORUM, 3, relayed=True) as cluster,
        start_gateway(cluster.addresses, kind=Kind.KVORUM if path == "gateway" else Kind.ETCD) as gateway,
        contextlib.nullcontext(gateway) if path == "gateway" else start_proxy([gateway.address]) as server,
        Api(server.address) as api,
    ):
        isolated = current_member(api, cluster)
        cluster.links.isolate(isolated.name)
        put_with_retries(api, b"failover/isolated", b"1")
        assert current_member(api, cluster) is not isolated
        cluster.links.heal()
