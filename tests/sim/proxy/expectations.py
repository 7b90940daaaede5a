"""The checker's knowledge of when a call must succeed, and when it must be denied."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf

from tests.sim.clock import Scheduler

REVOCATION_S = 2.0
"""A revocation takes effect within this time, at every server that reaches a quorum."""

RECONNECT_S = 7.0
"""A denied connection is closed after 5 s, and its client then dials again."""

LAG_S = 0.2
"""A member authorizes watches and serializable reads locally, so it may apply a permission change this much later."""


@dataclass(slots=True)
class Period:
    began_s: float = inf
    ended_s: float = inf


class Periods:
    """Periods of time, in the order of their beginnings. They may overlap."""

    def __init__(self) -> None:
        self.all: list[Period] = []

    def add(self, began_s: float, seconds: float) -> None:
        self.all.append(Period(began_s, began_s + seconds))

    @contextmanager
    def during(self, scheduler: Scheduler, extra_s: float = 0.0) -> Iterator[None]:
        """Adds the period of the block, extended by `extra_s`."""
        period = Period(scheduler.now_s)
        self.all.append(period)
        yield
        period.ended_s = scheduler.now_s + extra_s

    def overlap(self, began_s: float, ended_s: float) -> bool:
        return any(period.began_s <= ended_s and began_s <= period.ended_s for period in self.all)

    def time_outside(self, began_s: float, ended_s: float) -> float:
        """The seconds between two times that no period covers."""
        total_s = 0.0
        for period in self.all:
            total_s += max(0.0, min(period.began_s, ended_s) - began_s)
            began_s = max(began_s, period.ended_s)
        return total_s + max(0.0, ended_s - began_s)


class Role:
    """Whether a user has a role. It begins without it, and each of `changes` grants or revokes it in turn."""

    def __init__(self) -> None:
        self.changes = Periods()
        self.unknown_outcome_ended_s = -inf
        """The end of the last change in which an attempt had an unknown outcome."""

    def may_have_attempt_in_flight(self, outages: Periods, now_s: float) -> bool:
        """Until the outage is over, a hung member may still apply an attempt that it has read, or whose connection
        was closed without a reset."""
        return outages.time_outside(self.unknown_outcome_ended_s, now_s) == 0

    @property
    def is_granted(self) -> bool:
        return len(self.changes.all) % 2 == 1

    def is_certainly(self, granted: bool, began_s: float, ended_s: float) -> bool:
        earlier = sum(change.began_s < began_s for change in self.changes.all)
        return earlier % 2 == granted and not self.changes.overlap(began_s - LAG_S, ended_s)


class Admission:
    """Whether servers admit a client. It is cut off when its certificate is revoked or its keyspace deleted."""

    def __init__(self, outages: Periods) -> None:
        self._outages = outages
        self.cutoff = Period()
        """From the operator's request to its response."""
        self.renewed_s = inf
        """From then on, the client's new connections have a certificate that is not revoked."""

    def must_deny(self, began_s: float, ended_s: float, server_started_s: float) -> bool:
        """A server that starts after the revocation has no grace period."""
        cutoff_s = self.cutoff.ended_s
        is_known = server_started_s >= cutoff_s or self._outages.time_outside(cutoff_s, began_s) > REVOCATION_S
        return cutoff_s < began_s and ended_s < self.renewed_s and is_known

    def may_deny(self, began_s: float, ended_s: float) -> bool:
        recovers_s = max(self.cutoff.ended_s, self.renewed_s)
        has_recovered = (
            recovers_s < inf and self._outages.time_outside(recovers_s, began_s) > REVOCATION_S + RECONNECT_S
        )
        return self.cutoff.began_s <= ended_s and not has_recovered
