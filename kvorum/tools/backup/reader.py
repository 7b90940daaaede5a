"""Opens a backup for reading: shows what can be restored, and rebuilds keyspaces at a revision or time.

The backup's *index* lists *bases* (snapshots) and *timelines* (runs of consecutive revisions of one keyspace). A *gap*,
as after a restore of the source, separates two timelines of a name. To rebuild a *moment* (a keyspace at one revision),
the reader selects the timeline that contains the *target*, and replays the events after its newest base up to there.

It raises NotInBackup for an unknown keyspace, a keyspace without a base, and a target that has expired, lies in a gap
or is too new. It raises Damage if a needed object is missing or corrupt. If the newest *manifest* (the record of the
last commit) is lost, it falls back on the newest index, with a warning. It never changes the store.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager, closing
from pathlib import Path
from typing import Self

from kvorum.base.durations import format_duration
from kvorum.base.times import format_time
from kvorum.pb.backup_pb2 import Base, BaseContents, Index, Part, Timeline
from kvorum.tools.backup import layout, salvage
from kvorum.tools.backup.clock import Calendar
from kvorum.tools.backup.interfaces import BackupError, Damage, MissingObject
from kvorum.tools.backup.layout import is_restorable, keyspace_label
from kvorum.tools.backup.moment import Moment, ReplayFile
from kvorum.tools.backup.replay import Replay, Target, download
from kvorum.tools.backup.stores.objects import Objects

__all__ = ["Backup", "Moment", "NotInBackup", "Omission", "Target"]

_LISTED_PERIODS = 5


class NotInBackup(BackupError):
    """The keyspace, revision or time is outside the backup."""


class Omission(str):
    """A warning that a moment lacks data which the source had then. A restore does not continue without consent."""

    __slots__ = ()


def format_times(timeline: Timeline) -> tuple[str, str]:
    """Returns the first and last time at which the timeline's state is known, in the form that --to-time accepts."""
    return format_time(timeline.first_ms + 1), format_time(max(timeline.first_ms + 1, timeline.current_ms))


def format_period(timeline: Timeline) -> str:
    return f"revisions {timeline.first_revision} to {timeline.head.revision}, {' to '.join(format_times(timeline))}"


def _contains(timeline: Timeline, target: Target) -> bool:
    if target.time_ms:
        # A removal is a write like any other: until it was noticed, it is within the uncertainty.
        last_ms = timeline.ended_ms if timeline.is_removed else timeline.current_ms
        return timeline.first_ms < target.time_ms <= max(timeline.first_ms + 1, last_ms)
    return not target.revision or timeline.first_revision <= target.revision <= timeline.head.revision


