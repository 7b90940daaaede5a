"""Read-only checks that a replica is a copy of a source, and can follow it."""

from __future__ import annotations

import asyncio
import zlib
from contextlib import aclosing
from typing import Final, NamedTuple

from kvorum import errors
from kvorum.pb.operator_pb2 import CatalogEntry, Description, Progress, Users
from kvorum.pb.rpc_pb2 import AlarmType
from kvorum.replication.batches import Overtaken
from kvorum.replication.etcd import Source
from kvorum.replication.interfaces import RETRY_S, Diverged, Host, ReplicationError, Unsuitable, retried, together
from kvorum.replication.keyspace import Keyspace, state_name

COMPARED_REVISIONS: Final = 16
HISTORY_TIMEOUT_S: Final = 60.0
COMPACTED_HISTORY_TIMEOUT_S: Final = 3.0
RECHECK_S: Final = 1.0

_FOREIGN: Final = "the replica was not seeded from this source, or the source was restored from a backup"


class Pair(NamedTuple):
    """A source and a replica that passed the checks."""

    source: Description
    replica: Description
    verified: Progress | None
    """The matching hash, if hashes were compared."""


def auth_version(users: Users) -> tuple[int, bool]:
    """Rises with every change of users or roles. A store that has had none reports revision 0 or 1."""
    return max(1, users.revision), users.enabled


def require_replica(entry: CatalogEntry) -> None:
    """Raises unless the target can be written to."""
    if entry.state != CatalogEntry.REPLICA and entry.name:
        raise Unsuitable(f'the target keyspace "{entry.name}" is {state_name(entry)}, not a replica')
    if entry.state != CatalogEntry.REPLICA:
        raise Unsuitable(
            f"the cluster at --endpoints is {state_name(entry)}, not a replica: "
            "seed one with `kvorumutl snapshot restore --replica`"
        )
    if entry.progress.error:
        raise Diverged(entry.progress.error)


def require_source(entry: CatalogEntry) -> None:
    """Raises unless the source has the latest writes."""
    if entry.state not in (CatalogEntry.ACTIVE, CatalogEntry.FROZEN):
        raise Unsuitable(f'the source is in the state "{state_name(entry)}": --source must be the active cluster')


def require_capacity(source: Description, replica: Description) -> None:
    """Raises unless the replica can hold the data and accept writes."""
    needed = max(source.used_bytes, replica.used_bytes)
    if 0 < replica.quota_bytes < needed:
        raise ReplicationError(
            f"the replica's quota of {replica.quota_bytes} bytes is too small for {needed} bytes of data: "
            f"raise {'it with `keyspace update`' if replica.entry.name else 'its --quota-backend-bytes'}"
        )
    if replica.alarms:
        raise ReplicationError(f"the replica has a {AlarmType.Name(replica.alarms[0].alarm)} alarm")


async def check_pair(source: Source, target: Keyspace, host: Host, *, thorough: bool = False) -> Pair:
    """Raises unless the replica can follow the source. Hashes are compared at first contact, or if `thorough`."""
    replica = await target.describe()
    while True:
        require_replica(replica.entry)
        origin = await source.describe()
        _check_descriptions(origin, replica, isinstance(source, Keyspace))
        if origin.compact_revision <= replica.header.revision:
            break
        # A running replicator may already have received the compacted revisions.
        await asyncio.sleep(RECHECK_S if replica.entry.replicator else 0)
        before, replica = replica, await target.describe()
        if replica.header.revision == before.header.revision:
            raise Overtaken(origin.compact_revision)
    progress = replica.entry.progress
    known = progress.verified_ms and progress.source_cluster_id == origin.header.cluster_id
    has_history = replica.header.revision > max(1, replica.compact_revision)
    comparable = max(1, origin.compact_revision) == max(1, replica.compact_revision)
    verified = None
    if comparable and (thorough or not known or not has_history):
        verified = await compare_hashes(source, target, replica.header.revision, replica.compact_revision, host)
    if verified is None and (has_history or (not known and replica.header.revision > 1)):
        try:
            await retried(lambda: _compare_history(source, target, replica.header.revision, origin.compact_revision))
        except Overtaken:
            await asyncio.sleep(RETRY_S)
            return await check_pair(source, target, host, thorough=thorough)
    return Pair(origin, replica, verified)


