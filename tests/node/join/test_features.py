"""Repairs beside the other features, during an upgrade, and the faults that must not start one."""

import json
import shutil
from contextlib import closing

import pytest

from kvorum import Client
from loadtest.harness.replicas import tool_path
from tests import commands
from tests.kvorum.tools.backup.live import following, offline, running, wait_for_revision
from tests.node.join.damage import DAMAGES, fill
from tests.node.join.machines import checked_writes, flags_of, machines, restore
from tests.servers import start_proxy
from tests.upgrade.releases import OLDEST_ROLLING, export_source_tree, use_source_tree
from tests.v2 import V2
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.full]


def test_repairs_keep_users_keyspaces_and_v2_keys_beside_a_proxy_and_a_backup(tmp_path):
    audit_log, backup = tmp_path / "audit.log", tmp_path / "backup"
    flags = {"enable-v2": "true", "repair-interval": "0s", "audit-log-path": str(audit_log)}
    flags["allow-v2-without-auth"] = "true"
    with machines(tmp_path, flags=flags) as cluster:
        cluster.create()
        for line in ("user add root:secret", "auth enable", "keyspace create shop", "--keyspace=shop put cart 2"):
            cluster.ctl(line)
        with closing(V2(cluster.members[0].address, cluster.tls)) as v2:
            assert v2.set("/old", "kept").status == 201

        def wait_for_repair(member, old_id):
            cluster.wait_until_voter(member, old_id)
            # The next fault may kill the leader, which would lose the audit lines that it has not written yet.
            new_id = f"{cluster.id_of(member):016x}"
            wait_for(
                lambda: any("join.Promote" in line and new_id in line for line in audit_log.read_text().split("\n"))
            )

        upstream = cluster.issue("proxy", "--host=127.0.0.1")
        proxy_flags = {"cacert": str(upstream.ca), "cert": str(upstream.certificate), "key": str(upstream.key)}
        with (
            start_proxy(cluster.addresses.split(","), proxy_flags) as proxy,
            Client(proxy.address, user="root", password="secret", timeout=DEADLINE_S) as through_proxy,
            following(backup, f"--endpoints={cluster.addresses}", *flags_of(cluster.tls)),
        ):
            with checked_writes(through_proxy):
                leader = cluster.leader()
                for member in sorted(cluster.members, key=lambda member: member is not leader):
                    old_id = cluster.id_of(member)
                    member.restart_empty()
                    wait_for_repair(member, old_id)
                for member, damage in zip(cluster.members, ("table", "blob file", "WAL"), strict=True):
                    old_id = cluster.id_of(member)
                    fill(cluster.client)
                    cluster.assert_hashes_equal()
                    member.stop()
                    DAMAGES[damage](member)
                    member.launch()
                    wait_for_repair(member, old_id)
            cluster.assert_hashes_equal()
            wait_for_revision(backup, cluster.client.put("end", "").revision)
        for member in cluster.members:
            assert cluster.ctl("--keyspace=shop get cart --consistency=s", member) == "cart\n2\n"
            with closing(V2(member.address, cluster.tls)) as v2:
                assert v2.get("/old").json["node"]["value"] == "kept"
        for member in cluster.members:
            member.stop()
        report = commands.output([tool_path("kvorumctl"), "audit", str(audit_log), "-w", "json"])
        methods = [json.loads(line)["method"] for line in report.splitlines()]
        for step, count in {"Init": 3, "Replace": 3, "Remove": 3, "Discard": 3, "Add": 6, "Promote": 6}.items():
            assert methods.count(f"join.{step}") >= count, step

        # One member is restored from the backup, and the others join it.
        offline(f"export --from={backup} {tmp_path}/backup.db")
        first = cluster.members[0]
        for member in cluster.members:
            member.wipe()
        restore(first, tmp_path / "backup.db")
        for member in cluster.members:
            member.launch()
        for member in cluster.members:
            cluster.wait_until_voter(member)
        assert cluster.client.get("end") is not None
        cluster.assert_hashes_equal()


