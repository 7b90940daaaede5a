"""The WAL on a failing disk: no space, failed writes and syncs, and a WAL that is never synced."""

import errno
import random
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from kvorum.node.raft.core.messages import HardState
from kvorum.node.raft.wal.errors import LogFailed, LogFull
from kvorum.node.raft.wal.log import WriteAheadLog
from kvorum.node.raft.wal.record import SnapshotRecord
from kvorum.node.raft.wal.replay import NO_SNAPSHOT
from tests.node.raft.simulated_disk import SimulatedDirectory, SimulatedDisk
from tests.node.raft.wal_logs import METADATA, SMALL, all_entries, content, create, entry, reopen


@contextmanager
def failing_sync(disk: SimulatedDisk) -> Iterator[None]:
    """No file can be synced meanwhile."""

    def inject_error(operation: str, name: str) -> None:
        if operation == "sync":
            raise OSError(errno.EIO, "Input/output error")

    disk.before = inject_error
    try:
        yield
    finally:
        disk.before = lambda operation, name: None


def test_append_fails_without_space_for_segment_and_recovers_later(disk: SimulatedDisk) -> None:
    disk.free_bytes = SMALL + 100
    with create(disk) as log:
        with pytest.raises(LogFull, match="No space left"):
            log.prepare_segment()
        assert "0.tmp" not in disk.entries
        while log.segment_count == 1:
            try:
                log.append([entry(log.last_index + 1)], HardState(1, 1, log.last_index))
            except LogFull:
                break
        last, state = log.last_index, log.hard_state
        assert last > 10
        with pytest.raises(LogFull):
            log.append([entry(last + 1)], HardState(5, 5, 5))
        with pytest.raises(LogFull):
            log.append_snapshot(SnapshotRecord(last, 1, bytes(SMALL)))
        assert (log.last_index, log.hard_state, log.snapshot) == (last, state, NO_SNAPSHOT)
        assert "0.tmp" not in disk.entries
        log.sync()
        assert all_entries(log) == [entry(index) for index in range(1, last + 1)]
        disk.free_bytes = 10 * SMALL
        log.append([entry(last + 1)])
    with reopen(disk) as log:
        assert all_entries(log) == [entry(index) for index in range(1, last + 2)]


def test_batch_larger_than_preallocated_segment_fails_cleanly_on_full_disk(disk: SimulatedDisk) -> None:
    disk.free_bytes = 2 * SMALL + 100
    with create(disk) as log:
        log.prepare_segment()
        with pytest.raises(LogFull):
            log.append([entry(1, size=SMALL)])
        log.append([entry(1)])
    with reopen(disk) as log:
        assert all_entries(log) == [entry(1)]


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
def test_enospc_during_write_leaves_wal_unchanged(disk: SimulatedDisk, code: int) -> None:
    """A copy-on-write file system may run out of space in spite of fallocate."""
    with create(disk) as log:
        log.append([entry(1)])
        used = bytes(content(disk))

        def inject_error(operation: str, name: str) -> None:
            if operation == "write":
                raise OSError(code, "No space left on device")

        disk.before = inject_error
        with pytest.raises(LogFull):
            log.append([entry(2, size=1000)], HardState(1, 1, 1))
        assert content(disk) == used
        disk.before = lambda operation, name: None
        log.append([entry(2)])
    with reopen(disk) as log:
        assert all_entries(log) == [entry(1), entry(2)]


@pytest.mark.parametrize("failing", ["sync", "write", "truncate"])
def test_io_error_in_sync_or_write_fails_wal_permanently(disk: SimulatedDisk, failing: str) -> None:
    with create(disk) as log:
        log.append([entry(1)])

        def inject_error(operation: str, name: str) -> None:
            if operation == failing:
                raise OSError(errno.EIO, "Input/output error")
            if failing == "truncate" and operation == "write":
                raise OSError(errno.ENOSPC, "No space left on device")

        disk.before = inject_error
        with pytest.raises(LogFailed, match=r"-0000000000000001\.wal: .*Input/output error"):
            if failing == "sync":
                log.sync()
            else:
                log.append([entry(2)])
        calls: list[str] = []
        disk.before = lambda operation, name: calls.append(operation)
        for call in (log.sync, lambda: log.append([entry(2)]), lambda: log.append_snapshot(NO_SNAPSHOT)):
            with pytest.raises(LogFailed):
                call()
        assert calls == []


def test_failed_write_leaves_no_partial_record(disk: SimulatedDisk) -> None:
    """The member may start again when the disk works again."""
    with create(disk) as log:
        log.append([entry(1)])

        def inject_error(operation: str, name: str) -> None:
            if operation == "write":
                raise OSError(errno.EIO, "Input/output error")

        disk.before = inject_error
        with pytest.raises(LogFailed):
            log.append([entry(2)])
    disk.before = lambda operation, name: None
    with reopen(disk) as log:
        assert log.torn_tail is None
        assert all_entries(log) == [entry(1)]


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("records", [1, 3, 30])
def test_records_of_failed_sync_are_made_durable_on_reopen(disk: SimulatedDisk, seed: int, records: int) -> None:
    """The log reads as if nothing had happened, and no later sync writes again what the failed one has not."""
    source = random.Random(seed)
    log = create(disk, segment_bytes=1 << 16)
    for index in range(1, 4):
        log.append([entry(index, size=300)])
        log.sync()
    log.append([entry(index, size=300) for index in range(4, 4 + records)])
    with pytest.raises(LogFailed), failing_sync(disk):
        log.sync()
    log.close()
    with pytest.raises(OSError, match="Input/output error"), failing_sync(disk):
        reopen(disk)
    for last in range(3 + records, 6 + records):
        with reopen(disk) as log:
            assert log.last_index == last
            log.append([entry(last + 1, size=300)])
            log.sync()
        with reopen(disk.crash(source)) as log:
            assert all_entries(log) == [entry(index, size=300) for index in range(1, last + 2)]


@pytest.mark.parametrize("failing", ["create", "allocate", "sync", "write", "rename"])
def test_io_error_during_segment_cut_fails_wal_but_loses_no_entries(disk: SimulatedDisk, failing: str) -> None:
    with create(disk) as log:

        def inject_error(operation: str, name: str) -> None:
            if operation == failing and name == "0.tmp":
                raise OSError(errno.EIO, "Input/output error")

        disk.before = inject_error
        with pytest.raises(LogFailed):
            for index in range(1, 101):
                log.append([entry(index)])
        last = log.last_index
    disk.before = lambda operation, name: None
    with reopen(disk) as log:
        assert all_entries(log) == [entry(index) for index in range(1, last + 1)]


def test_unsafe_no_fsync_never_syncs(disk: SimulatedDisk) -> None:
    """`--unsafe-no-fsync`."""
    operations: list[str] = []
    disk.before = lambda operation, name: operations.append(operation)
    directory = SimulatedDirectory(disk)
    with WriteAheadLog.create(directory, METADATA, segment_bytes=SMALL, fsync=False) as log:
        log.prepare_segment()
        for index in range(1, 101):
            log.append([entry(index)])
            log.sync()
        log.append_snapshot(SnapshotRecord(100, 1, b""))
        log.sync()
        assert log.release(100, 2)
        log.remove_released()
    WriteAheadLog.open(directory, segment_bytes=SMALL, fsync=False).close()
    assert "sync" not in operations
    assert "write" in operations
