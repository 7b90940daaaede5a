"""P20 and apply's histograms: which requests are timed individually or per batch, and the slow-request log."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from google.protobuf.message import Message

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.metrics import ApplyMetrics
from kvorum.node.apply.timing import ApplyTimer, CompletedRead
from kvorum.node.links.requests import Op
from kvorum.node.slow_log import SlowLog
from kvorum.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from tests.node.apply.entries import batch, normal_entry
from tests.node.apply.fakes import get, reads_frame
from tests.node.apply.harness import ApplyUnderTest
from tests.node.apply.reads.harness import ReadsUnderTest

APPLY = "etcd_server_apply_duration_seconds"
RANGE = "etcd_server_range_duration_seconds"
REQUEST = "etcd_server_request_duration_seconds"


class Harness:
    """An `ApplyTimer` with a threshold of 100 ms and a fake clock."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.lines: list[dict[str, str]] = []
        self.metrics = ApplyMetrics()
        lines = SlowLog(self._warn, 0.1, unix_s=lambda: self.now)
        self.times = ApplyTimer(lines, self.metrics, lambda: self.now)

    def _warn(self, message: str, **fields: Any) -> None:
        assert message == "apply request took too long"
        self.lines.append(fields)

    def observations(self, name: str) -> dict[tuple[str, ...], tuple[int, float]]:
        """Observations and their sum by the values of the series' labels."""
        return observations(self.times, name)

    def execute(self, op: int, request: Message, took_s: float) -> None:
        def handler(_body: bytes) -> bytes:
            self.now += took_s
            return b"reply"

        assert self.times.timed(op, handler)(request.SerializeToString()) == b"reply"


def observations(times: ApplyTimer, name: str) -> dict[tuple[str, ...], tuple[int, float]]:
    metrics = times.snapshot()[name]
    return {tuple(values): (histogram["count"], round(histogram["sum"], 6)) for values, histogram in metrics}


def test_puts_share_slice_time_left_by_individually_timed_requests() -> None:
    h = Harness()
    h.execute(Op.DELETE_RANGE, DeleteRangeRequest(key=b"a"), 0.002)
    h.execute(Op.TXN, TxnRequest(), 0.001)
    h.times.observe_slice(0.005, 6, {Op.PUT: 1, Op.LEASE_REVOKE: 1})
    h.times.observe_slice(0.0, 0, {})
    assert h.observations(APPLY) == {
        ("v3", "DeleteRange", "true"): (1, 0.002),
        ("v3", "Txn", "true"): (1, 0.001),
        ("v3", "Put", "false"): (1, 0.0005),
        ("v3", "LeaseRevoke", "false"): (1, 0.0005),
        ("v3", "Put", "true"): (2, 0.001),
    }
    assert h.lines == []


def test_slow_request_is_logged_with_its_description() -> None:
    h = Harness()
    h.execute(Op.DELETE_RANGE, DeleteRangeRequest(key=b"a", range_end=b"b"), 0.1001)
    h.execute(Op.MEMBER_REMOVE, PutRequest(), 0.2)
    h.execute(Op.TXN, TxnRequest(), 0.099)
    assert h.lines == [
        {
            "took": "100.1ms",
            "expected-duration": "100ms",
            "prefix": "",
            "request": 'delete_range:<key:"a" range_end:"b">',
            "response": "size:5",
        },
        {
            "took": "200ms",
            "expected-duration": "100ms",
            "prefix": "",
            "request": "member_remove",
            "response": "size:5",
        },
    ]
    h.lines.clear()
    h.times.observe_slice(0.4, 5, {})
    h.times.observe_slice(0.5, 5, {})
    assert [(line["took"], line["request"]) for line in h.lines] == [("500ms", "put: 5 together")]
    assert h.metrics.slow_applies == 3


def test_failed_handler_is_not_timed_individually() -> None:
    h = Harness()

    def handler(_body: bytes) -> bytes:
        raise ApiError(errors.LEASE_NOT_FOUND)

    with pytest.raises(ApiError):
        h.times.timed(Op.LEASE_REVOKE, handler)(b"")
    assert h.observations(APPLY) == {}


