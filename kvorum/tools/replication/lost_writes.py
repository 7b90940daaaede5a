"""Decides whether `replica follow --keyspace` and `keyspace move` may delete an earlier replica. The code is pure.

The *origin* is the copy of a keyspace that the source serves, and a *replica* is a copy that has applied its events.
All copies of one keyspace share a random *lineage*. A cutover raises their *epoch* by one and loses no write. A forced
promotion, which also follows every restore of a cluster, raises it by more and can lose writes. It compacts too, so a
replica cannot tell it from an ordinary compaction by the revisions alone.

A replica is kept unless the catalog entries prove that the origin continues its history.
"""

from __future__ import annotations

from typing import Final

from kvorum.pb.operator_pb2 import Attempt, CatalogEntry
from kvorum.tools.source.batches import SourceCompacted

MIN_FORCED_EPOCH: Final = 2


def may_hold_lost_writes(replica: CatalogEntry, origin: CatalogEntry) -> bool:
    """Returns whether the replica may hold the only copy of writes that the origin has lost."""
    if replica.progress.error and not SourceCompacted.is_cause_of(replica.progress.error):
        return True
    if replica.lineage != origin.lineage or not records_restores(origin):
        return True
    if not replica.epoch and not replica.progress.reported_ms:
        return False  # Its seeding was interrupted before it got an epoch, so it counts as an unfinished import.
    # `keyspace restore` also raises the epoch by one, but it leaves no record of a completed cutover.
    has_cut_over = origin.epoch == replica.epoch + 1 and origin.attempt.phase == Attempt.PROMOTED
    return origin.epoch != replica.epoch and not has_cut_over


def records_restores(origin: CatalogEntry) -> bool:
    """Returns whether a restore of the source would have changed this entry's epoch.

    etcd has no entry. A named keyspace takes a forced epoch from the clock, but the default keyspace counts on from its
    backup's epoch, and so can reach the same one twice.
    """
    return origin.lineage != 0 and (bool(origin.name) or origin.epoch < MIN_FORCED_EPOCH)


def kept_notice(replica: CatalogEntry) -> str:
    return (
        f"the replica {replica.id:x} is kept, because it may hold writes that the source has lost. "
        f"To delete it, run `kvorumctl keyspace delete {replica.name} --id={replica.id:x}` at the target"
    )
