"""A WAL on a disk whose writes fail temporarily. `test_lost_writes` runs this where that disk is mounted.

The disk is a file system in a sparse file. When the file system that holds the file is full, new blocks cannot be
allocated and fdatasync fails.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

from kvorum.node.raft.core.messages import Entry
from kvorum.node.raft.wal.disk import DiskDirectory
from kvorum.node.raft.wal.errors import LogFailed
from kvorum.node.raft.wal.log import WriteAheadLog

SEGMENT_BYTES = 8 << 20


def entry(index: int) -> Entry:
    return 1, index, 0, b"%d" % index * 1000


def main(disk: Path, backing_dir: Path) -> None:
    """Prints the WAL's last index after the failed sync, and again after dropping the page cache."""
    wal = disk / "wal"
    with WriteAheadLog.create(DiskDirectory(wal), b"", segment_bytes=SEGMENT_BYTES) as log:
        log.append([entry(1)])
        log.sync()
        filler = backing_dir / "filler"
        with filler.open("wb", buffering=0) as file:
            try:
                while True:
                    file.write(bytes(4096))
            except OSError:
                pass
        log.append([entry(index) for index in range(2, 500)])
        try:
            log.sync()
        except LogFailed:
            print("the sync failed")
        filler.unlink()
    with WriteAheadLog.open(DiskDirectory(wal), segment_bytes=SEGMENT_BYTES) as log:
        print(f"entries up to {log.last_index}")
        log.append([entry(log.last_index + 1)])
        log.sync()
    for path in wal.iterdir():
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    with WriteAheadLog.open(DiskDirectory(wal), segment_bytes=SEGMENT_BYTES) as log:
        assert log.read(1, log.last_index + 1, 1 << 30) == [entry(index) for index in range(1, log.last_index + 1)]
        print(f"entries up to {log.last_index}")


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
