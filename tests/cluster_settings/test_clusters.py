"""The cluster's settings reach new members, backups and standbys, and wait for a rolling upgrade."""

import subprocess
from contextlib import closing

import pytest

from kvorum.pb.operator_pb2 import ClusterSettings
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind, Server
from loadtest.harness.replicas import replica_command, running_replica
from tests import commands
from tests.cluster_settings.calls import VALUE, describe, fill_until_no_space
from tests.kvorum.ctl.in_process import ctl
from tests.kvorum.tools.backup.live import following, offline, wait_for_revision
from tests.kvorum.utl.commands import restore
from tests.node.join.machines import machines, put_despite_elections
from tests.servers import FAST_ELECTIONS, start_kvorum, start_kvorum_cluster
from tests.upgrade.releases import BEFORE_BATCHED_RENEWALS, OLDEST_ROLLING, export_source_tree, use_source_tree
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.full]

MIB = 1 << 20


def test_replacement_gets_the_settings_and_one_with_a_small_quota_is_rejected(tmp_path):
    with machines(tmp_path, flags={"initial-retention": "8h"}, secure=False) as cluster:
        cluster.create()
        cluster.ctl("cluster update --quota=8GiB")
        for _ in range(10):
            put_despite_elections(cluster.client, "k", VALUE)
        member = cluster.members[0]
        old_id = cluster.id_of(member)
        member.flags |= {"quota-backend-bytes": str(MIB), "initial-retention": "1h"}
        member.restart_empty()
        member.wait_until_waiting("remove its --quota-backend-bytes")
        assert cluster.id_of(member) == old_id
        del member.flags["quota-backend-bytes"]
        member.restart_empty()
        cluster.wait_until_voter(member, old_id)
        found = describe(member)
        assert (found.quota_bytes, found.cluster_settings.retention_seconds) == (8 << 30, 8 * 3600)
        assert not found.alarms


def test_full_cluster_replaces_a_member_and_a_higher_quota_disarms_the_alarms_of_all(tmp_path):
    with machines(tmp_path, flags={"election-timeout": "3000"}, secure=False) as cluster:
        cluster.create()
        cluster.ctl("cluster update --quota=1MiB")
        fill_until_no_space(cluster.client)
        wait_for(lambda: len(cluster.client.alarms()) == 3)
        leader = cluster.leader()
        replaced, stopped = (member for member in cluster.members if member is not leader)
        old_id = cluster.id_of(replaced)
        replaced.restart_empty()
        cluster.wait_until_voter(replaced, old_id)
        stopped.stop()
        assert f"cannot check the flags of {stopped.name}" in ctl(leader, "cluster update --quota=1GiB").errors
        stopped.start()
        assert ctl(stopped, "put k v").status == 0 and not cluster.client.alarms()


def test_member_that_was_added_by_hand_does_not_start_with_a_small_quota():
    with start_kvorum_cluster(flags=FAST_ELECTIONS) as cluster:
        member = cluster.members[0]
        with cluster.members[1].client() as db:
            for _ in range(10):
                put_despite_elections(db, "k", VALUE)
        member.flags["quota-backend-bytes"] = str(MIB)
        cluster.replace(member, wait=False)
        assert member.wait_exited(DEADLINE_S)
        assert "remove its --quota-backend-bytes" in member.log_tail(5)
        del member.flags["quota-backend-bytes"]
        member.start()


def test_backup_has_the_settings_of_its_base_and_later_ones(tmp_path):
    backup = tmp_path / "backup"
    with start_kvorum() as member, member.client() as db:
        ctl(member, "cluster update --quota=3GiB --name=prod")
        with following(backup, f"--endpoints={member.address}"):
            wait_for_revision(backup, db.put("k", "1").revision)
            ctl(member, "cluster update --auto-compaction-retention=2h")
            expected = describe(member).cluster_settings

            def is_exported():
                wait_for_revision(backup, db.put("k", "2").revision)
                offline(f"export --from={backup} {tmp_path}/export.db")
                return expected.SerializeToString() in (tmp_path / "export.db").read_bytes()

            wait_for(is_exported)
    with closing(Server(Kind.KVORUM, tmp_path / "restored")) as restored:
        assert restore(Kind.KVORUM, tmp_path / "export.db", restored).returncode == 0
        restored.start()
        assert describe(restored).cluster_settings == expected


