"""Decides what a standby cluster does about one keyspace name. The functions are pure: the caller executes the plan.

The *origin* is the copy of the keyspace that the source cluster serves. A *replica* is a copy in the standby that
applies its events; to *seed* one is to create it from the origin. Copies of one keyspace share a random *lineage*, and
each promotion raises their *epoch*. A replica's stored *progress* names the cluster and the copy that it has followed,
and any error that has stopped it. `classify_replica` puts each replica into a class, and `plan_actions` maps the
classes to actions.

A replica is deleted at once if the source has deleted its keyspace: the followed copy is missing, although the cluster
has not been restored or replaced since. A replica is *superseded*, and deleted once a successor has caught up, if:
- the source has replaced the followed copy with a newer one of the same lineage;
- the source has compacted past it, and still has all its writes;
- a better replica of the same origin exists; or
- it cannot follow, it has followed this source or has the origin's lineage, and the operator has passed --reseed.

Every other replica is kept, because it may hold the only copy of writes that the source has lost. Nothing is done while
the standby serves the name itself, or while a cutover, which promotes a replica, is in progress.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple, assert_never

from kvorum.client.copies import SERVING
from kvorum.pb.operator_pb2 import Attempt, CatalogEntry, Description, Progress
from kvorum.tools.source.batches import SourceCompacted
from kvorum.tools.source.catalog import UNFINISHED
from kvorum.tools.source.interfaces import IN_PROGRESS

LOST: Final = "the source lacks this keyspace, and may have been restored from a backup or replaced"
_EPOCHS_AWAY: Final = 2
"""A move away and a move back raise the epoch by one each. A restore or a forced promotion between them adds more."""
_KEPT: Final = "The replica is kept: delete it, or pass --reseed to replace it"


class SourceCluster(NamedTuple):
    """The identity of the source cluster and of its history. A restore changes `fingerprint`, which is 0 if unknown."""

    cluster_id: int
    fingerprint: int
    applied_index: int

    def continues(self, progress: Progress) -> bool:
        """Returns whether the cluster still has all the writes that it had when a replica recorded `progress`."""
        is_same = self.fingerprint != 0 and self.fingerprint == progress.source_fingerprint
        return is_same and self.applied_index >= progress.source_index


class ReplicaClass(Enum):
    """How one replica or unfinished import relates to the source. The first class that applies is the copy's."""

    SOURCE_DELETED = auto()
    """The source has deliberately deleted the copy that it followed, and no longer serves that keyspace."""
    SOURCE_REPLACED = auto()
    """The source has deliberately deleted the copy that it followed, and serves a newer copy of the same keyspace."""
    IMPORTING = auto()
    """It is an unfinished import."""

    # In the next four classes, the source does not serve the name.
    SOURCE_LOST = auto()
    """The copy that it followed is missing, and the source may have lost that copy in a restore."""
    SOURCE_MOVED = auto()
    """The copy that it followed has moved to another cluster, which the replica has not recorded yet."""
    FAILED_WITHOUT_ORIGIN = auto()
    """It has followed this source, and has failed."""
    IDLE = auto()
    """There is nothing new to record or report about it."""

    # In the remaining classes, the source serves the name.
    USABLE = auto()
    """It has the origin's lineage and has not failed, so it can follow."""
    RESEED_REQUESTED = auto()
    """It cannot follow, and --reseed allows its replacement."""
    OUTDATED = auto()
    """It cannot follow because the source has compacted past it, but it has no write that the source lacks."""
    DIVERGED = auto()
    """It cannot follow, and may hold the only copy of writes that the source has lost."""
    UNRELATED = auto()
    """It is a replica of another keyspace with the same name."""


class ClassifiedReplica(NamedTuple):
    """A replica or unfinished import at the target, with its class."""

    copy: Description
    kind: ReplicaClass
    error: str
    """The reason why the replica has stopped following, or an empty string."""


class Plan(NamedTuple):
    """The actions for one name. An empty plan means that there is nothing to do."""

    origin: Description | None = None
    """The source's copy to follow, if any."""
    replica: Description | None = None
    """The replica that follows `origin`. If there is an origin but no replica, one must be seeded."""
    deleted: Sequence[CatalogEntry] = ()
    """The replicas to delete now."""
    superseded: Sequence[CatalogEntry] = ()
    """The replicas to delete once another one has caught up."""
    notes: Sequence[tuple[Description, Progress]] = ()
    """Replicas that stay, each with the fields to add to its stored progress."""
    problem: str = ""
    """The reason why the operator must act, or an empty string."""


