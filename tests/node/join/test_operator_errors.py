"""Real members whose disks are wiped, swapped, cloned or reverted. The tests run the commands that they advise."""

import re
import shlex
import shutil
import socket
import subprocess

import pytest

from loadtest.harness.replicas import tool_path
from tests import commands
from tests.node.join.damage import DAMAGES, fill
from tests.node.join.machines import checked_writes, machines, restore
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]
full = pytest.mark.full

NO_CLUSTER = "run `kvorumctl cluster init`"
REPLACED = "deleted, replaced or mounted over"


def create(cluster, *, has_join=True):
    if has_join:
        cluster.create()
    else:
        for member in cluster.members:
            member.is_static = True
            member.flags["initial-cluster"] = ",".join(f"{m.name}={m.peer_url}" for m in cluster.members)
            member.launch()
        for member in cluster.members:
            member.wait_ready(DEADLINE_S)
    cluster.client.put("key", "kept")
    cluster.assert_hashes_equal()
    leader = cluster.leader()
    return sorted(cluster.members, key=lambda member: member is not leader)


def wipe_while_running(member):
    commands.run(["rm", "-rf", *map(str, (member.data_dir / "member").iterdir())])


def assert_stops(member, text):
    assert member.wait_exited(DEADLINE_S) == 1 and text in member.log_tail(1)


def follow_advice(cluster, text, at):
    """The cluster rejects a membership change until its members have been connected for some seconds."""
    lines = re.findall(r"`kvorumctl (member [^`]*)`", text)
    assert lines, text

    def succeeds(line):
        result = subprocess.run(cluster.command(line, at), capture_output=True, text=True, timeout=2 * DEADLINE_S)
        assert result.returncode == 0 or "unhealthy cluster" in result.stderr, result.stderr
        return result.returncode == 0

    for line in lines:
        wait_for(lambda line=line: succeeds(line))


def replace_by_hand(cluster, member, at):
    follow_advice(cluster, member.log_tail(1), at)
    member.wipe()
    follow_advice(cluster, f"`kvorumctl member add {member.name} --peer-urls={member.peer_url}`", at)
    member.flags["initial-cluster-state"] = "existing"
    member.launch()


@full
@pytest.mark.parametrize(("has_join", "is_running"), [(True, True), (False, True), (False, False)])
def test_wiped_member_does_not_elect_a_lagging_one(tmp_path, has_join, is_running):
    with machines(tmp_path, secure=False) as cluster:
        leader, wiped, lagging = create(cluster, has_join=has_join)
        old_id = cluster.id_of(wiped)
        lagging.stop()
        cluster.ctl("put later kept", leader)
        leader.kill()
        wipe_while_running(wiped) if is_running else wiped.restart_empty()
        if not is_running:
            wait_for((wiped.data_dir / "member/identity").exists)
        lagging.launch()
        if has_join:
            wiped.wait_until_waiting("the cluster has no leader")
        else:
            assert_stops(wiped, REPLACED if is_running else "lacks entries that it has acknowledged")
        leader.start(DEADLINE_S)
        if not has_join:
            replace_by_hand(cluster, wiped, leader)
        cluster.wait_until_voter(wiped, old_id)
        assert cluster.client.get("later").value == b"kept"


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=full)])
@pytest.mark.parametrize("has_join", [True, False])
def test_cluster_that_is_wiped_while_it_runs_does_not_start_empty(tmp_path, has_join, size):
    with machines(tmp_path, size, secure=has_join and size > 1) as cluster:
        for member in create(cluster, has_join=has_join):
            wipe_while_running(member)
        for member in cluster.members:
            member.wait_until_waiting(NO_CLUSTER) if has_join else assert_stops(member, REPLACED)
        if not has_join:
            member.launch()
            assert_stops(member, "to create an empty cluster instead, delete the data directory")
        assert not list(tmp_path.rglob("identity"))


