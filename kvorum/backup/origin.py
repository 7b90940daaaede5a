"""Decides whether a cluster is the source of an existing backup, so that a wrong --endpoints cannot take it over."""

from __future__ import annotations

from contextlib import suppress

from kvorum.backup.layout import is_restorable
from kvorum.backup.reader import Backup, NotInBackup, Target
from kvorum.backup.sources import Cluster
from kvorum.pb.backup_pb2 import Index


def is_known(cluster: Cluster, index: Index) -> bool:
    """Whether it is a former source, a standby of one, or has most of its keyspaces, as after a restore."""
    if not index.cluster_ids or cluster.id in index.cluster_ids:
        return True
    (default,) = cluster.copies("")
    if any(default.continues(timeline) for timeline in index.timelines if not timeline.name):
        return True
    lineages = {timeline.lineage for timeline in index.timelines if timeline.name and not timeline.ended_ms}
    return 2 * len(lineages & {copy.entry.lineage for copy in cluster.named}) > len(lineages)


async def is_descendant(cluster: Cluster, backup: Backup) -> bool:
    """Whether the oldest write in its default keyspace is also in the backup. A restore can change the cluster ID."""
    async with cluster.connection.snapshot() as file:
        oldest = next(((row, kv) for row, kv in file.history(lambda _bytes: None) if kv), None)
    if oldest is None:
        return False
    for timeline in backup.timelines(""):
        with suppress(NotInBackup):
            target = Target(revision=max(int.from_bytes(oldest[0][:8]), timeline.first_revision))
            if is_restorable(timeline):
                async with backup.replay_timelines([timeline], target, None) as (moment,):
                    if oldest in moment.rows():
                        return True
    return False
