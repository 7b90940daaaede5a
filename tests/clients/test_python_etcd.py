"""python-etcd, the v2 client of Patroni and Salt."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from loadtest.harness.launcher import Kind, wait_until
from tests.servers import start, start_kvorum_cluster
from tests.v2 import FLAGS
from tests.waiting import DEADLINE_S

etcd = pytest.importorskip("etcd")

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.filterwarnings("ignore::DeprecationWarning:etcd")]


@pytest.fixture(scope="module", params=list(Kind), ids=lambda kind: kind.value)
def v2_server(request):
    with start(request.param, FLAGS) as server:
        yield server


def connect(server, **options):
    return etcd.Client("127.0.0.1", int(server.address.rpartition(":")[2]), read_timeout=DEADLINE_S, **options)


@pytest.fixture
def client(v2_server):
    return connect(v2_server)


def test_conditional_writes_and_deletes(client):
    first = client.write("/keys/é", "a;b &c", prevExist=False)
    assert first.newKey and client.read("/keys/é", quorum=True).value == "a;b &c"
    with pytest.raises(etcd.EtcdAlreadyExist):
        client.write("/keys/é", "b", prevExist=False)
    with pytest.raises(etcd.EtcdCompareFailed):
        client.test_and_set("/keys/é", "b", "other")
    assert client.write("/keys/é", "b", prevIndex=first.modifiedIndex).createdIndex == first.createdIndex
    with pytest.raises(etcd.EtcdNotFile):
        client.write("/keys", "b")
    with pytest.raises(etcd.EtcdDirNotEmpty):
        client.delete("/keys", dir=True)
    assert client.pop("/keys/é", prevValue="b").value == "b"
    assert "/keys/é" not in client and "/keys" in client


def test_appended_keys_are_listed_in_order(client):
    for number in range(12):
        client.write("/queue", number, append=True)
    assert [int(node.value) for node in client.read("/queue", recursive=True, sorted=True).leaves] == list(range(12))


def test_watch_reports_expiry_but_not_ttl_refresh(client):
    index = client.write("/session/a", "a", ttl=600).modifiedIndex
    assert client.refresh("/session/a", ttl=1).value == "a"
    events = client.eternal_watch("/session", index, recursive=True)
    assert [(event.action, event.key) for event in (next(events), next(events))] == [
        ("set", "/session/a"),
        ("expire", "/session/a"),
    ]


def test_released_lock_passes_to_the_waiter(v2_server, client):
    holder, waiter = etcd.Lock(client, "lock"), etcd.Lock(connect(v2_server), "lock")
    assert holder.acquire(lock_ttl=600)
    with ThreadPoolExecutor() as threads:
        acquired = threads.submit(waiter.acquire, lock_ttl=600, timeout=DEADLINE_S)
        wait_until(lambda: client.store_stats["watchers"] == 1, "the waiter's watch")
        assert not acquired.done()
        holder.release()
        assert acquired.result() and waiter.is_acquired


@pytest.mark.full
def test_client_discovers_members_and_survives_leader_loss():
    with start_kvorum_cluster(3, FLAGS) as cluster:
        leader = cluster.wait_for_leader()
        wait_until(lambda: len(connect(leader).machines) == 3, "all members to publish")
        client = connect(leader, allow_reconnect=True)
        assert {member["name"] for member in client.members.values()} == {"m1", "m2", "m3"}
        assert client.leader["name"] == leader.name and len(client.leader_stats["followers"]) == 2
        client.write("/kept", "a")
        leader.kill()
        cluster.wait_for_leader(lambda member: member is not leader)
        assert client.read("/kept", quorum=True).value == "a"
        assert client.write("/kept", "b", prevValue="a").value == "b"
