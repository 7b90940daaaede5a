"""Invariant 9: a step is limited by the bytes that it passes, wherever the large values and long keys are."""

from contextlib import closing
from itertools import pairwise
from unittest.mock import Mock

import pytest

from kvorum.node.apply.mvcc import compares
from kvorum.node.apply.mvcc.compaction import Compaction
from kvorum.node.apply.mvcc.database import Database, HistoryView
from kvorum.node.apply.mvcc.ranges import RangeRead
from kvorum.node.apply.mvcc.sliced_read import SlicedRead
from kvorum.node.apply.mvcc.steps import Work
from kvorum.node.apply.mvcc.txn import WriteTxn, run_delete_range, run_txn
from kvorum.node.apply.reads import txn as read_txn
from kvorum.node.apply.reads.sliced import SLICE_ROWS
from kvorum.node.check import MAX_TENANT_KEY_BYTES
from kvorum.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, TxnRequest
from tests.node.apply.call_sizes import record_sizes
from tests.worst_step import actions
from tests.worst_step.member import MeasuredMember

LARGE_ROWS = 40
LARGE_BYTES = 300 << 10
MAX_STEP_BYTES = 3 << 20
"""A quarter of what the large rows hold."""


def open_member(path, large):
    """Its first row is a pointer to a short value, so no estimate from that row holds for the others."""
    member = MeasuredMember(path)
    member.send_writes([PutRequest(key=actions.key(0), value=bytes(2000))])
    for number in range(1, 1 + LARGE_ROWS):
        key, value = actions.key(number), bytes([number]) * LARGE_BYTES
        member.send_writes([PutRequest(key=key, value=value) if large == "values" else PutRequest(key=key + value)])
    return closing(member)


@pytest.fixture(scope="module", params=["values", "keys"])
def member(request, tmp_path_factory):
    with open_member(tmp_path_factory.mktemp("member"), request.param) as member:
        yield member


@pytest.fixture(scope="module")
def drained(tmp_path_factory):
    """Its keys exist only at the previous revision."""
    with open_member(tmp_path_factory.mktemp("drained"), "values") as member:
        actions.delete(member, span="all", prev_kv=False, caller="root")
        yield member


def bytes_per_slice(member, **options):
    request = actions.range_request(member, span="all", limit=0, **options)
    read = RangeRead(member.tenant.store.mvcc, request, b"")
    totals = [0]
    while read.step_in_pieces(SLICE_ROWS) is None:
        totals.append(read._read_bytes)
    totals.append(read._read_bytes)
    assert max(totals) > LARGE_ROWS * LARGE_BYTES or read.scanned_bytes > LARGE_ROWS * LARGE_BYTES
    return [after - before for before, after in pairwise(totals)]


@pytest.mark.parametrize(("order", "target"), [("NONE", "KEY"), ("ASCEND", "VALUE")])
def test_slice_of_a_range_passes_few_large_rows(member, order, target):
    assert max(bytes_per_slice(member, age="now", returns="values", order=order, target=target)) < MAX_STEP_BYTES


@pytest.mark.parametrize("returns", ["values", "keys_only"])
@pytest.mark.parametrize("target", ["KEY", "VERSION", "VALUE"])
def test_slice_of_a_past_range_loads_few_large_values(drained, returns, target):
    sizes = bytes_per_slice(drained, age="previous", returns=returns, order="ASCEND", target=target)
    assert max(sizes) < MAX_STEP_BYTES


@pytest.mark.parametrize("returns", ["values", "keys_only", "count_only"])
def test_step_of_a_txn_loads_few_past_values_of_single_keys(drained, returns, monkeypatch):
    get = actions.range_request(drained, span="one", age="previous", limit=0, returns=returns)
    get.key = actions.key(1)
    loaded = []
    record_sizes(monkeypatch, HistoryView, "get", loaded, lambda *_: LARGE_BYTES)
    running = run_txn(WriteTxn(drained.tenant.store.mvcc), TxnRequest(success=[{"request_range": get}] * LARGE_ROWS))
    totals = [0, *(sum(loaded) for _ in running), sum(loaded)]
    assert len(loaded) == (0 if returns == "count_only" else LARGE_ROWS)
    assert max(after - before for before, after in pairwise(totals)) < MAX_STEP_BYTES


