"""Format 3: pointers, blob files, the migration, and costs that must not grow with the store."""

import errno
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from random import Random
from unittest.mock import Mock

import pytest

from kvorum.node.apply.maintenance import reclaimer
from kvorum.node.apply.mvcc import compaction, deltas, large_puts, migration, past
from kvorum.node.apply.mvcc import store as store_module
from kvorum.node.apply.mvcc.engine import check_space, margin_bytes
from kvorum.node.apply.mvcc.errors import ReadFailed
from kvorum.node.apply.mvcc.pointers import POINTER
from kvorum.node.apply.mvcc.rows import CURRENT, HISTORY, VERSIONS
from kvorum.node.apply.mvcc.store_files import BlobUsage
from kvorum.pb.rpc_pb2 import RangeRequest, RangeResponse, RequestOp
from tests.damage.faults import flip_bit
from tests.node.apply.mvcc.store import DiskFullError, StoreUnderTest, finish
from tests.waiting import DEADLINE_S

SIZE = 3000
ALL = (b"\0", b"\0")


@pytest.fixture
def store(tmp_path):
    opened = StoreUnderTest(tmp_path / "db")
    yield opened
    opened.store.close()


@pytest.fixture
def migrated(store):
    store.store.migration.begin(has_keys=False)
    store.commit()
    return store


def fill(store, numbers, size=SIZE):
    for number in numbers:
        store.put(b"%04d" % number, Random(store.revision).randbytes(size), lease=number % 2)
    store.commit()


def reclaim(store):
    """Runs a Reclaimer until it has nothing to do; returns the errors that it logged."""

    def run_in_thread(_name, work):
        work()
        return Mock(is_alive=lambda: False)

    host, logger = Mock(run_in_thread=run_in_thread), Mock()
    keyspaces = Mock(default=Mock(store=store.store), reclaims=0, used_bytes=lambda: store.store.sizes()[1])
    health, scrubber = Mock(corruption=""), Mock(is_done=True)
    running = reclaimer.Reclaimer(keyspaces, health, scrubber, host, logger)
    for now in range(50):
        host.now = lambda now=now: now
        running.tick(now)
        running.run_slice()
    return " ".join(call.kwargs["error"] for call in logger.error.call_args_list)


@pytest.mark.slow
def test_value_is_stored_once_and_only_format_3_has_blob_files(store):
    fill(store, range(200))
    store.database.files.defragment()
    assert store.database.files.size_bytes > 2 * 200 * SIZE and not list(store.path.glob("*.blob"))
    in_use = store.store.mvcc.history_bytes
    store.store.migration.begin(has_keys=True)
    store.commit()
    assert not reclaim(store)
    assert not store.store.migration.in_progress
    assert 200 * SIZE < store.database.files.blob_usage.size_bytes < store.database.files.size_bytes < 1.1 * 200 * SIZE
    store.reopen()
    assert (store.database.format, store.store.mvcc.history_bytes) == (3, in_use)
    assert store.database.files.unlisted_files() == []


@pytest.mark.slow
def test_blob_migration_resumes_after_crash_at_every_step(store, tmp_path, monkeypatch):
    """A copy of the open database is what a kill leaves, both before and after the step is flushed."""
    monkeypatch.setattr(migration, "SLICE_BYTES", 3 * SIZE)
    fill(store, [*range(12), 3, 4])
    fill(store, [5], 10)
    store.delete(b"0007")
    store.commit()
    store.database.flush()
    expected = store.get(*ALL), store.get(*ALL, revision=13), store.hash_kv()

    def crash():
        copy = StoreUnderTest(shutil.copytree(store.path, tmp_path / "copy"))
        assert (copy.get(*ALL), copy.get(*ALL, revision=13), copy.hash_kv()) == expected
        if copy.database.format < 3:  # the WAL replays the entry
            copy.store.migration.begin(has_keys=True)
            copy.commit()
        assert not reclaim(copy)
        assert (copy.get(*ALL), copy.get(*ALL, revision=13), copy.hash_kv()) == expected
        assert sum(stored[0] == POINTER for _, stored in copy.database.scan_table(CURRENT)) == 10
        assert not copy.store.migration.in_progress
        copy.store.close()
        shutil.rmtree(copy.path)

    store.database._db.set_options({"disable_auto_compactions": "true"})  # no file may vanish during a copy
    running = store.store.migration
    running.begin(has_keys=True)
    for step in (running.step, store.commit, *[running.step] * 4, running.finish):
        step()
        crash()
        store.database.flush()
        crash()
        if running.has_rows and not store.database.pending:
            store.database.failures = 1
            with pytest.raises(DiskFullError):
                running.step()


