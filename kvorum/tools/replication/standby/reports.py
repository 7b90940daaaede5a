"""Stores the progress of many replicas in their catalog entries, with only a few writes per second.

A *replica* is a copy of a keyspace that applies a source's events. Its *report* tells operators up to what time it has
all the source's writes, and shows other processes that its writer is alive. A write to each of thousands of replicas
every second would be too costly. So the replicas that *keep up*, within a second of the source's last poll, are marked
as *sharing* one report. Every half second that report is written to one of them, the *carrier*, and readers apply the
latest one to all that are marked (`kvorum/base/protocol/shared_reports.py`). A replica that lags gets reports of its
own.

The shared time never passes that of a replica that may still be marked, so a report never understates a lag. This
module writes only reports and deletes no data. A failed write is counted, and a later round makes up for it.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from math import inf
from typing import Final, NoReturn

from kvorum.base.protocol.shared_reports import is_shared
from kvorum.client.copies import SERVING
from kvorum.pb.operator_pb2 import CatalogEntry, Changes, Description, Progress, ReplicateRequest
from kvorum.tools.replication.claim import HEARTBEAT_S, Claim
from kvorum.tools.source.interfaces import Host, ReplicationError
from kvorum.tools.source.view import CatalogView
from kvorum.tools.tasks import cancel_and_wait

MAX_SHARED_LAG_MS: Final = 1000
"""A replica that is further behind the source's last poll would hold back the time of the others."""
REPORT_S: Final = 1.0
"""The minimum interval between a replica's own reports."""
MAX_WRITES: Final = 8


@dataclass(slots=True)
class Tracked:
    """The reporting state of a replica that this process has claimed as its only writer."""

    progress: Progress
    tracked_at: float
    claim: Claim | None = None
    """The right to write events to the replica, or None while the replica is not being followed."""
    origin_id: int = 0
    """The ID of the source's copy that the replica follows."""
    written_at: float = -inf
    """The time at which the last write of a report finished. It is infinite while a write is in flight."""
    may_share: bool = False
    """Whether the last write may have left the replica marked as sharing the report."""


