"""The open WAL: appended data survives a reopen, across segment creation and release."""

import errno
import gc
import os
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.node.raft.core.messages import Entry, HardState
from kvorum.node.raft.wal.disk import DiskDirectory, DiskFile
from kvorum.node.raft.wal.errors import Compacted, LogDamaged, LogError, LogFull, LogLocked
from kvorum.node.raft.wal.log import TornTail, WriteAheadLog, contains_wal
from kvorum.node.raft.wal.record import SnapshotRecord, record_size
from kvorum.node.raft.wal.replay import NO_HARD_STATE, NO_SNAPSHOT
from tests.node.raft.simulated_disk import SimulatedDirectory, SimulatedDisk
from tests.node.raft.wal_logs import METADATA, SMALL, all_entries, content, create, entry, reopen, segment_names
from tests.seeds import rounds

pytestmark = pytest.mark.rounds


class TestOnTheRealDisk:
    def test_segment_is_not_preallocated_if_free_space_is_insufficient(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def nearly_full(fd: int) -> os.statvfs_result:
            return os.statvfs_result((4096, 4096, 1000, 10, 9, 0, 0, 0, 0, 255))

        monkeypatch.setattr(os, "fstatvfs", nearly_full)
        WriteAheadLog.create(DiskDirectory(tmp_path / "fits"), METADATA, segment_bytes=9 * 4096).close()
        with closing(DiskDirectory(tmp_path / "large")) as directory, pytest.raises(LogFull):
            monkeypatch.setattr(os, "posix_fallocate", lambda *_: pytest.fail("took what there was"))
            WriteAheadLog.create(directory, METADATA, segment_bytes=9 * 4096 + 1)
        assert list((tmp_path / "large").iterdir()) == []

    def test_segment_files_have_expected_names_size_and_permissions(self, tmp_path: Path) -> None:
        """SL11, SL12."""
        path = tmp_path / "member" / "wal"
        with WriteAheadLog.create(DiskDirectory(path), METADATA) as log:
            log.prepare_segment()
            assert sorted(path.iterdir()) == [
                path / "0.tmp",
                path / "0000000000000000-0000000000000001.wal",
                path / "newest-0000000000000000-0000000000000001-64000000",
            ]
            for file in path.glob("0*"):
                assert file.stat().st_size == 64_000_000
                assert file.stat().st_blocks * 512 >= 64_000_000  # preallocated, not only long
                assert file.stat().st_mode & 0o777 == 0o600
        assert path.stat().st_mode & 0o777 == 0o700

    def test_entries_and_hard_state_survive_reopen(self, tmp_path: Path) -> None:
        entries = [entry(index, size=5000) for index in range(1, 101)]
        with WriteAheadLog.create(DiskDirectory(tmp_path), METADATA, segment_bytes=110_000) as log:
            for begin in range(0, 100, 10):
                log.append(entries[begin : begin + 10], HardState(1, 7, begin))
                log.sync()
                log.prepare_segment()
            assert log.segment_count == 5
        directory = DiskDirectory(tmp_path)
        assert contains_wal(directory)
        with WriteAheadLog.open(directory, segment_bytes=110_000, cache_bytes=0) as log:
            assert (log.metadata, log.hard_state, log.snapshot) == (METADATA, HardState(1, 7, 90), NO_SNAPSHOT)
            assert (log.first_index, log.last_index, log.torn_tail, log.ignored_files) == (1, 100, None, ())
            assert all_entries(log) == entries

    @pytest.mark.slow
    @pytest.mark.parametrize("reported_end", [None, 0, 4096], ids=["real", "all a hole", "data in a hole"])
    def test_open_skips_the_unwritten_end_but_no_entry(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reported_end: int | None
    ) -> None:
        entries = [(1, index, 0, bytes(1 << 20)) for index in range(1, 4)]
        with WriteAheadLog.create(DiskDirectory(tmp_path), METADATA) as log:
            log.append(entries)
        if reported_end is not None:
            monkeypatch.setattr(DiskFile, "data_end", lambda _file: reported_end)
        with WriteAheadLog.open(DiskDirectory(tmp_path), cache_bytes=0) as log:
            assert (all_entries(log), log.torn_tail) == (entries, None)

    @pytest.mark.slow
    def test_write_beyond_a_hole_is_a_torn_tail(self, tmp_path: Path) -> None:
        with WriteAheadLog.create(DiskDirectory(tmp_path), METADATA) as log:
            log.append([entry(1)])
        (segment,) = tmp_path.glob("*.wal")
        with segment.open("r+b") as file:
            file.seek(30_000_000)
            file.write(b"x")
        with WriteAheadLog.open(DiskDirectory(tmp_path)) as log:
            assert log.last_index == 1 and log.torn_tail is not None

    def test_append_with_more_buffers_than_iov_max_is_written_completely(self, tmp_path: Path) -> None:
        entries = [entry(index, size=9) for index in range(1, 1001)]
        with WriteAheadLog.create(DiskDirectory(tmp_path), METADATA, segment_bytes=1 << 20) as log:
            written = log.append(entries)
            assert written == 1000 * record_size(24 + 9)
        with WriteAheadLog.open(DiskDirectory(tmp_path), segment_bytes=1 << 20, cache_bytes=0) as log:
            assert all_entries(log) == entries

    def test_short_write_is_continued(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        pwritev = os.pwritev

        def half(fd: int, parts: list[bytes], offset: int) -> int:
            data = b"".join(parts)
            return pwritev(fd, [data[: len(data) // 2]], offset)

        with WriteAheadLog.create(DiskDirectory(tmp_path), METADATA, segment_bytes=SMALL) as log:
            monkeypatch.setattr(os, "pwritev", half)
            log.append([entry(1), entry(2)])
        with WriteAheadLog.open(DiskDirectory(tmp_path), segment_bytes=SMALL) as log:
            assert all_entries(log) == [entry(1), entry(2)]

    def test_wal_directory_is_locked_while_open(self, tmp_path: Path) -> None:
        """SL15: a second open fails, and can be retried until the lock is free."""
        log = WriteAheadLog.create(DiskDirectory(tmp_path), METADATA, segment_bytes=SMALL)
        with log, pytest.raises(LogLocked, match="is locked by another process"):
            DiskDirectory(tmp_path)
        DiskDirectory(tmp_path).close()

    def test_torn_tail_is_truncated_on_open(self, tmp_path: Path) -> None:
        with WriteAheadLog.create(DiskDirectory(tmp_path), METADATA, segment_bytes=SMALL) as log:
            log.append([entry(1)])
            end = log.append([entry(2, size=1000)])
        file = tmp_path / "0000000000000000-0000000000000001.wal"
        used = len(file.read_bytes().rstrip(b"\0"))
        with file.open("r+b") as handle:
            handle.seek(1024)
            handle.write(bytes(512))
        with WriteAheadLog.open(DiskDirectory(tmp_path), segment_bytes=SMALL) as log:
            assert log.torn_tail == TornTail(file.name, used - end)
            assert log.last_index == 1
            log.append([entry(2, term=2)])
        assert file.stat().st_size == SMALL
        with WriteAheadLog.open(DiskDirectory(tmp_path), segment_bytes=SMALL) as log:
            assert log.torn_tail is None
            assert all_entries(log) == [entry(1), entry(2, term=2)]

    def test_non_segment_files_are_reported_and_preserved(self, tmp_path: Path) -> None:
        WriteAheadLog.create(DiskDirectory(tmp_path), METADATA, segment_bytes=SMALL).close()
        (tmp_path / "notes.wal").write_text("mine")
        with WriteAheadLog.open(DiskDirectory(tmp_path), segment_bytes=SMALL) as log:
            assert log.ignored_files == ("notes.wal",)
        assert (tmp_path / "notes.wal").exists()


class TestCreate:
    def test_new_log_is_empty(self, disk: SimulatedDisk) -> None:
        assert not contains_wal(SimulatedDirectory(disk))
        with create(disk) as log:
            assert (log.first_index, log.last_index, log.last_term) == (1, 0, 0)
            assert (log.hard_state, log.snapshot) == (NO_HARD_STATE, NO_SNAPSHOT)
            assert log.term_of(0) == 0
            assert log.term_of(1) is None

    def test_wal_can_be_created_at_snapshot(self, disk: SimulatedDisk) -> None:
        snapshot = SnapshotRecord(100, 3, b"voters")
        WriteAheadLog.create(SimulatedDirectory(disk), METADATA, snapshot=snapshot, segment_bytes=SMALL).close()
        assert "0000000000000000-0000000000000065.wal" in disk.entries
        with reopen(disk) as log:
            assert (log.first_index, log.last_index, log.last_term) == (101, 100, 3)
            assert log.snapshot == snapshot

    def test_create_fails_if_wal_exists(self, disk: SimulatedDisk) -> None:
        create(disk).close()
        with pytest.raises(LogError, match="already contains a WAL"):
            create(disk)

    def test_open_fails_if_no_wal_exists(self, disk: SimulatedDisk) -> None:
        with pytest.raises(LogError, match="contains no WAL"):
            reopen(disk)


class TestEntries:
    def test_conflicting_entry_replaces_log_suffix(self, disk: SimulatedDisk) -> None:
        with create(disk) as log:
            log.append([entry(index) for index in range(1, 6)])
            log.append([entry(3, term=2)])
            assert (log.last_index, log.last_term) == (3, 2)
            assert all_entries(log) == [entry(1), entry(2), entry(3, term=2)]
        with reopen(disk) as log:
            assert all_entries(log) == [entry(1), entry(2), entry(3, term=2)]
            assert [log.term_of(index) for index in range(5)] == [0, 1, 1, 2, None]

    def test_conflicting_entry_replaces_log_suffix_across_segments(self, disk: SimulatedDisk) -> None:
        with create(disk, cache_bytes=0) as log:
            for index in range(1, 101):
                log.append([entry(index)])
            assert log.segment_count == 4
            log.append([entry(10, term=2), entry(11, term=2)])
            for index in range(12, 60):
                log.append([entry(index, term=2)])
            expected = [entry(index) for index in range(1, 10)] + [entry(index, term=2) for index in range(10, 60)]
            assert all_entries(log) == expected
        with reopen(disk, cache_bytes=0) as log:
            assert all_entries(log) == expected

    def test_append_with_index_gap_raises(self, disk: SimulatedDisk) -> None:
        with create(disk) as log, pytest.raises(AssertionError):
            log.append([entry(2)])

    def test_read_is_size_bounded_but_returns_at_least_one_entry(self, disk: SimulatedDisk) -> None:
        record_bytes = record_size(24 + 100)
        for cache_bytes in (0, 1000, 1 << 20):
            with create(disk, cache_bytes=cache_bytes) as log:
                for index in range(1, 11):
                    log.append([entry(index)])
                for low in (1, 6, 9):
                    assert log.read(low, 11, 0) == [entry(low)]
                    assert log.read(low, 11, 2 * record_bytes - 1) == [entry(low)]
                    assert log.read(low, 11, 2 * record_bytes) == [entry(low), entry(low + 1)]
                    assert log.read(low, low + 1, 100 * record_bytes) == [entry(low)]
            disk.entries.clear()

    def test_read_from_disk_skips_overwritten_entries(self, disk: SimulatedDisk) -> None:
        with create(disk, cache_bytes=0) as log:
            log.append([entry(1), entry(2), entry(3, size=1500)])
            log.append([entry(2, term=2), entry(3, term=2)])
            expected = [entry(1), entry(2, term=2), entry(3, term=2)]
            assert all_entries(log) == expected
            assert log.read(1, 4, 3 * record_size(24 + 100))[:1] == expected[:1]

    def test_entry_cache_stays_within_size_limit(self, disk: SimulatedDisk) -> None:
        with create(disk, cache_bytes=2000, segment_bytes=1 << 20) as log:
            for index in range(1, 1001):
                log.append([entry(index)])
                assert log._cache.size_bytes <= 2000
            assert log._cache.next_index == 1001
            assert log._cache.first_index == 996
            assert all_entries(log) == [entry(index) for index in range(1, 1001)]
            log.append([entry(1001, size=3000)])
            assert log._cache.size_bytes == 0
            log.append([entry(1002)])
            assert log.read(1001, 1003, 1 << 20) == [entry(1001, size=3000), entry(1002)]

    def test_batch_larger_than_segment_gets_own_segment(self, disk: SimulatedDisk) -> None:
        with create(disk) as log:
            log.append([entry(1)])
            log.append([entry(2, size=3 * SMALL), entry(3)])
            log.append([entry(4)])
            assert log.segment_count == 3
        with reopen(disk, cache_bytes=0) as log:
            assert all_entries(log) == [entry(1), entry(2, size=3 * SMALL), entry(3), entry(4)]

    def test_corruption_after_open_is_detected_on_read(self, disk: SimulatedDisk) -> None:
        with create(disk, cache_bytes=0) as log:
            log.append([entry(1), entry(2)])
            offset = bytes(content(disk)).index(entry(2)[3])
            content(disk)[offset] ^= 1
            assert log.read(1, 2, 0) == [entry(1)]
            with pytest.raises(LogDamaged, match=r"0000-0000000000000001\.wal, offset \d+: record checksum"):
                log.read(1, 3, 1 << 20)


class TestSegments:
    def test_metadata_hard_state_and_snapshot_survive_release_of_old_segments(self, disk: SimulatedDisk) -> None:
        with create(disk) as log:
            log.append([entry(index) for index in range(1, 11)], HardState(1, 9, 10))
            log.append_snapshot(SnapshotRecord(10, 1, b"voters"))
            for index in range(11, 101):
                log.append([entry(index)])
            log.sync()
            assert log.release(10, 1) == []
            assert log.release(10, 0) == []
            log.append_snapshot(SnapshotRecord(80, 1, b"voters"))
            log.sync()
            names = log.release(80, 1)
            assert len(names) == 3
            log.remove_released()
            assert not disk.entries.keys() & set(names)
            first = log.first_index
            assert 1 < first <= 81
            assert log.term_of(first - 1) == 1
            assert log.term_of(first - 2) is None
            with pytest.raises(Compacted):
                log.read(first - 1, 101, 1)
            assert all_entries(log) == [entry(index) for index in range(first, 101)]
        with reopen(disk) as log:
            assert (log.metadata, log.hard_state) == (METADATA, HardState(1, 9, 10))
            assert log.snapshot == SnapshotRecord(80, 1, b"voters")
            assert log.first_index == first
            assert log.term_of(first - 1) == 1
            assert all_entries(log) == [entry(index) for index in range(first, 101)]

    def test_segment_release_keeps_max_wals_files(self, disk: SimulatedDisk) -> None:
        """SL16."""
        with create(disk) as log:
            for index in range(1, 201):
                log.append([entry(index)])
            log.append_snapshot(SnapshotRecord(200, 1, b""))
            log.sync()
            count = log.segment_count
            assert log.release(200, 0) == []
            assert len(log.release(200, 5)) == count - 5
            assert log.segment_count == 5
            operations: list[str] = []
            disk.before = lambda operation, name: operations.append(operation)
            log.remove_released()
            # Each for good before the next: else power loss could bring back one and not the one behind it.
            assert operations == ["remove", "sync"] * (count - 5)
            assert len(segment_names(disk)) == 5

    def test_segment_release_waits_until_its_snapshot_is_synced(self, disk: SimulatedDisk) -> None:
        with create(disk) as log:
            for index in range(1, 101):
                log.append([entry(index)])
            log.append_snapshot(SnapshotRecord(100, 1, b""))
            assert log.release(100, 1) == []
            log.sync()
            assert log.release(100, 1) != []

    def test_failed_removal_of_released_segments_can_be_retried(self, disk: SimulatedDisk) -> None:
        with create(disk) as log:
            for index in range(1, 101):
                log.append([entry(index)])
            log.append_snapshot(SnapshotRecord(100, 1, b""))
            log.sync()
            names = log.release(100, 1)

            def inject_error(operation: str, name: str) -> None:
                if operation == "remove":
                    raise OSError(errno.EIO, "Input/output error")

            disk.before = inject_error
            with pytest.raises(OSError, match="Input/output"):
                log.remove_released()
            assert disk.entries.keys() >= set(names)
            disk.before = lambda operation, name: None
            log.remove_released()
            assert not disk.entries.keys() & set(names)

    def test_entries_overwriting_released_segment_survive_reopen(self, disk: SimulatedDisk) -> None:
        """The first segment left may begin with entries below its name: what they replaced is gone with the others."""
        with create(disk) as log:
            for index in range(1, 101):
                log.append([entry(index)])
                if index == 60:
                    log.append_snapshot(SnapshotRecord(20, 1, b""))
            # The last segment holds 77 on; the leader of term 2 goes back to 70, and its log is compacted up to 90.
            for index in range(70, 100):
                log.append([entry(index, term=2)])
            log.append_snapshot(SnapshotRecord(90, 2, b""))
            log.sync()
            log.release(90, 1)
            log.remove_released()
            assert all_entries(log) == [entry(index, term=2) for index in range(70, 100)]
        with reopen(disk) as log:
            assert all_entries(log) == [entry(index, term=2) for index in range(71, 100)]
            assert [log.term_of(index) for index in (69, 70, 90)] == [None, 2, 2]

    def test_segment_cut_uses_preallocated_file_and_syncs_in_safe_order(self, disk: SimulatedDisk) -> None:
        with create(disk) as log:
            log.prepare_segment()
            log.prepare_segment()
            operations: list[tuple[str, str]] = []
            disk.before = lambda operation, name: operations.append((operation, name))
            while log.segment_count == 1:
                operations.clear()
                log.append([entry(log.last_index + 1)])
            assert ("create", "0.tmp") not in operations
            assert "0.tmp" not in disk.entries
            first, second = segment_names(disk)
            # In this order: else power loss could leave a segment whose one before, or whose own head, is not whole.
            assert [call for call in operations if call[0] in ("sync", "rename")] == [
                ("sync", first),
                ("sync", "0.tmp"),
                ("rename", "0.tmp"),
                ("sync", "."),
                ("rename", "newest-0000000000000000-0000000000000001-4096"),
                ("sync", "."),
            ]
            assert operations[-1] == ("write", second)

    def test_leftover_preallocated_segment_is_recreated_on_reopen(self, disk: SimulatedDisk) -> None:
        with create(disk) as log:
            log.prepare_segment()
        disk.entries["0.tmp"].content[:] = b"\xff" * SMALL
        with reopen(disk) as log:
            for index in range(1, 101):
                log.append([entry(index)])
        with reopen(disk) as log:
            assert log.last_index == 100


class TestSnapshots:
    def test_snapshot_matching_log_keeps_entries(self, disk: SimulatedDisk) -> None:
        with create(disk) as log:
            log.append([entry(index) for index in range(1, 11)])
            log.append_snapshot(SnapshotRecord(5, 1, b"voters"))
            assert all_entries(log) == [entry(index) for index in range(1, 11)]
        with reopen(disk) as log:
            assert log.snapshot == SnapshotRecord(5, 1, b"voters")
            assert all_entries(log) == [entry(index) for index in range(1, 11)]

    @pytest.mark.parametrize(
        "snapshot", [SnapshotRecord(50, 2, b"v"), SnapshotRecord(5, 2, b"v")], ids=["newer", "other way"]
    )
    def test_snapshot_not_matching_log_resets_wal(self, disk: SimulatedDisk, snapshot: SnapshotRecord) -> None:
        for cache_bytes in (0, 1 << 20):
            with create(disk, cache_bytes=cache_bytes) as log:
                log.append([entry(index) for index in range(1, 11)])
                log.append_snapshot(snapshot)
                assert (log.first_index, log.last_index) == (snapshot.index + 1, snapshot.index)
                assert log.term_of(snapshot.index) == 2
                assert log.term_of(snapshot.index - 1) is None
                log.append([entry(snapshot.index + 1, term=2)])
                assert all_entries(log) == [entry(snapshot.index + 1, term=2)]
            with reopen(disk, cache_bytes=cache_bytes) as log:
                assert log.snapshot == snapshot
                assert all_entries(log) == [entry(snapshot.index + 1, term=2)]
            disk.entries.clear()

    def test_oversized_snapshot_record_starts_new_segment(self, disk: SimulatedDisk) -> None:
        with create(disk) as log:
            log.append([entry(1)])
            log.append_snapshot(SnapshotRecord(1, 1, b"v" * SMALL))
            assert log.segment_count == 2
        with reopen(disk) as log:
            assert log.snapshot == SnapshotRecord(1, 1, b"v" * SMALL)

    def test_overwriting_entry_at_or_below_snapshot_raises(self, disk: SimulatedDisk) -> None:
        with create(disk) as log:
            log.append([entry(1), entry(2)])
            log.append_snapshot(SnapshotRecord(2, 1, b""))
            with pytest.raises(AssertionError):
                log.append([entry(2, term=2)])


Step = tuple[str, int, int]
steps = st.lists(
    st.one_of(
        st.tuples(st.just("append"), st.integers(1, 5), st.integers(0, 900)),
        st.tuples(st.just("go back"), st.integers(1, 12), st.integers(0, 300)),
        st.tuples(st.just("snapshot"), st.integers(0, 10), st.just(0)),
        st.tuples(st.just("install"), st.integers(1, 10), st.just(0)),
        st.tuples(st.just("release"), st.integers(0, 10), st.integers(0, 3)),
        st.tuples(st.just("reopen"), st.just(0), st.just(0)),
        st.tuples(st.just("prepare"), st.just(0), st.just(0)),
    ),
    max_size=40,
)


@pytest.mark.slow
@settings(max_examples=rounds(150), deadline=None)
@given(steps, st.sampled_from([0, 1500, 1 << 20]))
def test_random_wal_operations_match_list_model(script: list[Step], cache_bytes: int) -> None:
    disk = SimulatedDisk()
    log = create(disk, cache_bytes=cache_bytes)
    term = 1
    model: dict[int, Entry] = {}
    last, snapshot, state = 0, NO_SNAPSHOT, NO_HARD_STATE
    for step, count, size in script:
        if step in ("append", "go back"):
            first = last + 1
            if step == "go back":
                first = max(snapshot.index, last - count) + 1
                term, count = term + 1, 2
            entries = [entry(index, term, size) for index in range(first, first + count)]
            state = HardState(term, 1, snapshot.index)
            log.append(entries, state)
            last = first + count - 1
            model = {index: retained for index, retained in model.items() if index < first} | {e[1]: e for e in entries}
        elif step == "snapshot":
            index = max(snapshot.index, last - count)
            snapshot = SnapshotRecord(index, log.term_of(index) or 0, b"conf %d" % index)
            log.append_snapshot(snapshot)
            log.sync()
        elif step == "install":
            term += 1
            last += count
            snapshot = SnapshotRecord(last, term, b"conf")
            log.append_snapshot(snapshot)
            model = {}
        elif step == "release":
            log.release(max(0, snapshot.index - count), size)
            log.remove_released()
        elif step == "reopen":
            log.close()
            log = reopen(disk, cache_bytes=cache_bytes)
            assert log.torn_tail is None
        else:
            log.prepare_segment()
        assert log.last_index == last
        assert log.first_index <= snapshot.index + 1
        assert (log.snapshot, log.hard_state) == (snapshot, state)
        assert all_entries(log) == [model[index] for index in range(log.first_index, last + 1)]
        for index in range(log.first_index, last + 1):
            assert log.term_of(index) == model[index][0]
        assert log.term_of(snapshot.index) == snapshot.term
    log.close()
    assert not disk.open_files


def test_append_sync_and_read_create_no_reference_cycles(disk: SimulatedDisk) -> None:
    with create(disk, cache_bytes=2000, segment_bytes=1 << 20) as log:
        gc.collect()
        gc.disable()
        try:
            for index in range(1, 101):
                log.append([entry(index)], HardState(1, 1, index))
                log.sync()
                log.read(max(1, index - 50), index + 1, 1 << 20)
            assert gc.collect() == 0
        finally:
            gc.enable()
