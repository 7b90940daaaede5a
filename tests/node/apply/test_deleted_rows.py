"""Invariant 9: no call of RocksDB passes many deleted rows, and a list does not pay for them."""

import pytest

from kvorum import errors
from kvorum.node.apply.maintenance.scrubber import Scrubber
from kvorum.node.apply.mvcc import past, scans
from kvorum.node.links.requests import REVISION_EVENTS, Op
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.usage_pb2 import UsageRequest, UsageResponse
from kvorum.server.watch.options import PREV
from tests.node.apply.keyspace_member import Member
from tests.node.apply.mvcc.meter import Meter
from tests.node.apply.mvcc.store import delete_op, finish, outcome, put_op, range_op

KEYS = [b"q/%04d" % number for number in range(1001)]
LIVE = KEYS[::500]
QUEUE = {"key": b"q/", "range_end": b"q0"}
MAX_MOVE = 4 * scans.MAX_SKIPPED
"""Far fewer than the rows between two live keys."""


class Drained:
    """A keyspace in which all but three keys were deleted before the revision `revision`, which is past."""

    def __init__(self, path, monkeypatch, is_named, stage):
        monkeypatch.setattr(scans, "WIDER_LIMITS", (MAX_MOVE // 2, MAX_MOVE))
        self.meter = Meter(monkeypatch)
        self.member = Member(path)
        self.address = self.member.create("tenant") if is_named else b""
        self.write(rpc.TxnRequest(success=[put_op(key, b"v") for key in KEYS]))
        self.write(rpc.TxnRequest(success=[delete_op(KEYS[first + 1], KEYS[first + 500]) for first in (0, 500)]))
        self.revision = rpc.PutResponse.FromString(self.write(rpc.PutRequest(key=b"other"))).header.revision
        self.write(rpc.PutRequest(key=LIVE[1], value=b"newer"))
        self.member.advance(0.1)
        if stage != "deleted":
            self.write(rpc.CompactionRequest(revision=self.revision, physical=True))
        if stage == "restarted":
            self.member.restart()
        self.meter.reset()

    def write(self, request):
        return self.member.write(self.address, request)

    def read(self, op, request=b""):
        return self.member.read(self.address, op, request)

    def list(self, **options):
        response = rpc.RangeResponse.FromString(self.read(Op.RANGE, rpc.RangeRequest(**QUEUE | options)))
        return [kv.key for kv in response.kvs]

    @property
    def store(self):
        machine = self.member.machine
        return next(iter(machine.keyspaces.named.values())).store if self.address else machine.keyspaces.default.store


@pytest.fixture(
    params=[(is_named, stage) for is_named in (False, True) for stage in ("deleted", "compacted", "restarted")],
    ids=lambda param: f"{'named' if param[0] else 'default'}-{param[1]}",
)
def drained(request, tmp_path, monkeypatch):
    opened = Drained(tmp_path, monkeypatch, *request.param)
    yield opened
    opened.member.shell.close()


def test_current_reads_and_deletes_do_not_visit_deleted_rows(drained):
    compare = rpc.Compare(target="VERSION", result="GREATER", version=0, **QUEUE)

    def deleted_keys():
        response = drained.write(rpc.DeleteRangeRequest(prev_kv=True, **QUEUE))
        return [kv.key for kv in rpc.DeleteRangeResponse.FromString(response).prev_kvs]

    def txn_keys(send, *writes):
        request = rpc.TxnRequest(compare=[compare], success=[range_op(**QUEUE), *writes])
        return [kv.key for kv in rpc.TxnResponse.FromString(send(request)).responses[0].response_range.kvs]

    for key in (b"q/0000a", b"q/1001"):  # five keys are deleted with a scan
        drained.write(rpc.PutRequest(key=key))
    drained.member.advance(0.1)
    live = sorted([*LIVE, b"q/0000a", b"q/1001"])
    for call in (
        drained.list,
        lambda: drained.list(sort_order="DESCEND")[::-1],
        lambda: sorted(drained.list(sort_target="MOD", keys_only=True)),
        lambda: txn_keys(lambda request: drained.read(Op.TXN_READ, request)),
        lambda: txn_keys(drained.write, put_op(b"other")),
        deleted_keys,
    ):
        drained.meter.reset()
        assert call() == live
        assert drained.meter.rows <= 6 * scans.MAX_SKIPPED


def test_recent_past_reads_do_not_visit_deleted_rows(drained):
    at = drained.revision
    for options, expected in (
        ({}, LIVE),
        ({"sort_order": "DESCEND"}, LIVE[::-1]),
        ({"key": KEYS[499], "range_end": b""}, []),
    ):
        drained.meter.reset()
        assert drained.list(revision=at, **options) == expected
        assert drained.meter.longest_move <= MAX_MOVE
        assert drained.meter.rows < len(KEYS)


def test_scans_of_history_pass_deleted_rows_in_steps(drained, monkeypatch):
    monkeypatch.setattr(past, "DELTA_BUDGET_ROWS", 0)
    store, meter, at = drained.store, drained.meter, drained.revision
    assert drained.list(revision=at) == LIVE
    usage = UsageResponse.FromString(drained.read(Op.USAGE, UsageRequest(**QUEUE)))
    assert sum(prefix.keys for prefix in usage.prefixes) == len(LIVE)
    events = drained.read(Op.REVISION_EVENTS, REVISION_EVENTS.pack(at + 1, PREV, 2) + b"q/q0")
    assert [event.prev_kv.value for event in rpc.WatchResponse.FromString(events).events] == [b"v"]
    drained.write(rpc.PutRequest(key=KEYS[499]))
    drained.member.advance(0.1)
    assert len(store.history(at + 1, max_rows=10, max_bytes=1 << 20, want_prev=True)[0]) == 2

    descending = past.ReversePastScan(store.database, b"q/", b"q0", at)
    hashes = store.begin_hash_kv(b""), store.begin_hash()
    for step in (descending.advance, *(read.step for read in hashes)):
        assert meter.run(lambda step=step: step(5))[1] <= 10 * scans.MAX_SKIPPED + 2 * MAX_MOVE
    assert len(descending.rows) == len(LIVE)
    assert meter.longest_move <= MAX_MOVE


@pytest.mark.parametrize("uses_scan", [False, True])
def test_background_jobs_pass_deleted_rows_in_steps(drained, monkeypatch, uses_scan):
    monkeypatch.setattr("kvorum.node.apply.mvcc.compaction.SCAN_FACTOR", 10 if uses_scan else 0)
    member = drained.member
    drained.write(rpc.CompactionRequest(revision=drained.revision + 1, physical=True))
    usage = UsageResponse.FromString(drained.read(Op.USAGE, UsageRequest(**QUEUE)))
    assert sum(prefix.history_versions for prefix in usage.prefixes) == 0
    scrubber = Scrubber(member.machine.keyspaces.default.store.database)
    drained.meter.run(lambda: scrubber.tick(0) or scrubber.is_done)
    if drained.address:
        member.change(drained.address, "DELETE")
        member.advance(2)
    assert drained.meter.longest_move <= MAX_MOVE
    assert not list(member.machine.keyspaces.default.store.database.keys(b"K", b"L"))


def test_past_scan_fails_if_it_is_compacted_after_a_gap(tmp_path, monkeypatch):
    drained = Drained(tmp_path, monkeypatch, False, "compacted")
    monkeypatch.setattr(past, "DELTA_BUDGET_ROWS", 0)
    read = drained.store.begin_range(rpc.RangeRequest(revision=drained.revision, **QUEUE).SerializeToString())
    drained.write(rpc.CompactionRequest(revision=drained.revision + 1, physical=True))
    assert outcome(finish, read, 100) == errors.COMPACTED
    del read
    drained.member.shell.close()


@pytest.mark.parametrize("is_named", [False, True])
def test_old_revision_leaves_a_long_gap_for_the_changes_since(tmp_path, monkeypatch, is_named):
    drained = Drained(tmp_path, monkeypatch, is_named, "compacted")
    monkeypatch.setattr(past, "DELTA_BUDGET_ROWS", 10)
    monkeypatch.setattr(past, "GAP_WORK_PER_BUDGET", 10)
    drained.write(rpc.DeleteRangeRequest(key=LIVE[0]))
    for _ in range(20):
        drained.write(rpc.PutRequest(key=b"q/new"))
    drained.member.advance(0.1)
    drained.meter.reset()
    read = past.PastRange(drained.store.mvcc, b"q/", b"q0", drained.revision, 10, 10)
    drained.meter.run(lambda: read.advance(10))
    assert not read.uses_scan and drained.meter.rows < len(KEYS)
    kvs = list(map(KeyValue.FromString, read.stored_rows(10)))
    assert [(kv.key, kv.value) for kv in kvs] == [(key, b"v") for key in LIVE] and read.count() == len(LIVE)
    drained.member.shell.close()