def _check_descriptions(source: Description, replica: Description, is_kvorum: bool) -> None:
    theirs, ours = source.entry, replica.entry

    if theirs.id == ours.id if is_kvorum else source.header.cluster_id == replica.header.cluster_id:
        raise ReplicationError("--source and --endpoints name the same cluster")
    require_source(theirs)
    if is_kvorum and ours.lineage not in (0, theirs.lineage):
        raise Unsuitable(f"the source has another lineage: {_FOREIGN}")
    if is_kvorum and theirs.epoch < ours.epoch:
        raise Unsuitable(f"the source is at epoch {theirs.epoch}, and was replaced at epoch {ours.epoch}")
    for name, there, here in (
        ("revision", source.header.revision, replica.header.revision),
        ("compact revision", source.compact_revision, replica.compact_revision),
        ("auth revision", source.users.revision, replica.users.revision),
    ):
        if max(1, there) < here:
            raise Diverged(f"the source's {name} {there} is below the replica's {here}: {_FOREIGN}")
    require_capacity(source, replica)


async def compare_hashes(
    source: Source, target: Keyspace, revision: int, compact_revision: int, host: Host
) -> Progress | None:
    """The hash that both sides have at a revision; None if they are not comparable right now. Raises Diverged."""
    # At the compact revision, servers return an error or the hash from before the compaction. 0 is the latest revision.
    requested = revision if revision > compact_revision else 0
    # The hash of a store without live keys includes rows that a compaction has yet to delete, so a mismatch must recur.
    for pause_s in (0, RECHECK_S):
        await asyncio.sleep(pause_s)
        try:
            theirs, ours = await retried(lambda: together(source.hash(requested), target.hash(requested)))
        except ReplicationError as error:
            if error.status not in (errors.COMPACTED, errors.FUTURE_REV):
                raise
            return None
        if max(1, theirs.compact_revision) != max(1, ours.compact_revision):
            return None
        if not requested and not theirs.header.revision == ours.header.revision == revision:
            return None
        if theirs.hash == ours.hash:
            return Progress(
                verified_ms=host.now_ms(),
                verified_revision=revision,
                verified_compact_revision=ours.compact_revision,
                verified_hash=ours.hash,
            )
    raise Diverged(f"HashKV at revision {revision} is {theirs.hash} at the source, but {ours.hash} here: {_FOREIGN}")


async def _compare_history(source: Source, target: Keyspace, last: int, compacted: int) -> None:
    """Compares the replica's latest revisions. This is quick, and needs no equal compact revisions."""
    first = min(last, max(2, compacted + 1, last - COMPARED_REVISIONS + 1))
    partial = first == compacted
    ours = None
    try:
        async with asyncio.timeout(COMPACTED_HISTORY_TIMEOUT_S if partial else HISTORY_TIMEOUT_S):
            ours = await _last_puts(target, first, last)
            if partial and not ours:
                return  # the compaction may have removed the whole revision
            theirs = await _last_puts(source, first, last)
    except TimeoutError:
        if partial and ours is None:
            return  # the revision has no events left, or was bumped
        raise ReplicationError(f"the source did not send revision {last}: it is overloaded, or {_FOREIGN}") from None
    if ours != theirs:
        raise Diverged(f"revisions {first} to {last} differ at the source: {_FOREIGN}")


async def _last_puts(side: Source, first: int, last: int) -> dict[tuple[int, bytes], int]:
    """Checksums of the keys that each revision left in place, which survive a compaction at that revision."""
    puts = {}
    async with aclosing(side.watch(first)) as responses:
        async for events in responses:
            for event in events.up_to(last).events:
                if event.kv.version:
                    puts[event.kv.mod_revision, event.kv.key] = zlib.crc32(event.kv.SerializeToString())
                else:
                    puts.pop((event.kv.mod_revision, event.kv.key), None)
            if events.last >= last:
                break
    return puts
