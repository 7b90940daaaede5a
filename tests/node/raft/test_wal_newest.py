"""A WAL that has lost its end is rejected, by a member and by the read-only check."""

import os
from contextlib import closing

import pytest

from kvorum.node.raft.wal.disk import DiskDirectory
from kvorum.node.raft.wal.errors import LogDamaged
from kvorum.node.raft.wal.log import WriteAheadLog, contains_wal
from kvorum.node.raft.wal.read_only import read_log

SEGMENT_BYTES = 1024


@pytest.fixture
def segments(tmp_path):
    with WriteAheadLog.create(DiskDirectory(tmp_path), b"", segment_bytes=SEGMENT_BYTES) as log:
        for index in range(1, 9):
            log.append([(1, index, 0, b"x" * 200)])
        log.sync()
    assert read_log(tmp_path).entries.last_index == 8
    return sorted(tmp_path.glob("*.wal"))


def assert_rejected(segment):
    path = segment.parent
    before = {file: file.read_bytes() for file in path.iterdir()}
    with pytest.raises(LogDamaged, match=segment.name):
        read_log(path)
    with closing(DiskDirectory(path)) as directory:
        assert contains_wal(directory)
        with pytest.raises(LogDamaged, match=segment.name):
            WriteAheadLog.open(directory, segment_bytes=SEGMENT_BYTES)
    assert {file: file.read_bytes() for file in path.iterdir()} == before


@pytest.mark.slow
def test_truncated_last_segment_is_rejected(segments):
    for size in reversed(range(len(segments[-1].read_bytes().rstrip(b"\0")))):
        os.truncate(segments[-1], size)
        assert_rejected(segments[-1])


def test_missing_trailing_segments_are_rejected(segments):
    for segment in reversed(segments):
        segment.unlink()
        assert_rejected(segments[-1])


def test_wal_of_earlier_release_detects_lost_tail_after_first_open(segments, tmp_path):
    (record,) = tmp_path.glob("newest-*")
    record.unlink()
    WriteAheadLog.open(DiskDirectory(tmp_path), segment_bytes=SEGMENT_BYTES).close()
    segments[-1].unlink()
    assert_rejected(segments[-1])


def test_read_log_returns_none_without_wal(tmp_path):
    assert read_log(tmp_path) is read_log(tmp_path / "absent") is None
