"""Cuts over, aborts, promotes by force or moves all keyspaces of a cluster. Each keyspace is an independent step.

A keyspace's *origin* is its copy in the source cluster, and its *replica* a copy in the target that applies the
origin's events and rejects clients. Copies of one keyspace share a *lineage*, and each promotion raises their *epoch*.
- A *cutover* freezes the origin so that it rejects clients, promotes the replica and retires the origin, without losing
  a write. It is rejected if the target has no replica of this source, or if keyspaces without a usable replica or v2
  keys would stay behind and the operator has not passed --leave-behind.
- An *abort* thaws the origins of interrupted cutovers. Keyspaces that are already promoted stay at the target.
- A *forced promotion* activates one replica of each name without the source, and can lose writes. It skips names that
  the target already serves, or that have moved to a third cluster.
- A *move* creates a replica, cuts over, and deletes the retired origin unless --keep-source is set. Only a move and its
  abort delete copies; the abort deletes the unfinished ones at the target.

The catalogs of the two clusters are the only record of progress, so every command can be run again. The default
keyspace is cut over last, and only if no named keyspace has failed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

from kvorum.base.protocol.shared_reports import current_progress, shared_reports
from kvorum.client.copies import SERVING
from kvorum.pb.operator_pb2 import Attempt, CatalogEntry, Description, Settings
from kvorum.tools.replication import recovery
from kvorum.tools.replication.checks import check_pair, require_same_access, require_source
from kvorum.tools.replication.cutover import Cutover, CutoverOptions
from kvorum.tools.replication.leftovers import Leftover, LeftoverChecker, stranded_keyspaces
from kvorum.tools.replication.move import Move
from kvorum.tools.replication.settings import is_full, remove_quota, update_settings, with_identities_of
from kvorum.tools.replication.standby.plan import has_moved_away
from kvorum.tools.replication.standby.results import DEFAULT, FAILED, SKIPPED, Result, Results, Step
from kvorum.tools.source.catalog import UNFINISHED, CatalogClient
from kvorum.tools.source.interfaces import IN_PROGRESS, Connection, Fenced, Host, ReplicationError
from kvorum.tools.source.operator_client import OperatorClient, is_frozen_by, state_name
from kvorum.tools.source.view import describe_default, require_two_clusters
from kvorum.tools.tasks import gather_or_cancel

CONCURRENCY: Final = 16
"""The number of keyspaces that are handled at once. More cutovers at once would lengthen each one's pause."""
CONCURRENT_MOVES: Final = 4

LEFT_BEHIND: Final = "left behind"


class Inventory(NamedTuple):
    """All copies in a cluster, by name. Within a name, a copy that serves clients comes first, then the replicas."""

    cluster: CatalogClient
    default: Description
    named: dict[str, list[Description]]

    @classmethod
    async def read(cls, cluster: CatalogClient) -> Inventory:
        default = await describe_default(cluster)
        named: dict[str, list[Description]] = {}
        for copy in await with_shared_progress(cluster, None):
            named.setdefault(copy.entry.name, []).append(copy)
        return cls(cluster, default, named)

    def copies(self, name: str, *states: int) -> list[Description]:
        found = [self.default] if name == DEFAULT else self.named.get(name, [])
        return [copy for copy in found if not states or copy.entry.state in states]

    @property
    def names(self) -> list[str]:
        return [*self.named, DEFAULT]

    def connection(self, entry: CatalogEntry) -> Connection:
        return self.cluster.connection.in_keyspace(entry.id) if entry.name else self.cluster.connection

    def open(self, entry: CatalogEntry) -> OperatorClient:
        return OperatorClient(self.connection(entry))


async def with_shared_progress(cluster: CatalogClient, copies: Sequence[Description] | None) -> list[Description]:
    """Returns these copies with their current progress, or all named copies if `copies` is None.

    Replicas that keep up share one report, which is stored in only one of them at a time. Its times are filled in here.
    """
    if copies is not None and not shared_reports(copy.entry for copy in copies):
        return list(copies)
    everything = (await cluster.catalog()).keyspaces
    reports = shared_reports(copy.entry for copy in everything)
    current = {copy.entry.id: copy for copy in everything}
    found = list(everything) if copies is None else [current.get(copy.entry.id, copy) for copy in copies]
    for copy, progress in [(copy, current_progress(copy.entry, reports)) for copy in found]:
        if progress != copy.entry.progress:
            copy.entry.progress.CopyFrom(progress)
    return found


async def _read_both(source: CatalogClient, target: CatalogClient, flags: str) -> tuple[Inventory, Inventory]:
    at_source, at_target = await gather_or_cancel(Inventory.read(source), Inventory.read(target))
    require_two_clusters(at_source.default, at_target.default, flags)
    return at_source, at_target


