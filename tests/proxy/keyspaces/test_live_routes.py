"""Tenants over two clusters, with mTLS and authentication."""

import json
import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from threading import Event
from urllib.request import urlopen

import grpc
import pytest

from kvorum import Client, EtcdError, NoSpace
from kvorum.base.protocol.methods import WATCH
from kvorum.client import api
from kvorum.client.operator_api import CHANGE, CREATE, USAGE, in_keyspace
from kvorum.embed.ports import Port
from kvorum.errors import Code
from kvorum.pb.operator_pb2 import ChangeRequest, CreateRequest
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    CompactionRequest,
    MemberListRequest,
    RangeRequest,
    TxnRequest,
    WatchRequest,
    WatchResponse,
)
from kvorum.pb.usage_pb2 import UsageRequest
from kvorum.proxy.keyspaces.dispatch import CONFIRM_S
from loadtest.harness.deployment import running_deployment, tenant
from loadtest.harness.launcher import etcd_tool, wait_until
from loadtest.harness.replicas import connection_flags, root_client, tool_path
from loadtest.harness.secure_cluster import PASSWORD
from tests.calls import Stream
from tests.long_probes import long_probes
from tests.servers import start_proxy
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

__all__ = ["long_probes"]

TENANTS = [
    *map(tenant, ("moving", "east", "west", "late", "slow", "twice", "small", "old", "frozen0", "frozen1")),
    tenant("guarded"),
    tenant("quiet"),
    tenant("limited", limits={"write_bytes_per_second": 1000, "read_bytes_per_second": 1000, "watches": 1}),
]


@pytest.fixture(scope="module")
def deployment():
    with running_deployment(2, flags={"bcrypt-cost": "4"}) as deployment:
        deployment.write_file(TENANTS)
        deployment.run(0, "create", "east")
        deployment.run(1, "create", "west")
        yield deployment


@pytest.fixture(scope="module")
def proxy(deployment):
    with deployment.proxy() as proxy:
        yield proxy


def fails_with(call, text):
    try:
        call()
    except EtcdError as error:
        return text in str(error)
    return False


def reload(proxy):
    count = len(proxy.log_records("reloaded"))
    os.kill(proxy.pid, signal.SIGHUP)
    wait_until(lambda: len(proxy.log_records("reloaded")) > count, "the reload")


@pytest.mark.rotating
def test_writes_watch_and_queued_lock_survive_two_keyspace_moves(deployment, proxy):
    deployment.run(0, "create", "moving")
    with deployment.client(proxy, "moving") as db:
        db.add_user("root", "own")
        db.grant_role("root", "root")
        db.enable_auth()
    stop = Event()
    with deployment.client(proxy, "moving", user="root", password="own") as db, ThreadPoolExecutor() as pool:

        def write():
            count = 0
            while not stop.wait(0.005):
                db.put("k", str(count))
                count += 1
            return count

        def lock():
            with db.lock("l"):
                return stop.is_set()

        with db.watch("k") as changes:
            with db.lock("l"):
                waiting = pool.submit(lock)
                writing = pool.submit(write)
                try:
                    for source in (0, 1):
                        deployment.run(source, "move", "moving", "--freeze-timeout=30s", to=1 - source)
                finally:
                    stop.set()
            assert waiting.result(DEADLINE_S)
            count = writing.result(DEADLINE_S)
            assert [int(next(changes).events[0].value) for _ in range(count)] == list(range(count))
        assert db.get("k").version == count > 0


