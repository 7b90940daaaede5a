"""Finds what can still be restored from a backup that lacks objects.

A *manifest* names the current *index*, which lists the *bases* (snapshots) and *timelines* (runs of consecutive
revisions of one keyspace); *changes* are the numbered objects of watch events. In a copy of a running backup, each
folder was copied at another time, so the manifest may name an index, a base or changes that the copy does not have.

`trim` drops the incomplete bases, and cuts each timeline off before its first missing or damaged change after its
newest base. It changes only a reader's copy of the index, in memory: nothing is deleted from the store.
"""

from __future__ import annotations

from collections.abc import Awaitable
from contextlib import aclosing
from typing import Final

from kvorum.pb.backup_pb2 import Base, BaseContents, Index, Manifest, Part, Segment, Timeline
from kvorum.tools.backup import layout
from kvorum.tools.backup.clock import Calendar
from kvorum.tools.backup.interfaces import BackupError, Damage, MissingObject, WrongKey
from kvorum.tools.backup.stores.objects import Objects

_UNKNOWN_END: Final = 1 << 62
"""A timeline with this end continues up to the first missing change."""
_CHECKED_CHANGES: Final = 16
_CHECKED_RESTARTS: Final = 32


async def _if_intact[T](read: Awaitable[T]) -> T | None:
    try:
        return await read
    except Damage:
        return None


async def find_defect(objects: Objects, index: Index) -> BackupError | None:
    """Returns the error for a missing object, or None. It is a spot check, and no substitute for `backup verify`.

    It checks what an incomplete copy lacks first: the recent writers' last changes, and the first and last base.
    """
    names = []
    for base in (*index.bases[:1], *index.bases[1:][-1:]):
        try:
            contents = await layout.read_message(objects, layout.base_name(base), BaseContents, index.backup_id)
        except Damage as error:
            return error
        except WrongKey:  # a writer can continue without the key of an old base
            continue
        names.append(layout.base_name(base, max(part.end_object for part in contents.parts.values()) - 1))
    last = max(index.timelines, key=lambda timeline: timeline.head.end_position, default=Timeline())
    positions = [*range(last.first_position, last.head.end_position)[-_CHECKED_CHANGES:]]
    # A writer that found the copy incomplete may have added changes, and stopped before its new base was uploaded.
    base_position = max((base.position for base in index.bases if not base.timeline), default=_UNKNOWN_END)
    restarts = {run.first_position for run in index.runs[1:] if run.first_position > base_position}
    positions += [position - 1 for position in sorted(restarts)[-_CHECKED_RESTARTS:]]
    names += (layout.changes_name(position, layout.writer_at(index, position)) for position in positions)
    async with aclosing(layout.read_ahead(names, objects.exists)) as reads:
        async for name, is_present in reads:
            if not is_present:
                return MissingObject(name)
    return None


async def load_without_manifest(objects: Objects) -> layout.Committed | None:
    """Returns the newest intact index as a state, or None. It is for a backup whose newest manifest or index is lost.

    The end of its timelines is unknown, so the caller must call `trim`.
    """
    for name in sorted([name async for name in objects.store.names(layout.INDEXES)], reverse=True):
        if (numbers := layout.parse_name(name)) and (data := await _if_intact(objects.read(name))) is not None:
            index = Index.FromString(data)
            for timeline in index.timelines:
                if not timeline.ended_ms:
                    timeline.head.end_position = _UNKNOWN_END
            return layout.Committed(numbers[0], Manifest(backup_id=index.backup_id), index)
    return None


async def trim(objects: Objects, index: Index, calendar: Calendar) -> None:
    """Drops the incomplete bases, and ends each timeline before the first missing change after its newest base.

    The index has Unix times. This reads as much as an export does.
    """
    newest = await _drop_incomplete_bases(objects, index)
    unfinished = {timeline.id: timeline for timeline in index.timelines if timeline.id in newest}
    revisions = {timeline_id: part.revision for timeline_id, (_, part) in newest.items()}
    current_ms = dict.fromkeys(newest, 0)
    positions = range(
        min((base.position for base, _ in newest.values()), default=0),
        max((timeline.head.end_position for timeline in unfinished.values()), default=0),
    )

    async def read(position: int) -> Segment | None:
        name = layout.changes_name(position, layout.writer_at(index, position))
        return await _if_intact(layout.read_message(objects, name, Segment, index.backup_id))

    async with aclosing(layout.read_ahead(positions, read)) as segments:
        async for position, segment in segments:
            for section in segment.sections if segment is not None else ():
                if (timeline_id := section.timeline) in unfinished and position >= newest[timeline_id][0].position:
                    revisions[timeline_id] = max(revisions[timeline_id], section.last_revision)
                    times = (calendar.unix_ms(mark.ms) for mark in section.current)
                    current_ms[timeline_id] = max([current_ms[timeline_id], *times])
            for timeline in list(unfinished.values()) if segment is None else ():
                if newest[timeline.id][0].position <= position < timeline.head.end_position:
                    timeline.head.end_position, timeline.head.revision = position, revisions[timeline.id]
                    timeline.current_ms = current_ms[timeline.id]
                    del unfinished[timeline.id]
            if segment is None and all(one.head.end_position <= position for one in unfinished.values()):
                break


async def _drop_incomplete_bases(objects: Objects, index: Index) -> dict[int, tuple[Base, Part]]:
    """Drops the incomplete bases from the index, and returns each timeline's newest complete one.

    A timeline without one is no longer restorable.
    """
    timelines = {timeline.id: timeline for timeline in index.timelines if layout.is_restorable(timeline)}
    newest: dict[int, tuple[Base, Part]] = {}
    oldest: dict[int, tuple[Base, Part]] = {}
    for offset, base in reversed(list(enumerate(index.bases))):
        contents = await _if_intact(layout.read_message(objects, layout.base_name(base), BaseContents, index.backup_id))
        parts = {
            timeline_id: part
            for timeline_id, part in (contents or BaseContents()).parts.items()
            if (timeline := timelines.get(timeline_id)) is not None
            and timeline.first_base <= base.number
            and part.revision <= timeline.head.revision
        }
        needed = [part for timeline_id, part in parts.items() if timeline_id not in newest]
        if contents is None or not await _has_parts(objects, base, needed):
            del index.bases[offset]
            continue
        for timeline_id, part in parts.items():
            oldest[timeline_id] = base, part
            newest.setdefault(timeline_id, (base, part))
    for timeline in timelines.values():
        base, part = oldest.get(timeline.id, (Base(), Part()))
        if base.number != timeline.first_base:
            timeline.first_base, timeline.first_ms, timeline.first_revision = base.number, base.ms, part.revision
    return newest


async def _has_parts(objects: Objects, base: Base, parts: list[Part]) -> bool:
    numbers = sorted({number for part in parts for number in range(part.first_object, part.end_object)})
    reads = layout.read_ahead(numbers, lambda number: _if_intact(objects.read(layout.base_name(base, number))))
    async with aclosing(reads):
        async for _, data in reads:
            if data is None:
                return False
    return True
