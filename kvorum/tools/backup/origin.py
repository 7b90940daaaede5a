"""Decides whether a cluster is the source of an existing backup, so that another or a wiped one cannot replace it.

Otherwise the backup would record the wrong data as the newest, and the right data would expire. The cluster ID is no
proof either way: it derives from the peer URLs, so a restore can change it, and a cluster that has lost its data keeps
it. A kvorum cluster's *origin* is proof: a random ID that a wipe changes and a restore records. So are *lineages*, the
random IDs that keyspaces keep through moves and restores. Without either, a sample of writes is compared.

A *timeline* is a run of consecutive revisions of one keyspace in the backup's *index*, its *head* is its newest
revision, and a *gap* ends it. Before the backup records a gap in the default keyspace or the loss of all named
keyspaces, the cluster is examined:

- It is accepted if it was provably restored from the backup's data, or has lost none of it.
- It is rejected with WrongBackup if it began empty under another origin. So is one without an origin or an equal
  sample, if its revision has gone back, it has never had the named keyspaces, or it has other writes.
- Otherwise it is accepted in *doubt*, which suspends pruning. That includes a reverted disk, which keeps its origin.

The operator can override the last two with the token for --confirm-source. This module deletes nothing.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from typing import Final

from kvorum.pb.backup_pb2 import Head, Index, Timeline
from kvorum.pb.operator_pb2 import Description, Origin
from kvorum.tools.backup.bases import Offload
from kvorum.tools.backup.comparison import Ancestry as Ancestry
from kvorum.tools.backup.comparison import Continuity, Sample, compare_keys, compare_sample, take_sample
from kvorum.tools.backup.continuity import RESTORED, Gap, check_continuity, compacted
from kvorum.tools.backup.interfaces import Damage, WrongBackup, WrongKey
from kvorum.tools.backup.layout import is_restorable
from kvorum.tools.backup.reader import Backup, NotInBackup, Target
from kvorum.tools.backup.sources import Cluster, Copy
from kvorum.tools.backup.stores.objects import Objects
from kvorum.tools.backup.stores.retries import Retries

ADVICE: Final = "check --endpoints, restore that cluster from the backup, or start a second backup at another location"


class _Relation(Enum):
    """What a cluster's identifiers prove about its default keyspace."""

    SAME = auto()
    DESCENDANT = auto()
    """It was restored from the backup's data, or is a standby of it."""
    SUPERSEDED = auto()
    """It was the source before a restore, as when old disks return."""
    UNRELATED = auto()
    UNKNOWN = auto()


def _ids(origin: Origin) -> list[int]:
    return [*origin.ancestors, origin.id] if origin.id else [*origin.ancestors]


def _relation(position: Description, index: Index, timeline: Timeline) -> _Relation:
    origin, entry = position.origin, position.entry
    known = {known for one in index.timelines if is_restorable(one) for known in _ids(one.origin)}
    if origin.id in known:
        return _Relation.SAME if origin.id == timeline.origin.id else _Relation.SUPERSEDED
    sources = {entry.attempt.source_cluster_id, entry.progress.source_cluster_id} - {position.header.cluster_id}
    if known & {*origin.ancestors} or 0 < timeline.lineage == entry.lineage or timeline.cluster_ids[-1] in sources:
        return _Relation.DESCENDANT
    return _Relation.UNRELATED if timeline.origin.id and origin.began_empty else _Relation.UNKNOWN


def _has_new_origin(origin: Origin, timeline: Timeline) -> bool:
    """Returns whether a wipe or restore may have changed the origin. The first ID after an upgrade does not count."""
    is_upgraded = not (timeline.origin.id or origin.ancestors or origin.began_empty)
    return origin.id not in (0, timeline.origin.id) and not is_upgraded


def _token(index: Index, lost: Sequence[Timeline]) -> str:
    return f"{zlib.crc32(repr((index.backup_id, [(one.id, one.head.revision) for one in lost])).encode()):08x}"


