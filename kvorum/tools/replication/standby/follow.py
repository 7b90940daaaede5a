"""Follows all keyspaces of a source cluster in one process: `replica follow --all-keyspaces`.

The target cluster gets a *replica* of each keyspace: a copy that applies the source's events and rejects clients. This
module polls the *catalog*, the list of keyspaces, of both clusters, and runs one `KeyspaceFollower` for every name in
either. Those followers create, update and delete the replicas; this module itself deletes and promotes nothing. The
default keyspace is followed only if the target's is already a replica. The command returns once other commands have
promoted all replicas.

A *replicator* is a process that writes to replicas, and stores its name in their catalog entries. A *rival* is another
live `follow --all-keyspaces` of the same source. The command fails if it finds a rival, if both sides are one cluster,
if the target's default keyspace replicates another source, or if the source is itself only a standby.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping
from math import inf
from typing import Final, NamedTuple, NoReturn

from kvorum.base.protocol.shared_reports import current_progress, shared_reports
from kvorum.client.copies import SERVING
from kvorum.client.retry_loop import TOOL_STEP, with_retries
from kvorum.pb.operator_pb2 import CatalogEntry, Description
from kvorum.tools.replication.checks import require_source
from kvorum.tools.replication.claim import FOLLOW_ALL, TAKEOVER_S, already_running, replicator_name
from kvorum.tools.replication.follow import Follower
from kvorum.tools.replication.importing import Importer
from kvorum.tools.replication.standby.keyspace import BACKOFF_MAX_S, Activity, KeyspaceFollower, Standby
from kvorum.tools.replication.standby.reports import Reporter
from kvorum.tools.replication.standby.results import DEFAULT
from kvorum.tools.replication.tombstone import is_tombstone_for, leave_tombstone
from kvorum.tools.source.catalog import CatalogClient
from kvorum.tools.source.interfaces import Host, ReplicationError, WrongRole
from kvorum.tools.source.operator_client import OperatorClient, state_name
from kvorum.tools.source.view import CatalogView, require_two_clusters
from kvorum.tools.tasks import cancel_and_wait, run_with_background

SOURCE_POLL_S: Final = 0.25
TARGET_POLL_S: Final = 0.4
SUMMARY_S: Final = 0.5
TOMBSTONE_RETRY_S: Final = 30.0
EXIT_DELAY_S: Final = 3.0
"""All replicas must have been promoted for this long before the command exits. Until a move has deleted its source, it
looks like the cutover of a cluster with one keyspace."""


class Summary(NamedTuple):
    """The state of the keyspaces that the source serves. Their replicas have all writes up to `caught_up_ms`."""

    activities: Mapping[Activity, int]
    caught_up_ms: int
    lag_revisions: int
    retries: int


class ClusterFollower:
    """Runs the followers of all keyspaces.

    `importer` returns the importer for a name. With `reseed`, the replicas that exist at the start are replaced if they
    cannot follow.

    Its states are:
    - *starting*: it checks both clusters, and waits to see whether an earlier replicator is alive. It starts no
      follower, and `_started_ms` is 0;
    - *following*: every change in either catalog wakes the follower of that name;
    - *finished*: `run` has returned or raised, and all followers are cancelled.

    Invariants:
    - A name has at most one follower. While following, every name in either catalog has one.
    - An unexpected exception in any follower stops the whole run.
    """

    def __init__(
        self,
        source: CatalogClient,
        target: CatalogClient,
        importer: Callable[[str], Importer],
        host: Host,
        *,
        reseed: bool = False,
    ) -> None:
        self._host = host
        self._reseed = reseed
        self._now = asyncio.get_running_loop().time
        self._name = name = replicator_name(FOLLOW_ALL, host)
        self._source = CatalogView(source, host, self._on_change)
        self._target = CatalogView(target, host, self._on_target_change)
        self._reporter = Reporter(name, self._source, self._target, host)
        self._standby = Standby(name, self._source, self._target, self._reporter, host, importer, self._is_unclaimed)
        self._followers: dict[str, KeyspaceFollower] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._default: Follower | None = None
        self._default_failed = False
        self._started_ms = 0
        self._crash: BaseException | None = None
        self._active_at: dict[str, float] = {}
        """The time at which each other replicator was last seen to change a replica, by its name."""
        self._rival: CatalogEntry | None = None
        """The entry of a replica in which a rival has just stored a report."""
        self.summary: Summary | None = None
        """The latest summary, or None at the start. It is replaced as a whole, so that any thread may read it."""

    async def run(self) -> None:
        """Follows the source until all replicas are promoted. An unreachable cluster is an error only at the start."""
        source = self._source
        target = self._target
        await with_retries(lambda: target.poll("target"), TOOL_STEP)
        await with_retries(lambda: source.poll("source"), TOOL_STEP)
        self._check_roles()
        try:
            await run_with_background(
                self._follow(), source.run("source", SOURCE_POLL_S), target.run("target", TARGET_POLL_S)
            )
        finally:
            self._started_ms = 0
            await cancel_and_wait(self._tasks)

    def _check_roles(self) -> None:
        source = self._source.default
        target = self._target.default
        require_two_clusters(source, target, "--source and --endpoints")
        if target.entry.state == CatalogEntry.REPLICA and target.entry.lineage not in (0, source.entry.lineage):
            raise WrongRole("the target's default keyspace is a replica of another source, or the source was replaced")
        if source.entry.state == CatalogEntry.REPLICA and not self._served_at_source():
            require_source(source.entry)

    def _served_at_source(self) -> list[Description]:
        return [copy for copy in self._source.by_id.values() if copy.entry.state in SERVING]

    async def _follow(self) -> None:
        source = self._source
        target = self._target
        while any(name.startswith(FOLLOW_ALL) and not self._is_dead(name) for name in self._active_at):
            await target.refreshed()
            if self._rival is not None:
                raise already_running(self._rival)
        await self._link_source()
        if self._reseed:
            self._standby.reseed_ids = frozenset(target.by_id)
        self._started_ms = self._host.now_ms()
        self._host.info(f"Following {len(self._served_at_source())} named keyspaces of cluster {source.cluster_id:x}")
        if target.default.entry.state == CatalogEntry.REPLICA:
            self._track_task(asyncio.create_task(self._follow_default()))
        else:
            self._host.info(
                f"The default keyspace is not replicated, because the target's is {state_name(target.default.entry)}. "
                "To include it, seed the target with `kvorumctl cluster init --from=SNAPSHOT --replica`"
            )
        # The keyspaces with unreplicated writes start first.
        for name in sorted({*source.names, *target.names}, key=self._is_caught_up):
            self._notify(name)
        await run_with_background(self._supervise(), self._reporter.run(), self._follow_tombstones())

    async def _follow_tombstones(self) -> NoReturn:
        """Copies the tombstones of keyspaces that have no replica here, as after a move that preceded the seeding.

        Otherwise `cluster apply` would create those keyspaces here after a failover.
        """
        while True:
            await self._target.refreshed()
            recorded = {entry.name for entry in self._target.tombstones.values()}
            try:
                for tombstone in self._source.tombstones.values():
                    if tombstone.name not in recorded and self._has_only_moved(tombstone):
                        await leave_tombstone(self._target.cluster, tombstone)
                        recorded.add(tombstone.name)
            except ReplicationError as error:
                self._host.warn(f"Warning: cannot record that a keyspace has moved away: {error}")
                await asyncio.sleep(TOMBSTONE_RETRY_S)

    def _has_only_moved(self, tombstone: CatalogEntry) -> bool:
        """Returns whether neither cluster has a copy of its name, apart from an unfinished copy of the tombstone."""
        is_free_here = all(is_tombstone_for(copy.entry, tombstone) for copy in self._target.copies(tombstone.name))
        return is_free_here and not self._source.copies(tombstone.name)

    def _is_caught_up(self, name: str) -> bool:
        """Returns whether the target has a copy at the revision of each of the source's copies of this name."""
        source, target = ({copy.header.revision for copy in view.copies(name)} for view in (self._source, self._target))
        return source <= target

    async def _link_source(self) -> None:
        """Gives the source's default keyspace a lineage if it has none, so that a later restore shows in its entry."""
        entry = self._source.default.entry
        if entry.state == CatalogEntry.ACTIVE and not entry.lineage:
            await OperatorClient(self._source.cluster.connection).link(entry, self._host)
            await self._source.refreshed()

    async def _supervise(self) -> None:
        """Updates the summary until all replicas are promoted. Raises a follower's exception, or the error about a
        rival."""
        unfinished_at = self._now()
        while self._now() < unfinished_at + EXIT_DELAY_S:
            if self._crash is not None:
                raise self._crash
            # Two replicators can start together, or one can take over while the other is paused. One must then exit:
            # the one whose name sorts last, or one that has no replica left.
            if self._rival is not None and (self._rival.replicator < self._name or not self._reporter.tracked):
                raise already_running(self._rival)
            self._rival = None
            self._active_at = {name: at for name, at in self._active_at.items() if not self._is_dead(name)}
            self.summary = self._summarize()
            if not self._is_promoted():
                unfinished_at = self._now()
            await asyncio.sleep(SUMMARY_S)
        self._host.info("All replicas were promoted")

    def _is_promoted(self) -> bool:
        """Returns whether the target has taken over at least one keyspace, and all that the source still serves."""
        source = self._source
        target = self._target
        if self._default is not None and target.default.entry.state == CatalogEntry.REPLICA:
            return False
        if any(follower.activity == Activity.FOLLOWING for follower in self._followers.values()):
            return False
        at_source = [copy.entry for copy in source.by_id.values()]
        taken = {copy.entry.lineage for copy in target.by_id.values() if copy.entry.state in SERVING}
        has_default = 0 != source.default.entry.lineage == target.default.entry.lineage
        has_any = (has_default and target.default.entry.state in SERVING) or any(e.lineage in taken for e in at_source)
        return has_any and all(entry.lineage in taken for entry in at_source if entry.state in SERVING)

    def _summarize(self) -> Summary:
        activities = Counter(follower.activity for follower in self._followers.values())
        latest = {tracked.origin_id: tracked for tracked in self._reporter.tracked.values()}
        times = [self._source.polled_ms]
        lag_revisions = 0
        reports = shared_reports(copy.entry for copy in self._target.by_id.values())
        for copy in self._served_at_source():
            follower = self._followers[copy.entry.name]
            tracked = latest.get(copy.entry.id)
            if tracked is not None and tracked.claim is not None:
                follower.caught_up_ms = tracked.progress.caught_up_ms or follower.caught_up_ms
                lag_revisions += max(0, copy.header.revision - tracked.claim.revision)
            else:  # Another command may be following this keyspace, so its stored reports count.
                for replica in self._target.copies(copy.entry.name):
                    if replica.entry.lineage == copy.entry.lineage:
                        stored = current_progress(replica.entry, reports)
                        follower.caught_up_ms = max(follower.caught_up_ms, stored.caught_up_ms)
            if follower.activity != Activity.IDLE:
                times.append(follower.caught_up_ms or follower.discovered_ms)
        retries = self._standby.retries + self._reporter.failures + self._source.failures + self._target.failures
        if self._default is not None and self._target.default.entry.state == CatalogEntry.REPLICA:
            claim = self._default.claim
            retries = retries + self._default.interruptions
            progress = self._target.default.entry.progress if claim is None else claim.progress
            waiting = Activity.FAILED if self._default_failed else Activity.WAITING
            activities[waiting if claim is None else Activity.FOLLOWING] += 1
            times.append(progress.caught_up_ms or self._started_ms)
            lag_revisions += max(0, self._source.default.header.revision - self._target.default.header.revision)
        return Summary(activities, min(times), lag_revisions, retries)

    async def _follow_default(self) -> None:
        host = self._host.prefixed(DEFAULT)
        logged = ""
        target = OperatorClient(self._target.cluster.connection)
        self._default = Follower(self._source.cluster.connection, target, host)
        while self._target.default.entry.state == CatalogEntry.REPLICA:
            try:
                await self._default.run()
                return
            except ReplicationError as error:
                if str(error) != logged:
                    host.warn(f"Not followed: {error}")
                logged = str(error)
                self._default_failed = True
                await asyncio.sleep(BACKOFF_MAX_S)
                self._default_failed = False

    def _is_dead(self, replicator: str) -> bool:
        """Returns whether the polls of the target have shown no change by this replicator for TAKEOVER_S."""
        return self._target.polled_at >= self._active_at.get(replicator, -inf) + TAKEOVER_S

    def _is_unclaimed(self, entry: CatalogEntry) -> bool:
        """Returns whether no other live replicator owns this replica."""
        return self._is_dead(entry.replicator)

    def _on_target_change(self, old: Description | None, new: Description | None) -> None:
        """Records the activity of other replicators, and wakes the follower of the changed copy."""
        entry = None if new is None else new.entry
        if entry is not None and entry.state == CatalogEntry.REPLICA and entry.replicator not in ("", self._name):
            if old is None or old.entry != entry or old.header.revision != (new or old).header.revision:
                self._active_at[entry.replicator] = self._now()
            is_rival = entry.replicator.startswith(FOLLOW_ALL) and old is not None
            is_rival &= entry.progress.source_cluster_id == self._source.cluster_id
            if is_rival and old is not None and old.entry.progress.reported_ms != entry.progress.reported_ms:
                self._rival = entry
        self._on_change(old, new)

    def _on_change(self, old: Description | None, new: Description | None) -> None:
        if self._started_ms and (copy := new or old) is not None:
            self._notify(copy.entry.name)

    def _notify(self, name: str) -> None:
        if name not in self._followers:
            self._followers[name] = KeyspaceFollower(self._standby, name)
            self._track_task(asyncio.create_task(self._run_follower(name)))
        self._followers[name].notify()

    async def _run_follower(self, name: str) -> None:
        await self._followers[name].run()
        del self._followers[name]

    def _track_task(self, task: asyncio.Task[None]) -> None:
        """Keeps a task for cancellation at the end, and records its exception for `_supervise`."""

        def on_done(_: object) -> None:
            self._tasks.remove(task)
            if not task.cancelled():
                self._crash = self._crash or task.exception()

        self._tasks.add(task)
        task.add_done_callback(on_done)