def test_slice_of_a_sorted_stream_loads_few_large_values(drained):
    request = actions.range_request(drained, span="all", age="previous", limit=0, returns="values", target="VALUE")
    stream = drained.tenant.store.begin_range_stream(request.SerializeToString(), 1 << 20)
    totals = [0]
    while stream.step(SLICE_ROWS) is None:
        totals.append(stream.sorted_bytes)
    assert stream.sorted_bytes > 2 * LARGE_ROWS * LARGE_BYTES  # the rows, and their sort keys
    assert max(after - before for before, after in pairwise(totals)) < MAX_STEP_BYTES


def test_compares_of_large_rows_take_many_steps(member):
    scans = compares.open_compares(member.tenant.store.mvcc, actions.compares(1, "all", "VALUE"))
    assert len(list(compares.scans_hold(scans, Work()))) >= LARGE_ROWS * LARGE_BYTES // MAX_STEP_BYTES


def test_lookups_in_history_make_a_short_range_sliced(tmp_path):
    with closing(MeasuredMember(tmp_path)) as member:
        actions.keys(member, count=384, value_bytes=8, leased=False, shape=(128,))
        request = actions.range_request(member, span="all", age="now", limit=0, returns="values")
        store = member.tenant.store
        assert isinstance(store.begin_range(request.SerializeToString()), bytes)
        request.revision = store.revision
        actions.delete(member, span="all", prev_kv=False, caller="root")
        for _ in range(2):  # the second finds the changed keys ready
            assert isinstance(store.begin_range(request.SerializeToString()), SlicedRead)


def test_long_keys_are_deleted_and_compacted_in_small_batches(tmp_path, monkeypatch):
    with open_member(tmp_path, "keys") as member:
        committed, compacted = [], []
        record_sizes(monkeypatch, Database, "commit", committed, lambda database, _: sum(map(len, database.pending)))
        record_sizes(monkeypatch, Compaction, "_delete_versions", compacted, lambda _, rows: sum(map(len, rows)))
        actions.delete(member, span="all", prev_kv=False, caller="root")
        actions.compact(member, age="now", physical=True)
    for sizes in (committed, compacted):
        assert sum(sizes) > LARGE_ROWS * LARGE_BYTES
        assert max(sizes) < 2 * MAX_STEP_BYTES


def test_step_of_a_delete_passes_few_long_keys(tmp_path):
    with closing(MeasuredMember(tmp_path)) as member:
        actions.long_keys(member, key_bytes=MAX_TENANT_KEY_BYTES, leased=False)
        mvcc = member.tenant.store.mvcc
        deleting = run_delete_range(WriteTxn(mvcc), DeleteRangeRequest(key=b"\0", range_end=b"\0"))
        remaining = [len(mvcc.current.index), *(len(mvcc.current.index) for _ in deleting), 0]
    assert max(before - after for before, after in pairwise(remaining)) * MAX_TENANT_KEY_BYTES <= 300 << 10


def test_many_range_compares_are_opened_once(tmp_path, monkeypatch):
    member = MeasuredMember(tmp_path)
    actions.keys(member, count=1000, value_bytes=8, leased=False, shape=(128,))
    open_compares = Mock(wraps=read_txn.open_compares)
    monkeypatch.setattr(read_txn, "open_compares", open_compares)
    member.outcomes.clear()
    actions.txn_of_compares(member, "root", count=128, span="ten", target="VALUE")
    assert (open_compares.call_count, member.outcomes) == (1, {"": 1})
    member.close()
