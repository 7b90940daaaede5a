"""`kvorumctl backup` beside a standby, a cutover, a move and a restore, with mTLS and authentication."""

import json
import signal
import time
from contextlib import closing

import pytest

from kvorum import Client
from kvorum.base.times import format_time
from kvorum.client.operator_api import DESCRIBE
from kvorum.embed.ports import Port
from kvorum.embed.process_group import wait_until
from kvorum.pb.operator_pb2 import CatalogEntry, DescribeRequest
from kvorum.tools.scrape import read_metrics, sum_series
from loadtest.harness.cluster import Cluster
from loadtest.harness.deployment import running_deployment
from loadtest.harness.launcher import Kind
from loadtest.harness.replicas import (
    connection_flags,
    replica_command,
    restore,
    root_client,
    running_replica,
    tool_path,
)
from loadtest.harness.secure_cluster import PASSWORD, SecureCluster
from tests import commands
from tests.kvorum.tools.backup.live import (
    TIMEOUT_S,
    TIMEOUTS,
    following,
    offline,
    periods,
    timelines,
    wait_for_revision,
)
from tests.kvorum.tools.backup.snapshots import live_keys, opened
from tests.servers import start_kvorum_cluster
from tests.v2 import FLAGS, V2
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.full]

CLOSE = {"Connection": "close"}


def flags_of(*clusters):
    endpoints = ",".join(connection_flags(one, "endpoints", "")[0].partition("=")[2] for one in clusters)
    return [f"--endpoints={endpoints}", *connection_flags(clusters[0], "endpoints", "")[1:]]


def run(command, status=0, stdin=""):
    return commands.output([*command, *TIMEOUTS], status, stdin)


def test_backup_of_etcd_continues_through_a_cutover_and_has_its_users(tmp_path):
    backup = tmp_path / "backup"
    with closing(SecureCluster(tmp_path, {"bcrypt-cost": "4"}, kind=Kind.ETCD, size=1)) as etcd:
        etcd.start()
        etcd.enable_auth({"app": "app/"})
        with root_client(etcd) as old, running_replica(etcd) as replica:
            follow = [tool_path("kvorumctl"), "backup", "follow", f"--to={backup}", *flags_of(etcd)]
            assert "root role" in run([*follow, f"--user=app:{PASSWORD}"], 1)
            assert "authentication failed" in run([*follow, "--user=root:wrong"], 1)
            with following(backup, *flags_of(etcd, replica)) as process:
                wait_for_revision(backup, 1)
                old.add_user("late", "secret")
                wait_for_revision(backup, old.put("before", "1").revision)

                def has_late_user():
                    offline(f"export --from={backup} {tmp_path}/export.db")
                    with opened(tmp_path / "export.db") as file:
                        return b"late" in [user.name for user in file.users.users if user.password]

                wait_until(has_late_user, "a base with the new user", TIMEOUT_S)
                run(replica_command(replica, "cutover", f"--stop-source=kill -KILL {etcd.members[0].pid}", source=etcd))
                with root_client(replica) as new:
                    wait_for_revision(backup, new.put("after", "1").revision)
                process.terminate()
                assert process.wait(TIMEOUT_S) == 0
    assert periods(backup) == [(1, 3)]
    offline(f"verify --from={backup}")
    offline(f"export --from={backup} {tmp_path}/export.db")
    with opened(tmp_path / "export.db") as file:
        assert [kv.key for kv in live_keys(file)] == [b"after", b"before"] and file.users.enabled


def test_backup_continues_through_a_move_and_restores_one_keyspace(tmp_path):
    backup = tmp_path / "backup"
    with running_deployment(2, flags={"bcrypt-cost": "4"}) as deployment, Port() as port:
        first, second = deployment.clusters
        deployment.run(0, "create", "alpha", "--quota=9MiB")

        def alpha(cluster):
            return Client(
                cluster.addresses, tls=cluster.tls, keyspace="alpha", user="root", password=PASSWORD, timeout=DEADLINE_S
            )

        with following(backup, *flags_of(first, second), f"--listen-metrics=127.0.0.1:{port.number}"):
            wait_for_revision(backup, 1, "alpha")
            with alpha(first) as db:
                db.put("k", "before the move")
            deployment.run(0, "move", "alpha", "--freeze-timeout=30s", to=1)
            with alpha(second) as db:
                revision = db.put("k", "after the move").revision
                wait_for_revision(backup, db.delete(prefix="k").revision, "alpha")
                assert periods(backup, "alpha") == [(1, 4)]
                offline(f"export --from={backup} --keyspace=alpha --to-revision={revision} {tmp_path}/alpha.db")
                deployment.run(1, "restore", "alpha", f"{tmp_path}/alpha.db", "--yes")
            with alpha(second) as db:
                assert db.get("k").value == b"after the move"
                wait_for_revision(backup, db.put("k", "after the restore").revision, "alpha")
            samples = read_metrics(f"127.0.0.1:{port.number}", None, TIMEOUT_S)
    assert sum_series(samples, "kvorum_backup_gaps_total") == 1
    assert sum_series(samples, "kvorum_backup_restorable_timestamp_seconds") > 0
    assert "gap" in offline(f"list --from={backup} --keyspace=alpha")
    offline(f"verify --from={backup}")


