"""`kvorumctl cluster update`, --initial-retention and the alarms of named keyspaces, on one member."""

import json
from contextlib import closing

import pytest

from kvorum.client import api
from kvorum.node.apply.host import quota
from kvorum.pb.operator_pb2 import ClusterSettings, Settings
from kvorum.pb.rpc_pb2 import AlarmRequest, AlarmType
from loadtest.harness.launcher import Kind, Server
from tests.calls import Api
from tests.cluster_settings.calls import VALUE, describe, fill_until_no_space
from tests.keyspaces import create_keyspace
from tests.kvorum.ctl.in_process import ctl
from tests.kvorum.utl.commands import restore, save
from tests.servers import start_in_process, start_kvorum
from tests.waiting import wait_for

pytestmark = pytest.mark.live


def raise_alarm(member, member_id):
    with Api(member.address) as calls:
        calls(AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=member_id, alarm=AlarmType.NOSPACE))


@pytest.mark.smoke
def test_quota_applies_without_a_restart_and_a_higher_one_disarms_no_space(in_process_member):
    member = in_process_member
    assert ctl(member, "cluster update --quota=1MiB") == (0, "Cluster updated\n", "")
    with member.client() as db:
        fill_until_no_space(db)
        assert "already holds" in ctl(member, "cluster update --quota=1025KiB").errors
        assert describe(member).alarms
        assert ctl(member, "cluster update --quota=1GiB").errors == "Disarmed the NOSPACE alarm\n"
        db.put("k", VALUE)
    assert json.loads(ctl(member, "endpoint status -w json").out)[0]["Status"]["dbSizeQuota"] == 1 << 30
    assert "Settings: quota 1GiB\n" in ctl(member, "cluster status").out


@pytest.mark.slow
def test_retention_applies_without_a_restart(in_process_member):
    with in_process_member.client() as db:
        revision = [db.put("k", "v") for _ in range(3)][-1].revision
    assert ctl(in_process_member, "cluster update --auto-compaction-retention=1s").status == 0
    wait_for(lambda: describe(in_process_member).compact_revision == revision)


@pytest.mark.slow
def test_higher_quota_keeps_the_alarms_of_a_full_disk(in_process_member):
    for member_id in (7, 0):
        raise_alarm(in_process_member, member_id)
    assert "NOSPACE is still active" in ctl(in_process_member, "cluster update --quota=8GiB").errors
    assert len(describe(in_process_member).alarms) == 2


@pytest.mark.slow
def test_full_disk_without_named_keyspaces_keeps_its_alarm_and_the_status_names_it(in_process_member, monkeypatch):
    member = in_process_member
    monkeypatch.setattr(quota, "RESERVE_BYTES", 1 << 60)
    wait_for(lambda: f"Free space on the full disk of {member.name}" in ctl(member, "cluster status").out)
    errors = ctl(member, "cluster update --quota=8GiB").errors
    assert f"the disk of {member.name} is full" in errors and "Disarmed" not in errors
    assert describe(member).alarms


@pytest.mark.slow
def test_flag_wins_and_both_commands_name_its_member(tmp_path):
    with start_in_process({"quota-backend-bytes": "5000000", "auto-compaction-retention": "0"}) as member:
        assert ctl(member, "cluster status").status == 0
        updated = ctl(member, "cluster update --quota=8GiB --auto-compaction-retention=8h -w json")
        status = ctl(member, "cluster status")
        (tmp_path / "cluster.yaml").write_text("quota: 8GiB\n")
        applied = ctl(member, f"cluster apply -f {tmp_path}/cluster.yaml -w json")
        assert json.loads(applied.out)["overrides"] == json.loads(updated.out)["overrides"]
        assert describe(member).quota_bytes == 5_000_000
    assert (updated.status, status.status, len(json.loads(updated.out)["overrides"])) == (0, 1, 2)
    for text in (updated.errors, status.out):
        assert f"{member.name} has the quota 5MB from its --quota-backend-bytes, but the cluster's is 8GiB" in text
        assert "`kvorum install member --auto-compaction-retention=`" in text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ("", "specify --quota"),
        ("--quota=8", "add a unit"),
        ("--quota=lots", "must be a size"),
        ("--auto-compaction-mode=revision", "a count in the mode revision"),
        ("--quota=1GiB --keyspace=shop", "`kvorumctl keyspace update`"),
    ],
)
def test_bad_flags_change_nothing(in_process_member, flags, error):
    result = ctl(in_process_member, f"cluster update {flags}")
    assert result.status == 128 and error in result.errors
    assert describe(in_process_member).cluster_settings == ClusterSettings()


@pytest.mark.slow
def test_snapshot_carries_the_settings_restores_as_active_and_suits_etcd(in_process_member, tmp_path):
    ctl(in_process_member, "cluster update --quota=8GiB --auto-compaction-mode=revision --auto-compaction-retention=9")
    ctl(in_process_member, "put k v")
    snapshot = save(in_process_member.address, tmp_path / "snapshot.db")
    for kind in (Kind.ETCD, Kind.KVORUM):
        with closing(Server(kind, tmp_path / kind.value)) as restored:
            assert restore(kind, snapshot, restored).returncode == 0
            restored.start()
            assert ctl(restored, "get k").out == "k\nv\n"
            if kind is Kind.KVORUM:
                expected = ClusterSettings(quota_bytes=8 << 30, retention_revisions=9, version=1)
                assert describe(restored).cluster_settings == expected


@pytest.mark.slow
def test_initial_retention_is_stored_before_the_first_client_and_only_once():
    with start_kvorum({"initial-retention": "8h"}) as member:
        assert describe(member).cluster_settings.retention_seconds == 8 * 3600
        ctl(member, "cluster update --auto-compaction-retention=0")
        member.restart()
        assert describe(member).cluster_settings == ClusterSettings(retention_seconds=0, version=2)


@pytest.mark.slow
def test_initial_retention_leaves_a_cluster_with_data_as_it_is():
    with start_kvorum() as member:
        ctl(member, "put k v")
        member.flags["initial-retention"] = "8h"
        member.restart()
        assert describe(member).cluster_settings == ClusterSettings()


@pytest.mark.slow
def test_compacted_keyspace_disarms_its_own_alarm_but_not_one_that_a_client_has_raised(in_process_member):
    for name in ("manual", "full"):
        create_keyspace(in_process_member, name, settings=Settings(quota_bytes=1 << 20))
    with in_process_member.client(keyspace="manual") as manual, in_process_member.client(keyspace="full") as full:
        with_alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=7, alarm=AlarmType.NOSPACE)
        manual.call(api.ALARM, with_alarm)
        fill_until_no_space(full)
        full.compact(full.get("k").mod_revision)
        wait_for(lambda: not full.alarms())
        full.put("k", VALUE)
        assert manual.alarms()