def _has_replaced(copy: CatalogEntry, origin: CatalogEntry) -> bool:
    """Returns whether `copy` is active because a cutover from `origin` has promoted it."""
    attempt = copy.attempt
    return copy.state == CatalogEntry.ACTIVE and (attempt.phase, attempt.source_id) == (Attempt.PROMOTED, origin.id)


def _can_follow(replica: CatalogEntry, origin: CatalogEntry) -> bool:
    """Returns whether the catalog entries allow a cutover from `origin` to `replica`."""
    if replica.state != CatalogEntry.REPLICA or replica.progress.error or origin.state not in SERVING:
        return False
    if not origin.name:
        return True  # The default keyspace is checked later, with an error that names any mismatch.
    return replica.lineage == origin.lineage and replica.epoch in (0, origin.epoch)


class ClusterCutover:
    """One run of `replica cutover --all-keyspaces`.

    It checks what would stay behind, and then cuts over the named keyspaces in rounds. After each round it reads both
    catalogs again, to find keyspaces that were created meanwhile. A name with a result is not tried again, and the
    default keyspace is cut over only if no result is unfinished.
    """

    def __init__(
        self,
        source: CatalogClient,
        target: CatalogClient,
        results: Results,
        options: CutoverOptions,
        leftovers: LeftoverChecker,
    ) -> None:
        self._source = source
        self._target = target
        self._results = results
        self._options = options
        self._leftovers = leftovers

    async def run(self, *, dry_run: bool = False) -> None:
        """Cuts over all keyspaces, and records the success or failure of each in the results.

        It raises only before its first change, or if it cannot read the catalogs again.
        """
        results = self._results
        source, target = await _read_both(self._source, self._target, "--source and --endpoints")
        pairs, stranded = self._match(source, target)
        if not pairs:
            if source.default.entry.state == CatalogEntry.REPLICA:
                require_source(source.default.entry)
            raise ReplicationError("the target has no replica of this source: run `replica follow --all-keyspaces`")
        if DEFAULT in pairs:
            require_same_access(source.default, target.default)
        await self._check(source, target, pairs, stranded)
        for origin in stranded:
            results.add(Result.of(origin, LEFT_BEHIND))
        while named := self._without_result(pairs):
            if not dry_run:
                await self._release_identities(target, named.values())
            steps = {name: partial(self._cut_over, source, target, *pair, dry_run) for name, pair in named.items()}
            await results.run(steps, CONCURRENCY)
            if results.unfinished:
                break
            source, target = await _read_both(self._source, self._target, "--source and --endpoints")
            pairs, stranded = self._match(source, target)
            self._fail_newly_stranded(stranded)
        if DEFAULT not in pairs:
            return
        if results.unfinished and not dry_run:
            results.add(Result(DEFAULT, SKIPPED, reason="it is cut over after all named keyspaces"))
        else:
            assert dry_run or not self._without_result(pairs), "the default is last"
            await results.run({DEFAULT: partial(self._cut_over, source, target, *pairs[DEFAULT], dry_run)}, 1)

    def _without_result(
        self, pairs: dict[str, tuple[Description, Description]]
    ) -> dict[str, tuple[Description, Description]]:
        """Returns the pairs of the named keyspaces whose cutover has not been tried."""
        return {name: pair for name, pair in pairs.items() if name != DEFAULT and name not in self._results.by_name}

    def _fail_newly_stranded(self, stranded: Iterable[Description]) -> None:
        for origin in stranded:
            if (name := origin.entry.name or DEFAULT) not in self._results.by_name:
                self._results.add(Result(name, FAILED, reason="it has no replica, and is new or has changed"))

    def _match(
        self, source: Inventory, target: Inventory
    ) -> tuple[dict[str, tuple[Description, Description]], list[Description]]:
        """Returns the origin and the target's copy for each cutover, finished or not, by name.

        The second result lists the *stranded* keyspaces: those that the source serves and that have no such copy.
        """
        pairs: dict[str, tuple[Description, Description]] = {}
        stranded = []
        for name in source.names:
            for origin in source.copies(name, *SERVING) or source.copies(name, CatalogEntry.RETIRED):
                copies = target.copies(name)
                matches = [copy for copy in copies if origin.entry.id and _has_replaced(copy.entry, origin.entry)]
                if not target.copies(name, *SERVING):
                    matches = [copy for copy in copies if _can_follow(copy.entry, origin.entry)]
                if matches:
                    pairs[name] = origin, max(matches, key=lambda copy: copy.entry.attempt.phase in IN_PROGRESS)
                elif origin.entry.state in SERVING:
                    stranded.append(origin)
        return pairs, stranded

    async def _check(
        self,
        source: Inventory,
        target: Inventory,
        pairs: dict[str, tuple[Description, Description]],
        stranded: list[Description],
    ) -> None:
        """Raises if the default keyspace cannot follow, or if data would stay behind without the operator's consent."""
        leftovers = stranded_keyspaces([origin.entry for origin in stranded if origin.entry.name], [])
        if any(not origin.entry.name for origin in stranded):
            keys = source.default.keys
            text = f"The default keyspace with {keys} keys, and any v2 keys. The target has no replica of it"
            leftovers.append(Leftover(text, needs_consent=keys > 0))
        elif DEFAULT in pairs and (replica := target.default.entry).state == CatalogEntry.REPLICA:
            origin = source.open(source.default.entry)
            if replica.attempt.phase not in IN_PROGRESS:
                await check_pair(origin, target.open(replica), self._results.host)
            leftovers += await self._leftovers.v2_leftovers(origin)
        self._leftovers.require_consent(leftovers)

    async def _release_identities(self, target: Inventory, pairs: Iterable[tuple[Description, Description]]) -> None:
        """Removes the identities, by which proxies route clients, that a replica has and its origin no longer has.

        An identity is unique in a cluster. One that has moved between two keyspaces would otherwise fail the cutover of
        its new owner.
        """
        for origin, replica in pairs:
            entry = replica.entry
            settings = with_identities_of(entry.settings, origin.entry.settings)
            is_idle = entry.state == CatalogEntry.REPLICA and entry.attempt.phase not in IN_PROGRESS
            if is_idle and settings != entry.settings:
                try:
                    await update_settings(target.open(entry), entry, settings)
                except ReplicationError as error:
                    self._results.host.prefixed(entry.name).warn(f"Cannot remove former identities: {error}")

    async def _cut_over(
        self, source: Inventory, target: Inventory, origin: Description, replica: Description, dry_run: bool, host: Host
    ) -> Result:
        is_named = bool(origin.entry.name)
        client = target.open(replica.entry)
        if replica.entry.state == CatalogEntry.ACTIVE and origin.entry.state == CatalogEntry.RETIRED:
            return Result.of(replica, "already promoted")
        leftovers = None if is_named or dry_run else self._leftovers
        options = self._options._replace(copies_settings=is_named, leftovers=leftovers)
        cutover = Cutover(source.connection(origin.entry), client, host, options)
        if dry_run:
            return Result.of((await cutover.dry_run()).replica, "ready")
        if is_named and is_full(replica.quota_bytes, origin, replica):
            await remove_quota(origin, client)
        return Result.of(await cutover.run(), "promoted", cutover.pause_s)


