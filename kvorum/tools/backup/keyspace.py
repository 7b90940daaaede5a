"""Tracks one keyspace name for `backup follow`: chooses where to watch it, and starts and ends its timelines.

A *timeline* is a run of consecutive revisions of one keyspace in the backup. A *copy* is that keyspace in one cluster;
after a move or cutover, another copy continues the same timeline. A *recorder* is one watch on one copy.

A timeline ends at a *gap*: the source was compacted past it or restored, or another keyspace has taken the name. The
next watch then starts a new timeline. A named keyspace's timeline also ends, as *removed*, when it has had no active
copy for REMOVED_S, but not while its cluster is merely unreachable. Before a timeline ends, the source is examined,
which raises WrongBackup if it has lost its data. Ending a timeline deletes nothing; it expires with the retention.
"""

from __future__ import annotations

import asyncio
from typing import Final, Protocol

from kvorum import errors
from kvorum.pb.backup_pb2 import Head, Timeline
from kvorum.tools.backup.continuity import RESTORED, Gap
from kvorum.tools.backup.layout import INACTIVE, is_restorable, keyspace_label
from kvorum.tools.backup.observer import Observer
from kvorum.tools.backup.recorder import PollMarks, Recorder
from kvorum.tools.backup.sources import Copy, choose
from kvorum.tools.backup.writer import Writer
from kvorum.tools.source.interfaces import Host, ReplicationError
from kvorum.tools.tasks import cancel_and_wait

RETRY_S: Final = 0.2
MAX_RETRY_S: Final = 2.0
REMOVED_S: Final = 3.0
"""A keyspace without an active copy for this long counts as removed. In a move, no copy is active for a moment."""


class Context(Protocol):
    """The parts of the `backup follow` process that a tracker uses."""

    host: Host
    """The host, whose `now_ms` returns backup time and not Unix time."""
    starting: asyncio.Semaphore
    """This semaphore limits the watches that start or catch up at once."""
    gaps: int

    def copies(self, name: str) -> list[Copy]:
        """Returns the copies with this name in the admitted clusters that respond."""

    def is_outside_endpoints(self, cluster_id: int) -> bool:
        """Returns whether it is certain that none of the endpoints belongs to this cluster."""

    def is_responding(self, cluster_id: int) -> bool: ...

    async def check_resumption(self, timeline: Timeline, copy: Copy) -> None:
        """Examines the source before the default keyspace's timeline continues. Raises Gap and ReplicationError."""

    async def check_end(self, timeline: Timeline, copy: Copy | None) -> None:
        """Examines the source before a timeline ends. Raises WrongBackup, or ReplicationError to try again."""

    def on_source_error(self, error: ReplicationError) -> None: ...


