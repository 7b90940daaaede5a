"""The only writer of a backup: it buffers the timelines' changes, and commits them with a manifest."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, NoReturn, TypeVar

from kvorum.backup import layout
from kvorum.backup.interfaces import BackupError, ObjectExists, StoreUnavailable, WrongBackup
from kvorum.backup.layout import SEGMENT_BYTES, Committed, is_restorable
from kvorum.backup.stores.objects import Objects
from kvorum.pb.backup_pb2 import Index, Manifest, Section, Segment, Timeline
from kvorum.replication.batches import Batch
from kvorum.replication.interfaces import Host, gather_or_cancel

COMMIT_S: Final = 0.4
IDLE_COMMIT_S: Final = 2.0
"""Without changes, a manifest still advances the newest restorable time."""
BUFFER_BYTES: Final = 12 << 20
UPLOADS: Final = 4
IN_STEP_MS: Final = 500
"""Timelines that are this close to the most current one share one time in the manifest."""
RETRY_S: Final = 0.1
MAX_RETRY_S: Final = 5.0

_LOGGED_CONFLICT: Final = 10
_REWRITE_INDEX_FACTOR: Final = 4
"""The index takes over the manifests' heads once these have cost this many times its size."""

T = TypeVar("T")


class _Commit(NamedTuple):
    """Retries repeat it byte for byte, so that they recognize an object whose response was lost."""

    objects: deque[tuple[str, bytes]]
    manifest: Manifest
    restorable_ms: int


class _Pending:
    def __init__(self, timeline: Timeline) -> None:
        self.section = Section(timeline=timeline.id)
        self.events: list[bytes] = []
        self.size = 0


def pack(sections: Iterable[Section], backup_id: int) -> Iterator[tuple[bytes, list[int]]]:
    """Serialized segments, each with the timelines of its sections."""
    segment, size = Segment(backup_id=backup_id), 0
    for section in sections:
        segment.sections.append(section)
        size += section.ByteSize()
        if size >= SEGMENT_BYTES:
            yield segment.SerializeToString(), [section.timeline for section in segment.sections]
            segment, size = Segment(backup_id=backup_id), 0
    if segment.sections:
        yield segment.SerializeToString(), [section.timeline for section in segment.sections]


async def take_over(objects: Objects, newest: Committed | None, host: Host) -> Committed:
    """Writes the next manifest. The previous writer needs the same name for its next commit, which fences it."""
    conflicts = 0
    while True:
        if newest is None:
            async for name in objects.store.names(layout.BASES):
                raise BackupError(f"the location has the object {name}, but no manifest: choose an empty one")
            backup_id = host.new_id()
            newest = Committed(0, Manifest(format=layout.FORMAT, backup_id=backup_id), Index(backup_id=backup_id))
        sequence, manifest = newest.sequence + 1, Manifest()
        manifest.CopyFrom(newest.manifest)
        manifest.writer, manifest.nonce = sequence, host.new_id()
        try:
            await objects.write(layout.manifest_name(sequence), manifest.SerializeToString())
        except ObjectExists:
            if (conflicts := conflicts + 1) == _LOGGED_CONFLICT:
                host.log("Waiting to take over: another `backup follow` commits faster than this one reads the store")
            newest = await layout.load(objects, sequence)
            continue
        # The name may have been free only because a running writer had already deleted it.
        if (await layout.manifest_sequences(objects))[-1:] == [sequence]:
            return Committed(sequence, manifest, newest.contents)
        newest = await layout.load_newest(objects)