def test_WP19_move_sends_progress_to_the_watch_that_would_be_compacted(deployment, proxy):
    deployment.run(0, "create", "quiet")
    tls = deployment.tls("quiet")
    credentials = grpc.ssl_channel_credentials(
        *(Path(path).read_bytes() for path in (tls.ca, tls.key, tls.certificate))
    )
    with deployment.client(proxy, "quiet") as db, grpc.secure_channel(proxy.address, credentials) as channel:
        method = channel.stream_stream(WATCH, WatchRequest.SerializeToString, WatchResponse.FromString)
        with Stream(method) as stream:
            for count in (1, 2):
                stream.send(WatchRequest(create_request={"key": b"quiet"}))
                stream.wait(lambda replies, count=count: len(replies) == count)
                db.put("other", "")
            db.compact(2)
            deployment.run(0, "move", "quiet", "--freeze-timeout=30s", to=1)
            assert stream.wait_closed().code == Code.UNAVAILABLE
            assert [(reply.watch_id, reply.header.revision) for reply in stream.replies[2:]] == [(0, 3)]


def test_a_keyspace_is_served_from_its_creation_to_its_deletion(deployment, proxy):
    for cluster in (0, 1):
        with deployment.client(proxy, "late") as db:
            wait_until(lambda: fails_with(lambda: db.get("k", serializable=True), '"late" does not exist'), "the error")
            deployment.run(cluster, "create", "late")
            assert db.get("k", serializable=True) is None
            db.put("k", "v")
            assert db.get("k", serializable=True).mod_revision == 2
            deployment.run(cluster, "delete", "late", "--yes")
            wait_until(lambda: fails_with(lambda: db.get("k"), '"late" does not exist'), "the error")


def test_slow_catalog_poll_does_not_hide_a_new_keyspace(deployment, proxy):
    (member,) = deployment.clusters[0].members
    with deployment.client(proxy, "slow") as db, ThreadPoolExecutor() as pool, ExitStack() as stack:
        wait_until(lambda: fails_with(lambda: db.get("k"), '"slow" does not exist'), "the error")
        for server in (proxy, member):
            stack.callback(server.resume)
        proxy.suspend()
        deployment.run(0, "create", "slow")
        member.suspend()
        proxy.resume()
        put = pool.submit(db.put, "k", "v")
        with pytest.raises(TimeoutError):
            put.result(2 * CONFIRM_S)
        member.resume()
        assert put.result(DEADLINE_S).revision == 2


def test_unrelated_keyspaces_with_same_name_are_rejected(deployment, proxy):
    for cluster in (0, 1):
        deployment.run(cluster, "create", "twice")
    with deployment.client(proxy, "twice") as db:
        wait_until(lambda: fails_with(lambda: db.get("k"), "unrelated keyspaces"), "the error")
    deployment.run(0, "delete", "twice", "--yes")
    with deployment.client(proxy, "twice") as db:
        db.put("k", "v")


def test_quota_alarm_and_snapshot_are_per_tenant(deployment, proxy, tmp_path):
    deployment.run(0, "create", "small", "--quota=100KiB")
    with deployment.client(proxy, "small") as small, deployment.client(proxy, "east") as east:
        with pytest.raises(NoSpace):
            for _ in range(100):
                small.put("own-key", bytes(10_000))
        east.put("foreign-key", "v")
        (alarm,) = small.call(api.ALARM, AlarmRequest()).alarms
        disarm = AlarmRequest(action="DEACTIVATE", memberID=alarm.memberID, alarm=alarm.alarm)
        with pytest.raises(NoSpace):
            small.call(api.ALARM, disarm)
        small.call(api.COMPACT, CompactionRequest(revision=small.status().revision, physical=True))
        small.call(api.ALARM, disarm)
        small.put("own-key", "v")
    tls = deployment.tls("small")
    file = tmp_path / "small.db"
    flags = [
        f"--endpoints=https://{proxy.address}",
        f"--cacert={tls.ca}",
        f"--cert={tls.certificate}",
        f"--key={tls.key}",
    ]
    subprocess.run([etcd_tool("etcdctl"), *flags, "snapshot", "save", file], check=True, timeout=DEADLINE_S)
    assert b"own-key" in file.read_bytes() and b"foreign-key" not in file.read_bytes()