class KeyspaceTracker:
    """Runs one watch after another for a keyspace name.

    States:

    - Waiting (`copy` is None): no copy can be watched.
    - Starting (`copy` is set, `recorder` is None): it checks the copy, and starts a timeline if the last has ended.
    - Recording (`recorder` is set), until an error, a gap or `interrupt` closes the watch.
    - Finished: `run` has returned, because a named keyspace was removed. The default keyspace never finishes.

    At most one watch runs at a time, and it appends only to `timeline`, which is the name's latest.
    """

    def __init__(self, name: str, timeline: Timeline | None, writer: Writer, context: Context) -> None:
        """`timeline` is the name's latest, which may have ended."""
        self.name = name
        self.copy: Copy | None = None
        self.recorder: Recorder | None = None
        self._writer = writer
        self._context = context
        self._watch_task: asyncio.Task[None] | None = None
        self._has_failed = False
        self._set_timeline(timeline)

    def _set_timeline(self, timeline: Timeline | None) -> None:
        self.timeline = timeline
        if timeline is not None:
            self._marks = PollMarks(timeline, self._writer)
            self._observer = Observer(timeline, self._writer, self._context.host)

    def _choose(self) -> Copy | None:
        timeline = self.timeline
        context = self._context
        return choose(
            context.copies(self.name),
            timeline,
            timeline is None or context.is_outside_endpoints(timeline.cluster_ids[-1]),
        )

    def on_catalog_changed(self) -> None:
        """Closes the watch if another copy is to be followed. An unresponsive cluster's watch closes by itself."""
        if self.copy is not None and self._watch_task is not None:
            best = self._choose()
            is_outdated = self.copy.cluster.is_responding if best is None else best.identity != self.copy.identity
            if is_outdated:
                self.interrupt()

    def interrupt(self) -> None:
        """Closes the current watch, so that `run` chooses a copy again."""
        if self._watch_task is not None:
            self._watch_task.cancel()
        if self.recorder is not None:
            self.recorder.is_checked = False

    async def run(self) -> None:
        """Records the keyspace. It returns only when a named keyspace has left the source."""
        now = asyncio.get_running_loop().time
        present_at = now()
        delay_s = RETRY_S
        while True:
            self.copy = self._choose()
            self.recorder = None
            if self.copy is not None:
                started_at = now()
                await self._run_watch(self.copy)
                present_at = now()
                delay_s = RETRY_S if present_at - started_at > MAX_RETRY_S else min(MAX_RETRY_S, 1.5 * delay_s)
            elif not self._is_absence_certain():
                present_at = now()
                delay_s = RETRY_S
            elif now() - present_at >= REMOVED_S:
                if self.name and await self._end_as_removed():
                    return
                present_at = now()
                if not self.name and self._context.copies(""):
                    text = "the default keyspace has no active copy at --endpoints: add the cluster that serves it"
                    self._context.on_source_error(ReplicationError(text))
            await asyncio.sleep(delay_s if self.copy is not None and self._has_failed else RETRY_S / 4)

    async def _run_watch(self, copy: Copy) -> None:
        """Runs one watch until it closes, and ends the timeline if the reason is a gap."""
        self._has_failed = False
        task = self._watch_task = asyncio.create_task(self._record(copy))
        try:
            await asyncio.wait([task])
        finally:
            self._watch_task = None
            await cancel_and_wait([task])
        try:
            try:
                if not task.cancelled():
                    task.result()
            except Gap as gap:
                await self._check_end(copy)
                self._end(str(gap))
        except ReplicationError as error:
            self._has_failed = True
            if error.status != errors.NO_KEYSPACE:
                self._context.on_source_error(error)

    async def _record(self, copy: Copy) -> None:
        timeline = self.timeline
        context = self._context
        if timeline is not None and not copy.continues(timeline):
            await self._check_end(copy)
            self._end("another keyspace has taken its name" if self.name else RESTORED)
        timeline = self.timeline
        if timeline is None or (timeline.ended_ms and not timeline.is_removed):
            async with context.starting:
                timeline = await self._start(copy)
        elif not self.name:
            await context.check_resumption(timeline, copy)
        self.recorder = Recorder(timeline, copy, self._writer, self._marks, self._observer, context.host)
        await self.recorder.run(context.starting)

    async def _start(self, copy: Copy) -> Timeline:
        """Adds a timeline that begins at the copy's current revision. It is restorable once it has a base."""
        started_ms = self._context.host.now_ms()
        described = await copy.source.describe_with_keys()
        index = self._writer.index
        entry = copy.description.entry
        index.last_timeline += 1
        timeline = index.timelines.add(
            id=index.last_timeline,
            name=self.name,
            lineage=entry.lineage,
            epoch=entry.epoch,
            cluster_ids=[copy.cluster.id],
            started_ms=started_ms,
            current_ms=started_ms,
            first_position=self._writer.next_position,
            head=Head(revision=described.header.revision, keys=described.keys),
            origin=None if self.name else copy.description.origin,
        )
        self._writer.on_index_changed()
        self._set_timeline(timeline)
        return timeline

    async def _check_end(self, copy: Copy | None) -> None:
        if self.timeline is not None and not self.timeline.ended_ms:
            await self._context.check_end(self.timeline, copy)

    def _end(self, reason: str, *, is_removed: bool = False) -> None:
        """Marks the timeline as ended. It stays in `self.timeline`, since its lineage identifies the keyspace."""
        timeline = self.timeline
        host = self._context.host
        if timeline is None or (timeline.ended_ms and not (is_removed or timeline.is_removed)):
            return
        if is_restorable(timeline) and not timeline.ended_ms:
            if not is_removed:
                self._context.gaps += 1
            kind = "Stopped following" if is_removed else "Gap in"
            host.info(f"{kind} {keyspace_label(self.name)} after revision {timeline.head.revision}: {reason}")
        if not timeline.ended_ms:
            timeline.ended_ms = host.now_ms()
            timeline.end_reason = reason
        if timeline.is_removed:  # the name is back, with other data: the time in between stays a removal
            self._set_timeline(None)
        timeline.is_removed |= is_removed
        self._writer.on_index_changed()

    def _is_absence_certain(self) -> bool:
        """Returns False while the keyspace may still be in a cluster that does not respond."""
        if self.timeline is None:
            return True
        cluster_id = self.timeline.cluster_ids[-1]
        return self._context.is_responding(cluster_id) or self._context.is_outside_endpoints(cluster_id)

    async def _end_as_removed(self) -> bool:
        """Ends the timeline of a keyspace that has left the source. Returns False if the source cannot be examined."""
        try:
            await self._check_end(None)
        except ReplicationError as error:
            self._context.on_source_error(error)
            return False
        if self.timeline is not None and not self.timeline.is_removed:
            reason = INACTIVE if self._context.copies(self.name) else "it was deleted, or moved elsewhere"
            self._end(reason, is_removed=True)
        return True
