"""Which database apply opens: the existing one, or the snapshot that raft accepted."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum.node.apply.host.host import CannotOpen, ProcessHost
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.processes.child import Role
from kvorum.node.snapshot_files import COMMITTED, OUTGOING, RECEIVED, Files, snapshot_path
from tests.node.apply.entries import MachineUnderTest, batch, bootstrap_entry, normal_entry
from tests.node.apply.fakes import LogCapture, child_context
from tests.node.apply.mvcc.store import IDENTITY


class HostUnderTest:
    """A `ProcessHost` on a data directory."""

    def __init__(self, directory: Path) -> None:
        self.child = child_context(directory, Role.APPLY)
        self.log = LogCapture()
        self.db = Path(self.child.config.db_path)
        self.snap = Path(self.child.config.snap_path)
        self.snap.mkdir()
        self.host = ProcessHost(str(self.db), str(self.snap), self.child.lifeline, self.log.logger)

    def create_database(self, path: Path, entries: int) -> None:
        """Creates a database with `entries` entries applied."""
        machine = MachineUnderTest(path)
        machine.execute(bootstrap_entry(), *[normal_entry(batch()) for _ in range(entries - 1)])
        machine.close()

    def open_and_get_index(self) -> int:
        store = self.host.open_store(Lessor(), IDENTITY)
        index = store.cursor.index
        store.close()
        return index

    def close(self) -> None:
        self.host.close()
        self.child.lifeline.close()


@pytest.fixture
def host(tmp_path: Path) -> Iterator[HostUnderTest]:
    opened = HostUnderTest(tmp_path)
    yield opened
    opened.close()


def test_existing_database_is_opened_if_no_snapshot_was_accepted(host: HostUnderTest) -> None:
    host.create_database(host.db, 3)
    host.create_database(Path(snapshot_path(str(host.snap), 9, RECEIVED)), 9)
    (host.snap / f"{OUTGOING}1").mkdir()
    assert host.open_and_get_index() == 3
    assert [path.name for path in host.snap.iterdir()] == ["0000000000000009.received"]


def test_accepted_snapshot_replaces_database(host: HostUnderTest) -> None:
    host.create_database(host.db, 3)
    host.create_database(Path(snapshot_path(str(host.snap), 9, COMMITTED)), 9)
    assert host.open_and_get_index() == 9
    assert host.log.has("installed a snapshot from the leader")
    assert list(host.snap.iterdir()) == []
    assert host.open_and_get_index() == 9


def test_joining_member_without_database_installs_snapshot(host: HostUnderTest) -> None:
    host.create_database(Path(snapshot_path(str(host.snap), 9, COMMITTED)), 9)
    assert host.open_and_get_index() == 9


def test_snapshot_with_wrong_index_fails_startup(host: HostUnderTest) -> None:
    host.create_database(Path(snapshot_path(str(host.snap), 9, COMMITTED)), 8)
    with pytest.raises(CannotOpen, match="the snapshot for index 9 is at index 8"):
        host.open_and_get_index()


def test_rename_error_during_install_fails_startup_with_cause(
    host: HostUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.create_database(Path(snapshot_path(str(host.snap), 9, COMMITTED)), 9)

    def failing_rename(_files: Files, old: str, new: str) -> None:
        raise PermissionError(f"rename {old} {new}")

    monkeypatch.setattr(Files, "rename", failing_rename)
    with pytest.raises(CannotOpen, match="cannot install a snapshot: rename"):
        host.open_and_get_index()
