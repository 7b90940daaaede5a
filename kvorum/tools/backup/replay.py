"""Rebuilds keyspaces from a backup: downloads their bases and the later changes, until each reaches its target.

A *base* is a snapshot, and *changes* are objects of watch events with consecutive *positions*. Both consist of
*sections*, each of one *timeline* (a run of consecutive revisions of one keyspace). Timelines share these objects, so
one pass serves them all. The result for each is a *moment*: the keyspace at one revision.

A target time is resolved with the *marks* in the sections. A `committed` mark says that a revision existed before a
time, and a `current` mark that no later one had been acknowledged at a time. A moment never has a write from after the
target, and reports as its *uncertainty* the period before it whose writes may be missing.

A replay raises Damage if an object that it needs is missing or corrupt, or if a revision is missing. It only reads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import aclosing
from typing import NamedTuple

from kvorum.base.times import format_time
from kvorum.pb.backup_pb2 import Base, Hash, Index, Part, Section, Segment, Timeline
from kvorum.tools.backup import layout
from kvorum.tools.backup.clock import Calendar
from kvorum.tools.backup.interfaces import Damage, DamagedObject
from kvorum.tools.backup.moment import Moment, ReplayFile
from kvorum.tools.backup.stores.objects import Objects


class Target(NamedTuple):
    """The revision or time to restore. At most one field is set; with none, the target is the newest revision."""

    revision: int = 0
    time_ms: int = 0
    """A Unix time, which selects the last revision that is known to have been committed before it."""


class Replay:
    """Builds one timeline's moment from one base. The caller has checked that the timeline contains the target.

    It takes the base's sections (`add_base`), then the changes in order (`add_changes`) until `is_done` or their end,
    and then `finish` returns the moment. The events that it has taken are consecutive from the base's revision on.
    """

    def __init__(
        self,
        timeline: Timeline,
        base: Base,
        part: Part,
        target: Target,
        file: ReplayFile,
        calendar: Calendar | None = None,
    ) -> None:
        self._unix_ms = (calendar or Calendar(())).unix_ms
        self.base = base
        self.part = part
        self.moment = Moment(timeline, part.revision, base.ms, file)
        self.moment.base_started_ms = base.started_ms or base.ms
        self.moment.is_from_etcd = base.is_from_etcd
        self.is_done = False
        """Whether a mark has shown that no further changes can belong to the target."""
        self._changed_ms = base.ms
        """The base and all included changes of users, settings and leases precede this time."""
        self._time_ms = target.time_ms
        self._revision = 0 if target.time_ms else target.revision or timeline.head.revision
        self._committed_ms = base.ms
        self._current_ms: dict[int, int] = {}
        """For a target time: the last time at which each revision was current, if the moment may yet reach it."""
        if self._revision > part.revision:
            self._committed_ms = 0

    def add_base(self, section: Section) -> None:
        self.moment.add(section)
        for observation in section.observations:
            self.moment.state.apply(observation)
            self.moment.base_compact_revision = self.moment.state.compact_revision

    def add_changes(self, section: Section, name: str) -> None:
        """Takes the timeline's next section from the object `name`. Raises DamagedObject if it skips a revision."""
        moment, state = self.moment, self.moment.state
        if section.first_revision > moment.last_revision + 1:
            raise DamagedObject(name, f"it skips from revision {moment.last_revision} to {section.first_revision}")
        moment.add(section)
        moment.hashes += (Hash.FromString(one.SerializeToString()) for one in section.hashes)  # copies free the section
        for observation in section.observations:
            ms = self._unix_ms(observation.ms)
            if not (ms < self._time_ms if self._time_ms else observation.revision <= self._revision):
                state.learn_ttls(observation)
            elif state.apply(observation):
                self._changed_ms = max(self._changed_ms, ms)
        for mark in section.committed:
            ms = self._unix_ms(mark.ms)
            if ms < self._time_ms and mark.revision > moment.revision:
                moment.revision, self._committed_ms = mark.revision, ms
            elif 0 < self._revision <= mark.revision:
                self._committed_ms = min(self._committed_ms or ms, ms)
        for mark in section.current:
            ms = self._unix_ms(mark.ms)
            self._add_current(mark.revision, ms)
            self.is_done |= ms >= self._time_ms if self._time_ms else mark.revision > self._revision

    def _add_current(self, revision: int, ms: int) -> None:
        known = self._revision or self.moment.revision
        if revision <= known:
            self.moment.current_ms = max(self.moment.current_ms, ms)
        elif not self._revision:
            self._current_ms[revision] = ms

    def finish(self) -> Moment:
        """Returns the finished moment. Raises Damage if the changes ended before its revision."""
        moment, timeline = self.moment, self.moment.timeline
        moment.revision = self._revision or moment.revision
        moment.committed_ms = max(self._committed_ms, self._changed_ms)
        if moment.last_revision < moment.revision:
            label = layout.keyspace_label(timeline.name)
            raise Damage(f"the backup is damaged: it lacks revision {moment.last_revision + 1} of {label}")
        self._current_ms[timeline.head.revision] = timeline.current_ms
        moment.current_ms = max(
            [moment.current_ms, *(ms for revision, ms in self._current_ms.items() if revision <= moment.revision)]
        )
        # A poll can see a compaction before the watch delivers that revision.
        if moment.state.compact_revision > moment.revision:
            moment.state.compact_revision = moment.revision
        moment.explanation = self._explain()
        return moment

    def _explain(self) -> str:
        moment = self.moment
        text = f"revision {moment.revision}, committed before {format_time(moment.committed_ms)}"
        if not self._time_ms:
            return text
        if moment.current_ms >= self._time_ms:
            return f"{text}; uncertainty 0 s: it has every write acknowledged before {format_time(self._time_ms)}"
        if not moment.current_ms:
            return f"{text}; writes acknowledged after that snapshot began may be missing"
        uncertainty_s = (self._time_ms - moment.current_ms) / 1000
        return (
            f"{text}; uncertainty {uncertainty_s:.3f} s: "
            f"writes acknowledged after {format_time(moment.current_ms)} may be missing"
        )