@full
@pytest.mark.parametrize("has_join", [True, False])
def test_members_that_have_learned_of_a_forced_cluster_form_no_second_one(tmp_path, has_join):
    def assert_removed(member):
        if has_join:
            member.wait_until_waiting("it was removed from the cluster")
            member.kill()
        else:
            assert member.wait_exited(DEADLINE_S) == 0 and "permanently removed" in member.log_tail(10)

    with machines(tmp_path, secure=False) as cluster:
        survivor, *others = create(cluster, has_join=has_join)
        for member in cluster.members:
            member.kill()
        survivor.flags["force-new-cluster"] = "true"
        survivor.start(DEADLINE_S)
        for member in others:
            member.launch()
            assert_removed(member)
        survivor.kill()
        for member in others:
            member.launch()
        for member in others:
            assert_removed(member)
        # If the survivor is lost too, the operator can force another one.
        first, second = others
        first.flags["force-new-cluster"] = "true"
        first.start(DEADLINE_S)
        wait_for(lambda: not list(first.data_dir.glob("member/fence-*")))
        del first.flags["force-new-cluster"]
        first.restart(DEADLINE_S)
        assert cluster.ctl("get key", first) == "key\nkept\n"
        if has_join:
            second.launch()
            second.wait_until_waiting("member add")
            follow_advice(cluster, second.get("/readyz")[1], first)
            cluster.wait_until_voter(second)


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=full)])
def test_waiting_members_use_volumes_that_appear_and_init_creates_nothing(tmp_path, size):
    with machines(tmp_path, size, secure=False) as cluster:
        create(cluster)
        ids = cluster.voters()
        for member in cluster.members:
            member.kill()
            member.data_dir.rename(member.data_dir.with_name("volume"))
        for member in cluster.members:
            member.launch()
        for member in cluster.members:
            member.wait_until_waiting(NO_CLUSTER)
        for member in cluster.members:
            member.data_dir.rename(member.data_dir.with_name("hidden"))
            member.data_dir.with_name("volume").rename(member.data_dir)
        init = subprocess.run(cluster.command("cluster init", member), capture_output=True, timeout=2 * DEADLINE_S)
        assert b"Created" not in init.stdout
        wait_for(lambda: cluster.voters() == ids)
        assert cluster.client.get("key").value == b"kept"


@full
def test_members_can_be_wiped_in_turn_as_soon_as_systemd_is_notified(tmp_path, monkeypatch):
    with machines(tmp_path, secure=False) as cluster, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        members = create(cluster)
        systemd.bind("")
        systemd.settimeout(DEADLINE_S)
        monkeypatch.setenv("NOTIFY_SOCKET", "@" + systemd.getsockname()[1:].decode())
        for member in members:
            member.restart_empty()
            wait_for(lambda: systemd.recv(4096) == b"READY=1")
            assert not cluster.client.status(member.endpoint).learner
        assert cluster.client.get("key").value == b"kept"


@full
@pytest.mark.timed  # an election would choose another sender of the snapshot
def test_leader_that_finds_damage_in_a_snapshot_keeps_voting_and_transfers_leadership(tmp_path):
    with machines(tmp_path, flags={"snapshot-count": "10", "snapshot-catchup-entries": "5"}, secure=False) as cluster:
        create(cluster)
        fill(cluster.client)
        cluster.ctl("defrag")  # it writes the memtables to files
        leader, ids = cluster.leader(), cluster.voters()
        follower = next(member for member in cluster.members if member is not leader)
        follower.stop()
        for member in (leader, follower):
            DAMAGES["blob file"](member)
        with checked_writes(cluster.client):
            follower.launch()
            cluster.wait_until_voter(follower, ids[follower.name])
        assert leader.log_records("cannot create a snapshot for a follower")
        assert cluster.leader() is not leader and cluster.id_of(leader) == ids[leader.name]


