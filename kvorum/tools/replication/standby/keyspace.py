"""Keeps the replica of one named keyspace current, as part of `replica follow --all-keyspaces`.

A *replica* is a copy in the target cluster that applies the events of the source's copy, the *origin*, and rejects
clients. Whenever either cluster's catalog changes for this name, the follower gets a *plan* from `plan_keyspace` and
executes it. It *seeds* a replica if none is usable, from a snapshot or from the origin's complete history. It then
*claims* the replica, which makes this process its only writer, follows the origin, and copies its settings.

Seeding deletes abandoned imports of the name, and its own import if that fails. Otherwise it deletes only replicas and
unfinished imports that the plan lists, and none that another live process has claimed:
- one whose origin the source has deleted, at once;
- a *superseded* one (outdated by a compaction or by a newer origin, a duplicate, or covered by --reseed), after its
  successor has caught up and matched the origin's HashKV.

If a replica's origin is missing, the follower first reads the source again, to confirm that the cluster was not
restored; only --reseed skips that. Any other replica that cannot follow is kept and reported. Nothing is
promoted here.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple

from kvorum.base.backoff import Backoff
from kvorum.base.protocol.tombstones import bare_tombstone
from kvorum.pb.operator_pb2 import CatalogEntry, ChangeRequest, Description, Progress, Settings
from kvorum.tools.replication.checks import CheckedPair, check_pair
from kvorum.tools.replication.claim import Claim
from kvorum.tools.replication.importing import Importer
from kvorum.tools.replication.pipeline import BACKLOG_BYTES, SharedBacklog
from kvorum.tools.replication.seed import import_snapshot
from kvorum.tools.replication.session import follow_claimed
from kvorum.tools.replication.settings import is_full, remove_quota, with_identities_of, without_quota
from kvorum.tools.replication.spool import WatchSpool
from kvorum.tools.replication.standby.plan import Plan, SourceCluster, is_deletable, plan_keyspace
from kvorum.tools.replication.standby.reports import Reporter
from kvorum.tools.replication.tombstone import leave_tombstone
from kvorum.tools.source.interfaces import RETRY_DELAY_S, Diverged, Fenced, Host, ReplicationError, TransientError
from kvorum.tools.source.operator_client import auth_version
from kvorum.tools.source.view import CatalogView, describe_default, fingerprint

SMALL_BYTES: Final = 4 << 20
"""A keyspace up to this size does not wait for the seeding of large ones. If it has never been compacted, it is seeded
from its history instead of a snapshot."""
SMALL_SEEDS: Final = 8
LARGE_SEEDS: Final = 2
CHECKS: Final = 16
CHECK_SLOT_S: Final = 1.0
"""At most CHECKS checks and hashes start at a time. A slow one gives up its slot after this long, and continues."""
RETRY_S: Final = 1.0
BACKOFF_MAX_S: Final = 10.0
_BACKOFF: Final = Backoff(2 * RETRY_DELAY_S, 2 * RETRY_DELAY_S + BACKOFF_MAX_S)
"""A failed follower waits for these delays less the first one."""
_SETTINGS_BACKOFF: Final = Backoff(RETRY_DELAY_S, BACKOFF_MAX_S)


class Activity(StrEnum):
    """The state of one name's follower, as the summary and the metrics show it."""

    IDLE = "idle"
    """There is nothing to do: the source does not serve the name, the target does, or a cutover is in progress."""
    WAITING = "waiting"
    """The follower waits for a slot, for a retry, or for another process to give up the replica."""
    SEEDING = "seeding"
    """The follower is creating a replica."""
    FOLLOWING = "following"
    """The follower has claimed the replica, and copies events to it."""
    FAILED = "failed"
    """The operator must act, or the follower has failed repeatedly and goes on retrying."""


