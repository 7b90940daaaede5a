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
from tests.node.apply.fakes import LogCapture, child_context


@pytest.fixture
def child(tmp_path: Path) -> Iterator[ChildContext]:
    child = child_context(tmp_path / "data", Role.RAFT, f"--wal-dir={tmp_path}/logs/of/m1")
    yield child
    child.lifeline.close()


def test_new_wal_and_data_directories_are_fsynced(
    tmp_path: Path, child: ChildContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[Path] = []
    fsync = os.fsync

    def recording_fsync(fd: int) -> None:
        synced.append(Path(f"/proc/self/fd/{fd}").readlink())
        fsync(fd)

    monkeypatch.setattr(os, "fsync", recording_fsync)
    open_log(child, LogCapture().logger).close()
    names = ("logs/of/m1", "logs/of", "logs", "", "data/member", "data")
    assert set(synced) >= {tmp_path / name for name in names}


def test_directory_fsync_stops_at_file_system_boundary(monkeypatch: pytest.MonkeyPatch) -> None:
    """The file system that holds a mounted volume may be unable to sync, for example a read-only image."""
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", synced.append)
    sync_directory_tree(Path("/proc"))
    assert len(synced) == 1


class FullDisk:
    """The next `writes` writes fail with ENOSPC."""

    def __init__(self, patch: pytest.MonkeyPatch, writes: int) -> None:
        self.failures_left = writes
        write = DiskFile.write

        def failing_write(file: DiskFile, offset: int, parts: Sequence[bytes]) -> None:
            if self.failures_left:
                self.failures_left -= 1
                raise OSError(errno.ENOSPC, "No space left on device")
            write(file, offset, parts)

        patch.setattr(DiskFile, "write", failing_write)
        patch.setattr(start, "RETRY_S", 0.001)


def test_wal_open_retries_until_disk_has_space(child: ChildContext, monkeypatch: pytest.MonkeyPatch) -> None:
    """A copy-on-write file system needs free space even to overwrite."""
    open_log(child, LogCapture().logger).close()
    lines = LogCapture()
    FullDisk(monkeypatch, 2)
    open_log(child, lines.logger).close()
    assert sum("cannot open the WAL, trying again" in line for line in lines.lines) == 2


def test_stop_request_interrupts_wait_for_wal_disk_space(child: ChildContext, monkeypatch: pytest.MonkeyPatch) -> None:
    open_log(child, LogCapture().logger).close()
    disk = FullDisk(monkeypatch, 1000)
    monkeypatch.setattr(child.lifeline, "stop_requested", lambda: disk.failures_left < 998)
    with pytest.raises(Stopped):
        open_log(child, LogCapture().logger)
    assert disk.failures_left == 997
