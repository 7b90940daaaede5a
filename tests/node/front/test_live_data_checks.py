"""The other members detect silent corruption of a member's data, and writes are then rejected (MA16, MA36)."""

import contextlib

import pytest

from loadtest.harness.cluster import Cluster, RejectedError, call_json, running_cluster, status
from loadtest.harness.launcher import Kind, Server, wait_until
from tests.node.corruption import alarms, corrupt_a_value, log_count
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

CORRUPT = (15, "etcdserver: corrupt cluster")
PUT = {"key": "aw==", "value": "dmFsdWU="}


def compact(cluster: Cluster, revision: int) -> None:
    leader = cluster.wait_for_leader()
    call_json(leader.address, "/v3/kv/compaction", {"revision": str(revision), "physical": True}, timeout_s=DEADLINE_S)


def outcome(server: Server, path: str, request: dict[str, str]) -> object:
    """The reply, or the code and message of the error."""
    try:
        return call_json(server.address, path, request, timeout_s=DEADLINE_S)
    except RejectedError as error:
        return error.code, str(error)


def accepts_writes(server: Server) -> bool:
    with contextlib.suppress(OSError):
        return isinstance(outcome(server, "/v3/kv/put", PUT), dict)
    return False


def test_compact_hash_check_detects_corrupted_follower_and_blocks_writes() -> None:
    flags = {"feature-gates": "CompactHashCheck=true", "compact-hash-check-time": "500ms"}
    with running_cluster(Kind.KVORUM, 3, flags) as cluster:
        leader = cluster.wait_for_leader()
        for key in ("aw==", "bA==", "bQ==", "bA=="):
            call_json(leader.address, "/v3/kv/put", PUT | {"key": key}, timeout_s=DEADLINE_S)
        compact(cluster, 3)
        agreed = "successfully checked hash on whole cluster"
        wait_until(lambda: any(log_count(member, agreed) for member in cluster.members), "them to agree")
        assert alarms(leader) == []
        changed = next(member for member in cluster.members if member is not leader)
        wait_until(lambda: status(changed).revision == 5, "the follower to have all")
        changed.stop()
        corrupt_a_value(changed)
        changed.start()
        compact(cluster, 4)
        member_id = str(status(changed).member_id)
        wait_until(lambda: bool(alarms(leader)), "the alarm")
        assert alarms(leader) == [{"memberID": member_id, "alarm": "CORRUPT"}]
        for path, request in (
            ("/v3/kv/put", PUT),
            ("/v3/kv/deleterange", {"key": "aw=="}),
            ("/v3/lease/grant", {"TTL": "60"}),
            ("/v3/kv/compaction", {"revision": "5"}),
        ):
            assert [outcome(member, path, request) for member in cluster.members] == [CORRUPT] * 3
        assert call_json(changed.address, "/v3/kv/range", {"key": "bA=="}, timeout_s=DEADLINE_S)["count"] == "1"
        # The operator replaces the member first, and only then disarms the alarm.
        cluster.replace(changed)
        disarm = {"action": "DEACTIVATE", "memberID": member_id, "alarm": "CORRUPT"}
        call_json(leader.address, "/v3/maintenance/alarm", disarm, timeout_s=DEADLINE_S)
        wait_until(lambda: accepts_writes(leader), "writes to go on")