async def abort_all(source: CatalogClient, target: CatalogClient, results: Results) -> None:
    """Aborts every interrupted cutover, so that the source serves that keyspace again. Promoted ones stay promoted."""
    at_source, at_target = await _read_both(source, target, "--source and --endpoints")

    async def abort(origin: Description, replica: CatalogEntry, _host: Host) -> Result:
        await recovery.abort(at_source.connection(origin.entry), at_target.open(replica))
        return Result.of(origin, "aborted")

    steps: dict[str, Step] = {}
    for name in at_source.names:
        for origin in at_source.copies(name, *SERVING) or at_source.copies(name, CatalogEntry.RETIRED):
            entry = origin.entry
            for copy in at_target.copies(name):
                attempt = copy.entry.attempt
                if not attempt.id or not recovery.is_source_of(origin, attempt):
                    continue
                # While the source has the attempt's version, its freeze may still be in flight.
                may_freeze = is_frozen_by(entry, attempt) or entry.version == attempt.source_version
                if copy.entry.state == CatalogEntry.REPLICA and (attempt.phase in IN_PROGRESS or may_freeze):
                    steps[name] = partial(abort, origin, copy.entry)
                elif attempt.phase == Attempt.PROMOTED and is_frozen_by(entry, attempt):
                    results.add(Result(name, FAILED, reason="it is promoted: run the cutover to retire its source"))
                elif attempt.phase == Attempt.PROMOTED:
                    results.add(Result.of(copy, "already promoted"))
            if entry.state == CatalogEntry.FROZEN and name not in steps and name not in results.by_name:
                results.add(Result(name, FAILED, reason="it is frozen by a cutover or move to another cluster"))
    await results.run(steps, CONCURRENCY)


async def thaw_all(source: Inventory, frozen: Sequence[Description], results: Results) -> None:
    """Thaws these frozen keyspaces by force, without consulting their replicas, which may already be promoted."""

    async def thaw(origin: Description, _host: Host) -> Result:
        await source.open(origin.entry).thaw(origin.entry.attempt)
        return Result.of(origin, "thawed by force")

    await results.run({origin.entry.name or DEFAULT: partial(thaw, origin) for origin in frozen}, CONCURRENCY)


