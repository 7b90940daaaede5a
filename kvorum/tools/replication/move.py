"""Moves a named keyspace to another cluster without losing a write: `keyspace move`.

A *copy* is one instance of a keyspace in one cluster; all copies of a keyspace share a random *lineage*, and each
promotion raises their *epoch*. A move imports a snapshot of the source's copy, the *origin*, into the target as a
*replica*, a copy that applies the source's events and rejects clients. A *cutover* then freezes the source so that it
rejects writes, promotes the replica, and retires the source so that it rejects clients for good.

A move deletes:
- the retired copy at the source, after the promotion, unless the operator passes --keep-source. A *tombstone* takes
  its place (`tombstone.py`);
- the tombstones of the name at the target, after success;
- an abandoned import of the name at the target, of any lineage, before it imports;
- a replica that the source has compacted past, before it imports a new one;
- the replica that it has imported, if the run then fails and the source still serves the keyspace;
- all replicas and unfinished imports of the keyspace's lineage at the target, after success and on --abort.

It never deletes an active copy, or a replica that may hold writes that the source has lost (`lost_writes.py`).
It is rejected if it finds such a replica and cannot cut over to it, if the target has an unrelated active keyspace or
replica of the same name, or if the source is frozen by a move to another cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from kvorum.client.copies import SERVING
from kvorum.pb.operator_pb2 import Attempt, Catalog, CatalogEntry, Description
from kvorum.tools.replication import recovery
from kvorum.tools.replication.cutover import Cutover, CutoverOptions
from kvorum.tools.replication.follow import Follower
from kvorum.tools.replication.importing import Importer
from kvorum.tools.replication.lost_writes import kept_notice, may_hold_lost_writes
from kvorum.tools.replication.recovery import frozen_notice
from kvorum.tools.replication.seed import seed_replica, wait_until_verified
from kvorum.tools.replication.settings import remove_quota, without_quota
from kvorum.tools.replication.tombstone import leave_tombstone
from kvorum.tools.source.batches import SourceCompacted
from kvorum.tools.source.catalog import UNFINISHED, CatalogClient, already_exists
from kvorum.tools.source.interfaces import Diverged, Fenced, ReplicationError, TransientError
from kvorum.tools.source.operator_client import state_name
from kvorum.tools.tasks import cancel_and_wait


class Move:
    """One run of `keyspace move`. It can continue after any step of an earlier run.

    The two catalogs are the only record of progress. A run finds the move in one of three states: *not started* (the
    target has no replica), *replicating* (it has one, and the source may be frozen) or *promoted* (the target serves
    the keyspace). It performs the steps that remain.

    Invariants:
    - A copy at the source is deleted only if it is retired, and the target's copy names it as its source.
    - A copy at the target is deleted only if it is a replica or an unfinished import, and only after its cutover was
      aborted.
    """

    def __init__(
        self, source: CatalogClient, importer: Importer, freeze_timeout_s: float, abort_command: str = ""
    ) -> None:
        self._source = source
        self._importer = importer
        self._target = importer.target
        self._name = importer.name
        self._host = importer.host
        abort_command = abort_command or f"kvorumctl keyspace move {self._name} --abort"
        self._options = CutoverOptions(freeze_timeout_s, None, copies_settings=True, abort_command=abort_command)
        self._found_frozen = False
        """Whether an earlier run has left the source frozen, and no `Cutover` has taken over the warning about that."""
        self.pause_s: float | None = None
        self.check_proxies: Callable[[], Awaitable[None]] | None = None

    async def run(self, *, keep_source: bool) -> Description:
        """Performs or finishes the move, and returns the description of the active copy at the target."""
        with self._reporting_freeze():
            return await self._run(keep_source)

    @contextmanager
    def _reporting_freeze(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            if self._found_frozen:
                self._host.info(frozen_notice(self._options.abort_command))
            raise

    async def _source_catalog(self) -> Catalog:
        at_source = await self._source.catalog(self._name)
        self._found_frozen = any(copy.entry.state == CatalogEntry.FROZEN for copy in at_source.keyspaces)
        return at_source

    async def _run(self, keep_source: bool) -> Description:
        at_source = await self._source_catalog()
        at_target = await self._target.catalog(self._name)
        sources = {copy.entry.id: copy.entry for copy in at_source.keyspaces}
        if (
            any(copy.entry.id in sources for copy in at_target.keyspaces)
            and at_source.header.cluster_id == at_target.header.cluster_id
        ):
            raise ReplicationError("--to and --endpoints name the same cluster")
        if at_target.keyspaces and (moved := at_target.keyspaces[0]).entry.state in SERVING:
            attempt = moved.entry.attempt
            is_ours = attempt.phase == Attempt.PROMOTED and attempt.source_cluster_id == at_source.header.cluster_id
            if not is_ours or any(copy.state in SERVING and copy.id != attempt.source_id for copy in sources.values()):
                raise already_exists(self._name)
            if attempt.source_id in sources:
                await self._cut_over(sources[attempt.source_id], moved.entry)
        else:
            origin = await self._source_entry()
            if self.check_proxies and origin.state != CatalogEntry.FROZEN:  # Nothing may prolong a freeze.
                await self.check_proxies()
            moved = await self._resume(origin) or await self._start(origin)
        for entry in await self._source.copies(self._name, CatalogEntry.RETIRED):
            if entry.id == moved.entry.attempt.source_id and not keep_source:
                await self._delete_source(entry, moved.entry)
        await self._discard_unfinished(moved.entry)  # A concurrent run or a delayed request may have created one.
        await self._target.delete_tombstones(self._name)
        return moved

    async def _delete_source(self, retired: CatalogEntry, successor: CatalogEntry) -> None:
        assert retired.state == CatalogEntry.RETIRED, "a move deletes its source only after the retirement"
        assert retired.id == successor.attempt.source_id, "a move deletes only the copy that it has replaced"
        try:
            await leave_tombstone(self._source, retired)
        except TransientError:
            raise
        except ReplicationError as error:
            self._host.warn(
                f"Warning: the source keeps its retired copy, because no tombstone can replace it: {error}. "
                f"Run the move again later, or free the space now with `kvorumctl keyspace delete {self._name}`."
            )
            return
        await self._source.delete(retired)

    async def abort(self) -> None:
        """Thaws the source, and deletes the unfinished copy at the target.

        If the keyspace has moved to a third cluster meanwhile, that cluster is the source.
        """
        with self._reporting_freeze():
            await self._source_catalog()
            if await self._target.copies(self._name, *SERVING):
                self._found_frozen = False
                raise ReplicationError(
                    "cannot abort: the keyspace is active at the target. Run the move again to finish"
                )
            await self._discard_unfinished(await self._source_entry())
            _require_unfrozen(await self._source_entry())

    async def _discard_unfinished(self, origin: CatalogEntry) -> None:
        """Deletes the target's replicas and unfinished imports that have the lineage of `origin`.

        A replica that may hold lost writes stays, and only its cutover is aborted.
        """
        for entry in await self._target.copies(self._name, *UNFINISHED):
            if entry.lineage == origin.lineage:
                try:
                    await self._discard_or_keep(origin, entry)
                except Fenced:  # A delayed request of the interrupted run has changed the entry.
                    await self._discard_or_keep(origin, entry)

    async def _discard_or_keep(self, origin: CatalogEntry, entry: CatalogEntry) -> None:
        await self._delete_unless_kept(await self._abort_cutover(origin, entry), origin)

    async def _delete_unless_kept(self, entry: CatalogEntry, origin: CatalogEntry) -> None:
        if entry.state == CatalogEntry.REPLICA and may_hold_lost_writes(entry, origin):
            self._host.warn(f"Warning: {kept_notice(entry)}")
        else:
            await self._target.delete(entry)

    async def _source_entry(self) -> CatalogEntry:
        origin = (await self._source.find(self._name)).entry
        if origin.state not in SERVING:
            raise ReplicationError(f'keyspace "{self._name}" is in the state "{state_name(origin)}" at --endpoints')
        return origin

    async def _resume(self, origin: CatalogEntry) -> Description | None:
        """Cuts over to a replica that an earlier run or a standby has left, and returns the promoted copy.

        A replica that is only behind a compaction is deleted, and any other divergence is an error. The result is None
        if no replica remains.
        """
        for replica in await self._target.copies(self._name, CatalogEntry.REPLICA):
            if replica.lineage != origin.lineage:
                raise already_exists(self._name)
            await remove_quota(await self._source.find(self._name), self._target.open(replica))
            try:
                return await self._cut_over(origin, replica)
            except Diverged as error:
                current = await self._abort_cutover(origin, replica)
                origin = await self._source_entry()  # A forced promotion since the first read also compacts.
                if not SourceCompacted.is_cause_of(str(error)) or may_hold_lost_writes(current, origin):
                    raise Diverged(f"{error}; {kept_notice(current)}") from None
                self._host.warn(f"Seeding again: {error}")
                await self._target.delete(current)
        return None

    async def _start(self, origin: CatalogEntry) -> Description:
        """Imports a new replica and cuts over to it. After a failure it tries to thaw the source and delete the
        replica."""
        _require_unfrozen(await self._source_entry())
        source = self._source.connection.in_keyspace(origin.id)
        async with seed_replica(source, self._importer, without_quota(origin.settings)) as (replica, follower):
            try:
                return await self._follow_and_cut_over(origin, replica, follower)
            except ReplicationError, asyncio.CancelledError:
                try:
                    aborted = await self._abort_cutover(origin, replica)
                    # A restore of the source may be the very cause of the failure, so `origin` is out of date.
                    await self._delete_unless_kept(aborted, await self._source_entry())
                    self._host.info("Undid the move: the keyspace is served by its source")
                except ReplicationError as error:
                    self._host.info(f"The move is unfinished: {error}. Run it again, with or without --abort")
                raise

    async def _follow_and_cut_over(
        self, origin: CatalogEntry, replica: CatalogEntry, follower: Follower
    ) -> Description:
        following = asyncio.create_task(follower.run())
        ready = asyncio.create_task(wait_until_verified(follower))
        try:
            await asyncio.wait([following, ready], return_when=asyncio.FIRST_COMPLETED)
            if following.done():
                following.result()
            follower.expects_takeover = True
            return await self._cut_over(origin, replica)  # The cutover takes the replica over from the follower.
        finally:
            await cancel_and_wait([following, ready])

    async def _cut_over(self, origin: CatalogEntry, replica: CatalogEntry) -> Description:
        source = self._source.connection.in_keyspace(origin.id)
        target = self._target.open(replica)
        cutover = Cutover(source, target, self._host, self._options)
        self._found_frozen = False
        moved = await cutover.run()
        self.pause_s = cutover.pause_s
        return moved

    async def _abort_cutover(self, origin: CatalogEntry, entry: CatalogEntry) -> CatalogEntry:
        """Aborts the cutover of an unfinished copy at the target, if it has one, and returns its current entry.

        The replica holds the only record that allows a thaw of the source, so this must precede its deletion.
        """
        target = self._target.open(entry)
        is_superseded = entry.attempt.source_id not in (0, origin.id) and entry.epoch < origin.epoch
        if entry.state == CatalogEntry.REPLICA and is_superseded:
            # Another copy has replaced the attempt's source, which therefore must not be thawed.
            await recovery.close_attempt(target, entry.attempt)
        elif entry.state == CatalogEntry.REPLICA:
            await recovery.abort(self._source.connection.in_keyspace(origin.id), target)
        current = (await target.describe()).entry
        # A concurrent run may have promoted the copy, even before this run read `entry`.
        if current.state != entry.state or current.state not in UNFINISHED:
            raise ReplicationError(f"the copy at the target has become {state_name(current)}")
        return current


def _require_unfrozen(origin: CatalogEntry) -> None:
    if origin.state == CatalogEntry.FROZEN:
        raise ReplicationError("the keyspace is frozen by a move to another cluster: finish or abort that one")
