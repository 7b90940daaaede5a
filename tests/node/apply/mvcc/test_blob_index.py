"""Large values that are read directly from the blob files, and the reads that must go through RocksDB instead."""

import shutil
from contextlib import closing
from random import Random
from unittest.mock import Mock

import google_crc32c
import pytest

from kvorum.node.apply.maintenance.blob_indexer import BlobIndexer
from kvorum.node.apply.mvcc import blob_index
from kvorum.node.apply.mvcc.database import POINTERS_FORMAT, Database
from kvorum.node.apply.mvcc.engine import link_files
from kvorum.node.apply.mvcc.errors import ReadFailed
from kvorum.node.apply.mvcc.prefixed import PrefixedDatabase, prefix_of
from kvorum.node.apply.mvcc.rows import HISTORY, encode_revision_mark
from tests.damage.faults import flip_bit


@pytest.fixture
def database(tmp_path):
    opened = Database(str(tmp_path))
    opened.require_format(POINTERS_FORMAT)
    yield opened
    opened.close()


def write(database, revisions, size=2000, subs=(0,), seed=0):
    marks = [encode_revision_mark(main, sub) for main in revisions for sub in subs]
    rows = {HISTORY + mark: Random(mark + bytes(seed)).randbytes(size) for mark in marks}
    database.write_unbatched(rows.items())
    return rows


def flush_and_index(database):
    database.flush()
    database.blob_index.looked_up_bytes = 1 << 40
    list(database.blob_index.update())


def run_indexer(indexer):
    indexer.tick(0.0)
    while indexer.due_at(0.0) == 0.0:
        indexer.run_slice()


@pytest.mark.slow
def test_flushed_large_values_need_no_lookup_and_all_others_get_one(database, monkeypatch):
    monkeypatch.setattr(blob_index, "MAX_OPEN_FILES", 1)
    indexed = write(database, range(2, 300), subs=(0, 2))
    others = write(database, range(2, 300), size=10, subs=(1,))
    others |= write(database, [300], subs=(1 << 20,)) | write(database, [1 << 50])
    database.flush()
    indexed |= write(database, range(301, 400))
    flush_and_index(database)
    others |= write(database, range(400, 450)) | {HISTORY + encode_revision_mark(1, 0): None}
    expected = indexed | others
    rows = Random(1).sample(list(expected), len(expected))
    database.get_many = Mock(wraps=database.get_many)
    assert database.get_history(rows) == [expected[row] for row in rows]
    assert set(database.get_many.call_args.args[0]) == others.keys()


def test_keyspace_never_gets_the_value_of_another_at_the_same_revision(database):
    ids = (0x500000001, 0x2C1CB03500000006, 1 << 63)
    assert google_crc32c.value(prefix_of(ids[0])) == google_crc32c.value(prefix_of(ids[1]))
    keyspaces = [database, *(PrefixedDatabase(database, number) for number in ids)]
    counts = (40, 40, blob_index.MIN_RUN_ROWS - 1, 0)
    written = [write(keyspaces[n], range(2, 2 + count), seed=n) for n, count in enumerate(counts)]
    flush_and_index(database)
    rows = list(written[0])
    for keyspace, expected in zip(keyspaces, written, strict=True):
        assert keyspace.get_history(rows) == list(map(expected.get, rows))


@pytest.mark.parametrize("is_indexed_first", [False, True])
def test_damage_anywhere_in_a_record_gives_the_value_or_an_error(database, tmp_path, is_indexed_first):
    rows = write(database, range(2, 40))
    flush_and_index(database)
    (file,) = tmp_path.glob("*.blob")
    errors = 0
    for offset in (*range(30, 90), 1000):
        flip_bit(file, offset)
        if not is_indexed_first:
            database.blob_index.close_files()
            database.blob_index = blob_index.BlobIndex(str(tmp_path), lambda: [file.name])
            flush_and_index(database)
        try:
            assert database.get_history(list(rows)) == list(rows.values())
        except ReadFailed:
            errors += 1
        flip_bit(file, offset)
    assert errors >= 11  # the bytes of the value


