"""Checks that a replica is a copy of a source and can follow it. The checks only read.

A *replica* is a copy of a keyspace that applies the source's events at the same revisions. It was *seeded* from a
snapshot of the source. All copies of one keyspace share a random *lineage*, and each promotion raises their *epoch*.
`check_pair` rejects a pair with:
- WrongRole, if the target is not a replica, or if the source does not serve clients, has another lineage or has an
  older epoch;
- Diverged, if the replica is ahead of the source, if their hashes or latest events differ, if the source has compacted
  revisions that the replica needs, or if an earlier run has recorded a divergence;
- ReplicationError, if both are the same copy, or if the replica has an alarm or too small a quota.
"""

from __future__ import annotations

import asyncio
import zlib
from contextlib import aclosing
from math import inf
from typing import Final, NamedTuple

from kvorum import errors
from kvorum.base.protocol.cluster_settings import DEFAULT_QUOTA_BYTES
from kvorum.client.retry_loop import TOOL_STEP, with_retries
from kvorum.pb.operator_pb2 import CatalogEntry, Description, Progress
from kvorum.pb.rpc_pb2 import AlarmType
from kvorum.tools.source.batches import HISTORY_TIMEOUT_S, SourceCompacted
from kvorum.tools.source.etcd import Source
from kvorum.tools.source.interfaces import RETRY_DELAY_S, Diverged, Host, ReplicationError, WrongRole
from kvorum.tools.source.operator_client import OperatorClient, state_name
from kvorum.tools.tasks import gather_or_cancel

COMPARED_REVISIONS: Final = 16
COMPACTED_HISTORY_TIMEOUT_S: Final = 3.0
RECHECK_S: Final = 1.0

_NOT_A_COPY_HINT: Final = "the replica was not seeded from this source, or the source was restored from a backup"


class CheckedPair(NamedTuple):
    """The descriptions of a source and its replica at the time of their check."""

    source: Description
    replica: Description
    verified: Progress | None
    """The record of the matching hash, or None if no hashes were compared."""


def require_replica(entry: CatalogEntry) -> None:
    if entry.state != CatalogEntry.REPLICA and entry.name:
        raise WrongRole(f'the target keyspace "{entry.name}" is {state_name(entry)}, not a replica')
    if entry.state != CatalogEntry.REPLICA:
        raise WrongRole(
            f"the cluster at --endpoints is {state_name(entry)}, not a replica: "
            "seed one with `kvorumctl cluster init --from=SNAPSHOT --replica`"
        )
    if entry.progress.error:
        raise Diverged(entry.progress.error)


def require_source(entry: CatalogEntry) -> None:
    if entry.state not in (CatalogEntry.ACTIVE, CatalogEntry.FROZEN):
        raise WrongRole(f'the source is in the state "{state_name(entry)}": --source must be the active cluster')


def require_capacity(source: Description, replica: Description) -> None:
    needed = max(source.used_bytes, replica.used_bytes)
    if 0 < _future_quota(source, replica) < needed:
        flag = "" if replica.entry.name else " or --quota-backend-bytes"
        raise ReplicationError(
            f"the replica's quota of {replica.quota_bytes} bytes is too small for {needed} bytes of data: "
            f"raise it with `{'keyspace' if replica.entry.name else 'cluster'} update`{flag}"
        )
    if replica.alarms:
        raise ReplicationError(f"the replica has a {AlarmType.Name(replica.alarms[0].alarm)} alarm")


def require_same_access(source: Description, replica: Description) -> None:
    """Raises if the promotion would enable authentication, which would lock the source's clients out."""
    if replica.members_enabling_auth and not source.users.enabled:
        raise ReplicationError(
            f"the source has no authentication, but --enable-auth of {', '.join(replica.members_enabling_auth)} would "
            "enable it at the promotion, and lock the clients out: on each, run "
            "`kvorum install member --enable-auth=false --skip-lock`, or remove that flag and restart the member"
        )


def _future_quota(source: Description, replica: Description) -> int:
    """Returns the replica's quota, or that of the source's cluster if replication is about to raise it to that.

    A quota that is neither the cluster's nor the default comes from a member's flag, and stays.
    """
    stored = replica.cluster_settings
    given = source.cluster_settings
    unflagged_bytes = stored.quota_bytes if stored.HasField("quota_bytes") else DEFAULT_QUOTA_BYTES
    is_raised = given.HasField("quota_bytes") and (given.quota_bytes or inf) > (replica.quota_bytes or inf)
    if is_raised and not replica.entry.name and replica.quota_bytes == unflagged_bytes:
        return given.quota_bytes
    return replica.quota_bytes


async def check_pair(source: Source, target: OperatorClient, host: Host, *, thorough: bool = False) -> CheckedPair:
    """Raises unless the replica can follow the source, and returns the descriptions of both.

    Hashes are comparable only at equal compact revisions. They are then compared at the first contact with this source,
    if the replica has no history, or if `thorough` is set. Otherwise the replica's latest revisions are compared with
    the source's.
    """
    replica = await target.describe()
    while True:
        require_replica(replica.entry)
        source_state = await source.describe()
        _check_descriptions(source_state, replica, source.has_catalog)
        if source_state.compact_revision <= replica.header.revision:
            break
        # A running replicator may already have received the compacted revisions.
        await asyncio.sleep(RECHECK_S if replica.entry.replicator else 0)
        before = replica
        replica = await target.describe()
        if replica.header.revision == before.header.revision:
            raise SourceCompacted(source_state.compact_revision)
    progress = replica.entry.progress
    was_verified = progress.verified_ms and progress.source_cluster_id == source_state.header.cluster_id
    has_history = replica.header.revision > max(1, replica.compact_revision)
    comparable = max(1, source_state.compact_revision) == max(1, replica.compact_revision)
    verified = None
    if comparable and (thorough or not was_verified or not has_history):
        verified = await compare_hashes(source, target, replica.header.revision, replica.compact_revision, host)
    if verified is None and (has_history or (not was_verified and replica.header.revision > 1)):
        try:
            await with_retries(
                lambda: _compare_history(source, target, replica.header.revision, source_state.compact_revision),
                TOOL_STEP,
            )
        except SourceCompacted:
            await asyncio.sleep(RETRY_DELAY_S)
            return await check_pair(source, target, host, thorough=thorough)
    return CheckedPair(source_state, replica, verified)


