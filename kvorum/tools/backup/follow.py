"""Runs `backup follow`: finds the clusters at the endpoints, takes over the backup, and records every keyspace.

The process first *admits* a cluster, which means that it verifies it as a source of this backup. Only then does it
become the backup's *writer*, which fences any earlier one. From there on it runs these tasks:

- For the backup: the writer, which commits, the pruner, which deletes expired objects, and any verifier.
- For each cluster: polls of its catalog, *bases* (snapshots), hashes, and reports of the backup's age.
- For each keyspace name: a `KeyspaceTracker`, which appends revisions to the name's *timeline* (a run of consecutive
  revisions), and starts a new one after a *gap*, such as a restore of the source.

It raises WrongBackup, before it takes over, if all endpoints belong to clusters that are unrelated to the backup, or if
the source was wiped. The same check is repeated whenever a cluster responds again. If the source may have lost data,
and nothing proves a restore, it records a *doubt* in the backup's index, and nothing expires until the operator passes
--confirm-source. It does not start a new backup in a store whose listings omit objects, since they may hide an old one.

This module deletes no backed-up data. To take over a full store, it deletes the padding that reserves space there and,
as a last resort, old manifests, which are the records of earlier commits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, NoReturn

from kvorum import errors
from kvorum.pb.backup_pb2 import Index, Timeline, WriterSettings
from kvorum.tools.backup import layout, origin, salvage
from kvorum.tools.backup.bases import BaseNumbers, BaseTaker, Offload
from kvorum.tools.backup.hashes import record_hashes
from kvorum.tools.backup.interfaces import BackupError, IncompleteListing, SlowListing, StoreFull, WrongBackup
from kvorum.tools.backup.keyspace import KeyspaceTracker
from kvorum.tools.backup.pruner import Pruner
from kvorum.tools.backup.reader import Backup
from kvorum.tools.backup.recorder import Recorder
from kvorum.tools.backup.report import report_age
from kvorum.tools.backup.sources import POLL_S, Cluster, Connect, Copy, Poll, Survey
from kvorum.tools.backup.space import Space
from kvorum.tools.backup.stores.objects import Objects
from kvorum.tools.backup.verification import Schedule, Verifier
from kvorum.tools.backup.writer import COMMIT_S, StoreRetries, TakeoverRule, Writer, take_over
from kvorum.tools.source.interfaces import Host, ReplicationError, TransientError
from kvorum.tools.tasks import cancel_and_wait, run_with_background

STARTING_WATCHES: Final = 16
RETRY_S: Final = 0.5
FINAL_COMMIT_S: Final = 3.0
REPORT_S: Final = 5.0
LOG_ERRORS_S: Final = 30.0

_LOGIN_ERRORS: Final = (errors.AUTH_FAILED, errors.USER_EMPTY, errors.PERMISSION_DENIED)

_ClusterTasks = dict[tuple[int, tuple[str, ...]], asyncio.Task[None]]
"""By the cluster's ID and its endpoints."""