@pytest.mark.slow
@pytest.mark.parametrize("is_committed", [False, True])
def test_sliced_range_keeps_values_overwritten_and_compacted_meanwhile(migrated, is_committed):
    fill(migrated, range(1100))
    migrated.put(b"1099", bytes(SIZE))
    if is_committed:
        migrated.commit()
    expected = migrated.get(*ALL)
    reading = migrated.store.begin_range(RangeRequest(key=b"\0", range_end=b"\0").SerializeToString())
    assert reading.step(10) is None
    fill(migrated, range(1100), 1)
    migrated.compact(migrated.revision)
    migrated.delete_compacted(50)
    migrated.database.files.defragment()
    assert RangeResponse.FromString(finish(reading, 100)) == expected


@pytest.mark.slow
def test_large_range_knows_its_size_before_it_loads_a_value(migrated):
    fill(migrated, range(800))
    migrated.database.get_history = Mock(wraps=migrated.database.get_history)
    reading = migrated.store.begin_range(RangeRequest(key=b"\0", range_end=b"\0").SerializeToString())
    assert reading.is_known_large and not migrated.database.get_history.called
    assert reading.expected_bytes == pytest.approx(len(finish(reading, 100)), rel=0.01)


def test_previous_values_are_loaded_on_demand(migrated):
    fill(migrated, [1, 1])
    events = migrated.store.take_events()
    migrated.store.load_previous(events)
    assert events[1][1][0][3] == events[0][1][0][2]


@pytest.fixture
def with_garbage(migrated, monkeypatch):
    monkeypatch.setattr(reclaimer, "MIN_GARBAGE_BYTES", 1)
    for survivor in range(8):
        fill(migrated, [100 + survivor, *range(20)])
        migrated.database.flush()
    migrated.compact(migrated.revision)
    migrated.delete_compacted()


def test_damaged_blob_file_is_not_rewritten_and_writes_continue(migrated, with_garbage):
    oldest = min(migrated.path.glob("*.blob"))
    flip_bit(oldest, 1000)
    assert oldest.name in reclaim(migrated)
    fill(migrated, [1])


@pytest.mark.slow
def test_garbage_among_live_values_is_freed_if_the_disk_has_space(migrated, with_garbage, monkeypatch):
    expected = migrated.get(*ALL)
    with monkeypatch.context() as patched:
        patched.setattr(os, "posix_fallocate", Mock(side_effect=OSError(errno.EDQUOT, "Disk quota exceeded")))
        assert "Disk quota exceeded" in reclaim(migrated)
    assert migrated.database.files.size_bytes > 160 * SIZE
    assert not reclaim(migrated)
    assert migrated.database.files.size_bytes < 2 * 28 * SIZE
    migrated.database.files.defragment()
    assert (migrated.database.files.blob_usage.garbage_bytes, migrated.get(*ALL)) == (0, expected)


def test_defragmentation_takes_steps_that_fit_on_the_disk(migrated, with_garbage, monkeypatch):
    expected, database = migrated.get(*ALL), migrated.database
    database.files.rewrite_tables()
    free_bytes = margin_bytes(database.files.unflushed_bytes) + database.files.table_bytes + 22 * SIZE
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=free_bytes))
    database.files.defragment()
    assert (database.files.blob_usage.garbage_bytes, migrated.get(*ALL)) == (0, expected)


@pytest.mark.parametrize("tiny_keys", [0, 1500])
def test_deleted_small_values_are_freed_without_a_defragmentation(migrated, monkeypatch, tiny_keys):
    monkeypatch.setattr(reclaimer, "MIN_GARBAGE_BYTES", 1)
    fill(migrated, range(500), size=800)
    fill(migrated, range(5000, 5000 + tiny_keys), size=1)
    migrated.database.files.defragment()
    assert not reclaim(migrated)
    before = migrated.database.files.size_bytes
    migrated.delete(b"0", b"5")
    migrated.commit()
    migrated.compact(migrated.revision)
    migrated.delete_compacted()
    assert not reclaim(migrated)
    assert migrated.database.files.size_bytes < before - 700_000


