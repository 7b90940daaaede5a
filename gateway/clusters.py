"""Decides from readiness probes which of two clusters gets the gateway's connections (--standby-endpoints).

The gateway uses one cluster at a time. It switches when that has no ready member and the other has one, so an election
or an aborted cutover costs no connection. Of two active copies of one lineage, it uses only that with the later epoch.
"""

from enum import Enum
from typing import Final

from kvorum.base.protocol.epochs import Epoch, Epochs

READY_INTERVAL_S: Final = 0.2
"""Between probes of a ready member in use. It bounds the time to notice a freeze."""

SEARCH_INTERVAL_S: Final = 0.05
"""Between probes while no member is usable. It bounds the time to notice a promotion."""

UNREADY_INTERVAL_S: Final = 1.0
"""Between probes of an unready member while others serve."""

STANDBY_INTERVAL_S: Final = 10.0
"""Between probes of the other cluster while this one serves. They reveal a wrong configuration before a cutover."""


class Readiness(Enum):
    UNKNOWN = "unknown"
    READY = "ready"
    INACTIVE = "inactive"
    """Its keyspace is a replica, frozen or retired."""
    FAILING = "failing"


class Clusters:
    """The members of two clusters, identified by index: first those of --endpoints, then the standby's."""

    def __init__(self, members: int, standby_members: int) -> None:
        self.current = range(members)
        self._other = range(members, members + standby_members)
        self._readiness = [Readiness.UNKNOWN] * (members + standby_members)
        self._other_is_stale = False
        """The other cluster was left and has not reported itself inactive since. After a failover it may return, still
        active, with old data."""
        self._epochs = Epochs[int]()

    def is_usable(self, index: int) -> bool:
        is_ready = index in self.current and self._readiness[index] is Readiness.READY
        return is_ready and not self._awaits_other_epoch

    @property
    def _awaits_other_epoch(self) -> bool:
        """Whether the gateway has just started, and the other cluster may yet report that it has been promoted."""
        other = {self._readiness[member] for member in self._other}
        is_unknown = Readiness.UNKNOWN in other and not other & {Readiness.READY, Readiness.INACTIVE}
        return is_unknown and self._epochs.by_member.keys().isdisjoint(self._other) and bool(self._epochs.by_member)

    @property
    def is_other_superseded(self) -> bool:
        return self._is_superseded(self._other)

    def _is_superseded(self, cluster: range) -> bool:
        """A member that lags behind its own cluster does not count."""
        reporting = [member for member in cluster if member in self._epochs.by_member]
        return bool(reporting) and all(map(self._epochs.is_superseded, reporting))

    @property
    def is_serving(self) -> bool:
        return any(map(self.is_usable, self.current))

    def probe_interval_s(self, index: int) -> float:
        if not self.is_serving:
            return SEARCH_INTERVAL_S
        if index in self._other:
            return STANDBY_INTERVAL_S
        return READY_INTERVAL_S if self.is_usable(index) else UNREADY_INTERVAL_S

    def report(self, index: int, readiness: Readiness, epoch: Epoch | None = None) -> bool:
        """Record a probe's result. Returns whether the other cluster has come into use."""
        self._readiness[index] = readiness
        if epoch is not None or readiness is not Readiness.FAILING:
            self._epochs.report(index, epoch)
        if self._is_superseded(self.current) and not self.is_other_superseded:
            self._switch()
            return True
        if index in self.current or self.is_other_superseded:
            return False
        if readiness is Readiness.INACTIVE:
            self._other_is_stale = False
        current = {self._readiness[member] for member in self.current}
        if readiness is not Readiness.READY or current & {Readiness.READY, Readiness.UNKNOWN}:
            return False
        if self._other_is_stale and Readiness.INACTIVE not in current:
            return False
        self._switch()
        return True

    def _switch(self) -> None:
        self.current, self._other = self._other, self.current
        self._other_is_stale = True
        # The promotion applies to all members. Otherwise every client would reconnect to the first that reported it.
        for member in self.current:
            if self._readiness[member] is Readiness.INACTIVE:
                self._readiness[member] = Readiness.READY
