"""How long apply takes for what it executes and answers: histograms, and a line for what took too long (P20).

Puts and short reads are timed by the batch, everything else by itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from kvorum.node.apply.machine.state_machine import Handler
from kvorum.node.apply.metrics import ApplyMetrics
from kvorum.node.links.request_text import message_text, range_count
from kvorum.node.links.requests import Op
from kvorum.node.links.stats import REQUEST_TYPES, Histograms, MetricValues
from kvorum.node.slow_log import SlowLog, duration_text
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    RangeRequest,
    TxnRequest,
)

VERSION: Final = "v3"
SUCCESS: Final = {True: "true", False: "false"}

LOGGED: Final[dict[int, tuple[str, Any]]] = {
    Op.DELETE_RANGE: ("delete_range", DeleteRangeRequest),
    Op.TXN: ("txn", TxnRequest),
    Op.COMPACT: ("compaction", CompactionRequest),
    Op.LEASE_GRANT: ("lease_grant", LeaseGrantRequest),
    Op.LEASE_REVOKE: ("lease_revoke", LeaseRevokeRequest),
    Op.ALARM: ("alarm", AlarmRequest),
}
"""What the log's requests are called in the reference's messages."""


class CompletedRead(NamedTuple):
    """A read that was answered: its op, its request, and its reply or the text of its error. Of a large reply it has
    the end alone, and the size."""

    op: int
    request: bytes
    reply: bytes
    error: str = ""
    size_bytes: int = 0


class ApplyTimer:
    """Is told when things began, and looks at the clock `now` when they end.

    `lines` has the limit above which a request is slow; `figures` counts those.
    """

    def __init__(self, lines: SlowLog, figures: ApplyMetrics, now: Callable[[], float]) -> None:
        self._lines = lines
        self._limit_s = lines.limit_s
        self._figures = figures
        self._now = now
        self._apply_s = Histograms("etcd_server_apply_duration_seconds")
        self._range_s = Histograms("etcd_server_range_duration_seconds")
        self._request_s = Histograms("etcd_server_request_duration_seconds")
        # what a load of puts and gets needs for each batch
        self._put_s = self._apply_s.of(VERSION, REQUEST_TYPES[Op.PUT], SUCCESS[True])
        self._short_range_s = self._range_s.of(SUCCESS[True])
        self._range_request_s = self._request_s.of(REQUEST_TYPES[Op.RANGE], SUCCESS[True])
        self._apart = 0  # requests of this slice that were timed by themselves
        self._apart_s = 0.0

    def snapshot(self) -> MetricValues:
        """The series."""
        return {
            "etcd_server_apply_duration_seconds": self._apply_s.snapshot(),
            "etcd_server_range_duration_seconds": self._range_s.snapshot(),
            "etcd_server_request_duration_seconds": self._request_s.snapshot(),
        }

    # what is executed

    def apart(self, op: int, handler: Handler) -> Handler:
        """`handler`, whose requests may each take long and are timed by themselves."""
        now = self._now
        histogram = self._apply_s.of(VERSION, REQUEST_TYPES[op], SUCCESS[True]) if op in REQUEST_TYPES else None

        def execute(body: bytes) -> bytes:
            began_s = now()
            reply = handler(body)
            took_s = now() - began_s
            self._apart += 1
            self._apart_s += took_s
            if histogram is not None:
                histogram.observe(took_s)
            if took_s > self._limit_s:
                self._figures.slow_applies += 1
                self._line(took_s, lambda: {"request": _logged(op, body), "response": f"size:{len(reply)}"})
            return reply

        return execute

    def executed(self, took_s: float, requests: int, failed: Mapping[int, int]) -> None:
        """A slice of the log took so long: so many requests, of which some failed, counted by op.

        Without those timed by themselves these are puts, and requests that failed before they did anything.
        """
        count = requests - self._apart
        left_s = took_s - self._apart_s
        self._apart = 0
        self._apart_s = 0.0
        if left_s > self._limit_s:
            self._figures.slow_applies += 1
            self._line(left_s, lambda: {"request": f"put: {count} together", "response": ""})
        if not count:
            return
        mean_s = left_s / count
        for op, failures in failed.items():
            count -= failures
            if op in REQUEST_TYPES:
                self._apply_s.of(VERSION, REQUEST_TYPES[op], SUCCESS[False]).observe(mean_s, failures)
        if count:
            self._put_s.observe(mean_s, count)

    # what is read

    def read_together(self, came_s: float, began_s: float, read: int, txns: int, failed: Mapping[int, int]) -> bool:
        """So many short reads were answered, some of them transactions, the others ranges; some failed, counted by op.

        They came at `came_s`, perhaps waited for a read index, and had their turn from `began_s` on. Returns whether
        they were slow.
        """
        now = self._now()
        took_s = now - came_s
        mean_s = (now - began_s) / read
        if txns or failed:
            for op, count in ((Op.RANGE, read - txns), (Op.TXN_READ, txns)):
                failures = failed.get(op, 0)
                if failures:
                    self._observe_read(op, False, took_s, mean_s, failures)
                if count > failures:
                    self._observe_read(op, True, took_s, mean_s, count - failures)
        else:
            self._short_range_s.observe(mean_s, read)
            self._range_request_s.observe(took_s, read)
        if took_s <= self._limit_s:
            return False
        self._figures.slow_applies += read
        return True

    def read_alone(self, came_s: float, began_s: float, read: CompletedRead) -> None:
        """A read of several slices has ended."""
        now = self._now()
        self._observe_read(read.op, not read.error, now - came_s, now - began_s, 1)
        if now - came_s > self._limit_s:
            self._figures.slow_applies += 1
            self.tell_slow(came_s, (read,))

    def tell_slow(self, came_s: float, reads: Iterable[CompletedRead]) -> None:
        """Writes lines for reads that were slow."""
        took_s = self._now() - came_s
        for read in reads:
            self._line(took_s, partial(_read_fields, read))

    def _observe_read(self, op: int, succeeded: bool, took_s: float, reading_s: float, count: int) -> None:
        if op in REQUEST_TYPES:
            self._request_s.of(REQUEST_TYPES[op], SUCCESS[succeeded]).observe(took_s, count)
        if op == Op.RANGE:
            self._range_s.of(SUCCESS[succeeded]).observe(reading_s, count)

    def _line(self, took_s: float, about: Callable[[], dict[str, str]]) -> None:
        def fields() -> dict[str, str]:
            times = {"took": duration_text(took_s), "expected-duration": duration_text(self._limit_s)}
            return times | {"prefix": ""} | about()

        self._lines.write("apply request took too long", fields)


def _logged(op: int, body: bytes) -> str:
    """An executed request in the reference's words."""
    if op not in LOGGED:
        return Op(op).name.lower()
    name, message = LOGGED[op]
    return f"{name}:<{message_text(message, body)}>"


def _read_fields(read: CompletedRead) -> dict[str, str]:
    response = f"size:{read.size_bytes or len(read.reply)}"
    if read.op == Op.RANGE:
        prefix, request = "read-only range ", message_text(RangeRequest, read.request)
        response = f"range_response_count:{range_count(read.reply)} {response}"
    elif read.op == Op.TXN_READ:
        prefix, request = "read-only txn ", message_text(TxnRequest, read.request)
    else:
        prefix, request = f"read-only {Op(read.op).name.lower()} ", ""
    fields = {"prefix": prefix, "request": request}
    return fields | ({"response": "", "error": read.error} if read.error else {"response": response})