@full
def test_two_members_whose_stores_do_not_open_keep_the_quorum(tmp_path):
    with machines(tmp_path) as cluster:
        *damaged, intact = create(cluster)
        wait_for(lambda: all((member.data_dir / "member/membership").exists() for member in damaged))
        for member in cluster.members:
            member.stop()
        damaged[0].flags["feature-gates"] = "InitialCorruptCheck=true"
        for member in damaged:
            DAMAGES["missing table"](member)
            member.launch()
            member.wait_until_waiting("it only votes until its repair")
            assert member.get("/livez")[0] == 200
        intact.start(DEADLINE_S)
        wait_for(lambda: any(member.discarded for member in damaged))
        witness, repaired = sorted(damaged, key=lambda member: member.discarded)
        cluster.wait_until_voter(repaired)
        witness.wait_until_waiting("--repair-interval")
        assert "only votes" in commands.run(cluster.command("cluster status", intact), status=1).stdout
        intact.stop()
        wait_for(lambda: cluster.leader() is repaired)
        cluster.ctl("put later kept", repaired)
        assert cluster.ctl("get key", repaired) == "key\nkept\n"
        witness.stop()
        assert all(record["process"] == "kvorum-apply" for record in witness.log_records("stacktrace"))


def copy_disk(member, target):
    member.stop()
    shutil.copytree(member.data_dir, target, dirs_exist_ok=True)


@full
@pytest.mark.parametrize("has_join", [True, False])
def test_clone_at_another_address_does_not_disturb_its_original(tmp_path, has_join):
    with machines(tmp_path, secure=False) as cluster:
        original, clone = create(cluster, has_join=has_join)[1], cluster.new_machine()
        copy_disk(original, clone.data_dir)
        original.log_path.unlink()
        original.start(DEADLINE_S)
        wait_for(lambda: len(original.log_records("connected to a peer")) == 2)
        clone.is_static = not has_join
        clone.launch()
        if has_join:
            clone.wait_until_waiting("its disk is a copy")
            clone.restart_empty()
            cluster.wait_until_voter(clone)
        else:
            wait_for(lambda: "is this a copy of its disk?" in clone.log_tail(50))
        assert "has opened another stream" not in original.log_path.read_text()


@full
@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("is_updated_first", [True, False])
def test_member_that_has_moved_votes_under_its_id_after_member_update(tmp_path, size, is_updated_first):
    with machines(tmp_path, size, secure=False) as cluster:
        members, moved = create(cluster), cluster.new_machine()
        member_id = cluster.id_of(members[-1])
        if is_updated_first:
            cluster.ctl(f"member update {member_id:x} --peer-urls={moved.peer_url}", members[0])
        copy_disk(members[-1], moved.data_dir)
        moved.launch()
        if not is_updated_first:
            moved.wait_until_waiting("does not reach it")
            advice = moved.get("/readyz")[1]
            if size == 1:
                moved.flags["force-new-cluster"] = "true"
                moved.restart(DEADLINE_S)
                del moved.flags["force-new-cluster"]
            follow_advice(cluster, advice, moved if size == 1 else members[0])
        moved.wait_ready(DEADLINE_S)
        moved.restart(DEADLINE_S)
        assert f"{member_id:x}, started, {moved.name}, {moved.peer_url}" in cluster.ctl("member list", moved)
        if size > 1 and not is_updated_first:  # the old machine returns, and its log lacks the update
            members[-1].launch()
            members[-1].wait_until_waiting("its disk is a copy")


@full
def test_member_that_its_registered_url_reaches_under_another_name_keeps_voting(tmp_path):
    with machines(tmp_path, 1) as cluster:
        (member,) = create(cluster)
        member.flags["initial-advertise-peer-urls"] = member.peer_url.replace("127.0.0.1", "localhost")
        member.restart(DEADLINE_S)
        assert cluster.ctl("get key") == "key\nkept\n"


