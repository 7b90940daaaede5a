"""Watches one keyspace, and appends its events to the backup together with what is known about their times.

A *timeline* is a run of consecutive revisions of one keyspace in the backup, and its *head* is its newest revision. A
*copy* is that keyspace in one cluster. Events carry no time, so the recorder stores two kinds of *mark*. A `committed`
mark says that a revision existed before a time, because the watch or a poll had seen it. A `current` mark says that no
later revision had been acknowledged at a time, which a linearizable *poll* of the source proves.

The recorder raises `Gap`, which ends the timeline, if the copy does not continue it, if the watch skips a revision or
is compacted, or if etcd has omitted deletions. It raises a TransientError, after which a new watch resumes at the head,
if the watch stalls, the source's revision falls, or the writer's buffer stays full. Events that it has received but not
appended are then discarded. It deletes nothing from the backup.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import AsyncExitStack, aclosing
from typing import Final, NamedTuple, NoReturn

from kvorum import errors
from kvorum.pb.backup_pb2 import Timeline
from kvorum.pb.operator_pb2 import CatalogEntry, Changes, Description
from kvorum.tools.backup.continuity import COMPARED_REVISIONS, Gap, check_continuity, compacted, revision_checksums
from kvorum.tools.backup.layout import SEGMENT_BYTES
from kvorum.tools.backup.observer import Observer
from kvorum.tools.backup.sources import Copy, Poll
from kvorum.tools.backup.writer import Writer
from kvorum.tools.source.batches import Batch, RawWatchResponse, SourceCompacted
from kvorum.tools.source.interfaces import Host, ReplicationError, TransientError
from kvorum.tools.tasks import run_with_background

QUEUE_BYTES: Final = 4 << 20
LINGER_S: Final = 0.05
MARK_MS: Final = 10
MAX_POLLS: Final = 2000
"""The limit on polls that wait for the watch to reach their revisions. Beyond it, every second one is dropped."""
FULL_BUFFER_S: Final = 5.0
"""A watch that cannot be read for this long is closed: the source's history then holds the backlog."""
STALLED_S: Final = 60.0
LOST_REVISION_S: Final = 3.0


class BufferFull(TransientError):
    """The writer's buffer has been full for FULL_BUFFER_S, so the watch is closed."""

    def __init__(self) -> None:
        super().__init__("the store does not keep up, so the source's history holds the changes")


class _Received(NamedTuple):
    """A batch of events with the time of its arrival, in backup time (`ms`) and on the event loop's clock (`at`)."""

    batch: Batch
    ms: int
    at: float


class PollMarks:
    """Turns polls into marks once the timeline has their revisions. It outlives a watch.

    The waiting polls have strictly rising revisions, and the timeline's `current_ms` never decreases.
    """

    def __init__(self, timeline: Timeline, writer: Writer) -> None:
        self._timeline = timeline
        self._writer = writer
        self._polls: deque[tuple[int, Poll]] = deque()
        self._revision = timeline.head.revision
        """The source's revision at the timeline's `current_ms`: no later one had been acknowledged then."""

    def add(self, revision: int, poll: Poll) -> None:
        """Queues a poll that found the source at this revision."""
        polls = self._polls
        while polls and polls[-1][0] > revision:  # their history was undone by a restore
            polls.pop()
        if polls and polls[-1][0] == revision:
            poll = poll._replace(finished_ms=polls.pop()[1].finished_ms)
        polls.append((revision, poll))
        if len(polls) > MAX_POLLS:
            self._polls = deque(list(polls)[::2])

    def advance(self) -> None:
        """Records the marks of the polls whose revisions the timeline has reached."""
        timeline = self._timeline
        while self._polls and self._polls[0][0] <= timeline.head.revision:
            revision, poll = self._polls.popleft()
            if revision > self._revision:
                section = self._writer.section(timeline)
                section.current.add(revision=self._revision, ms=timeline.current_ms)
                section.committed.add(revision=revision, ms=poll.finished_ms)
                self._revision = revision
            timeline.current_ms = max(timeline.current_ms, poll.started_ms)

    def before_events(self) -> None:
        """Records the end of an idle period together with the events, so that a crash cannot lose it."""
        if self._revision == self._timeline.head.revision:
            self._writer.section(self._timeline).current.add(revision=self._revision, ms=self._timeline.current_ms)


