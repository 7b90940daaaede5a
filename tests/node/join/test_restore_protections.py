"""`cluster init --from` a continuous backup lowers no protection, and leaves out no data, without consent."""

import json
import shutil
from contextlib import contextmanager
from unittest.mock import Mock

import pytest

from kvorum.base.cli.commands import CommandFailed
from tests import commands
from tests.kvorum.ctl.in_process import ctl
from tests.kvorum.tools.backup.live import following, offline, timelines, wait_for_revision
from tests.node.join.machines import machines
from tests.node.join.restoring import INIT, launch, restore
from tests.servers import start_in_process
from tests.waiting import wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]


def run(source, *lines):
    for line in lines:
        result = ctl(source, line)
        assert result.status == 0, result.errors


@contextmanager
def waiting_member(directory):
    with machines(directory, 1, secure=False) as cluster:
        launch(cluster)
        yield cluster


def revocations_of(server):
    listed = json.loads(ctl(server, "certificate list -w json").out)["revoked_certificates"]
    return {(entry["keyspace"], entry["name"], entry["serial_number"]) for entry in listed}


def exported_revocation_count(backup, directory):
    """A revocation shows in no head of the backup, so this reads an export."""
    offline(f"export --from={backup} {directory}/newest.db")
    return (directory / "newest.db").read_bytes().count(b"thief")


@pytest.fixture(scope="module")
def revoking(tmp_path_factory):
    """A backup, a revision before its source's revocations, and those revocations."""
    directory = tmp_path_factory.mktemp("revoking")
    backup = directory / "backup"
    with start_in_process() as source, source.client() as db, following(backup, f"--endpoints={source.address}"):
        run(source, "keyspace create shop --common-name=thief-4", f"secret create {directory}/cluster.pem")
        for name in ("thief-3", "thief-4"):
            run(source, f"secret issue {directory}/cluster.pem {name} --out={directory}/{name}")
        wait_for_revision(backup, 1, "shop")
        revision = db.put("k", "before").revision
        wait_for_revision(backup, revision)
        current_ms = timelines(backup)[-1].current_ms
        wait_for(lambda: timelines(backup)[-1].current_ms > current_ms)
        wait_for_revision(backup, db.put("k", "after").revision)
        before = exported_revocation_count(backup, directory)
        run(source, "certificate revoke --name=thief-1", "--keyspace=shop certificate revoke --name=thief-2")
        run(source, *(f"certificate revoke {directory}/{name}/{name}.pem" for name in ("thief-3", "thief-4")))
        run(source, "keyspace released add thief-5")
        expected = revocations_of(source)
        wait_for(lambda: exported_revocation_count(backup, directory) >= before + len(expected) + 1)
    return backup, revision, expected


@pytest.mark.rotating
def test_restore_to_an_earlier_moment_adds_the_later_revocations(tmp_path, revoking):
    backup, revision, expected = revoking
    with waiting_member(tmp_path) as cluster:
        result = restore(cluster, f"--from={backup} --to-revision={revision} --yes")
        assert cluster.client.get("k").value == b"before"
        assert revocations_of(cluster.members[0]) == expected and len(expected) == 5
        assert [outcome["error"] for outcome in result["revocations"]] == [""] * 6
        assert "thief-5" in cluster.ctl("keyspace released list")
        assert restore(cluster, f"--from={backup} --to-revision={revision} --yes")["revocations"] == []


@pytest.mark.rotating
def test_retired_keyspace_gets_its_later_revocations_before_its_activation(tmp_path, revoking):
    backup, revision, expected = revoking
    with waiting_member(tmp_path) as cluster:
        text = cluster.ctl(f"{INIT} --from={backup} --to-revision={revision} --activate=false")
        assert 'Revoked the name "thief-2" in keyspace "shop" again' in text
        assert revocations_of(cluster.members[0]) == expected


def test_standby_from_an_earlier_moment_stays_exact(tmp_path, revoking):
    backup, revision, _ = revoking
    with waiting_member(tmp_path) as cluster:
        assert restore(cluster, f"--from={backup} --to-revision={revision} --replica")["revocations"] == []
        assert revocations_of(cluster.members[0]) == set()


