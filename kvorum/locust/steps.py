"""Summarizes locust's statistics of a finished run as a `Step`, and formats steps for the terminal and --figures."""

import errno
import os
from collections.abc import Iterator
from typing import Any, Final

from locust.runners import Runner

from kvorum.locust.checks import ViolationKind
from kvorum.locust.report import CALL, CHECK, EVENT, RETRY, format_ms, latency_kinds
from kvorum.locust.search import Answer, Limit, Step, unmeasured_shortfall
from kvorum.locust.usage import Usage, format_rate

_CHECK_ROWS: Final = {
    "--max-p99": Limit.LATENCY,
    "--min-rate": Limit.LATENCY,
    "workers": Limit.GENERATOR,
    **dict.fromkeys(("calls", "cleanup", "coverage", "setup", "users"), Limit.ERROR),
}
"""The rows of the type `check` that are not violated invariants."""
_FINAL_ROWS: Final = ("workers", "cleanup")
_EXHAUSTION: Final = tuple(os.strerror(code).lower() for code in (errno.EMFILE, errno.EADDRNOTAVAIL))
"""The errors of a generator that has run out of file descriptors or ports."""

COLUMNS: Final = ("users", "calls/s", "events/s", "p50 ms", "p99 ms", "of rate", "result")


def measure_step(runner: Runner, users: int, usage: Usage, *, is_search: bool) -> Step:
    rows = [entry for entry in runner.stats.entries.values() if entry.method in latency_kinds(is_search=is_search)]
    slowest = max(rows, key=lambda entry: entry.get_response_time_percentile(0.99), default=None)

    def rate(kind: str) -> float:
        successes = sum(entry.num_requests - entry.num_failures for entry in rows if entry.method == kind)
        successes -= usage.missed_tasks if kind == CALL else 0
        return successes / usage.seconds if usage.seconds else 0.0

    failures: dict[Limit, str] = {}
    for limit, text in _failures(runner):
        failures.setdefault(limit, text)
    if is_search and not failures and (shortfall := unmeasured_shortfall(usage)):
        failures[Limit.GENERATOR] = shortfall
    return Step(
        users=users,
        usage=usage,
        calls_per_s=rate(CALL),
        events_per_s=rate(EVENT),
        slowest_row="" if slowest is None else slowest.name,
        p50_ms=0 if slowest is None else slowest.get_response_time_percentile(0.5),
        p99_ms=0 if slowest is None else slowest.get_response_time_percentile(0.99),
        failures=failures,
        is_final=any(error.method == CHECK and error.name in _FINAL_ROWS for error in runner.errors.values()),
    )


def _failures(runner: Runner) -> Iterator[tuple[Limit, str]]:
    for exception in runner.exceptions.values():
        yield Limit.CHECK, exception["msg"] or "a task raised an exception"
    for error in runner.errors.values():
        text = _message(error.error)
        if error.method == CHECK and error.name in _CHECK_ROWS:
            yield _CHECK_ROWS[error.name], text
        elif error.method == CHECK and ViolationKind.NO_RESPONSE.value not in text:
            yield Limit.CHECK, f"{error.name}: {text}"
        else:
            yield Limit.ERROR, f"{error.name}: {text}"
    if runner.errors:
        retries = [entry.name for entry in runner.stats.entries.values() if entry.method == RETRY]
        for text in (*retries, *(_message(error.error) for error in runner.errors.values())):
            if any(reason in text.lower() for reason in _EXHAUSTION):
                yield Limit.GENERATOR, text


def _message(error: object) -> str:
    """Returns an error's text. From a worker it arrives as the exception's `repr`."""
    text = str(error)
    return text.removeprefix("CheckFailed(")[1:-2] if text.startswith("CheckFailed(") else text


def cells(step: Step) -> tuple[str, ...]:
    """Returns a step's value for each of `COLUMNS`."""
    usage, cause = step.usage, step.cause
    return (
        f"{step.users:,}",
        format_rate(step.calls_per_s),
        format_rate(step.events_per_s),
        format_ms(step.p50_ms),
        format_ms(step.p99_ms),
        f"{usage.achieved_rate / usage.requested_rate:.0%}" if usage.requested_rate else "-",
        "held" if cause is None else f"{cause.limit.value}: {cause.detail}",
    )


def step_name(step: Step) -> str:
    users = f"{step.users:,} user{'s' if step.users > 1 else ''}"
    return f"the step with {users}, which {'failed' if step.failures else 'held'}"


def table_line(values: tuple[str, ...]) -> str:
    return "".join(f" {value:>8}" for value in values[:-1]) + f"  {values[-1]}"


def rate_figures(usage: Usage) -> dict[str, float] | None:
    return {"requested": usage.requested_rate, "achieved": usage.achieved_rate} if usage.requested_rate else None


def step_figures(step: Step) -> dict[str, Any]:
    cause = step.cause
    return {
        "users": step.users,
        "seconds": step.usage.seconds,
        "calls_per_second": step.calls_per_s,
        "events_per_second": step.events_per_s,
        "slowest": step.slowest_row,
        "p50": step.p50_ms,
        "p99": step.p99_ms,
        "rates": rate_figures(step.usage),
        "generator_saturation": step.usage.saturation,
        "limit": None if cause is None else cause.limit.name.lower(),
        "detail": None if cause is None else cause.detail,
    }


def answer_figures(answer: Answer) -> dict[str, Any]:
    return {
        "users": 0 if answer.held is None else answer.held.users,
        "up_to": answer.up_to,
        "at_least": answer.is_lower_bound,
        "limit": None if answer.cause is None else answer.cause.limit.name.lower(),
    }
