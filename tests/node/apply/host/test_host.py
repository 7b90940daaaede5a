"""The surroundings of a real apply process."""

import os
from pathlib import Path

import pytest

from kvorum.node.apply.host.host import ProcessHost
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.mvcc.message import HeaderFields
from kvorum.node.processes.child import Role
from tests.node.apply.shell import Lines, child_context


def test_the_name_of_a_new_database_is_on_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The log lets go of what the database has: a loss of power must not take the directory."""
    child = child_context(tmp_path, Role.APPLY)
    database = Path(child.config.db_path)
    synced: list[tuple[Path, bool]] = []
    fsync = os.fsync

    def watch(fd: int) -> None:
        synced.append((Path(f"/proc/self/fd/{fd}").readlink(), database.exists()))
        fsync(fd)

    monkeypatch.setattr(os, "fsync", watch)
    host = ProcessHost(child.config.db_path, child.config.snap_path, child.lifeline, Lines().logger)
    host.open_store(Lessor(), HeaderFields(1, 2, 0)).close()
    host.close()
    child.lifeline.close()
    assert (database.parent, True) in synced