def test_watch_and_byte_rate_limits_apply_to_keyspace_tenant(deployment, proxy):
    deployment.run(1, "create", "limited")
    with deployment.client(proxy, "limited") as db:
        with db.watch("k"):
            assert fails_with(lambda: db.watch("other").__enter__(), "watches is 1")
        db.put("k", bytes(500_000))
        assert fails_with(lambda: db.put("k", "v"), "write_bytes_per_second")
        assert len(db.get("k").value) == 500_000
        assert fails_with(lambda: db.get("k"), "read_bytes_per_second")
        assert fails_with(lambda: db.call(USAGE, UsageRequest(key=b"k")), "read_bytes_per_second")


def test_a_hung_cluster_affects_only_its_tenants(deployment, proxy):
    (member,) = deployment.clusters[0].members
    member.suspend()
    try:
        with deployment.proxy() as new:
            for server in (proxy, new):
                with deployment.client(server, "west") as west, deployment.client(server, "east", timeout=0.5) as east:
                    assert fails_with(lambda: east.get("k"), "")
                    west.put("k", "v")
    finally:
        member.resume()


def test_proxy_reauthenticates_after_operator_token_is_invalidated(deployment, proxy):
    cluster = deployment.clusters[1]
    with deployment.client(proxy, "west") as db, db.watch("again") as changes:
        with cluster.client(cluster.addresses) as root:
            root.change_password("root", PASSWORD)
        cluster.members[0].restart()
        db.put("again", "v")
        assert next(changes).events[0].value == b"v"


def test_a_reload_adds_a_cluster_and_reassigns_a_tenant(deployment):
    first, second = (
        {"name": f"c{index}", "endpoints": cluster.addresses} for index, cluster in enumerate(deployment.clusters)
    )
    deployment.write_file([tenant("east"), tenant("west")], clusters=[first])
    try:
        with (
            deployment.proxy() as proxy,
            deployment.client(proxy, "west") as west,
            deployment.client(proxy, "east") as east,
        ):
            east.put("owner", "east")
            assert fails_with(lambda: west.get("k"), "does not exist")
            second |= {"tls": deployment.clusters[1].client_flags, "operator": {"user": "root", "password": PASSWORD}}
            deployment.write_file([tenant("east"), tenant("west")], clusters=[first, second])
            reload(proxy)
            west.put("owner", "west")
            deployment.write_file([tenant("east", keyspace="west")], clusters=[second])
            reload(proxy)
            assert fails_with(lambda: east.get("owner"), "now belongs to another keyspace")
            with deployment.client(proxy, "east") as reconnected:
                assert reconnected.get("owner").value == b"west"
            assert fails_with(lambda: west.get("k"), "no namespace")
    finally:
        deployment.write_file(TENANTS)


def test_watches_are_coalesced_within_a_keyspace(deployment):
    with (
        Port() as port,
        deployment.proxy({"metrics-addr": f"http://127.0.0.1:{port.number}"}) as proxy,
        ExitStack() as stack,
    ):
        names = ("east", "east", "east", "west", "west")
        clients = [stack.enter_context(deployment.client(proxy, name)) for name in names]
        watches = [stack.enter_context(client.watch("shared")) for client in clients]
        clients[0].put("shared", "east")
        clients[-1].put("shared", "west")
        assert tuple(next(watch).events[0].value.decode() for watch in watches) == names

        def metrics():
            with urlopen(f"http://127.0.0.1:{port.number}/proxy/metrics", timeout=DEADLINE_S) as response:
                return response.read().decode()

        wait_until(lambda: "\netcd_grpc_proxy_watchers_coalescing_total 3" in metrics(), "coalescing")
        assert 'kvorum_grpc_proxy_cluster_up{cluster="c1"} 1' in metrics()


