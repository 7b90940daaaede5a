"""RocksDB's own compactions under disk pressure, where one that fills the disk would block the defragmentation."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from kvorum.node.apply.host.quota import PRESSURE_BYTES, RESERVE_BYTES, WAL_SPARE_BYTES
from kvorum.node.apply.maintenance.space import FREEING_S, WAL_SHRINK_S, SpaceMonitor
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.raft.wal.segment import SEGMENT_BYTES
from loadtest.harness.launcher import wait_until


class Member:
    """A space monitor over a real database."""

    def __init__(self, database):
        self.database = database
        self._host, self._machine = Mock(), Mock()
        self._machine.default.store.database = database
        flusher = Mock(tick=Mock(return_value=None))
        self._monitor = SpaceMonitor(Mock(), Mock(), self._host, self._machine, Mock(is_serving=False), Mock(), flusher)

    def check(self, *, has_alarm, free_bytes):
        self._machine.default.alarms.active.return_value = [Mock()] * has_alarm
        self._host.free_bytes.return_value = free_bytes
        self._monitor.check()

    def flush(self, count):
        for _ in range(count):
            self.database.write_unbatched([(b"k", b"v")])
            self.database.flush()

    @property
    def l0_files(self):
        return int(self.database._db.property_value("rocksdb.num-files-at-level0"))

    def wait_for_compaction(self):
        wait_until(lambda: self.l0_files == 0, "RocksDB to compact the flushed files")


@pytest.fixture
def member(tmp_path):
    database = Database(str(tmp_path / "db"))
    yield Member(database)
    database.close()


@pytest.fixture
def under_pressure(member):
    member.check(has_alarm=True, free_bytes=PRESSURE_BYTES - 1)
    member.flush(15)
    assert member.l0_files == 15
    return member


@pytest.mark.parametrize(("has_alarm", "free_bytes"), [(False, 0), (False, PRESSURE_BYTES), (True, PRESSURE_BYTES)])
def test_fourth_flush_starts_a_compaction_without_disk_pressure(member, has_alarm, free_bytes):
    member.check(has_alarm=has_alarm, free_bytes=free_bytes)
    member.flush(4)
    member.wait_for_compaction()


def test_sixteenth_flush_starts_a_compaction_under_disk_pressure(under_pressure):
    under_pressure.flush(1)
    under_pressure.wait_for_compaction()


def test_defragmentation_is_not_deferred_under_disk_pressure(under_pressure):
    under_pressure.database.files.defragment()
    assert under_pressure.l0_files == 0


def test_first_flush_after_disarming_starts_the_deferred_compaction(under_pressure):
    under_pressure.check(has_alarm=False, free_bytes=PRESSURE_BYTES - 1)
    under_pressure.database.flush()
    under_pressure.wait_for_compaction()


def reject_compactions(database, monkeypatch, count):
    """RocksDB reports a rejected compaction only by counting a background error."""
    rocksdb = Mock(wraps=database._db)

    def property_value(name):
        return min(count, rocksdb.compact_range.call_count) if name == "rocksdb.background-errors" else 0

    monkeypatch.setattr(database.files, "rocksdb", rocksdb)
    monkeypatch.setattr(database.files, "_property", property_value)
    return rocksdb.compact_range


@pytest.mark.parametrize(("rejections", "waits", "succeeds"), [(0, 0, True), (1, 1, True), (2, 1, False)])
def test_rejected_rewrite_is_retried_once_after_the_next_space_check(member, monkeypatch, rejections, waits, succeeds):
    reject_compactions(member.database, monkeypatch, rejections)
    monkeypatch.setattr(member.database.files._closing, "wait", wait := Mock())
    with nullcontext() if succeeds else pytest.raises(Exception, match="could not rewrite its files"):
        member.database.files.rewrite_tables()
    assert wait.call_count == waits
    assert all(call.args[0] > 5 for call in wait.call_args_list)


def test_close_aborts_a_rewrite_that_awaits_its_retry(tmp_path, monkeypatch):
    database = Database(str(tmp_path / "db"))
    compact_range = reject_compactions(database, monkeypatch, 1)
    monkeypatch.setattr(database.files._closing, "wait", wait := Mock(wraps=database.files._closing.wait))
    with ThreadPoolExecutor(1) as pool:
        rewrite = pool.submit(database.files.rewrite_tables)
        wait_until(lambda: wait.called, "the rewrite to be rejected")
        database.close()
        with pytest.raises(Exception, match="Shutdown in progress"):
            rewrite.result()
    assert compact_range.call_count == 1


@pytest.mark.parametrize(("freed_bytes", "is_full"), [(0, True), (RESERVE_BYTES, False)])
def test_space_that_the_wal_gives_up_under_pressure_does_not_count_as_free(member, monkeypatch, freed_bytes, is_full):
    monitor, free_bytes = member._monitor, RESERVE_BYTES // 2
    monitor.leadership.is_serving = True
    monkeypatch.setattr(monitor, "_check_limits", Mock())
    member.check(has_alarm=True, free_bytes=free_bytes)
    assert monitor.is_disk_full and WAL_SPARE_BYTES == SEGMENT_BYTES
    member.check(has_alarm=True, free_bytes=free_bytes + SEGMENT_BYTES + freed_bytes)
    assert monitor.is_disk_full == is_full


def start_defragmentation(free_mib, wal_files, max_wals):
    host = Mock()
    host.now.return_value = 0
    host.free_bytes.return_value = free_mib << 20
    host.files_on_disk.return_value = wal_files
    machine = Mock()
    machine.default.alarms.active.return_value = []
    database = machine.default.store.database = Mock(files=Mock(table_bytes=0, unflushed_bytes=0))
    database.defers_compactions = False
    child = Mock(config=Mock(max_wals=max_wals))
    flusher = Mock(tick=Mock(return_value=None))
    monitor = SpaceMonitor(child, Mock(), host, machine, Mock(is_serving=False), Mock(), flusher)
    monitor.on_defragment(True)
    monitor.check()
    return monitor, host, database


@pytest.mark.parametrize(
    ("free_mib", "wal_files", "max_wals", "elapsed_s", "is_delayed"),
    [
        (20, ["0.tmp", "1.wal", "2.wal"], 5, 0, True),
        (20, ["0.tmp", "1.wal"], 0, 0, True),
        (20, ["1.wal", "2.wal"], 5, WAL_SHRINK_S - 1, True),
        (20, ["1.wal", "2.wal"], 5, WAL_SHRINK_S, False),
        (20, ["1.wal", "2.wal"], 0, 0, False),
        (20, ["2.wal"], 5, 0, False),
        (20, [], 5, 0, False),
        (200, ["0.tmp", "1.wal", "2.wal"], 5, 0, False),
    ],
)
def test_defragmentation_waits_only_for_space_that_it_needs_and_the_wal_can_free(
    free_mib, wal_files, max_wals, elapsed_s, is_delayed
):
    monitor, host, database = start_defragmentation(free_mib, wal_files, max_wals)
    host.now.return_value = elapsed_s
    assert (monitor.must_delay_defragment(), database.defers_compactions) == (is_delayed, free_mib == 20)
    monitor.on_defragment(False)
    monitor.check()
    assert (monitor.must_delay_defragment(), database.defers_compactions) == (False, False)


@pytest.mark.parametrize(
    ("elapsed_s", "free_mib", "is_delayed"),
    [(0, 20, True), (FREEING_S - 1, 20, True), (FREEING_S, 20, False), (1, 200, False)],
)
def test_defragmentation_waits_until_the_space_of_a_deleted_segment_is_free(elapsed_s, free_mib, is_delayed):
    monitor, host, _ = start_defragmentation(20, ["0.tmp", "1.wal"], max_wals=5)
    assert monitor.must_delay_defragment()
    host.files_on_disk.return_value = ["1.wal"]
    host.free_bytes.return_value = free_mib << 20
    host.now.return_value = elapsed_s
    assert monitor.must_delay_defragment() == is_delayed
