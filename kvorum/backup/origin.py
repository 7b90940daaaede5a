"""Decides whether a cluster is the source of an existing backup, so that a wrong --endpoints cannot take it over."""

from __future__ import annotations

from enum import Enum

from kvorum.backup.continuity import Gap, check_continuity
from kvorum.backup.layout import is_restorable
from kvorum.backup.reader import Backup, Target
from kvorum.backup.sources import Cluster
from kvorum.etcd_files.hashing import MARK_BYTES
from kvorum.pb.backup_pb2 import Head, Index


class Ancestry(Enum):
    SAME = "the backup has that write"
    OTHER = "the backup has another write at its revision, or the cluster has never had one"
    UNKNOWN = "the backup has nothing to compare it with"


def is_known(cluster: Cluster, index: Index) -> bool:
    """Whether it is a former source, a standby of one, or has most of its keyspaces, as after a restore."""
    if not index.cluster_ids or cluster.id in index.cluster_ids:
        return True
    (default,) = cluster.copies("")
    if any(default.continues(timeline) for timeline in index.timelines if not timeline.name):
        return True
    return _has_most_keyspaces(cluster, index)


def _has_most_keyspaces(cluster: Cluster, index: Index) -> bool:
    lineages = {timeline.lineage for timeline in index.timelines if timeline.name and not timeline.ended_ms}
    return 2 * len(lineages & {copy.entry.lineage for copy in cluster.named}) > len(lineages)


async def has_lost_history(cluster: Cluster, index: Index) -> bool:
    """Whether it no longer has the last revisions that the backup took from it, nor its named keyspaces."""
    if _has_most_keyspaces(cluster, index):
        return False
    (default,) = cluster.copies("")
    timeline = next((one for one in reversed(index.timelines) if not one.name), None)
    if timeline is None or not is_restorable(timeline) or timeline.cluster_ids[-1] != cluster.id:
        return False
    head = Head()
    head.CopyFrom(timeline.head)  # a watch may advance the timeline meanwhile
    try:
        await check_continuity(default, head)
    except Gap:
        return True
    return False


async def compare(cluster: Cluster, backup: Backup) -> Ancestry:
    """Looks up the oldest write of its default keyspace in the backup. The cluster ID is no proof either way: it
    derives from the peer URLs, so a restore can change it, and a cluster that has lost its data keeps it."""
    async with cluster.connection.snapshot() as file:
        oldest = next(((row, kv) for row, kv in file.history(lambda _bytes: None) if kv), None)
        if oldest is None:
            return Ancestry.OTHER if file.compact_revision < 0 else Ancestry.UNKNOWN
    ancestry = Ancestry.UNKNOWN
    for timeline in backup.timelines(""):
        target = Target(revision=max(int.from_bytes(oldest[0][:8]), timeline.first_revision))
        if target.revision <= timeline.head.revision:
            async with backup.replay_timelines([timeline], target, None) as (moment,):
                found = next((row for row in moment.rows() if row[0][:MARK_BYTES] == oldest[0][:MARK_BYTES]), None)
            if found == oldest:
                return Ancestry.SAME
            if found is not None:
                ancestry = Ancestry.OTHER
    return ancestry