class StoreRetries:
    """Repeats calls while the store is unavailable, and logs each outage once."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._failing = 0
        self.errors = 0

    async def __call__(self, call: Callable[[], Awaitable[T]]) -> T:
        delay_s, has_failed = RETRY_S, False
        try:
            while True:
                try:
                    result = await call()
                except StoreUnavailable as error:
                    self.errors += 1
                    if not self._failing:
                        self._host.log(f"Retrying: {error}")
                    self._failing += not has_failed
                    has_failed = True
                else:
                    if has_failed and self._failing == 1:
                        self._host.log("The store responds again")
                    return result
                await asyncio.sleep(delay_s)
                delay_s = min(MAX_RETRY_S, 2 * delay_s)
        finally:
            self._failing -= has_failed


class Writer:
    """Callers change `index` and its timelines in place, and report that. A commit captures all in one step."""

    def __init__(self, objects: Objects, start: Committed, retry: StoreRetries) -> None:
        self.objects = objects
        self.retry = retry
        self.index = start.contents
        self.id = self.sequence = start.sequence
        self.manifest = start.manifest
        """The last committed one."""
        self.next_position = start.manifest.next_position
        self.changes_bytes = start.manifest.changes_bytes
        self.restorable_ms = restorable_ms(self.index)
        self.uploaded_bytes = 0
        self.has_space = asyncio.Event()
        self.has_space.set()
        self._pending: dict[int, list[_Pending]] = {}
        self._pending_bytes = 0
        self._changed_heads: set[int] = set()
        self._heads_bytes_left = 0
        self._is_index_changed = True
        self._commit: _Commit | None = None
        self._committed = asyncio.Event()
        self._urgent = asyncio.Event()
        self.index.runs.add(writer=self.id, first_position=self.next_position)

    def on_index_changed(self) -> None:
        self._is_index_changed = True

    def section(self, timeline: Timeline) -> Section:
        """The timeline's open section, for marks, observations and hashes."""
        return self._open(timeline).section

    def add_events(self, timeline: Timeline, batch: Batch) -> None:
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
        size = await self.retry(partial(self.objects.write, name, data))
        self.uploaded_bytes += size

    async def run(self) -> NoReturn:
        now = asyncio.get_running_loop().time
        committed_at = now()
        while True:
            started_at = now()
            if self._pending or self._is_index_changed or started_at - committed_at >= IDLE_COMMIT_S:
                committed_at = started_at
                await self.commit()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(started_at + COMMIT_S):
                    await self._urgent.wait()

    async def wait_for_index(self) -> None:
        """Waits until `run` has committed all changes of the index so far."""
        sequence = self.sequence + (self._commit is not None) + self._is_index_changed
        while self.sequence < sequence:
            await self._committed.wait()

    async def commit(self) -> None:
        """Also completes a commit that was cancelled. Raises WrongBackup if another writer has taken over."""
        if self._commit is not None:
            await self._complete(self._commit)
        self._commit = self._prepare()
        await self._complete(self._commit)

    async def _complete(self, commit: _Commit) -> None:
        while commit.objects:
            group = [commit.objects[number] for number in range(min(UPLOADS, len(commit.objects)))]
            await gather_or_cancel(*(self.upload(name, data) for name, data in group))
            for _ in group:
                commit.objects.popleft()
        try:
            data = commit.manifest.SerializeToString(deterministic=True)
            await self.upload(layout.manifest_name(self.sequence + 1), data)
        except ObjectExists:
            raise fenced() from None
        self.sequence += 1
        self.manifest, self.restorable_ms, self._commit = commit.manifest, commit.restorable_ms, None
        self._committed.set()
        self._committed.clear()

    def _prepare(self) -> _Commit:
        index, objects = self.index, deque[tuple[str, bytes]]()
        timelines = {timeline.id: timeline for timeline in index.timelines}
        for data, ids in pack(self._take_sections(), index.backup_id):
            objects.append((layout.changes_name(self.next_position, self.id), data))
            self.next_position += 1
            self.changes_bytes += len(data)
            for timeline_id in timelines.keys() & ids:
                timelines[timeline_id].head.end_position = self.next_position
                self._changed_heads.add(timeline_id)
        manifest = Manifest(format=layout.FORMAT, backup_id=index.backup_id, writer=self.id, index=self.manifest.index)
        manifest.next_position, manifest.changes_bytes = self.next_position, self.changes_bytes
        if self._is_index_changed or self._heads_bytes_left < 0:
            manifest.index, data = layout.index_name(self.sequence + 1, self.id), index.SerializeToString()
            objects.append((manifest.index, data))
            self._is_index_changed, self._changed_heads = False, set()
            self._heads_bytes_left = max(1 << 20, _REWRITE_INDEX_FACTOR * len(data))
        for timeline_id in self._changed_heads:
            manifest.heads[timeline_id].CopyFrom(timelines[timeline_id].head)
            self._heads_bytes_left -= manifest.heads[timeline_id].ByteSize()
        times = {timeline.id: timeline.current_ms for timeline in timelines.values() if not timeline.ended_ms}
        in_step_ms = max(max(times.values(), default=0) - IN_STEP_MS, self.manifest.current_ms)
        manifest.current_ms = min((ms for ms in times.values() if ms >= in_step_ms), default=0)
        manifest.lagging_ms.update({timeline_id: ms for timeline_id, ms in times.items() if ms < in_step_ms})
        return _Commit(objects, manifest, restorable_ms(index))

    def _take_sections(self) -> Iterator[Section]:
        pending, self._pending, self._pending_bytes = self._pending, {}, 0
        self._urgent.clear()
        self.has_space.set()
        for parts in pending.values():
            while parts:
                part = parts.pop(0)
                part.section.events = b"".join(part.events)
                yield part.section


def fenced() -> WrongBackup:
    return WrongBackup("another `backup follow` has taken over this backup")


def restorable_ms(index: Index) -> int:
    """The newest time up to which every keyspace is restorable; 0 if there is none."""
    times: dict[str, int] = {}
    for timeline in index.timelines:
        if timeline.is_removed:
            times.pop(timeline.name, None)
        elif is_restorable(timeline):
            times[timeline.name] = timeline.current_ms
        else:  # a keyspace is not part of the moments before it appeared
            times.setdefault(timeline.name, timeline.started_ms)
    return min(times.values(), default=0) if index.bases else 0
