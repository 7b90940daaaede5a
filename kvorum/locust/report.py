"""Reports a load test's measurements to locust, and judges locust's statistics at the end.

Each measurement goes to a *row* of the statistics, which has a type and a name. A *violation* is a failed correctness
check or stream. The test fails on any failed call or violation, on a retry with --fail-on-retry, if a required row has
no success, if a p99 exceeds --max-p99, or if the load stays below --min-rate. Resetting the statistics discards
measurements and failed calls, but never a violation.
"""

import html
import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from locust.env import Environment
from locust.stats import RequestStats

from kvorum.locust.usage import Usage

CALL: Final = "grpc"
EVENT: Final = "event"
LOCK: Final = "lock"
CONNECTION: Final = "connect"
RETRY: Final = "retry"
STREAM: Final = "stream"
CHECK: Final = "check"
"""These are the values of locust's column "Type". Scenarios may add their own."""

_PERCENTILES: Final = (0.5, 0.9, 0.95, 0.99, 0.999)
_MAX_RETRY_ROWS: Final = 50
"""The limit on rows that are named after a retry's reason, which the server chooses. Further reasons share a row."""

log: Final = logging.getLogger("kvorum.locust")


class CheckFailed(Exception):
    """A violated invariant or limit. Locust groups failures by their text."""


class Retried(Exception):
    """A retry, with --fail-on-retry."""


class Reporter:
    """Passes measurements to locust. While `is_muted`, as when the initial data is written, it discards them."""

    def __init__(self, environment: Environment, *, fail_on_retry: bool = False) -> None:
        self._fire: Callable[..., None] = environment.events.request.fire
        self._fail_on_retry = fail_on_retry
        self.is_muted = False
        self.measure_from = -math.inf
        """Successes that began before this value of `time.perf_counter` belong to the warm-up, and are left out.
        The wait for a lock counts by its end, since a long queue would otherwise leave no measurement."""
        self.succeeded_rows: set[str] = set()
        """The names of the calls, events and scenario's operations that have succeeded, also in the warm-up."""
        self._retry_rows: set[str] = set()

    def record(
        self, kind: str, name: str, seconds: float | None, size_bytes: int = 0, error: Exception | None = None
    ) -> None:
        """Reports a success, or a failure that makes the run fail. Without `seconds` it is only counted."""
        if self.is_muted:
            return
        if error is None:
            if kind not in (CONNECTION, RETRY):
                self.succeeded_rows.add(name)
            age_s = 0.0 if kind == LOCK or seconds is None else seconds
            if time.perf_counter() - age_s < self.measure_from:
                return
        self._add_to_row(kind, name, seconds, size_bytes, error)

    def record_missed(self, name: str, waited_s: float) -> None:
        """Reports the wait of a call that was due, but never made. It is no success."""
        self._add_to_row(CALL, name, waited_s, 0, None)

    def _add_to_row(
        self, kind: str, name: str, seconds: float | None, size_bytes: int, error: Exception | None
    ) -> None:
        self._fire(
            request_type=kind,
            name=name,
            response_time=None if seconds is None else seconds * 1000,
            response_length=size_bytes,
            exception=error,
            context={},
        )

    def record_event(self, name: str, delay_s: float | None, size_bytes: int) -> None:
        self.record(EVENT, f"{name} (unknown write)" if delay_s is None else name, delay_s, size_bytes)

    def record_retry(self, name: str, reason: str, *, is_expected: bool = False) -> None:
        row = f"{name}: {reason[:100]}"
        if len(self._retry_rows) < _MAX_RETRY_ROWS:
            self._retry_rows.add(row)
        error = Retried(reason) if self._fail_on_retry and not is_expected else None
        self.record(RETRY, row if row in self._retry_rows else name, None, error=error)

    def fail(self, name: str, text: str) -> None:
        """Reports a violation, which fails the test."""
        self.record(CHECK, name, None, error=CheckFailed(text))


