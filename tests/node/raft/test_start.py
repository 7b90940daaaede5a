"""How a member's log is opened on a real disk."""

import errno
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from kvorum.node.processes.child import ChildContext, Role
from kvorum.node.raft import start
from kvorum.node.raft.start import Stopped, open_log
from kvorum.node.raft.wal.disk import DiskFile, sync_directory_tree
from tests.node.apply.shell import Lines, child_context


@pytest.fixture
def child(tmp_path: Path) -> Iterator[ChildContext]:
    child = child_context(tmp_path / "data", Role.RAFT, f"--wal-dir={tmp_path}/logs/of/m1")
    yield child
    child.lifeline.close()


def test_a_new_log_s_directories_and_those_of_the_data_are_on_disk(
    tmp_path: Path, child: ChildContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[Path] = []
    fsync = os.fsync

    def watch(fd: int) -> None:
        synced.append(Path(f"/proc/self/fd/{fd}").readlink())
        fsync(fd)

    monkeypatch.setattr(os, "fsync", watch)
    open_log(child, Lines().logger).close()
    names = ("logs/of/m1", "logs/of", "logs", "", "data/member", "data")
    assert set(synced) >= {tmp_path / name for name in names}


def test_directories_of_other_file_systems_are_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """What holds a mounted volume may be unable to sync: a read-only image, say."""
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", synced.append)
    sync_directory_tree(Path("/proc"))
    assert len(synced) == 1


class FullDisk:
    """`writes` fail for want of room, then there is some."""

    def __init__(self, patch: pytest.MonkeyPatch, writes: int) -> None:
        self.left = writes
        write = DiskFile.write

        def refuse(file: DiskFile, offset: int, parts: Sequence[bytes]) -> None:
            if self.left:
                self.left -= 1
                raise OSError(errno.ENOSPC, "No space left on device")
            write(file, offset, parts)

        patch.setattr(DiskFile, "write", refuse)
        patch.setattr(start, "RETRY_S", 0.001)


def test_a_log_that_finds_no_room_when_it_is_opened_waits_for_it(
    child: ChildContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A file system that copies on write needs room even for what is there."""
    open_log(child, Lines().logger).close()
    lines = Lines()
    FullDisk(monkeypatch, 2)
    open_log(child, lines.logger).close()
    assert sum("cannot open the WAL, trying again" in line for line in lines.lines) == 2


def test_a_member_that_waits_for_room_for_its_log_can_be_stopped(
    child: ChildContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_log(child, Lines().logger).close()
    disk = FullDisk(monkeypatch, 1000)
    monkeypatch.setattr(child.lifeline, "stop_requested", lambda: disk.left < 998)
    with pytest.raises(Stopped):
        open_log(child, Lines().logger)
    assert disk.left == 997