def test_force_promoted_copy_is_routed_to_despite_missed_epochs(deployment, proxy):
    def replica(index, *arguments):
        flags = connection_flags(deployment.clusters[index], "endpoints", "")
        subprocess.run(
            [tool_path("kvorumctl"), "--keyspace=old", "replica", *arguments, "--yes", *flags],
            check=True,
            timeout=DEADLINE_S,
        )

    deployment.run(0, "create", "old")
    with deployment.client(proxy, "old") as db:
        db.put("k", "early")
        deployment.run(0, "move", "old", "--keep-source", "--freeze-timeout=30s", to=1)
        for _ in range(2):
            replica(1, "retire")
            replica(1, "promote", "--force")
        db.put("k", "late")
        deployment.run(1, "delete", "old", "--yes")
        replica(0, "promote", "--force")
        assert db.get("k").value == b"early"


@pytest.mark.rotating
def test_frozen_keyspaces_do_not_delay_the_large_reads_of_others(deployment, proxy):
    names = ("frozen0", "frozen1")
    listing = TxnRequest(success=[{"request_range": {"key": b"a", "range_end": b"z"}}])
    cluster = deployment.clusters[0]
    with ExitStack() as stack, ThreadPoolExecutor() as pool, root_client(cluster) as root:
        changes = []
        held = []
        for number, name in enumerate(names, 1):
            entry = root.call(CREATE, CreateRequest(name=name, nonce=number, lineage=number)).entry
            db = stack.enter_context(deployment.client(proxy, name))
            db.put("k", "v")
            change = in_keyspace(CHANGE, entry.id)
            request = ChangeRequest(action="FREEZE", id=entry.id, version=entry.version, attempt={"id": 1})
            root.call(change, request)
            request.action = ChangeRequest.THAW
            request.version = entry.version + 1
            changes.append((change, request))
            held.append(pool.submit(db.call, api.TXN, listing))
        with deployment.client(proxy, "east") as east:
            for _ in range(200):
                assert east.call(api.TXN, listing).succeeded
        assert not any(call.done() for call in held)
        for change, request in changes:
            root.call(change, request)
        assert all(call.result(DEADLINE_S).succeeded for call in held)


def test_new_endpoints_do_not_send_a_tenant_to_an_unrelated_keyspace(deployment):
    deployment.run(0, "create", "own")
    first, second = (
        {"name": f"c{index}", "endpoints": cluster.addresses} for index, cluster in enumerate(deployment.clusters)
    )
    deployment.write_file([tenant("own")])
    try:
        with Port() as closed, deployment.proxy() as proxy, deployment.client(proxy, "own") as db:
            db.put("k", "v")
            deployment.run(1, "create", "own")
            wait_until(lambda: fails_with(lambda: db.get("k"), "unrelated keyspaces"), "the error")
            deployment.write_file(
                [tenant("own")], clusters=[first | {"endpoints": [f"127.0.0.1:{closed.number}"]}, second]
            )
            reload(proxy)
            assert fails_with(lambda: db.put("k", "v"), "unrelated keyspaces")
    finally:
        deployment.write_file(TENANTS)


def test_member_list_and_alarm_disarm_require_keyspace_authentication(deployment, proxy):
    deployment.run(1, "create", "guarded", "--quota=100KiB")
    with deployment.client(proxy, "guarded") as db, root_client(deployment.clusters[1]) as root:
        listed = db.call(api.MEMBER_LIST, MemberListRequest())
        assert listed.header.cluster_id == root.call(api.MEMBER_LIST, MemberListRequest()).header.cluster_id
        assert [member.ID for member in listed.members] == [0]
        for user in ("root", "plain"):
            db.add_user(user, "own")
        db.grant_role("root", "root")
        db.put("k", bytes(200_000))
        db.enable_auth()
        assert fails_with(lambda: db.call(api.MEMBER_LIST, MemberListRequest()), "user name is empty")
    with deployment.client(proxy, "guarded", user="plain", password="own") as db:
        assert db.call(api.MEMBER_LIST, MemberListRequest()).members == listed.members
        assert fails_with(lambda: db.call(api.ALARM, AlarmRequest(action="DEACTIVATE", alarm="NOSPACE")), "denied")


