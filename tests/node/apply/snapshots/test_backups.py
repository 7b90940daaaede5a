"""Snapshot files for clients: their contents, sharing between requests, and cleanup after a failure."""

import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvorum.base.etcd_files import checksum
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.base.etcd_files.summary import Summary, summarize
from kvorum.node.apply.host.checkpoint_worker import CheckpointError
from kvorum.node.apply.host.snapshot_install import remove_outgoing
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.snapshots.backups import MAX_THREAD_BYTES, Backups, ExportJob, export_in_subprocess
from kvorum.node.apply.snapshots.etcd_export import write_backup
from kvorum.node.apply.snapshots.thread_export import DatabaseView, ThreadExport
from kvorum.node.links.frames import BACKUP
from kvorum.node.snapshot_files import Files
from kvorum.pb.rpc_pb2 import PutRequest
from loadtest.harness.launcher import wait_until
from tests.node.apply.entries import MachineUnderTest, normal_entry
from tests.node.apply.fakes import LogCapture
from tests.node.apply.snapshots.harness import puts, run_in_thread
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


class BlockedExport:
    """An export job that blocks until the test resumes or kills it."""

    def __init__(self, checkpoint: str, path: str) -> None:
        self._paths = (checkpoint, path)
        self.resume = threading.Event()
        self.killed = False

    def result(self) -> bytes:
        assert self.resume.wait(DEADLINE_S)
        if self.killed:
            raise CheckpointError("killed")
        return write_backup(*self._paths)

    def kill(self) -> None:
        self.killed = True
        self.resume.set()


class BackupsUnderTest:
    def __init__(self, machine: MachineUnderTest, snap: Path, write: Callable[[str, str], ExportJob]) -> None:
        snap.mkdir()
        self.snap = snap
        self.log = LogCapture()
        self.free_bytes = 1 << 40
        self.backups = Backups(
            machine.database,
            str(snap),
            self.log.logger,
            run_in_thread=run_in_thread,
            now=iter(range(1000)).__next__,
            free_bytes=lambda: self.free_bytes,
            on_duration=lambda _seconds: None,
            start_export=write,
            max_thread_bytes=-1,
        )

    def wait_for_results(self) -> list[tuple[int, int, bool, str]]:
        """(front, number, success, path or error)."""
        found: list[tuple[int, bytes]] = []

        def polled() -> bool:
            found.extend(self.backups.poll())
            return bool(found)

        wait_until(polled, "the file", DEADLINE_S)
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


def test_snapshot_file_has_current_store_revision(machine: MachineUnderTest, tmp_path: Path) -> None:
    machine.execute(normal_entry(puts(1)))
    under_test = BackupsUnderTest(machine, tmp_path / "snap", export_in_subprocess)
    under_test.backups.request(16, 1)
    (front, number, is_created, path), *_ = under_test.wait_for_results()
    assert (front, number, is_created) == (16, 1, True)
    assert read(path).revision == machine.store.revision
    assert names(under_test.snap) == [Path(path).name]
    assert not under_test.backups.is_busy


def test_thread_and_subprocess_export_the_same_file(machine: MachineUnderTest, tmp_path: Path) -> None:
    machine.execute(normal_entry(puts(1)))
    under_test = BackupsUnderTest(machine, tmp_path / "snap", export_in_subprocess)
    files = []
    for number, max_thread_bytes in enumerate((MAX_THREAD_BYTES, -1)):
        under_test.backups.max_thread_bytes = max_thread_bytes
        under_test.backups.request(16, number)
        ((*_, path),) = under_test.wait_for_results()
        files.append(Path(path).read_bytes())
        assert bool(machine.database.files.table_bytes) == (max_thread_bytes < 0), "only a checkpoint flushes"
    assert files[0] == files[1]
    assert sorted(names(under_test.snap)) == ["backup-16-0", "backup-16-1"]


def test_subprocess_takes_over_an_export_that_meets_many_deleted_rows(machine, tmp_path, monkeypatch) -> None:
    machine.execute(normal_entry(puts(1)))
    under_test = BackupsUnderTest(machine, tmp_path / "snap", export_in_subprocess)
    under_test.backups.max_thread_bytes = MAX_THREAD_BYTES
    machine.database.write_unbatched((b"k" + bytes(9) + b"%d" % number, None) for number in range(200))
    files = []
    for number, max_skipped in enumerate((1000, 100)):
        monkeypatch.setattr("kvorum.node.apply.snapshots.thread_export.MAX_SKIPPED", max_skipped)
        under_test.backups.request(16, number)
        ((*_, path),) = under_test.wait_for_results()
        files.append(Path(path).read_bytes())
        assert bool(machine.database.files.table_bytes) == (max_skipped == 100), "only a checkpoint flushes"
    assert files[0] == files[1]