@pytest.mark.rotating
def test_revocation_that_does_not_fit_is_listed(tmp_path, revoking, monkeypatch):
    backup, revision, _ = revoking
    with waiting_member(tmp_path) as cluster:
        monkeypatch.setattr(
            "kvorum.ctl.subcommands.cluster.restore_revocations.settings_error",
            lambda settings: "the list is full" if settings.revoked_certificates else None,
        )
        result = ctl(cluster.members[0], f"{INIT} --from={backup} --to-revision={revision} --yes")
        assert 'in keyspace "shop" is VALID again: the list is full' in result.errors
        assert 'Revoked the name "thief-2" in keyspace "shop" again' in result.out


@pytest.mark.rotating
@pytest.mark.parametrize("keyspace", ["", "shop"])
def test_moment_before_authentication_needs_a_flag(tmp_path, keyspace):
    backup, selection = tmp_path / "backup", f"--keyspace={keyspace}" if keyspace else ""
    with start_in_process() as source, source.client() as db:
        run(
            source,
            "keyspace create shop",
            f"{selection} user add root:secret",
            f"{selection} user grant-role root root",
        )
        with following(backup, f"--endpoints={source.address}"):
            wait_for_revision(backup, 1, "shop")
            revision = db.put("k", "open").revision
            wait_for_revision(backup, revision)
            current_ms = timelines(backup)[-1].current_ms
            wait_for(lambda: timelines(backup)[-1].current_ms > current_ms)
            wait_for_revision(backup, db.put("k", "closed").revision)
        run(source, f"{selection} auth enable")
        with following(backup, f"--endpoints={source.address}", *([] if keyspace else ["--user=root:secret"])):
            wait_for(lambda: timelines(backup, keyspace)[-1].head.auth_enabled)
    with waiting_member(tmp_path / "restored") as cluster:
        flags = f"--from={backup} --to-revision={revision} --yes"
        assert "--disable-auth" in restore(cluster, flags, 1)
        assert restore(cluster, f"{flags} --disable-auth")["created"]


@pytest.fixture(scope="module")
def damaged(tmp_path_factory):
    """A backup that lacks its last changes, with the write of `k` = 2."""
    backup = tmp_path_factory.mktemp("damaged") / "backup"
    with start_in_process() as source, source.client() as db, following(backup, f"--endpoints={source.address}"):
        wait_for_revision(backup, 1)
        wait_for_revision(backup, db.put("k", "1").revision)
        complete = set(backup.glob("changes/*/*"))
        wait_for_revision(backup, db.put("k", "2").revision)
    for file in set(backup.glob("changes/*/*")) - complete:
        file.unlink()
    return backup


@pytest.mark.rotating
def test_script_restores_a_damaged_backup_only_with_a_flag(tmp_path, damaged):
    with waiting_member(tmp_path) as cluster:
        for flags in ("", "--yes"):
            errors = restore(cluster, f"--from={damaged} {flags}", 1)
            assert "later writes may be missing" in errors and "--allow-incomplete" in errors
        result = commands.run(cluster.command(f"{INIT} --from={damaged} --allow-incomplete"))
        assert "later writes may be missing" in result.stderr
        assert cluster.client.get("k").value == b"1"


@pytest.mark.rotating
def test_prompt_lists_what_a_damaged_backup_lacks(tmp_path, damaged):
    with waiting_member(tmp_path) as cluster:
        result = ctl(cluster.members[0], f"{INIT} --from={damaged}", respond=lambda: "yes\n")
        assert result.status == 0 and "will lack data:\n- the backup is incomplete" in result.errors


def test_export_reports_what_a_damaged_backup_lacks(tmp_path, damaged):
    (omission,) = offline(f"export --from={damaged} {tmp_path}/export.db -w json")["omissions"]
    assert "later writes may be missing" in omission


@pytest.mark.rotating
def test_repeated_restore_adds_the_revocations_although_the_backup_follows_the_new_cluster(
    tmp_path, revoking, monkeypatch
):
    original, revision, expected = revoking
    backup = shutil.copytree(original, tmp_path / "backup")
    flags = f"--from={backup} --to-revision={revision} --yes"
    with waiting_member(tmp_path) as cluster:
        interruption = Mock(side_effect=CommandFailed("interrupted"))
        monkeypatch.setattr("kvorum.ctl.subcommands.cluster.restore._restored_keyspaces", interruption)
        assert "interrupted" in ctl(cluster.members[0], f"{INIT} {flags}").errors
        with following(backup, f"--endpoints={cluster.addresses}"):
            wait_for_revision(backup, cluster.client.put("k", "restored").revision)
        restore(cluster, flags)
        assert revocations_of(cluster.members[0]) == expected
        assert "thief-5" in cluster.ctl("keyspace released list")
