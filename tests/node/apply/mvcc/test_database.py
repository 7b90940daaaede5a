"""The database under the store: bounds, the batch being built, failing writes, the cursor."""

import gc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvorum.errors import ApiError
from kvorum.node.apply.mvcc.database import FORMAT, Cursor, Database, NewerFormat, Position
from kvorum.node.apply.mvcc.rows import CURSOR
from kvorum.node.apply.mvcc.scans import BoundedScan, read_known_rows
from kvorum.pb.rpc_pb2 import RangeRequest
from tests.node.apply.mvcc.store import (
    DiskFullError,
    FailingDatabase,
    StoreUnderTest,
    delete_op,
    put_op,
    range_op,
    txn_op,
)


@pytest.fixture
def database(tmp_path: Path) -> Iterator[FailingDatabase]:
    opened = FailingDatabase(str(tmp_path / "db"))
    yield opened
    opened.close()


def row(number: int) -> bytes:
    return b"k" + number.to_bytes(8, "big")


def test_interleaved_scans_keep_own_bounds(database: Database) -> None:
    database.write_unbatched((row(i), b"v") for i in range(100))
    for read in (database.scan, database.keys):
        first = read(row(0), row(60))
        found = []
        for item in first:
            found.append(item)
            assert len(list(database.scan(row(0), row(7)))) == 7
            assert len(list(database.keys(b"a", row(0)))) == 0
        assert len(found) == 60


def test_scan_ignores_writes_made_after_it_started(database: Database) -> None:
    database.write_unbatched((row(i), b"old") for i in range(0, 20, 2))
    database.pending[row(3)] = b"pending"
    database.pending[row(4)] = None
    scan = database.scan(row(0), row(20))
    back = BoundedScan(database, row(0), row(20), reverse=True)
    database.pending[row(5)] = b"later"
    database.write_unbatched([(row(7), b"later"), (row(0), None)])
    expected = [row(i) for i in (0, 2, 3, 6, 8, 10, 12, 14, 16, 18)]
    assert [key for key, _ in scan] == expected
    assert [key for key, _ in back.take(100)] == expected[::-1]


def test_reads_see_uncommitted_batch(database: Database) -> None:
    database.write_unbatched([(b"ka", b"1"), (b"kb", b"2"), (b"kd", b"4")])
    database.pending |= {b"ka": b"one", b"kb": None, b"kc": b"three"}
    assert database.get(b"ka") == b"one"
    assert database.get(b"kb") is None
    assert database.get_many([b"ka", b"kb", b"kc", b"kd", b"ke"]) == [b"one", None, b"three", b"4", None]
    assert list(database.scan(b"k", b"l")) == [(b"ka", b"one"), (b"kc", b"three"), (b"kd", b"4")]
    assert list(read_known_rows(database, b"k", [b"a", b"c", b"d"], b"a", b"d")) == [b"one", b"three", b"4"]
    back = BoundedScan(database, b"k", b"l", reverse=True)
    assert back.take(9) == [(b"kd", b"4"), (b"kc", b"three"), (b"ka", b"one")]
    assert BoundedScan(database, b"k", b"kd", reverse=True).take(9) == [(b"kc", b"three"), (b"ka", b"one")]
    assert list(database.scan_committed(b"k", b"l")) == [(b"ka", b"1"), (b"kb", b"2"), (b"kd", b"4")]


def test_failed_commit_loses_nothing(database: FailingDatabase) -> None:
    """Invariant 11: the rows stay, are readable, and go with the next commit."""
    database.pending[b"ka"] = b"1"
    database.failures = 2
    position = Position(Cursor(7, 3, 2), 5, 100)
    for _ in range(2):
        with pytest.raises(DiskFullError):
            database.commit(position)
        assert database.get(b"ka") == b"1"
        assert database.position.cursor == Cursor()
    database.commit(position)
    assert database.pending == {}
    assert database.position == position
    assert list(database.scan_committed(b"k", b"l")) == [(b"ka", b"1")]


def test_cursor_and_data_persist_atomically(tmp_path: Path) -> None:
    """Invariant 2"""
    path = str(tmp_path / "db")
    database = Database(path)
    assert database.position == Position(Cursor(), 1, 0)
    position = Position(Cursor(index=7, requests_done=3, term=2), revision=5, row_bytes=12)
    database.pending[b"ka"] = b"1"
    database.commit(position)
    assert database.flush() == position.cursor
    database.pending[b"kb"] = b"2"  # never committed
    database.close()
    database = Database(path)
    assert database.position == position
    assert (database.get(b"ka"), database.get(b"kb")) == (b"1", None)
    assert database.files.size_bytes > 0
    database.close()