@full
def test_member_that_has_missed_the_leaders_new_url_catches_up(tmp_path):
    with machines(tmp_path, secure=False) as cluster:
        (first, second, lagging), moved = create(cluster), cluster.new_machine()
        member_id = cluster.id_of(second)
        lagging.stop()
        cluster.ctl(f"member update {member_id:x} --peer-urls={moved.peer_url}", first)
        copy_disk(second, moved.data_dir)
        moved.start(DEADLINE_S)
        first.stop()
        lagging.start(DEADLINE_S)
        assert moved.peer_url in cluster.ctl("member list", lagging)


@full
@pytest.mark.parametrize("has_join", [True, False])
def test_reverted_member_never_votes_again_and_is_replaced(tmp_path, has_join):
    with machines(tmp_path, flags={"election-timeout": "5000"}, secure=False) as cluster:
        leader, reverted, other = create(cluster, has_join=has_join)
        old_id = cluster.id_of(reverted)
        copy_disk(reverted, tmp_path / "image")
        reverted.start(DEADLINE_S)
        cluster.assert_hashes_equal()
        reverted.kill()
        reverted.wipe()
        (tmp_path / "image").rename(reverted.data_dir)
        reverted.launch()
        if not has_join:
            assert_stops(reverted, "lacks entries that it has acknowledged")
            cluster.ctl(f"move-leader {cluster.id_of(other):x}", leader)
            reverted.launch()
            assert_stops(reverted, "lacks entries that it has acknowledged")
            assert "it must not vote" in commands.output([tool_path("kvorumutl"), "verify", reverted.data_dir])
            replace_by_hand(cluster, reverted, leader)
        cluster.wait_until_voter(reverted, old_id)
        assert "AssertionError" not in reverted.log_path.read_text()
        cluster.assert_hashes_equal()


@full
def test_restore_with_a_plaintext_peer_url_is_named_and_the_advised_update_lets_members_join(tmp_path):
    with machines(tmp_path, 1) as cluster:
        (first,), second = create(cluster), cluster.new_machine()
        cluster.ctl(f"snapshot save {tmp_path}/backup.db")
        first.kill()
        first.wipe()
        url = first.peer_url.replace("https", "http")
        restore(
            first,
            tmp_path / "backup.db",
            f"--initial-cluster={first.name}={url}",
            f"--initial-advertise-peer-urls={url}",
        )
        first.start(DEADLINE_S)
        second.launch()
        second.wait_until_waiting(f"registered peer URL {url} does not reach it")
        (warning,) = first.log_records("this member does not advertise its registered peer URL")
        assert warning["remedy"] in second.get("/readyz")[1]
        follow_advice(cluster, warning["remedy"], first)
        cluster.wait_until_voter(second)


@full
def test_old_volume_of_a_replaced_member_rejoins_with_the_advised_commands(tmp_path):
    with machines(tmp_path, secure=False) as cluster:
        leader, member, _ = create(cluster)
        old_id = cluster.id_of(member)
        copy_disk(member, tmp_path / "volume")
        member.wipe()
        member.launch()
        cluster.wait_until_voter(member, old_id)
        successor_id = cluster.id_of(member)
        member.kill()
        member.wipe()
        (tmp_path / "volume").rename(member.data_dir)
        member.launch()
        member.wait_until_waiting("member add")
        follow_advice(cluster, member.get("/readyz")[1], leader)
        cluster.wait_until_voter(member, successor_id)
        assert member.discarded == [f"discarded-{old_id:x}"]


@full
def test_advised_commands_salvage_a_single_member_with_a_damaged_separate_wal(tmp_path):
    def run_advice(text, status):
        (line,) = re.findall(r"`kvorumutl ([^`]*)`", text)
        return commands.run([tool_path("kvorumutl"), *shlex.split(line)], status, cwd=tmp_path)

    with machines(tmp_path / "with space", 1, secure=False) as cluster:
        (member,) = create(cluster, has_join=False)
        fill(cluster.client)
        member.stop()
        DAMAGES["WAL"](member)
        member.flags["wal-dir"] = str((member.data_dir / "member/wal").rename(tmp_path / "own wal"))
        member.launch()
        assert_stops(member, "shows what can be recovered")
        verified = run_advice(member.log_tail(1), 1)
        assert "write-ahead log damaged" in verified.stdout
        run_advice(verified.stderr, 0)
        (restored,) = tmp_path.glob("default.*")
        assert " 4 keys" in commands.output([tool_path("kvorumutl"), "verify", restored])


