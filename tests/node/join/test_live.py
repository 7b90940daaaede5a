"""Real members with --join: creating a cluster, joining it, and the repairs that need no command."""

import json
import shutil
import subprocess

import grpc
import pytest

from kvorum.base.protocol import methods
from kvorum.base.protocol.keyspaces import ANY_EPOCH, path_prefix
from tests import commands
from tests.damage.faults import fingerprint
from tests.node.corruption import corrupt_a_value
from tests.node.join.damage import DAMAGES, fill
from tests.node.join.machines import checked_writes, flags_of, machines
from tests.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.live

NO_CLUSTER = "run `kvorumctl cluster init`"


@pytest.mark.smoke
def test_members_wait_for_init_and_a_wiped_member_rejoins_under_a_new_id(tmp_path):
    with machines(tmp_path) as cluster:
        first, second, third = cluster.members
        first.launch()
        second.launch()
        first.wait_until_waiting(NO_CLUSTER)
        assert first.get("/livez")[0] == 200 and "kvorum_member_waiting 1" in first.get("/metrics")[1]
        assert third.peer_url in cluster.ctl("cluster init --wait=0s", first, status=1)
        as_tenant = [*cluster.command("cluster init", first), *flags_of(cluster.issue("tenant"))]
        assert "common name root" in commands.output(as_tenant, status=1)
        third.launch()
        created = json.loads(cluster.ctl("cluster init --wait=60s -w json", second))
        assert created["created"] and created["members"] == sorted(member.name for member in cluster.members)
        assert f"Cluster {created['cluster_id']} of" in cluster.ctl("cluster init --wait=60s", third)
        with checked_writes(cluster.client):
            cluster.wait_until_voter(first)
            old_id = cluster.id_of(first)
            first.restart_empty()
            cluster.wait_until_voter(first, old_id)
        assert len(cluster.client.members()) == 3 and not first.discarded
        cluster.assert_hashes_equal()


@pytest.mark.full
def test_wrong_secret_and_different_list_are_named_and_change_nothing(tmp_path):
    with machines(tmp_path, 2) as cluster:
        first, second = cluster.members
        flags = dict(second.flags)
        second.flags["cluster-secret"] = str(tmp_path / "other.pem")
        cluster.ctl(f"secret create {tmp_path}/other.pem")
        first.launch()
        second.launch()
        for member in cluster.members:
            member.wait_until_waiting("the same --cluster-secret")
        assert "the same --cluster-secret" in cluster.ctl("cluster init --wait=0s", first, status=1)
        second.stop()
        second.flags = flags | {"join": second.address}
        second.launch()
        assert "the --join lists differ" in cluster.ctl("cluster init --wait=60s", first, status=1)
        assert not list(tmp_path.rglob("identity"))


@pytest.mark.full
@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_member_moves_its_data_aside_and_rejoins(tmp_path, damage):
    with machines(tmp_path, secure=False) as cluster:
        cluster.create()
        fill(cluster.client)
        member = cluster.leader()
        old_id = cluster.id_of(member)
        with checked_writes(cluster.client):
            member.stop()
            DAMAGES[damage](member)
            member.launch()
            cluster.wait_until_voter(member, old_id)
        assert member.discarded == [f"discarded-{old_id:x}"]
        assert (member.data_dir / member.discarded[0] / "member/identity").exists()
        cluster.assert_hashes_equal()


@pytest.mark.full
def test_diverged_leader_is_repaired_and_a_second_repair_waits_for_the_interval(tmp_path):
    with machines(tmp_path, secure=False) as cluster:
        cluster.create()
        cluster.client.put("key", "value")
        first, second, third = cluster.members
        ids = cluster.voters()
        wait_for(lambda: cluster.client.status(first.endpoint).revision == 2)
        first.stop()
        corrupt_a_value(first)
        first.flags["corrupt-check-time"] = "500ms"  # only this member checks, so it does that as leader
        first.start(DEADLINE_S)
        if cluster.leader() is not first:
            cluster.ctl(f"move-leader {ids[first.name]:x}")
        cluster.wait_until_voter(first, ids[first.name])
        wait_for(lambda: not cluster.client.alarms())
        cluster.assert_hashes_equal()
        assert [len(member.discarded) for member in cluster.members] == [1, 0, 0]
        second.stop()
        shutil.rmtree(second.data_dir / "member/wal")
        before = fingerprint(second.data_dir / "member/db")
        second.launch()
        second.wait_until_waiting("--repair-interval")
        assert fingerprint(second.data_dir / "member/db") == before
        assert {name: cluster.voters()[name] for name in (second.name, third.name)}.items() <= ids.items()


@pytest.mark.full
def test_cluster_that_lost_its_quorum_waits_for_the_operator(tmp_path):
    with machines(tmp_path, secure=False) as cluster:
        cluster.create()
        first, second, third = cluster.members
        cluster.client.put("key", "kept")
        wait_for(lambda: cluster.client.status(first.endpoint).revision == 2)
        second.kill()
        third.restart_empty()
        third.wait_until_waiting("the cluster has no leader")
        assert "has data of cluster" in cluster.ctl("cluster init", third, status=1)
        first.stop()
        first.flags["force-new-cluster"] = "true"
        first.start(DEADLINE_S)
        third.wait_until_waiting("restart it without that flag")
        del first.flags["force-new-cluster"]
        first.restart(DEADLINE_S)
        cluster.wait_until_voter(third)
        second.launch()
        second.wait_until_waiting("may have writes that the cluster lacks")
        assert not second.discarded
        wait_for(lambda: try_add(cluster, second))
        cluster.wait_until_voter(second)
        assert len(second.discarded) == 1 and cluster.client.get("key").value == b"kept"
        old_disk = tmp_path / "old"
        for member in cluster.members:
            member.kill()
        first.wipe()
        second.wipe()
        third.data_dir.rename(old_disk)
        for member in cluster.members:
            member.launch()
        for member in cluster.members:
            member.wait_until_waiting(NO_CLUSTER)
        cluster.ctl("cluster init --wait=60s", first)
        assert cluster.client.get("key") is None
        third.kill()
        third.wipe()
        old_disk.rename(third.data_dir)
        third.launch()
        wait_for(lambda: any("belongs to cluster" in record.get("error", "") for record in third.log_records()))
        newcomer = cluster.new_machine()
        newcomer.launch()
        newcomer.wait_until_waiting("members of different clusters")