def test_exported_cluster_restores_with_v2_keys_and_keyspaces_and_is_backed_up_again(tmp_path):
    backup = tmp_path / "backup"
    with start_kvorum_cluster(1, FLAGS) as source, root_client(source) as db:
        V2(source.addresses[0]).call("PUT", "keys/old", form={"value": "v2"}, headers=CLOSE)
        run([tool_path("kvorumctl"), "keyspace", "create", "alpha", *flags_of(source)])
        with following(backup, *flags_of(source)) as first, Client(source.addresses, keyspace="alpha") as alpha:
            wait_for_revision(backup, db.put("k", "1").revision)
            wait_for_revision(backup, alpha.put("k", "tenant").revision, "alpha")
            before_ms = time.time_ns() // 10**6
            wait_for_revision(backup, db.put("k", "accident").revision)
            wait_until(lambda: all(timelines(backup, n)[0].current_ms > before_ms for n in ("", "alpha")), "a poll")
            offline(f"export --from={backup} --to-time={format_time(before_ms)} {tmp_path}/export.db")
            with following(backup, *flags_of(source)) as second:
                assert first.wait(TIMEOUT_S) == 6
                second.send_signal(signal.SIGINT)
                assert second.wait(TIMEOUT_S) == 0
    (tmp_path / "restored").mkdir()
    with closing(Cluster(Kind.KVORUM, tmp_path / "restored", 1, FLAGS)) as restored:
        restore(restored, tmp_path / "export.db")
        restored.start()
        promote = [tool_path("kvorumctl"), "replica", "promote", "--keyspace=alpha", "--force", "--yes", "-w=json"]
        promoted = json.loads(run([*promote, *flags_of(restored)]))["revision"]
        with root_client(restored) as db, Client(restored.addresses, keyspace="alpha") as alpha:
            assert (db.get("k").value, alpha.get("k").value) == (b"1", b"tenant")
            raised = db.status().revision
            assert V2(restored.addresses[0]).call("GET", "keys/old", headers=CLOSE).json["node"]["value"] == "v2"
            with following(backup, *flags_of(restored)):
                wait_for_revision(backup, promoted, "alpha")
                wait_until(lambda: len(periods(backup)) == 2, "a new base", TIMEOUT_S)
    assert periods(backup)[1] == (raised, raised) and raised > 2**32
    before, after = (timeline.origin for timeline in timelines(backup))
    assert before.began_empty and after.ancestors == [before.id] != [after.id]
    with start_kvorum_cluster(1) as other:
        follow = [tool_path("kvorumctl"), "backup", "follow", f"--to={backup}", *flags_of(other)]
        assert "the backup is of another cluster" in run(follow, 6)


def test_backup_leaves_its_source_unlinked_and_continues_through_a_cutover_of_kvorum(tmp_path):
    backup = tmp_path / "backup"
    with start_kvorum_cluster(1) as source, running_replica(source) as replica:
        endpoints = flags_of(replica, source)  # the default keyspace of the first is not active
        with following(backup, *endpoints), root_client(source) as old:
            wait_for_revision(backup, 1)
            wait_for_revision(backup, old.put("before", "1").revision)
            assert old.call(DESCRIBE, DescribeRequest()).entry == CatalogEntry()
            run(replica_command(replica, "cutover", "--freeze-timeout=30s", source=source))
            with root_client(replica) as new:
                wait_for_revision(backup, new.put("after", "1").revision)
    assert periods(backup) == [(1, 3)]
    offline(f"verify --from={backup}")