class Backup:
    """A read-only view of one committed state of a backup. All of its times are Unix times.

    It is either whole (`defect` is None) or trimmed to the moments that are complete. Trimming changes only this
    object's copy of the index.
    """

    def __init__(self, objects: Objects, committed: layout.Committed) -> None:
        self.objects = objects
        self.index = Index()
        self.index.CopyFrom(committed.contents)
        self.calendar = Calendar(self.index.eras)
        self.calendar.convert(self.index)
        self.defect: BackupError | None = None
        """The missing or damaged object because of which the index was trimmed."""
        self.on_read: Callable[[int], object] = lambda _bytes: None
        self._by_name: dict[str, list[Timeline]] = {}
        for timeline in self.index.timelines:
            self._by_name.setdefault(timeline.name, []).append(timeline)

    @classmethod
    async def open(cls, objects: Objects) -> Self:
        """Opens the newest committed state. Raises NotInBackup if the location has no backup."""
        try:
            committed = await layout.load_newest(objects)
        except MissingObject as error:
            if (committed := await salvage.load_without_manifest(objects)) is None:
                raise
            backup = cls(objects, committed)
            await backup.trim(error)
            if not backup.names:
                raise
            return backup
        if committed is None:
            raise NotInBackup("there is no backup at this location")
        return cls(objects, committed)

    async def trim(self, defect: BackupError) -> None:
        """Limits the timelines to the moments that are complete despite a missing or damaged object."""
        self.defect = defect
        await salvage.trim(self.objects, self.index, self.calendar)

    def warnings(self, at_ms: int = 0, *, is_newest: bool = False) -> list[str]:
        """Returns the warnings to print: an incomplete backup, an unconfirmed source, and periods with a wrong clock.

        With `at_ms`, a wrong clock is reported only if it affects that time. `is_newest` means that the newest moment
        was requested, for which each of the first two is an Omission.
        """
        texts: list[str] = []
        if self.defect is not None:
            texts.append(
                f"the backup is incomplete, as a copy of a running one can be: {self.defect}. "
                "Only its complete moments are used, so later writes may be missing"
            )
        if self.index.HasField("doubt"):
            texts.append(
                "after a gap, the source may have lost data that the backup has. The moment "
                f"before the gap is --to-time={format_time(self.index.doubt.ms)}. If the source is right, restart "
                f"`backup follow` with --confirm-source={self.index.doubt.token}"
            )
        if is_newest:
            texts = [Omission(text) for text in texts]
        corrections = [one for one in self.calendar.corrections if not at_ms or one.first_ms <= at_ms <= one.last_ms]
        for first, last, error_ms in corrections[-_LISTED_PERIODS:]:
            size = format_duration(round(abs(error_ms) / 1000) * 10**9)
            texts.append(
                f"the clock of `backup follow` was {size} {'ahead' if error_ms > 0 else 'behind'} from "
                f"{format_time(first)} to {format_time(last)}; the times in that period are corrected estimates"
            )
        for first, last, error_ms in self.calendar.drifts:
            if first <= at_ms < last:
                texts.append(
                    f"the clock of `backup follow` was stepped back by {error_ms / 1000:.1f} s at {format_time(last)}, "
                    "so this moment may be older than its time by up to that much"
                )
        return texts

    @property
    def names(self) -> list[str]:
        """The keyspaces that have a restorable moment. The default one is the empty name."""
        return sorted(name for name in self._by_name if self.timelines(name))

    def timelines(self, name: str) -> list[Timeline]:
        """Returns the restorable timelines of a keyspace, oldest first."""
        return list(filter(is_restorable, self._by_name.get(name, ())))

    def find(self, name: str, target: Target) -> Timeline:
        """Returns the newest timeline that contains the target, or raises NotInBackup.

        After a restore of the source, several timelines may have the same revision.
        """
        if not (timelines := self.timelines(name)):
            problem = "has no base yet" if name in self._by_name or not name else "is not in the backup"
            raise NotInBackup(f"{keyspace_label(name)} {problem}")
        for timeline in reversed(timelines):
            if _contains(timeline, target):
                return timeline
        wanted = format_time(target.time_ms) if target.time_ms else f"revision {target.revision}"
        periods = "; ".join(map(format_period, timelines[-_LISTED_PERIODS:]))
        more = "; and earlier periods" if len(timelines) > _LISTED_PERIODS else ""
        more += "".join(f"; {warning}" for warning in self.warnings())
        raise NotInBackup(f"{wanted} is outside the backup of {keyspace_label(name)}, which has {periods}{more}")

    def names_at(self, time_ms: int, warn: Callable[[str], object]) -> list[str]:
        """Returns the named keyspaces that existed at a time (0: the newest), including those that were in a gap.

        It calls `warn` for keyspaces that it leaves out because they had no base, were not active, or have expired.
        """
        if 0 < time_ms <= self.index.expired_ms:
            before = format_time(self.index.expired_ms)
            text = f"a keyspace that was deleted, moved or restored before {before} has expired, and may be missing"
            warn(Omission(text))
        names = []
        for name in sorted(filter(None, self._by_name)):
            started = [one for one in self._by_name[name] if not time_ms or one.started_ms < time_ms]
            if not started:
                continue
            first, last = next(iter(self.timelines(name)), None), started[-1]
            if last.is_removed and not 0 < time_ms <= last.ended_ms:
                if last.end_reason == layout.INACTIVE:
                    warn(f"{keyspace_label(name)} is missing, since it was not active: export it with --keyspace")
            elif first is None or (0 < time_ms <= first.first_ms and not first.is_pruned):
                warn(Omission(f"{keyspace_label(name)} is missing, since it had no base yet"))
            else:
                names.append(name)
        return names

    async def contents(self, base: Base) -> BaseContents:
        return await layout.read_message(self.objects, layout.base_name(base), BaseContents, self.index.backup_id)

    async def _find_bases(self, timelines: Sequence[Timeline], target: Target) -> dict[int, tuple[Base, Part]]:
        """Returns each timeline's newest base that is not after the target, with the timeline's part of that base."""
        wanted, found = {timeline.id: timeline for timeline in timelines}, {}
        first_base = min((timeline.first_base for timeline in timelines), default=0)
        candidates = [
            base
            for base in reversed(self.index.bases)
            if base.number >= first_base and base.timeline in (0, *wanted) and not 0 < target.time_ms <= base.ms
        ]
        async with aclosing(layout.read_ahead(candidates, self.contents)) as bases:
            async for base, contents in bases:
                for timeline_id in wanted.keys() & contents.parts.keys():
                    part = contents.parts[timeline_id]
                    if part.revision <= (target.revision or wanted[timeline_id].head.revision):
                        found[timeline_id] = base, part
                        del wanted[timeline_id]
                if not wanted:
                    break
        for timeline in wanted.values():
            raise Damage(f"the backup is damaged: it lacks a base of {keyspace_label(timeline.name)}")
        return found

    @asynccontextmanager
    async def replay_timelines(
        self, timelines: Sequence[Timeline], target: Target, directory: Path | None
    ) -> AsyncIterator[list[Moment]]:
        """Yields each timeline's moment at the target. Raises BackupError.

        The moments are valid within the context. They use a temporary file in `directory`, or else in the system's.
        """
        if outside := [timeline for timeline in timelines if not _contains(timeline, target)]:
            raise NotInBackup(f"{keyspace_label(outside[0].name)} has only {format_period(outside[0])}")
        bases = await self._find_bases(timelines, target)
        with closing(ReplayFile(directory)) as file:
            replays = [Replay(timeline, *bases[timeline.id], target, file, self.calendar) for timeline in timelines]
            yield await download(self.objects, self.index, replays, self.on_read)

    @asynccontextmanager
    async def replay(self, names: Sequence[str], target: Target, directory: Path | None) -> AsyncIterator[list[Moment]]:
        """Yields the moment of each of these keyspaces at the target, as `replay_timelines` does."""
        async with self.replay_timelines([self.find(name, target) for name in names], target, directory) as moments:
            for name, moment in zip(names, moments, strict=True):
                if target.revision and sum(_contains(one, target) for one in self.timelines(name)) > 1:
                    moment.explanation += "; an earlier history also has this revision, which --to-time can select"
            yield moments
