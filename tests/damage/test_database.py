"""Every database read distinguishes an error from the end of its range."""

import os
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from kvorum.base.runtime.memory import shares
from kvorum.node.apply.host.checkpoint_info import read_in_subprocess
from kvorum.node.apply.mvcc.database import NEIGHBOUR_SKIPS, Database
from kvorum.node.apply.mvcc.errors import ReadFailed, is_corruption
from kvorum.node.apply.mvcc.scans import BoundedScan, read_known_rows
from tests.damage.faults import fingerprint, flip_bit, largest_sst

ROWS = [(b"c%04d" % number, b"<%d>" % number * 50) for number in range(1000)]
KEYS = [row[1:] for row, _ in ROWS]


def seek(database):
    seeker = database.seeker(NEIGHBOUR_SKIPS)
    seeker.seek(b"c0500")
    return seeker.valid()


READS = {
    "get": lambda database: database.get(b"c0500"),
    "get_many": lambda database: database.get_many([b"c0001", b"c0500"]),
    "seeker": seek,
    "bounded": lambda database: BoundedScan(database, b"c", b"d").take(2000),
    "bounded, descending": lambda database: BoundedScan(database, b"c", b"d", reverse=True).take(2000),
    "known": lambda database: list(read_known_rows(database, b"c", KEYS, KEYS[0], KEYS[-1])),
    "known, descending": lambda database: list(
        read_known_rows(database, b"c", KEYS[::-1], KEYS[0], KEYS[-1], reverse=True)
    ),
    **{
        name: lambda database, name=name: list(getattr(database, name)(b"c", b"d"))
        for name in ("scan", "scan_committed", "keys")
    },
}


@pytest.fixture
def sst(tmp_path):
    with closing(Database(str(tmp_path))) as database:
        database.write_unbatched(ROWS)
    return largest_sst(tmp_path)


@contextmanager
def unreadable(path):
    """Swaps the open file for /proc/self/mem, whose first pages return EIO."""
    (fd,) = [int(link.name) for link in Path("/proc/self/fd").iterdir() if link.resolve() == path]
    with path.open("rb") as intact, Path("/proc/self/mem").open("rb") as failing:
        os.dup2(failing.fileno(), fd)
        yield
        os.dup2(intact.fileno(), fd)


@pytest.mark.parametrize("name", READS)
def test_every_read_method_reports_flipped_bit_as_corruption(sst, name):
    flip_bit(sst, sst.read_bytes().index(b"<500>"))
    with closing(Database(str(sst.parent))) as database, pytest.raises(ReadFailed, match=sst.name) as raised:
        READS[name](database)
    assert is_corruption(raised.value)


@pytest.mark.parametrize("name", READS)
def test_transient_io_error_fails_read_but_is_not_corruption(sst, name):
    with closing(Database(str(sst.parent))) as database:
        with unreadable(sst), pytest.raises(ReadFailed, match="Input/output error") as raised:
            READS[name](database)
        assert not is_corruption(raised.value)
        assert list(database.scan(b"c", b"d")) == ROWS


@pytest.mark.slow
def test_a_corrupt_checkpoint_is_not_sent_to_a_follower(sst):
    flip_bit(sst, sst.read_bytes().index(b"<500>"))
    with pytest.raises(ReadFailed, match=sst.name):
        read_in_subprocess(str(sst.parent))


@pytest.mark.parametrize("was_flushed", [True, False])
def test_missing_current_file_fails_open_and_leaves_data_files_untouched(sst, was_flushed):
    if not was_flushed:
        sst.unlink()
    (sst.parent / "CURRENT").unlink()
    before = fingerprint(sst.parent)
    with pytest.raises(ReadFailed, match="CURRENT is missing"):
        Database(str(sst.parent))
    assert fingerprint(sst.parent) == before


def test_block_cache_size_applies_to_existing_database(sst):
    with closing(Database(str(sst.parent))) as database:
        assert database.files._property("rocksdb.block-cache-capacity") == shares.block_cache
