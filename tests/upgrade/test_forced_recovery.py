"""A quorum is lost during an upgrade, and the survivor already has the new release."""

import shutil

import pytest

from loadtest.harness.cluster import call_json
from tests.kvorum.utl.commands import hash_kv
from tests.quorum_loss import force_new_cluster, lose_two_writes
from tests.servers import start_kvorum_cluster
from tests.upgrade.releases import OLDEST_ROLLING, export_source_tree, use_source_tree
from tests.waiting import wait_until

pytestmark = [pytest.mark.live, pytest.mark.full, pytest.mark.always]


def test_member_of_the_last_release_joins_after_a_forced_revision_bump(tmp_path):
    with start_kvorum_cluster() as cluster:
        survivor = lose_two_writes(cluster)
        force_new_cluster(survivor)
        other = next(member for member in cluster.members if member is not survivor)
        call_json(survivor.address, "/v3/cluster/member/add", {"peerURLs": [f"http://{other.peer_address}"]})
        shutil.rmtree(other.data_dir)
        peers = ",".join(f"{member.name}=http://{member.peer_address}" for member in (survivor, other))
        other.flags = {**other.flags, "initial-cluster": peers, "initial-cluster-state": "existing"}
        use_source_tree(other, export_source_tree(OLDEST_ROLLING, tmp_path))
        other.start()
        with other.client() as db:
            assert db.put("new", "1").revision > 1_000_000_000
        wait_until(lambda: hash_kv(other.address) == hash_kv(survivor.address), "equal stores")