def test_endpoints_of_two_clusters_serve_the_keyspaces_of_both(deployment):
    """Whichever endpoint the proxy or the client picks first, one of the two keyspaces is elsewhere."""
    both = [address for cluster in deployment.clusters for address in cluster.addresses]
    operator = {"user": "root", "password": PASSWORD}
    file = deployment.directory / "without-clusters.yaml"
    file.write_text(json.dumps({"operator": operator, "tenants": [*map(tenant, ("east", "west", "absent"))]}))
    with deployment.proxy({"endpoints": ",".join(both), "namespaces-file": str(file)}) as proxy:
        for name in ("east", "west"):
            with deployment.client(proxy, name) as db:
                db.put("both", name)
        with deployment.client(proxy, "absent") as db:
            wait_until(lambda: fails_with(lambda: db.get("k"), '"absent" does not exist'), "the error")


@pytest.mark.parametrize("name", ["east", "west", "absent"])
@pytest.mark.usefixtures("long_probes")
def test_client_finds_its_keyspace_among_the_endpoints_of_two_clusters(deployment, monkeypatch, name):
    monkeypatch.setattr("random.choice", lambda endpoints: endpoints[0])
    both = [address for cluster in deployment.clusters for address in cluster.addresses]
    with Client(
        both, tls=deployment.clusters[0].tls, user="root", password=PASSWORD, keyspace=name, timeout=DEADLINE_S
    ) as db:
        if name == "absent":
            assert fails_with(lambda: db.put("k", "v"), '"absent" does not exist')
        else:
            db.put("k", "v")


def test_reload_warns_of_a_keyspace_that_does_not_exist(deployment, proxy):
    def warnings():
        return str(proxy.log_records("a tenant's keyspace does not exist"))

    deployment.write_file([*TENANTS, tenant("typo")])
    try:
        reload(proxy)
        wait_until(lambda: "typo" in warnings(), "the warning", DEADLINE_S)
        assert "east" not in warnings() and "west" not in warnings()
    finally:
        deployment.write_file(TENANTS)


@pytest.mark.full
def test_tenant_fails_over_with_default_keyspace_retired_or_quorum_lost():
    with running_deployment(1, 3, {"bcrypt-cost": "4"}) as deployment, ExitStack() as stack:
        (cluster,) = deployment.clusters
        deployment.run(0, "create", "alpha")
        deployment.write_file([tenant("alpha")])
        flags = connection_flags(cluster, "endpoints", "")
        subprocess.run([tool_path("kvorumctl"), "replica", "retire", "--yes", *flags], check=True, timeout=DEADLINE_S)
        db = stack.enter_context(deployment.client(stack.enter_context(deployment.proxy()), "alpha", timeout=2))
        by_id = {}
        for member, address in zip(cluster.members, cluster.addresses, strict=True):
            with cluster.client([address]) as direct:
                by_id[direct.call(api.MEMBER_LIST, MemberListRequest()).header.member_id] = member
        for request in (RangeRequest(key=b"a"), RangeRequest(key=b"b", serializable=True)):
            member = by_id[db.call(api.MEMBER_LIST, MemberListRequest()).header.member_id]
            stack.callback(member.resume)
            member.suspend()
            wait_until(
                lambda request=request: not fails_with(lambda: db.call(api.RANGE, request), ""),
                "the failover",
                DEADLINE_S,
            )


def test_catalog_is_read_from_kvorum_when_the_endpoints_include_etcd(kvorum_server, etcd_server, tmp_path):
    file = tmp_path / "tenants.yaml"
    file.write_text("tenants: [{name: a, keyspace: absent, default: true}]")
    with (
        start_proxy([etcd_server.address, kvorum_server.address], {"namespaces-file": str(file)}) as proxy,
        Client([proxy.address], timeout=DEADLINE_S) as db,
    ):
        wait_until(lambda: fails_with(lambda: db.get("k"), '"absent" does not exist'), "the error of kvorum's catalog")
        assert any(line["cluster"].startswith("default/") for line in proxy.log_records("read the catalog"))
