"""Files for clients that ask for a snapshot: what they hold, who shares one, and what is left when it fails."""

import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvorum.node.apply.host.checkpoint_worker import CheckpointError
from kvorum.node.apply.host.snapshot_install import remove_outgoing
from kvorum.node.apply.snapshots.backups import Backups, ExportJob, export_in_subprocess
from kvorum.node.apply.snapshots.etcd_export import write_backup
from kvorum.node.backup import checksum
from kvorum.node.backup.reader import BackupDatabase
from kvorum.node.backup.summary import Summary, summarize
from kvorum.node.links.frames import BACKUP
from kvorum.node.snapshot_files import Files
from kvorum.pb.rpc_pb2 import PutRequest
from loadtest.harness.launcher import wait_until
from tests.node.apply.entries import MachineUnderTest, normal
from tests.node.apply.shell import Lines
from tests.node.apply.snapshots.test_checkpoint import aside, puts


class Held:
    """A file whose writing waits until the test lets it go on, or it is killed."""

    def __init__(self, checkpoint: str, path: str) -> None:
        self._paths = (checkpoint, path)
        self.go_on = threading.Event()
        self.killed = False

    def result(self) -> bytes:
        assert self.go_on.wait(20)
        if self.killed:
            raise CheckpointError("killed")
        return write_backup(*self._paths)

    def kill(self) -> None:
        self.killed = True
        self.go_on.set()


class BackupsUnderTest:
    def __init__(self, machine: MachineUnderTest, snap: Path, write: Callable[[str, str], ExportJob]) -> None:
        snap.mkdir()
        self.snap = snap
        self.log = Lines()
        self.free_bytes = 1 << 40
        self.backups = Backups(
            machine.database,
            str(snap),
            self.log.logger,
            run_in_thread=aside,
            now=iter(range(1000)).__next__,
            free_bytes=lambda: self.free_bytes,
            on_duration=lambda _seconds: None,
            start_export=write,
        )

    def answers(self) -> list[tuple[int, int, bool, str]]:
        """(front, number, whether it was made, path or reason)."""
        found: list[tuple[int, bytes]] = []

        def polled() -> bool:
            found.extend(self.backups.poll())
            return bool(found)

        wait_until(polled, "the file", 20.0)
        return [(front, *BACKUP.unpack_from(data), data[BACKUP.size :].decode()) for front, data in found]


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[MachineUnderTest]:
    opened = MachineUnderTest(tmp_path / "db")
    yield opened
    opened.close()


def names(directory: Path) -> list[str]:
    return [path.name for path in directory.iterdir()]


def read(path: str) -> Summary:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        checksum.verify_checksum(descriptor)
        return summarize(BackupDatabase(descriptor))
    finally:
        os.close(descriptor)


def test_the_file_holds_the_store(machine: MachineUnderTest, tmp_path: Path) -> None:
    machine.execute(normal(puts(1)))
    under_test = BackupsUnderTest(machine, tmp_path / "snap", export_in_subprocess)
    under_test.backups.request(16, 1)
    (front, number, is_made, path), *_ = under_test.answers()
    assert (front, number, is_made) == (16, 1, True)
    assert read(path).revision == machine.store.revision
    assert names(under_test.snap) == [Path(path).name]
    assert not under_test.backups.is_busy


def test_those_who_ask_meanwhile_share_the_next_one(machine: MachineUnderTest, tmp_path: Path) -> None:
    held: list[Held] = []

    def write(checkpoint: str, path: str) -> ExportJob:
        held.append(Held(checkpoint, path))
        return held[-1]

    machine.execute(normal(puts(1)))
    under_test = BackupsUnderTest(machine, tmp_path / "snap", write)
    before = machine.store.revision
    under_test.backups.request(16, 1)
    assert under_test.backups.poll() == []
    wait_until(lambda: len(held) == 1, "the first to begin")
    machine.execute(normal(puts(2)))
    under_test.backups.request(16, 2)
    under_test.backups.request(17, 1)
    held[0].go_on.set()
    ((_, _, _, first),) = under_test.answers()
    assert read(first).revision == before
    wait_until(lambda: len(held) == 2, "the second to begin")
    held[1].go_on.set()
    second = under_test.answers()
    assert [answer[:3] for answer in second] == [(16, 2, True), (17, 1, True)]
    assert {read(path).revision for *_, path in second} == {machine.store.revision}
    assert len({Path(path).stat().st_ino for *_, path in second}) == 1


def test_a_disk_without_room_is_left_alone(machine: MachineUnderTest, tmp_path: Path) -> None:
    under_test = BackupsUnderTest(machine, tmp_path / "snap", export_in_subprocess)
    under_test.free_bytes = 1 << 20
    under_test.backups.request(16, 1)
    ((*_, is_made, reason),) = under_test.answers()
    assert not is_made
    assert reason.startswith("cannot create a snapshot: the disk has 1048576 bytes left")
    assert names(under_test.snap) == []


def test_no_snapshot_lacks_what_clients_have_read(machine: MachineUnderTest, tmp_path: Path) -> None:
    """The disk was full, and what was executed meanwhile is not written yet."""
    machine.store.put(PutRequest(key=b"k").SerializeToString())
    under_test = BackupsUnderTest(machine, tmp_path / "snap", export_in_subprocess)
    under_test.backups.request(16, 1)
    ((*_, is_made, reason),) = under_test.answers()
    assert (is_made, reason) == (False, "cannot create a snapshot: no disk space to commit the latest writes")
    machine.commit()
    under_test.backups.request(16, 2)
    ((*_, is_made, path),) = under_test.answers()
    assert is_made and read(path).revision == machine.store.revision


def test_a_member_that_stops_waits_for_no_file(machine: MachineUnderTest, tmp_path: Path) -> None:
    held: list[Held] = []

    def write(checkpoint: str, path: str) -> ExportJob:
        held.append(Held(checkpoint, path))
        return held[-1]

    under_test = BackupsUnderTest(machine, tmp_path / "snap", write)
    under_test.backups.request(16, 1)
    assert under_test.backups.poll() == []
    wait_until(lambda: len(held) == 1, "it to begin")
    under_test.backups.close()
    assert held[0].killed
    assert names(under_test.snap) == []


def test_a_start_removes_what_a_crash_has_left(tmp_path: Path) -> None:
    (tmp_path / "backup-16-3").write_bytes(b"half")
    (tmp_path / "outgoing-backup-3").mkdir()
    remove_outgoing(str(tmp_path), Files())
    assert names(tmp_path) == []
