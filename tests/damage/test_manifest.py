"""Opening a store with a damaged MANIFEST returns: with an error, or with the rows of an earlier flush."""

import faulthandler
import os
import sys
from contextlib import closing

import pytest

from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.errors import is_corruption
from kvorum.node.datadir import DataDirError
from kvorum.utl.stopped_member import read_store
from tests.damage.faults import fingerprint, flip_bit
from tests.waiting import DEADLINE_S

BLOCK_BYTES, HEADER_BYTES, TYPE_OFFSET = 32768, 7, 6
FULL, FIRST, MIDDLE, LAST = 1, 2, 3, 4


@pytest.fixture(autouse=True)
def exit_on_hang():
    """RocksDB holds the GIL while it opens a database, so no timeout in Python could interrupt it."""
    faulthandler.dump_traceback_later(4 * DEADLINE_S, exit=True, file=sys.__stderr__)
    yield
    faulthandler.cancel_dump_traceback_later()


def create_store(directory, keys):
    """Flushes each key separately, which records it in the MANIFEST. Returns that file."""
    with closing(Database(str(directory))) as database:
        for key in keys:
            database.write_unbatched([(key, b"value")])
            database.flush()
    assert not any(file.stat().st_size for file in directory.glob("*.log")), "RocksDB's WAL would need the same check"
    return directory / (directory / "CURRENT").read_text().strip()


def record_types(manifest):
    """The type of each record, by its offset."""
    data, offset, types = manifest.read_bytes(), 0, {}
    while offset < len(data):
        types[offset] = data[offset + TYPE_OFFSET]
        offset += HEADER_BYTES + int.from_bytes(data[offset + 4 : offset + 6], "little")
        if (padding := -offset % BLOCK_BYTES) < HEADER_BYTES:
            offset += padding
    return types


def set_type(manifest, offset, record_type):
    with manifest.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([record_type]), offset + TYPE_OFFSET)


def stored_keys(directory):
    with closing(Database(str(directory), read_only=True)) as database:
        return [key for key, _ in database.scan(b"c", b"d")]


def keys_or_corruption(directory):
    try:
        return stored_keys(directory)
    except Exception as error:
        assert is_corruption(error), error
        return None


@pytest.mark.slow
@pytest.mark.rotating
def test_every_wrong_record_type_is_reported_as_corruption(tmp_path):
    # These keys make records that span blocks. Their bytes would be rejected if they were read as a record's type.
    keys = [b"c1", b"c2" + b"\5" * 40_000, b"c3"]
    manifest = create_store(tmp_path, keys)
    records = record_types(manifest)
    assert set(records.values()) == {FULL, FIRST, MIDDLE, LAST}
    for offset, original in records.items():
        for record_type in set(range(256)) - {original}:
            set_type(manifest, offset, record_type)
            assert keys_or_corruption(tmp_path) is None, (offset, record_type)
        set_type(manifest, offset, original)
    assert stored_keys(tmp_path) == keys


@pytest.mark.full
def test_every_flipped_bit_yields_corruption_or_an_earlier_flush(tmp_path):
    keys = [b"c1", b"c2"]
    for file in (create_store(tmp_path, keys), tmp_path / "CURRENT"):
        for offset in range(file.stat().st_size):
            for bit in range(8):
                flip_bit(file, offset, bit)
                assert keys_or_corruption(tmp_path) in (None, [], keys[:1], keys), (file.name, offset, bit)
                flip_bit(file, offset, bit)


@pytest.mark.parametrize("padding", [b"", bytes(100)], ids=["cut", "zeroed"])
def test_store_opens_after_a_torn_write_of_the_last_record(tmp_path, padding):
    manifest = create_store(tmp_path, [b"c1", b"c2"])
    data, last = manifest.read_bytes(), max(record_types(manifest))
    # RocksDB itself rejects a record that has its full length but a wrong checksum.
    for size in range(last, last + 5 if padding else len(data)):
        manifest.write_bytes(data[:size] + padding)
        assert stored_keys(tmp_path)[0] == b"c1"


def test_store_opens_if_only_the_end_of_the_last_write_has_reached_the_disk(tmp_path):
    manifest = create_store(tmp_path, [b"c1"])
    data = manifest.read_bytes()
    for lost_bytes in range(HEADER_BYTES, 3 * HEADER_BYTES):
        manifest.write_bytes(data + bytes(lost_bytes) + b"\5" * 20)
        assert stored_keys(tmp_path) == [b"c1"]


@pytest.mark.parametrize("damage", ["record type", "missing MANIFEST", "CURRENT"])
def test_error_names_the_damaged_file_and_no_file_changes(tmp_path, damage):
    damaged = create_store(tmp_path, [b"c1"])
    if damage == "record type":
        set_type(damaged, max(record_types(damaged)), 5)
    elif damage == "missing MANIFEST":
        damaged.unlink()
    else:
        (damaged := tmp_path / "CURRENT").write_bytes(b"MANIFEST-\xff\0")
    before = fingerprint(tmp_path)
    with pytest.raises(DataDirError, match=str(damaged)), read_store(tmp_path):
        pass
    with pytest.raises(Exception, match=str(damaged)) as raised:
        Database(str(tmp_path))
    assert is_corruption(raised.value)
    assert fingerprint(tmp_path) == before