def try_add(cluster, member):
    """The cluster rejects a new voter until its members have been connected for some seconds."""
    member.wait_until_waiting(advice := f"member add {member.name} --peer-urls={member.peer_url}")
    command = cluster.command(advice, cluster.members[0])
    return subprocess.run(command, capture_output=True, timeout=2 * DEADLINE_S).returncode == 0


@pytest.mark.full
def test_removed_member_rejoins_only_as_the_operator_allows(tmp_path):
    with machines(tmp_path, 1, secure=False) as cluster:
        cluster.create()
        other = cluster.new_machine()
        other.launch()
        cluster.wait_until_voter(other)
        released_id = cluster.id_of(other)
        wait_for(lambda: try_remove(cluster, f"--may-rejoin {released_id:x}"))
        other.wait_until_waiting("it rejoins at its next start")
        other.stop()
        other.launch()
        cluster.wait_until_voter(other, released_id)
        barred_id = cluster.id_of(other)
        wait_for(lambda: try_remove(cluster, f"{barred_id:x}"))
        other.wait_until_waiting("an operator has removed this member")
        assert other.discarded == [f"discarded-{released_id:x}"]
        other.restart_empty()
        other.wait_until_waiting("an operator has removed the member at this address")
        assert try_add(cluster, other)  # as the second voter, which costs the cluster its leader until it starts
        cluster.wait_until_voter(other)


def try_remove(cluster, arguments):
    command = cluster.command(f"member remove {arguments}", cluster.members[0])
    return subprocess.run(command, capture_output=True, timeout=2 * DEADLINE_S).returncode == 0


@pytest.mark.full
def test_two_wiped_members_of_three_wait(tmp_path):
    with machines(tmp_path, secure=False) as cluster:
        cluster.create()
        first, *others = cluster.members
        cluster.client.put("key", "kept")
        wait_for(lambda: cluster.client.status(first.endpoint).revision == 2)
        for member in others:
            member.kill()
        for member in others:
            member.wipe()
            member.launch()
        for member in others:
            member.wait_until_waiting("the cluster has no leader")
            assert "has data of cluster" in cluster.ctl("cluster init", member, status=1)
        assert cluster.ctl("get key --consistency=s", first) == "key\nkept\n"


@pytest.mark.full
@pytest.mark.timed  # an election would replace the diverged leader
def test_diverged_leader_without_a_majority_against_it_is_not_copied(tmp_path):
    with machines(tmp_path, 2, secure=False) as cluster:
        cluster.create()
        cluster.client.put("key", "value")
        first, ids = cluster.members[0], cluster.voters()
        wait_for(lambda: cluster.client.status(first.endpoint).revision == 2)
        first.stop()
        corrupt_a_value(first)
        first.flags["corrupt-check-time"] = "500ms"
        first.start(DEADLINE_S)
        if cluster.leader() is not first:
            cluster.ctl(f"move-leader {ids[first.name]:x}")
        wait_for(cluster.client.alarms)
        # Apply reports a new alarm to raft at its next tick. After a restart, raft admits no member before that report.
        first.restart(DEADLINE_S)
        if cluster.leader() is not first:
            cluster.ctl(f"move-leader {ids[first.name]:x}")
        newcomer = cluster.new_machine()
        newcomer.launch()
        newcomer.wait_until_waiting("a CORRUPT alarm is active")
        assert len(cluster.client.members()) == 2


@pytest.mark.full
def test_wiped_member_that_lists_only_itself_creates_no_second_cluster(tmp_path):
    with machines(tmp_path, 1, secure=False) as cluster:
        cluster.create()
        first, other = cluster.members[0], cluster.new_machine()
        other.launch()
        cluster.wait_until_voter(other)
        first.restart_empty()
        first.wait_until_waiting("add that member to --join")
        assert "add that member to --join" in cluster.ctl("cluster init --wait=0s", first, status=1)


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["", path_prefix(0xAB00000001, 1), path_prefix(0xAB00000001, ANY_EPOCH)])
def test_waiting_member_is_unavailable_for_the_calls_of_every_keyspace(tmp_path, prefix):
    """A client or proxy retries that elsewhere, whereas UNIMPLEMENTED would end a tenant's watch for good."""
    with machines(tmp_path, 1, secure=False) as cluster:
        (member,) = cluster.members
        member.launch()
        member.wait_until_waiting(NO_CLUSTER)
        with grpc.insecure_channel(member.address) as channel:
            for path in (methods.PUT, methods.RANGE, methods.WATCH, methods.KEEP_ALIVE, methods.OPERATOR_DESCRIBE):
                with pytest.raises(grpc.RpcError) as failure:
                    channel.unary_unary(prefix + path)(b"", timeout=DEADLINE_S)
                assert failure.value.code() == grpc.StatusCode.UNAVAILABLE, path
