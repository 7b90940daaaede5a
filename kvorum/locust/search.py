"""Searches for the highest number of users that a cluster holds (--find-max). It does no I/O.

A *step* is one run with a fixed number of users, which *holds* if nothing fails. The search doubles the users until a
step fails, and then bisects between the highest step that held and the lowest that failed. If that one is an
outlier, it is repeated once, and its second result counts.
"""

from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Final, NamedTuple

from kvorum.locust.usage import Usage

PRECISION: Final = 0.05
"""The search ends when the lowest failed step is this close to the answer. Repeated runs differ by about as much."""
SATURATED: Final = 0.1
"""The fraction of a run from which a process that lacks CPU dominates the upper percentiles."""
_OUTLIER_FACTOR: Final = 2
"""A p99 that rises by this factor at the boundary may come from a single stall, and not from the few further users."""
_TIMEOUT_P99_MS: Final = 1000
"""From this latency on, errors may be timeouts."""


class Limit(Enum):
    CHECK = "a failed check"
    ERROR = "an error"
    LATENCY = "the latency"
    GENERATOR = "the load generator"
    MAXIMUM = "--max-users"


class Cause(NamedTuple):
    limit: Limit
    detail: str


class Step(NamedTuple):
    """The measurements of one run. The latencies are those of the row with the highest p99."""

    users: int
    usage: Usage
    calls_per_s: float
    events_per_s: float
    slowest_row: str
    p50_ms: float
    p99_ms: float
    failures: Mapping[Limit, str]
    """One failure of each kind that occurred."""
    is_final: bool = False
    """Whether no comparable step can follow, because a worker was lost or the cleanup failed."""

    @property
    def cause(self) -> Cause | None:
        """The reason why this step failed, or None if it held.

        A slow step counts against the cluster only if the generator had CPU to spare. A step that held despite a busy
        generator is valid, since its users achieved their rate, and its latencies include the generator's delays.
        For users that request no rate, see `unmeasured_shortfall`.
        """
        if not self.failures:
            return None
        for limit in (Limit.CHECK, Limit.GENERATOR):
            if limit in self.failures:
                return Cause(limit, self.failures[limit])
        if Limit.LATENCY in self.failures or self.p99_ms >= _TIMEOUT_P99_MS:
            stall_ms = self.usage.stall_s * 1000
            if self.usage.saturation >= SATURATED:
                return Cause(Limit.GENERATOR, _saturation_text(self.usage))
            if stall_ms >= self.p99_ms / 2 > 0:
                return Cause(Limit.GENERATOR, f"a process was busy for {stall_ms:.0f} ms at a time")
        limit = Limit.ERROR if Limit.ERROR in self.failures else Limit.LATENCY
        return Cause(limit, self.failures[limit])


def unmeasured_shortfall(usage: Usage) -> str | None:
    """Returns why a step without failures does not count as held, or None if it does.

    A saturated generator wakes its users late. With a think time, that lowers the load, but shows in no rate or
    latency.
    """
    return _saturation_text(usage) if usage.has_think_time and usage.saturation >= SATURATED else None


def _saturation_text(usage: Usage) -> str:
    return f"a process lacked CPU for {usage.saturation:.0%} of the step"


class Answer(NamedTuple):
    """The highest step that held, and the lowest that failed. `cause` is None while the search is unfinished."""

    held: Step | None
    failed: Step | None
    cause: Cause | None

    @property
    def is_lower_bound(self) -> bool:
        return self.cause is None or self.cause.limit in (Limit.GENERATOR, Limit.MAXIMUM)

    @property
    def text(self) -> str:
        if self.held is None:
            text = "no step held"
        else:
            users = f"{self.held.users:,} user{'s' if self.held.users > 1 else ''}"
            text = f"holds {'at least ' if self.is_lower_bound else ''}{users}"
        if self.cause is None:
            return text
        text += f", limited by {self.cause.limit.value}"
        return text if self.failed is None else f"{text} at {self.failed.users:,}: {self.cause.detail}"


class Search(NamedTuple):
    """The bounds of a search, in users."""

    first: int
    minimum: int
    maximum: int

    def next_users(self, steps: Sequence[Step]) -> int | None:
        """Returns the users of the step after these, or None if the search is over."""
        held, failed = _boundary(steps)
        if steps and steps[-1].is_final:
            return None
        if held is None:
            if failed is None:
                return min(max(self.first, self.minimum), self.maximum)
            return max(failed.users // 2, self.minimum) if failed.users > self.minimum else None
        if failed is None:
            return min(2 * held.users, self.maximum) if held.users < self.maximum else None
        is_narrow = failed.users - held.users <= max(1, PRECISION * held.users)
        if not is_narrow:
            return (held.users + failed.users) // 2
        is_outlier = set(failed.failures) == {Limit.LATENCY} and failed.p99_ms > _OUTLIER_FACTOR * held.p99_ms
        was_repeated = sum(step.users == failed.users for step in steps) > 1
        return failed.users if is_outlier and not was_repeated else None

    def answer(self, steps: Sequence[Step]) -> Answer:
        held, failed = _boundary(steps)
        if self.next_users(steps) is not None:
            return Answer(held, failed, None)
        if failed is None:
            return Answer(held, None, Cause(Limit.MAXIMUM, ""))
        if steps[-1].is_final:  # the boundary is not narrow, so only the generator's failure gives a true answer
            cause = failed.cause
            return Answer(held, failed, cause if cause is not None and cause.limit is Limit.GENERATOR else None)
        return Answer(held, failed, failed.cause)


def latest(steps: Sequence[Step]) -> list[Step]:
    """Returns the steps that no repetition has replaced, in the order of their users."""
    by_users = {step.users: step for step in steps}
    return [by_users[users] for users in sorted(by_users)]


def _boundary(steps: Sequence[Step]) -> tuple[Step | None, Step | None]:
    """Returns the highest step that held, and the lowest that failed."""
    steps = latest(steps)
    held = max((step for step in steps if not step.failures), key=lambda step: step.users, default=None)
    failed = min((step for step in steps if step.failures), key=lambda step: step.users, default=None)
    return held, failed
