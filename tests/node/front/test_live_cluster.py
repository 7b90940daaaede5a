"""A live three-member cluster: responses and metrics from any member, and behaviour without a leader."""

from __future__ import annotations

import contextlib
import http.client
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import grpc
import pytest

from kvorum import errors
from kvorum.errors import Code, Status
from kvorum.pb.health_pb2 import HealthCheckRequest, HealthCheckResponse
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    DefragmentRequest,
    DowngradeInfo,
    DowngradeRequest,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseLeasesRequest,
    LeaseTimeToLiveRequest,
    MemberPromoteRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    StatusRequest,
    TxnRequest,
    WatchCreateRequest,
    WatchRequest,
)
from loadtest.harness.cluster import Cluster, status
from loadtest.harness.launcher import Server, wait_until
from tests.calls import Api, KeepAliveStream
from tests.node.front.metrics_table import PUBLISHED, families, labels_of
from tests.servers import start_kvorum_cluster
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

ELECTION_S = 0.5
FLAGS = {"front-workers": "1", "feature-gates": "StopGRPCServiceOnDefrag=true"}
HAS_LEADER = (("hasleader", "true"),)

CLUSTER_SERIES = ("etcd_server_", "etcd_network_", "etcd_disk_", "etcd_snap_", "etcd_debugging_snap_")
LAZY_SERIES = {
    "etcd_server_client_requests_total",
    "etcd_server_healthcheck",
    "etcd_server_healthchecks_total",
    "etcd_server_learner_promote_failures",
    *[name for name in PUBLISHED if name.startswith("etcd_network_snapshot_")],
}
"""Series without a sample until something is counted, since their label values are not known before."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with start_kvorum_cluster(flags=FLAGS) as running:
        yield running


@pytest.fixture
def fast_cluster() -> Iterator[Cluster]:
    with start_kvorum_cluster(flags=FLAGS | {"heartbeat-interval": "50", "election-timeout": "500"}) as running:
        yield running


@contextlib.contextmanager
def connected(servers: Sequence[Server]) -> Iterator[list[Api]]:
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(Api(server.address)) for server in servers]


def followers_first(cluster: Cluster) -> list[Server]:
    """All members; the leader is the last."""
    leader = cluster.wait_for_leader()
    return [member for member in cluster.members if member is not leader] + [leader]


def wait_applied(apis: Sequence[Api]) -> None:
    """Returns once each member has synced and applied every acknowledged write."""
    for api in apis:
        api(RangeRequest(key=b"any"))


def keep_alive(stream: KeepAliveStream, lease_id: int) -> int:
    """Sends one keep-alive and returns the TTL of its response."""
    before = len(stream.replies)
    stream.send(LeaseKeepAliveRequest(ID=lease_id))
    return stream.wait(lambda replies: replies[before:])[0].TTL


@pytest.mark.smoke
def test_P18_P19_acknowledged_write_is_visible_on_every_member(cluster: Cluster) -> None:
    with connected(cluster.members) as apis:
        for number in range(30):
            value = b"%d" % number
            apis[number % 3](PutRequest(key=b"seen", value=value))
            other = apis[(number + 1) % 3]
            assert other(RangeRequest(key=b"seen")).kvs[0].value == value
            third = apis[(number + 2) % 3]
            txn = third(TxnRequest(success=[RequestOp(request_range=RangeRequest(key=b"seen"))]))
            assert txn.responses[0].response_range.kvs[0].value == value
            (chunk,) = other.stream(RangeRequest(key=b"seen"))
            assert chunk.range_response.kvs[0].value == value


@pytest.mark.smoke
def test_L12_L13_L17_lease_requests_work_on_any_member(cluster: Cluster) -> None:
    with connected(followers_first(cluster)) as apis, contextlib.ExitStack() as stack:
        streams = [stack.enter_context(api.keep_alive()) for api in apis]
        for number, api in enumerate(apis, 1):
            api(LeaseGrantRequest(ID=number, TTL=60))
            api(PutRequest(key=b"leased%d" % number, lease=number))
            assert [keep_alive(stream, number) for stream in streams] == [60] * 3
            for other_api in apis:
                found = other_api(LeaseTimeToLiveRequest(ID=number, keys=True))
                assert (found.grantedTTL, list(found.keys)) == (60, [b"leased%d" % number])
        assert [keep_alive(stream, 999) for stream in streams] == [0] * 3
        assert [api(LeaseTimeToLiveRequest(ID=999)).TTL for api in apis] == [-1] * 3
        wait_applied(apis)  # LeaseLeases is served locally (L18)
        assert all({lease.ID for lease in api(LeaseLeasesRequest()).leases} >= {1, 2, 3} for api in apis)


@pytest.mark.slow
def test_L22_lease_granted_via_follower_expires(cluster: Cluster) -> None:
    with connected(followers_first(cluster)) as apis:
        granted = apis[0](LeaseGrantRequest(TTL=1))
        apis[1](PutRequest(key=b"gone soon", lease=granted.ID))
        wait_until(lambda: apis[2](RangeRequest(key=b"gone soon")).count == 0, "the lease to end", DEADLINE_S)


@pytest.mark.slow
def test_MA19_grpc_health_is_not_serving_during_defrag_with_feature_gate(cluster: Cluster) -> None:
    with connected(cluster.members) as apis:
        states = [iter(api.stream(HealthCheckRequest())) for api in apis]
        assert [next(state).status for state in states] == [HealthCheckResponse.SERVING] * 3
        apis[1](DefragmentRequest())
        statuses = [next(states[1]).status, next(states[1]).status]
        assert statuses == [HealthCheckResponse.NOT_SERVING, HealthCheckResponse.SERVING]


@pytest.mark.slow
def test_MA32_downgrade_can_be_enabled_and_cancelled_via_any_member(cluster: Cluster) -> None:
    with connected(followers_first(cluster)) as apis:

        def all_report(info: DowngradeInfo, version: str) -> bool:
            statuses = [api(StatusRequest()) for api in apis]
            return all((status.downgradeInfo, status.storageVersion) == (info, version) for status in statuses)

        enable = DowngradeRequest(action=DowngradeRequest.ENABLE, version="3.6")
        assert apis[0](enable).version == "3.7"
        wait_until(
            lambda: all_report(DowngradeInfo(enabled=True, targetVersion="3.6.0"), "3.6.0"), "all to know", DEADLINE_S
        )
        assert apis[1].status(enable) == errors.DOWNGRADE_IN_PROCESS
        assert apis[2](DowngradeRequest(action=DowngradeRequest.CANCEL)).version == "3.6"
        wait_until(lambda: all_report(DowngradeInfo(), "3.7.0"), "all to know of that", DEADLINE_S)


@pytest.mark.slow
def test_HT16_every_member_exports_cluster_metrics(cluster: Cluster) -> None:
    with connected(cluster.members) as apis:
        for api in apis:
            api(RangeRequest(key=b"counted"))
    for member in cluster.members:
        found = families(page(member, "/metrics")[1].decode())
        for name, (type_, labels) in PUBLISHED.items():
            if name.startswith(CLUSTER_SERIES):
                assert found[name].type == type_, name
                assert labels_of(found[name]) in (labels, ()), name
                assert found[name].samples or name in LAZY_SERIES, name


@pytest.mark.slow
def test_HT16_leader_and_follower_metrics_reflect_role_and_traffic(cluster: Cluster) -> None:
    members = followers_first(cluster)
    ids = [f"{status(member).member_id:x}" for member in members]
    before = [Scrape(member) for member in members]
    with connected(members) as apis:
        for number in range(5):
            apis[number % 3](PutRequest(key=b"counted", value=b"%d" % number))
            wait_applied(apis)  # a lagging member would sync several entries at once
        assert apis[0].status(MemberPromoteRequest(ID=1)) == errors.MEMBER_NOT_FOUND
        assert [api(RangeRequest(key=b"counted")).kvs[0].value for api in apis] == [b"4"] * 3
    wait_until(lambda: all(Scrape(member).has_round_trips(2) for member in members), "round trips", DEADLINE_S)
    after = [Scrape(member) for member in members]
    for me, old, new, leads in zip(ids, before, after, (0, 0, 1), strict=True):
        others = {other for other in ids if other != me}

        delta = partial(delta_between, old, new)

        assert new.value("etcd_server_is_leader") == leads
        assert new.value("etcd_server_has_leader") == 1
        assert new.value("etcd_server_leader_changes_seen_total") >= 1
        assert delta("etcd_server_proposals_committed_total") >= 5
        assert delta("etcd_server_proposals_applied_total") >= 5
        assert delta("etcd_disk_wal_fsync_duration_seconds_count") >= 5
        assert delta("etcd_disk_wal_write_duration_seconds_count") >= 5
        assert delta("etcd_disk_wal_write_bytes_total") > 5 * len(b"counted")
        assert delta("etcd_disk_backend_commit_duration_seconds_count") >= 1, "some of them together"
        for name in ("is_learner", "proposals_pending", "proposals_failed_total", "snapshot_apply_in_progress_total"):
            assert new.value(f"etcd_server_{name}") == 0, name
        assert new.by_label("etcd_network_known_peers", "Remote") == dict.fromkeys([me, *others], 1), "each by its id"
        assert {dict(labels)["Local"] for name, labels in new.values if name == "etcd_network_known_peers"} == {me}
        assert new.by_label("etcd_network_active_peers", "Remote") == dict.fromkeys(others, 1)
        assert new.by_label("etcd_network_disconnected_peers_total", "Remote").keys() == others
        for name, label in (("sent", "To"), ("received", "From")):
            assert new.by_label(f"etcd_network_peer_{name}_bytes_total", label).keys() == others
            assert new.by_label(f"etcd_network_peer_{name}_failures_total", label).keys() == others
        for other in others if leads else ids[2:]:
            assert delta("etcd_network_peer_sent_bytes_total", To=other) > 5 * len(b"counted")
            assert delta("etcd_network_peer_received_bytes_total", From=other) > 0
        rejections = delta("etcd_server_learner_promote_failures_total", Reason=errors.MEMBER_NOT_FOUND.message)
        assert rejections == leads, "counted where it is decided"


@pytest.mark.slow
def test_HT16_stream_receive_failures_are_counted(cluster: Cluster) -> None:
    member = cluster.members[0]
    before = Scrape(member).by_label("etcd_network_server_stream_failures_total", "API", "Type")
    with grpc.insecure_channel(member.address) as channel:
        for path in ("/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"):
            with pytest.raises(grpc.RpcError, match="error unmarshalling request"):
                list(channel.stream_stream(path)(iter([b"\xff\xff"]), timeout=DEADLINE_S))
    after = Scrape(member).by_label("etcd_network_server_stream_failures_total", "API", "Type")
    assert {labels: after[labels] - count for labels, count in before.items()} == {
        ("watch", "receive"): 1,
        ("watch", "send"): 0,
        ("lease-keepalive", "receive"): 1,
        ("lease-keepalive", "send"): 0,
    }


@pytest.mark.slow
def test_HT16_killed_peer_stays_known_but_inactive_in_metrics(cluster: Cluster) -> None:
    stopped, _, leader = followers_first(cluster)
    remote = f"{status(stopped).member_id:x}"
    labels = {"Local": f"{status(leader).member_id:x}", "Remote": remote}
    before = Scrape(leader)
    stopped.kill()
    wait_until(lambda: not Scrape(leader).value("etcd_network_active_peers", **labels), "it to be missed", DEADLINE_S)
    failed = "etcd_network_peer_sent_failures_total"
    wait_until(
        lambda: Scrape(leader).value(failed, To=remote) > before.value(failed, To=remote), "failures", DEADLINE_S
    )
    after = Scrape(leader)
    assert after.value("etcd_network_known_peers", **labels) == 1
    lost = "etcd_network_disconnected_peers_total"
    assert after.value(lost, **labels) == before.value(lost, **labels) + 1
    assert after.value("etcd_server_is_leader") == 1
    cluster.start()
    wait_until(lambda: bool(Scrape(leader).value("etcd_network_active_peers", **labels)), "it to be back", DEADLINE_S)


@pytest.mark.timed
def test_leases_and_kv_keep_working_after_leader_is_killed(fast_cluster: Cluster) -> None:
    members = followers_first(fast_cluster)
    with connected(members[:2]) as (api, other), api.keep_alive(HAS_LEADER) as stream:
        api(LeaseGrantRequest(ID=50, TTL=60))
        assert keep_alive(stream, 50) == 60
        members[2].kill()
        assert keep_alive(stream, 50) == 60, "a new leader was elected in time (WP11)"
        assert other(LeaseTimeToLiveRequest(ID=50)).grantedTTL == 60
        other(PutRequest(key=b"after", value=b"1"))
        assert api(RangeRequest(key=b"after")).kvs[0].value == b"1"


@pytest.mark.full
@pytest.mark.timed
def test_member_without_quorum_fails_consensus_requests_but_serves_local_ones(fast_cluster: Cluster) -> None:
    """P11, P13, P18, L12, WP10 to WP12, HT2, HT3, MA2, G15: one member of three is left."""
    survivor, *others = followers_first(fast_cluster)
    timeout = errors.TIMEOUT
    never_proposed = Status(Code.DEADLINE_EXCEEDED, "context deadline exceeded")
    serializable = RangeRequest(key=b"kept", serializable=True)
    with contextlib.ExitStack() as stack:
        api = stack.enter_context(Api(survivor.address))
        api(PutRequest(key=b"kept", value=b"1"))
        leader_watch, leader_keep_alive = api.watch(HAS_LEADER), api.keep_alive(HAS_LEADER)
        plain_watch = stack.enter_context(api.watch())
        for stream in (leader_watch, plain_watch):
            stream.send(WatchRequest(create_request=WatchCreateRequest(key=b"kept")))
            stream.wait(lambda replies: replies)
        for member in others:
            member.kill()
        assert leader_watch.wait_closed() == leader_keep_alive.wait_closed() == errors.NO_LEADER
        leader_watch.close()
        leader_keep_alive.close()
        expected = {
            "put": (PutRequest(key=b"a"), never_proposed),
            "compact": (CompactionRequest(revision=1, physical=True), never_proposed),
            "grant": (LeaseGrantRequest(TTL=60), never_proposed),
            "range": (RangeRequest(key=b"kept"), timeout),
            "txn": (TxnRequest(success=[RequestOp(request_range=RangeRequest(key=b"kept"))]), timeout),
            "time to live": (LeaseTimeToLiveRequest(ID=1), errors.NO_LEADER),
            "no key": (RangeRequest(), errors.EMPTY_KEY),
            "serializable": (serializable, None),
            "leases": (LeaseLeasesRequest(), None),
            "health": (HealthCheckRequest(), None),
        }
        started_s = time.monotonic()
        pool = stack.enter_context(ThreadPoolExecutor(len(expected)))
        calls = {name: pool.submit(api.outcome, request) for name, (request, _) in expected.items()}
        alive = stack.enter_context(api.keep_alive())
        alive.send(LeaseKeepAliveRequest(ID=1))
        for name, (_, error) in expected.items():
            outcome = calls[name].result()
            assert (outcome if isinstance(outcome, Status) else None) == error, name
        assert alive.wait_closed() == errors.NO_LEADER
        assert time.monotonic() - started_s > 5 + 2 * ELECTION_S - 0.1, "P10"
        assert api.status(serializable, metadata=HAS_LEADER) == errors.NO_LEADER
        assert list(api(StatusRequest()).errors) == [errors.NO_LEADER.message]
        assert page(survivor, "/health")[1] == b'{"health":"false","reason":"RAFT NO LEADER"}\n'
        assert page(survivor, "/health?serializable=true")[0] == 200
        assert page(survivor, "/livez") == (200, b"ok\n")
        status_code, body = page(survivor, "/readyz")
        assert status_code == 503
        metrics = Scrape(survivor)
        assert metrics.value("etcd_server_has_leader") == metrics.value("etcd_server_is_leader") == 0
        assert metrics.value("etcd_server_slow_read_indexes_total") >= 1
        assert metrics.value("etcd_server_proposals_failed_total") >= 3
        assert set(metrics.by_label("etcd_network_active_peers", "Remote").values()) == {0}
        assert b"[-]linearizable_read failed: etcdserver: request timed out\n" in body
        fast_cluster.start()
        api(PutRequest(key=b"kept", value=b"2"))
        plain_watch.wait(lambda replies: any(event.kv.value == b"2" for reply in replies for event in reply.events))


def delta_between(old: Scrape, new: Scrape, name: str, **labels: str) -> float:
    return new.value(name, **labels) - old.value(name, **labels)


class Scrape:
    """One scrape of a member's metrics."""

    def __init__(self, server: Server) -> None:
        self.values: dict[tuple[str, frozenset[tuple[str, str]]], float] = {
            (sample.name, frozenset(sample.labels.items())): sample.value
            for family in families(page(server, "/metrics")[1].decode()).values()
            for sample in family.samples
        }

    def value(self, name: str, **labels: str) -> float:
        """A sample's value; 0 for one that is not there yet because of its labels."""
        key = (name, frozenset(labels.items()))
        assert labels or key in self.values, name
        return self.values.get(key, 0.0)

    def by_label(self, name: str, *labels: str) -> dict[Any, float]:
        """The values of a series by one label, or by several."""
        found = {}
        for (sample, sample_labels), value in self.values.items():
            if sample == name:
                label_values = tuple([dict(sample_labels)[label] for label in labels])
                found[label_values if len(label_values) > 1 else label_values[0]] = value
        return found

    def has_round_trips(self, peers: int) -> bool:
        """Whether round trips to exactly `peers` peers have been measured."""
        counts = self.by_label("etcd_network_peer_round_trip_time_seconds_count", "To")
        return len(counts) == peers and all(counts.values())


def page(server: Server, path: str) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection(server.address, timeout=DEADLINE_S)
    try:
        connection.request("GET", path)
        reply = connection.getresponse()
        return reply.status, reply.read()
    finally:
        connection.close()