def has_moved_away(entry: CatalogEntry) -> bool:
    """Returns whether a cutover has retired this copy in favour of its replica."""
    attempt = entry.attempt
    return entry.state == CatalogEntry.RETIRED and (attempt.phase, attempt.source_id) == (Attempt.PROMOTED, entry.id)


def is_deletable(entry: CatalogEntry) -> bool:
    """Returns whether a plan may ever delete this copy: it is a replica or an import, and no cutover is using it."""
    return entry.state in UNFINISHED and entry.attempt.phase not in IN_PROGRESS


def plan_keyspace(
    source: SourceCluster,
    at_source: Sequence[Description],
    at_target: Sequence[Description],
    errors: Mapping[int, str],
    reseed_ids: Collection[int],
) -> Plan:
    """Returns the plan for one name, given its copies in both clusters.

    `errors` has the divergences that this process has found, by replica ID. `reseed_ids` has the IDs of the replicas
    that --reseed covers.
    """
    origin = _find_origin(at_source)
    if served := next((copy.entry for copy in at_target if copy.entry.state in SERVING), None):
        if origin is not None and served.lineage != origin.entry.lineage:
            return Plan(problem="the target serves an unrelated keyspace of this name")
        return Plan()
    copies = [copy for copy in at_target if copy.entry.state in UNFINISHED]
    if any(copy.entry.attempt.phase in IN_PROGRESS for copy in copies):
        return Plan()  # A cutover is in progress, and owns the name until it has finished or is aborted.
    replicas = []
    for copy in copies:
        error = copy.entry.progress.error or errors.get(copy.entry.id, "")
        kind = classify_replica(copy.entry, error, source, at_source, may_reseed=copy.entry.id in reseed_ids)
        replicas.append(ClassifiedReplica(copy, kind, error))
    plan = plan_actions(source, origin, replicas)
    _assert_deletions_are_safe(plan, source, reseed_ids)
    return plan


def classify_replica(
    entry: CatalogEntry, error: str, source: SourceCluster, at_source: Sequence[Description], *, may_reseed: bool
) -> ReplicaClass:
    """Returns the class of one replica or unfinished import. `error` is the reason why it has stopped following."""
    progress = entry.progress
    origin = _find_origin(at_source)
    followed = _find_copy(at_source, progress.source_id)
    is_from_source = _is_from(source, entry)
    followed_is_missing = is_from_source and progress.source_id != 0 and followed is None
    has_origin_lineage = origin is not None and entry.lineage == origin.entry.lineage
    may_hold_lost_writes = _may_hold_lost_writes(entry, error, source, origin)

    if followed_is_missing and not may_hold_lost_writes and source.continues(progress):
        return ReplicaClass.SOURCE_REPLACED if has_origin_lineage else ReplicaClass.SOURCE_DELETED
    if entry.state == CatalogEntry.IMPORTING:
        return ReplicaClass.IMPORTING
    if origin is None:
        return _classify_without_origin(entry, error, followed) if is_from_source else ReplicaClass.IDLE
    if has_origin_lineage and not error:
        return ReplicaClass.USABLE
    if may_reseed and (is_from_source or has_origin_lineage):
        return ReplicaClass.RESEED_REQUESTED
    if is_from_source and not may_hold_lost_writes and _is_same_history(entry, origin, source):
        return ReplicaClass.OUTDATED
    return ReplicaClass.DIVERGED if has_origin_lineage or followed_is_missing else ReplicaClass.UNRELATED


def _find_copy(at_source: Sequence[Description], copy_id: int) -> CatalogEntry | None:
    return next((copy.entry for copy in at_source if copy.entry.id == copy_id), None)


def _may_hold_lost_writes(entry: CatalogEntry, error: str, source: SourceCluster, origin: Description | None) -> bool:
    """Returns whether the replica may hold the only copy of writes that the source has lost."""
    if error and not SourceCompacted.is_cause_of(error):
        return True
    if origin is None or entry.lineage != origin.entry.lineage or not entry.progress.source_moved:
        return False
    # The keyspace has returned from another cluster, which may have lost writes too.
    return not _is_same_history(entry, origin, source)


