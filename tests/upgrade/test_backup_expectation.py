"""A cluster remembers its continuous backup through restarts and replacements, and can still be rolled back."""

import json
from contextlib import closing
from urllib.request import urlopen

import pytest

from kvorum import Client
from kvorum.client import api
from kvorum.pb.rpc_pb2 import HashRequest
from kvorum.server.status import backup
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind
from tests.kvorum.ctl.in_process import ctl
from tests.kvorum.tools.backup.live import following, wait_for_revision
from tests.servers import COMMON_FLAGS, FAST_ELECTIONS
from tests.upgrade.releases import OLDEST_ROLLING, export_source_tree, use_source_tree
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.full, pytest.mark.always]


def metrics(member):
    with urlopen(f"http://{member.address}/metrics", timeout=DEADLINE_S) as page:
        return page.read()


def expecting(cluster):
    return [b"\nkvorum_backup_silence_seconds{" in metrics(member) for member in cluster.members]


def status(cluster):
    return json.loads(ctl(cluster.members[0], "cluster status -w json").out)


def console_expects(member):
    with urlopen(f"http://{member.address}/console/api/cluster", timeout=DEADLINE_S) as page:
        return json.load(page)["summary"]["backup_expected"]


def restart(cluster, members, tree=None):
    for member in members:
        member.kill()
        use_source_tree(member, tree)
        member.start()
        cluster.wait_for_leader()


def has_equal_hashes(cluster):
    with Client(cluster.addresses, timeout=DEADLINE_S) as client:
        return len({client.call(api.HASH, HashRequest(), endpoint=one).hash for one in cluster.addresses}) == 1


@pytest.mark.rotating
def test_dead_backup_stays_a_problem_after_restarts_and_a_replacement_until_it_is_forgotten(tmp_path, monkeypatch):
    monkeypatch.setattr(backup, "RESTART_GRACE_S", 0)
    with closing(Cluster(Kind.KVORUM, tmp_path, 3, COMMON_FLAGS | FAST_ELECTIONS)) as cluster:
        cluster.start()
        assert ctl(cluster.members[0], f"snapshot save {tmp_path}/once.db").status == 0
        assert not status(cluster)["backup_expected"]
        with following(tmp_path / "backup", f"--endpoints={','.join(cluster.addresses)}"):
            wait_for(lambda: all(expecting(cluster)))
        restart(cluster, cluster.members)
        cluster.replace(cluster.members[2])
        wait_for(lambda: all(expecting(cluster)) and console_expects(cluster.members[2]))
        wait_for(lambda: [problem["kind"] for problem in status(cluster)["problems"]] == ["backup"])
        assert "`kvorumctl backup forget`" in status(cluster)["problems"][0]["next_step"]

        assert ctl(cluster.members[1], "backup forget").status == 0
        wait_for(lambda: not any(expecting(cluster)) and status(cluster)["healthy"])
        restart(cluster, cluster.members[:1])
        assert not any(expecting(cluster))


@pytest.mark.rotating
def test_upgrade_and_rollback_work_while_a_backup_runs(tmp_path):
    previous, location = export_source_tree(OLDEST_ROLLING, tmp_path), tmp_path / "backup"
    with closing(Cluster(Kind.KVORUM, tmp_path, 3, COMMON_FLAGS | FAST_ELECTIONS)) as cluster:

        def roll(members, tree):
            restart(cluster, members, tree)
            with Client(cluster.addresses, timeout=DEADLINE_S) as client:
                client.get("k")
                client.put("k", "v")
                wait_for_revision(location, client.status().revision)
            wait_for(lambda: has_equal_hashes(cluster))

        for member in cluster.members:
            use_source_tree(member, previous)
        cluster.start()
        with following(location, f"--endpoints={','.join(cluster.addresses)}"):
            roll(cluster.members[:2], None)
            assert not any(expecting(cluster))
            assert "0.33.0 or later" in ctl(cluster.members[2], "backup forget").errors
            roll(cluster.members[2:], None)
            wait_for(lambda: all(expecting(cluster)))
            roll(cluster.members[2:], previous)  # It is killed, so it may replay the expectation's entry.
            assert ctl(cluster.members[0], "backup forget").status == 0
            wait_for(lambda: not any(expecting(cluster)))
            roll(cluster.members[:2], previous)