class ContinuousBackup:
    """One `backup follow` process. It implements `keyspace.Context`.

    States, in order:

    - Admitting: `writer` is None, and no manifest has been written.
    - Taking over (`_admitted` is set): a cluster is verified, and the process creates its first manifest.
    - Running (`_started` is set): `writer` exists, and keyspaces are recorded.
    - Stopped: the first error of any task cancels all others. A cancellation from outside commits once more.

    Only admitted clusters are in `_clusters`, and each keyspace name has at most one tracker.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        connect: Connect,
        objects: Objects,
        retention_ms: int,
        host: Host,
        offload: Offload = asyncio.to_thread,
        *,
        commit_s: float = COMMIT_S,
        confirmed_token: str = "",
        grace_ms: int = 0,
        name: str = "",
        may_take_over: TakeoverRule = lambda _newest: True,
        verification: Schedule | None = None,
    ) -> None:
        self.settings = WriterSettings(
            name=name, retention_ms=retention_ms, commit_ms=round(commit_s * 1000), key_id=objects.key_id
        )
        self.settings.verify_ms = verification.interval_ms if verification else 0
        self._verification = verification
        self.own_verifier: Verifier | None = None
        self._may_take_over = may_take_over
        self._endpoints = tuple(dict.fromkeys(endpoints))
        self._connect = connect
        self._objects = objects
        self._retention_ms = retention_ms
        self._grace_ms = grace_ms
        self._offload = offload
        self._commit_s = commit_s
        self._confirmed_token = confirmed_token
        self._doubted_ms = 0
        self._unix_host = host
        self.host = replace(host, now_ms=self._backup_time_ms)
        self.starting = asyncio.Semaphore(STARTING_WATCHES)
        self.store_retries = StoreRetries(host)
        self.space = Space(objects, self.store_retries, host)
        self._verifier = origin.SourceVerifier(objects, self.store_retries, confirmed_token, self._commit, offload)
        self.gaps = self.source_errors = self.rejected_logins = 0
        self._last_source_error = "it has not responded yet"
        self.writer: Writer | None = None
        self._newest: layout.Committed | None = None
        """The backup's committed state before the takeover, or None for a new backup."""
        self.keyspaces: dict[str, KeyspaceTracker] = {}
        self._now = asyncio.get_running_loop().time
        self._regroup = asyncio.Event()
        self._must_reconnect = asyncio.Event()
        self._survey = Survey(self._endpoints, connect, self._regroup.set, host)
        self._clusters: dict[int, Cluster] = {}
        """The clusters that are verified as sources of this backup, by ID."""
        self._unrelated: set[int] = set()
        """The IDs of the clusters that were compared with the backup and not admitted."""
        self._admitted = asyncio.Event()
        self._started = asyncio.Event()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._failure: asyncio.Future[NoReturn] = asyncio.Future()
        self._logged_at: dict[str, float] = {}

    def _backup_time_ms(self) -> int:
        """Returns the writer's time, or 0 before it exists. The polls that precede it record no times."""
        return self.writer.clock.now_ms() if self.writer is not None else 0

    @property
    def problem(self) -> str:
        """The reason why nothing is being backed up, or the empty string. The thread that serves /readyz reads it."""
        if self.space.is_full:
            return "the store is full"
        if not any(cluster.is_responding for cluster in list(self._clusters.values())):
            return f"cannot read the source: {self._last_source_error}"
        return "" if self.writer is not None else "it has not taken over the backup yet"

    async def run(self) -> NoReturn:
        """Backs up until it is cancelled, and then commits once more.

        Raises BackupError or ReplicationError if the operator must act.
        """
        self._newest = await self.store_retries(partial(layout.load_newest, self._objects))
        try:
            await self.space.with_reserve(self._objects.probe, self._newest)
        except IncompleteListing as error:
            if self._newest is None and not isinstance(error, SlowListing):  # a new backup would hide an old one
                raise BackupError(f"{error}, so it cannot show that this location has no backup yet") from None
            self.host.warn(f"Warning: {error}, so the objects that a crash leaves behind may never be deleted")
        try:
            self._spawn(self._keep_connected())
            self._spawn(self._write())
            await self._failure
            raise AssertionError("unreachable")
        except asyncio.CancelledError:
            await cancel_and_wait(self._tasks)
            if self.writer is not None:
                with suppress(TimeoutError, StoreFull):
                    await asyncio.wait_for(self.writer.finish(), FINAL_COMMIT_S)
            raise
        finally:
            await cancel_and_wait(self._tasks)

    def _spawn(self, step: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Starts a task whose failure stops the whole process."""

        def on_done(task: asyncio.Task[Any]) -> None:
            self._tasks.discard(task)
            if not task.cancelled() and (error := task.exception()) is not None and not self._failure.done():
                self._failure.set_exception(error)

        self._tasks.add(task := asyncio.create_task(step))
        task.add_done_callback(on_done)
        return task

    async def _write(self) -> NoReturn:
        """Takes over the backup once a cluster is admitted, and then runs the writer and the pruner."""
        await self._admitted.wait()
        become_writer = partial(take_over, self._objects, self._newest, self.settings, self._may_take_over, self.host)
        start = await self.space.with_reserve(become_writer, self._newest)
        defect = await self.store_retries(partial(salvage.find_defect, self._objects, start.contents))
        await self.space.fill_reserve(start.contents)
        writer = Writer(self._objects, start, self.store_retries, self.space, self._unix_host, self._commit_s)
        self.writer = writer
        self._base_numbers = BaseNumbers(writer)
        if defect is not None:
            self._base_numbers.is_base_needed = True
            self.host.warn(f"Warning: {defect}, as in an incomplete copy. Taking a new base")
        if writer.index.HasField("doubt") and writer.index.doubt.token == self._confirmed_token:
            writer.index.ClearField("doubt")
            self.host.info("The source is confirmed, so pruning resumes")
        elif writer.index.HasField("doubt"):
            self._log_doubt(writer.index)
        self._start_verifying(writer)
        self._started.set()
        for timeline in writer.index.timelines:
            if not timeline.is_removed:
                self._follow(timeline.name, writer)
        pruner = Pruner(writer, self._retention_ms, self._base_numbers.lowest, self._unix_host)
        await run_with_background(writer.run(), pruner.run(self._grace_ms))

    def _start_verifying(self, writer: Writer) -> None:
        def request_base() -> None:
            self._base_numbers.is_base_needed = True

        if self._verification is not None:
            was_enabled = self._newest is not None and bool(self._newest.manifest.settings.verify_ms)
            verifier = Verifier(writer, self._verification, request_base, self._unix_host, was_enabled=was_enabled)
            self.own_verifier = verifier
            self._spawn(verifier.run())

    async def _commit(self) -> None:
        try:
            if self.writer is not None:
                await self.writer.commit()
        except StoreFull as error:
            raise TransientError(str(error)) from None

    def _follow(self, name: str, writer: Writer) -> None:
        """Starts a tracker for a keyspace name, unless it has one."""

        async def run() -> None:
            await keyspace.run()
            del self.keyspaces[name]
            if any(copy.is_serving for copy in self.copies(name)):  # another cluster has a keyspace with this name
                self._follow(name, writer)

        if name not in self.keyspaces:
            latest = next((timeline for timeline in reversed(writer.index.timelines) if timeline.name == name), None)
            keyspace = self.keyspaces[name] = KeyspaceTracker(name, latest, writer, self)
            self._spawn(run())

    # Clusters

    def reconnect(self) -> None:
        """Replaces all connections to the source. The watches resume, and a base in progress starts again."""
        self._must_reconnect.set()

    async def _keep_connected(self) -> NoReturn:
        while True:
            self._must_reconnect.clear()
            clusters: _ClusterTasks = {}
            surveys = [self._spawn(self._survey.run(endpoint)) for endpoint in self._endpoints]
            tracking = self._spawn(self._track_clusters(clusters))
            await self._must_reconnect.wait()
            self.host.info("Reconnecting to the source with the renewed certificate")
            await cancel_and_wait([tracking, *surveys, *clusters.values()])
            self._regroup.set()

    async def _track_clusters(self, tasks: _ClusterTasks) -> NoReturn:
        """Runs one task for each cluster at the endpoints, and restarts it when the cluster's endpoints change."""
        while True:
            await self._regroup.wait()
            self._regroup.clear()
            groups = self._survey.groups.items()
            await cancel_and_wait([tasks.pop(group) for group in tasks.keys() - groups])
            for group in groups:
                if group not in tasks:
                    tasks[group] = self._spawn(self._follow_cluster(*group))

    async def _follow_cluster(self, cluster_id: int, endpoints: tuple[str, ...]) -> None:
        async with self._connect(endpoints) as connection:
            cluster = Cluster(cluster_id, connection, self.host)
            try:
                poll = await self._open(cluster)
                await self._started.wait()
                assert self.writer is not None
                writer = self.writer
                recorders = partial(self._recorders, cluster)
                if cluster_id not in writer.index.cluster_ids:
                    writer.index.cluster_ids.append(cluster_id)
                    writer.on_index_changed()
                taker = BaseTaker(
                    cluster, recorders, writer, self._base_numbers, self._retention_ms, self._offload, self.host
                )
                await run_with_background(
                    self._poll(cluster, poll, writer),
                    self._report(cluster, writer),
                    taker.run(self.on_source_error),
                    record_hashes(recorders, writer, self.on_source_error),
                )
            finally:
                self._clusters.pop(cluster_id, None)
                for keyspace in self._keyspaces_in(cluster):
                    keyspace.interrupt()

    async def _open(self, cluster: Cluster) -> Poll:
        """Waits until the cluster responds and is admitted. Another may have replaced it while it did not respond."""
        cluster.is_responding = False
        while True:
            try:
                poll = await cluster.open()
                if await self._is_admitted(cluster):
                    break
            except ReplicationError as error:
                if not self._admitted.is_set() and not isinstance(error, TransientError):
                    raise  # such as a user without the root role
                self.on_source_error(error)
            await asyncio.sleep(RETRY_S)
        self._clusters[cluster.id] = cluster
        cluster.is_responding = True
        self._admitted.set()
        return poll

    async def _is_admitted(self, cluster: Cluster) -> bool:
        """Returns whether the cluster may be read. Raises WrongBackup if no endpoint can be the backup's source.

        An unrelated cluster is admitted only beside one that is admitted and responds, since keyspaces may move there.
        """
        index = self.writer.index if self.writer else self._newest.contents if self._newest else Index()
        text = f"the backup is of another cluster than the one at {','.join(cluster.connection.endpoints)}"

        async def compare() -> origin.Ancestry:
            return await origin.compare(cluster, await Backup.open(self._objects))

        if origin.is_known(cluster, index):
            await self._verifier.admit(cluster, index)
        elif not any(other.is_responding for other in self._clusters.values()):
            if cluster.id not in self._unrelated:
                cluster.is_descendant = await self.store_retries(compare) is origin.Ancestry.SAME
            if not cluster.is_descendant:
                self._unrelated.add(cluster.id)
                if self._survey.is_complete and self._unrelated >= self._survey.groups.keys():
                    raise WrongBackup(f"{text}: {origin.ADVICE}")
                self.on_source_error(ReplicationError(text))
                return False
        self._unrelated.discard(cluster.id)
        return True

    async def _poll(self, cluster: Cluster, poll: Poll, writer: Writer) -> NoReturn:
        """Polls a cluster's catalog, starts trackers for new keyspaces, and passes each result to the recorders."""
        while True:
            for name in cluster.changed_names:
                if name in self.keyspaces:
                    self.keyspaces[name].on_catalog_changed()
                elif not name or any(copy.is_serving for copy in cluster.copies(name)):
                    self._follow(name, writer)
            for recorder in self._recorders(cluster):
                if recorder is not None and (description := cluster.describe(recorder.copy.id)) is not None:
                    recorder.on_poll(description, poll)
                    if not recorder.copy.id and recorder.is_checked:
                        self._record_tombstones(cluster, writer)
            await asyncio.sleep(POLL_S)
            try:
                poll = await cluster.poll()
            except ReplicationError as error:
                self.on_source_error(error)
                poll = await self._open(cluster)

    def _record_tombstones(self, cluster: Cluster, writer: Writer) -> None:
        """Stores the cluster's current tombstones in the backup's index.

        They have no history: a cluster that is restored to any moment must not create what now lives elsewhere.
        """
        if (tombstones := cluster.tombstones) != list(writer.index.tombstones):
            del writer.index.tombstones[:]
            writer.index.tombstones.extend(tombstones)
            writer.on_index_changed()

    async def _report(self, cluster: Cluster, writer: Writer) -> NoReturn:
        while True:
            age_ms = self._unix_host.now_ms() - writer.restorable_ms if writer.restorable_ms else None
            is_unconfirmed = writer.index.HasField("doubt")
            verification = self.own_verifier.report() if self.own_verifier else None
            try:
                await report_age(cluster.connection, age_ms, is_unconfirmed=is_unconfirmed, verification=verification)
            except ReplicationError as error:
                self.on_source_error(error)
            await asyncio.sleep(REPORT_S)

    def _keyspaces_in(self, cluster: Cluster) -> list[KeyspaceTracker]:
        return [one for one in self.keyspaces.values() if one.copy is not None and one.copy.cluster is cluster]

    def _recorders(self, cluster: Cluster) -> list[Recorder | None]:
        return [keyspace.recorder for keyspace in self._keyspaces_in(cluster)]

    # The methods of `keyspace.Context`, which documents them

    def copies(self, name: str) -> list[Copy]:
        clusters = [self._clusters.get(cluster_id) for cluster_id in self._survey.groups]
        if name == "" and self.keyspaces[name].timeline is None and None in clusters:
            return []  # the first endpoint's cluster has the default keyspace to back up, and may be starting
        return [copy for one in clusters if one is not None and one.is_responding for copy in one.copies(name)]

    def is_outside_endpoints(self, cluster_id: int) -> bool:
        # While only an unrelated cluster responds, the endpoints are wrong, and nothing has left the source.
        has_source = any(cluster.is_responding for cluster in self._clusters.values())
        return has_source and self._survey.is_complete and cluster_id not in self._survey.groups

    def is_responding(self, cluster_id: int) -> bool:
        return cluster_id in self._clusters and self._clusters[cluster_id].is_responding

    async def check_resumption(self, timeline: Timeline, copy: Copy) -> None:
        assert self.writer is not None
        if await self._verifier.check_resumption(copy.cluster, self.writer.index, timeline):
            self.writer.on_index_changed()

    async def check_end(self, timeline: Timeline, copy: Copy | None) -> None:
        assert self.writer is not None
        index = self.writer.index
        # A named keyspace that has left says something only about the cluster that it was in.
        cluster = (
            copy.cluster if copy is not None and not timeline.name else self._clusters.get(timeline.cluster_ids[-1])
        )
        if cluster is not None and (token := await self._verifier.check_end(cluster, index, timeline, copy)):
            # One loss can end many timelines. They share the first token, so that every message has a valid one.
            is_new = token != index.doubt.token and not 0 < timeline.current_ms <= self._doubted_ms
            if is_new:
                index.doubt.token = token
                self._doubted_ms = self.host.now_ms()
            index.doubt.ms = min(index.doubt.ms or timeline.current_ms, timeline.current_ms)
            self.writer.on_index_changed()
            if is_new:
                self._log_doubt(index)

    def _log_doubt(self, index: Index) -> None:
        self.host.warn(
            "Warning: after a gap, the source may have lost data that the backup has, so nothing is pruned. "
            f"If its data is right, restart with --confirm-source={index.doubt.token}"
        )

    def on_source_error(self, error: ReplicationError) -> None:
        """Counts an error, and logs each text once in LOG_ERRORS_S, since many keyspaces may report it at once."""
        self.source_errors += 1
        if error.status in _LOGIN_ERRORS:
            self.rejected_logins += 1
        self._last_source_error = str(error)
        now = self._now()
        self._logged_at = {text: at for text, at in self._logged_at.items() if now - at < LOG_ERRORS_S}
        if str(error) not in self._logged_at and len(self._logged_at) < STARTING_WATCHES:
            self._logged_at[str(error)] = now
            self.host.retrying(error)
