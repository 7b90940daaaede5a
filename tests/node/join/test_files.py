"""Moving a member's data aside, and the conditions under which a member with --join starts."""

import shutil
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvorum.base.protocol.admission import Admission
from kvorum.base.runtime.exit import PermanentFailure
from kvorum.node import datadir
from kvorum.node.datadir import NEW_WAL_BYTES, DataDirError
from kvorum.node.identity import InitialMember, MemberIdentity, read_identity, write_identity
from kvorum.node.join import files as files_module
from kvorum.node.join.files import JoinFiles
from kvorum.node.join.server import wait_for_identity
from kvorum.node.join.trust import admission_with_auth, reloading_admission
from kvorum.node.join.waiting import Candidate
from kvorum.node.raft.wal.segment import segment_name
from ops.certificates import CertificateSpec, Validity, ensure_certificates
from tests.node.apply.fakes import LogCapture
from tests.node.flags.parsing import config


class Crash(Exception):
    pass


def member_with_data(directory, member_id, wal_dir=""):
    found = config("--address=a", "--join=a", f"--data-dir={directory}", f"--wal-dir={wal_dir}")
    datadir.prepare(found.data_dir, found.wal_dir, LogCapture().logger)
    write_identity(found.data_dir, MemberIdentity(member_id, 7, False, ()))
    Path(found.db_path).mkdir(exist_ok=True)
    for path in (
        f"{found.wal_path}/{segment_name(0, 0)}",
        f"{found.wal_path}/{segment_name(1, 5)}",
        f"{found.db_path}/1.sst",
        f"{found.snap_path}/s",
    ):
        Path(path).write_text(f"data of {member_id}")
    return found


def contents(directory):
    return sorted((path.name, path.read_text()) for path in directory.rglob("*") if path.is_file())


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("wal_dir", ["", "wal", "data"])
def test_discard_resumes_after_a_crash_at_any_step_and_keeps_one_whole_copy(tmp_path, wal_dir, monkeypatch):
    steps_left = 0

    def crashing(function):
        def run(*arguments):
            nonlocal steps_left
            steps_left -= 1
            if steps_left == 0:
                raise Crash
            return function(*arguments)

        return run

    monkeypatch.setattr(files_module, "sync_directory_tree", crashing(lambda _directory: None))
    monkeypatch.setattr(shutil, "move", crashing(shutil.move))
    for crash_at in range(1, 50):
        root, steps_left = tmp_path / str(crash_at), 0
        paths = root / "data", 0xB, wal_dir and root / wal_dir
        JoinFiles(member_with_data(root / "data", 0xA, paths[2])).discard(0xA)
        found = member_with_data(*paths)
        foreign = Path(found.wal_path, "discarded-by-hand")
        foreign.mkdir()
        expected = [file for file in contents(root) if "data of 10" not in file[1] and '"a"' not in file[1]]
        steps_left = crash_at
        try:
            JoinFiles(found).discard(0xB)
        except Crash:
            if read_identity(found.data_dir) is not None:
                assert JoinFiles(found).was_discarding(0xB)
                JoinFiles(found).discard(0xB)
        assert contents(root) == expected and len(expected) == 5 and foreign.exists()
        assert not (datadir.has_wal(found.wal_path) or datadir.has_database(found.db_path))
        assert read_identity(found.data_dir) is None and read_identity(f"{root}/data/discarded-b").member_id == 0xB
        if steps_left > 0:
            return
    pytest.fail("the discard has more steps than were tried")


def test_discard_of_another_members_data_is_refused(tmp_path):
    with pytest.raises(AssertionError, match="another member"):
        JoinFiles(member_with_data(tmp_path, 1)).discard(2)


def test_repair_waits_without_space_for_both_copies_and_counts_the_previous_copy(tmp_path, monkeypatch):
    files = JoinFiles(member_with_data(tmp_path, 1))
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: SimpleNamespace(free=NEW_WAL_BYTES))
    assert "needs 128 MiB of free disk space" in files.discard_obstacle()
    files.discard(1)
    member_with_data(tmp_path, 2)
    assert files.discard_obstacle() == ""


