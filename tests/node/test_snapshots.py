"""Members that lag behind the others' logs are sent a snapshot: real clusters, also with a member killed meanwhile
(SN-8, RF-19, CL-18)."""

import base64
import random
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from loadtest.harness.cluster import Cluster, call_json, running_cluster, status
from loadtest.harness.launcher import Kind, Server, wait_until
from tests.metrics import read_metrics
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

VALUE_BYTES = 1_000_000
FLAGS = {"snapshot-count": "5", "snapshot-catchup-entries": "5", "max-wals": "1"}

RECEIVING = "receiving a snapshot"
RECEIVED = "received a snapshot"
RESTARTED = "restarting all member processes"
INSTALLED = "installed a snapshot from the leader"


def write(server: Server, count: int) -> None:
    """Puts `count` large values. The log is compacted after a store flush, which happens every 16 MiB."""
    for _ in range(count):
        value = base64.b64encode(random.randbytes(VALUE_BYTES)).decode()
        key = base64.b64encode(random.randbytes(2)).decode()
        call_json(server.address, "/v3/kv/put", {"key": key, "value": value}, DEADLINE_S)


def hash_of(server: Server) -> tuple[int, int]:
    """(hash, revision) of the whole store."""
    reply = call_json(server.address, "/v3/maintenance/hashkv", {}, DEADLINE_S)
    return int(reply["hash"]), int(reply["hash_revision"])


def count(server: Server, message: str) -> int:
    return server.log_path.read_text().count(f'"msg":"{message}"')


def wait_for(server: Server, message: str, before: int) -> None:
    wait_until(lambda: count(server, message) > before, f"{server.name}: {message}", DEADLINE_S)


def has_same_revision(server: Server, other: Server) -> bool:
    try:
        return status(server).revision == status(other).revision
    except OSError:
        return False


def has_logged_or_caught_up(server: Server, message: str, before: int, other: Server) -> bool:
    return count(server, message) > before or has_same_revision(server, other)


def metric_sum(server: Server, series: str) -> float:
    """The sum of a series over its labels."""
    values = [value for name, value in read_metrics(server.address).items() if name.partition("{")[0] == series]
    assert values, series
    return sum(values)


def snap_files(server: Server) -> list[str]:
    """The names in the member's snap directory."""
    return [path.name for path in Path(server.data_dir, "member", "snap").iterdir()]


def wait_caught_up(server: Server, others: list[Server]) -> None:
    """Wait until it serves, and has what the others have."""
    wait_until(server.is_ready, f"{server.name} to be ready", DEADLINE_S)
    description = f"{server.name} to catch up"
    wait_until(lambda: all(has_same_revision(server, other) for other in others), description, DEADLINE_S)
    assert len({hash_of(member) for member in (server, *others)}) == 1
    wait_until(lambda: not snap_files(server), f"{server.name} to leave nothing over", DEADLINE_S)


def follower_of(cluster: Cluster) -> Server:
    leader = cluster.wait_for_leader()
    return next(member for member in cluster.members if member is not leader)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with running_cluster(Kind.KVORUM, flags=FLAGS) as running:
        yield running


def compacted_index(server: Server) -> int:
    """The index of the member's last log compaction."""
    lines = server.log_records('"msg":"compacted Raft logs"')
    return max((int(line["compact-index"]) for line in lines), default=0)


def make_lag_behind_log(cluster: Cluster, follower: Server) -> list[Server]:
    """Kills the follower, and writes until the leader's log is compacted past it. Returns the other members."""
    stopped_at = status(follower).raft_applied_index
    follower.kill()
    others = [member for member in cluster.members if member is not follower]
    leader = cluster.wait_for_leader(lambda member: member is not follower)
    while compacted_index(leader) <= stopped_at:
        write(leader, 5)
    return others


def test_lagging_follower_catches_up_from_snapshot(cluster: Cluster) -> None:
    follower = follower_of(cluster)
    others = make_lag_behind_log(cluster, follower)
    before = {message: count(follower, message) for message in (RECEIVED, RESTARTED, INSTALLED)}
    follower.start()
    wait_caught_up(follower, others)
    assert {message: count(follower, message) - before[message] for message in before} == dict.fromkeys(before, 1)
    write(follower, 3)
    wait_caught_up(others[1], [follower, others[0]])
    leader = cluster.wait_for_leader()
    sent = "etcd_network_snapshot_send_success"
    wait_until(lambda: metric_sum(leader, sent) > 0, "the low-priority sender to exit", DEADLINE_S)
    assert metric_sum(leader, sent) == 1
    assert metric_sum(leader, "etcd_snap_fsync_duration_seconds_count") >= 1
    assert metric_sum(follower, "etcd_network_snapshot_receive_success") == 1
    assert metric_sum(follower, "etcd_network_snapshot_receive_total_duration_seconds_count") == 1
    assert metric_sum(follower, "etcd_snap_db_save_total_duration_seconds_count") == 1
    assert metric_sum(leader, "etcd_disk_backend_snapshot_duration_seconds_count") == 1


@pytest.mark.full
def test_new_member_gets_all_data_from_snapshot(cluster: Cluster) -> None:
    leader = cluster.wait_for_leader()
    while not compacted_index(leader):
        write(leader, 5)
    member = follower_of(cluster)
    cluster.replace(member)
    wait_caught_up(member, [other for other in cluster.members if other is not member])
    assert count(member, INSTALLED) == 1


@pytest.mark.full
def test_follower_killed_at_any_snapshot_stage_still_catches_up(cluster: Cluster) -> None:
    follower = follower_of(cluster)
    others = make_lag_behind_log(cluster, follower)
    for message in (RECEIVING, RECEIVED, RESTARTED, INSTALLED):
        before = count(follower, message)
        follower.launch()
        # What was decided before the kill is installed without being sent again.
        wait_until(partial(has_logged_or_caught_up, follower, message, before, others[0]), message, DEADLINE_S)
        follower.kill()
    follower.start()
    wait_caught_up(follower, others)


@pytest.mark.full
def test_follower_catches_up_after_leader_is_killed_during_snapshot(cluster: Cluster) -> None:
    follower = follower_of(cluster)
    make_lag_behind_log(cluster, follower)
    leader = cluster.wait_for_leader(lambda member: member is not follower)
    before = count(follower, RECEIVING)
    follower.launch()
    wait_for(follower, RECEIVING, before)
    leader.kill()
    leader.start()
    wait_caught_up(follower, [member for member in cluster.members if member is not follower])
    assert snap_files(leader) == []