def test_deleted_rows_of_any_table_are_freed_also_after_a_restart(migrated, monkeypatch):
    monkeypatch.setattr(reclaimer, "MIN_GARBAGE_BYTES", 1)
    for value in (bytes(500), None):
        migrated.database.write_unbatched([(b"x%04d" % number, value) for number in range(1000)])
        migrated.database.flush()
    migrated.reopen()
    assert migrated.database.files.size_bytes > 500_000
    assert not reclaim(migrated)
    assert migrated.database.files.size_bytes < 20_000


def test_store_with_few_deleted_rows_is_not_rewritten(migrated, monkeypatch):
    monkeypatch.setattr(reclaimer, "MIN_GARBAGE_BYTES", 1)
    fill(migrated, range(1000), size=1)
    migrated.database.files.defragment()
    migrated.delete(b"0000", b"0100")
    migrated.commit()
    migrated.compact(migrated.revision)
    migrated.delete_compacted()
    files = set(migrated.path.glob("*.sst"))
    assert not reclaim(migrated)
    assert set(migrated.path.glob("*.sst")) == files


def test_rewrite_that_would_come_close_to_the_nospace_alarm_is_rejected(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=80 << 20))
    check_space(str(tmp_path), 1 << 20, 10 << 20)
    with pytest.raises(Exception, match="No space left"):
        check_space(str(tmp_path), 1 << 20, 60 << 20)


def test_many_small_blob_files_trigger_rewrite():
    assert reclaimer.needs_rewrite(BlobUsage(200, 1 << 20, 0), 1 << 20)
    assert not reclaimer.needs_rewrite(BlobUsage(200, 1 << 31, 1 << 29), 1 << 31)


def test_close_during_a_defragmentation_loses_nothing(migrated):
    fill(migrated, range(10))
    expected = migrated.get(*ALL)
    database, started = migrated.database, threading.Event()

    def rewrite():
        for _ in range(10_000):
            database.files.defragment()
            started.set()

    with ThreadPoolExecutor(1) as pool:
        rewriting = pool.submit(rewrite)
        assert started.wait(DEADLINE_S)
        migrated.reopen()
        with pytest.raises(Exception, match=r"Shutdown in progress|already closed"):
            rewriting.result()
    assert migrated.get(*ALL) == expected


@pytest.mark.parametrize("damage", ["flip", "truncate", "delete"])
def test_damaged_blob_file_fails_reads_with_file_name(migrated, damage):
    for _ in range(2):
        fill(migrated, range(10))
        migrated.reopen()
    _, file = sorted(migrated.path.glob("*.blob"))
    data = file.read_bytes()
    file.write_bytes(data[:1000] + bytes([data[1000] ^ 1]) + data[1001:] if damage == "flip" else data[:5000])
    if damage == "delete":
        file.unlink()
    for read in (lambda: migrated.get(b"0000"), lambda: migrated.get(*ALL), migrated.hash_kv):
        with pytest.raises(ReadFailed) as raised:
            read()
        assert "the store is corrupt" in raised.value.status.message and file.name in str(raised.value)
    del raised
    assert migrated.get(*ALL, keys_only=True).count == 10


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_paginated_range_under_writes_is_consistent_and_reads_history_once(migrated, seed, monkeypatch):
    random = Random(seed)
    fill(migrated, range(0, 2000, 2), random.choice((5, SIZE)))
    at, expected = migrated.revision, list(migrated.get(*ALL).kvs)
    monkeypatch.setattr(past, "SHORT_SCAN_KEYS", -1)
    monkeypatch.setattr(past, "scan_versions", None)
    found, start = [], b"\0"
    while len(found) < len(expected):
        for _ in range(100):
            key = b"%04d" % random.randrange(2100)
            if random.random() < 0.4:
                migrated.delete(key)
            else:
                migrated.put(key, bytes(random.choice((5, SIZE))))
            if random.random() < 0.02:
                migrated.commit()
        page = migrated.get(start, b"\0", revision=at, limit=50)
        assert page.count == len(expected) - len(found)
        found += page.kvs
        start = found[-1].key + b"\0"
    assert found == expected
    assert list(migrated.get(*ALL, revision=at, sort_order="DESCEND").kvs) == expected[::-1]
    retained = migrated.store.mvcc.deltas
    assert retained.log.read_rows == migrated.revision - at
    retained.evict_idle(0)
    retained.evict_idle(deltas.IDLE_S)
    delta = retained.get(start, None, at)
    assert delta.work == 0
    delta.advance(1)
    assert retained.log.read_rows == migrated.revision - at + 1


