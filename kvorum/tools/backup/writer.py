"""Buffers what `backup follow` reads from the source, and commits it to the object store.

A *timeline* is a run of consecutive revisions of one keyspace, and its *head* is its newest revision. Its buffered
events form a *section*. Sections are packed into objects of *changes*, which have consecutive *positions*. The *index*
lists the timelines and the *bases* (snapshots). A *manifest* names the index and the end of the changes, and the
manifest with the highest *sequence* is the state of the backup.

A commit uploads the changes, then the index if that has changed, and then creates the next manifest. A crash before the
last step leaves only objects that nothing refers to. Creating a manifest fails if its name exists, which *fences* a
writer that another has replaced: it raises Fenced. A new backup is rejected at a location that has bases but no
manifest. The writer deletes no data; on a full store it frees the *reserve*, which is only padding.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, NoReturn

from kvorum.base.durations import format_duration
from kvorum.pb.backup_pb2 import Index, Manifest, Section, Segment, Timeline, WriterSettings
from kvorum.tools.backup import layout, manifests, receipt
from kvorum.tools.backup.clock import Calendar, Clock
from kvorum.tools.backup.interfaces import BackupError, Fenced, MissingObject, ObjectExists, StoreFull
from kvorum.tools.backup.layout import SEGMENT_BYTES, Committed, is_restorable
from kvorum.tools.backup.space import Space
from kvorum.tools.backup.stores.objects import Objects
from kvorum.tools.backup.stores.retries import Retries
from kvorum.tools.log import Log
from kvorum.tools.source.batches import Batch
from kvorum.tools.source.interfaces import Host
from kvorum.tools.tasks import gather_or_cancel

COMMIT_S: Final = 0.4
"""The default of --commit-interval. A change of the index never waits for longer."""
IDLE_COMMIT_S: Final = 2.0
"""An idle writer commits at this interval, since a manifest also advances the newest restorable time."""
BUFFER_BYTES: Final = 12 << 20
"""Watches pause while this much is buffered. At half of it, the writer commits early."""
UPLOADS: Final = 4
IN_STEP_MS: Final = 500
"""Timelines that are this close to the most current one share one time in the manifest."""

RECEIPT_COMMITS: Final = 64
"""A writer that is never idle replaces its receipt after this many commits."""

_LOGGED_CONFLICT: Final = 10
_REWRITE_INDEX_FACTOR: Final = 4
"""Each manifest repeats the heads that have changed since the index was written. The index is rewritten once these have
cost this many times its size."""

TakeoverRule = Callable[[Committed], bool]
"""Whether this process may continue from that state, and so fence its writer."""


class _Commit(NamedTuple):
    """A prepared commit. Retries repeat it byte for byte, so that they recognize an object whose response was lost."""

    index_data: bytes | None
    """The serialized index, or None if the manifest names the same index as its predecessor."""
    manifest: Manifest
    restorable_ms: int


class _Pending:
    """A timeline's buffered section. Its events are joined only when it is packed."""

    def __init__(self, timeline: Timeline) -> None:
        self.section = Section(timeline=timeline.id)
        self.events: list[bytes] = []
        self.size = 0


def pack(sections: Iterable[Section], backup_id: int, sequence: int = 0) -> Iterator[tuple[bytes, list[int]]]:
    """Packs sections into objects of about SEGMENT_BYTES. Yields each one's bytes, and its sections' timeline IDs."""
    segment = Segment(backup_id=backup_id, sequence=sequence)
    size = 0
    for section in sections:
        segment.sections.append(section)
        size += section.ByteSize()
        if size >= SEGMENT_BYTES:
            yield segment.SerializeToString(), [section.timeline for section in segment.sections]
            segment = Segment(backup_id=backup_id, sequence=sequence)
            size = 0
    if segment.sections:
        yield segment.SerializeToString(), [section.timeline for section in segment.sections]