def promotable(target: Inventory) -> tuple[list[Description], list[Result]]:
    """Returns the replicas to activate by force, and a result for each name that has none.

    Among several replicas of a name it prefers one that has ever caught up, and then the newest.
    """
    chosen = []
    others = []
    for name in target.names:
        replicas = [copy for copy in target.copies(name, CatalogEntry.REPLICA) if not copy.entry.progress.source_moved]
        if serving := target.copies(name, *SERVING):
            others.append(Result.of(serving[0], f"already {state_name(serving[0].entry)}"))
        elif replicas:  # The lower half of an ID counts creations, so the highest is the newest.
            chosen.append(max(replicas, key=lambda c: (c.entry.progress.caught_up_ms > 0, c.entry.id & 0xFFFFFFFF)))
        else:
            entry = target.copies(name)[0].entry
            reason = "it has moved to another cluster" if entry.progress.source_moved else f"it is {state_name(entry)}"
            others.append(Result(name, "not promoted", reason=reason))
    return chosen, others


async def promote_all(
    target: Inventory, replicas: Sequence[Description], bump_revision: int | None, results: Results
) -> None:
    """Activates by force the replicas that `promotable` has chosen, the default keyspace's last.

    A replica that has been running without its source's quota gets that quota first.
    """

    async def promote(entry: CatalogEntry, host: Host) -> Result:
        assert entry.state == CatalogEntry.REPLICA, "only a replica is promoted together with the others"
        assert not entry.progress.source_moved, "a keyspace that has moved is active in another cluster"
        client = target.open(entry)
        try:
            return await force(client, host)
        except Fenced:  # A replicator that is still running has claimed the replica, or has copied settings.
            return await force(client, host)

    async def force(client: OperatorClient, host: Host) -> Result:
        current = await client.describe()
        entry = current.entry
        if entry.state == CatalogEntry.ACTIVE:
            return Result.of(current, "already active")
        if entry.name and not entry.settings.quota_bytes and entry.progress.source_quota_bytes:
            settings = Settings()
            settings.CopyFrom(entry.settings)
            settings.quota_bytes = entry.progress.source_quota_bytes
            entry = await update_settings(client, entry, settings)
        return Result.of(await recovery.force_promotion(client, entry, bump_revision, False, host), "promoted")

    steps = {copy.entry.name or DEFAULT: partial(promote, copy.entry) for copy in replicas}
    default = {DEFAULT: steps.pop(DEFAULT)} if DEFAULT in steps else {}
    await results.run(steps, CONCURRENCY)
    await results.run(default, 1)


async def move_all(
    source: CatalogClient,
    target: CatalogClient,
    mover: Callable[[str, Host], Move],
    results: Results,
    *,
    keep_source: bool,
) -> None:
    """Moves every named keyspace that the source serves, including those that are created meanwhile."""

    async def move(name: str, host: Host) -> Result:
        run = mover(name, host)
        return Result.of(await run.run(keep_source=keep_source), "moved", run.pause_s)

    def is_due(name: str) -> bool:
        """Returns whether the source serves the name, or an interrupted move has yet to delete its retired copy."""
        retired = [] if keep_source else [copy.entry for copy in at_source.copies(name) if has_moved_away(copy.entry)]
        return bool(at_source.copies(name, *SERVING)) or any(
            _has_replaced(copy.entry, origin) for origin in retired for copy in at_target.copies(name)
        )

    while not results.unfinished:
        at_source, at_target = await _read_both(source, target, "--to and --endpoints")
        if not (names := [name for name in at_source.named if name not in results.by_name and is_due(name)]):
            break
        await results.run({name: partial(move, name) for name in names}, CONCURRENT_MOVES)


async def abort_moves(
    source: CatalogClient, target: CatalogClient, mover: Callable[[str, Host], Move], results: Results
) -> None:
    """Undoes the unfinished moves. The replicas of a standby stay, unless a move has started to cut over to them."""
    at_source, at_target = await _read_both(source, target, "--to and --endpoints")

    async def abort(origin: Description, host: Host) -> Result:
        await mover(origin.entry.name, host).abort()
        return Result.of(origin, "aborted")

    def is_unfinished(origin: CatalogEntry) -> bool:
        copies = at_target.copies(origin.name, *UNFINISHED)
        return origin.state == CatalogEntry.FROZEN or any(
            entry.lineage == origin.lineage and (not entry.progress.source_id or entry.attempt.phase in IN_PROGRESS)
            for entry in (copy.entry for copy in copies)
        )

    served = [copy for name in at_source.named for copy in at_source.copies(name, *SERVING)]
    steps = {copy.entry.name: partial(abort, copy) for copy in served if is_unfinished(copy.entry)}
    await results.run(steps, CONCURRENCY)
