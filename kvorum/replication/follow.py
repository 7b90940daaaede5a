"""Follows a source until the replica is promoted: reconnects, and yields to a cutover."""

from __future__ import annotations

import asyncio
from typing import Final, NoReturn

from kvorum.pb.operator_pb2 import CatalogEntry
from kvorum.replication.checks import Pair, check_pair, require_replica
from kvorum.replication.claim import FOLLOW, Claim, already_running, is_running
from kvorum.replication.etcd import Source, open_source
from kvorum.replication.interfaces import (
    IN_PROGRESS,
    RETRY_S,
    Connection,
    Fenced,
    Host,
    Interrupted,
    ReplicationError,
    alongside,
)
from kvorum.replication.keyspace import Keyspace
from kvorum.replication.pipeline import Pipeline
from kvorum.replication.session import Session
from kvorum.replication.spool import Spool

BACKOFF_MAX_S: Final = 2.0


class Follower:
    """One run of `replica follow`."""

    def __init__(self, source: Connection, target: Keyspace, host: Host, spool: Spool | None = None) -> None:
        """`spool` has the events since the snapshot, if this process has just seeded the replica."""
        self._spool = spool
        self._connection = source
        self._target = target
        self._host = host
        self.claim: Claim | None = None
        """None while it does not write to the replica."""
        self.interruptions = 0
        self.expects_takeover = False
        """Set when this process starts a cutover. The run then ends silently with its claim."""

    async def run(self) -> None:
        """Returns after the promotion. An unreachable cluster is an error only at the start, where it may be a typo."""
        require_replica((await self._target.describe()).entry)
        started = False
        while True:
            try:
                entry = await self._wait_until_free()
                if entry.state != CatalogEntry.REPLICA:
                    break
                source = await open_source(self._connection)
                if self._spool is None:
                    pair = await check_pair(source, self._target, self._host)
                else:
                    pair = Pair(await source.describe(), await self._target.describe(), None)
                if pair.replica.entry.version == entry.version:
                    started = True
                    await self._hold(source, pair)
            except Fenced:
                if self.expects_takeover:
                    return
                self._host.log("Another command has taken over the replica")
            except Interrupted as error:
                if not started:
                    raise
                await self._back_off(error, BACKOFF_MAX_S)
            except ReplicationError:
                # A cutover may have retired the source before a write showed that it had taken over.
                entry = (await self._target.describe()).entry
                if entry.state != CatalogEntry.ACTIVE:
                    raise
                break
        if entry.state == CatalogEntry.RETIRED:
            require_replica(entry)
        self._host.log(f"The replica was promoted at epoch {entry.epoch}")

    async def _wait_until_free(self) -> CatalogEntry:
        logged = False
        while (entry := (await self._target.describe()).entry).state == CatalogEntry.REPLICA:
            if entry.attempt.phase not in IN_PROGRESS:
                if not await is_running(self._target, entry):
                    break
                if entry.replicator.startswith(FOLLOW):
                    raise already_running(entry)
            if not logged:
                self._host.log("Waiting for a cutover. If it was interrupted, run `replica cutover` or `replica abort`")
                logged = True
            await asyncio.sleep(RETRY_S)
        return entry

    async def _hold(self, source: Source, pair: Pair) -> None:
        claim = self.claim = await Claim.take(source, self._target, pair, FOLLOW, self._host)
        try:
            await alongside(self._sessions(source, pair, claim), claim.heartbeats())
        except (ReplicationError, asyncio.CancelledError) as error:
            await claim.release(error)
            raise
        finally:
            self.claim = None

    async def _sessions(self, source: Source, pair: Pair | None, claim: Claim) -> NoReturn:
        pause_s = RETRY_S / 4
        while True:
            revision = claim.revision
            try:
                if pair is None:
                    source = await open_source(self._connection)
                    if (await source.position()).header.cluster_id != claim.progress.source_cluster_id:
                        raise ReplicationError("another cluster now responds at --source")
                    await claim.refresh()
                    pair = await check_pair(source, self._target, self._host)
                self._host.log(f"Following cluster {pair.source.header.cluster_id:x} from revision {claim.revision}")
                pipeline = Pipeline(self._spool or source, claim.revision)
                self._spool = None
                session = Session(source, claim, pipeline, pair, self._host)
                await session.run(alongside(session.maintain(), pipeline.read()))
            except Interrupted as error:
                pair = None
                pause_s = RETRY_S / 4 if claim.revision > revision else min(2 * pause_s, BACKOFF_MAX_S)
                await self._back_off(error, pause_s)

    async def _back_off(self, error: Interrupted, pause_s: float) -> None:
        self.interruptions += 1
        self._host.log(f"Retrying: {error}")
        await asyncio.sleep(pause_s)