def is_known(cluster: Cluster, index: Index) -> bool:
    """Returns whether the cluster is a former source, a standby of one, or has most of the backup's named keyspaces.

    A new backup knows every cluster. A known cluster may still have lost its data, which `SourceVerifier` checks.
    """
    if not index.cluster_ids or cluster.id in index.cluster_ids:
        return True
    (default,) = cluster.copies("")
    if any(default.continues(timeline) for timeline in index.timelines if not timeline.name):
        return True
    return _has_most_keyspaces(_lineages(cluster), index)


def _lineages(cluster: Cluster) -> set[int]:
    return {copy.entry.lineage for copy in cluster.named}


def _has_most_keyspaces(present: set[int], index: Index) -> bool:
    lineages = {timeline.lineage for timeline in index.timelines if timeline.name and not timeline.ended_ms}
    return 2 * len(lineages & present) > len(lineages)


def _last_default(index: Index) -> Timeline | None:
    """Returns the timeline from which an export of the newest moment takes the default keyspace."""
    return next((one for one in reversed(index.timelines) if not one.name and is_restorable(one)), None)


def _vanished_keyspaces(cluster: Cluster, index: Index) -> list[Timeline]:
    """Returns the timelines of the named keyspaces in this cluster if it has lost all of them, or else none."""
    followed = [one for one in index.timelines if one.name and not one.ended_ms and one.cluster_ids[-1] == cluster.id]
    return [] if _lineages(cluster) & {one.lineage for one in followed} else followed


def _is_beyond_checksums(position: Description, head: Head) -> bool:
    """Returns whether the source has advanced, and compacted just the revisions that `check_continuity` compares."""
    is_at_head = head.revision <= position.compact_revision <= head.revision + 1
    return is_at_head and head.keys > 0 and position.header.revision > head.revision


def _is_idle_without_checksums(position: Description, head: Head) -> bool:
    """Returns whether the source is still at the head's revision and compacted there, so only key counts compare."""
    return head.keys > 0 and position.header.revision == position.compact_revision == head.revision


def _has_lost_compaction(position: Description, head: Head) -> bool:
    """Returns whether the source has undone a compaction, which only a restore or a wipe does.

    A head lacks checksums only if the source was compacted at its revision.
    """
    return not head.checksums and max(1, position.compact_revision) < head.revision


def _has_skipped_head(position: Description, head: Head) -> bool:
    """Returns whether --force-new-cluster has raised the revision of a survivor that had not reached the head."""
    return any(bump.from_revision < head.revision < bump.to_revision for bump in position.origin.bumps)


def _head_of(timeline: Timeline) -> Head:
    """Returns a copy, since a watch may advance the timeline during a check."""
    return Head.FromString(timeline.head.SerializeToString())


async def compare(cluster: Cluster, backup: Backup) -> Ancestry:
    """Compares a cluster whose ID is new to the backup: by its origin if possible, or else by a sample."""
    default = _last_default(backup.index)
    relation = _Relation.UNKNOWN if default is None else _relation(cluster.default, backup.index, default)
    if relation is not _Relation.UNKNOWN:
        return Ancestry.OTHER if relation is _Relation.UNRELATED else Ancestry.SAME
    sample = await take_sample(cluster)
    is_behind = default is not None and cluster.default.header.revision < default.head.revision
    followed = {one.lineage for one in backup.index.timelines if one.name and not one.ended_ms}
    has_lost_catalog = bool(followed) and not followed & sample.lineages
    return await compare_sample(sample, backup, is_behind=is_behind, has_lost_catalog=has_lost_catalog)


async def _is_reverted(copy: Copy, timeline: Timeline) -> bool:
    """Returns whether a named keyspace has lost writes without a restore, which would have raised its epoch."""
    if not is_restorable(timeline) or not copy.continues(timeline) or copy.description.entry.epoch > timeline.epoch:
        return False
    try:
        await check_continuity(copy, _head_of(timeline))
    except Gap:
        return True
    return False