def test_batched_reads_share_execution_time_but_each_counts_full_wait() -> None:
    h = Harness()
    arrived_s, started_s = h.now - 0.05, h.now - 0.01
    assert not h.times.observe_read_batch(arrived_s, started_s, 10, 2, {Op.RANGE: 3, Op.TXN_READ: 2})
    assert h.observations(RANGE) == {("false",): (3, 0.003), ("true",): (5, 0.005)}
    assert h.observations(REQUEST) == {
        ("Range", "false"): (3, 0.15),
        ("Range", "true"): (5, 0.25),
        ("ReadonlyTxn", "false"): (2, 0.1),
    }
    assert h.times.observe_read_batch(h.now - 0.2, started_s, 3, 0, {})
    assert h.metrics.slow_applies == 3


def test_slow_reads_are_logged_in_etcd_format() -> None:
    h = Harness()
    header = b"\n\x02\x18\x07"
    reply = header + b"\x12\x03\n\x01a" + b" \x01"
    request = RangeRequest(key=b"a").SerializeToString()
    h.times.observe_sliced_read(h.now - 0.3, h.now - 0.1, CompletedRead(Op.RANGE, request, reply))
    h.times.observe_sliced_read(h.now - 0.3, h.now - 0.1, CompletedRead(Op.RANGE, request, b"", "compacted"))
    h.times.observe_sliced_read(h.now - 0.3, h.now - 0.1, CompletedRead(Op.HASH_KV, b"", header))
    h.times.observe_sliced_read(h.now - 0.09, h.now - 0.09, CompletedRead(Op.TXN_READ, b"", header))
    common = {"took": "300ms", "expected-duration": "100ms"}
    assert h.lines == [
        common
        | {"prefix": "read-only range ", "request": 'key:"a"', "response": f"range_response_count:1 size:{len(reply)}"},
        common | {"prefix": "read-only range ", "request": 'key:"a"', "response": "", "error": "compacted"},
        common | {"prefix": "read-only hash_kv ", "request": "", "response": "size:4"},
    ]
    assert h.observations(RANGE) == {("true",): (1, 0.1), ("false",): (1, 0.1)}


def test_read_index_wait_counts_toward_slow_read_threshold(tmp_path: Path) -> None:
    under_test = ReadsUnderTest(tmp_path / "db")
    under_test.leadership.on_leadership(2, 99, 0, False, under_test.clock.now_s)  # another member leads
    under_test.reads.on_frame(reads_frame(get(b"a"), get(b"b", serializable=True), get(b"", serializable=True)))
    under_test.run_once()
    assert under_test.slow == []
    number = under_test.reads.read_index.next_request(under_test.clock.now_s)
    assert number is not None
    under_test.clock.now_s += 2
    under_test.reads.read_index.on_index(number, 0)
    under_test.reads.enqueue_ready(under_test.reads.read_index.take_ready(0))
    under_test.run_once()
    assert [(line["took"], line["request"]) for line in under_test.slow] == [("2s", 'key:"a"')]
    assert observations(under_test.times, REQUEST) == {
        ("Range", "true"): (2, 2.0),
        ("Range", "false"): (1, 0.0),
    }
    under_test.reads.close()
    under_test.machine.close()


def test_apply_process_exports_duration_histograms(tmp_path: Path) -> None:
    apply = ApplyUnderTest(tmp_path)
    apply.become_leader()
    before = observations(apply.components.timer, APPLY).get(("v3", "Put", "true"), (0, 0.0))[0]
    requests = [PutRequest(key=b"a"), DeleteRangeRequest(key=b"a"), PutRequest(key=b"b", lease=7), PutRequest(key=b"c")]
    apply.run_once(apply.entries(normal_entry(batch(*requests))))
    apply.run_once(reads_frame(get(b"a")))
    found = observations(apply.components.timer, APPLY)
    assert found["v3", "Put", "true"][0] == before + 2
    assert (found["v3", "DeleteRange", "true"][0], found["v3", "Put", "false"][0]) == (1, 1)
    metrics = apply.state()["metrics"]
    assert metrics["etcd_mvcc_db_open_read_transactions"] == 0
    assert {APPLY, RANGE, REQUEST} <= metrics.keys()
    apply.close()