def keep_violations_on_reset(environment: Environment, keeps_errors: Callable[[], bool]) -> None:
    """Makes violations survive --reset-stats and the web UI's reset button, and with `keeps_errors` all failures."""
    stats = environment.stats
    reset_all = stats.reset_all

    def reset() -> None:
        keeps_all = keeps_errors()
        violations = {key: error for key, error in stats.errors.items() if keeps_all or error.method in (CHECK, STREAM)}
        reset_all()
        stats.errors.update(violations)
        for error in violations.values():
            for entry in (stats.get(error.name, error.method), stats.total):
                entry.num_requests += error.occurrences
                entry.num_none_requests += error.occurrences
                entry.num_failures += error.occurrences

    def keep_exceptions(**_: Any) -> None:
        """Turns the exceptions of tasks, such as failed assertions, into violations before the web UI discards them."""
        assert environment.runner is not None
        for exception in list(environment.runner.exceptions.values()):
            Reporter(environment).fail("exception", exception["msg"] or "a task raised an exception")

    vars(stats)["reset_all"] = reset
    environment.events.reset_stats.add_listener(keep_exceptions)


def latency_kinds(*, is_search: bool) -> tuple[str, ...]:
    """Returns the types of the rows that --max-p99 limits.

    A search includes the wait for a lock: more contenders only lengthen the queue, and slow down no call.
    """
    return (CALL, EVENT, LOCK) if is_search else (CALL, EVENT)


def unmet_requirements(
    stats: RequestStats,
    required: Sequence[str],
    succeeded_rows: Iterable[str],
    max_p99_ms: float,
    *,
    is_search: bool = False,
) -> Iterator[tuple[str, str]]:
    """Yields the name and text of each failure that only the whole run shows.

    Each of `required` must be a prefix of the name of a row that has a success, if only in `succeeded_rows`. The
    statistics, which lack the warm-up, must have some success too.
    """
    succeeded = {key: entry for key, entry in stats.entries.items() if entry.num_requests > entry.num_failures}
    measured = [name for name, kind in succeeded if kind not in (CONNECTION, RETRY)]
    names = [*measured, *succeeded_rows]
    missing = [prefix for prefix in required if not any(name.startswith(prefix) for name in names)]
    for prefix in missing or ([] if measured else [""]):
        yield "coverage", f"no {prefix or 'call'} succeeded, so the run checked nothing: raise --users or its duration"
    latencies = [(entry.get_response_time_percentile(0.99), *key) for key, entry in succeeded.items()]
    for p99_ms, name, kind in sorted(latencies, reverse=True):  # a step is described by its first failure
        if max_p99_ms and kind in latency_kinds(is_search=is_search) and p99_ms > max_p99_ms:
            yield "--max-p99", f"the p99 of {name} is {format_ms(p99_ms)} ms, above {max_p99_ms:g} ms"


def format_ms(milliseconds: float) -> str:
    return f"{milliseconds:,.0f}" if milliseconds >= 100 else f"{round(milliseconds, 1):g}"


def shortfalls(usage: Usage, users: int, min_fraction: float) -> Iterator[str]:
    """Yields the text of each way in which the load stayed below --min-rate. `users` were requested."""
    if usage.started_users < min_fraction * users:
        yield f"only {usage.started_users:,} of {users:,} users started: raise --spawn-rate or --duration"
    if usage.falls_short(min_fraction):
        yield f"the users ran only {usage.rate_text}"


def with_verdict(report: bytes, verdict: str, warnings: Sequence[str]) -> bytes:
    """Adds a heading to locust's HTML report, above the element that its script fills."""
    text = f"<h1>{html.escape(verdict)}</h1>" + "".join(f"<p>{html.escape(line)}</p>" for line in warnings)
    header = f'<header id="verdict" style="max-width: 1200px; margin: auto; padding: 0 24px">{text}</header>'
    return report.replace(b'<div id="root">', header.encode() + b'<div id="root">', 1)


def results(stats: RequestStats) -> dict[str, Any]:
    """Returns the contents of the --figures file: each row's counts and latencies in ms, and every error."""
    return {
        "operations": [
            {
                "type": kind,
                "name": name,
                "count": entry.num_requests,
                "failures": entry.num_failures,
                "min": entry.min_response_time or 0,
                "mean": entry.avg_response_time,
                **{f"p{100 * part:g}": entry.get_response_time_percentile(part) for part in _PERCENTILES},
                "max": entry.max_response_time,
            }
            for (name, kind), entry in sorted(stats.entries.items())
        ],
        "errors": [{"error": error.to_name(), "count": error.occurrences} for error in stats.errors.values()],
    }
