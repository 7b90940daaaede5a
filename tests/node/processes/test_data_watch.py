"""Changes to the data directory of a running or waiting member, and the next start's decision (invariant 15)."""

import errno
import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from kvorum.node import datadir
from kvorum.node.datadir import CANDIDATE, DataDirError
from kvorum.node.disk_state import DirectoryChanged, claim_identity, evaluate, remove_fences
from kvorum.node.eligibility import Action
from kvorum.node.identity import MemberIdentity, read_identity, write_identity
from kvorum.node.join.files import JoinFiles
from kvorum.node.join.waiting import Candidate
from kvorum.node.processes.data_watch import DataWatch, wait_until_settled
from kvorum.node.raft.wal.segment import segment_name
from tests.node.apply.fakes import LogCapture
from tests.node.flags.parsing import config

IDENTITY = MemberIdentity(0xA, 7, True, ())
OLDER, NEWEST = (f"member/wal/{segment_name(number, 5 * number)}" for number in range(2))


@pytest.fixture
def data(tmp_path):
    datadir.prepare(str(tmp_path / "data"), "", LogCapture().logger)
    return tmp_path / "data"


@pytest.fixture
def settings(data):
    return config(f"--data-dir={data}")


@pytest.fixture
def watch(data, settings):
    """It has seen the member's first start."""
    lock_fd = datadir.lock(str(data))
    claim_identity(settings, IDENTITY)
    with closing(DataWatch(settings, IDENTITY, lock_fd, LogCapture().logger)) as watch:
        os.close(lock_fd)
        assert not watch.has_changed()
        (data / "member/db").mkdir()
        for name in (OLDER, NEWEST, "member/db/LOCK", "member/db/CURRENT"):
            (data / name).write_text("data")
        (data / CANDIDATE).unlink()
        watch.watch_store()
        assert not watch.has_changed()
        yield watch


def delete(path, _outside=None):
    shutil.rmtree(path) if path.is_dir() else path.unlink()


def move_away(path, outside):
    path.rename(outside)


def empty(path, _outside):
    for child in list(path.iterdir()) if path.is_dir() else [path]:
        delete(child)


def replace_with_copy(path, outside):
    (shutil.copytree if path.is_dir() else shutil.copy2)(path, outside)
    delete(path)
    outside.rename(path)


CHANGES = (delete, move_away, empty, replace_with_copy)


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("name", ["", "member", "member/wal", NEWEST])
def test_member_whose_wal_vanishes_can_neither_run_nor_bootstrap_again(tmp_path, data, settings, watch, name, change):
    change(data / name, tmp_path / "outside")
    assert watch.has_changed() and watch.fence_if_lost()
    with pytest.raises(DataDirError, match="deleted, replaced or mounted over"):
        evaluate(settings)
        claim_identity(settings, IDENTITY._replace(member_id=0xB))


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("name", ["member/lock", "member/db"])
def test_change_that_leaves_the_wal_is_noticed_without_a_fence(tmp_path, data, settings, watch, name, change):
    change(data / name, tmp_path / "outside")
    assert watch.has_changed() and not watch.fence_if_lost()
    assert evaluate(settings)[1].action is Action.RUN


@pytest.mark.parametrize(("content", "end"), [(b"da", 4), (b"da\0\0", 4), (b"da\0\0more", 8)])
def test_old_copy_that_is_written_into_the_same_file_is_fenced(data, settings, watch, content, end):
    watch._wal_end = lambda: (1, 4)
    assert not watch.has_changed()
    (data / NEWEST).write_bytes(content)
    watch._wal_end = lambda: (1, end)
    assert watch.has_changed() and watch.fence_if_lost()
    with pytest.raises(DataDirError, match="deleted, replaced or mounted over"):
        evaluate(settings)


def test_deleted_parent_directory_is_fenced_too(tmp_path, data, watch):
    delete(tmp_path)
    assert watch.has_changed() and watch.fence_if_lost() and list(data.glob("member/fence-replaced-*"))


def test_other_identity_is_noticed(data, watch):
    write_identity(str(data), IDENTITY._replace(member_id=0xB))
    assert watch.has_changed()


def test_fence_is_void_if_the_same_wal_returns(tmp_path, data, settings, watch):
    (data / "member/wal").rename(tmp_path / "outside")
    assert watch.has_changed() and watch.fence_if_lost()
    (tmp_path / "outside").replace(data / "member/wal")
    assert evaluate(settings)[1].action is Action.RUN
    remove_fences(settings, only_void=True)
    assert not list(data.glob("member/fence-*"))


