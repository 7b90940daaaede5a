"""Invariant 9: no step measures, covers or frees all changes of a large watched revision."""

from contextlib import closing
from itertools import pairwise

import pytest

from kvorum.base.runtime.memory import shares
from kvorum.node.apply import event_feed
from kvorum.node.apply.mvcc import history, steps, txn
from kvorum.node.apply.mvcc.database import HistoryView
from kvorum.node.apply.mvcc.past import PastVersions
from kvorum.node.links.events import Oversized
from kvorum.node.watch import registry
from tests.node.apply.call_sizes import record_sizes
from tests.worst_step import actions
from tests.worst_step.member import MeasuredMember

KEYS = 640
STEP_ROWS = 20
SHARES = {"fits": 1 << 30, "fits until its values are loaded": 500 << 10, "is oversized": 200 << 10}


@pytest.mark.parametrize("case", SHARES)
def test_each_call_passes_the_changes_of_one_step(tmp_path, monkeypatch, case):
    with closing(MeasuredMember(tmp_path)) as member:
        actions.keys(member, count=KEYS, value_bytes=1100, leased=False, shape=(128,))
        actions.watches(member, count=1, ranges="same", prev_kv=True)
        monkeypatch.setattr(steps, "STEP_ROWS", STEP_ROWS)
        monkeypatch.setattr(txn, "_FREED_PER_ROW", 1)
        monkeypatch.setattr(shares, "events", SHARES[case])
        passed, discarded, announced = [], [0], []
        for module in (history, event_feed, txn):
            record_sizes(monkeypatch, module, "memory_of", passed, lambda items: len(items) * (type(items) is list))
        record_sizes(monkeypatch, Oversized, "cover_keys", passed, lambda _bounds, keys: len(keys))
        record_sizes(monkeypatch, txn.WriteTxn, "release_earlier_changes", discarded, lambda it: len(it._discarded))
        record_sizes(monkeypatch, event_feed, "encode_oversized", announced, lambda _revision, keys: vars(keys).copy())
        actions.delete(member, span="all", prev_kv=False, caller="root")
    assert 0 < max(passed) <= STEP_ROWS
    assert (len(set(discarded)) > 10) == (case == "is oversized")
    bounds = [(keys["first_key"], keys["last_key"]) for keys in announced]
    assert bounds == ([] if case == "fits" else [(actions.key(0), actions.key(KEYS - 1))])


def test_step_of_a_catch_up_looks_up_few_previous_values(tmp_path, monkeypatch):
    with closing(MeasuredMember(tmp_path)) as member:
        actions.keys(member, count=KEYS, value_bytes=1100, leased=False, shape=(128,))
        actions.delete(member, span="all", prev_kv=False, caller="root")
        monkeypatch.setattr(history, "STEP_ROWS", STEP_ROWS)
        store = member.tenant.store
        lookups = []
        record_sizes(monkeypatch, PastVersions, "stored", lookups, lambda _versions, _key: 1)
        record_sizes(monkeypatch, HistoryView, "get_many", lookups, lambda _view, rows: len(rows))
        totals = [sum(lookups) for _ in store.history_steps(store.revision, max_rows=1, max_bytes=1, want_prev=True)]
    assert sum(lookups) == 2 * KEYS
    per_step = [after - before for before, after in pairwise([0, *totals, sum(lookups)])]
    assert max(per_step) <= 2 * STEP_ROWS // history.LOOKUP_ROWS


def test_step_of_a_catch_up_loads_few_large_previous_values(tmp_path, monkeypatch):
    with closing(MeasuredMember(tmp_path)) as member:
        actions.keys(member, count=8, value_bytes=300 << 10, leased=False, shape=(1,))
        actions.delete(member, span="all", prev_kv=False, caller="root")
        monkeypatch.setattr(history, "STEP_BYTES", 500 << 10)
        store = member.tenant.store
        loads = []
        record_sizes(monkeypatch, HistoryView, "get_many", loads, lambda _view, rows: len(rows))
        totals = [sum(loads) for _ in store.history_steps(store.revision, max_rows=1, max_bytes=1, want_prev=True)]
    assert sum(loads) == 8
    assert max(after - before for before, after in pairwise([0, *totals, sum(loads)])) <= 2


def test_step_of_a_catch_up_passes_few_large_values_of_other_keys(tmp_path, monkeypatch):
    with closing(MeasuredMember(tmp_path)) as member:
        actions.keys(member, count=8, value_bytes=300 << 10, leased=False, shape=(1,))
        member.reopen()
        monkeypatch.setattr(history, "STEP_ROWS", (500 << 10) // steps.ROW_BYTES)
        passed = []
        record_sizes(monkeypatch, history, "key_of", passed, lambda _row: 1)
        other = history.KeyRanges([(b"other", b"otherwise")])
        reading = member.tenant.store.history_steps(2, max_rows=1000, max_bytes=1 << 20, ranges=other)
        totals = [sum(passed) for _ in reading]
    assert sum(passed) == 8
    assert max(after - before for before, after in pairwise([0, *totals, sum(passed)])) <= 2


def test_changes_of_the_compacted_revision_are_filtered_in_steps(monkeypatch):
    monkeypatch.setattr(history, "STEP_ROWS", STEP_ROWS)
    changes = [(False, b"%d" % (number % 50), b"%d" % number, None) for number in range(100)]
    assert len(list(history._last_change_per_key(changes))) == len(changes) // STEP_ROWS
    assert steps.run_to_end(history._last_change_per_key(changes)) == changes[50:]


def test_watchers_of_an_oversized_revision_are_handed_back_in_steps(tmp_path, monkeypatch):
    with closing(MeasuredMember(tmp_path)) as member:
        actions.keys(member, count=KEYS, value_bytes=1100, leased=False, shape=(128,))
        actions.watches(member, count=100, ranges="keys", prev_kv=True)
        monkeypatch.setattr(shares, "events", SHARES["is oversized"])
        monkeypatch.setattr(registry, "SLICE_MOVES", STEP_ROWS)
        handed_back, remaining = [], []
        record_sizes(monkeypatch, registry, "encode_oversized", handed_back, lambda *arguments: len(arguments[-1]))
        record_sizes(monkeypatch, registry.Registry, "_continue_sliced_work", remaining, lambda it, *_: it.watchers)
        actions.delete(member, span="all", prev_kv=False, caller="root")
    assert handed_back == [STEP_ROWS] * 5
    assert remaining == [80, 60, 40, 20]