@dataclass(eq=False)
class Standby:
    """The catalogs and limits that the followers of all names share. `name` identifies this process in its claims."""

    name: str
    source: CatalogView
    target: CatalogView
    reporter: Reporter
    host: Host
    importer: Callable[[str], Importer]
    """Returns the importer for a keyspace's name."""
    is_unclaimed: Callable[[CatalogEntry], bool]
    """Returns whether no other live process has claimed a replica."""
    reseed_ids: Collection[int] = ()
    """The IDs of the replicas that --reseed allows this process to replace."""
    retries: int = 0
    backlog: SharedBacklog = field(default_factory=SharedBacklog)
    small_seeds: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(SMALL_SEEDS))
    large_seeds: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(LARGE_SEEDS))
    _checks: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(CHECKS))

    @asynccontextmanager
    async def check_slot(self) -> AsyncIterator[None]:
        await self._checks.acquire()
        held = [self._checks]

        def release() -> None:
            if held:
                held.pop().release()

        timer = asyncio.get_running_loop().call_later(CHECK_SLOT_S, release)
        try:
            yield
        finally:
            timer.cancel()
            release()


class _Rejection(NamedTuple):
    """Settings that the target has rejected, with the time of the next try and the current backoff."""

    settings: Settings | None
    retry_at: float
    delay_s: float


def _position(copy: Description) -> tuple[object, ...]:
    """Returns the fields of a source's description whose change a replication session must learn of."""
    entry = copy.entry
    versions = auth_version(copy.users), copy.cluster_settings.version, copy.released_version
    return copy.header.revision, copy.compact_revision, versions, entry.state, entry.epoch


