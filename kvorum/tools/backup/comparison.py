"""Compares a snapshot of the source's default keyspace with the backup, for `origin.py`.

A *row* is one write: its revision and its KeyValue. `compare_keys` checks every key of the backup's newest revision,
and shows whether the source has lost any. `compare_sample` looks up the source's oldest rows in the backup. That only
suggests a common history, because an application can repeat its writes in a wiped cluster. Nothing here writes.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from enum import Enum, auto
from heapq import merge
from itertools import groupby, islice
from typing import Final, NamedTuple

from kvorum.base.etcd_files.contents import CATALOG_BUCKET, CATALOG_CREATED, named_keyspaces
from kvorum.base.etcd_files.hashing import MARK_BYTES
from kvorum.pb.backup_pb2 import Timeline
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.tools.backup.interfaces import Damage, WrongKey
from kvorum.tools.backup.moment import Moment, Row
from kvorum.tools.backup.reader import Backup, Target
from kvorum.tools.backup.sources import Cluster
from kvorum.tools.source.snapshot_file import SnapshotFile

SAMPLED_ROWS: Final = 1000
"""This many of a snapshot's oldest rows are compared. After a restore, these are the rows that predate it."""
BOOTSTRAP_REVISIONS: Final = 4
"""A match within these first revisions does not even suggest a restore, if most of the data is missing."""


class Ancestry(Enum):
    """The result of comparing a cluster's writes with the backup. A value is a reason for messages."""

    SAME = "the backup has writes of the cluster"
    OTHER = "the backup has other writes at its revisions, or the cluster has never had one"
    UNKNOWN = "the backup has nothing to compare it with"


class Continuity(Enum):
    """How a source relates to the newest revision of a timeline."""

    INTACT = auto()
    """It has that revision, so a watch can resume."""
    ADVANCED = auto()
    """It was compacted past that revision, and still has each key without a lease, or a later version of it."""
    UNKNOWN = auto()
    """It lacks keys, which its clients may have deleted, or the backup cannot be read."""
    LOST = auto()
    """It has lost writes that the backup has."""


class Sample(NamedTuple):
    """The parts of a cluster's snapshot that `compare_sample` and its callers need."""

    rows: dict[bytes, bytes]
    """The digests of the default keyspace's oldest rows, by their revision mark."""
    is_unwritten: bool
    keyspaces_created: int
    lineages: set[int]
    """The lineages of the snapshot's named keyspaces. Those of the last poll may predate a wipe."""


class _Differences(NamedTuple):
    missing: dict[bytes, tuple[int, int, int]]
    """The creation revision, version and lease of each key of the moment that the snapshot does not account for."""
    foreign: set[bytes]
    """The keys whose version at the moment's revision is only in the snapshot."""
    updated: dict[bytes, tuple[int, range]]
    """The creation revision of each key that has changed since the moment, and the versions that it may have had."""


def compare_keys(file: SnapshotFile, moment: Moment) -> Continuity:
    """Compares the snapshot with the moment's live keys. Only the keys that differ are held in memory."""
    missing, foreign, updated = _find_differences(file, moment)
    if foreign or (missing and file.compact_revision <= moment.revision):
        return Continuity.LOST
    if updated and file.compact_revision > moment.revision + 1 and not _has_earlier_versions(moment, updated):
        return Continuity.LOST
    if not all(lease for _, _, lease in missing.values()):
        return Continuity.UNKNOWN
    return Continuity.ADVANCED if missing or file.compact_revision > moment.revision + 1 else Continuity.INTACT


def _find_differences(file: SnapshotFile, moment: Moment) -> _Differences:
    missing: dict[bytes, tuple[int, int, int]] = {}
    foreign: set[bytes] = set()
    updated: dict[bytes, tuple[int, range]] = {}
    for (row, data), is_in_source, is_in_backup in _join(file.history(lambda _bytes: None), moment.history.live_rows()):
        kv = KeyValue.FromString(data)
        revision = int.from_bytes(row[:8])
        is_deletion = len(row) > MARK_BYTES
        if not is_in_source:
            missing[kv.key] = kv.create_revision, kv.version, kv.lease
        elif revision <= moment.revision and not is_in_backup and not is_deletion:
            foreign.add(kv.key)  # a later row shows if this is only an old version
        elif revision <= max(moment.revision, file.compact_revision):
            foreign.discard(kv.key)
            if not is_deletion and kv.create_revision <= moment.revision < revision:
                # Each later revision has raised the key's version by one at most.
                updated[kv.key] = kv.create_revision, range(kv.version - (revision - moment.revision), kv.version)
            if revision > moment.revision and kv.key in missing:
                created, version, _ = missing[kv.key]
                if is_deletion or (kv.create_revision == created and kv.version > version):
                    del missing[kv.key]
    return _Differences(missing, foreign, updated)


