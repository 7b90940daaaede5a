"""The leader's auto-compaction policies: periodic and by revision count (C12-C15).

Pure: `tick` takes the time and the store's revision, and returns the revision to compact to, if any.
"""

from __future__ import annotations

from collections import deque
from typing import Final, Protocol

from kvorum.node import config

HOUR_S: Final = 3600.0
REVISION_INTERVAL_S: Final = 300.0
SAMPLES_PER_INTERVAL: Final = 10


class AutoCompactor(Protocol):
    """The interface of both auto-compaction modes."""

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


def compactor_from_settings(settings: config.AutoCompaction, now_s: float) -> AutoCompactor | None:
    """The configured compactor, or None if auto-compaction is disabled (C14)."""
    if not settings.enabled:
        return None
    if settings.mode is config.CompactionMode.PERIODIC:
        return PeriodicCompactor(settings.retention_s, now_s)
    return RevisionCompactor(settings.retention_revisions, now_s)
