"""Compares the load that a test's users generated with the requested one. It does no I/O."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

_CONNECT_S: Final = 1.0
"""The time that a new user may spend on its connection and login without counting as too slow."""


class Usage(NamedTuple):
    """The load of one process, or of all, during the measured time. Rates are tasks per second of the paced users."""

    seconds: float = 0.0
    started_users: int = 0
    running_users: int = 0
    requested_rate: float = 0.0
    achieved_rate: float = 0.0
    tolerated_rate: float = 0.0
    """The shortfall that new connections and unfinished tasks explain."""
    saturation: float = 0.0
    """The fraction of the time in which the busiest process lacked CPU."""
    stall_s: float = 0.0
    """The p99 of the time for which the busiest process worked without a break."""
    has_think_time: bool = False
    """Whether some users wait between their tasks without requesting a rate, so that no shortfall of theirs shows."""
    missed_tasks: int = 0
    """The tasks that still waited for the cluster at the end. Each counts among the latencies, but was no call."""

    def falls_short(self, min_fraction: float) -> bool:
        """Returns whether the users achieved less than this fraction of the requested rate."""
        is_explained = self.achieved_rate + self.tolerated_rate >= self.requested_rate
        return not is_explained and self.achieved_rate < min_fraction * self.requested_rate

    @property
    def rate_text(self) -> str:
        achieved, requested = format_rate(self.achieved_rate), format_rate(self.requested_rate)
        return f"{achieved} of {requested} requested tasks per second ({self.achieved_rate / self.requested_rate:.0%})"


def format_rate(rate: float) -> str:
    return f"{rate:,.0f}" if rate >= 100 else f"{rate:.3g}"


def combine(usages: Iterable[Usage]) -> Usage:
    """Returns the usage of processes that ran at the same time."""
    parts = [Usage(), *usages]
    return Usage(
        seconds=max(part.seconds for part in parts),
        started_users=sum(part.started_users for part in parts),
        running_users=sum(part.running_users for part in parts),
        requested_rate=sum(part.requested_rate for part in parts),
        achieved_rate=sum(part.achieved_rate for part in parts),
        tolerated_rate=sum(part.tolerated_rate for part in parts),
        saturation=max(part.saturation for part in parts),
        stall_s=max(part.stall_s for part in parts),
        has_think_time=any(part.has_think_time for part in parts),
        missed_tasks=sum(part.missed_tasks for part in parts),
    )


@dataclass(slots=True)
class _Tasks:
    """The task counts of one user class. `requested` is valid at `updated_at`, and grows by `rate`."""

    users: int = 0
    rate: float = 0.0
    updated_at: float = 0.0
    requested: float = 0.0
    completed: int = 0
    tolerated: float = 0.0
    is_paced: bool = False
    has_waited: bool = False

    def advance(self, now: float) -> None:
        self.requested += self.rate * (now - self.updated_at)
        self.updated_at = now


class TaskMeter:
    """Counts one process's users, and their requested and completed tasks.

    A user class counts toward the rates once one of its users has waited for its pace. That leaves out classes whose
    `wait_time` requests no rate, and those whose only task lasts for the whole run.
    """

    def __init__(self, now: float) -> None:
        self._since = now
        self._started_users = 0
        self._classes: defaultdict[type, _Tasks] = defaultdict(_Tasks)

    def on_user_started(self, user_class: type, rate: float, now: float) -> None:
        self._started_users += 1
        tasks = self._classes[user_class]
        tasks.advance(now)
        tasks.users += 1
        tasks.rate += rate
        tasks.tolerated += 1 + rate * _CONNECT_S

    def on_user_stopped(self, user_class: type, rate: float, now: float) -> None:
        tasks = self._classes[user_class]
        tasks.advance(now)
        tasks.users -= 1
        tasks.rate -= rate

    def on_paced_task(self, user_class: type) -> None:
        tasks = self._classes[user_class]
        tasks.completed += 1
        tasks.is_paced = True

    def on_wait(self, user_class: type) -> None:
        self._classes[user_class].has_waited = True

    def reset(self, now: float) -> None:
        """Discards the tasks so far."""
        self._since = now
        for tasks in self._classes.values():
            tasks.advance(now)
            tasks.requested, tasks.completed, tasks.tolerated = 0.0, 0, tasks.users

    def usage(self, now: float) -> Usage:
        seconds = now - self._since
        paced = [tasks for tasks in self._classes.values() if tasks.is_paced and seconds > 0]
        for tasks in paced:
            tasks.advance(now)
        return Usage(
            seconds=seconds,
            started_users=self._started_users,
            running_users=sum(tasks.users for tasks in self._classes.values()),
            requested_rate=sum(tasks.requested / seconds for tasks in paced),
            achieved_rate=sum(tasks.completed / seconds for tasks in paced),
            tolerated_rate=sum(tasks.tolerated / seconds for tasks in paced),
            has_think_time=any(tasks.has_waited and not tasks.is_paced for tasks in self._classes.values()),
        )
