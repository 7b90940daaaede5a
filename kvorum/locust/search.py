"""Searches for the highest number of users that a cluster holds (--find-max). It does no I/O.

A *step* is one run with a fixed number of users, which *holds* if nothing fails. The search doubles the users until a
step fails, and then bisects between the highest step that held and the lowest that failed. It then repeats both. If a
repetition disagrees, it goes on from there, and the answer may be a range.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Final, NamedTuple

from kvorum.locust.usage import Usage

PRECISION: Final = 0.05
"""The search ends when the lowest failed step is this close to the answer. Repeated runs differ by about as much."""
SATURATED: Final = 0.1
"""The fraction of a run from which a process that lacks CPU dominates the upper percentiles."""
RUNS_AT_BOUNDARY: Final = 2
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
    """The highest step that always held, and the lowest above `up_to`. `cause` is None until the search has ended."""

    held: Step | None
    failed: Step | None
    cause: Cause | None
    up_to: int = 0
    """The most users that held at least once."""

    @property
    def is_lower_bound(self) -> bool:
        return self.cause is None or self.cause.limit in (Limit.GENERATOR, Limit.MAXIMUM)

    @property
    def text(self) -> str:
        if self.held is None:
            text = f"no step held reliably, though one with {self.up_to:,} users did" if self.up_to else "no step held"
        else:
            users = f"{self.held.users:,}" + (f" to {self.up_to:,}" if self.up_to > self.held.users else "")
            text = f"holds {'at least ' if self.is_lower_bound else ''}{users} user{'s' if self.up_to > 1 else ''}"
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
        if steps and steps[-1].is_final:
            return None
        levels = _Levels(steps)
        return self._narrow(levels.up_to, levels.failed_above) or levels.unconfirmed

    def _narrow(self, held: int, failed: int) -> int | None:
        """Returns the users that narrow the boundary between these two, of which 0 is unknown."""
        if not (held or failed):
            return min(max(self.first, self.minimum), self.maximum)
        if not held:
            return max(failed // 2, self.minimum) if failed > self.minimum else None
        if not failed:
            return min(2 * held, self.maximum) if held < self.maximum else None
        return (held + failed) // 2 if failed - held > max(1, PRECISION * held) else None

    def answer(self, steps: Sequence[Step]) -> Answer:
        levels = _Levels(steps)
        failed = levels.failure
        answer = Answer(levels.reliable, failed, None, levels.up_to)
        if self.next_users(steps) is not None:
            return answer
        if failed is None:
            return answer._replace(cause=Cause(Limit.MAXIMUM, ""))
        if steps[-1].is_final and not _is_due_to_generator(failed):  # the boundary is not narrow
            return answer
        return answer._replace(cause=failed.cause)


class _Levels:
    """The steps by their users."""

    def __init__(self, steps: Sequence[Step]) -> None:
        self._runs: defaultdict[int, list[Step]] = defaultdict(list)
        for step in steps:
            self._runs[step.users].append(step)
        self.up_to = max((step.users for step in steps if not step.failures), default=0)
        """The most users that have held at least once, or 0."""
        self.failed_above = min((step.users for step in steps if step.users > self.up_to), default=0)
        """The next more users, which have always failed, or 0."""

    @property
    def reliable(self) -> Step | None:
        """The last step with the most users that have always held. It makes a stall at fewer users irrelevant."""
        held = [runs[-1] for runs in self._runs.values() if not any(step.failures for step in runs)]
        return max(held, key=lambda step: step.users, default=None)

    @property
    def failure(self) -> Step | None:
        """The step that names the limit. One that the cluster has failed proves more than one of the generator."""
        return min(self._runs.get(self.failed_above, ()), key=_is_due_to_generator, default=None)

    @property
    def unconfirmed(self) -> int | None:
        """The users of a step at the boundary that must be repeated."""
        failure = self.failure
        if failure is None or Limit.CHECK in failure.failures:  # there is no boundary, or the search fails anyway
            return None
        reliable = self.reliable
        for users in (self.failed_above, reliable.users if reliable else 0):
            if users and len(self._runs[users]) < RUNS_AT_BOUNDARY:
                return users
        return None


def _is_due_to_generator(step: Step) -> bool:
    return step.cause is not None and step.cause.limit is Limit.GENERATOR


def latest(steps: Sequence[Step]) -> list[Step]:
    """Returns the last step of each number of users, in the order of their users."""
    by_users = {step.users: step for step in steps}
    return [by_users[users] for users in sorted(by_users)]