async def take_over(
    objects: Objects, newest: Committed | None, settings: WriterSettings, may_take_over: TakeoverRule, host: Host
) -> Committed:
    """Makes this process the backup's writer, and returns the state from which it continues.

    It creates the next manifest, or the first of a new backup. The previous writer needs the same name for its next
    commit, and is therefore fenced. Raises Fenced if the rule forbids that.
    """
    conflicts = 0
    while True:
        if newest is None:
            async for name in objects.store.names(layout.BASES):
                raise BackupError(f"the location has {name}, but no manifest: check the URL, or copy manifests/ too")
            backup_id = host.new_id()
            newest = Committed(0, Manifest(format=layout.FORMAT, backup_id=backup_id), Index(backup_id=backup_id))
        elif not may_take_over(newest):
            raise Fenced
        sequence = newest.sequence + 1
        manifest = Manifest()
        manifest.CopyFrom(newest.manifest)
        manifest.settings.CopyFrom(settings)
        manifest.format = layout.FORMAT
        manifest.writer = sequence
        manifest.nonce = host.new_id()
        try:
            await objects.write(layout.manifest_name(sequence), manifest.SerializeToString())
        except ObjectExists:
            if (conflicts := conflicts + 1) == _LOGGED_CONFLICT:
                host.info("Waiting to take over: another `backup follow` commits faster than this one reads the store")
            try:
                newest = await layout.load(objects, sequence)
            except MissingObject:  # the other writer is far ahead
                newest = await layout.load_newest(objects)
            continue
        # The name may have been free only because a running writer had already deleted it.
        if await manifests.newest_sequence(objects) == sequence:
            return Committed(sequence, manifest, newest.contents)
        newest = await layout.load_newest(objects)


class StoreRetries(Retries):
    """The retry policy of `backup follow`, which waits for as long as the store is unavailable."""

    def __init__(self, host: Host) -> None:
        super().__init__(host)


def _last_time_ms(committed: Committed) -> int:
    """Returns the latest backup time in a committed state, or 0 if it is empty. Format 1 lacks `clock_ms`."""
    index = committed.contents
    times = [ms for one in index.timelines for ms in (one.started_ms, one.current_ms, one.ended_ms)]
    return max([committed.manifest.clock_ms, *times, *(base.ms for base in index.bases)])


