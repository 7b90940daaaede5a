"""Follows one source until its replica is promoted: `replica follow`.

A *replica* is a copy of a keyspace that applies the source's events at the same revisions and rejects clients. The
follower checks that the replica is a copy of this source, *claims* it, which makes this process its only writer, and
copies events over one watch after another. When a *cutover*, the command that promotes the replica, takes the claim
away, the follower waits: it returns after the promotion, and resumes after an abort.

The follower deletes and promotes nothing. Once it has started, it retries temporary failures forever. It fails if
another follower is alive, if the target is not a replica, if another cluster responds at the source's address, or if
the replica has diverged from the source.
"""

from __future__ import annotations

import asyncio
from typing import Final, NoReturn

from kvorum.base.backoff import Backoff
from kvorum.pb.operator_pb2 import CatalogEntry
from kvorum.tools.replication.checks import CheckedPair, check_pair, require_replica
from kvorum.tools.replication.claim import FOLLOW, Claim, already_running, is_replicator_alive
from kvorum.tools.replication.session import follow_claimed
from kvorum.tools.replication.spool import WatchSpool
from kvorum.tools.source.etcd import Source, open_source
from kvorum.tools.source.interfaces import (
    IN_PROGRESS,
    RETRY_DELAY_S,
    Connection,
    Fenced,
    Host,
    ReplicationError,
    TransientError,
)
from kvorum.tools.source.operator_client import OperatorClient
from kvorum.tools.tasks import run_with_background

BACKOFF: Final = Backoff(RETRY_DELAY_S / 4, 2.0)


class Follower:
    """Keeps one replica current.

    Its states are:
    - *waiting*: `claim` is None, because another command owns the replica or the checks are still running;
    - *following*: it holds `claim`, sends heartbeats, and runs one `ReplicationSession` after another;
    - *finished*: `run` has returned or raised.

    Invariants:
    - It writes to the replica only through `claim`, and claims it only while no cutover is in progress.
    - It checks the source before every session, except before the first one after this process has seeded the replica
      from the source's current epoch.
    """

    def __init__(self, source: Connection, target: OperatorClient, host: Host, spool: WatchSpool | None = None) -> None:
        """If this process has just imported the replica from a snapshot, `spool` has the source's events since."""
        self._spool = spool
        self._connection = source
        self._target = target
        self._host = host
        self.claim: Claim | None = None
        """The right to write to the replica, or None while the follower does not have it."""
        self.interruptions = 0
        self.expects_takeover = False
        """Whether this process has started a cutover. If so, `run` returns silently when it loses the claim."""

    async def run(self) -> None:
        """Follows the source, and returns after the replica's promotion.

        An unreachable cluster is an error only at the start, when the cause may be a mistyped address.
        """
        require_replica((await self._target.describe()).entry)
        started = False
        while True:
            try:
                entry = await self._wait_until_unclaimed()
                if entry.state != CatalogEntry.REPLICA:
                    break
                source = await open_source(self._connection)
                pair = await self._check_unless_just_seeded(source)
                if pair.replica.entry.version == entry.version:
                    started = True
                    await self._claim_and_follow(source, pair)
            except Fenced:
                if self.expects_takeover:
                    return
                self._host.info("Another command has taken over the replica")
            except TransientError as error:
                if not started:
                    raise
                await self._back_off(error, BACKOFF.max_s)
            except ReplicationError:
                # A cutover may have retired the source before a write showed that it had taken over.
                entry = (await self._target.describe()).entry
                if entry.state != CatalogEntry.ACTIVE:
                    raise
                break
        if entry.state == CatalogEntry.RETIRED:
            require_replica(entry)
        self._host.info(f"The replica was promoted at epoch {entry.epoch}")

    async def _check_unless_just_seeded(self, source: Source) -> CheckedPair:
        """A new replica needs no check while its source keeps the snapshot's lineage and epoch. The check would even
        reject it after a compaction, whose events the spool has recorded."""
        if self._spool is not None:
            pair = CheckedPair(await source.describe(), await self._target.describe(), None)
            origin = pair.source.entry
            replica = pair.replica.entry
            if not source.has_catalog or (origin.lineage, origin.epoch) == (replica.lineage, replica.epoch):
                return pair
            self._spool = None
        return await check_pair(source, self._target, self._host)

    async def _wait_until_unclaimed(self) -> CatalogEntry:
        """Returns the entry once no live command owns the replica, or once it is no longer a replica."""
        logged = False
        while (entry := (await self._target.describe()).entry).state == CatalogEntry.REPLICA:
            if entry.attempt.phase not in IN_PROGRESS:
                if not await is_replicator_alive(self._target, entry):
                    break
                if entry.replicator.startswith(FOLLOW):
                    raise already_running(entry)
            if not logged:
                self._host.info(
                    "Waiting for a cutover. If it was interrupted, run `replica cutover` or `replica abort`"
                )
                logged = True
            await asyncio.sleep(RETRY_DELAY_S)
        return entry

    async def _claim_and_follow(self, source: Source, pair: CheckedPair) -> None:
        claim = self.claim = await Claim.acquire(source, self._target, pair, FOLLOW, self._host)
        try:
            await run_with_background(self._run_sessions(source, pair, claim), claim.send_heartbeats())
        except (ReplicationError, asyncio.CancelledError) as error:
            await claim.release(error)
            raise
        finally:
            self.claim = None

    async def _run_sessions(self, source: Source, pair: CheckedPair | None, claim: Claim) -> NoReturn:
        """Runs sessions forever, with a backoff after each temporary failure. `pair` is None when a check is due."""
        delay_s = BACKOFF.first_s
        while True:
            revision = claim.revision
            try:
                if pair is None:
                    source = await open_source(self._connection)
                    if (await source.position()).header.cluster_id != claim.progress.source_cluster_id:
                        raise ReplicationError("another cluster now responds at --source")
                    await claim.refresh()
                    pair = await check_pair(source, self._target, self._host)
                self._host.info(f"Following cluster {pair.source.header.cluster_id:x} from revision {claim.revision}")
                spool = self._spool
                self._spool = None
                await follow_claimed(source, claim, pair, self._host, spool)
            except TransientError as error:
                pair = None
                delay_s = BACKOFF.first_s if claim.revision > revision else BACKOFF.after(delay_s)
                await self._back_off(error, delay_s)

    async def _back_off(self, error: TransientError, delay_s: float) -> None:
        self.interruptions += 1
        self._host.retrying(error)
        await asyncio.sleep(delay_s)