def test_view_ignores_later_writes_and_interleaves_its_reads(machine: MachineUnderTest) -> None:
    database = machine.database
    rows = [(b"x%d" % number, b"%d" % number) for number in range(5)]
    database.write_unbatched(rows)
    view, position = DatabaseView.of(database), database.position
    database.write_unbatched([(b"x1", None), (b"x2", b"changed"), (b"x9", b"new")])
    machine.execute(normal_entry(puts(1)))
    database.flush()
    assert list(zip(view.scan_table(b"x"), view.scan_table(b"x"), strict=True)) == [(row, row) for row in rows]
    assert [view.get(row) for row in (b"x", b"x1", b"x9")] == [None, b"1", None]
    assert view.position == position != database.position


def test_shutdown_stops_thread_export_and_removes_its_file(machine: MachineUnderTest, tmp_path: Path) -> None:
    under_test = BackupsUnderTest(machine, tmp_path / "snap", export_in_subprocess)

    def start_during_shutdown(database: Database, path: str, keyspace_id: int) -> ExportJob:
        job = ThreadExport(database, path, keyspace_id)
        job.kill()
        return job

    under_test.backups.max_thread_bytes = MAX_THREAD_BYTES
    under_test.backups.start_thread_export = start_during_shutdown
    under_test.backups.request(16, 1)
    ((*_, is_created, reason),) = under_test.wait_for_results()
    assert (is_created, reason) == (False, "cannot create a snapshot: the member is stopping")
    assert names(under_test.snap) == []


def test_snapshot_requests_during_export_share_the_next_file(machine: MachineUnderTest, tmp_path: Path) -> None:
    jobs: list[BlockedExport] = []

    def write(checkpoint: str, path: str) -> ExportJob:
        jobs.append(BlockedExport(checkpoint, path))
        return jobs[-1]

    machine.execute(normal_entry(puts(1)))
    under_test = BackupsUnderTest(machine, tmp_path / "snap", write)
    before = machine.store.revision
    under_test.backups.request(16, 1)
    assert under_test.backups.poll() == []
    wait_until(lambda: len(jobs) == 1, "the first to begin")
    machine.execute(normal_entry(puts(2)))
    under_test.backups.request(16, 2)
    under_test.backups.request(17, 1)
    jobs[0].resume.set()
    ((_, _, _, first),) = under_test.wait_for_results()
    assert read(first).revision == before
    wait_until(lambda: len(jobs) == 2, "the second to begin")
    jobs[1].resume.set()
    second = under_test.wait_for_results()
    assert [response[:3] for response in second] == [(16, 2, True), (17, 1, True)]
    assert {read(path).revision for *_, path in second} == {machine.store.revision}
    assert len({Path(path).stat().st_ino for *_, path in second}) == 1


def test_snapshot_is_rejected_if_disk_is_nearly_full(machine: MachineUnderTest, tmp_path: Path) -> None:
    under_test = BackupsUnderTest(machine, tmp_path / "snap", export_in_subprocess)
    under_test.free_bytes = 1 << 20
    under_test.backups.request(16, 1)
    ((*_, is_created, reason),) = under_test.wait_for_results()
    assert not is_created
    assert reason.startswith("cannot create a snapshot: the disk has 1048576 bytes left")
    assert names(under_test.snap) == []


def test_snapshot_is_rejected_while_writes_are_uncommitted(machine: MachineUnderTest, tmp_path: Path) -> None:
    """The disk was full, and what was executed meanwhile is not written yet."""
    machine.store.put(PutRequest(key=b"k").SerializeToString())
    under_test = BackupsUnderTest(machine, tmp_path / "snap", export_in_subprocess)
    under_test.backups.request(16, 1)
    ((*_, is_created, reason),) = under_test.wait_for_results()
    assert (is_created, reason) == (False, "cannot create a snapshot: no disk space to commit the latest writes")
    machine.commit()
    under_test.backups.request(16, 2)
    ((*_, is_created, path),) = under_test.wait_for_results()
    assert is_created and read(path).revision == machine.store.revision


def test_shutdown_kills_running_export_and_removes_its_files(machine: MachineUnderTest, tmp_path: Path) -> None:
    jobs: list[BlockedExport] = []

    def write(checkpoint: str, path: str) -> ExportJob:
        jobs.append(BlockedExport(checkpoint, path))
        return jobs[-1]

    under_test = BackupsUnderTest(machine, tmp_path / "snap", write)
    under_test.backups.request(16, 1)
    assert under_test.backups.poll() == []
    wait_until(lambda: len(jobs) == 1, "it to begin")
    under_test.backups.close()
    assert jobs[0].killed
    assert names(under_test.snap) == []


def test_startup_removes_leftover_backup_files(tmp_path: Path) -> None:
    (tmp_path / "backup-16-3").write_bytes(b"half")
    (tmp_path / "outgoing-backup-3").mkdir()
    remove_outgoing(str(tmp_path), Files())
    assert names(tmp_path) == []
