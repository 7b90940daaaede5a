"""Rebuilds a cluster or one keyspace from a backup, and writes it as an ordinary snapshot file.

A *moment* is one keyspace at one revision, rebuilt from a *base* (a snapshot) and the *changes* (watch events) after
it. The *target* is the revision or time that the operator has requested. If objects are missing or damaged, the export
is repeated with the complete part of the backup, and warns.

An export fails if the target is outside that part, if the newest moment is requested from a copy of the backup that
lacks all changes, or if two named keyspaces have the same ID. It never changes the backup. The file is written under a
temporary name, which is deleted after a failure, and then replaces any existing file.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.base.etcd_files.checksum import append_checksum
from kvorum.base.etcd_files.contents import (
    Bucket,
)
from kvorum.base.etcd_files.layout import CatalogRows, KeyspaceRows, cluster_file, keyspace_file
from kvorum.base.etcd_files.writer import write_database
from kvorum.base.protocol.identities import IDENTITIES_KEY
from kvorum.base.runtime.durable_files import durable_file
from kvorum.base.times import format_time
from kvorum.pb.etcd_log_pb2 import StoredLease
from kvorum.pb.operator_pb2 import CatalogEntry, SourceRecord
from kvorum.tools.backup import layout
from kvorum.tools.backup.interfaces import BackupError, Damage
from kvorum.tools.backup.moment import Moment, Row
from kvorum.tools.backup.reader import Backup, Omission, Target

LAGGING_MS: Final = 1000
"""A keyspace that is further behind the export's time is reported. The interval of polls alone causes less."""

_BUFFER_BYTES: Final = 1 << 20
_PROGRESS_ROWS: Final = 256
_NO_ROWS: Final = KeyspaceRows((), (), (), (), (), (), finished_compaction=-1, scheduled_compaction=-1)


class OlderData(NamedTuple):
    """A part of an export that is older than its moment."""

    subject: str
    as_of_ms: int


def replay_cluster(
    backup: Backup, target: Target, directory: Path, warn: Callable[[str], object]
) -> AbstractAsyncContextManager[list[Moment]]:
    """Returns a context with the moment of the default keyspace, followed by those of the named ones."""
    return _replay_completely(backup, target, warn, partial(_replay_cluster, backup, target, directory))


def replay_keyspace(
    backup: Backup, name: str, target: Target, directory: Path, warn: Callable[[str], object]
) -> AbstractAsyncContextManager[list[Moment]]:
    """Returns a context with the moment of one keyspace."""
    return _replay_completely(backup, target, warn, lambda _warn: backup.replay([name], target, directory))


@asynccontextmanager
async def _replay_completely(
    backup: Backup,
    target: Target,
    warn: Callable[[str], object],
    replay: Callable[[Callable[[str], object]], AbstractAsyncContextManager[list[Moment]]],
) -> AsyncIterator[list[Moment]]:
    """Runs `replay`, and after Damage runs it again on the complete part of the backup. `warn` gets every warning."""
    async with AsyncExitStack() as stack:
        warnings: list[str] = []
        try:
            moments = await stack.enter_async_context(replay(warnings.append))
        except Damage as error:
            await backup.trim(error)
            if not backup.names:
                raise
            if target == Target() and not await _has_any_changes(backup):
                hint = "copy the folder changes/ too, or select the base's revision with --to-revision"
                raise Damage(f"{error}, like all changes: {hint}") from None
            warnings.clear()
            moments = await stack.enter_async_context(replay(warnings.append))
        is_newest = target == Target()
        if is_newest:
            warnings += _outdated(moments)
        for text in (*backup.warnings(moment_ms(moments, target), is_newest=is_newest), *warnings):
            warn(text)
        yield moments


def _outdated(newest: Sequence[Moment]) -> Iterator[Omission]:
    """Yields a warning for each keyspace that has continued after a gap, but has had no base since."""
    for timeline in (moment.timeline for moment in newest):
        if timeline.ended_ms and not timeline.is_removed:
            label, at = layout.keyspace_label(timeline.name), format_time(timeline.ended_ms)
            yield Omission(f"{label} lacks its writes since a gap at {at}, since it has no later base")


async def _has_any_changes(backup: Backup) -> bool:
    """Returns whether the backup has any changes.

    Without any, a copy has left out that folder, and its base must not pass for the newest moment.
    """
    bases = {base.number: base for base in backup.index.bases}
    if any(one.head.end_position > bases[one.first_base].position for one in backup.index.timelines if one.first_base):
        return True
    async for _ in backup.objects.store.names(layout.CHANGES):
        return True
    return False


def _as_of_ms(moment: Moment) -> int:
    return max(moment.committed_ms, moment.current_ms)


def moment_ms(moments: Sequence[Moment], target: Target) -> int:
    """Returns the time that an export stands for. Nothing in the export is newer."""
    return target.time_ms or max(map(_as_of_ms, moments))