class SourceVerifier:
    """Examines a cluster before the backup records that it has lost revisions or all of its named keyspaces.

    The cluster is accepted, accepted in doubt, or rejected with WrongBackup. The last two come with a token that
    derives from the backup's ID and the heads of the lost timelines, so the operator confirms this one loss and no
    later one. `admit` and `check_end` run one at a time, and `check_end` uses each cached result only once.
    """

    def __init__(
        self,
        objects: Objects,
        retry: Retries,
        confirmed_token: str,
        commit: Callable[[], Awaitable[None]],
        offload: Offload,
    ) -> None:
        """`commit` makes the timelines' heads readable from the store."""
        self._commit = commit
        self._offload = offload
        self._objects = objects
        self._retry = retry
        self._confirmed_token = confirmed_token
        self._lock = asyncio.Lock()
        self._accepted: dict[tuple[int, int, int], str] = {}
        """The last examination's token of doubt, or "" if it found proof, by cluster ID, lost timeline and revision.

        It is cached because an examination costs a snapshot.
        """

    async def admit(self, cluster: Cluster, index: Index) -> None:
        """Examines a known cluster that responds for the first time, or again. Raises WrongBackup."""
        async with self._lock:
            await self._examine(cluster, index, has_gap=False)

    async def check_resumption(self, cluster: Cluster, index: Index, timeline: Timeline) -> bool:
        """Raises Gap if the default keyspace was wiped or restored, in the cases that a watch's checksums cannot show.

        Otherwise it stores the cluster's origin in the timeline, and returns whether that has changed the index.
        """
        position = await cluster.default_source.position()
        origin = position.origin
        if not is_restorable(timeline):
            if _has_new_origin(origin, timeline):
                raise Gap(RESTORED)
        elif timeline.cluster_ids[-1] != cluster.id:  # after a cutover, the catalog entry is the proof
            await check_continuity(cluster.copies("")[0], _head_of(timeline))
        elif position.compact_revision <= timeline.head.revision + 1:
            # Beside named keyspaces the default one is often idle, and their checks need no snapshot.
            continuity = await self._continuity(cluster, index, timeline, if_idle=not cluster.named)
            if continuity is not Continuity.INTACT:
                raise Gap(RESTORED)
        if origin.id in (0, timeline.origin.id):
            return False
        if position.compact_revision > timeline.head.revision + 1:
            is_restored = timeline.cluster_ids[-1] == cluster.id and _has_new_origin(origin, timeline)
            raise Gap(RESTORED if is_restored else compacted(position.compact_revision))
        ancestors = dict.fromkeys(one for one in (*_ids(timeline.origin), *origin.ancestors) if one != origin.id)
        timeline.origin.CopyFrom(Origin(id=origin.id, ancestors=ancestors, began_empty=origin.began_empty))
        return True

    async def _continuity(self, cluster: Cluster, index: Index, timeline: Timeline, *, if_idle: bool) -> Continuity:
        """Checks the default keyspace. It takes a snapshot only if the last revisions' checksums are not enough.

        For a source that is compacted at the head and has no later write, it does so only with `if_idle`.
        """
        head = _head_of(timeline)
        try:
            position, _ = await check_continuity(cluster.copies("")[0], head)
        except Gap:
            return Continuity.LOST
        if _has_skipped_head(position, head):
            return Continuity.LOST
        if _has_lost_compaction(position, head) or _relation(position, index, timeline) is _Relation.UNRELATED:
            return Continuity.LOST
        is_compacted = position.compact_revision > head.revision + 1 or _is_beyond_checksums(position, head)
        is_idle = if_idle and _is_idle_without_checksums(position, head)
        if is_compacted or is_idle or _has_new_origin(position.origin, timeline):
            await self._commit()
            return await self._retry(partial(self._compare_keys, cluster, timeline.id, head.revision))
        return Continuity.INTACT

    async def _compare_keys(self, cluster: Cluster, timeline_id: int, revision: int) -> Continuity:
        backup = await Backup.open(self._objects)
        with suppress(Damage, WrongKey, NotInBackup):  # a moment that cannot be read proves nothing
            if timelines := [one for one in backup.timelines("") if one.id == timeline_id]:
                async with (
                    backup.replay_timelines(timelines, Target(revision=revision), None) as (moment,),
                    cluster.connection.snapshot() as file,
                ):
                    return Continuity(await self._offload(partial(compare_keys, file, moment)))
        return Continuity.UNKNOWN

    async def check_end(self, cluster: Cluster, index: Index, timeline: Timeline, copy: Copy | None) -> str:
        """Examines the cluster before a timeline ends. Returns the token of a doubt, or "". Raises WrongBackup."""
        lost = timeline if timeline.name else _last_default(index)
        if lost is None:
            return ""
        if timeline.name and copy is not None and await _is_reverted(copy, timeline):
            return "" if (token := _token(index, [timeline])) == self._confirmed_token else token
        async with self._lock:
            key = cluster.id, lost.id, lost.head.revision
            if key not in self._accepted and (not timeline.name or _vanished_keyspaces(cluster, index)):
                await self._examine(cluster, index, has_gap=not timeline.name)
            return self._accepted.pop(key, "")

    async def _examine(self, cluster: Cluster, index: Index, *, has_gap: bool) -> None:
        """Stores the result in `_accepted` if the cluster has lost anything.

        `has_gap` means that the default keyspace is known to have a gap, and is to continue in this cluster.
        """
        if (default := _last_default(index)) is None:
            return
        relation, continuity = _Relation.UNKNOWN, Continuity.INTACT
        if has_gap or default.cluster_ids[-1] == cluster.id:  # of any other cluster, only named keyspaces are backed up
            relation = _relation(await cluster.default_source.position(), index, default)
            if relation is _Relation.DESCENDANT:
                return
            continuity = await self._continuity(cluster, index, default, if_idle=has_gap)
        vanished = _vanished_keyspaces(cluster, index)
        if not (lost := [*vanished, *([default] if has_gap or continuity is not Continuity.INTACT else [])]):
            return
        ends, token = [(one.id, one.head.revision) for one in lost], _token(index, lost)

        def reject(reason: str) -> WrongBackup:
            return WrongBackup(
                f"the backup is of another cluster than the one at {','.join(cluster.connection.endpoints)}, which has "
                f"the same ID but other data ({reason}): {ADVICE}. If its data is right, add --confirm-source={token}"
            )

        if token == self._confirmed_token:
            is_proven = True
        elif relation is _Relation.UNRELATED:
            raise reject("it was created empty, and not restored")
        elif relation is _Relation.UNKNOWN:
            is_proven = await self._is_proven_without_origin(cluster, index, default, continuity, reject)
        else:
            is_proven = relation is _Relation.SAME and continuity is not Continuity.LOST
            is_proven = is_proven and not (vanished and _has_lost_catalog(await take_sample(cluster), vanished))
        self._accepted = {(cluster.id, *end): "" if is_proven else token for end in ends}

    async def _is_proven_without_origin(
        self,
        cluster: Cluster,
        index: Index,
        default: Timeline,
        continuity: Continuity,
        reject: Callable[[str], WrongBackup],
    ) -> bool:
        """Returns True if pruning may continue, and False for a doubt. Raises the error of `reject`."""
        last, vanished = default.head.revision, _vanished_keyspaces(cluster, index)
        revision, sample = (await cluster.default_source.position()).header.revision, await take_sample(cluster)
        has_lost_catalog = _has_lost_catalog(sample, vanished)
        has_gone_back = revision < last and continuity is Continuity.LOST
        if not has_lost_catalog and (continuity is Continuity.INTACT or last == 1 < revision):
            return True

        async def look_up() -> Ancestry:
            backup = await Backup.open(self._objects)
            return await compare_sample(sample, backup, is_behind=has_gone_back, has_lost_catalog=has_lost_catalog)

        ancestry = await self._retry(look_up)
        if _has_most_keyspaces(sample.lineages, index):
            return last == 1 or ancestry is not Ancestry.OTHER
        if ancestry is Ancestry.SAME:
            return continuity is Continuity.ADVANCED and not has_lost_catalog
        if has_gone_back:
            raise reject(f"its revision has gone back from {last} to {revision}")
        if has_lost_catalog:
            raise reject("it has never had the named keyspaces")
        if ancestry is Ancestry.OTHER:
            raise reject(ancestry.value)
        return False


def _has_lost_catalog(sample: Sample, vanished: Sequence[Timeline]) -> bool:
    """Deleting a keyspace does not lower the count of those ever created. Only a restore or a loss of data does."""
    return sample.keyspaces_created < len({one.lineage for one in vanished} | sample.lineages)
