"""`kvorumctl cluster init --from`: real members restore a snapshot or a backup, also after interruptions."""

import json
import subprocess
import time
from hashlib import sha256

import pytest

from kvorum import Client, EtcdError
from kvorum.base.protocol.bumps import clock_revision
from kvorum.client.operator_api import DESCRIBE, RESTORE, UPLOAD
from kvorum.ctl.subcommands.cluster.restore_settings import differences
from kvorum.errors import ApiError
from kvorum.node.compared_settings import compared_settings
from kvorum.node.datadir import STAGING
from kvorum.node.flags.table import FLAGS
from kvorum.node.identity import MemberIdentity
from kvorum.node.join import restoring
from kvorum.node.join.files import JoinFiles
from kvorum.pb.join_pb2 import RestorePlan, RestoreRequest, UploadRequest
from kvorum.pb.operator_pb2 import DescribeRequest
from tests.kvorum.ctl.in_process import ctl
from tests.kvorum.tools.backup.live import following, wait_for_revision
from tests.kvorum.utl.commands import fill, hash_kv, save, token, write_with_users
from tests.node.flags.parsing import config
from tests.node.join.machines import flags_of, machines
from tests.node.join.restoring import INIT, launch, restore
from tests.servers import start_etcd, start_in_process, start_kvorum
from tests.waiting import DEADLINE_S, wait_for

INSTALLED = {"enable-auth": "true", "initial-retention": "8h"}
"""The installer's defaults."""


@pytest.fixture
def snapshot(tmp_path):
    """Has the key `k`, a value that spans several uploads, and no users."""
    with start_in_process() as source, source.client() as db:
        db.put("k", "v")
        for number in range(3):
            db.put(f"large/{number}", bytes([number]) * 1_000_000)
        return save(source.address, tmp_path / "snapshot.db")


