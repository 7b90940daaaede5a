"""Snapshot installation with a crash at every step: after a restart, exactly the accepted snapshot is installed.

A member is two databases that hold a number (their index), a log that holds the index of its snapshot record, and the
real steps on real directories. `CrashingFiles` crashes it before any file system step.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from kvorum.node import snapshot_files
from kvorum.node.apply.host.snapshot_install import install_snapshot, remove_outgoing
from kvorum.node.snapshot_files import (
    COMMITTED,
    RECEIVED,
    RECEIVING,
    Files,
    mark_committed,
    mark_received,
    pending_snapshot_index,
    recover_snapshots,
    snapshot_path,
)

OLD, NEW, NEWER = 5, 100, 200


class Crashed(Exception):
    """A simulated crash."""


class CrashingFiles(Files):
    """A file system that crashes after `steps_left` steps. Syncs count, but are not waited for."""

    def __init__(self, steps_left: int = 1 << 30) -> None:
        self.steps_left = steps_left

    def _step(self) -> None:
        if not self.steps_left:
            raise Crashed
        self.steps_left -= 1

    def rename(self, old: str, new: str) -> None:
        self._step()
        super().rename(old, new)

    def sync(self, directory: str) -> None:
        self._step()
        assert Path(directory).is_dir()

    def remove_tree(self, path: str) -> None:
        """File by file, so that it can be left half done."""
        directory = Path(path)
        if directory.exists():
            for file in sorted(directory.iterdir()):
                self._step()
                file.unlink()
            self._step()
            directory.rmdir()


class Member:
    """`member/db`, `member/snap`, and the log's newest snapshot record."""

    def __init__(self, directory: Path) -> None:
        self.db = directory / "member" / "db"
        self.snap = directory / "member" / "snap"
        self.snap.mkdir(parents=True)
        self.recorded = 0
        self.write(self.db, OLD)

    @staticmethod
    def write(directory: Path, index: int) -> None:
        """A database is whole when both of its files are there, and say the same."""
        directory.mkdir()
        for name in ("CURRENT", "000001.sst"):
            (directory / name).write_text(str(index))

    @staticmethod
    def read(directory: Path) -> int:
        return int({(directory / name).read_text() for name in ("CURRENT", "000001.sst")}.pop())

    def receive(self, index: int, files: Files) -> None:
        self.write(Path(snapshot_path(str(self.snap), index, RECEIVING)), index)
        mark_received(str(self.snap), index, files)

    def commit(self, index: int, files: CrashingFiles) -> None:
        files._step()
        self.recorded = index
        mark_committed(str(self.snap), index, files)

    def raft(self, files: Files) -> None:
        recover_snapshots(str(self.snap), self.recorded, files)

    def apply(self, files: Files) -> int:
        """Returns the index of the database that was opened."""
        install_snapshot(str(self.db), str(self.snap), files)
        assert self.db.exists(), "a start without a database"
        return self.read(self.db)

    def generation(self, files: Files, *, apply_first: bool) -> int | None:
        """One start: the index that is served, None when raft asks for another generation."""
        if apply_first:
            opened = self.apply(files)
            self.raft(files)
        else:
            self.raft(files)
            opened = self.apply(files)
        if opened >= self.recorded:
            return opened
        assert pending_snapshot_index(str(self.snap), files) is not None, (
            "the log begins behind a store that nothing replaces"
        )
        return None

    def start(self, *, apply_first: bool) -> int:
        for _ in range(2):
            opened = self.generation(CrashingFiles(), apply_first=apply_first)
            if opened is not None:
                return opened
        raise AssertionError("two generations, and the snapshot is not installed")


def receive_and_install(member: Member, files: CrashingFiles, *, apply_first: bool) -> None:
    member.receive(NEW, files)
    member.commit(NEW, files)
    while member.generation(files, apply_first=apply_first) is None:
        pass


ORDERS: Final = pytest.mark.parametrize("apply_first", [False, True])


@ORDERS
def test_accepted_snapshot_replaces_database(tmp_path: Path, apply_first: bool) -> None:
    member = Member(tmp_path)
    receive_and_install(member, CrashingFiles(), apply_first=apply_first)
    assert member.read(member.db) == NEW
    assert list(member.snap.iterdir()) == []


@pytest.mark.slow
@ORDERS
def test_install_survives_crash_at_every_step_and_again_during_recovery(tmp_path: Path, apply_first: bool) -> None:
    pairs = 0
    decided_in = {False: 0, True: 0}
    first = 0
    while True:
        second = 0
        while True:
            member = Member(tmp_path / f"{first}-{second}")
            with pytest.raises(Crashed):
                receive_and_install(member, CrashingFiles(first), apply_first=apply_first)
            try:
                member.generation(CrashingFiles(second), apply_first=apply_first)
                finished = True
            except Crashed:
                finished = False
            expected = NEW if member.recorded else OLD
            decided_in[bool(member.recorded)] += 1
            assert member.start(apply_first=apply_first) == expected
            assert list(member.snap.iterdir()) == []
            pairs += 1
            if finished:
                break
            second += 1
        first += 1
        try:
            receive_and_install(Member(tmp_path / f"whole-{first}"), CrashingFiles(first), apply_first=apply_first)
        except Crashed:
            continue
        break
    assert first > 10
    assert pairs > 50
    assert all(decided_in.values())