@full
def test_old_disk_that_is_copied_over_a_running_member_stops_it(tmp_path):
    with machines(tmp_path, 1, secure=False) as cluster:
        (member,) = create(cluster, has_join=False)
        copy_disk(member, tmp_path / "old")
        member.start(DEADLINE_S)
        cluster.ctl("put later kept")
        commands.run(["cp", "-a", f"{tmp_path}/old/member/wal", f"{member.data_dir}/member"])
        assert_stops(member, REPLACED)


@full
def test_clone_that_advertises_the_leaders_url_waits(tmp_path):
    with machines(tmp_path, 1, secure=False) as cluster:
        (original,), clone = create(cluster), cluster.new_machine()
        copy_disk(original, clone.data_dir)
        original.start(DEADLINE_S)
        clone.flags["initial-advertise-peer-urls"] = original.peer_url
        clone.launch()
        clone.wait_until_waiting("its disk is a copy")


@full
def test_swapped_volumes_wait_until_they_are_swapped_back(tmp_path):
    def swap_and_start():
        for member in cluster.members:
            member.kill()
        first.data_dir.rename(tmp_path / "volume")
        second.data_dir.rename(first.data_dir)
        (tmp_path / "volume").rename(second.data_dir)
        for member in cluster.members:
            member.launch()

    with machines(tmp_path, 2, secure=False) as cluster:
        first, second = create(cluster)
        ids = cluster.voters()
        swap_and_start()
        for member in cluster.members:
            member.wait_until_waiting("mount each volume on its own machine")
        swap_and_start()
        wait_for(lambda: cluster.voters() == ids)


@full
def test_members_restored_with_plaintext_urls_advise_another_restore(tmp_path):
    def restore_all(scheme):
        urls = {member: member.peer_url.replace("https", scheme) for member in cluster.members}
        initial = ",".join(f"{member.name}={url}" for member, url in urls.items())
        for member, url in urls.items():
            member.kill()
            member.wipe()
            restore(
                member, tmp_path / "backup.db", f"--initial-cluster={initial}", f"--initial-advertise-peer-urls={url}"
            )
        for member in urls:
            member.launch()

    with machines(tmp_path, 2) as cluster:
        first, _ = create(cluster)
        cluster.ctl(f"snapshot save {tmp_path}/backup.db", first)
        restore_all("http")
        first.wait_until_waiting(f"it advertises {first.peer_url}: after a restore, repeat that")
        restore_all("https")
        cluster.wait_until_voter(first)


@full
def test_member_with_only_its_wal_volume_waits_for_the_other_and_rejects_init(tmp_path):
    with machines(tmp_path, 1, {"wal-dir": str(tmp_path / "wal")}, secure=False) as cluster:
        (member,) = create(cluster)
        member.data_dir.rename(tmp_path / "volume")
        member.wait_until_waiting("has no identity file")
        assert "has no identity file" in cluster.ctl("cluster init", status=1)
        member.data_dir.rename(tmp_path / "hidden")
        (tmp_path / "volume").rename(member.data_dir)
        cluster.wait_until_voter(member)
        assert cluster.client.get("key").value == b"kept"


@full
def test_two_machines_from_the_image_of_a_waiting_member_join_under_two_ids(tmp_path):
    with machines(tmp_path, secure=False) as cluster:
        first, second = cluster.new_machine(), cluster.new_machine()
        first.launch()
        first.wait_until_waiting(NO_CLUSTER)
        copy_disk(first, second.data_dir)
        create(cluster)
        for clone in (first, second):
            clone.launch()
        for clone in (first, second):
            cluster.wait_until_voter(clone)
        assert len(set(cluster.voters().values())) == 5