@pytest.mark.parametrize("scope", [[], ["--all-keyspaces"]])
def test_standby_follows_the_settings_and_has_the_last_ones_after_a_cutover(scope):
    with start_kvorum_cluster(1) as source:
        ctl(source.members[0], "cluster update --quota=1MiB")
        with running_replica(source) as target:
            active, standby = source.members[0], target.members[0]
            assert describe(standby).quota_bytes == MIB
            ctl(active, "cluster update --quota=1GiB")
            with active.client() as db:
                for _ in range(10):
                    db.put("k", VALUE)
            with subprocess.Popen(replica_command(target, "follow", *scope, source=source)) as follower:
                try:
                    wait_for(lambda: describe(standby).header.revision == 11)
                    ctl(active, "cluster update --auto-compaction-retention=2h --name=prod")
                    wait_for(lambda: describe(standby).cluster_settings == describe(active).cluster_settings)
                finally:
                    follower.terminate()
            ctl(active, "cluster update --quota=3GiB")
            commands.run(replica_command(target, "cutover", "--freeze-timeout=30s", *scope, source=source))
            expected = ClusterSettings(quota_bytes=3 << 30, retention_seconds=7200, version=5, name="prod")
            assert describe(standby).cluster_settings == expected
            assert ctl(standby, "put k v").status == 0


@pytest.mark.always
@pytest.mark.rotating
def test_settings_wait_for_the_upgrade_and_only_their_use_prevents_a_rollback(tmp_path):
    old = export_source_tree(OLDEST_ROLLING, tmp_path)
    with closing(Cluster(Kind.KVORUM, tmp_path, 3, FAST_ELECTIONS)) as cluster:
        first, _, last = cluster.members
        use_source_tree(last, old)
        cluster.start(DEADLINE_S)
        assert "requires an upgrade of" in ctl(first, "cluster update --quota=8GiB").errors
        assert "requires an upgrade of" in ctl(first, "cluster update --name=prod").errors
        assert "0.33.0 or later" in ctl(last, "cluster update --quota=8GiB").errors
        for tree in (None, old, None):
            use_source_tree(last, tree)
            last.restart()
        wait_for(lambda: ctl(first, "cluster update --quota=8GiB").status == 0)
        wait_for(lambda: describe(last).quota_bytes == 8 << 30)
        last.stop()
        use_source_tree(last, old)
        last.launch()
        assert last.wait_exited(DEADLINE_S)
        assert "format 10" in last.log_tail(10)


def test_name_waits_for_the_upgrade_and_survives_a_rollback(tmp_path):
    old = export_source_tree(BEFORE_BATCHED_RENEWALS, tmp_path)
    with closing(Cluster(Kind.KVORUM, tmp_path, 3, FAST_ELECTIONS)) as cluster:
        first, _, last = cluster.members
        use_source_tree(last, old)
        cluster.start(DEADLINE_S)
        assert "requires an upgrade of" in ctl(first, "cluster update --name=prod --quota=8GiB").errors
        assert "0.39.0 or later" in ctl(last, "cluster update --name=prod --quota=8GiB").errors
        assert {describe(member).cluster_settings.version for member in cluster.members} == {0}
        use_source_tree(last, None)
        last.restart()
        wait_for(lambda: ctl(first, "cluster update --name=prod").status == 0)
        wait_for(lambda: describe(last).cluster_settings.name == "prod")
        use_source_tree(last, old)
        last.restart()
        wait_for(lambda: ctl(first, "cluster update --quota=8GiB").status == 0)
        expected = ClusterSettings(quota_bytes=8 << 30, version=2, name="prod")
        wait_for(lambda: all(describe(member).cluster_settings == expected for member in cluster.members))