def older_data(moments: Sequence[Moment], is_cluster: bool, at_ms: int) -> list[OlderData]:
    """Returns the parts that are older than `at_ms`: data that only a base has, and keyspaces that were lagging."""
    older, first = [], moments[0]
    if first.is_from_etcd:
        older.append(OlderData("users and roles", first.base_started_ms))
    elif is_cluster:  # also if the base has no v2 key, since the first may have been written after it
        subject = "v2 keys and v2 users" if first.has_v2_rows else "v2 keys and v2 users, if any"
        older.append(OlderData(subject, first.base_started_ms))
    keyspaces = (OlderData(layout.keyspace_label(one.timeline.name), _as_of_ms(one)) for one in moments)
    older += (one for one in keyspaces if one.as_of_ms < at_ms - LAGGING_MS)
    return [one for one in older if one.as_of_ms < at_ms]


@asynccontextmanager
async def _replay_cluster(
    backup: Backup, target: Target, directory: Path, warn: Callable[[str], object]
) -> AsyncIterator[list[Moment]]:
    """Yields the moments of all keyspaces.

    A target revision refers to the default keyspace. Named keyspaces are exported as of the last time at which that
    revision was known to be current, or at their newest if it is the default keyspace's newest.
    """
    if not target.revision:
        async with backup.replay(["", *backup.names_at(target.time_ms, warn)], target, directory) as moments:
            yield moments
        return
    async with backup.replay([""], target, directory) as (default,):
        is_newest = default.revision == default.timeline.head.revision and not default.timeline.ended_ms
        time_ms = 0 if is_newest else max(default.current_ms, default.base_ms + 1)
        async with backup.replay(backup.names_at(time_ms, warn), Target(time_ms=time_ms), directory) as named:
            yield [default, *named]


def _lease_rows(moment: Moment) -> Iterator[Row]:
    """Yields the rows of the bucket "lease". It must be lazy, since the leases are known only after the history."""
    leases = moment.leases().items()
    yield from sorted(
        (lease_id.to_bytes(8, signed=True), StoredLease(ID=lease_id, TTL=ttl_s).SerializeToString())
        for lease_id, ttl_s in leases
    )


def _history_rows(moment: Moment, on_progress: Callable[[], object]) -> Iterator[Row]:
    for number, row in enumerate(moment.history.rows()):
        if not number % _PROGRESS_ROWS:
            on_progress()
        yield row


def _keyspace_rows(moment: Moment, on_progress: Callable[[], object]) -> KeyspaceRows:
    state, users = moment.state, moment.state.users
    auth_state = [(b"authEnabled", bytes([users.enabled])), (b"authRevision", users.revision.to_bytes(8))]
    if users.identities.enabled:
        auth_state.append((IDENTITIES_KEY, users.identities.SerializeToString()))
    return KeyspaceRows(
        history=_history_rows(moment, on_progress),
        leases=_lease_rows(moment),
        auth_state=auth_state if users.revision else (),
        users=sorted((user.name, user.SerializeToString()) for user in users.users),
        roles=sorted((role.name, role.SerializeToString()) for role in users.roles),
        alarms=(),
        finished_compaction=state.compact_revision,
        scheduled_compaction=state.compact_revision,
    )


def _cluster_buckets(
    default: Moment, named: Sequence[Moment], tombstones: Sequence[CatalogEntry], on_progress: Callable[[], object]
) -> Iterator[Bucket]:
    by_id = {moment.state.entry.id: moment for moment in named}
    if len(by_id) < len(named):
        raise BackupError("two keyspaces of different clusters have the same ID: export them with --keyspace")
    names = {moment.timeline.name for moment in named}
    entries = {entry.id: entry for entry in tombstones if entry.name not in names}
    entries |= {keyspace_id: moment.state.entry for keyspace_id, moment in by_id.items()}
    created = max([default.state.keyspaces_created, *(keyspace_id & 0xFFFFFFFF for keyspace_id in entries)])
    source = SourceRecord(expects_backup=True, member_settings=default.state.member_settings)
    catalog = CatalogRows(
        created.to_bytes(4) if created > 0 else b"",
        default.state.entry.SerializeToString(),
        {keyspace_id: entries[keyspace_id].SerializeToString() for keyspace_id in sorted(entries)},
        default.timeline.origin.SerializeToString(),
        default.state.cluster_settings.SerializeToString(),
        default.state.released.SerializeToString(),
        source.SerializeToString(deterministic=True),
    )
    return cluster_file(
        _keyspace_rows(default, on_progress),
        default.state.raft_term,
        catalog,
        lambda keyspace_id: _keyspace_rows(by_id[keyspace_id], on_progress) if keyspace_id in by_id else _NO_ROWS,
        default.v2_rows() if default.has_v2_rows else None,
    )


def write_snapshot(
    path: Path,
    moments: Sequence[Moment],
    is_cluster: bool,
    on_progress: Callable[[], object],
    tombstones: Sequence[CatalogEntry] = (),
) -> int:
    """Writes the moments to a snapshot file, which appears complete or not at all, and returns its size.

    A cluster's file gets the `tombstones` of the names that have no moment. Raises OSError, BackupError, and any
    error of `on_progress`.
    """
    first = moments[0]
    if is_cluster:
        buckets = _cluster_buckets(first, moments[1:], tombstones, on_progress)
    else:
        buckets = keyspace_file(_keyspace_rows(first, on_progress), first.state.entry if first.timeline.name else None)
    with durable_file(path, buffer_bytes=_BUFFER_BYTES) as file:
        write_database(file, buckets)
        append_checksum(file)
        size = file.tell()
        on_progress()
    return size
