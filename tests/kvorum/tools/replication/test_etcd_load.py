"""The load that a follower puts on a simulated etcd. All sleeps take simulated time."""

import asyncio

from kvorum.tools.replication import session
from kvorum.tools.source import etcd
from tests.kvorum.tools.replication.harness import quiet_world, simulated
from tests.kvorum.tools.replication.world import Etcd, Process


def calls_to(process, *names):
    return sum(cluster is process.world.source and name in names for cluster, name, _ in process.calls)


@simulated
async def test_idle_replicator_adds_at_most_one_etcd_raft_entry_per_10_s():
    process = Process(quiet_world(Etcd))
    process.follow()
    await asyncio.sleep(5)
    process.calls.clear()
    await asyncio.sleep(60)
    assert 0 < calls_to(process, "Alarm", "AuthStatus", "RoleList", "Authenticate") <= 6


@simulated
async def test_frequent_compactions_trigger_one_hashkv_per_verify_interval(monkeypatch):
    monkeypatch.setattr(session, "ETCD_VERIFY_S", 30)
    world = quiet_world(Etcd)
    process = Process(world)
    process.follow()
    for _ in range(20):
        world.source.put()
        await asyncio.sleep(2)
        world.source.compacted = world.source.revision - 1
    assert calls_to(process, "HashKV") == 2


@simulated
async def test_etcd_hashkv_is_sent_to_a_voter_that_is_not_the_leader():
    wire = Process(quiet_world(Etcd)).source
    wire.endpoints, call, hashed = ("leader", "learner", "follower"), wire.call, []

    async def routed(method, request, endpoint=None, **_options):
        response = await call(method, request)
        if method.path.endswith("/Status"):
            response.header.member_id, response.isLearner = wire.endpoints.index(endpoint) + 1, endpoint == "learner"
        elif method.path.endswith("/HashKV"):
            hashed.append(endpoint)
        return response

    wire.call = routed
    await etcd.EtcdSource(wire).hash(0)
    assert hashed == ["follower"]