async def download(
    objects: Objects, index: Index, replays: Sequence[Replay], on_read: Callable[[int], object]
) -> list[Moment]:
    """Feeds each replay its base and changes, and returns their moments in the same order.

    `on_read` gets the size of each object. Raises Damage for a missing or damaged object that a replay needs.
    """

    async def read(name: str) -> Segment:
        return await layout.read_message(objects, name, Segment, index.backup_id)

    by_timeline = {replay.moment.timeline.id: replay for replay in replays}
    names: dict[str, set[int]] = {}
    for timeline, replay in by_timeline.items():
        for number in range(replay.part.first_object, replay.part.end_object):
            names.setdefault(layout.base_name(replay.base, number), set()).add(timeline)
    ordered = sorted(names, key=lambda name: (name.rpartition("/")[0], int(name.rpartition("/")[2])))
    async with aclosing(layout.read_ahead(ordered, read)) as segments:
        async for name, segment in segments:
            for section in segment.sections:
                if section.timeline in names[name]:
                    by_timeline[section.timeline].add_base(section)
            on_read(segment.ByteSize())

    unfinished = sorted(replays, key=lambda replay: replay.moment.timeline.head.end_position)

    def end_position() -> int:
        while unfinished and unfinished[-1].is_done:
            unfinished.pop()
        return unfinished[-1].moment.timeline.head.end_position if unfinished else 0

    def changes_name(position: int) -> str:
        return layout.changes_name(position, layout.writer_at(index, position))

    def positions() -> Iterator[int]:
        starts = (one.base.position for one in replays if one.base.position < one.moment.timeline.head.end_position)
        return iter(range(min(starts, default=end_position()), end_position()))

    async with aclosing(layout.read_ahead(positions(), lambda position: read(changes_name(position)))) as changes:
        async for position, segment in changes:
            for section in segment.sections:
                current = by_timeline.get(section.timeline)
                if current is not None and not current.is_done and position >= current.base.position:
                    current.add_changes(section, changes_name(position))
            on_read(segment.ByteSize())
            if position + 1 >= end_position():
                break
    return [replay.finish() for replay in replays]
