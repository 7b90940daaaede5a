"""Auto-compaction (C12-C15): the periodic and revision policies, which are pure, and the job that follows them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

from kvorum.base.telemetry.log import Logger
from kvorum.node import config
from kvorum.node.apply.leadership import Leadership
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.named import NamedKeyspace
from kvorum.node.apply.maintenance.internal_proposals import InternalProposals
from kvorum.node.apply.maintenance.scheduler import BackgroundJob

HOUR_S: Final = 3600.0
REVISION_INTERVAL_S: Final = 300.0
SAMPLES_PER_INTERVAL: Final = 10


class AutoCompactor(Protocol):
    def tick(self, now_s: float, revision: int) -> int | None:
        """The revision to compact to now, or None. May be called at any frequency."""

    def on_compacted(self, now_s: float, revision: int) -> None:
        """Records a committed compaction. A failed one is returned again by a later tick."""


class PeriodicCompactor:
    """Periodic mode: retains `period_s` seconds of history, sampling ten times per interval (at most an hour)."""

    def __init__(self, period_s: float, now_s: float) -> None:
        self._interval_s = min(period_s, HOUR_S)
        self._sample_interval_s = self._interval_s / SAMPLES_PER_INTERVAL
        self._samples: deque[int] = deque(maxlen=max(1, round(period_s / self._sample_interval_s)))
        self._next_sample_at = now_s
        self._due_at = now_s + period_s
        self._last_compacted = 0

    def tick(self, now_s: float, revision: int) -> int | None:
        if now_s < self._next_sample_at:
            return None
        self._next_sample_at = now_s + self._sample_interval_s
        target = self._samples[0] if self._samples else 0
        self._samples.append(revision)
        if now_s < self._due_at or target <= self._last_compacted:
            return None
        return target

    def on_compacted(self, now_s: float, revision: int) -> None:
        self._last_compacted = revision
        self._due_at = now_s + self._interval_s


class RevisionCompactor:
    """Revision mode: retains the last `retention` revisions, checking every five minutes."""

    def __init__(self, retention: int, now_s: float) -> None:
        self._retention = retention
        self._due_at = now_s + REVISION_INTERVAL_S
        self._last_compacted = 0

    def tick(self, now_s: float, revision: int) -> int | None:
        if now_s < self._due_at:
            return None
        self._due_at = now_s + REVISION_INTERVAL_S
        target = revision - self._retention
        return target if target > self._last_compacted else None

    def on_compacted(self, now_s: float, revision: int) -> None:
        self._last_compacted = revision


@dataclass(slots=True)
class _Schedule:
    policy: AutoCompactor
    retention: tuple[float, int]
    target: int | None = None


@dataclass(eq=False)
class AutoCompaction(BackgroundJob):
    """Every member keeps the schedules, and the leader proposes (C12). A replica only follows its source.

    Only the default keyspace's compactions are logged, and confirmed by their responses, as in etcd. A named keyspace's
    is confirmed by its compacted revision.
    """

    ticks_before_serving = False

    default: KeyspaceMachine
    default_retention: Callable[[], config.AutoCompaction]
    leadership: Leadership
    proposals: InternalProposals
    logger: Logger

    def __post_init__(self) -> None:
        self._schedules: dict[KeyspaceMachine, _Schedule] = {}

    def on_keyspace_changed(self, keyspace: NamedKeyspace, now: float) -> None:
        settings = keyspace.replica.entry.settings
        if keyspace.replica.rejection is None:
            self._schedule(keyspace, settings.retention_seconds, settings.retention_revisions, now)
        else:
            self._schedules.pop(keyspace, None)

    def _schedule(self, keyspace: KeyspaceMachine, seconds: float, revisions: int, now: float) -> None:
        """Starts a new schedule if the retention has changed. No retention disables auto-compaction (C14)."""
        schedule = self._schedules.get(keyspace)
        if seconds <= 0 and revisions <= 0:
            self._schedules.pop(keyspace, None)
        elif schedule is None or schedule.retention != (seconds, revisions):
            policy = PeriodicCompactor(seconds, now) if seconds > 0 else RevisionCompactor(revisions, now)
            self._schedules[keyspace] = _Schedule(policy, (seconds, revisions))

    def on_keyspace_deleted(self, keyspace: NamedKeyspace) -> None:
        self._schedules.pop(keyspace, None)

    def tick(self, now: float) -> None:
        self.proposals.drop_lost(now)
        retention = self.default_retention()
        self._schedule(self.default, retention.retention_s, retention.retention_revisions, now)
        for keyspace, schedule in self._schedules.items():
            store, policy = keyspace.store, schedule.policy
            if schedule.target is not None and schedule.target <= store.compacted_revision:
                policy.on_compacted(now, schedule.target)
                schedule.target = None
            if (target := policy.tick(now, store.revision)) is None:
                continue
            may_propose = self.leadership.is_primary and keyspace.replica.rejection is None
            if keyspace is not self.default:
                schedule.target = target
                if may_propose and target > store.compacted_revision:
                    self.proposals.compact(keyspace.address, target, now, None)
            elif may_propose:
                self.logger.info("starting auto compaction", revision=target)
                self.proposals.compact(keyspace.address, target, now, partial(self._on_reply, policy, target))

    def _on_reply(self, policy: AutoCompactor, revision: int, error: str | None, now: float) -> None:
        if error is None:
            policy.on_compacted(now, revision)
            self.logger.info("completed auto compaction", revision=revision)
        else:
            self.logger.warn("failed auto compaction", revision=revision, error=error)
