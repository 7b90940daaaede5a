"""Pins retain revisions below the compacted one, and their number does not slow down other reads."""

from weakref import WeakSet

import pytest

from kvorum.node.apply.reads.txn import TxnRead
from kvorum.pb.rpc_pb2 import TxnRequest
from tests.node.apply.mvcc.store import StoreUnderTest, range_op


@pytest.fixture
def store(tmp_path):
    opened = StoreUnderTest(tmp_path)
    for _ in range(8):
        opened.put(b"a")
    opened.commit()
    yield opened
    opened.store.close()


@pytest.mark.parametrize(("pinned", "oldest"), [((), 6), ((8,), 6), ((4,), 4), ((5, 3, 8), 3)])
def test_revisions_from_the_oldest_pin_or_the_compaction_on_are_retained(store, pinned, oldest):
    mvcc = store.store.mvcc
    pins = [mvcc.pin(revision) for revision in pinned]
    store.compact(6)
    assert mvcc.oldest_revision == oldest
    assert list(filter(mvcc.retains, range(10))) == list(range(oldest, 10))
    pins.clear()
    assert list(filter(mvcc.retains, range(10))) == [6, 7, 8, 9]


def test_transaction_pins_its_ranges_without_reading_the_other_pins(store):
    class UnreadablePins(WeakSet):
        def __iter__(self):
            pytest.fail("the time would grow with the square of the ranges")

    mvcc = store.store.mvcc
    mvcc.pins = UnreadablePins()
    read = TxnRead(mvcc, TxnRequest(success=[range_op(b"a")] * 50).SerializeToString(), b"")
    read.hold_at_most(1000)
    assert len(mvcc.pins) == 50
