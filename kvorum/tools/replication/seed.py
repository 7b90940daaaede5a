"""Creates a replica of a running source as a named keyspace, and runs `replica follow --keyspace`.

A *replica* is a copy of a keyspace that applies the source's events and rejects clients. To *seed* one is to import a
new snapshot of the source. The source's events are recorded in a temporary file meanwhile, so that a compaction during
a long import cannot remove them. Seeding is rejected if the source is not active, or if the quota is too small.

`follow_named` seeds when the target has no replica, when the operator passes --reseed, and when the replica's own
source has compacted revisions that the replica still needs. Once the replica that it follows has matched the source's
HashKV, it deletes the other replicas of the name if --reseed covers them, or if the source provably has all their
writes (`lost_writes.py`). It keeps the rest, and logs a warning for each.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from kvorum.pb.operator_pb2 import CatalogEntry, ChangeRequest, Description, Settings
from kvorum.tools.replication.claim import Claim, already_running, is_replicator_alive
from kvorum.tools.replication.follow import Follower
from kvorum.tools.replication.importing import Importer
from kvorum.tools.replication.lost_writes import kept_notice, may_hold_lost_writes, records_restores
from kvorum.tools.replication.spool import WatchSpool, spooling
from kvorum.tools.source.batches import SourceCompacted
from kvorum.tools.source.catalog import CatalogClient
from kvorum.tools.source.etcd import open_source
from kvorum.tools.source.interfaces import RETRY_DELAY_S, Connection, ReplicationError, WrongRole
from kvorum.tools.source.operator_client import state_name
from kvorum.tools.tasks import run_with_background


@asynccontextmanager
async def seed_replica(
    connection: Connection, importer: Importer, settings: Settings
) -> AsyncIterator[tuple[CatalogEntry, Follower]]:
    """Seeds a replica. Yields its entry, and a follower that the caller must run to apply the events since the
    snapshot."""
    async with import_snapshot(connection, importer, settings) as (replica, spool):
        yield replica, Follower(connection, importer.target.open(replica), importer.host, spool)


@asynccontextmanager
async def import_snapshot(
    connection: Connection, importer: Importer, settings: Settings
) -> AsyncIterator[tuple[CatalogEntry, WatchSpool]]:
    """Imports a new snapshot as a replica. Yields its entry, and the spool that records the source's later events.

    The replica gets the lineage and epoch that the source had before the snapshot. If the source has others by now, it
    may have lost writes that the replica holds, and the caller must check the pair before it claims the replica.
    """
    host = importer.host
    source = await open_source(connection)
    source_state = await source.describe()
    if source_state.entry.state != CatalogEntry.ACTIVE:
        raise WrongRole(f'the source is in the state "{state_name(source_state.entry)}"')
    if 0 < settings.quota_bytes <= source_state.used_bytes:
        raise ReplicationError(
            f"the quota of {settings.quota_bytes} bytes is too small for {source_state.used_bytes} bytes"
        )
    await importer.prepare(source_state.used_bytes, as_replica=True)
    origin = await source.link(source_state.entry, host)  # Without a lineage, a restore would leave no trace.
    async with spooling(source, (await source.position()).header.revision + 1) as spool:
        host.info(f"Saving a snapshot of {source_state.used_bytes / 1e6:.1f} MB")
        async with connection.snapshot() as file:
            host.info("Importing the snapshot")
            lineage = origin.lineage if source.has_catalog else host.new_id()
            replica = await importer.load(file, settings, lineage, as_replica=True)
        epoch = origin.epoch
        if replica.entry.epoch < epoch:  # A concurrent command that has claimed the replica has set the epoch too.
            replica = await importer.target.open(replica.entry).change(
                replica.entry, ChangeRequest.CLAIM, lambda current: current.epoch >= epoch, epoch=epoch
            )
        yield replica.entry, spool


async def wait_until_verified(follower: Follower) -> Claim:
    """Returns the follower's claim, once it has one and its replica has matched the source's HashKV."""
    while follower.claim is None or not follower.claim.progress.verified_ms:
        await asyncio.sleep(RETRY_DELAY_S / 4)
    return follower.claim


async def _delete_spare(target: CatalogClient, entry: CatalogEntry, successor: CatalogEntry) -> None:
    assert entry.state == CatalogEntry.REPLICA and entry.id != successor.id, "only a spare replica is deleted"
    await target.delete(entry)


async def follow_named(
    connection: Connection,
    importer: Importer,
    settings: Callable[[Settings | None], Settings],
    drive: Callable[[Follower], Coroutine[Any, Any, None]],
    *,
    reseed: bool,
) -> None:
    """Follows the source until the replica is promoted, and seeds the replica when that is necessary.

    `drive` runs each follower. `settings` takes the settings that a new replica would inherit, and applies the
    operator's flags to them.

    A replica is seeded if there is none, or if its own source has compacted past it. Any other divergence needs
    `reseed`, because the replica may hold the only copy of writes that the source has lost.
    """
    target = importer.target
    name = importer.name
    host = importer.host
    reseed_ids = {entry.id for entry in await target.copies(name, CatalogEntry.REPLICA)} if reseed else set()

    async def delete_when_verified(old: list[CatalogEntry], origin: CatalogEntry, follower: Follower) -> None:
        successor = (await wait_until_verified(follower)).entry
        is_current = successor.epoch == origin.epoch  # Otherwise the source was promoted after `origin` was read.
        for entry in old:
            if entry.id in reseed_ids or (is_current and not may_hold_lost_writes(entry, origin)):
                await _delete_spare(target, entry, successor)
            else:
                host.warn(f"Warning: {kept_notice(entry)}")
        await asyncio.Future()  # A background task that returned would stop the follower.

    while True:
        origin = (await (await open_source(connection)).position()).entry
        replicas = await target.copies(name, CatalogEntry.REPLICA)
        try:
            if replicas and not reseed:
                follower = Follower(connection, target.open(replicas[0]), host)
                return await run_with_background(drive(follower), delete_when_verified(replicas[1:], origin, follower))
            if replicas and await is_replicator_alive(target.open(replicas[0]), replicas[0]):
                raise already_running(replicas[0])
            inherited = replicas[0].settings if replicas else origin.settings if origin.name else None
            async with seed_replica(connection, importer, settings(inherited)) as (_, follower):
                return await run_with_background(drive(follower), delete_when_verified(replicas, origin, follower))
        except SourceCompacted as error:
            source_state = await (await open_source(connection)).position()
            if not (replicas := await target.copies(name, CatalogEntry.REPLICA)):
                raise
            if not _may_seed_again(replicas, source_state):
                host.warn(f"Warning: {kept_notice(replicas[0])}")
                raise
            host.warn(f"Seeding again: {error}")
            reseed = True


def _may_seed_again(replicas: list[CatalogEntry], source: Description) -> bool:
    """Returns whether to seed without the operator, after the source has compacted past the first of `replicas`."""
    replica = replicas[0]
    if replica.progress.source_cluster_id != source.header.cluster_id:
        return False
    if records_restores(source.entry):
        return not may_hold_lost_writes(replica, source.entry)
    # Nothing shows whether this source was restored, so the old replica will be kept. Such replicas must not pile up.
    return replica.epoch == source.entry.epoch and len(replicas) == 1