@pytest.mark.slow
@pytest.mark.parametrize("has_garbage", [False, True])
def test_values_survive_the_rewrite_of_their_file_and_the_indexer_follows_it(database, has_garbage):
    indexer = BlobIndexer(database, lambda: 0.0)
    rows = write(database, range(2, 600))
    database.flush()
    run_indexer(indexer)
    assert not any(database.blob_index.read(list(rows))), "it has indexed an earlier file that had no reader"
    database.get_history(list(rows))
    run_indexer(indexer)
    assert all(database.blob_index.read(list(rows)))
    if has_garbage:
        database.write_unbatched([(rows.popitem()[0], None)])
    database.files.defragment()
    database.blob_index.close_files()
    assert database.get_history(list(rows)) == list(rows.values())
    run_indexer(indexer)
    assert database.blob_index.read(list(rows)) == list(rows.values())


@pytest.mark.slow
def test_written_files_are_indexed_without_a_reader_up_to_a_limit(database, monkeypatch):
    monkeypatch.setattr(blob_index, "max_eager_bytes", lambda: 150 * 28)
    indexer = BlobIndexer(database, lambda: 0.0)
    is_indexed = []
    for first in (2, 200, 400, 600):  # the first file is from before the start
        rows = write(database, range(first, first + 100))
        database.flush()
        run_indexer(indexer)
        is_indexed.append(database.blob_index.read(list(rows)) == list(rows.values()))
    assert is_indexed == [False, True, True, False]


@pytest.mark.slow
def test_other_files_are_indexed_only_after_lookups_of_an_eighth_of_their_size(database, monkeypatch):
    monkeypatch.setattr(blob_index, "max_eager_bytes", lambda: 0)
    indexer = BlobIndexer(database, lambda: 0.0)
    for first in (2, 1000):  # earlier lookups do not count for the second file
        rows = list(write(database, range(first, first + 800)))
        database.flush()
        database.get_history(rows[:90])
        run_indexer(indexer)
        assert not any(database.blob_index.read(rows))
        database.get_history(rows[:20])
        run_indexer(indexer)
        assert all(database.blob_index.read(rows))


@pytest.mark.slow
def test_garbage_counts_toward_the_size_of_an_unindexed_file(database):
    rows = list(write(database, range(2, 1002)))
    database.flush()
    database.write_unbatched([(row, None) for row in rows[100:]])
    database.flush()
    database.files.rewrite_tables()
    assert database.files.blob_usage.garbage_bytes > 900 * 2000
    database.get_history(rows[:100])
    run_indexer(BlobIndexer(database, lambda: 0.0))
    assert not any(database.blob_index.read(rows))


def test_deleted_files_leave_the_index_and_the_others_stay(database, tmp_path):
    keyspaces = [database, PrefixedDatabase(database, 7)]
    written = []
    for first in (2, 100, 200):
        written.append([write(keyspace, range(first, first + 20), seed=n) for n, keyspace in enumerate(keyspaces)])
        database.flush()
    files = sorted(file.name for file in tmp_path.glob("*.blob"))
    listed = set(files)
    index = database.blob_index = blob_index.BlobIndex(str(tmp_path), lambda: listed)
    flush_and_index(database)
    for deleted in (files[1], files[0], files[2]):
        listed.remove(deleted)
        list(index.update())
        for file, by_keyspace in zip(files, written, strict=True):
            for prefix, rows in zip((b"", prefix_of(7)), by_keyspace, strict=True):
                assert index.read(list(rows), prefix) == [kv if file in listed else None for kv in rows.values()]


def test_store_that_was_checked_through_links_as_at_a_restart_is_indexed(tmp_path):
    path, links = tmp_path / "db", tmp_path / "links"
    with closing(Database(str(path))) as database:
        database.require_format(POINTERS_FORMAT)
        rows = write(database, range(2, 50))
        database.flush()
    links.mkdir()
    link_files(str(path), str(links))
    with closing(Database(str(path), read_only=True, links=str(links))) as database:
        database.make_writable()
        shutil.rmtree(links)
        flush_and_index(database)
        assert database.blob_index.read(list(rows)) == list(rows.values())