def test_repaired_standby_takes_over_in_a_cutover_and_a_keyspace_moves_from_it(tmp_path):
    with machines(tmp_path / "source", 1, secure=False) as source, machines(tmp_path, secure=False) as standby:
        source.create()
        source.client.put("key", "kept")
        source.ctl(f"snapshot save {tmp_path}/seed.db")
        first = standby.members[0]
        restore(first, tmp_path / "seed.db", "--replica")
        for member in standby.members:
            member.launch()
        with running(standby.command(f"replica follow --source={source.addresses}")):

            def voter_ids():
                listed = json.loads(standby.ctl("member list -w json", standby.members[1]))["members"]
                return {member["ID"] for member in listed if not member.get("isLearner")}

            wait_for(lambda: "is waiting" not in (found := standby.members[1].get("/readyz"))[1] and found[0])
            wait_for(lambda: len(voter_ids()) == 3)
            old_ids = voter_ids()
            first.restart_empty()
            source.client.put("later", "kept")
            wait_for(lambda: len(ids := voter_ids()) == 3 and ids != old_ids)
            standby.ctl(f"replica cutover --source={source.addresses} --freeze-timeout=30s")
        assert standby.client.get("later").value == b"kept"
        standby.assert_hashes_equal()
        for line in ("keyspace create shop", "--keyspace=shop put cart 2"):
            standby.ctl(line)
        with machines(tmp_path / "target", 1, secure=False) as target:
            target.create()
            standby.ctl(f"keyspace move shop --to={target.addresses}")
            assert target.ctl("--keyspace=shop get cart") == "cart\n2\n"


@pytest.mark.always
@pytest.mark.rotating
def test_earlier_release_adopts_join_with_a_rolling_restart(tmp_path):
    tree = export_source_tree(OLDEST_ROLLING, tmp_path)
    with machines(tmp_path, secure=False) as cluster:
        initial = ",".join(f"{member.name}={member.peer_url}" for member in cluster.members)
        for member in cluster.members:
            member.is_static, member.flags["initial-cluster"] = True, initial
            use_source_tree(member, tree)
            member.launch()
        for member in cluster.members:
            member.wait_ready(DEADLINE_S)
        ids = cluster.voters()
        newcomer = cluster.new_machine()
        with checked_writes(cluster.client):
            newcomer.launch()
            newcomer.wait_until_waiting("does not run with --join")
            for member in cluster.members:
                member.is_static = False
                use_source_tree(member, None)
                member.restart(DEADLINE_S)
            cluster.wait_until_voter(newcomer)
        assert ids.items() < cluster.voters().items()


@pytest.mark.always
@pytest.mark.rotating
def test_cluster_with_join_loses_no_write_in_a_rolling_upgrade_a_mixed_repair_and_a_rollback(tmp_path):
    tree = export_source_tree(OLDEST_ROLLING, tmp_path)
    with machines(tmp_path) as cluster:
        for member in cluster.members:
            use_source_tree(member, tree)
        cluster.create()
        for line in ("user add root:secret", "auth enable"):
            cluster.ctl(line)
        with checked_writes(cluster.client):
            for release in (None, tree):
                for member in cluster.members:
                    old_id = cluster.id_of(member)
                    use_source_tree(member, release)
                    member.restart(DEADLINE_S)
                    assert cluster.id_of(member) == old_id
                    if member is cluster.members[0]:
                        member.restart_empty()
                        cluster.wait_until_voter(member, old_id)
        cluster.assert_hashes_equal()


def test_with_authentication_a_plaintext_peer_port_admits_nobody_without_permission(tmp_path):
    with machines(tmp_path, 1, secure=False) as cluster:
        cluster.create()
        cluster.ctl("user add root:secret")
        cluster.ctl("auth enable")
        newcomer = cluster.new_machine()
        newcomer.launch()
        newcomer.wait_until_waiting("the peer port does not verify certificates, so a join needs root's permission")
        assert len(cluster.ctl("--user=root:secret member list").splitlines()) == 1


def test_foreign_wal_is_not_repaired(tmp_path):
    with machines(tmp_path, secure=False) as cluster:
        cluster.create()
        first, second, third = cluster.members
        ids = cluster.voters()
        for member in (second, third):
            member.stop()
        shutil.rmtree(third.data_dir / "member/wal")
        shutil.copytree(second.data_dir / "member/wal", third.data_dir / "member/wal")
        second.start(DEADLINE_S)
        third.launch()
        assert third.wait_exited(DEADLINE_S) == 1 and "belongs to member" in third.log_tail(1)
        wait_for(lambda: cluster.voters() == ids)
        assert not third.discarded and not first.discarded
