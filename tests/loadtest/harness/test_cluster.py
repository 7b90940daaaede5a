"""The cluster launcher and its fault injection, tested with etcd."""

from collections.abc import Iterator

import pytest

from loadtest.harness import processes
from loadtest.harness.cluster import Cluster, RejectedError, call_json, running_cluster, status
from loadtest.harness.launcher import Kind, Server, wait_until
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

PUT = {"key": "aw==", "value": "dg=="}


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    with running_cluster(Kind.ETCD, relayed=True) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared: Cluster) -> Cluster:
    """The three members, connected and with a leader."""
    assert shared.links is not None
    shared.links.heal()
    shared.wait_for_leader()
    return shared


def put(server: Server) -> int:
    return int(call_json(server.address, "/v3/kv/put", PUT, 10.0)["header"]["revision"])


def followers(cluster: Cluster) -> list[Server]:
    leader = cluster.wait_for_leader()
    return [member for member in cluster.members if member is not leader]


def test_members_agree_on_leader_and_connect_through_relays(cluster: Cluster) -> None:
    statuses = cluster.statuses()
    assert sorted(statuses) == ["m1", "m2", "m3"]
    assert len({member_status.member_id for member_status in statuses.values()}) == 3
    assert len({member_status.leader for member_status in statuses.values()}) == 1
    assert cluster.links is not None
    assert {source for source, _ in cluster.links.connections} == {"m1", "m2", "m3"}


def test_isolated_leader_is_replaced_and_catches_up(cluster: Cluster) -> None:
    old = cluster.wait_for_leader()
    assert cluster.links is not None
    cluster.links.isolate(old.name)
    new = cluster.wait_for_leader(lambda member: member is not old)
    revision = put(new)
    assert status(old).revision < revision
    cluster.links.heal()
    wait_until(lambda: status(old).revision >= revision, "the old leader to catch up")


def test_follower_with_blocked_outgoing_links_receives_entries_but_cannot_write(cluster: Cluster) -> None:
    """Entries reach it; its own messages and forwarded proposals are blocked."""
    muted = followers(cluster)[0]
    put(muted)  # a leader that still probes a follower sends nothing more until it has an acknowledgement
    assert cluster.links is not None
    cluster.links.block(*((muted.name, other.name) for other in cluster.members if other is not muted))
    leader = cluster.wait_for_leader()
    revision = put(leader)
    wait_until(lambda: status(muted).revision >= revision, "the entry to come")
    with pytest.raises(TimeoutError):
        call_json(muted.address, "/v3/kv/put", PUT, 0.5)


def test_suspended_leader_is_replaced_and_rejoins_as_follower(cluster: Cluster) -> None:
    old = cluster.wait_for_leader()
    old.suspend()
    assert old.suspended
    new = cluster.wait_for_leader(lambda member: member is not old)
    old.resume()
    leader_id = status(new).member_id
    wait_until(lambda: status(old).leader == leader_id, "the old leader to follow")


def test_move_leader_transfers_leadership(cluster: Cluster) -> None:
    target = followers(cluster)[0]
    cluster.move_leader(target, DEADLINE_S)
    assert cluster.wait_for_leader(lambda member: member is target) is target


def test_killed_member_restarts_with_its_data(cluster: Cluster) -> None:
    member = cluster.wait_for_leader()
    before = status(member)
    member.kill()
    with pytest.raises(ConnectionRefusedError):
        status(member)
    revision = put(cluster.wait_for_leader())
    member.start()
    assert status(member).member_id == before.member_id
    wait_until(lambda: status(member).revision >= revision, "the member to catch up")


def test_a_wiped_member_is_replaced_by_a_new_one(cluster: Cluster) -> None:
    revision = put(cluster.members[0])
    member = followers(cluster)[0]
    before = status(member).member_id
    cluster.replace(member)
    assert status(member).member_id != before
    wait_until(lambda: status(member).revision >= revision, "the new member to have all data")
    assert len(call_json(member.address, "/v3/cluster/member/list", {})["members"]) == 3


def test_rejected_request_raises_with_grpc_code_and_message(cluster: Cluster) -> None:
    with pytest.raises(RejectedError, match="member not found") as rejection:
        call_json(cluster.members[0].address, "/v3/cluster/member/remove", {"ID": "1"}, 10.0)
    assert rejection.value.code == 5


def test_closing_cluster_kills_all_processes() -> None:
    with running_cluster(Kind.ETCD, 2) as cluster:
        pids = [pid for member in cluster.members for pid in processes.tree(member.pid)]
        assert len(cluster.addresses) == len(set(cluster.addresses)) == 2
        cluster.members[0].suspend()
    assert not any(map(processes.is_alive, pids))
