"""Reads of past revisions share the history that they read, and their steps are bounded. Work is counted in rows."""

from random import Random

import pytest

from kvorum.base.runtime.memory import shares
from kvorum.node.apply.mvcc import change_log, deltas, past
from kvorum.node.apply.reads.txn import MAX_PAST_OPENS, TxnRead
from kvorum.pb.rpc_pb2 import TxnRequest, TxnResponse
from tests.node.apply.mvcc.meter import Meter
from tests.node.apply.mvcc.store import StoreUnderTest, keys, put_op, range_op


@pytest.fixture
def meter(monkeypatch):
    return Meter(monkeypatch)


@pytest.fixture
def store(tmp_path, meter):
    opened = StoreUnderTest(tmp_path / "db")
    opened.txn([put_op(b"%04d" % number) for number in range(300)])
    yield opened
    opened.store.close()


def test_small_past_ranges_do_not_read_later_large_transactions(store, meter):
    at = store.revision
    store.txn([put_op(b"other/%d" % number) for number in range(1000)])
    store.commit()
    for number in range(20):
        assert store.get(b"%04d" % number, b"%04d" % (number + 3), revision=at).count == 3
    assert meter.rows <= 20 * 5


@pytest.mark.parametrize("max_deltas", [deltas.MAX_DELTAS, 1])
def test_concurrent_paged_lists_read_each_write_once(store, meter, monkeypatch, max_deltas):
    monkeypatch.setattr(deltas, "MAX_DELTAS", max_deltas)
    revisions = [store.put(b"other").header.revision for _ in range(100)]
    for page in range(3):
        for _ in range(100):
            store.put(b"other")
        store.commit()
        for at in revisions:
            assert keys(store.get(b"%04d" % page, b"1", revision=at, limit=1)) == [b"%04d" % page]
    assert store.store.mvcc.deltas.log.read_rows == store.revision - revisions[0]
    assert meter.rows <= 400 + 5 * 300


def test_transaction_opens_its_past_ranges_in_steps_and_pins_them(store, meter):
    at = store.revision
    for _ in range(100):
        store.put(b"0000", b"newer")
    store.commit()
    request = TxnRequest(success=[range_op(b"0000", b"0020", revision=at, sort_target="MOD")] * 128)
    read = TxnRead(store.store.mvcc, request.SerializeToString(), b"")
    assert meter.rows <= MAX_PAST_OPENS * 250
    store.compact(store.revision)
    store.commit()
    assert not store.store.compaction.step(1000)
    response, longest = meter.run(lambda: read.step(1000))
    assert longest <= 250
    listed = [[kv.value for kv in item.response_range.kvs] for item in TxnResponse.FromString(response).responses]
    assert listed == [[b""] * 20] * 128


@pytest.mark.parametrize("max_bytes", [3000, 30_000, 1 << 20])
def test_past_lists_are_exact_while_their_caches_evict(store, monkeypatch, max_bytes):
    monkeypatch.setattr(shares, "changed_keys", max_bytes)
    monkeypatch.setattr(change_log, "CHUNK_ROWS", 5)
    monkeypatch.setattr(past, "SHORT_SCAN_KEYS", -1)
    random, lists = Random(max_bytes), {}
    for _ in range(150):
        lists[store.revision] = list(store.get(b"0000", b"0030").kvs)
        key = b"%04d" % random.randrange(30)
        store.delete(key) if random.random() < 0.4 else store.put(key, random.randbytes(2))
        if random.random() < 0.2:
            store.commit()
        at, start, step = random.choice(list(lists)), b"%04d" % random.randrange(30), random.choice((1, -1))
        expected = [kv for kv in lists[at] if kv.key >= start][::step]
        page = store.get(start, b"0030", revision=at, limit=5, sort_order="ASCEND" if step > 0 else "DESCEND")
        assert (list(page.kvs), page.count) == (expected[:5], len(expected))
    chunks = store.store.mvcc.deltas.log._chunks
    assert sum(chunk.size_bytes for chunk in chunks) <= max_bytes // 4


def test_step_of_a_hash_reads_few_large_values(store):
    for number in range(12):
        store.put(b"large/%d" % number, bytes(1 << 20))
    store.commit()
    for read in (store.store.begin_hash_kv(b""), store.store.begin_hash()):
        steps = 1
        while read.step(1000) is None:
            steps += 1
        assert steps >= 6
