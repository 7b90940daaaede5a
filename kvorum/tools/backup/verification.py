"""Schedules the writer's own verifications of its backup, and records their results.

The record is in the index, so a restart or a takeover neither repeats a verification nor postpones one. Its due time
is backup time, so a backup that was stopped is not overdue when it returns.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from enum import Enum, auto
from math import inf
from typing import Final, NamedTuple, NoReturn

from kvorum.base.durations import format_duration
from kvorum.pb.backup_pb2 import Index
from kvorum.pb.operator_pb2 import BackupVerification
from kvorum.tools.backup.writer import Writer
from kvorum.tools.source.interfaces import Host

POLL_S: Final = 1.0
RETRY_MS: Final = 3_600_000
"""After damage, this is also how long the status and the alert show it at least, unless the interval is shorter."""
MARGIN_BYTES: Final = 256 << 20
"""The temporary file may share its disk with a member."""


class Outcome(Enum):
    PASSED = auto()
    DAMAGED = auto()
    NO_SPACE = auto()
    ERROR = auto()
    """It has ended without a verdict, as when the store is unreachable."""


class Result(NamedTuple):
    outcome: Outcome
    detail: str = ""


class Schedule(NamedTuple):
    interval_ms: int
    verify: Callable[[int], Awaitable[Result]]
    """Verifies the newest base and the later changes, if the given number of bytes is free for temporary files."""


_OBSTACLES: Final = {Outcome.NO_SPACE: BackupVerification.NO_SPACE, Outcome.ERROR: BackupVerification.ERROR}


def needed_bytes(index: Index, changes_bytes: int) -> int:
    """Returns the space for the largest replay, and for a base that the writer may take meanwhile."""
    sources = {timeline.cluster_ids[-1] for timeline in index.timelines if not timeline.ended_ms}
    newest = {base.cluster_id: base for base in index.bases if not base.timeline}
    bases = [base for cluster_id, base in newest.items() if cluster_id in sources or not sources]
    return MARGIN_BYTES + max((2 * base.size_bytes + changes_bytes - base.changes_bytes for base in bases), default=0)


class Verifier:
    """`was_enabled` is whether the previous writer has verified. If not, nothing was due before this one started."""

    def __init__(
        self, writer: Writer, schedule: Schedule, request_base: Callable[[], None], host: Host, *, was_enabled: bool
    ) -> None:
        self._writer = writer
        self._schedule = schedule
        self._request_base = request_base
        self._host = host
        self._grace_ms = max(schedule.interval_ms, RETRY_MS)
        self._retry_ms = min(schedule.interval_ms, RETRY_MS)
        self._base_requested_ms = -inf
        self._obstacle = BackupVerification.NONE
        record = writer.index.verification
        now_ms = writer.clock.now_ms()
        due_ms = min(record.due_ms, now_ms + schedule.interval_ms) if was_enabled and record.due_ms else now_ms
        if due_ms != record.due_ms:
            record.due_ms = due_ms
            writer.on_index_changed()
        self.is_overdue = False
        """The thread that serves the metrics reads it, and must not advance the writer's clock."""

    @property
    def is_damaged(self) -> bool:
        return self._writer.index.verification.is_damaged

    @property
    def passed_unix_ms(self) -> int:
        return self._writer.index.verification.passed_unix_ms

    def report(self) -> BackupVerification:
        """Returns the state for the cluster, and updates `is_overdue`."""
        self.is_overdue = self._writer.clock.now_ms() > self._writer.index.verification.due_ms + self._grace_ms
        return BackupVerification(
            passed_age_ms=max(0, self._host.now_ms() - self.passed_unix_ms) if self.passed_unix_ms else None,
            is_damaged=self.is_damaged,
            obstacle=self._obstacle,
            is_overdue=self.is_overdue,
        )

    async def run(self) -> NoReturn:
        writer = self._writer
        while True:
            while not writer.restorable_ms or writer.clock.now_ms() < writer.index.verification.due_ms:
                await asyncio.sleep(POLL_S)
            result = await self._verify()
            self._record(result)
            if result.outcome is not Outcome.PASSED:
                await asyncio.sleep(self._retry_ms / 1000)

    async def _verify(self) -> Result:
        try:
            async with asyncio.timeout(self._grace_ms / 1000):
                return await self._schedule.verify(needed_bytes(self._writer.index, self._writer.changes_bytes))
        except TimeoutError:
            return Result(Outcome.ERROR, f"it has not finished in {format_duration(self._grace_ms * 10**6)}")

    def _record(self, result: Result) -> None:
        """Only a pass moves the due time, so a restart repeats any other verification at once."""
        record = self._writer.index.verification
        now_ms = self._writer.clock.now_ms()
        retry = f"Trying again in {format_duration(self._retry_ms * 10**6)}"
        self._obstacle = _OBSTACLES.get(result.outcome, BackupVerification.NONE)
        if result.outcome is Outcome.PASSED:
            record.due_ms = now_ms + self._schedule.interval_ms
            record.passed_unix_ms = self._host.now_ms()
            record.is_damaged = False
            self._host.info("Verified the newest base and the later changes")
        elif result.outcome is Outcome.DAMAGED:
            record.is_damaged = True
            self._host.warn(f"Warning: the backup is damaged: {result.detail}. {retry}")
            if now_ms >= self._base_requested_ms + self._grace_ms:  # Lasting damage must not fill the store.
                self._base_requested_ms = now_ms
                self._host.info("Taking a new base, because the damage affects the newest one")
                self._request_base()
        else:
            self._host.warn(f"Warning: cannot verify the backup: {result.detail}. {retry}")
            return
        self._writer.on_index_changed()