def test_received_snapshot_does_not_replace_database_until_restart_after_commit(tmp_path: Path) -> None:
    member = Member(tmp_path)
    files = CrashingFiles()
    member.receive(NEW, files)
    assert member.apply(files) == OLD
    member.commit(NEW, files)
    assert member.read(member.db) == OLD


def test_snapshot_accepted_after_apply_opened_old_database_installs_on_next_start(tmp_path: Path) -> None:
    """Apply may open the old database just before raft completes what it had decided: the next generation has it."""
    member = Member(tmp_path)
    files = CrashingFiles()
    member.receive(NEW, files)
    member.recorded = NEW
    assert member.generation(files, apply_first=True) is None
    assert pending_snapshot_index(str(member.snap), files) == NEW
    assert member.generation(files, apply_first=True) == NEW


def test_snapshot_without_wal_record_is_removed_at_startup(tmp_path: Path) -> None:
    member = Member(tmp_path)
    member.receive(NEW, CrashingFiles())
    member.write(Path(snapshot_path(str(member.snap), NEWER, RECEIVING)), NEWER)
    member.recorded = 3  # of a compaction long ago
    assert member.start(apply_first=False) == OLD
    assert list(member.snap.iterdir()) == []


def test_half_removed_rejected_snapshot_is_never_installed(tmp_path: Path) -> None:
    """The log may later have a record of the same index: that of a compaction."""
    steps = 0
    while True:
        member = Member(tmp_path / str(steps))
        member.receive(NEW, CrashingFiles())
        try:
            snapshot_files.discard_received(str(member.snap), NEW, CrashingFiles(steps))
            break
        except Crashed:
            steps += 1
        catch_up(member.db, NEW)
        member.recorded = NEW
        assert member.start(apply_first=True) == NEW
        assert member.start(apply_first=False) == NEW
    assert steps == 5
    assert list(member.snap.iterdir()) == []


def catch_up(db: Path, index: int) -> None:
    """The member's own database has got as far."""
    for file in db.iterdir():
        file.write_text(str(index))


def test_only_newest_accepted_snapshot_is_installed(tmp_path: Path) -> None:
    steps = 0
    while True:
        member = Member(tmp_path / str(steps))
        for index in (NEW, NEWER):
            member.write(Path(snapshot_path(str(member.snap), index, COMMITTED)), index)
        member.recorded = NEWER
        try:
            install_snapshot(str(member.db), str(member.snap), CrashingFiles(steps))
            break
        except Crashed:
            steps += 1
        assert member.start(apply_first=True) == NEWER
        assert list(member.snap.iterdir()) == []
    assert member.read(member.db) == NEWER


def test_duplicate_of_accepted_snapshot_is_cleaned_up(tmp_path: Path) -> None:
    member = Member(tmp_path)
    for suffix in (RECEIVED, COMMITTED):
        member.write(Path(snapshot_path(str(member.snap), NEW, suffix)), NEW)
    member.recorded = NEW
    assert member.start(apply_first=False) == NEW
    assert list(member.snap.iterdir()) == []


def test_unrelated_files_in_snap_directory_are_preserved(tmp_path: Path) -> None:
    member = Member(tmp_path)
    unrelated = ["0000000000000064.DB", "64.db", "0000000000000064.db.bak", "x0000000000000064.receiving", "README"]
    for name in unrelated:
        (member.snap / name).mkdir()
    assert member.start(apply_first=False) == OLD
    assert sorted(path.name for path in member.snap.iterdir()) == sorted(unrelated)


def test_outgoing_checkpoints_of_previous_run_are_removed(tmp_path: Path) -> None:
    member = Member(tmp_path)
    for name in ("outgoing-1", "outgoing-2.tmp"):
        member.write(member.snap / name, OLD)
    (member.snap / "other").mkdir()
    remove_outgoing(str(member.snap), Files())
    assert [path.name for path in member.snap.iterdir()] == ["other"]


def test_missing_snap_directory_is_tolerated(tmp_path: Path) -> None:
    files = Files()
    missing = str(tmp_path / "snap")
    recover_snapshots(missing, 0, files)
    remove_outgoing(missing, files)
    assert pending_snapshot_index(missing, files) is None
    assert install_snapshot(str(tmp_path / "db"), missing, files) is None


@pytest.mark.parametrize("step", [mark_received, mark_committed, snapshot_files.discard_received])
def test_file_system_errors_propagate_from_snapshot_steps(
    tmp_path: Path, step: Callable[[str, int, Files], None]
) -> None:
    with pytest.raises(FileNotFoundError):
        step(str(tmp_path), NEW, Files())