def test_candidate_survives_a_restart_and_damage_to_it_is_reported(tmp_path):
    files = JoinFiles(member_with_data(tmp_path, 1))
    candidate = Candidate(2**64 - 1, (InitialMember(2**64 - 1, "a", ("http://a:1",)),))
    files.save_candidate(candidate)
    assert files.load_candidate() == candidate
    (tmp_path / datadir.CANDIDATE).write_text('{"id": ')
    with pytest.raises(DataDirError, match="candidate is damaged"):
        files.load_candidate()


def test_member_with_data_starts_at_once_and_data_without_an_identity_is_not_repaired(tmp_path):
    found = member_with_data(tmp_path, 1)
    assert wait_for_identity(found, [], None, LogCapture().logger, pytest.fail).member_id == 1
    (tmp_path / "member/identity").unlink()

    def stop_waiting(reason):
        if reason:
            raise Crash(reason)

    with pytest.raises(Crash, match="has no identity file but contains data"):
        wait_for_identity(found, [], None, LogCapture().logger, stop_waiting)
    assert datadir.has_wal(found.wal_path) and not (tmp_path / datadir.CANDIDATE).exists()


def test_peer_port_proves_membership_only_with_mtls_and_a_ca_of_its_own(tmp_path):
    for name in ("clients", "peers"):
        ensure_certificates(tmp_path / name, [CertificateSpec("m", ("a",))], Validity(datetime.now(UTC), 2, 1))
    (tmp_path / "both.pem").write_text(
        "".join((tmp_path / name / "ca.pem").read_text() for name in ("clients", "peers"))
    )

    def settings(client_ca, peer_ca, *flags):
        files = ("--cert-file=c", "--key-file=k", "--peer-cert-file=c", "--peer-key-file=k")
        cas = (f"--trusted-ca-file={tmp_path / client_ca}", f"--peer-trusted-ca-file={peer_ca and tmp_path / peer_ca}")
        return config("--address=a", "--join=a", *files, *cas, *flags)

    for found, expected in (
        (settings("clients/ca.pem", "peers/ca.pem"), Admission.AUTOMATIC),
        (settings("peers/ca.pem", "peers/ca.pem"), Admission.SHARED_CA),
        (settings("both.pem", "peers/ca.pem"), Admission.SHARED_CA),
        (settings("clients/ca.pem", "both.pem"), Admission.SHARED_CA),
        (settings("peers/ca.pem", "peers/ca.pem", "--peer-cert-allowed-cn=m"), Admission.ALLOWED_NAMES),
        (settings("clients/ca.pem", ""), Admission.UNVERIFIED),
        (config("--address=a", "--join=a"), Admission.UNVERIFIED),
        (config("--address=a", "--join=a", "--peer-auto-tls"), Admission.UNVERIFIED),
    ):
        assert admission_with_auth(found) is expected

    admission = reloading_admission(settings("clients/ca.pem", "later.pem"), LogCapture().logger)
    assert admission() is Admission.UNVERIFIED
    for source, expected in (("both.pem", Admission.SHARED_CA), ("peers/ca.pem", Admission.AUTOMATIC)):
        (tmp_path / "later.pem").write_text((tmp_path / source).read_text())
        assert admission() is expected


def test_copy_that_an_operator_has_put_back_is_not_overwritten(tmp_path):
    files = JoinFiles(member_with_data(tmp_path, 1))
    files.discard(1)
    shutil.copytree(tmp_path / "discarded-1/member", tmp_path / "member", dirs_exist_ok=True)
    assert not files.was_discarding(1) and "already has a copy" in files.discard_obstacle()


def test_member_without_data_rejects_force_new_cluster(tmp_path):
    found = config("--address=a", "--join=a", f"--data-dir={tmp_path}", "--force-new-cluster")
    with pytest.raises(PermanentFailure, match="remove the flag to join"):
        wait_for_identity(found, [], None, LogCapture().logger, pytest.fail)