def _classify_without_origin(entry: CatalogEntry, error: str, followed: CatalogEntry | None) -> ReplicaClass:
    """Classifies a replica from this source, which no longer serves the keyspace. `followed` is its copy there."""
    if not entry.progress.source_moved:
        if followed is None and entry.progress.source_id != 0 and not error:
            return ReplicaClass.SOURCE_LOST
        if followed is not None and has_moved_away(followed) and followed.attempt.target_id != entry.id:
            return ReplicaClass.SOURCE_MOVED
    return ReplicaClass.FAILED_WITHOUT_ORIGIN if error else ReplicaClass.IDLE


def plan_actions(source: SourceCluster, origin: Description | None, replicas: Sequence[ClassifiedReplica]) -> Plan:
    """Maps the class of each replica to its action, and chooses the replica that follows `origin`."""
    deleted: list[CatalogEntry] = []
    superseded: list[CatalogEntry] = []
    notes: list[tuple[Description, Progress]] = []
    usable: list[Description] = []
    problem = ""
    for copy, kind, error in replicas:
        match kind:
            case ReplicaClass.SOURCE_DELETED:
                deleted.append(copy.entry)
            case ReplicaClass.SOURCE_REPLACED | ReplicaClass.RESEED_REQUESTED | ReplicaClass.OUTDATED:
                superseded.append(copy.entry)
            case ReplicaClass.USABLE:
                usable.append(copy)
            case ReplicaClass.SOURCE_LOST:
                notes.append((copy, Progress(error=LOST)))
            case ReplicaClass.SOURCE_MOVED:
                notes.append((copy, Progress(source_moved=True)))
                if error:
                    problem = f"{error}. The replica is kept"
            case ReplicaClass.FAILED_WITHOUT_ORIGIN:
                problem = f"{error}. The replica is kept"
            case ReplicaClass.DIVERGED:
                problem = f"{error or LOST}. {_KEPT}"
                if _is_from(source, copy.entry) and not copy.entry.progress.error:
                    notes.append((copy, Progress(error=error or LOST)))
            case ReplicaClass.UNRELATED:
                problem = "the target has an unrelated replica of this name"
            case ReplicaClass.IMPORTING | ReplicaClass.IDLE:
                pass  # The next import of the name deletes an unfinished one.
            case _:
                assert_never(kind)

    # A problem prevents the seeding of a new replica, but does not stop a usable one.
    if origin is None or (problem and not usable):
        return Plan(deleted=deleted, notes=notes, problem=problem)
    replica = max(usable, key=lambda copy: (copy.entry.epoch, copy.header.revision), default=None)
    duplicates = [
        copy.entry for copy in usable if copy is not replica and copy.entry.progress.source_id == origin.entry.id
    ]
    return Plan(origin, replica, deleted, superseded + duplicates, notes)


def _assert_deletions_are_safe(plan: Plan, source: SourceCluster, reseed_ids: Collection[int]) -> None:
    for entry in plan.deleted:
        assert is_deletable(entry), "the copy is not deletable"
        assert _is_from(source, entry) and source.continues(entry.progress), "the source may have lost the keyspace"
    for entry in plan.superseded:
        assert is_deletable(entry), "the copy is not deletable"
        assert plan.origin is not None, "a superseded replica needs a successor"
        assert plan.replica is None or entry.id != plan.replica.entry.id, "the successor itself must stay"
        follows_origin = entry.progress.source_id == plan.origin.entry.id
        assert _is_from(source, entry) or follows_origin or entry.id in reseed_ids, "it is another source's replica"


def _find_origin(at_source: Sequence[Description]) -> Description | None:
    return next((copy for copy in at_source if copy.entry.state in SERVING), None)


def _is_from(source: SourceCluster, replica: CatalogEntry) -> bool:
    """Returns whether the replica has last followed this cluster."""
    return replica.progress.source_cluster_id == source.cluster_id


def _is_same_history(replica: CatalogEntry, origin: Description, source: SourceCluster) -> bool:
    """Returns whether the origin's history continues the replica's, so that the origin has all the replica's writes.

    A forced promotion of the origin can lose writes and also compacts, but it raises the epoch. A different epoch is
    therefore accepted only if the keyspace has moved away and returned with no other promotion in between, or if the
    replica's seeding was interrupted before it got an epoch.
    """
    was_only_moved = origin.entry.epoch == replica.epoch + _EPOCHS_AWAY
    has_returned = replica.progress.source_moved and source.continues(replica.progress) and was_only_moved
    return replica.lineage == origin.entry.lineage and (has_returned or replica.epoch in (0, origin.entry.epoch))