class Writer:
    """The only writer of a backup.

    Callers change `index` in place and then call `on_index_changed`; heads are tracked automatically. A commit captures
    the index and the buffer without yielding to the event loop, so they are consistent.

    States of the current commit:

    - None (`_commit` is None): new data only collects in the buffer.
    - Prepared: its changes have positions, and wait in `_unsent`. A commit from the reserve may still replace it.
    - Started (`_is_commit_started`): its index or manifest may be in the store, so it must be completed unchanged.

    Invariants, which are asserted before a commit is written:

    - Only one commit is in progress, and it creates the manifest `sequence + 1`.
    - All changes that a manifest refers to are uploaded, and the end of the changes never moves back.
    - A new index has a new name, and lists the first base and the changes that each of its timelines needs.
    """

    def __init__(
        self, objects: Objects, start: Committed, retry: Retries, space: Space, host: Host, commit_s: float = COMMIT_S
    ) -> None:
        self.objects = objects
        self.retry = retry
        self.space = space
        self.index = start.contents
        self.id = self.sequence = start.sequence
        self.manifest = start.manifest
        """The last manifest that was committed. `sequence` is its number."""
        self.next_position = start.manifest.next_position
        self.changes_bytes = start.manifest.changes_bytes
        self.uploaded_bytes = self.clock_steps = 0
        self.grace_until_ms = 0
        """Before this backup time nothing expires, so no base is due for its age either."""
        self.replaced_indexes: list[str] = []
        """The names of the indexes that later commits have replaced. The pruner deletes them."""
        self.has_space = asyncio.Event()
        """This event is set while the buffer in memory has space. `space` tracks that of the store."""
        self.has_space.set()
        self._log: Log = host
        self._commit_s = commit_s
        self._data_sequence = self._receipt_sequence = start.sequence
        """The last commit with changes or an index, and the commit that the receipt names."""
        self._has_receipt_failed = False
        self._pending: dict[int, list[_Pending]] = {}
        self._pending_bytes = 0
        self._unsent: deque[tuple[str, bytes]] = deque()
        """The objects of changes that have their positions, but are not uploaded yet."""
        self._changed_heads: set[int] = set()
        self._heads_bytes_left = 0
        self._is_index_changed = True
        self._commit: _Commit | None = None
        self._is_commit_started = False
        """Whether the commit's index or manifest may be in the store, so that no other commit can replace it."""
        self._committing = asyncio.Lock()
        self._urgent = asyncio.Event()
        self._restorable_ms = _restorable_backup_ms(self.index)
        self.index.runs.add(writer=self.id, first_position=self.next_position)
        last_ms = _last_time_ms(start)
        if not self.index.eras:
            self.index.steady_since_ms = last_ms
        self.clock = Clock(self.index, last_ms, host.now_ms, asyncio.get_running_loop().time, self._on_era)

    @property
    def restorable_ms(self) -> int:
        """The newest Unix time up to which every keyspace is committed; 0 if there is none."""
        return self._calendar.unix_ms(self._restorable_ms)

    @property
    def uncommitted_indexes(self) -> list[Index]:
        """The indexes that may be committed next. The pruner must not delete what they list."""
        in_flight = self._commit.index_data if self._commit is not None else None
        return [self.index] if in_flight is None else [self.index, Index.FromString(in_flight)]

    def _on_era(self, step_ms: int) -> None:
        self._calendar = Calendar(self.index.eras)
        self.on_index_changed()
        if step_ms:
            self.clock_steps += 1
            size = format_duration(round(abs(step_ms) / 1000) * 10**9)
            direction = "ahead" if step_ms > 0 else "back"
            self._log.warn(
                f"Warning: this host's clock has jumped {direction} by {size}. Pruning is unaffected. "
                "The backup's times follow the present clock: check that it is right"
            )

    def on_index_changed(self) -> None:
        """Makes the next commit write a new index, without waiting for the commit interval."""
        self._is_index_changed = True

    def section(self, timeline: Timeline) -> Section:
        """Returns the timeline's buffered section, to which callers add times, observations and hashes."""
        return self._open(timeline).section

    def add_events(self, timeline: Timeline, batch: Batch) -> None:
        """Buffers the timeline's next revisions, and advances its head."""
        pending = self._open(timeline)
        if pending.size and pending.size + len(batch.data) > SEGMENT_BYTES:
            self._pending[timeline.id].append(pending := _Pending(timeline))
        pending.events.append(batch.data)
        pending.size += len(batch.data)
        pending.section.first_revision = pending.section.first_revision or batch.first
        pending.section.last_revision = timeline.head.revision = batch.last
        self._pending_bytes += len(batch.data)
        if self._pending_bytes >= BUFFER_BYTES // 2:
            self._urgent.set()
        if self._pending_bytes >= BUFFER_BYTES:
            self.has_space.clear()

    def _open(self, timeline: Timeline) -> _Pending:
        if timeline.id not in self._pending:
            self._pending[timeline.id] = [_Pending(timeline)]
        return self._pending[timeline.id][-1]

    async def upload(self, name: str, data: bytes) -> None:
        """Creates an object, retrying while the store is unavailable. Raises StoreFull rather than use the reserve."""

        async def write() -> int:
            async with self.space.upload():
                return await self.objects.write(name, data)

        size = await self.retry(write)
        self.uploaded_bytes += size

    async def run(self) -> NoReturn:
        """Commits at the commit interval, and sooner if the index has changed or the buffer is half full."""
        now = asyncio.get_running_loop().time
        tick_s = self._commit_s / -(-self._commit_s // COMMIT_S)  # at most COMMIT_S, and it divides the interval
        committed_at = now()
        while True:
            started_at = now()
            interval_s = self._commit_s if self._pending else max(self._commit_s, IDLE_COMMIT_S)
            is_due = started_at - committed_at >= interval_s - tick_s / 2
            if is_due or self._urgent.is_set() or self._is_index_changed or self._commit is not None:
                committed_at = started_at
                try:
                    await self.commit()
                    has_become_idle = self._receipt_sequence <= self._data_sequence < self.sequence
                    if has_become_idle or self.sequence >= self._receipt_sequence + RECEIPT_COMMITS:
                        await self._write_receipt()
                except StoreFull:  # the pruner frees space and logs the cause
                    await asyncio.sleep(COMMIT_S)
            with suppress(TimeoutError):
                async with asyncio.timeout_at(started_at + tick_s):
                    await self._urgent.wait()

    async def finish(self) -> None:
        """Commits for the last time. The loss of one manifest is not detected, so the last one holds no new data."""
        await self.commit()
        if self._data_sequence == self.sequence:
            await self.commit()
        await self._write_receipt()

    async def _write_receipt(self) -> None:
        """No data depends on the receipt, so a failure, as in a store that denies deletes, does not stop the backup."""
        self._receipt_sequence = self.sequence
        try:
            await receipt.write(self.objects, self.index.backup_id, self.sequence)
        except BackupError as error:
            if not self._has_receipt_failed:
                self._log.warn(
                    f"Warning: without a new receipt, a loss of the newest manifests may go unnoticed: {error}"
                )
            self._has_receipt_failed = True
        else:
            self._has_receipt_failed = False

    async def commit(self) -> None:
        """Commits all that callers have reported so far, after any commit that was cancelled or has failed.

        Raises StoreFull, and WrongBackup if another writer has taken over.
        """
        async with self._committing:
            self.space.check()
            if self._commit is not None:
                await self._complete(self._commit)
            await self._send_changes()  # those of a commit that was replaced
            self._commit = self._prepare()
            await self._complete(self._commit)

    async def commit_from_reserve(self, prune: Callable[[Index], bool]) -> bool:
        """Frees the reserve of a full store, and commits the last committed state without the parts that have expired.

        `prune` drops those parts from the index. If it drops nothing, this returns False. The changes since that state
        do not fit, and wait for a later commit. Raises StoreFull and WrongBackup.
        """
        async with self._committing:
            if self._commit is not None and self._is_commit_started:
                await self.space.release_reserve(self.index)
                await self._publish(self._commit, from_reserve=True)
            elif self._commit is not None:
                self._commit = None  # its index may name what is pruned now
                self._is_index_changed = True
            _, manifest, index = await self.retry(partial(layout.load, self.objects, self.sequence))
            if not prune(index):
                return False
            await self.space.release_reserve(self.index)
            manifest.index = layout.index_name(self.sequence + 1, self.id)
            manifest.clock_ms = self.clock.now_ms()
            manifest.ClearField("heads")  # the index has them
            index.ClearField("eras")
            index.eras.extend(self.index.eras)  # `clock_ms` belongs to this writer's
            index.steady_since_ms = self.index.steady_since_ms
            self._commit = _Commit(index.SerializeToString(), manifest, self._restorable_ms)
            self._is_index_changed = True
            await self._publish(self._commit, from_reserve=True)
            return True

    async def _complete(self, commit: _Commit) -> None:
        if not self._is_commit_started:
            await self._send_changes()
        await self._publish(commit, from_reserve=False)

    async def _send_changes(self) -> None:
        while self._unsent:
            group = [self._unsent[number] for number in range(min(UPLOADS, len(self._unsent)))]
            await gather_or_cancel(*(self.upload(name, data) for name, data in group))
            for _ in group:
                self._unsent.popleft()

    async def _publish(self, commit: _Commit, *, from_reserve: bool) -> None:
        """Writes the commit's index, and then the manifest that makes it the state of the backup."""

        async def write(name: str, data: bytes) -> None:
            if from_reserve:
                await self.retry(partial(self.objects.write, name, data))
            else:
                await self.upload(name, data)

        manifest = commit.manifest
        previous = self.manifest
        assert self._committing.locked() and commit is self._commit, "two commits are in progress"
        assert previous.next_position <= manifest.next_position, "the commit would undo committed changes"
        assert manifest.next_position <= self.next_position - len(self._unsent), "its changes are not all uploaded"
        if commit.index_data is None:
            assert manifest.index == previous.index, "the manifest names an index that is not written"
        else:
            assert manifest.index == layout.index_name(self.sequence + 1, self.id), "the index is another commit's"
        self._is_commit_started = True
        if commit.index_data is not None:
            await write(manifest.index, commit.index_data)
        try:
            await write(layout.manifest_name(self.sequence + 1), manifest.SerializeToString(deterministic=True))
        except ObjectExists:
            raise Fenced from None
        if commit.index_data is not None and previous.index:
            self.replaced_indexes.append(previous.index)
        self.sequence += 1
        if commit.index_data is not None or manifest.next_position > previous.next_position:
            self._data_sequence = self.sequence
        self.manifest = manifest
        self._restorable_ms = commit.restorable_ms
        self._commit = None
        self._is_commit_started = False

    def _prepare(self) -> _Commit:
        """Moves the buffer to `_unsent`, and returns the commit of the current state."""
        assert self._commit is None and not self._unsent, "the previous commit is not complete"
        index = self.index
        index_data = None
        clock_ms = self.clock.now_ms()
        timelines = {timeline.id: timeline for timeline in index.timelines}
        for data, ids in pack(self._take_sections(), index.backup_id, self.sequence + 1):
            self._unsent.append((layout.changes_name(self.next_position, self.id), data))
            self.next_position += 1
            self.changes_bytes += len(data)
            for timeline_id in timelines.keys() & ids:
                timelines[timeline_id].head.end_position = self.next_position
                self._changed_heads.add(timeline_id)
        manifest = Manifest(format=layout.FORMAT, backup_id=index.backup_id, writer=self.id, index=self.manifest.index)
        manifest.next_position = self.next_position
        manifest.changes_bytes = self.changes_bytes
        manifest.clock_ms = clock_ms
        manifest.settings.CopyFrom(self.manifest.settings)
        if self._is_index_changed or self._heads_bytes_left < 0:
            assert_restorable(index)
            manifest.index = layout.index_name(self.sequence + 1, self.id)
            index_data = index.SerializeToString()
            self._is_index_changed = False
            self._changed_heads = set()
            self._heads_bytes_left = max(1 << 20, _REWRITE_INDEX_FACTOR * len(index_data))
        for timeline_id in self._changed_heads:
            manifest.heads[timeline_id].CopyFrom(timelines[timeline_id].head)
            self._heads_bytes_left -= manifest.heads[timeline_id].ByteSize()
        times = {timeline.id: timeline.current_ms for timeline in timelines.values() if not timeline.ended_ms}
        in_step_ms = max(max(times.values(), default=0) - IN_STEP_MS, self.manifest.current_ms)
        manifest.current_ms = min((ms for ms in times.values() if ms >= in_step_ms), default=0)
        manifest.lagging_ms.update({timeline_id: ms for timeline_id, ms in times.items() if ms < in_step_ms})
        return _Commit(index_data, manifest, _restorable_backup_ms(index))

    def _take_sections(self) -> Iterator[Section]:
        pending = self._pending
        self._pending = {}
        self._pending_bytes = 0
        self._urgent.clear()
        self.has_space.set()
        for parts in pending.values():
            while parts:
                part = parts.pop(0)
                part.section.events = b"".join(part.events)
                yield part.section


def assert_restorable(index: Index) -> None:
    """Asserts that the index lists each timeline's first base, and the writer of all changes from there on."""
    bases = {base.number for base in index.bases}
    for timeline in index.timelines:
        assert not timeline.first_base or timeline.first_base in bases, f"timeline {timeline.id} has lost its base"
        assert layout.writer_at(index, timeline.first_position), f"timeline {timeline.id} has lost its changes"


def restorable_ms(index: Index) -> int:
    """Returns the newest Unix time up to which every keyspace is restorable, or 0 if there is none."""
    return Calendar(index.eras).unix_ms(_restorable_backup_ms(index))


def _restorable_backup_ms(index: Index) -> int:
    times: dict[str, int] = {}
    for timeline in index.timelines:
        if timeline.is_removed:
            times.pop(timeline.name, None)
        elif is_restorable(timeline):
            times[timeline.name] = timeline.current_ms
        else:  # a keyspace is not part of the moments before it appeared
            times.setdefault(timeline.name, timeline.started_ms)
    return min(times.values(), default=0) if index.bases else 0
