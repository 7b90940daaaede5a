"""bbolt database files: round trips, compatibility with etcd's tools, and damage reports."""

import io
import json
import subprocess
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.base.etcd_files import writer
from kvorum.base.etcd_files.page import PAGE_BYTES, CorruptFile
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.base.etcd_files.writer import write_database
from loadtest.harness.launcher import etcd_tool
from tests.seeds import rounds

pytestmark = [pytest.mark.live, pytest.mark.rounds]


def write_file(tmp_path_factory, buckets):
    path = tmp_path_factory.mktemp("database") / "db"
    with path.open("w+b") as file:
        size = write_database(file, [(name, sorted(rows.items())) for name, rows in sorted(buckets.items())])
    assert path.stat().st_size == size
    return path


def contents(path):
    with path.open("rb") as file:
        database = BackupDatabase(file.fileno())
        return {name: list(database.rows(name)) for name in database.buckets}


def etcdutl_status(path):
    """The output of `etcdutl snapshot status`, which first checks the whole tree."""
    command = [etcd_tool("etcdutl"), "snapshot", "status", path, "-w", "json"]
    run = subprocess.run(command, capture_output=True, check=False, text=True)
    assert run.returncode == 0, run.stderr
    return json.loads(run.stdout)


KEYS = st.binary(min_size=1, max_size=40) | st.builds(bytes.ljust, st.binary(min_size=1, max_size=9), st.just(3000))
VALUES = st.binary(max_size=60) | st.integers(3900, 9000).map(bytes)


@pytest.mark.slow
@settings(max_examples=rounds(150), deadline=None)
@given(st.dictionaries(st.binary(min_size=1, max_size=12), st.dictionaries(KEYS, VALUES, max_size=60), max_size=5))
def test_written_buckets_read_back_unchanged(tmp_path_factory, buckets):
    path = write_file(tmp_path_factory, buckets)
    assert contents(path) == {name: sorted(rows.items()) for name, rows in sorted(buckets.items())}


@pytest.mark.parametrize("rows", [0, 1, 2, 120, 121, 20_000, 60_000])
def test_etcdutl_snapshot_status_accepts_written_file(tmp_path_factory, rows):
    """60,000 rows take a tree of three levels."""
    keys = {b"%016d_%08d" % (number, 0): b"v" * (number % 200) for number in range(rows)}
    path = write_file(tmp_path_factory, {b"meta": {}, b"other": keys})
    assert etcdutl_status(path)["totalKey"] == rows
    assert contents(path)[b"other"] == list(keys.items())


def test_values_slightly_larger_than_a_page_need_little_padding(tmp_path_factory):
    path = write_file(tmp_path_factory, {b"key": {b"%08d" % number: bytes(4400) for number in range(300)}})
    assert path.stat().st_size < 1.1 * 300 * 4400


def test_file_with_page_sized_keys_is_valid(tmp_path_factory):
    keys = {b"%04d" % number + bytes(3500): b"" for number in range(500)}
    path = write_file(tmp_path_factory, {b"meta": {}, b"other": keys})
    assert etcdutl_status(path)["totalKey"] == 500
    assert contents(path)[b"other"] == list(keys.items())


@pytest.mark.parametrize(
    ("buckets", "reason"),
    [
        ([(b"b", []), (b"a", [])], "bucket b'a' does not come after b'b'"),
        ([(b"a", [(b"2", b""), (b"1", b"")])], "key b'1' does not come after b'2'"),
        ([(b"a", [(b"1", bytes(writer.LEAF_BYTES)), (b"1", b"")])], "key b'1' does not come after b'1'"),
        ([(b"a", [(b"", b"")])], "an empty key"),
        ([(b"a", [(bytes(32769), b"")])], "a row of 32769 and 0 bytes is too large"),
    ],
)
def test_writer_rejects_unsorted_empty_or_oversized_keys(buckets, reason):
    with pytest.raises(ValueError, match=reason):
        write_database(io.BytesIO(), buckets)


@pytest.fixture
def large(tmp_path_factory):
    return write_file(tmp_path_factory, {b"key": {b"%08d" % number: bytes(50) for number in range(5000)}, b"meta": {}})


@pytest.mark.parametrize("content", [b"", b"no database at all", bytes(20_000)])
def test_non_bbolt_file_is_rejected(tmp_path, content):
    (tmp_path / "db").write_bytes(content)
    with pytest.raises(CorruptFile, match="invalid database"):
        contents(tmp_path / "db")


def test_truncated_file_is_rejected(large):
    size = large.stat().st_size
    with large.open("r+b") as file:
        file.truncate(size - 1)
    with pytest.raises(CorruptFile, match=f"the file is truncated: {size - 1} of {size}"):
        contents(large)


def test_one_valid_meta_page_is_enough(large):
    whole = contents(large)
    with large.open("r+b") as file:
        file.write(bytes(PAGE_BYTES))
    assert contents(large) == whole


@pytest.mark.slow
@settings(max_examples=rounds(300), deadline=None)
@given(data=st.data())
def test_corrupted_file_is_read_or_rejected_without_looping(tmp_path_factory, data):
    """No cycle and no crash: the read returns rows or raises `CorruptFile`."""
    rows = {b"%08d" % number: bytes(50) for number in range(300)}
    with patch.object(writer, "LEAF_BYTES", PAGE_BYTES):  # so that every page has a header to damage
        path = write_file(tmp_path_factory, {b"key": rows, b"meta": {}})
    content = bytearray(path.read_bytes())
    for _ in range(data.draw(st.integers(1, 4))):
        page = data.draw(st.integers(0, len(content) // PAGE_BYTES - 1))
        content[page * PAGE_BYTES + data.draw(st.integers(0, 200))] = data.draw(st.integers(0, 255))
    path.write_bytes(content)
    try:
        found = contents(path)
    except CorruptFile:
        return
    assert sum(map(len, found.values())) <= 301
