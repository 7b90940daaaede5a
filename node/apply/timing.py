"""Latency histograms and slow request warnings of the apply process (P20).

Puts and short reads are timed per batch, all other requests individually.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from kvorum.base.telemetry.long_steps import MIN_CAUSE_S, long_steps
from kvorum.node.apply.machine.context import Handler
from kvorum.node.apply.metrics import ApplyMetrics
from kvorum.node.apply.mvcc.steps import Reply, Steps, advance
from kvorum.node.links import ops
from kvorum.node.links.ops import REQUEST_TYPES
from kvorum.node.links.request_text import format_serialized_request, range_count, request_type
from kvorum.node.links.requests import Op
from kvorum.node.links.stats import Histograms, MetricValues
from kvorum.node.slow_log import SlowLog, format_go_duration
from kvorum.pb.rpc_pb2 import RangeRequest, TxnRequest

VERSION: Final = "v3"
SUCCESS: Final = {True: "true", False: "false"}

LOGGED_REQUESTS: Final[dict[int, tuple[str, Any]]] = {
    op: (op.spec.etcd_field, request_type(op)) for op in ops.having(ops.LOGS_BODY)
}


class CompletedRead(NamedTuple):
    """A served read: op, request, and reply or error text. For a large reply, only its tail and size."""

    op: int
    request: bytes
    reply: bytes
    error: str = ""
    size_bytes: int = 0


class ApplyTimer:
    """The latency recorder. Callers pass start times; it reads `now` on completion.

    `slow_log` holds the slow request threshold, and the metrics count the requests above it.
    """

    def __init__(self, slow_log: SlowLog, metrics: ApplyMetrics, now: Callable[[], float]) -> None:
        self._slow_log = slow_log
        self._limit_s = slow_log.limit_s
        self._metrics = metrics
        self._now = now
        self._apply_s = Histograms("etcd_server_apply_duration_seconds")
        self._range_s = Histograms("etcd_server_range_duration_seconds")
        self._request_s = Histograms("etcd_server_request_duration_seconds")
        # cached, because every batch of puts or gets needs them
        self._put_s = self._apply_s.labels(VERSION, REQUEST_TYPES[Op.PUT], SUCCESS[True])
        self._short_range_s = self._range_s.labels(SUCCESS[True])
        self._range_request_s = self._request_s.labels(REQUEST_TYPES[Op.RANGE], SUCCESS[True])
        self._timed_count = 0  # individually timed requests in this slice
        self._timed_s = 0.0

    def snapshot(self) -> MetricValues:
        return {
            "etcd_server_apply_duration_seconds": self._apply_s.snapshot(),
            "etcd_server_range_duration_seconds": self._range_s.snapshot(),
            "etcd_server_request_duration_seconds": self._request_s.snapshot(),
        }

    # writes

    def timed(self, op: int, handler: Handler) -> Handler:
        now = self._now
        histogram = self._apply_s.labels(VERSION, REQUEST_TYPES[op], SUCCESS[True]) if op in REQUEST_TYPES else None

        def observe(body: bytes, took_s: float, reply_bytes: int) -> None:
            self._timed_count += 1
            if histogram is not None:
                histogram.observe(took_s)
            if took_s > self._limit_s:
                self._metrics.slow_applies += 1
                self._log_slow_request(
                    took_s, lambda: {"request": _format_request(op, body), "response": f"size:{reply_bytes}"}
                )

        def execute(body: bytes) -> Reply:
            started = now()
            reply = handler(body)
            took_s = now() - started
            self._timed_s += took_s
            if took_s > MIN_CAUSE_S:
                attribute_step_to(op)
            if not isinstance(reply, bytes):
                return run_steps(body, reply, took_s)
            observe(body, took_s, len(reply))
            return reply

        def run_steps(body: bytes, steps: Steps[list[bytes]], took_s: float) -> Steps[list[bytes]]:
            while True:
                started = now()
                pieces = advance(steps)
                step_s = now() - started
                self._timed_s += step_s
                took_s += step_s
                if step_s > MIN_CAUSE_S:
                    attribute_step_to(op)
                if pieces is not None:
                    observe(body, took_s, sum(map(len, pieces)))
                    return pieces
                yield

        return execute

    def observe_slice(self, took_s: float, requests: int, failed: Mapping[int, int]) -> None:
        """Records a slice of the log: its duration, request count, and failures by op.

        The requests not timed individually are puts, or failed before execution.
        """
        count = requests - self._timed_count
        untimed_s = took_s - self._timed_s
        self._timed_count = 0
        self._timed_s = 0.0
        if count and untimed_s > MIN_CAUSE_S:
            attribute_step_to(Op.PUT)
        if untimed_s > self._limit_s:
            self._metrics.slow_applies += 1
            self._log_slow_request(untimed_s, lambda: {"request": f"put: {count} together", "response": ""})
        if not count:
            return
        mean_s = untimed_s / count
        for op, failures in failed.items():
            count -= failures
            if op in REQUEST_TYPES:
                self._apply_s.labels(VERSION, REQUEST_TYPES[op], SUCCESS[False]).observe(mean_s, failures)
        if count:
            self._put_s.observe(mean_s, count)

    # reads

    def observe_read_batch(
        self, arrived_at: float, started: float, read_count: int, txns: int, failed: Mapping[int, int]
    ) -> bool:
        """Records a batch of short reads (ranges and transactions) and its failures by op.

        They arrived at `arrived_at` and, after any wait for a read index, started at `started`. Returns whether they
        were slow.
        """
        now = self._now()
        took_s = now - arrived_at
        mean_s = (now - started) / read_count
        if txns or failed:
            for op, count in ((Op.RANGE, read_count - txns), (Op.TXN_READ, txns)):
                failures = failed.get(op, 0)
                if failures:
                    self._observe_read(op, False, took_s, mean_s, failures)
                if count > failures:
                    self._observe_read(op, True, took_s, mean_s, count - failures)
        else:
            self._short_range_s.observe(mean_s, read_count)
            self._range_request_s.observe(took_s, read_count)
        if took_s <= self._limit_s:
            return False
        self._metrics.slow_applies += read_count
        return True

    def observe_sliced_read(self, arrived_at: float, started: float, read: CompletedRead) -> None:
        now = self._now()
        self._observe_read(read.op, not read.error, now - arrived_at, now - started, 1)
        if now - arrived_at > self._limit_s:
            self._metrics.slow_applies += 1
            self.log_slow(arrived_at, (read,))

    def log_slow(self, arrived_at: float, reads: Iterable[CompletedRead]) -> None:
        took_s = self._now() - arrived_at
        for read in reads:
            self._log_slow_request(took_s, partial(_read_fields, read))

    def _observe_read(self, op: int, succeeded: bool, took_s: float, reading_s: float, count: int) -> None:
        if op in REQUEST_TYPES:
            self._request_s.labels(REQUEST_TYPES[op], SUCCESS[succeeded]).observe(took_s, count)
        if op == Op.RANGE:
            self._range_s.labels(SUCCESS[succeeded]).observe(reading_s, count)

    def _log_slow_request(self, took_s: float, describe: Callable[[], dict[str, str]]) -> None:
        def fields() -> dict[str, str]:
            times = {"took": format_go_duration(took_s), "expected-duration": format_go_duration(self._limit_s)}
            return times | {"prefix": ""} | describe()

        self._slow_log.write("apply request took too long", fields)


def attribute_step_to(op: int) -> None:
    """Names the kind of request in the warning about the current step."""
    long_steps.attribute(request=Op(op).name.lower())


def _format_request(op: int, body: bytes) -> str:
    """Formats an applied request as etcd logs it."""
    if op not in LOGGED_REQUESTS:
        return Op(op).name.lower()
    name, message = LOGGED_REQUESTS[op]
    return f"{name}:<{format_serialized_request(message, body)}>"


def _read_fields(read: CompletedRead) -> dict[str, str]:
    response = f"size:{read.size_bytes or len(read.reply)}"
    if read.op == Op.RANGE:
        prefix, request = "read-only range ", format_serialized_request(RangeRequest, read.request)
        response = f"range_response_count:{range_count(read.reply)} {response}"
    elif read.op == Op.TXN_READ:
        prefix, request = "read-only txn ", format_serialized_request(TxnRequest, read.request)
    else:
        prefix, request = f"read-only {Op(read.op).name.lower()} ", ""
    fields = {"prefix": prefix, "request": request}
    return fields | ({"response": "", "error": read.error} if read.error else {"response": response})
