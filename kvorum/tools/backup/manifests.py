"""Finds the newest manifest by reading objects, since a listing can be slow or incomplete.

A *manifest* is the small object that each commit creates. Manifests are numbered by *sequence*, and the highest is the
state of the backup. A busy backup deletes 200,000 old ones a day. In a bucket with versions each leaves a delete
marker, and a listing has to pass all of them before it reaches a live manifest.

The live manifests have consecutive sequences from a *floor* on, so a short search finds the last. *Signposts* are
empty objects whose names lead to the floor: with the floor at 22 (binary 10110) times FLOOR_STEP, they are 1, 2, 4, 8
and 16, and then 20 and 22. A reader doubles the number while that signpost exists, and then tries each lower bit.

This module only reads. If it finds evidence of newer manifests that it cannot find, it raises MissingObject rather than
return an old one, because a writer that continued from there would delete all later data.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import compress
from typing import Final

from kvorum.tools.backup import layout, receipt
from kvorum.tools.backup.interfaces import MissingObject, StoreUnavailable
from kvorum.tools.backup.stores.objects import Objects
from kvorum.tools.tasks import gather_or_cancel

FLOOR_STEP: Final = 32
RETAINED: Final = 16
"""Pruning retains this many of the newest manifests in every format, since a reader may be about to read one."""

LISTING_S: Final = 5.0
MAX_SCANNED: Final = 1 << 16
"""A scan covers this many sequences, which exceeds the commits between two indexes: a writer takes a base, and so
writes an index, every day, or sooner if it is busy."""
_SCAN_READS: Final = 32
_FAN_OUT: Final = 8
_ATTEMPTS: Final = 3


def signposts(floor: int) -> set[int]:
    """Returns the signpost numbers that lead to a floor. One that a higher floor lacks is never needed again."""
    number = floor // FLOOR_STEP
    bits = range(number.bit_length())
    return {1 << bit for bit in bits} | {number >> bit << bit for bit in bits}


async def find_floor(objects: Objects) -> int:
    """Returns the floor that the signposts lead to, or 0 if there is no signpost."""
    number = 0
    while await objects.exists(layout.signpost_name(2 * number or 1)):
        number = 2 * number or 1
    for bit in reversed(range(max(0, number.bit_length() - 1))):
        if await objects.exists(layout.signpost_name(number | 1 << bit)):
            number |= 1 << bit
    return number * FLOOR_STEP


async def exists(objects: Objects, sequence: int) -> bool:
    return sequence > 0 and await objects.exists(layout.manifest_name(sequence))


async def end_of_run(objects: Objects, sequence: int, direction: int) -> int:
    """Returns the last (direction 1) or first (-1) sequence of the consecutive manifests around an existing one."""
    step = 1
    while await exists(objects, sequence + direction * step):
        sequence = sequence + direction * step
        step = 2 * step
    while step := step // 2:
        if await exists(objects, sequence + direction * step):
            sequence += direction * step
    return sequence


async def _highest_present(objects: Objects, sequences: range) -> int:
    """Returns the highest of these sequences that exists, or 0. It reads them all at once."""
    present = await gather_or_cancel(*(exists(objects, sequence) for sequence in sequences))
    return max(compress(sequences, present), default=0)


async def _last_from(objects: Objects, sequence: int) -> int:
    """Returns the last sequence after this one, or else this one. The result was the newest during the call.

    A writer may commit faster than the store responds, and deletes old manifests meanwhile. So the search takes few
    round trips, and once it has seen an end, it only narrows down. A lost manifest does not hide the rest.
    """

    async def advance(step: int, count: int) -> int:
        return await _highest_present(objects, range(sequence + step, sequence + step * count + 1, step)) or sequence

    step = _FAN_OUT
    while (found := await advance(step, _FAN_OUT)) == sequence + step * _FAN_OUT:
        sequence = found
        step = step * _FAN_OUT
    sequence = found
    while step := step // _FAN_OUT:
        sequence = await advance(step, 2 * _FAN_OUT - 1)
    return sequence


async def _last_if_followed(objects: Objects, sequence: int) -> int:
    """Like `_last_from`, but with few reads for a sequence that is probably the last, as in a new backup."""
    following = await _highest_present(objects, range(sequence + 1, sequence + 3))
    return await _last_from(objects, following) if following else sequence


async def load_last(objects: Objects, sequence: int) -> layout.Committed:
    """Loads the state of the manifest that `newest_sequence` has found. Raises MissingObject if later ones are lost."""
    committed = await layout.load(objects, sequence)
    later = await receipt.later_sequence(objects, sequence, committed.manifest)
    if not later or await exists(objects, sequence + 1) or await newest_sequence(objects) > sequence:
        return committed  # a running writer explains any later commit
    # A writer that has continued after the loss has left newer manifests behind a hole.
    found = await _highest_present(objects, range(later, later + RETAINED * _SCAN_READS, _FAN_OUT))
    if not found:
        raise MissingObject(
            layout.manifest_name(later),
            f", although it was committed (in a copy of a running backup, leave out {layout.RESERVE}/)",
        )
    return await layout.load(objects, await _last_from(objects, found))


async def newest_sequence(objects: Objects) -> int:
    """Returns the sequence of the newest manifest, or 0 if there is no backup.

    Raises MissingObject if the newest manifests are lost, or cannot be found.
    """
    last = 0
    for _ in range(_ATTEMPTS):
        floor = await find_floor(objects)
        if floor:
            found = await _last_from(objects, floor)
        else:
            found = await _last_if_followed(objects, 1) if await exists(objects, 1) else 0
        with suppress(MissingObject):
            if found:
                manifest = await layout.read_manifest(objects, found)
                last = found
                # A writer's first manifest outlives its neighbours, and format 1 deletes manifests without signposts.
                if manifest.format > 1 and await exists(objects, last - 1):
                    return last
        if floor == await find_floor(objects):  # otherwise the writer has raised it meanwhile
            break
    return await _search_without_signposts(objects, last)


async def _search_without_signposts(objects: Objects, known: int) -> int:
    """Returns the newest sequence in a backup of format 1, or in a copy whose signposts do not match its manifests.

    `known` is a sequence that exists, or 0. Listings only suggest where to start reading.
    """
    listed: int | None = None
    with suppress(TimeoutError, StoreUnavailable):  # it is repeated below if nothing else succeeds
        listed = await asyncio.wait_for(_highest_listed(objects, layout.MANIFESTS), LISTING_S)
    last = await _last_if_followed(objects, start) if (start := max(known, listed or 0)) else 0
    # The name of an index has the sequence of the manifest that was to commit it.
    indexed = await _highest_listed(objects, layout.INDEXES)
    # A new backup's manifest has no predecessor. One of format 1 is rather all that short listings show of an old one.
    is_new = last == 1 and (await layout.read_manifest(objects, last)).format > 1
    if indexed <= last + 1 and (is_new or await exists(objects, last - 1)):
        return last
    if (indexed or last) and (found := await _scan(objects, max(indexed, last + 1))):
        return await _last_from(objects, found)
    if listed is None and (highest := await _highest_listed(objects, layout.MANIFESTS)) > last:
        return await _last_from(objects, highest)
    last = await _last_if_followed(objects, last)  # a new backup may have advanced meanwhile
    if (indexed > last + 1 or (last == 1 and not is_new)) and not await exists(objects, last - 1):
        # A writer that continued from an old manifest would take all later objects for garbage.
        raise MissingObject(layout.manifest_name(max(indexed, last + 1)))
    return last


async def _highest_listed(objects: Objects, directory: str) -> int:
    numbers = [parsed[0] async for name in objects.store.names(directory) if (parsed := layout.parse_name(name))]
    return max(numbers, default=0)


async def _scan(objects: Objects, first: int) -> int:
    """Returns some existing sequence from `first` on, or 0. The steps are too short to miss the retained manifests."""
    for start in range(first, first + MAX_SCANNED, RETAINED * _SCAN_READS):
        if found := await _highest_present(objects, range(start, start + RETAINED * _SCAN_READS, RETAINED)):
            return found
    return 0