class Reporter:
    """Writes the reports of the tracked replicas.

    A tracked replica is *sharing* (it keeps up), *lagging* (it is followed, and gets its own reports) or *not followed*
    (its report is written only when a field changes). It is dropped once it is not followed and the target shows that
    it was deleted, promoted or claimed by another process.

    Invariants:
    - `_shared_ms` never falls, and is never raised above the `caught_up_ms` of a replica that may be marked as sharing.
    - A replica has at most one write in flight.
    """

    def __init__(self, name: str, source: CatalogView, target: CatalogView, host: Host) -> None:
        self._name = name
        self._source = source
        self._target = target
        self._host = host
        self._now = asyncio.get_running_loop().time
        self.tracked: dict[int, Tracked] = {}
        self._shared_ms = 0
        self._writes: set[asyncio.Task[None]] = set()
        self._slots = asyncio.Semaphore(MAX_WRITES)
        self.failures = 0

    def track(self, replica_id: int, progress: Progress) -> Tracked:
        """Starts to store `progress` in the replica's entry, including any later change to that object."""
        tracked = self.tracked.setdefault(replica_id, Tracked(progress, 0.0))
        tracked.progress = progress
        tracked.tracked_at = self._now()
        return tracked

    async def run(self) -> NoReturn:
        try:
            while True:
                self._report()
                await asyncio.sleep(HEARTBEAT_S)
                for write in [write for write in self._writes if write.done()]:
                    self._writes.remove(write)
                    write.result()
        finally:
            await cancel_and_wait(self._writes)

    def _report(self) -> None:
        """Runs one round: advances the shared time, and starts the carrier's write and all other writes that are
        due."""
        now = self._now()
        oldest_ms = self._source.polled_ms
        due: list[tuple[CatalogEntry, Tracked, bool]] = []
        carrier: tuple[CatalogEntry, Tracked] | None = None
        for replica_id, tracked in list(self.tracked.items()):
            stored = self._target.by_id.get(replica_id)
            if stored is None or not self._is_own_replica(stored.entry):
                if tracked.claim is None and tracked.tracked_at < self._target.polled_at:
                    del self.tracked[replica_id]
                continue
            entry = stored.entry
            keeps_up = self._update(tracked)
            was_shared = self._was_shared(stored, tracked)
            caught_up_ms = tracked.progress.caught_up_ms
            if keeps_up or was_shared:
                oldest_ms = min(oldest_ms, caught_up_ms)
            shares = keeps_up and caught_up_ms >= self._shared_ms
            is_lagging = tracked.claim is not None and not shares
            has_changed = shares != was_shared or _unshared_fields(entry.progress) != _unshared_fields(tracked.progress)
            if (is_lagging or has_changed) and tracked.written_at <= now - REPORT_S:
                due.append((entry, tracked, shares))
            elif shares and tracked.written_at < (inf if carrier is None else carrier[1].written_at):
                carrier = entry, tracked
        self._shared_ms = max(self._shared_ms, oldest_ms)
        if carrier is not None:
            # The shared report has a semaphore of its own, so that it does not queue behind the other writes.
            self._start_write(*carrier, shares=True, slots=asyncio.Semaphore())
        for entry, tracked, shares in due:
            self._start_write(entry, tracked, shares, self._slots)

    def _is_own_replica(self, entry: CatalogEntry) -> bool:
        return entry.replicator == self._name and entry.state == CatalogEntry.REPLICA

    def _was_shared(self, stored: Description, tracked: Tracked) -> bool:
        """Returns whether the replica's last written progress may refer to the shared time."""
        if tracked.written_at >= self._target.polled_at:
            return tracked.may_share
        # The poll may lack the last write, if that is still queued.
        return is_shared(stored.entry) or (tracked.may_share and stored.queued_writes > 0)

    def _update(self, tracked: Tracked) -> bool:
        """Updates a replica's progress from the source's last poll. Returns whether the replica keeps up."""
        source = self._source
        claim = tracked.claim
        progress = tracked.progress
        if claim is None or (origin := source.by_id.get(tracked.origin_id)) is None:
            return False
        entry = origin.entry
        if entry.state not in SERVING or entry.epoch != claim.entry.epoch:
            return False
        has_all = origin.header.revision <= claim.revision and not origin.queued_writes
        if has_all and progress.caught_up_ms < source.polled_ms:
            progress.caught_up_ms = source.polled_ms
            progress.source_revision = claim.revision
        progress.source_id = tracked.origin_id
        progress.source_quota_bytes = entry.settings.quota_bytes
        if progress.source_fingerprint != source.fingerprint or progress.source_index < source.index:
            progress.source_fingerprint = source.fingerprint
            progress.source_index = source.index
        return progress.caught_up_ms >= source.polled_ms - MAX_SHARED_LAG_MS

    def _start_write(self, entry: CatalogEntry, tracked: Tracked, shares: bool, slots: asyncio.Semaphore) -> None:
        changes = Changes(progress=tracked.progress)
        progress = changes.progress
        progress.reported_ms = self._host.now_ms()
        progress.shared_caught_up_ms = self._shared_ms if shares else 0
        version = max(entry.version, 0 if tracked.claim is None else tracked.claim.entry.version)
        request = ReplicateRequest(id=entry.id, version=version, data=changes.SerializeToString())
        tracked.written_at = inf
        tracked.may_share = shares or tracked.may_share or is_shared(entry)

        async def write() -> None:
            try:
                async with slots:
                    await self._target.cluster.open(entry).replicate(request)
                tracked.may_share = shares
            except ReplicationError:
                self.failures += 1  # The target's next poll shows what is missing, or logs the outage.
            finally:
                tracked.written_at = self._now()

        self._writes.add(asyncio.create_task(write()))


def _unshared_fields(progress: Progress) -> tuple[object, ...]:
    """Returns the fields that a shared report does not carry. A change of one needs a write to the replica itself."""
    return (
        progress.verified_ms,
        progress.error,
        progress.source_id,
        progress.source_fingerprint,
        progress.source_quota_bytes,
        progress.source_moved,
    )