def _has_earlier_versions(moment: Moment, updated: dict[bytes, tuple[int, range]]) -> bool:
    """Returns whether the moment has each of these keys, with that create revision and one of those versions."""
    found = 0
    for _, data in moment.history.live_rows():
        if (kv := KeyValue.FromString(data)).key in updated:
            created, versions = updated[kv.key]
            found += kv.create_revision == created and kv.version in versions
    return found == len(updated)


def _join(source: Iterator[Row], backup: Iterator[Row]) -> Iterator[tuple[Row, bool, bool]]:
    """Yields each row of two sorted histories, and whether each has it. A revision bump's empty row is left out."""
    tagged = merge(((row, True) for row in source if row[1]), ((row, False) for row in backup if row[1]))
    for row, group in groupby(tagged, key=lambda pair: pair[0]):
        sides = {is_source for _, is_source in group}
        yield row, True in sides, False in sides


def _digest(row: bytes, kv: bytes) -> bytes:
    return zlib.crc32(kv, zlib.crc32(row)).to_bytes(4) + len(kv).to_bytes(4)


async def take_sample(cluster: Cluster) -> Sample:
    async with cluster.connection.snapshot() as file:
        puts = ((row, kv) for row, kv in file.history(lambda _bytes: None) if kv and len(row) == MARK_BYTES)
        rows = {row: _digest(row, kv) for row, kv in islice(puts, SAMPLED_ROWS)}
        file.database.rewind()
        created = int.from_bytes(dict(file.database.rows(CATALOG_BUCKET)).get(CATALOG_CREATED, b""))
        lineages = {entry.lineage for entry in named_keyspaces(file.database)}
        return Sample(rows, not rows and file.compact_revision < 0, created, lineages)


async def compare_sample(sample: Sample, backup: Backup, *, is_behind: bool, has_lost_catalog: bool) -> Ancestry:
    """Looks up the sampled rows in each timeline of the default keyspace, newest first."""
    if not sample.rows:
        return Ancestry.OTHER if sample.is_unwritten else Ancestry.UNKNOWN
    ancestry = Ancestry.UNKNOWN
    for timeline in reversed(backup.timelines("")):
        shared, has_conflict = await _look_up(sample, backup, timeline)
        if shared:
            shared_revision, head = int.from_bytes(max(shared)[:8]), timeline.head
            is_different = is_behind or has_conflict or 2 * len(shared) < head.keys
            has_loss = has_lost_catalog or (is_different and 2 * shared_revision < head.revision)
            if shared_revision > BOOTSTRAP_REVISIONS or len(shared) == SAMPLED_ROWS or not has_loss:
                return Ancestry.SAME
        elif has_conflict:
            ancestry = Ancestry.OTHER
    return ancestry


async def _look_up(sample: Sample, backup: Backup, timeline: Timeline) -> tuple[set[bytes], bool]:
    """Returns the revision marks of the sampled rows that the timeline has too, and whether any row differs there.

    A restore retains the start of a history, so an equal row after a different one is a repetition, and does not count.
    """
    revisions = [revision for row in sample.rows if (revision := int.from_bytes(row[:8])) <= timeline.head.revision]
    shared, conflicts = set[bytes](), set[bytes]()
    # The base before the last revision may no longer have the first, if a compaction lies between them.
    for target in {max(revision, timeline.first_revision) for revision in revisions[:1] + revisions[-1:]}:
        try:
            async with backup.replay_timelines([timeline], Target(revision=target), None) as (moment,):
                for row, kv in moment.rows():
                    if (sampled := sample.rows.get(row[:MARK_BYTES])) is not None:
                        (shared if sampled == _digest(row, kv) else conflicts).add(row)
        except Damage, WrongKey:
            continue  # an unreadable period proves nothing, so the result errs towards UNKNOWN
    first_conflict = min(conflicts, default=b"\xff")
    return {row for row in shared if row < first_conflict}, bool(conflicts)
