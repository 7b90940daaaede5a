"""Recoveries during an upgrade, with members and tools of different releases."""

import shutil
import subprocess
from contextlib import closing

import pytest

from loadtest.harness import source_trees
from loadtest.harness.cluster import Cluster, call_json
from loadtest.harness.launcher import Kind, Server, server_environment
from tests.kvorum.ctl.in_process import ctl
from tests.kvorum.utl.commands import hash_kv, restore, save
from tests.node.join import restoring
from tests.node.join.machines import machines
from tests.quorum_loss import force_new_cluster, lose_two_writes
from tests.revision_bumps import BUMP, check_bumped, is_from_clock
from tests.servers import COMMON_FLAGS, start_in_process, start_kvorum_cluster
from tests.upgrade.releases import BEFORE_REVISION_RAISE, OLDEST_ROLLING, export_source_tree, use_source_tree
from tests.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.live, pytest.mark.full, pytest.mark.always]


@pytest.mark.rotating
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


@pytest.fixture
def snapshot(tmp_path):
    with start_in_process() as source, source.client() as db:
        db.put("kept", "1")
        return save(source.address, tmp_path / "saved.db")


@pytest.mark.rotating
def test_standby_of_the_oldest_release_is_promoted_to_the_clocks_revision(tmp_path, snapshot):
    with closing(Server(Kind.KVORUM, tmp_path, COMMON_FLAGS)) as member:
        assert restore(Kind.KVORUM, snapshot, member, "--replica").returncode == 0
        use_source_tree(member, export_source_tree(OLDEST_ROLLING, tmp_path))
        member.start()
        assert ctl(member, "replica promote --force --yes").status == 0
        with member.client() as db:
            check_bumped(db)


@pytest.mark.rotating
def test_restored_cluster_with_a_member_of_the_last_release_serves_with_the_default_bump(tmp_path, snapshot):
    with closing(Cluster(Kind.KVORUM, tmp_path)) as cluster:
        for member in cluster.members:
            assert restore(Kind.KVORUM, snapshot, member).returncode == 0
        old, new, late = cluster.members
        use_source_tree(old, export_source_tree(BEFORE_REVISION_RAISE, tmp_path))
        for member in (old, new):
            member.launch()
        for member in (old, new):
            member.wait_ready(DEADLINE_S)
        late.start()
        with new.client() as db:
            check_bumped(db, BUMP)
        assert "runs a release before 0.37.0" in new.log_path.read_text()
        wait_until(lambda: len({hash_kv(member.address) for member in cluster.members}) == 1, "equal stores")


@pytest.mark.rotating
def test_restored_cluster_waits_briefly_for_the_release_of_a_member_that_starts_with_it(tmp_path, snapshot):
    """The wait lasts one election timeout, in which a busy machine cannot compile and start the old release. So that
    member starts first, and is suspended until the others wait."""
    with closing(Cluster(Kind.KVORUM, tmp_path, flags={"election-timeout": "15000"})) as cluster:
        for member in cluster.members:
            assert restore(Kind.KVORUM, snapshot, member).returncode == 0
        old, *new = cluster.members
        use_source_tree(old, export_source_tree(BEFORE_REVISION_RAISE, tmp_path))
        old.launch()
        wait_until(lambda: old.log_records("became follower"), "the old member's start")
        old.suspend()
        for member in new:
            member.launch()
        wait_until(lambda: any(member.log_records("enabled capabilities") for member in new), "a joined member")
        old.resume()
        for member in cluster.members:
            member.wait_ready(DEADLINE_S)
        with old.client() as db:
            check_bumped(db, BUMP)


@pytest.fixture
def snapshot_with_keyspace(tmp_path):
    with start_in_process() as source:
        assert ctl(source, "keyspace create shop").status == 0
        return save(source.address, tmp_path / "saved.db")


@pytest.mark.rotating
def test_members_of_two_releases_restore_a_named_keyspace_to_one_revision(tmp_path, snapshot_with_keyspace):
    with machines(tmp_path / "cluster", 3, secure=False) as cluster:
        use_source_tree(cluster.members[1], export_source_tree(BEFORE_REVISION_RAISE, tmp_path))
        restoring.launch(cluster)
        restoring.restore(cluster, f"--from={snapshot_with_keyspace} --yes")
        revisions = []
        for member in cluster.members:
            with member.client(keyspace="shop") as db:
                revisions.append(db.put("new", "1").revision)
        assert is_from_clock(revisions[0])
        assert revisions == [revisions[0], revisions[0] + 1, revisions[0] + 2]


@pytest.mark.rotating
def test_kvorumctl_of_the_last_release_restores_a_named_keyspace_to_the_clocks_revision(
    tmp_path, snapshot_with_keyspace
):
    environment = server_environment() | source_trees.environment(export_source_tree(BEFORE_REVISION_RAISE, tmp_path))
    with machines(tmp_path / "cluster", 1, secure=False) as cluster:
        restoring.launch(cluster)
        command = cluster.command(f"{restoring.INIT} --from={snapshot_with_keyspace} --yes")
        subprocess.run(command, env=environment, cwd=tmp_path, check=True)
        with cluster.members[0].client(keyspace="shop") as db:
            assert is_from_clock(db.put("new", "1").revision)