class Recorder:
    """One watch on one copy. `run` raises Gap, or ReplicationError if another watch may succeed.

    States:

    - Checking: events are queued while the copy is compared with the timeline's head.
    - Recording (`is_checked`): queued events are appended, and polls become marks.
    - Stopped: `is_checked` is False again. A recorder is never restarted.

    No event is appended before the check has passed, and revisions are appended whole, in order and without a gap. The
    queue holds the revisions after the head, up to `_received`.
    """

    def __init__(
        self, timeline: Timeline, copy: Copy, writer: Writer, marks: PollMarks, observer: Observer, host: Host
    ) -> None:
        self.timeline = timeline
        self.copy = copy
        self.is_checked = False
        """Whether the copy is known to continue the timeline."""
        self.observer = observer
        self._source = copy.source
        self._writer = writer
        self._marks = marks
        self._host = host
        self._now = asyncio.get_running_loop().time
        self._queue: deque[_Received] = deque()
        self._queue_bytes = 0
        self._received = self._received_before_poll = timeline.head.revision
        self.latest = copy.description
        """The copy's description from the last poll."""
        self._polled_at = self._advanced_at = self._now()
        self._failure: Exception | None = None
        self._wake = asyncio.Event()
        self._drained = asyncio.Event()

    def on_poll(self, description: Description, poll: Poll) -> None:
        """Handles a poll of the copy: records its time and state, and fails the watch if it is stalled or invalid."""
        revision = description.header.revision
        is_exact = not description.queued_writes  # otherwise another member may be ahead
        if self.is_checked and is_exact and revision < self._received_before_poll:
            self._fail(TransientError(f"the source's revision has fallen to {revision}"))
            return
        self.latest = description
        self._polled_at = poll.started_at
        self._received_before_poll = self._received
        if self.is_checked:
            if is_exact and description.entry.state == CatalogEntry.ACTIVE:
                self._marks.add(revision, poll)
                self._marks.advance()
            self.observer.on_poll(description, poll.finished_ms)
            self._check_progress(description)
        if self._queue:
            self._wake.set()
            self._drained.set()

    def _check_progress(self, description: Description) -> None:
        if description.header.revision <= self.timeline.head.revision:
            self._advanced_at = self._now()
        elif (stalled_s := self._now() - self._advanced_at) > STALLED_S:
            self._fail(TransientError(f"the watch has stalled at revision {self.timeline.head.revision}"))
        elif stalled_s > LOST_REVISION_S and self._is_only_lost_revision_left(description):
            self._fail(Gap(compacted(description.compact_revision)))

    def _is_only_lost_revision_left(self, description: Description) -> bool:
        """Returns whether only the compact revision is missing. Older etcd never sends it if it only deleted keys."""
        is_next = description.header.revision == description.compact_revision == self._received + 1
        return is_next and self._source.may_omit_deletions and not self._queue

    def _fail(self, error: Exception) -> None:
        self._failure = error
        self.is_checked = False
        self._wake.set()

    async def run(self, starting: asyncio.Semaphore) -> NoReturn:
        """Records until it fails. It holds a slot of `starting` until it has caught up with the source."""
        async with AsyncExitStack() as slot:
            await slot.enter_async_context(starting)
            await self._writer.has_space.wait()
            try:
                await run_with_background(self._record(slot), self._read())
            finally:
                self.is_checked = False

    async def _read(self) -> NoReturn:
        """Reads the watch into the queue, and pauses while the queue or the writer's buffer is full."""
        async with aclosing(self._source.watch(self._received + 1)) as responses:
            while True:
                try:
                    self._enqueue(await anext(responses))
                except SourceCompacted as error:
                    await self._stop_at_gap(compacted(error.compact_revision))
                # etcd's events wait for a count at a revision that is not compacted.
                while self._queue_bytes >= QUEUE_BYTES and self.latest.compact_revision <= self._received:
                    self._drained.clear()
                    await self._drained.wait()
                if not self._writer.has_space.is_set():
                    try:
                        await asyncio.wait_for(self._writer.has_space.wait(), FULL_BUFFER_S)
                    except TimeoutError:
                        raise BufferFull from None

    async def _stop_at_gap(self, reason: str) -> NoReturn:
        """Raises Gap after a short wait, in which the events received so far can still be appended."""
        await asyncio.sleep(2 * LINGER_S)
        raise Gap(reason)

    def _enqueue(self, events: RawWatchResponse) -> None:
        if events.first > self._received + 1:
            raise Gap(f"the source's history skips from revision {self._received} to {events.first}")
        ms = self._host.now_ms() + 1
        at = self._now()
        for batch in events.batches(self._received, SEGMENT_BYTES, events.count):
            self._queue.append(_Received(batch, ms, at))
            self._queue_bytes += len(batch.data)
            self._received = batch.last
        self._wake.set()

    async def _record(self, slot: AsyncExitStack) -> NoReturn:
        head = self.timeline.head
        first, checksums = await check_continuity(self.copy, head)
        if first.origin.id not in (0, self.timeline.origin.id):
            raise TransientError("the source's origin has changed since it was checked")
        head.checksums[:] = checksums
        self._adopt(first)
        await run_with_background(self._store_queue(slot, first.header.revision), self.observer.run(self._source))

    def _adopt(self, position: Description) -> None:
        """Makes the verified copy the timeline's source, and reopens the timeline if it had ended as removed."""
        timeline = self.timeline
        entry = position.entry
        cluster_id = self.copy.cluster.id
        before = timeline.lineage, timeline.epoch, timeline.cluster_ids[-1], timeline.ended_ms
        if before != (entry.lineage, entry.epoch, cluster_id, 0):
            timeline.lineage = entry.lineage
            timeline.epoch = entry.epoch
            timeline.cluster_ids[:] = [*(one for one in timeline.cluster_ids if one != cluster_id), cluster_id]
            timeline.ended_ms = 0
            timeline.end_reason = ""
            timeline.is_removed = False
            self._writer.on_index_changed()
        self.is_checked = True
        self._advanced_at = self._now()
        self._received_before_poll = 0  # a poll in flight may have started before the last events

    async def _store_queue(self, slot: AsyncExitStack, first_revision: int) -> NoReturn:
        while True:
            if self._failure is not None:
                raise self._failure
            if self.timeline.head.revision >= first_revision:
                await slot.aclose()
            if self._queue and await self._store():
                await asyncio.sleep(0 if self._queue_bytes >= QUEUE_BYTES // 2 else LINGER_S)
            else:
                await self._wake.wait()
            self._wake.clear()

    async def _store(self) -> bool:
        """Appends the queued events that are safe to append. Returns False if it has to wait for events or a poll."""
        source = self._source
        head = self.timeline.head
        ready = list(self._queue)
        # etcd before 3.4.34 and 3.5.16 omits the deletions of the compact revision from a watch that is behind. Its
        # events therefore wait for a poll, and for a count of the keys if that shows a compaction among them.
        needs_key_count = source.may_omit_deletions and self.latest.compact_revision > head.revision
        if source.may_omit_deletions and not needs_key_count:
            if self._queue_bytes >= QUEUE_BYTES:
                return await self._poll_now()
            ready = [received for received in ready if received.at < self._polled_at]
        if not ready or (needs_key_count and ready[-1].batch.last < self.latest.compact_revision):
            return False
        return await self._append(ready, needs_key_count)

    async def _poll_now(self) -> bool:
        """Polls etcd for a compaction at once, so that a full queue does not wait for the next regular poll."""
        ready = list(self._queue)
        position = await self._source.position()
        if position.compact_revision > self.timeline.head.revision:
            self.latest = position
            self._drained.set()
            return True
        return await self._append(ready, needs_key_count=False)

    async def _append(self, ready: Sequence[_Received], needs_key_count: bool) -> bool:
        """Passes events to the writer. Returns False if a compaction has prevented the count of keys.

        With `needs_key_count`, it raises Gap unless the source has as many keys as the events add up to.
        """
        timeline = self.timeline
        last = ready[-1].batch.last
        keys, leases, checksums = _summarize(ready)
        keys += timeline.head.keys
        if needs_key_count and self._source.may_omit_deletions:
            try:
                if (await self._source.count_keys(last)).count != keys:
                    raise Gap(compacted(self.latest.compact_revision))
            except ReplicationError as error:
                if error.status != errors.COMPACTED:
                    raise
                return False
        await self.observer.look_up_leases(self._source, leases, last)
        if self._failure is not None:
            raise self._failure
        self._marks.before_events()
        marked_ms = 0
        for received in ready:
            self._writer.add_events(timeline, received.batch)
            if received.ms >= marked_ms + MARK_MS or received is ready[-1]:
                marked_ms = received.ms
                self._writer.section(timeline).committed.add(revision=received.batch.last, ms=marked_ms)
            self._queue_bytes -= len(self._queue.popleft().batch.data)
        timeline.head.keys = keys
        timeline.head.checksums[:] = [*timeline.head.checksums, *checksums][-COMPARED_REVISIONS:]
        self._marks.advance()
        self._advanced_at = self._now()
        self._drained.set()
        return True


def _summarize(ready: Sequence[_Received]) -> tuple[int, set[int], list[int]]:
    """Returns the change in the number of keys, the leases of the written keys, and the last revisions' checksums."""
    keys = 0
    leases = set()
    first_compared = ready[-1].batch.last - COMPARED_REVISIONS + 1
    checksums: dict[int, int] = {}
    for received in ready:
        events = Changes.FromString(received.batch.data).events
        for event in events:
            kv = event.kv
            if (version := kv.version) <= 1:
                keys += 1 if version else -1
            leases.add(kv.lease)
        if received.batch.last >= first_compared:
            checksums |= revision_checksums(event for event in events if event.kv.mod_revision >= first_compared)
    return keys, leases - {0}, list(checksums.values())
