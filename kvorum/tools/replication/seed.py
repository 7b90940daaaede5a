"""Creates a replica of a running source as a named keyspace, and runs `replica follow --keyspace`.

A *replica* is a copy of a keyspace that applies the source's events and rejects clients. To *seed* one is to import a
new snapshot of the source. The source's events are recorded in a temporary file meanwhile, so that a compaction during
a long import cannot remove them. Seeding is rejected if the source is not active, or if the quota is too small.

`follow_named` seeds when the target has no replica, when the operator passes --reseed, and when the replica's own
source has compacted revisions that the replica still needs. It deletes the other replicas of the name, but only after
the one that it follows has matched the source's HashKV.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from kvorum.pb.operator_pb2 import CatalogEntry, Settings
from kvorum.tools.replication.claim import already_running, is_replicator_alive
from kvorum.tools.replication.follow import Follower
from kvorum.tools.replication.importing import Importer
from kvorum.tools.replication.spool import WatchSpool, spooling
from kvorum.tools.source.batches import SourceCompacted
from kvorum.tools.source.catalog import CatalogClient
from kvorum.tools.source.etcd import open_source
from kvorum.tools.source.interfaces import (
    RETRY_DELAY_S,
    Connection,
    ReplicationError,
    WrongRole,
    run_with_background,
)
from kvorum.tools.source.operator_client import state_name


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
    """Imports a new snapshot as a replica. Yields its entry, and the spool that records the source's later events."""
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
    async with spooling(source, (await source.position()).header.revision + 1) as spool:
        host.log(f"Saving a snapshot of {source_state.used_bytes / 1e6:.1f} MB")
        async with connection.snapshot() as file:
            host.log("Importing the snapshot")
            lineage = source_state.entry.lineage if source.has_catalog else host.new_id()
            replica = await importer.load(file, settings, lineage, as_replica=True)
        yield replica.entry, spool


async def wait_until_verified(follower: Follower) -> None:
    """Waits until the follower has claimed its replica, and that replica has matched the source's HashKV."""
    while follower.claim is None or not follower.claim.progress.verified_ms:
        await asyncio.sleep(RETRY_DELAY_S / 4)


async def _delete_spares(target: CatalogClient, spares: list[CatalogEntry], successor: CatalogEntry) -> None:
    for entry in spares:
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
    target, name, host = importer.target, importer.name, importer.host

    async def delete_when_verified(old: list[CatalogEntry], successor: CatalogEntry, follower: Follower) -> None:
        await wait_until_verified(follower)
        await _delete_spares(target, old, successor)
        await asyncio.Future()  # A background task that returned would stop the follower.

    while True:
        source_state = await (await open_source(connection)).position()
        replicas = await target.copies(name, CatalogEntry.REPLICA)
        try:
            if replicas and not reseed:
                follower = Follower(connection, target.open(replicas[0]), host)
                clean_up = delete_when_verified(replicas[1:], replicas[0], follower)
                return await run_with_background(drive(follower), clean_up)
            if replicas and await is_replicator_alive(target.open(replicas[0]), replicas[0]):
                raise already_running(replicas[0])
            inherited = (
                replicas[0].settings if replicas else source_state.entry.settings if source_state.entry.name else None
            )
            async with seed_replica(connection, importer, settings(inherited)) as (seeded, follower):
                return await run_with_background(drive(follower), delete_when_verified(replicas, seeded, follower))
        except SourceCompacted as error:
            if (await target.find(name)).entry.progress.source_cluster_id != source_state.header.cluster_id:
                raise
            host.log(f"Seeding again: {error}")
            reseed = True
