"""Drops what no retained moment needs from the index, and then deletes the objects that nothing refers to."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, MutableSequence
from functools import partial
from typing import Final, NoReturn, TypeVar

from kvorum.backup import layout
from kvorum.backup.interfaces import BackupError
from kvorum.backup.writer import Writer, fenced
from kvorum.pb.backup_pb2 import BaseContents, Index
from kvorum.replication.interfaces import Host, gather_or_cancel

PRUNE_S: Final = 10.0
SWEEP_S: Final = 3600.0
"""The interval for listing all objects although nothing was pruned, and the pause after rejected deletes."""
RETAINED_MANIFESTS: Final = 16
"""A reader may have listed one of these, and be about to read it."""
MAX_SWEPT: Final = 100_000
DELETES: Final = 8

T = TypeVar("T")


def prune(index: Index, old_bases: Mapping[int, BaseContents], cutoff_ms: int) -> bool:
    """Keeps every moment after the cutoff restorable. `old_bases` are those before it. Returns whether it dropped any.

    A timeline retains its newest base before the cutoff, however old that is.
    """
    is_changed = _remove_expired(index, cutoff_ms)
    timelines = {timeline.id: timeline for timeline in index.timelines}
    for base in index.bases:
        for timeline_id, part in old_bases.get(base.number, BaseContents()).parts.items():
            timeline = timelines.get(timeline_id)
            if timeline is not None and timeline.first_base < base.number and part.revision <= timeline.head.revision:
                timeline.first_base, timeline.first_ms, timeline.first_revision = base.number, base.ms, part.revision
                timeline.first_position, timeline.is_pruned, is_changed = base.position, True, True

    def is_needed(number: int) -> bool:
        parts = old_bases[number].parts
        return any(one.first_base == number or (one.first_base < number and one.id in parts) for one in index.timelines)

    is_changed |= _remove(index.bases, lambda base: base.number in old_bases and not is_needed(base.number))
    while len(index.runs) > 1 and index.runs[1].first_position <= _first_position(index):
        del index.runs[0]
        is_changed = True
    return is_changed


def _remove_expired(index: Index, cutoff_ms: int) -> bool:
    """The timeline before a gap has the keyspace's newest moment until another is restorable."""
    newest = {one.name: one for one in index.timelines if one.is_removed or layout.is_restorable(one)}
    needed = {one.id for one in newest.values() if not one.is_removed}
    expired = {one.id: one for one in index.timelines if 0 < one.ended_ms <= cutoff_ms and one.id not in needed}
    index.expired_ms = max([index.expired_ms, *(one.ended_ms for one in expired.values() if one.name)])
    return _remove(index.timelines, lambda timeline: timeline.id in expired)


def _first_position(index: Index) -> int:
    return min((timeline.first_position for timeline in index.timelines), default=0)


def _remove(items: MutableSequence[T], is_unneeded: Callable[[T], bool]) -> bool:
    offsets = [offset for offset, item in enumerate(items) if is_unneeded(item)]
    for offset in reversed(offsets):
        del items[offset]
    return bool(offsets)


class Garbage:
    """Recognizes unneeded objects, given a committed state. Those that the writer may yet commit are needed."""

    def __init__(self, committed: layout.Committed, uploading_base: int) -> None:
        self._manifest, self._index = committed.manifest, committed.contents
        self._sequence = committed.sequence
        self._bases = {(base.number, base.writer) for base in self._index.bases}
        self._uploading_base = uploading_base
        self._first_position = _first_position(self._index)

    def __contains__(self, name: str) -> bool:
        if (numbers := layout.parse_name(name)) is None or numbers[1] > self._manifest.writer:
            return False
        (number, writer), directory = numbers, name.partition("/")[0]
        is_own = writer == self._manifest.writer
        if directory == layout.BASES:
            return numbers not in self._bases and not (is_own and number >= self._uploading_base)
        if directory == layout.INDEXES:
            return name != self._manifest.index and not (is_own and number > self._sequence)
        if number >= self._manifest.next_position:
            return not is_own
        return number < self._first_position or writer != layout.writer_at(self._index, number)