def test_store_records_lowest_format_version_it_needs(tmp_path: Path) -> None:
    path = str(tmp_path / "db")
    database = Database(path)
    database.commit(Position(Cursor(1, 0, 1), 1, 0))
    assert (database.format, len(database.get(CURSOR) or b"")) == (
        1,
        40,
    )  # as written by releases that know only format 1
    database.require_format(2)
    database.require_format(1)
    database.commit(Position(Cursor(2, 0, 1), 1, 0))
    database.flush()
    database.close()
    database = Database(path)
    assert (database.format, database.position.cursor.index) == (2, 2)
    database.commit(Position(Cursor(3, 0, 1), 1, 0))
    assert database.get(CURSOR) == bytes(7) + b"\3" + bytes(15) + b"\1" + bytes(7) + b"\1" + bytes(8) + b"\2"
    database.close()


@pytest.mark.parametrize("read_only", [False, True])
def test_opening_store_with_newer_format_fails_and_names_versions(tmp_path: Path, read_only: bool) -> None:
    path = str(tmp_path / "db")
    database = Database(path)
    database.commit(Position(Cursor(1, 0, 1), 1, 0))
    database.write_unbatched([(CURSOR, (database.get(CURSOR) or b"") + bytes((FORMAT + 1,)))])
    database.flush()
    database.close()
    for _ in range(2):  # nothing was changed, and no lock is left
        with pytest.raises(
            NewerFormat, match=f"store has format {FORMAT + 1}, but this release supports only up to {FORMAT}"
        ):
            Database(path, read_only=read_only)


def test_checkpoint_contains_flushed_data_but_no_later_writes(tmp_path: Path, database: FailingDatabase) -> None:
    position = Position(Cursor(9, 0, 3), 2, 0)
    database.pending[b"ka"] = b"1"
    database.commit(position)
    database.flush()
    database.checkpoint(str(tmp_path / "checkpoint"))
    database.write_unbatched([(b"ka", b"later")])
    copy = Database(str(tmp_path / "checkpoint"))
    assert copy.position == position
    assert copy.get(b"ka") == b"1"
    copy.close()


def test_second_open_fails_on_database_lock(tmp_path: Path, database: FailingDatabase) -> None:
    with pytest.raises(Exception, match=r"(?i)lock"):
        Database(str(tmp_path / "db"))


def test_defragment_shrinks_the_files(database: FailingDatabase) -> None:
    """C10, MA18"""
    database.write_unbatched((row(i), bytes(1000)) for i in range(2000))
    database.flush()
    database.write_unbatched((row(i), None) for i in range(2000))
    database.flush()
    before = database.files.size_bytes
    database.files.defragment()
    assert database.files.size_bytes < before / 2
    assert list(database.scan(b"k", b"l")) == []


@pytest.mark.slow
def test_requests_create_no_reference_cycles(tmp_path: Path) -> None:
    """Hot processes switch the cyclic collector off: no request may leave a cycle behind."""
    store = StoreUnderTest(tmp_path / "db")
    everything: dict[str, Any] = {"key": b"\0", "range_end": b"\0"}
    orders: list[dict[str, Any]] = [
        {},
        {"limit": 2, "min_mod_revision": 1},
        {"sort_order": 2},
        {"sort_target": 3, "sort_order": 1},
    ]

    def requests() -> None:
        for i in range(1200):
            store.put(b"k%d" % i, b"v", prev_kv=True, lease=1)
        revision = store.revision
        store.txn([put_op(b"a"), range_op(b"a", b"z", limit=3, revision=revision - 5), txn_op([delete_op(b"a", b"c")])])
        for options in orders:
            for at in (0, revision - 5, revision - 1000):
                request = RangeRequest(**everything, revision=at, **options)
                store.send_range(request)
                store.send_range(request, slice_rows=50)
                store.store.begin_range(request.SerializeToString())  # abandoned
        store.stream(RangeRequest(**everything, limit=30))
        store.store.begin_range_stream(RangeRequest(**everything).SerializeToString(), 1).step(5)
        with pytest.raises(ApiError):
            store.get(b"k", revision=revision + 1000)
        store.commit()
        store.store.take_events()
        store.store.history(revision - 1000, max_rows=100, max_bytes=1 << 20, want_prev=True)
        store.hash_kv()
        store.delete(b"\0", b"\0", prev_kv=True)
        store.compact(store.revision)
        store.delete_compacted()

    requests()
    gc.collect()
    gc.disable()
    try:
        requests()
        assert gc.collect() == 0
    finally:
        gc.enable()
    store.reopen()  # so that nothing holds the database's lock
    store.store.close()