@pytest.mark.parametrize("is_committed", [False, True])
def test_past_revision_page_is_sliced_when_skipping_many_newer_keys(migrated, is_committed, monkeypatch):
    monkeypatch.setattr(past, "MAX_SKIPPED", 20)
    fill(migrated, [0, *range(500, 510)], 1)
    at = migrated.revision
    for number in range(1, 100):
        migrated.put(b"%04d" % number)
    if is_committed:
        migrated.commit()
    reading = migrated.store.begin_range(
        RangeRequest(key=b"0", range_end=b"1", revision=at, limit=2).SerializeToString()
    )
    assert reading.step(10) is None
    assert [kv.key for kv in RangeResponse.FromString(finish(reading, 10)).kvs] == [b"0000", b"0500"]


@pytest.mark.parametrize("hashes", [False, True])
def test_compaction_scans_whole_store_only_if_hash_check_is_enabled(migrated, hashes, monkeypatch):
    monkeypatch.setattr(store_module, "MAX_HASHED_KEYS", 100)
    fill(migrated, range(1000), 5)
    migrated.compact(migrated.revision)
    migrated.delete_compacted()
    migrated.store.hashes_compactions = hashes
    fill(migrated, range(5))
    migrated.compact(migrated.revision)
    migrated.commit()
    assert migrated.store.compaction.step(10) != hashes
    migrated.delete_compacted()
    assert (migrated.store.compaction.hash_of(migrated.revision) is not None) == hashes


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_compaction_by_history_walk_and_by_full_scan_give_same_rows_and_size(tmp_path, seed, monkeypatch):
    results = []
    for factor in (0, 1, 10):
        monkeypatch.setattr(compaction, "SCAN_FACTOR", factor)
        random, store = Random(seed), StoreUnderTest(tmp_path / str(factor))
        for round_ in range(4):
            if round_ == 1:
                store.store.migration.begin(has_keys=True)
            for _ in range(60):
                key = b"k" + bytes(random.choices(b"\0\x01\xff", k=random.randrange(3)))
                store.put(key, bytes(random.choice((0, SIZE))))
                if random.random() < 0.3:
                    store.delete(key, random.choice((b"", b"l")))
            store.compact(store.revision - random.randrange(5))
            store.commit()
            if round_ == 2:
                deleted = store.store.compaction.deleted_versions
                while store.store.compaction.deleted_versions == deleted:
                    store.store.compaction.step(2)
                store.reopen()
            store.delete_compacted(1)
        history, versions = (list(store.database.scan_table(table)) for table in (HISTORY, VERSIONS))
        retained = sum(len(row + kv) for row, kv in history) + sum(len(row) + (size == b"t") for row, size in versions)
        assert store.store.mvcc.history_bytes - store.store.compaction.freed_bytes == retained
        results.append((history, versions))
        store.store.close()
    assert results[0] == results[1] == results[2]


def history_with_previous(store, revision):
    return store.store.history(revision, max_rows=1000, max_bytes=1 << 30, want_prev=True)


@pytest.mark.slow
@pytest.mark.parametrize("max_revisions", [4, 1000])
def test_catch_up_finds_the_same_events_with_and_without_the_table_of_large_puts(migrated, monkeypatch, max_revisions):
    monkeypatch.setattr(large_puts, "MAX_BYTES", 45 * max_revisions)
    store, random = migrated, Random(max_revisions)

    def write(key):
        if random.random() < 0.2:
            return RequestOp(request_delete_range={"key": key})
        return RequestOp(request_put={"key": key, "value": random.randbytes(random.choice((10, SIZE, SIZE)))})

    for _ in range(100):
        store.txn(map(write, random.sample([b"a", b"b", b"c", b"d", b"e"], random.choice((1, 1, 3)))))
    store.commit()
    store.store.compact_to(20)
    known = sorted({put[0] for put in map(store.store.mvcc.large_puts.first_from, range(store.revision + 1)) if put})
    assert 0 < len(known) <= max_revisions and known[0] > 20
    starts = range(20, store.revision + 1)
    with_table = [history_with_previous(store, revision) for revision in starts]
    store.store.mvcc.large_puts = large_puts.LargePuts()
    assert with_table == [history_with_previous(store, revision) for revision in starts]


def test_catch_up_of_large_updates_needs_no_seek(migrated, monkeypatch):
    fill(migrated, range(10))
    values = [kv.SerializeToString() for kv in migrated.get(*ALL).kvs]
    fill(migrated, range(10))
    monkeypatch.delattr(past.PastVersions, "stored")
    events, _ = history_with_previous(migrated, migrated.revision - 9)
    assert [changes[0][3] for _, changes in events] == values