class KeyspaceFollower:
    """Executes the plans for one name. While nothing changes, it only holds a watch on the source.

    Its state is `activity`; see `Activity`. It is the `StandbyPolicy` of its sessions, which therefore use the
    catalog's polls instead of polling the source themselves.

    Invariants:
    - It follows at most one replica at a time, and never deletes that one.
    - It deletes only replicas and unfinished imports, and none with a cutover in progress.
    - It executes each plan on catalogs that were polled after the previous plan had finished. A deletion is conditional
      on the entry's version, so an outdated plan cannot delete a replica that was promoted since.
    """

    def __init__(self, standby: Standby, name: str) -> None:
        self._standby = standby
        self._source = standby.source
        self._target = standby.target
        self.backlog = standby.backlog
        self._name = name
        self._host = standby.host.prefixed(name)
        self._changed = asyncio.Event()
        self._changes = 0
        self._errors: dict[int, str] = {}
        """The divergences that this process has found, by replica ID. The next plan takes them into account."""
        self._origin_id = 0
        self._failures = 0
        self._delay_s = 0.0
        self._problem = ""
        self._rejected = _Rejection(None, 0.0, 0.0)
        self.activity = Activity.WAITING
        self.caught_up_ms = 0
        self.discovered_ms = standby.host.now_ms()
        """The summary measures the lag from `caught_up_ms`, or from `discovered_ms` until a replica has caught up."""

    def notify(self) -> None:
        """Wakes the follower, because one of the name's copies has changed in either cluster."""
        self._changes += 1
        self._changed.set()
        self._changed.clear()

    async def _wait_for_change(self, since: int, timeout_s: float | None = None) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._changes == since:
                    await self._changed.wait()

    async def run(self) -> None:
        """Plans and executes in a loop, and returns when neither cluster has the name."""
        while self._source.copies(self._name) or self._target.copies(self._name):
            try:
                await self._execute(self._plan())
            except Fenced:
                self.activity = Activity.WAITING
            except (ReplicationError, OSError) as error:
                await self._back_off(error)
            await self._source.refreshed()
            await self._target.refreshed()

    async def _back_off(self, error: Exception) -> None:
        self._standby.retries += 1
        self._failures += 1
        # One failure is normal after a deletion, a cutover or a lost connection, which all keyspaces would report.
        self.activity = Activity.WAITING if self._failures == 1 else Activity.FAILED
        if self._failures > 1:
            self._log_problem(str(error), self._host.retrying)
        # The first retry is immediate, and the next ones follow after 0.4 s, 1.2 s, 2.8 s and so on.
        self._delay_s = _BACKOFF.after(self._delay_s if self._failures > 1 else 0.0)
        await asyncio.sleep(self._delay_s - _BACKOFF.first_s)

    def _log_problem(self, problem: str, log: Callable[[str], None]) -> None:
        """Logs a problem, unless it is the same as the last one."""
        if problem != self._problem:
            log(problem)
        self._problem = problem

    def _plan(self) -> Plan:
        source = self._source
        name = self._name
        cluster = SourceCluster(source.cluster_id, source.fingerprint, source.index)
        copies = source.copies(name), self._target.copies(name)
        return plan_keyspace(cluster, *copies, self._errors, self._standby.reseed_ids)

    async def _execute(self, plan: Plan) -> None:
        """Performs the first kind of action that the plan has: deletions, then notes, then following or seeding."""
        changes = self._changes
        if plan.problem:
            self._log_problem(f"Not followed: {plan.problem}", self._host.warn)
        replicas = [copy.entry for copy in self._target.copies(self._name) if copy.entry.state == CatalogEntry.REPLICA]
        if plan.origin is None and not plan.deleted and not plan.notes:
            self.activity = Activity.FAILED if plan.problem else Activity.IDLE
            self._failures = 0
            await self._wait_for_change(changes)
        elif not all(map(self._standby.is_unclaimed, replicas)):
            self.activity = Activity.WAITING
        elif plan.deleted:
            for entry in plan.deleted:
                await self._delete(entry)
        elif plan.notes:
            for replica, note in plan.notes:
                await self._store_note(replica, note)
        elif plan.origin is not None and plan.replica is not None:
            await self._resume(plan.origin, plan.replica)
        elif plan.origin is not None:
            await self._seed(plan.origin)

    async def _delete(self, entry: CatalogEntry) -> None:
        """Deletes a replica or an unfinished import that the plan lists.

        If its origin is missing, this reads the source again first, because the cluster may have been restored since
        its last poll.
        """
        assert is_deletable(entry), "a standby deletes only replicas and imports without a cutover in progress"
        source = self._source
        progress = entry.progress
        if progress.source_id and progress.source_id not in source.by_id and entry.id not in self._standby.reseed_ids:
            catalog = await source.cluster.catalog(self._name)
            default = await describe_default(source.cluster)
            is_listed = any(copy.entry.id == progress.source_id for copy in catalog.keyspaces)
            cluster = SourceCluster(catalog.header.cluster_id, fingerprint(default.entry), catalog.index)
            if is_listed or cluster.cluster_id != progress.source_cluster_id or not cluster.continues(progress):
                raise TransientError("the source has changed since its last poll")
            await self._copy_tombstone(entry)
        await self._target.cluster.delete(entry)
        self._errors.pop(entry.id, None)
        self._host.info(f"Deleted the replica {entry.id:x}, whose source was deleted, moved or replaced")

    async def _copy_tombstone(self, replica: CatalogEntry) -> None:
        """If the replica's keyspace has moved away, `cluster apply` must not create it here after a failover either."""
        for tombstone in await self._source.cluster.tombstones(self._name):
            if tombstone.lineage == replica.lineage and tombstone.epoch >= replica.epoch:
                try:
                    await leave_tombstone(self._target.cluster, bare_tombstone(tombstone))
                except TransientError:
                    raise
                except ReplicationError as error:  # Under NOSPACE, the replica's deletion matters more.
                    self._host.warn(f"Warning: cannot record that the keyspace has moved away: {error}")

    async def _store_note(self, replica: Description, note: Progress) -> None:
        """Claims a replica that is not followed, and has the reporter add the note's fields to its stored progress."""
        entry = replica.entry
        name = self._standby.name
        if entry.replicator != name:
            target = self._target.cluster.open(entry)
            await target.change(entry, ChangeRequest.CLAIM, lambda current: current.replicator == name, replicator=name)
        tracked = self._standby.reporter.tracked.get(entry.id)
        progress = Progress()
        progress.CopyFrom(entry.progress if tracked is None else tracked.progress)
        progress.MergeFrom(note)
        if note.source_moved and (tracked is None or not tracked.progress.source_moved):
            self._host.info("The keyspace has moved to another cluster. Its replica stays as long as the retired copy")
        self._standby.reporter.track(entry.id, progress)

    async def _seed(self, origin: Description) -> None:
        """Creates a replica of `origin`, and follows it."""
        standby = self._standby
        entry = origin.entry
        if entry.state != CatalogEntry.ACTIVE:  # A frozen origin is about to move, or to become active again.
            self.activity = Activity.WAITING
            return
        source = self._source.cluster.open(entry)
        is_small = origin.used_bytes <= SMALL_BYTES
        source_report = Progress(
            source_cluster_id=self._source.cluster_id,
            source_id=entry.id,
            source_fingerprint=self._source.fingerprint,
            source_index=self._source.index,
            source_quota_bytes=entry.settings.quota_bytes,
        )
        importer = standby.importer(self._name)._replace(host=self._host, origin=source_report)
        # The replica starts with only the retention, and gets the rest later: another replica may still have one of
        # the identities (the names by which proxies route clients), and the target's release may lack newer settings.
        settings = Settings(
            retention_seconds=entry.settings.retention_seconds, retention_revisions=entry.settings.retention_revisions
        )
        spool = None
        async with AsyncExitStack() as stack:
            self.activity = Activity.WAITING
            async with standby.small_seeds if is_small else standby.large_seeds:
                self.activity = Activity.SEEDING
                current = await source.describe()
                # A snapshot costs the source a subprocess, so a small keyspace is copied from its history if possible.
                if current.compact_revision < 0 and current.used_bytes <= SMALL_BYTES:
                    await importer.prepare(current.used_bytes, as_replica=True)
                    replica = await importer.create_empty_replica(settings, entry.lineage)
                else:
                    connection = self._source.cluster.connection.in_keyspace(entry.id)
                    replica, spool = await stack.enter_async_context(import_snapshot(connection, importer, settings))
                    current = await source.describe()
                    if current.entry.epoch != replica.epoch:
                        return  # The origin was promoted during the import, so the next plan must check the replica.
                pair = CheckedPair(current, await self._target.cluster.open(replica).describe(), None)
                claim = await self._claim(pair)
            await self._follow(pair, claim, spool)

    async def _resume(self, origin: Description, replica: Description) -> None:
        """Checks an existing replica against `origin`, and follows it. A divergence is recorded for the next plan."""
        source = self._source.cluster.open(origin.entry)
        target = self._target.cluster.open(replica.entry)
        self.activity = Activity.FAILED if self._failures > 1 else Activity.WAITING
        async with self._standby.check_slot():
            if is_full(replica.quota_bytes, origin, replica):
                await remove_quota(origin, target)
            try:
                pair = await check_pair(source, target, self._host)
            except Diverged as error:
                self._errors[replica.entry.id] = str(error)
                return
            entry = pair.replica.entry
            if (entry.replicator, entry.attempt) != (replica.entry.replicator, replica.entry.attempt):
                return  # Another command has claimed the replica during the checks.
            claim = await self._claim(pair)
        await self._follow(pair, claim, None)

    async def _claim(self, pair: CheckedPair) -> Claim:
        name = self._standby.name
        entry = pair.replica.entry
        origin = pair.source.entry
        target = self._target.cluster.open(entry)
        if (entry.replicator, entry.epoch, entry.progress.source_id) == (name, origin.epoch, origin.id):
            # The claim is still this process's. A new one would change the catalog, which every proxy then reads.
            return Claim(target, pair.replica, pair.replica.max_request_bytes, self._host)
        return await Claim.acquire_as(name, origin, target, pair, self._host)

    async def _follow(self, pair: CheckedPair, claim: Claim, spool: WatchSpool | None) -> None:
        """Copies events to the claimed replica. Returns when the plan has changed, or the replica has diverged."""
        standby = self._standby
        source = self._source.cluster.open(pair.source.entry)
        while standby.backlog.size_bytes > BACKLOG_BYTES // 2:
            await asyncio.sleep(RETRY_S)
        if (previous := standby.reporter.tracked.get(claim.entry.id)) is not None:
            claim.progress.caught_up_ms = max(claim.progress.caught_up_ms, previous.progress.caught_up_ms)
        tracked = standby.reporter.track(claim.entry.id, claim.progress)
        tracked.claim = claim
        tracked.origin_id = self._origin_id = pair.source.entry.id
        self.activity = Activity.FOLLOWING
        try:
            await follow_claimed(source, claim, pair, self._host, spool, self)
        except Diverged as error:
            self._errors[claim.entry.id] = str(error)
        finally:
            tracked.claim = None
            self.activity = Activity.WAITING

    async def maintain(self, claim: Claim) -> None:
        """Copies the settings and deletes superseded replicas. Returns once the plan is no longer to follow this
        replica."""
        await self._target.refreshed()
        while True:
            changes = self._changes
            plan = self._plan()
            origin = plan.origin
            replica = plan.replica
            if origin is None or replica is None or plan.deleted or plan.notes:
                return
            if (origin.entry.id, replica.entry.id) != (self._origin_id, claim.entry.id):
                return
            if replica.entry.version > claim.entry.version:
                return  # Another command has changed the entry.
            is_complete = await self._copy_settings(claim, origin, replica)
            if claim.progress.verified_ms and claim.progress.caught_up_ms > self._source.polled_ms - RETRY_S * 1000:
                self._failures = 0
            if plan.superseded and replica.entry.progress.verified_ms and replica.entry.progress.caught_up_ms:
                for entry in filter(self._standby.is_unclaimed, plan.superseded):
                    assert entry.id != claim.entry.id, "the replica that is being followed is never deleted"
                    await self._delete(entry)
                await self._target.refreshed()
            is_settled = is_complete and not plan.superseded and not self._failures
            await self._wait_for_change(changes, None if is_settled else RETRY_S)

    async def _copy_settings(self, claim: Claim, origin: Description, replica: Description) -> bool:
        """Copies the origin's settings to the replica, and returns whether it has them all.

        If the target rejects them, the follower logs that and tries again later. Events keep flowing meanwhile.
        """

        async def update(settings: Settings) -> None:
            if settings != claim.entry.settings:
                await claim.change(ChangeRequest.UPDATE, lambda entry: entry.settings == settings, settings=settings)

        wanted = origin.entry.settings
        if is_full(wanted.quota_bytes, origin, replica):
            wanted = without_quota(wanted)
        now = asyncio.get_running_loop().time()
        rejected = self._rejected
        if wanted == rejected.settings and now < rejected.retry_at:
            return False
        # The second attempt releases this replica's former identities, for which another replica may be waiting.
        for is_complete in (True, False):
            try:
                await update(wanted if is_complete else with_identities_of(wanted, claim.entry.settings))
            except TransientError, Fenced:
                raise
            except ReplicationError as error:
                if is_complete:
                    self._log_problem(f"Cannot copy all settings yet: {error}", self._host.warn)
                    delay_s = _SETTINGS_BACKOFF.after(rejected.delay_s if wanted == rejected.settings else 0.0)
                    self._rejected = _Rejection(wanted, now + delay_s, delay_s)
            else:
                if is_complete and not self._failures:
                    self._problem = ""
                return is_complete
        return False

    async def next_position(self, unless: Description | None) -> tuple[Description, int]:
        await self._source.refreshed()
        while True:
            copy = self._source.by_id.get(self._origin_id)
            if copy is not None and copy.queued_writes:  # The poll does not reflect those writes.
                started_ms = self._host.now_ms()
                return await self._source.cluster.open(copy.entry).describe(), started_ms
            if copy is not None and (unless is None or _position(copy) != _position(unless)):
                return copy, self._source.polled_ms
            await self._changed.wait()

    def hashing(self) -> AbstractAsyncContextManager[object]:
        return self._standby.check_slot()
