"""Runs the apply process's background jobs. A job is a `BackgroundJob` with one line in `builder.py`."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from kvorum.node.apply.leadership import Leadership
from kvorum.node.apply.machine.named import NamedKeyspace

TICK_S: Final = 0.5
"""Interval of `BackgroundJob.tick`; also the maximum poll timeout."""


class BackgroundJob:
    """Work between requests, for the default keyspace and the named ones. A job overrides the hooks that it needs.

    No call may take more than a few milliseconds (invariant 9), or spend time on idle keyspaces. `now` is monotonic.
    """

    ticks_before_serving = True
    """Whether `tick` starts before the member has caught up. A job that proposes must wait."""

    def due_at(self, now: float) -> float:
        """When `run_slice` has work. The loop wakes up for it."""
        return inf

    def run_slice(self) -> None:
        """Called whenever any job is due, so it checks its own deadline."""

    def tick(self, now: float) -> None:
        """Called every TICK_S."""

    def on_keyspace_changed(self, keyspace: NamedKeyspace, now: float) -> None:
        """A named keyspace was loaded or created, or its catalog entry has changed."""

    def on_keyspace_deleted(self, keyspace: NamedKeyspace) -> None:
        """Drops all references to it."""

    def close(self) -> None:
        """Stops threads and releases views of the database."""


class Periodic(BackgroundJob):
    def __init__(self, action: Callable[[float], None], *, before_serving: bool = True) -> None:
        self._action = action
        self.ticks_before_serving = before_serving

    def tick(self, now: float) -> None:
        self._action(now)


class Scheduler:
    """Calls each hook of the jobs in the order of the list."""

    def __init__(self, jobs: list[BackgroundJob], leadership: Leadership) -> None:
        self._jobs = jobs
        # `run` may follow a single request, so it calls no empty hooks.
        self._sliced = [job for job in jobs if type(job).run_slice is not BackgroundJob.run_slice]
        self._leadership = leadership
        self._next_tick_at = 0.0

    def run(self, now: float) -> float:
        """Runs a slice of each job and, if due, the tick. Returns when it is due again."""
        for job in self._sliced:
            job.run_slice()
        if now >= self._next_tick_at:
            self._next_tick_at = now + TICK_S
            for job in self._jobs:
                if job.ticks_before_serving or self._leadership.is_serving:
                    job.tick(now)
        deadline = self._next_tick_at
        for job in self._sliced:
            if (due_at := job.due_at(now)) < deadline:
                deadline = due_at
        return deadline

    def on_catalog_change(self, keyspace: NamedKeyspace, now: float) -> None:
        for job in self._jobs:
            if keyspace.is_deleted:
                job.on_keyspace_deleted(keyspace)
            else:
                job.on_keyspace_changed(keyspace, now)

    def close(self) -> None:
        for job in self._jobs:
            job.close()