class Pruner:
    def __init__(self, writer: Writer, retention_ms: int, uploading_base: Callable[[], int], host: Host) -> None:
        """`uploading_base` returns a number that no base is below which may yet be added to the index."""
        self._writer = writer
        self._retention_ms = retention_ms
        self._uploading_base = uploading_base
        self._host = host
        self._old_bases: dict[int, BaseContents] = {}
        self._now = asyncio.get_running_loop().time
        self._sweep_at = self._paused_until = self._now()

    async def run(self) -> NoReturn:
        while True:
            await self._prune()
            await self._writer.retry(self._delete_garbage)
            await asyncio.sleep(min(PRUNE_S, self._retention_ms / 4000))

    async def _prune(self) -> None:
        writer, cutoff_ms = self._writer, self._host.now_ms() - self._retention_ms
        known, self._old_bases = self._old_bases, {}
        for number, name in [(one.number, layout.base_name(one)) for one in writer.index.bases if one.ms <= cutoff_ms]:
            if number not in known:
                known[number] = await self._contents(name)
            self._old_bases[number] = known[number]
        if prune(writer.index, self._old_bases, cutoff_ms):
            writer.on_index_changed()
            self._sweep_at = self._now()
        await writer.wait_for_index()

    async def _contents(self, name: str) -> BaseContents:
        writer = self._writer
        try:
            return await writer.retry(
                partial(layout.read_message, writer.objects, name, BaseContents, writer.index.backup_id)
            )
        except BackupError as error:
            self._host.log(f"Pruning skips a base: {error}")
            return BaseContents()

    async def _delete_garbage(self) -> None:
        writer = self._writer
        if self._now() < self._paused_until:
            return
        sequence, uploading_base = writer.sequence, self._uploading_base()
        sequences = await layout.manifest_sequences(writer.objects)
        if sequences and sequences[-1] > writer.sequence + 1:
            raise fenced()
        # Commits continue into an emptied location, where only the writer's first manifest shows the loss.
        if missing := {writer.id, sequence}.difference(sequences):
            name = layout.manifest_name(min(missing))
            raise BackupError(f"{name} has disappeared: if the backup was deleted, empty its location and start again")
        if self._now() >= self._sweep_at:
            await self._sweep(uploading_base)
        old = [number for number in sequences[:-RETAINED_MANIFESTS] if number != writer.id]  # that one is the fence
        await self._delete([layout.manifest_name(number) for number in old])

    async def _sweep(self, uploading_base: int) -> None:
        writer = self._writer
        await writer.wait_for_index()  # it then has every base below `uploading_base`
        garbage = Garbage(await layout.load(writer.objects, writer.sequence), uploading_base)
        is_complete = True
        for directory in (layout.BASES, layout.CHANGES, layout.INDEXES):
            names: list[str] = []
            async for name in writer.objects.store.names(directory):
                if name in garbage:
                    names.append(name)
                    if len(names) == 2 * MAX_SWEPT:
                        names, is_complete = sorted(names)[:MAX_SWEPT], False
            await self._delete(sorted(names))
        self._sweep_at = self._now() + (SWEEP_S if is_complete else 0)

    async def _delete(self, names: list[str]) -> None:
        """Oldest first, since locks expire in that order. It stops at a group that is rejected entirely."""
        errors: list[BackupError] = []

        async def delete(name: str) -> bool:
            try:
                await self._writer.objects.store.delete(name)
            except BackupError as error:
                errors.append(error)
                return False
            return True

        for offset in range(0, len(names), DELETES):
            if not any(await gather_or_cancel(*map(delete, names[offset : offset + DELETES]))):
                break
        if errors and self._now() >= self._paused_until:
            pause_s = min(SWEEP_S, self._retention_ms / 2000)
            self._paused_until = self._now() + pause_s
            self._host.log(f"Pruning pauses for {pause_s:.0f} s, since objects may be locked: {errors[0]}")
