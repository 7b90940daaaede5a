"""Decides which parts of a backup have expired, and which objects may be deleted. It does no I/O.

The *index* lists the *bases* (snapshots) and the *timelines* (runs of consecutive revisions of one keyspace). A
timeline is restored from a base and the *changes* (objects of watch events, numbered by *position*) after it. A
*moment* is one revision or time that can be restored. The *cutoff* is the present minus --retention, in *backup time*,
which advances only while a writer (a `backup follow` process) runs.

`prune` drops from the index what no moment after the cutoff needs: the timelines that ended before it, and whatever
precedes a timeline's newest base before it. It always retains the newest moment of a keyspace that the source
serves. There is no cutoff while the index has a *doubt*, which is a source that the operator has yet to confirm.
`Garbage` then tells the pruner which objects the committed index no longer needs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, MutableSequence, Sequence

from kvorum.pb.backup_pb2 import BaseContents, Index, Timeline
from kvorum.tools.backup import layout
from kvorum.tools.backup.writer import assert_restorable


def cutoff_ms(index: Index, retention_ms: int, backup_ms: int, unix_ms: int) -> int:
    """Returns the backup time up to which moments have expired, or 0 if none has.

    `backup_ms` and `unix_ms` are the present on the backup's clock and on the host's.
    """
    if index.HasField("doubt"):
        return 0
    cutoff = backup_ms - retention_ms
    if cutoff < index.steady_since_ms:  # format 1 may have ended with a wrong time, so this host must agree
        cutoff = min(cutoff, unix_ms - retention_ms)
    return max(0, cutoff)


def prune(index: Index, old_bases: Mapping[int, BaseContents], cutoff_ms: int) -> bool:
    """Drops from the index what no moment after the cutoff needs. Returns whether the index has changed.

    `old_bases` has the tables of contents of the bases up to the cutoff, by number. A timeline retains the newest of
    these, however old that is.
    """
    newest = _newest_timelines(index)
    unexpired = {one.id for one in index.timelines if not one.ended_ms or one.ended_ms > cutoff_ms}
    is_changed = _remove_expired(index, {one.id for one in newest}, cutoff_ms)
    is_changed |= _advance_first_bases(index, old_bases)
    first_base = min((one.first_base for one in index.timelines if one.first_base), default=0)

    def is_needed(number: int) -> bool:
        if number not in old_bases:  # it is recent, or its contents could not be read
            return number >= first_base
        parts = old_bases[number].parts
        return any(one.first_base == number or (one.first_base < number and one.id in parts) for one in index.timelines)

    is_changed |= _remove(index.bases, lambda base: base.ms <= cutoff_ms and not is_needed(base.number))
    while len(index.runs) > 1 and index.runs[1].first_position <= _first_position(index):
        del index.runs[0]
        is_changed = True
    if is_changed:
        oldest_ms = min([cutoff_ms, *(one.first_ms if one.first_base else one.started_ms for one in index.timelines)])
        while len(index.eras) > 2 and index.eras[2].start_ms <= oldest_ms:  # a wrong era needs its predecessor
            del index.eras[0]
    assert_restorable(index)
    assert [one.id for one in _newest_timelines(index)] == [one.id for one in newest], "a newest moment was dropped"
    assert unexpired <= {one.id for one in index.timelines}, "a timeline was dropped before it expired"
    assert all(one.first_ms <= cutoff_ms for one in index.timelines if one.first_base in old_bases), (
        "a timeline starts after the cutoff"
    )
    return is_changed


def _newest_timelines(index: Index) -> list[Timeline]:
    """Returns the timelines that an export of the newest moment reads.

    After a gap in a keyspace's revisions, that is the earlier timeline until the next one has a base.
    """
    newest = {one.name: one for one in index.timelines if one.is_removed or layout.is_restorable(one)}
    return sorted((one for one in newest.values() if not one.is_removed), key=lambda one: one.id)


def _remove_expired(index: Index, needed: set[int], cutoff_ms: int) -> bool:
    """Removes the timelines that ended up to the cutoff, except the `needed` IDs. Returns whether there were any."""
    expired = {one.id: one for one in index.timelines if 0 < one.ended_ms <= cutoff_ms and one.id not in needed}
    index.expired_ms = max([index.expired_ms, *(one.ended_ms for one in expired.values() if one.name)])
    return _remove(index.timelines, lambda timeline: timeline.id in expired)


def _advance_first_bases(index: Index, old_bases: Mapping[int, BaseContents]) -> bool:
    """Makes each timeline start at its newest old base. Returns whether any has advanced."""
    timelines, is_changed = {timeline.id: timeline for timeline in index.timelines}, False
    for base in index.bases:
        for timeline_id, part in old_bases.get(base.number, BaseContents()).parts.items():
            timeline = timelines.get(timeline_id)
            if timeline is not None and timeline.first_base < base.number and part.revision <= timeline.head.revision:
                timeline.first_base, timeline.first_ms, timeline.first_revision = base.number, base.ms, part.revision
                timeline.first_position, timeline.is_pruned, is_changed = base.position, True, True
    return is_changed


def _first_position(index: Index) -> int:
    """Returns the position of the oldest changes that any timeline needs."""
    return min((timeline.first_position for timeline in index.timelines), default=0)


def _remove[T](items: MutableSequence[T], is_unneeded: Callable[[T], bool]) -> bool:
    offsets = [offset for offset, item in enumerate(items) if is_unneeded(item)]
    for offset in reversed(offsets):
        del items[offset]
    return bool(offsets)


def dropped_objects(before: Index, after: Index, old_bases: Mapping[int, BaseContents]) -> Iterator[str]:
    """Returns the names of the objects that `prune` has dropped, oldest first, so that deleting needs no listing."""
    retained = {base.number for base in after.bases}
    bases = [(base, old_bases.get(base.number, BaseContents())) for base in before.bases if base.number not in retained]
    positions = range(_first_position(before), _first_position(after))

    def names() -> Iterator[str]:
        for base, contents in bases:
            count = max((part.end_object for part in contents.parts.values()), default=0)
            yield from (layout.base_name(base, part) for part in (*range(count), "contents"))
        yield from (layout.changes_name(position, layout.writer_at(before, position)) for position in positions)

    return names()


class Garbage:
    """A test for objects that may be deleted, given a committed state: `name in garbage`.

    These are never garbage: what the committed state or an uncommitted index needs, what the current writer is still
    uploading, the objects of a later writer, manifests, and files with foreign names.
    """

    def __init__(
        self, committed: layout.Committed, lowest_uploading_base: int, uncommitted: Sequence[Index] = ()
    ) -> None:
        """`uncommitted` has the indexes that the writer may commit next.

        The writer's bases from the number `lowest_uploading_base` on may be unfinished, and are not garbage.
        """
        self._manifest, self._index = committed.manifest, committed.contents
        self._sequence = committed.sequence
        indexes = [self._index, *uncommitted]
        self._bases = {(base.number, base.writer) for index in indexes for base in index.bases}
        self._lowest_uploading_base = lowest_uploading_base
        self._first_position = min(map(_first_position, indexes))
        self._committed_bases = {layout.base_name(base, "") for base in self._index.bases}
        self._committed_positions = range(_first_position(self._index), self._manifest.next_position)

    def assert_not_committed(self, name: str) -> None:
        """Asserts that an object is no part of the committed state. This is the last check before it is deleted.

        It compares the name with those that a reader would request, so that it does not repeat a bug of `__contains__`.
        """
        directory = name.rpartition("/")[0]
        assert name != self._manifest.index, f"{name} is the committed index"
        assert f"{directory}/" not in self._committed_bases, f"{name} belongs to a committed base"
        if (numbers := layout.parse_name(name)) is not None and (position := numbers[0]) in self._committed_positions:
            committed_name = layout.changes_name(position, layout.writer_at(self._index, position))
            assert name != committed_name, f"{name} has committed changes"

    def __contains__(self, name: str) -> bool:
        if (numbers := layout.parse_name(name)) is None or numbers[1] > self._manifest.writer:
            return False
        (number, writer), directory = numbers, name.partition("/")[0]
        is_own = writer == self._manifest.writer
        if directory == layout.BASES:
            return numbers not in self._bases and not (is_own and number >= self._lowest_uploading_base)
        if directory == layout.INDEXES:
            return name != self._manifest.index and not (is_own and number > self._sequence)
        if directory != layout.CHANGES:
            return False
        if number >= self._manifest.next_position:  # only the current writer can still commit this position
            return not is_own
        # The changes have expired, or a crashed writer uploaded them for a position that its successor has used.
        committed_writer = layout.writer_at(self._index, number)
        return number < self._first_position or committed_writer not in (0, writer)
