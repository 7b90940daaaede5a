"""A damaged WAL of several segments yields exactly the entries after the store's cursor, or an error."""

import os
from contextlib import suppress
from random import Random

import pytest

from kvorum.node.apply.mvcc.database import Cursor
from kvorum.node.raft.wal.disk import DiskDirectory
from kvorum.node.raft.wal.errors import LogError
from kvorum.node.raft.wal.log import WriteAheadLog
from kvorum.utl.wal_salvage import entries_after
from tests.damage.faults import flip_bit
from tests.node.apply.fakes import LogCapture


@pytest.mark.parametrize("seed", range(60))
def test_salvage_of_damaged_wal_returns_all_unapplied_entries_or_raises(tmp_path, seed):
    random = Random(seed)
    entries = []
    with WriteAheadLog.create(DiskDirectory(tmp_path), b"owner", segment_bytes=4096, fsync=False) as wal:
        for term in range(1, 6):
            del entries[-2:]  # a new leader replaces them
            for _ in range(12):
                entries.append((term, len(entries) + 1, 0, random.randbytes(200)))
                wal.append(entries[-1:])
                wal.sync()
    term, index, _, _ = random.choice(entries[25:])
    cursor, log = Cursor(index, 0, term), LogCapture().logger
    assert entries_after(tmp_path, cursor, b"owner", log) == entries[index:]
    with pytest.raises(LogError, match="another member"):
        entries_after(tmp_path, cursor, b"other", log)
    segments = sorted(tmp_path.glob("*.wal"))
    segment = random.choice(segments)
    offset = random.randrange(len(segment.read_bytes().rstrip(b"\0")))
    random.choice([flip_bit, os.truncate, lambda path, _offset: path.unlink()])(segment, offset)
    with suppress(*([] if segment == segments[0] else [LogError])):  # all of the first segment is applied
        assert entries_after(tmp_path, cursor, b"owner", log) == entries[index:]