@pytest.mark.parametrize("sequence", [1, 2], ids=["known segment", "segment since the last check"])
@pytest.mark.parametrize("is_reported", [True, False], ids=["reported", "written since raft's last tick"])
@pytest.mark.parametrize("has_other_inode", [False, True])
@pytest.mark.parametrize("state", ["unchanged", "older", "older with the same time", "without the segment"])
def test_wal_on_another_device_runs_only_if_unchanged(
    tmp_path, data, settings, watch, state, has_other_inode, is_reported, sequence
):
    segment = data / "member/wal" / segment_name(sequence, 5 * sequence)
    segment.write_bytes(b"data\0\0")
    for path in segment.parent.iterdir():  # With a coarse clock, the previous segment can have the same time.
        os.utime(path, ns=(10**18, 10**18))
    watch._wal_end = lambda: (sequence, 4) if is_reported else (1, 2)
    segment.parent.rename(tmp_path / "outside")
    assert watch.has_changed() and watch.fence_if_lost()
    (tmp_path / "outside").replace(segment.parent)
    (fence,) = data.glob("member/fence-*")
    fence.rename(fence.with_name(fence.name.replace(f"-a-{segment.stat().st_dev:x}-", "-a-ffffff-")))
    if has_other_inode:
        replace_with_copy(segment, tmp_path / "copy")
    if state == "unchanged":
        assert evaluate(settings)[1].action is Action.RUN
        return
    segment.write_bytes(b"da\0\0\0\0")
    os.utime(segment, ns=(10**18, 10**17 if state == "older" else 10**18))
    if state == "without the segment":
        segment.unlink()
    with pytest.raises(DataDirError, match="deleted, replaced or mounted over"):
        evaluate(settings)


@pytest.mark.parametrize("call", ["pread", "fstat", "listdir"])
def test_volume_that_fails_and_vanishes_is_fenced_until_its_records_return(
    tmp_path, data, settings, watch, monkeypatch, call
):
    def fail_on_descriptors(target, *arguments):
        if target in watch._fds.values():
            raise OSError(errno.EIO, "Input/output error")
        return real(target, *arguments)

    real, watch._wal_end = getattr(os, call), lambda: (1, 4)
    (data / "member/wal").rename(tmp_path / "outside")
    with monkeypatch.context() as patch:
        patch.setattr(os, call, fail_on_descriptors)
        assert watch.has_changed() and watch.fence_if_lost()
    (tmp_path / "outside").replace(data / "member/wal")
    assert evaluate(settings)[1].action is Action.RUN
    (data / NEWEST).write_bytes(b"da\0\0")
    with pytest.raises(DataDirError, match="deleted, replaced or mounted over"):
        evaluate(settings)


def test_fenced_directory_can_join_under_an_added_id(data, settings, watch):
    delete(data)
    assert watch.has_changed() and watch.fence_if_lost()
    claim_identity(settings, MemberIdentity(0xB, 7, False, ()))
    assert evaluate(settings)[1].action is Action.CREATE_WAL


def test_new_segments_snapshots_backups_and_io_errors_are_no_change(tmp_path, data, watch, monkeypatch):
    shutil.copytree(data, tmp_path / "backup", copy_function=os.link)
    (data / "member/wal" / segment_name(9, 90)).touch()
    for name in (OLDER, NEWEST):
        (data / name).unlink()
    replace_with_copy(data / "member/identity", tmp_path / "outside")
    data.chmod(0o750)
    assert not watch.has_changed()
    watch.release_store()
    replace_with_copy(data / "member/db", tmp_path / "outside")
    watch.watch_store()
    assert not watch.has_changed()

    def fail(_path):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(Path, "iterdir", fail)
    assert not watch.has_changed()


def test_member_waits_until_a_copy_has_stopped_growing(data, settings):
    sizes = [3, 2, 1]
    wait_until_settled(settings, lambda _seconds: sizes and (data / NEWEST).write_bytes(bytes(sizes.pop())))
    assert not sizes


@pytest.mark.parametrize("appears", ["member/identity", NEWEST, "another volume"])
def test_waiting_member_writes_nothing_after_its_directory_has_changed(tmp_path, data, appears):
    files = JoinFiles(config("--address=a", "--join=a", f"--data-dir={data}"))
    (data / "member/lock").touch()
    files.remember_state()
    files.save_candidate(Candidate(0xB))
    if appears == "member/identity":
        write_identity(str(data), IDENTITY)
    elif appears == NEWEST:
        (data / NEWEST).touch()
    else:
        replace_with_copy(data, tmp_path / "outside")
    for write, value in (
        (files.save_candidate, Candidate(0xC)),
        (files.save_identity, IDENTITY._replace(member_id=0xB)),
        (files.discard, 0xA),
    ):
        with pytest.raises(DirectoryChanged):
            write(value)
    assert files.load_candidate() == Candidate(0xB) and read_identity(str(data)) in (None, IDENTITY)


def test_bootstrap_does_not_overwrite_an_identity_that_has_appeared(data, settings):
    write_identity(str(data), IDENTITY)
    with pytest.raises(DirectoryChanged):
        claim_identity(settings, IDENTITY._replace(member_id=0xB))
