"""Implements `backup verify`, which checks that a backup restores the data that the source had.

For each *timeline* (a run of consecutive revisions of one keyspace), it replays every *base* (snapshot) with the watch
events up to the next base. It compares the result's HashKV with that next base, and with the hashes that the source
reported while it was backed up.

A missing or damaged object and a different hash are reported as problems, and the check continues. An object that a
running backup has pruned meanwhile is no problem. Nothing is repaired or deleted.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing, closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from kvorum.pb.backup_pb2 import Base, BaseContents, Hash, Timeline
from kvorum.tools.backup import layout
from kvorum.tools.backup.interfaces import Damage, MissingObject
from kvorum.tools.backup.moment import History, Moment, ReplayFile
from kvorum.tools.backup.reader import Backup
from kvorum.tools.backup.replay import Replay, Target, download

HASHED_BYTES: Final = 256 << 20
"""Each comparison scans the replay. Beyond this much for one base, only evenly spaced hashes are compared."""
MAX_HASHES: Final = 100


@dataclass
class Verdict:
    """The result for one timeline."""

    timeline: Timeline
    bases: int = 0
    hashes: int = 0
    """The number of the source's hashes that matched."""
    verified_revision: int = 0
    """The highest revision at which a replay matched a hash or a base."""
    problems: list[str] = field(default_factory=list)


def _spread(hashes: Sequence[Hash], size_bytes: int) -> Sequence[Hash]:
    """Returns as many evenly spaced hashes as the size of the replay allows, always including the last."""
    count = max(1, min(MAX_HASHES, HASHED_BYTES // max(1, size_bytes)))
    return hashes[:: -max(1, -(-len(hashes) // count))]


def _compare_hashes(moment: Moment, verdict: Verdict) -> None:
    usable = [
        recorded
        for recorded in moment.hashes
        if moment.base_revision <= recorded.revision <= moment.revision
        and max(1, moment.base_compact_revision) <= max(1, recorded.compact_revision)
    ]
    for recorded in _spread(usable, moment.size_bytes):
        replayed = History(moment, recorded.revision, recorded.compact_revision).hash()
        if replayed == recorded.hash:
            verdict.hashes += 1
            verdict.verified_revision = max(verdict.verified_revision, recorded.revision)
        else:
            verdict.problems.append(
                f"HashKV at revision {recorded.revision} is {replayed}, but was {recorded.hash} at the source"
            )


async def _bases_newest_first(backup: Backup) -> AsyncGenerator[tuple[Base, BaseContents | Damage]]:
    async def read(base: Base) -> BaseContents | Damage:
        try:
            return await backup.contents(base)
        except Damage as error:
            return error

    async with aclosing(layout.read_ahead(reversed(backup.index.bases), read)) as bases:
        async for item in bases:
            yield item


def _newest_timelines(backup: Backup, names: Sequence[str]) -> list[Timeline]:
    """Leaves out the keyspaces that have left the source, unless no others are selected. No new base covers them."""
    newest = [timeline for name in names for timeline in backup.timelines(name)[-1:]]
    return [timeline for timeline in newest if not timeline.is_removed] or newest


async def verify(
    backup: Backup, names: Sequence[str], directory: Path | None, *, only_newest: bool = False
) -> list[Verdict]:
    """Returns a verdict for each timeline of these keyspaces. After damage, it continues with the next base.

    With `only_newest`, it verifies what a restore of the newest moment reads: one base each, and the later changes.
    Raises the errors that say nothing about the backup's state, such as StoreUnavailable and WrongKey.
    """
    timelines = [timeline for name in names for timeline in backup.timelines(name)]
    verdicts = {one.id: Verdict(one) for one in (_newest_timelines(backup, names) if only_newest else timelines)}
    remaining = dict(verdicts)
    if backup.defect is not None:
        for verdict in verdicts.values():
            verdict.problems.append(str(backup.defect))
    later: dict[int, Hash] = {}
    """The revision and hash of each timeline's next base, which the loop has just verified."""
    async with aclosing(_bases_newest_first(backup)) as bases:
        async for base, contents in bases:
            candidates = {
                one: verdict for one, verdict in remaining.items() if base.number >= verdict.timeline.first_base
            }
            try:
                if isinstance(contents, Damage):
                    candidates = {one: verdict for one, verdict in candidates.items() if base.timeline in (0, one)}
                    raise contents
                candidates = {
                    one: verdict
                    for one, verdict in candidates.items()
                    if one in contents.parts and contents.parts[one].revision <= verdict.timeline.head.revision
                }
                await _verify_base(backup, base, contents, list(candidates.values()), later, directory)
            except Damage as error:
                await _record_damage(backup, base, error, candidates.values())
            if only_newest:
                remaining = {one: verdict for one, verdict in remaining.items() if one not in candidates}
                if not remaining:
                    break
    return list(verdicts.values())


async def _record_damage(backup: Backup, base: Base, error: Damage, verdicts: Iterable[Verdict]) -> None:
    """Adds the error to the verdicts of those timelines that still need the base."""
    # A running writer may have pruned the object since the backup was opened.
    latest = await Backup.open(backup.objects) if isinstance(error, MissingObject) else backup
    retained = {one.id for one in latest.index.timelines if one.first_base <= base.number}
    for verdict in verdicts:
        if verdict.timeline.id in retained and str(error) not in verdict.problems:
            verdict.problems.append(str(error))


async def _verify_base(
    backup: Backup,
    base: Base,
    contents: BaseContents,
    verdicts: Sequence[Verdict],
    later: dict[int, Hash],
    directory: Path | None,
) -> None:
    """Replays one base up to each timeline's next base, whose hash is in `later`, and stores this base's hash there."""
    with closing(ReplayFile(directory)) as file:
        replays = []
        for timeline in (verdict.timeline for verdict in verdicts):
            target = Target(revision=later[timeline.id].revision if timeline.id in later else 0)
            replays.append(Replay(timeline, base, contents.parts[timeline.id], target, file, backup.calendar))
        moments = await download(backup.objects, backup.index, replays, backup.on_read)
        for verdict, moment in zip(verdicts, moments, strict=True):
            verdict.bases += 1
            _compare_hashes(moment, verdict)
            if (next_base := later.get(verdict.timeline.id)) is not None:
                if History(moment, next_base.revision, next_base.compact_revision).hash() == next_base.hash:
                    verdict.verified_revision = max(verdict.verified_revision, next_base.revision)
                else:
                    verdict.problems.append(f"the replay differs from the base at revision {next_base.revision}")
            if base.number > verdict.timeline.first_base:
                revision, compact_revision = moment.base_revision, moment.base_compact_revision
                own = History(moment, revision, compact_revision).hash()
                later[verdict.timeline.id] = Hash(revision=revision, compact_revision=compact_revision, hash=own)
