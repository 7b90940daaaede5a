"""The reader's checks hold within a batch and from one batch to the next."""

import io
import struct

import pytest

from kvorum.base.etcd_files import reader, writer
from kvorum.base.etcd_files.page import HEADER, PAGE_BYTES, CorruptFile

ROWS = [(b"key%03d" % number, bytes(1000)) for number in range(9)]
FIRST_ELEMENT = 2 * PAGE_BYTES + HEADER.size


@pytest.fixture
def content(monkeypatch):
    """A file with three rows in each leaf, read in batches of one leaf."""
    monkeypatch.setattr(writer, "LEAF_BYTES", 4000)
    monkeypatch.setattr(reader, "BATCH_BYTES", 1)
    file = io.BytesIO()
    writer.write_database(file, [(b"bucket", ROWS)])
    return bytearray(file.getvalue())


def read_batches(tmp_path, content):
    (tmp_path / "db").write_bytes(content)
    with (tmp_path / "db").open("rb") as file:
        return [list(zip(*batch, strict=True)) for batch in reader.BackupDatabase(file.fileno()).batches(b"bucket")]


def test_batches_have_all_rows_in_order(tmp_path, content):
    assert read_batches(tmp_path, content) == [ROWS[:3], ROWS[3:6], ROWS[6:]]


@pytest.mark.parametrize("number", [1, 2, 3, 6, 8])
def test_repeated_key_is_rejected(tmp_path, content, number):
    previous = ROWS[number - 1][0]
    with pytest.raises(CorruptFile, match=f"key {previous!r} comes after {previous!r}"):
        read_batches(tmp_path, content.replace(ROWS[number][0], previous))


@pytest.mark.parametrize(
    ("field", "value", "reason"),
    [
        (0, 1, "bucket b'bucket' holds a bucket b'key000'"),
        (1, PAGE_BYTES, "page 2 has a row that extends beyond the page"),
        (3, PAGE_BYTES, "page 2 has a row that extends beyond the page"),
        (3, 3000, "page 2 has rows that overlap"),
    ],
)
def test_invalid_leaf_element_is_rejected(tmp_path, content, field, value, reason):
    struct.pack_into("<I", content, FIRST_ELEMENT + 4 * field, value)
    with pytest.raises(CorruptFile, match=reason):
        read_batches(tmp_path, content)