@pytest.mark.live
@pytest.mark.smoke
def test_restore_keeps_the_sources_lack_of_authentication_and_retention(tmp_path, snapshot):
    with machines(tmp_path, 1, INSTALLED) as cluster:
        launch(cluster)
        errors = restore(cluster, f"--from={snapshot} --yes", 1)
        assert f"despite --enable-auth of {cluster.members[0].name}" in errors and "Nothing was changed" in errors
        result = restore(cluster, f"--from={snapshot} --disable-auth")
        assert result["created"] and 0 < clock_revision(time.time_ns() // 10**6) - result["revision"] < 10**9
        assert ["authentication" in result["warnings"][0], "retention" in result["warnings"][1]] == [True, True]
        with Client(cluster.members[0].endpoint, tls=cluster.issue("app"), timeout=DEADLINE_S) as db:
            assert db.get("large/2").value == b"\2" * 1_000_000
            db.put("k", "later")
        assert not restore(cluster, f"--from={snapshot}")["created"]
        assert "not restored from this source" in restore(cluster, f"--from={snapshot} --keep-revision", 1)
        assert cluster.client.get("k").value == b"later"
        assert not (cluster.members[0].data_dir / STAGING).exists()


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.rotating
def test_enable_auth_that_is_added_after_a_restore_takes_effect(tmp_path, snapshot):
    with machines(tmp_path, 1) as cluster:
        launch(cluster)
        restore(cluster, f"--from={snapshot} --name=staging")
        assert cluster.client.call(DESCRIBE, DescribeRequest()).cluster_settings.name == "staging"
        (member,) = cluster.members
        member.stop()
        member.flags["enable-auth"] = "true"
        member.start()
        assert cluster.client.auth_enabled()


@pytest.mark.live
@pytest.mark.full
@pytest.mark.always
@pytest.mark.rotating
def test_three_members_get_keyspaces_and_settings_and_a_replaced_one_enables_nothing(tmp_path):
    with start_in_process() as source:
        fill(source.address)
        for line in ("cluster update --quota=3GiB", "keyspace create shop", "--keyspace=shop put k v"):
            assert ctl(source, line).status == 0
        snapshot = save(source.address, tmp_path / "snapshot.db")
    with machines(tmp_path, 3, INSTALLED) as cluster:
        launch(cluster)
        errors = restore(cluster, f"--from={snapshot} --disable-auth", 1)
        assert "These keyspaces become active: shop" in errors and "nothing was changed" in errors
        first = restore(cluster, f"--from={snapshot} --disable-auth --yes")
        assert first["activated"] == ["shop"] and len(cluster.voters()) == 3
        shop = json.loads(cluster.ctl("--keyspace=shop get k -w json"))
        assert shop["count"] == 1 and 0 < shop["header"]["revision"] - first["revision"] < 10**9
        cluster.assert_hashes_equal()
        member = cluster.members[1]
        old_id = cluster.id_of(member)
        member.restart_empty()
        cluster.wait_until_voter(member, old_id)
        found = cluster.client.call(DESCRIBE, DescribeRequest(), endpoint=member.endpoint)
        assert (found.users.enabled, found.quota_bytes) == (False, 3 << 30)

        for member in cluster.members:
            member.kill()
            member.wipe()
        launch(cluster)
        second = restore(cluster, f"--from={snapshot} --disable-auth --activate=false")
        assert second["revision"] > first["revision"] and second["cluster_id"] != first["cluster_id"]
        assert restore(cluster, f"--from={snapshot} --yes")["activated"] == ["shop"]


@pytest.mark.live
@pytest.mark.full
def test_etcds_snapshot_keeps_its_users_and_revisions_without_peer_tls(tmp_path):
    with start_etcd() as source:
        fill(source.address)
        write_with_users(source.address)
        root = token(source.address, "root", "r")
        expected = hash_kv(source.address, root)
        snapshot = save(source.address, tmp_path / "etcd.db", root)
    with machines(tmp_path, secure=False) as cluster:
        launch(cluster)
        assert "pass --user=root" in restore(cluster, f"--from={snapshot}", 1)
        errors = restore(cluster, f"--from={snapshot} --keep-revision --user=root:wrong", 1)
        assert "The cluster has the source's data and users" in errors
        assert restore(cluster, f"--from={snapshot} --keep-revision --user=root:r")["revision"] == expected[1]
        for member in cluster.members:
            assert hash_kv(member.address, token(member.address, "root", "r"))[1:] == expected[1:]
        assert cluster.ctl("get a1 --user=alice:b") == "a1\n1\n"


@pytest.mark.live
@pytest.mark.full
def test_backup_is_restored_at_a_revision_and_seeds_a_standby(tmp_path):
    backup = tmp_path / "backup"
    with start_kvorum() as source, source.client() as db:
        with following(backup, f"--endpoints={source.address}"):
            wait_for_revision(backup, db.put("k", "0").revision)
            wait_for(lambda: ctl(source, f"backup export --from={backup} {tmp_path}/any.db").status == 0)
            revision = db.put("k", "1").revision
            wait_for_revision(backup, db.put("k", "2").revision)
        with machines(tmp_path / "restored", 1, secure=False) as cluster:
            launch(cluster)
            restore(cluster, f"--from={backup} --to-revision={revision}")
            assert cluster.client.get("k").value == b"1"
        with machines(tmp_path / "standby", secure=False) as cluster:
            launch(cluster)
            assert restore(cluster, f"--from={backup} --replica")["revision"] == revision + 1
            db.put("k", "3")
            cluster.ctl(f"replica cutover --source={source.address} --freeze-timeout=30s")
            assert cluster.client.get("k", revision=revision).value == b"1"
            assert cluster.client.get("k").value == b"3"


@pytest.mark.live
@pytest.mark.full
def test_member_with_old_data_and_no_quorum_is_not_taken_for_an_incomplete_restore(tmp_path, snapshot):
    with machines(tmp_path, 2, secure=False) as cluster:
        cluster.create()
        cluster.members[1].kill()
        errors = restore(cluster, f"--from={snapshot} --wait=0s --command-timeout=1s", 1)
        assert "has data already, so nothing is restored" in errors


def stage(cluster, snapshot, size_bytes=None):
    """Begins a restore, and sends that much of the file. It never commits."""
    data = snapshot.read_bytes()
    plan = RestorePlan(sha256=sha256(data).digest(), size_bytes=len(data), min_revision=1000)
    endpoint = cluster.members[0].endpoint
    cluster_id = cluster.client.call(RESTORE, RestoreRequest(plan=plan), endpoint=endpoint).cluster_id
    for offset in range(0, size_bytes or len(data), 1 << 20):
        request = UploadRequest(cluster_id=cluster_id, offset=offset, data=data[offset : offset + (1 << 20)])
        for _ in range(2):  # a retry after a lost response
            cluster.client.call(UPLOAD, request, endpoint=endpoint)
    return cluster_id


@pytest.mark.live
@pytest.mark.full
@pytest.mark.parametrize("sent_bytes", [1, None])
@pytest.mark.parametrize("is_empty", [False, True])
def test_interrupted_restore_is_replaced_by_the_next_init(tmp_path, snapshot, sent_bytes, is_empty):
    with machines(tmp_path, secure=False) as cluster:
        launch(cluster)
        stage(cluster, snapshot, sent_bytes)
        cluster.members[1].kill()
        cluster.members[1].launch()
        cluster.ctl(INIT if is_empty else f"{INIT} --from={snapshot}", cluster.members[0])
        for member in cluster.members:
            cluster.wait_until_voter(member)
            assert not (member.data_dir / STAGING).exists()
        assert (cluster.client.get("k") is None) == is_empty
        cluster.assert_hashes_equal()


@pytest.mark.live
@pytest.mark.full
def test_member_that_crashed_within_its_commit_completes_the_restore_for_all(tmp_path, snapshot):
    with machines(tmp_path, secure=False) as cluster:
        launch(cluster)
        cluster_id = stage(cluster, snapshot)
        wait_for(lambda: len(list(tmp_path.rglob("ready"))) == 3)
        crashed = cluster.members[2]
        crashed.kill()
        files = JoinFiles(config(f"--data-dir={crashed.data_dir}"))
        candidate = files.load_candidate()
        files.save_identity(MemberIdentity(candidate.id, cluster_id, True, candidate.agreed))
        (crashed.data_dir / "member/db").mkdir(exist_ok=True)
        moved = next((crashed.data_dir / STAGING).glob("*/db/*.sst"))
        moved.rename(crashed.data_dir / "member/db" / moved.name)
        crashed.launch()
        for member in cluster.members:
            cluster.wait_until_voter(member)
        assert cluster.client.get("k").value == b"v"
        cluster.assert_hashes_equal()


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.rotating
def test_bad_source_or_caller_is_rejected_and_leaves_the_member_waiting(tmp_path, snapshot):
    data = snapshot.read_bytes()
    (tmp_path / "truncated").write_bytes(data[: len(data) // 2])
    (tmp_path / "unchecked").write_bytes(data[:8192] + bytes(len(data) - 8192))
    (tmp_path / "empty").mkdir()
    with machines(tmp_path, 1, {"restore-allowed-cn": "admin"}) as cluster:
        launch(cluster)
        as_app = " ".join(flags_of(cluster.issue("app")))
        as_admin = " ".join(flags_of(cluster.issue("admin")))
        for flags, status, error in [
            ("--from=", 128, "empty string"),
            ("--replica", 128, "--replica requires --from"),
            (f"--from={tmp_path}/missing", 1, "cannot read the snapshot"),
            (f"--from={tmp_path}/truncated", 1, "is not an intact snapshot"),
            (f"--from={tmp_path}/unchecked --skip-hash-check", 1, "is not an intact snapshot"),
            (f"--from={tmp_path}/empty", 1, "backup"),
            (f"--from={snapshot} --to-revision=2", 128, "requires a continuous backup"),
            (f"--from={snapshot} --replica --keep-leases", 128, "remove --keep-leases"),
            (f"--from={snapshot} {as_app}", 1, "common name root"),
            (as_admin, 1, "common name root"),
        ]:
            assert error in restore(cluster, flags, status)
        wrong = RestorePlan(sha256=bytes(32), size_bytes=1)
        cluster_id = cluster.client.call(RESTORE, RestoreRequest(plan=wrong)).cluster_id
        cluster.client.call(UPLOAD, UploadRequest(cluster_id=cluster_id, data=b"x"))
        wait_for(lambda: cluster.members[0].log_records("failed to restore the snapshot"))
        with pytest.raises(EtcdError, match="damaged in the transfer"):
            cluster.client.call(RESTORE, RestoreRequest(plan=wrong))
        with pytest.raises(EtcdError, match="of disk space"):
            cluster.client.call(RESTORE, RestoreRequest(plan=RestorePlan(size_bytes=1 << 60)))
        assert restore(cluster, f"--from={snapshot} {as_admin}")["created"]


@pytest.mark.parametrize("allowed_name", ["", "admin"])
@pytest.mark.parametrize("caller", [None, "", "root", "admin", "Admin", "app"])
def test_only_root_and_the_allowed_name_may_restore(caller, allowed_name):
    if caller == "root" or caller == allowed_name == "admin":
        restoring.authorize(caller, allowed_name)
    else:
        with pytest.raises(ApiError, match="--restore-allowed-cn=NAME"):
            restoring.authorize(caller, allowed_name)


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("source", ["backup", pytest.param("snapshot.db", marks=pytest.mark.full)])
def test_restore_expects_the_sources_backup_and_names_its_other_settings(tmp_path, source):
    with (
        start_in_process({"election-timeout": "7000", "max-txn-ops": "500"}) as server,
        following(tmp_path / "backup", f"--endpoints={server.address}"),
    ):
        wait_for_revision(tmp_path / "backup", 1)
        wait_for(lambda: json.loads(ctl(server, "cluster status -w json").out)["backup_expected"])
        save(server.address, tmp_path / "snapshot.db")
    with machines(tmp_path, 1, {"election-timeout": "6000", "max-txn-ops": "500"}) as cluster:
        launch(cluster)
        warnings = restore(cluster, f"--from={tmp_path / source}")["warnings"]
        assert f"--election-timeout was 7000 at the source, but is 6000 at {cluster.members[0].name}" in warnings
        assert "max-txn-ops" not in str(warnings)
        status = subprocess.run(cluster.command("cluster status -w json"), capture_output=True, check=False)
        assert json.loads(status.stdout)["backup_expected"]


def test_differences_group_the_members_and_name_those_that_were_not_compared():
    source = {"a": "1", "b": "1", "dropped": "1"}
    changed = {"a": "2", "b": "1", "new": "1"}
    members = {"m3": changed, "m1": changed, "m2": source, "m4": "timed out"}
    assert differences(source, members) == [
        "the settings of m4 were not compared with the source's: timed out",
        "--a was 1 at the source, but is 2 at m1, m3",
    ]


def test_compared_settings_are_named_after_flags():
    assert compared_settings(config()).keys() <= FLAGS.keys()
