"""A continuous backup from before origin IDs, through an upgrade, a wipe and a restore of its source."""

import subprocess
import sys
from contextlib import closing

import pytest

from kvorum import Client
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind, server_environment
from loadtest.harness.replicas import restore
from tests.kvorum.tools.backup.live import TIMEOUT_S, TIMEOUTS, following, offline, timelines, wait_for_revision
from tests.kvorum.tools.backup.snapshots import live_keys, opened
from tests.servers import COMMON_FLAGS, FAST_ELECTIONS
from tests.upgrade.harness import restart_together, writing
from tests.upgrade.releases import WITH_JOIN, export_source_tree, use_source_tree
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.full, pytest.mark.always]


def test_backup_of_an_old_release_exports_and_continues_through_an_upgrade(tmp_path):
    backup, tree, acknowledged = tmp_path / "backup", export_source_tree(WITH_JOIN, tmp_path), {}
    old = [sys.executable, "-c", "from kvorum.ctl.command import main; main()", "backup"]
    options = {"env": {**server_environment(), "PYTHONPATH": str(tree)}, "cwd": tree}

    def assert_exports_all_writes():
        expected = dict(acknowledged)
        wait_for_revision(backup, max(expected.values()))
        assert offline(f"export --from={backup} {tmp_path}/all.db -w json")["warnings"] == []
        with opened(tmp_path / "all.db") as file:
            assert expected.items() <= {kv.key: kv.mod_revision for kv in live_keys(file)}.items()

    def wipe():
        for member in cluster.members:
            member.kill()
            member.wipe()

    with closing(Cluster(Kind.KVORUM, tmp_path, 3, COMMON_FLAGS | FAST_ELECTIONS)) as cluster:
        for member in cluster.members:
            use_source_tree(member, tree)
        cluster.start()
        endpoints = f"--endpoints={','.join(cluster.addresses)}"
        with writing(lambda: Client(cluster.addresses, timeout=DEADLINE_S), acknowledged) as wait_for_writes:
            with subprocess.Popen([*old, "follow", f"--to={backup}", endpoints, *TIMEOUTS], **options) as previous:
                try:
                    wait_for_revision(backup, 1)
                    wait_for_writes()
                    assert_exports_all_writes()
                finally:
                    previous.kill()
            restart_together(cluster.members)
            with following(backup, endpoints):
                wait_for_writes()
                wait_for(lambda: timelines(backup)[0].origin.id)
                assert_exports_all_writes()
        (timeline,) = timelines(backup)
        offline(f"verify --from={backup}")
        subprocess.run([*old, "verify", f"--from={backup}"], check=True, **options)

        wipe()
        cluster.start()
        with following(backup, endpoints) as follow:
            assert follow.wait(TIMEOUT_S) == 6

        wipe()
        offline(f"export --from={backup} --to-revision={timeline.head.revision - 20} {tmp_path}/earlier.db")
        restore(cluster, tmp_path / "earlier.db")
        cluster.start()
        with following(backup, endpoints):
            wait_for(lambda: len(timelines(backup)) == 2)
    assert timelines(backup)[1].origin.ancestors == [timeline.origin.id]
    assert offline(f"list --from={backup} -w json")["warnings"] == []
