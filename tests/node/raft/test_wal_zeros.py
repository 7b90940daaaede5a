"""The zeros that the WAL writes ahead of small appends change neither its content nor its failures."""

import errno

import pytest

from kvorum.node.raft.wal.errors import LogFailed
from kvorum.node.raft.wal.log import BLOCK_BYTES, WriteAheadLog
from kvorum.node.raft.wal.zeros import AHEAD_BYTES, MIN_SMALL_APPENDS, SMALL_APPEND_BYTES, ZerosAhead
from tests.node.raft.simulated_disk import SimulatedDirectory
from tests.node.raft.wal_logs import METADATA, all_entries, create, entry, reopen

CAPACITY = 4 * AHEAD_BYTES + 100


def zeroed_blocks(sizes):
    """Returns the blocks that appends of these sizes zero. None may touch a record or the segment's end."""
    zeros, end, zeroed = ZerosAhead(BLOCK_BYTES), 0, []
    for size in sizes:
        end += size
        blocks = zeros.blocks_after(end - size, end, CAPACITY)
        assert all(end <= offset <= CAPACITY - BLOCK_BYTES for offset in blocks)
        zeroed += blocks
    return zeroed


def test_run_of_small_appends_zeroes_each_block_once_up_to_the_capacity():
    zeroed = zeroed_blocks([100] * (CAPACITY // 100))
    assert zeroed == sorted(set(zeroed))
    assert len(zeroed) > 0.95 * CAPACITY / BLOCK_BYTES


def test_large_appends_among_small_ones_write_no_zeros():
    assert zeroed_blocks(([100] * (MIN_SMALL_APPENDS - 1) + [SMALL_APPEND_BYTES + 1]) * 20) == []


@pytest.mark.parametrize(("fsync", "zero_writes"), [(True, AHEAD_BYTES // BLOCK_BYTES), (False, 0)])
def test_only_a_synced_wal_writes_zeros(disk, fsync, zero_writes):
    operations = []
    with WriteAheadLog.create(SimulatedDirectory(disk), METADATA, segment_bytes=CAPACITY, fsync=fsync) as log:
        disk.before = lambda operation, _name: operations.append(operation)
        for index in range(1, 101):
            log.append([entry(index)])
        assert operations.count("write") == 100 + zero_writes


def append_with_failing_zeros(log, disk, error_number):
    """Appends until the first zeros are due, and fails their write."""
    for index in range(1, MIN_SMALL_APPENDS):
        log.append([entry(index)])
    errors = iter([None, OSError(error_number, "injected")])

    def fail_second_write(operation, _name):
        if operation == "write" and (error := next(errors, None)):
            raise error

    disk.before = fail_second_write
    log.append([entry(MIN_SMALL_APPENDS)])
    assert next(errors, "used") == "used"


def test_append_succeeds_without_space_for_zeros(disk):
    with create(disk, segment_bytes=CAPACITY) as log:
        append_with_failing_zeros(log, disk, errno.ENOSPC)
        log.append([entry(MIN_SMALL_APPENDS + 1)])
        log.sync()
    with reopen(disk) as log:
        assert all_entries(log) == [entry(index) for index in range(1, MIN_SMALL_APPENDS + 2)]


def test_io_error_in_zeros_fails_the_wal(disk):
    with create(disk, segment_bytes=CAPACITY) as log, pytest.raises(LogFailed, match="injected"):
        append_with_failing_zeros(log, disk, errno.EIO)