def _check_descriptions(source: Description, replica: Description, is_kvorum: bool) -> None:
    source_entry = source.entry
    replica_entry = replica.entry
    if is_kvorum:
        is_same_copy = source_entry.id == replica_entry.id
    else:
        is_same_copy = source.header.cluster_id == replica.header.cluster_id
    if is_same_copy:
        raise ReplicationError("--source and --endpoints name the same cluster")
    require_source(source_entry)
    if is_kvorum and replica_entry.lineage not in (0, source_entry.lineage):
        raise WrongRole(f"the source has another lineage: {_NOT_A_COPY_HINT}")
    if is_kvorum and source_entry.epoch < replica_entry.epoch:
        raise WrongRole(f"the source is at epoch {source_entry.epoch}, and was replaced at epoch {replica_entry.epoch}")
    for name, source_value, replica_value in (
        ("revision", source.header.revision, replica.header.revision),
        ("compact revision", source.compact_revision, replica.compact_revision),
        ("auth revision", source.users.revision, replica.users.revision),
    ):
        if max(1, source_value) < replica_value:
            raise Diverged(
                f"the source's {name} {source_value} is below the replica's {replica_value}: {_NOT_A_COPY_HINT}"
            )
    require_capacity(source, replica)


async def compare_hashes(
    source: Source, target: OperatorClient, revision: int, compact_revision: int, host: Host
) -> Progress | None:
    """Compares HashKV at a revision, and returns the record of the match. Raises Diverged if the hashes differ.

    The result is None if the two sides are not comparable right now, as when one of them has just compacted.
    """
    # At the compact revision, servers return an error or the hash from before the compaction. 0 is the latest revision.
    requested = revision if revision > compact_revision else 0
    # The hash of a store without live keys includes rows that a compaction has yet to delete, so a mismatch must recur.
    for delay_s in (0, RECHECK_S):
        await asyncio.sleep(delay_s)
        try:
            source_hash, replica_hash = await with_retries(
                lambda: gather_or_cancel(source.hash(requested), target.hash(requested)), TOOL_STEP
            )
        except ReplicationError as error:
            if error.status not in (errors.COMPACTED, errors.FUTURE_REV):
                raise
            return None
        if max(1, source_hash.compact_revision) != max(1, replica_hash.compact_revision):
            return None
        if not requested and not source_hash.header.revision == replica_hash.header.revision == revision:
            return None
        if source_hash.hash == replica_hash.hash:
            return Progress(
                verified_ms=host.now_ms(),
                verified_revision=revision,
                verified_compact_revision=replica_hash.compact_revision,
                verified_hash=replica_hash.hash,
            )
    raise Diverged(
        f"HashKV at revision {revision} is {source_hash.hash} at the source, "
        f"but {replica_hash.hash} here: {_NOT_A_COPY_HINT}"
    )


async def _compare_history(source: Source, target: OperatorClient, last: int, compacted: int) -> None:
    """Raises Diverged if the replica's latest revisions, up to `last`, differ from the source's.

    Unlike a hash, this is quick and needs no equal compact revisions. `compacted` is the source's compact revision.
    """
    first = min(last, max(2, compacted + 1, last - COMPARED_REVISIONS + 1))
    partial = first == compacted
    replica_puts = None
    try:
        async with asyncio.timeout(COMPACTED_HISTORY_TIMEOUT_S if partial else HISTORY_TIMEOUT_S):
            replica_puts = await _last_puts(target, first, last)
            if partial and not replica_puts:
                return  # The compaction may have removed the whole revision.
            source_puts = await _last_puts(source, first, last)
    except TimeoutError:
        if partial and replica_puts is None:
            return  # The revision has no events left, or a restore has skipped to it.
        raise ReplicationError(
            f"the source did not send revision {last}: it is overloaded, or {_NOT_A_COPY_HINT}"
        ) from None
    if replica_puts != source_puts:
        raise Diverged(f"revisions {first} to {last} differ at the source: {_NOT_A_COPY_HINT}")


async def _last_puts(cluster: Source, first: int, last: int) -> dict[tuple[int, bytes], int]:
    """Returns a checksum, by revision and key, of each put from revision `first` to `last`.

    Deletes, and puts that the same revision deletes again, are left out, because a compaction at that revision removes
    them.
    """
    puts = {}
    async with aclosing(cluster.watch(first)) as responses:
        async for events in responses:
            for event in events.up_to(last).events:
                if event.kv.version:
                    puts[event.kv.mod_revision, event.kv.key] = zlib.crc32(event.kv.SerializeToString())
                else:
                    puts.pop((event.kv.mod_revision, event.kv.key), None)
            if events.last >= last:
                break
    return puts
