"""`--all-keyspaces` and `keyspace move --all` between real single-member clusters, with mTLS and a proxy."""

import json
import subprocess
from contextlib import contextmanager

import pytest

from kvorum.embed.ports import Port
from kvorum.embed.process_group import wait_until
from kvorum.tools.scrape import read_metrics, sum_series
from loadtest.harness.deployment import Deployment, running_deployment, tenant
from loadtest.harness.replicas import replica_command, root_client, running_replica, tool_path
from tests import commands
from tests.commands import TIMEOUTS
from tests.keyspaces import wait_for_catalogs
from tests.servers import start_etcd
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


def for_all(target, action, *flags, source=None):
    return replica_command(target, action, "--all-keyspaces", *TIMEOUTS, *flags, source=source)


def outcomes(output):
    return {row["name"]: row["result"] for row in json.loads(output)["keyspaces"]}


@contextmanager
def following(target, source, *flags):
    with subprocess.Popen(for_all(target, "follow", *flags, source=source)) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_for_replicas(target, revisions):
    def is_reached():
        rows = json.loads(commands.output(for_all(target, "status", "-w", "json")))["keyspaces"]
        return [(row["name"], row["revision"]) for row in rows if row["verified_at"]] == list(revisions.items())

    wait_until(is_reached, f"the replicas at {revisions}", 120)


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("replica follow --all-keyspaces --keyspace=a", "cannot be combined with --keyspace"),
        ("replica cutover --all-keyspaces --stop-source=true", "cannot be combined with --stop-source"),
        ("keyspace move a --all", "either NAME or --all"),
    ],
)
def test_conflicting_flag_is_rejected_before_any_call(line, text):
    with Port() as port:
        assert text in commands.output(
            [tool_path("kvorumctl"), f"--endpoints=127.0.0.1:{port.number}", *line.split()], 128
        )


@pytest.mark.full
def test_proxy_follows_the_cutover_of_all_keyspaces_and_a_drain_back(tmp_path):
    with running_deployment(1) as first, running_replica(first.clusters[0]) as target, Port() as port:
        source = first.clusters[0]
        deployment = Deployment([source, target])
        for name in ("alpha", "deleted"):
            deployment.run(0, "create", name, f"--common-name={name}", "--quota=1MiB", "--weight=3")
        deployment.write_file([tenant("alpha")])
        metrics = f"127.0.0.1:{port.number}"
        with deployment.proxy() as proxy, deployment.client(proxy, "alpha") as db:
            with following(target, source, f"--listen-metrics={metrics}") as replicator:
                db.put("k", "backed up")
                db.snapshot(tmp_path / "alpha.db")
                wait_for_replicas(target, {"(default)": 1, "alpha": 2, "deleted": 1})
                deployment.run(0, "delete", "deleted", "--yes")
                restored = json.loads(deployment.run(0, "restore", "alpha", f"{tmp_path}/alpha.db", "--yes", "-w=json"))
                with root_client(source) as root:
                    root.put("default", "v")
                wait_for_replicas(target, {"(default)": 2, "alpha": restored["revision"]})
                assert sum_series(read_metrics(metrics, None, 30), "kvorum_replicator_following") == 1
                assert "Replicas: 2, of which 0 have failed" in commands.output(for_all(target, "status"))
                assert "No cutover is in progress" in commands.output(for_all(target, "abort", source=source))
                with db.watch("k") as events:
                    output = commands.output(
                        for_all(target, "cutover", "-w=json", "--freeze-timeout=30s", source=source)
                    )
                    assert outcomes(output) == {"(default)": "promoted", "alpha": "promoted"}
                    assert db.get("k").value == b"backed up"
                    db.put("k", "cut over")
                    assert events.next(60).revision == restored["revision"] + 1
                assert replicator.wait(DEADLINE_S) == 0
            status = json.loads(deployment.run(1, "status", "alpha", "-w=json"))
            assert (status["common_names"], status["weight"], status["quota_bytes"]) == (["alpha"], 3, 1 << 20)
            assert "alpha: already promoted" in commands.output(for_all(target, "cutover", source=source))

            drain = ("move", "--all", "--freeze-timeout=30s")
            assert "alpha: moved" in deployment.run(1, *drain, to=0)
            assert "serves no named keyspace" in deployment.run(1, *drain, to=0)
            assert db.get("k").value == b"cut over"


@pytest.mark.full
def test_new_cluster_follows_named_keyspaces_and_serves_them_after_a_failover():
    with running_deployment(2) as deployment, start_etcd() as etcd:
        source, target = deployment.clusters
        assert "require kvorum's members, not etcd" in commands.output(
            [*for_all(target, "follow"), f"--source={etcd.address}"], 6
        )
        deployment.run(0, "create", "alpha", "--common-name=alpha")
        deployment.write_file([])
        with (
            deployment.proxy({"serve-keyspaces": "true"}) as proxy,
            deployment.client(proxy, "alpha") as db,
            following(target, source) as process,
        ):
            wait_for_catalogs(proxy, 2)
            db.put("k", "v")
            wait_for_replicas(target, {"alpha": 2})
            wait_until(
                lambda: "alpha" in json.loads(deployment.run(1, "status", "alpha", "-w=json"))["common_names"],
                "the identity",
                120,
            )
            source.members[0].kill()
            assert "not confirmed" in commands.output(for_all(target, "promote", "--force"), 1)
            for expected in ("promoted", "already active"):
                output = commands.output(for_all(target, "promote", "--force", "--yes", "-w=json"))
                assert outcomes(output) == {"(default)": "already active", "alpha": expected}
            assert db.get("k").value == b"v"
            assert process.wait(120) == 0
