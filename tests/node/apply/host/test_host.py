"""`ProcessHost`: the I/O environment of a real apply process."""

import os
from pathlib import Path

import pytest

from kvorum.node.apply.host.host import ProcessHost
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.mvcc.message import HeaderFields
from kvorum.node.processes.child import Role
from tests.node.apply.fakes import LogCapture, child_context


def test_new_database_directory_entry_is_fsynced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The WAL drops entries that the database holds, so a power loss must not lose the directory."""
    child = child_context(tmp_path, Role.APPLY)
    database = Path(child.config.db_path)
    synced: list[tuple[Path, bool]] = []
    fsync = os.fsync

    def recording_fsync(fd: int) -> None:
        synced.append((Path(f"/proc/self/fd/{fd}").readlink(), database.exists()))
        fsync(fd)

    monkeypatch.setattr(os, "fsync", recording_fsync)
    host = ProcessHost(child.config.db_path, child.config.snap_path, child.lifeline, LogCapture().logger)
    host.open_store(Lessor(), HeaderFields(1, 2, 0)).close()
    host.close()
    child.lifeline.close()
    assert (database.parent, True) in synced
