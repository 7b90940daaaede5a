"""Names a backup's objects, and loads its committed state from them.

- A *timeline* is a run of consecutive revisions of one keyspace. Its *head* is its newest revision.
- A *base* is a snapshot of the source, stored as numbered objects and a table of `contents`.
- *Changes* are objects with the watch events of all timelines. Each has a *position*, and positions are consecutive.
- The *index* lists the timelines, the bases, and which writer uploaded which positions (its *runs*).
- A *manifest* commits a state: it names an index, and has the end of the changes and any heads newer than the index's.
  Manifests are numbered by *sequence*, and the highest is the state of the backup.
- A *writer* is one `backup follow` process. Its ID is the sequence of its first manifest. The names of indexes, bases
  and changes contain that ID, so two writers never compete for them.
- *Signposts* lead a reader to the oldest manifest, and the *reserve* is padding that is freed when the store is full.

This module writes and deletes nothing. It rejects a manifest of an unknown format with BackupError, and an object that
does not parse or has another backup's ID with DamagedObject.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable
from itertools import islice
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError

from kvorum.pb.backup_pb2 import Base, BaseContents, Index, Manifest, Receipt, Segment, Timeline
from kvorum.tools.backup.interfaces import BackupError, DamagedObject, MissingObject
from kvorum.tools.backup.stores.objects import Objects
from kvorum.tools.tasks import cancel_and_wait

FORMAT: Final = 2

SEGMENT_BYTES: Final = 2 << 20
"""A segment (one object of a base or of changes) is closed at this size. Only a large revision makes it much larger."""

MANIFESTS: Final = "manifests"
INDEXES: Final = "indexes"
BASES: Final = "bases"
CHANGES: Final = "changes"
SIGNPOSTS: Final = "signposts"
RESERVE: Final = "reserve"

INACTIVE: Final = "it has no active copy at --endpoints"
"""The end reason of a timeline whose keyspace the source still has but does not serve, as after a restore."""

READ_AHEAD: Final = 6
"""The number of objects that a reader downloads at once."""
_LOAD_ATTEMPTS: Final = 10


def manifest_name(sequence: int) -> str:
    return f"{MANIFESTS}/{sequence:012}"


def signpost_name(number: int) -> str:
    return f"{SIGNPOSTS}/{number:012}"


def reserve_name(number: int) -> str:
    return f"{RESERVE}/{number}"


def index_name(sequence: int, writer: int) -> str:
    return f"{INDEXES}/{sequence:012}-{writer}"


def changes_name(position: int, writer: int) -> str:
    return f"{CHANGES}/{position // 10_000:08}/{position:012}-{writer}"


def base_name(base: Base, part: int | str = "contents") -> str:
    return f"{BASES}/{base.number:08}-{base.writer}/{part}"


def parse_name(name: str) -> tuple[int, int] | None:
    """Returns the number and the writer in the name of a base, change, index or manifest (whose writer is 0).

    Returns None for any other name.
    """
    directory, *rest = name.split("/")
    if len(rest) != (2 if directory in (BASES, CHANGES) else 1):
        return None
    number, _, writer = (rest[0] if directory == BASES else rest[-1]).partition("-")
    if directory == MANIFESTS:
        writer = "x" if writer else "0"
    return (int(number), int(writer)) if number.isdecimal() and writer.isdecimal() else None


def writer_at(index: Index, position: int) -> int:
    """Returns the ID of the writer that committed the changes at a position, or 0 if the index has dropped that run."""
    count = bisect_right(index.runs, position, key=lambda run: run.first_position)
    return index.runs[count - 1].writer if count else 0


def is_restorable(timeline: Timeline) -> bool:
    """Returns whether the timeline has a base, and whether its watch has reached that base's revision."""
    return bool(timeline.first_base) and timeline.first_revision <= timeline.head.revision


def keyspace_label(name: str) -> str:
    return f'keyspace "{name}"' if name else "the default keyspace"


class Committed(NamedTuple):
    """One committed state: a manifest, its sequence, and its index (`contents`).

    The index is updated with the manifest's heads and times. All times are backup times, which `clock.py` converts to
    Unix time.
    """

    sequence: int
    manifest: Manifest
    contents: Index


async def load_newest(objects: Objects) -> Committed | None:
    """Returns the backup's current state, or None if there is no manifest. Raises MissingObject if it is lost."""
    from kvorum.tools.backup.manifests import load_last, newest_sequence  # that module builds on this one

    attempts_left = _LOAD_ATTEMPTS
    failed = 0
    while sequence := await newest_sequence(objects):
        try:
            return await load_last(objects, sequence)
        except MissingObject:  # the writer may have replaced it since
            if not (attempts_left := attempts_left - 1) or sequence == failed:
                raise
            failed = sequence
    return None


async def read_manifest(objects: Objects, sequence: int) -> Manifest:
    name = manifest_name(sequence)
    try:
        manifest = Manifest.FromString(await objects.read(name))
    except DecodeError as error:
        raise DamagedObject(name, str(error)) from None
    if not 1 <= manifest.format <= FORMAT:
        text = f"the backup has format {manifest.format}, but this release reads up to {FORMAT}: upgrade kvorum"
        raise BackupError(text)
    return manifest


async def load(objects: Objects, sequence: int) -> Committed:
    """Returns the state that the manifest with this sequence has committed."""
    manifest = await read_manifest(objects, sequence)
    index = Index(backup_id=manifest.backup_id)
    if manifest.index:
        index = await read_message(objects, manifest.index, Index, manifest.backup_id)
    for timeline in index.timelines:
        if timeline.id in manifest.heads:
            timeline.head.CopyFrom(manifest.heads[timeline.id])
        if not timeline.ended_ms:
            timeline.current_ms = manifest.lagging_ms.get(timeline.id, manifest.current_ms)
    return Committed(sequence, manifest, index)


async def read_message[M: (Index, BaseContents, Receipt, Segment)](
    objects: Objects, name: str, kind: type[M], backup_id: int
) -> M:
    """Reads and parses an object. Raises DamagedObject if it is invalid or belongs to another backup."""
    try:
        message = kind.FromString(await objects.read(name))
    except DecodeError as error:
        raise DamagedObject(name, str(error)) from None
    if message.backup_id != backup_id:
        raise DamagedObject(name, "it belongs to another backup")
    return message


async def read_ahead[T, R](
    items: Iterable[T], read: Callable[[T], Coroutine[Any, Any, R]]
) -> AsyncGenerator[tuple[T, R]]:
    """Yields each item with the result of reading it, in order, while the next few reads are in flight.

    A read's error is raised only when its item is reached.
    """
    remaining = iter(items)
    reads: deque[tuple[T, asyncio.Task[R]]] = deque()
    try:
        while True:
            reads.extend((item, asyncio.create_task(read(item))) for item in islice(remaining, READ_AHEAD - len(reads)))
            if not reads:
                return
            item, task = reads.popleft()
            yield item, await task
    finally:
        await cancel_and_wait(task for _, task in reads)
