"""Performs a cutover: makes a replica the active copy of a keyspace in place of its source, without losing a write.

A *replica* is a copy that applies the source's events and rejects clients. Its *catalog entry*, a replicated record in
its cluster, holds the latest *attempt* at a cutover with that attempt's phase. The steps are:

    replica:  CLAIM  OPEN          copy the rest  SEAL               PROMOTE
    source:                freeze                       stop (etcd)           RETIRE (kvorum)

- CLAIM makes this process the replica's only writer, and OPEN records a new attempt.
- The *freeze* makes the source reject writes. etcd is frozen with a CORRUPT alarm, kvorum through its own entry.
- SEAL records that the replica has the frozen source's last revision, leases and users.
- PROMOTE activates the replica. A frozen etcd still serves reads and renews leases, so it must be stopped first.
- RETIRE makes a kvorum source reject clients for good. Its data stays: a cutover deletes no copy.

The replica's entry decides the outcome. PROMOTE and ABORT exclude each other, and the source is *thawed*, so that it
accepts writes again, only after ABORT. A failure before the seal aborts the attempt, and so does a source that is found
to have changed after the seal. Any other failure leaves the attempt for a rerun to finish.

A cutover is rejected before the freeze if the replica is not a copy of the source or does not catch up, if another
cutover is running, if an alarm is in the way, or if data would stay behind without the operator's consent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from enum import Enum, auto
from typing import Any, Final, NamedTuple, NoReturn

from kvorum.pb.operator_pb2 import Attempt, CatalogEntry, ChangeRequest, Changes, Description
from kvorum.pb.rpc_pb2 import AlarmType
from kvorum.tools.replication.checks import (
    CheckedPair,
    check_pair,
    require_capacity,
    require_replica,
    require_same_access,
)
from kvorum.tools.replication.claim import CUTOVER, Claim, already_running, is_replicator_alive
from kvorum.tools.replication.leftovers import LeftoverChecker
from kvorum.tools.replication.pipeline import Pipeline
from kvorum.tools.replication.recovery import abort_attempt, frozen_notice, in_phase, is_source_of, source_of
from kvorum.tools.replication.session import ReplicationSession
from kvorum.tools.replication.shutdown import ShutdownDetector
from kvorum.tools.source.etcd import USERS_CHANGED, EtcdSource, Source, corrupt_alarms, open_source
from kvorum.tools.source.interfaces import (
    IN_PROGRESS,
    MAX_ATTEMPTS,
    Connection,
    Fenced,
    Host,
    ReplicationError,
    TransientError,
    listening_endpoints,
)
from kvorum.tools.source.operator_client import OperatorClient, auth_version, is_frozen_by
from kvorum.tools.tasks import run_with_background

CAUGHT_UP_S: Final = 0.25
"""The source is frozen once a catch-up takes at most this long, or an eighth of the freeze timeout if that is more."""
CATCH_UP_ROUNDS: Final = 50
"""The cutover fails after this many slower catch-ups."""
FIRST_EVENT_TIMEOUT_S: Final = 60.0
LEASES_PER_WRITE: Final = 10_000
SOURCE_CHECK_INTERVAL_S: Final = 0.5

UNFINISHED_HINT: Final = "Run `replica cutover` again to finish, or `replica abort` to return to the source"
_NO_PEER_PORT: Final = (
    "Cannot check the peer port of every etcd member, so a member may still serve at another client URL: "
    "stop etcd with SIGKILL, or wait until its processes have exited"
)
_WRITE_DURING_FREEZE: Final = "the source has accepted a write during the freeze"


class CutoverOptions(NamedTuple):
    """The operator's choices for one cutover. `abort_command` is the command line that warnings recommend."""

    freeze_timeout_s: float
    """The limit on the final copy from a frozen kvorum source, whose clients cannot renew leases meanwhile."""
    stop_source: Callable[[Sequence[str]], Coroutine[Any, Any, None]] | None
    """A function that stops the etcd members at the given endpoints for good, or raises ReplicationError."""
    stop_is_required: bool = False
    """Whether the operator relies on `stop_source` being called. A kvorum source is then an error."""
    copies_settings: bool = False
    """Whether the replica takes over the frozen source's settings, such as its quota and retention."""
    stop_problem: str = ""
    """The reason why `stop_source` would fail, if that is known in advance."""
    abort_command: str = "kvorumctl replica abort"
    leftovers: LeftoverChecker | None = None
    """The check for data that would stay at the source. It is None where nothing can stay, as in a move."""


class _Stage(Enum):
    """How far a run knows the cutover to have come."""

    PREPARING = auto()
    """The run checks both sides and catches up. It has not frozen the source."""
    OPEN = auto()
    """The replica has recorded this run's attempt, so the source may be frozen."""
    SEALED = auto()
    """The replica has everything that the frozen source has."""
    PROMOTED = auto()
    """The replica is active. Only the retirement of the source remains."""


class Cutover:
    """One run of `replica cutover`. It can continue after any step of an earlier run.

    A run passes through the stages of `_Stage` in order. If it finds a sealed or promoted attempt, it skips to that
    stage. If it finds an open one, it aborts that attempt and starts a new one.

    Invariants:
    - The source is frozen only after the replica has recorded the attempt, so that an abort can always find the freeze.
    - The replica is promoted only after the seal, and not once this run has seen the source change.
    - The source is retired only after the promotion.
    - `_may_be_frozen` is set before the freeze is sent, so that every failed run can warn the operator.
    """

    def __init__(self, source: Connection, target: OperatorClient, host: Host, options: CutoverOptions) -> None:
        self._connection = source
        self._target = target
        self._host = host
        self._options = options
        self._now = asyncio.get_running_loop().time
        self._claim: Claim | None = None
        self._attempt: Attempt | None = None
        self._source_change = ""
        """A description of how etcd has changed while it was being stopped. It is empty if no change was seen."""
        self._frozen_at: float | None = None
        self._peers: list[str] = []
        """The peer URLs of etcd's members that can be checked for an open port."""
        self._stage = _Stage.PREPARING
        self._may_be_frozen = False
        self.pause_s: float | None = None
        """The time from the freeze to the promotion, if this run did both."""

    async def dry_run(self) -> CheckedPair:
        """Runs the checks, and changes nothing."""
        entry = (await self._target.describe()).entry
        require_replica(entry)
        if entry.attempt.phase in IN_PROGRESS:
            self._host.info(frozen_notice(self._options.abort_command))
            raise ReplicationError(f"a cutover is in progress. {UNFINISHED_HINT}")
        source = await open_source(self._connection)
        if entry.attempt.phase == Attempt.ABORTED and source.is_frozen(await source.describe(), entry.attempt):
            self._host.info(frozen_notice(self._options.abort_command))
            raise ReplicationError("the abort of the last cutover has not reached the source")
        pair = await check_pair(source, self._target, self._host, thorough=True)
        await self._check_source(source, pair)
        return pair

    async def run(self) -> Description:
        """Performs or finishes the cutover, and returns the description of the promoted replica."""
        try:
            return await self._run()
        except BaseException:
            if self._may_be_frozen and self._stage is _Stage.PROMOTED:
                self._host.info("The source may still be frozen. Run the command again to retire it")
            elif self._may_be_frozen:
                self._host.info(frozen_notice(self._options.abort_command))
            raise

    async def _run(self) -> Description:
        replica = await self._target.describe()
        entry = replica.entry
        self._may_be_frozen = entry.state == CatalogEntry.REPLICA and entry.attempt.phase in IN_PROGRESS
        if entry.state != CatalogEntry.ACTIVE or entry.attempt.phase != Attempt.PROMOTED:
            require_replica(entry)
            if entry.attempt.phase == Attempt.SEALED:
                await self._check_sealed(replica)
                self._stage = _Stage.SEALED
            else:
                replica = await self._prepare(entry)
            replica = await self._promote(replica)
        self._stage = _Stage.PROMOTED
        self._may_be_frozen = True
        if replica.entry.attempt.source_id:
            await self._retire(replica.entry.attempt)
        self._may_be_frozen = False
        return replica

    async def _check_source(self, source: Source, pair: CheckedPair) -> list[str]:
        """Raises unless the source can be frozen and replaced. Returns the endpoints to stop, which only etcd has."""
        _require_unfrozen(source, pair.source)
        require_same_access(pair.source, pair.replica)
        if self._options.leftovers is not None:
            await self._options.leftovers.check(source, pair.source, pair.replica)
        source_header = pair.source.header
        replica_header = pair.replica.header
        if source_header.cluster_id == replica_header.cluster_id and source_header.raft_term > replica_header.raft_term:
            self._host.info("The replica has the source's cluster ID and a lower term: restart clients such as Patroni")
        if source.freezes_with_alarm:
            if self._options.stop_problem:
                raise ReplicationError(self._options.stop_problem)
            endpoints = await source.member_endpoints()
            await source.read_quotas(endpoints, self._host)
            self._peers = await source.peer_endpoints(endpoints)
            if len(self._peers) < len(endpoints):
                self._host.warn(_NO_PEER_PORT)
            return endpoints
        if self._options.stop_is_required:
            raise ReplicationError("--stop-source is only for etcd: the cutover retires a kvorum source")
        return []

    async def _prepare(self, entry: CatalogEntry) -> Description:
        """Cleans up after an earlier attempt, takes a new one up to the seal, and returns the sealed replica.

        After an error it tries to abort the new attempt, so that the source accepts writes again.
        """
        if entry.replicator.startswith(CUTOVER) and await is_replicator_alive(self._target, entry):
            raise already_running(entry)
        source = await open_source(self._connection)
        if entry.attempt.phase == Attempt.OPEN:
            await abort_attempt(await source_of(self._connection, entry.attempt), self._target, entry.attempt)
            self._may_be_frozen = False
            if source.freezes_with_alarm:
                current = await source.describe()
                replica = await self._target.describe()
                if auth_version(current.users) != auth_version(replica.users):
                    raise ReplicationError(USERS_CHANGED)
        elif entry.attempt.phase == Attempt.ABORTED and is_source_of(await source.position(), entry.attempt):
            self._may_be_frozen = True
            # The abort may not have reached the source, and the next attempt overwrites the only record of this one.
            await source.thaw(entry.attempt)
            self._may_be_frozen = False
        pair = await check_pair(source, self._target, self._host)
        if pair.replica.entry.attempt.id != entry.attempt.id:
            raise already_running(pair.replica.entry)
        endpoints = await self._check_source(source, pair)
        if endpoints and self._options.stop_source is None:
            raise ReplicationError("etcd must be stopped during the cutover: pass --stop-source, or use a terminal")
        pipeline = Pipeline(source, (await self._target.describe()).header.revision)
        try:
            return await run_with_background(self._claim_and_seal(source, pair, pipeline, endpoints), pipeline.read())
        except (ReplicationError, asyncio.CancelledError) as error:
            await self._roll_back(source, error)
            raise

    async def _roll_back(self, source: Source, cause: BaseException) -> None:
        """Aborts this run's attempt and releases its claim, if it has them. A failure to do so is logged."""
        if self._attempt is not None:
            # A second signal kills the process, so the operator gets the advice first.
            if self._may_be_frozen and isinstance(cause, asyncio.CancelledError):
                self._host.info(
                    f"Aborting. If this is interrupted, thaw the source with: {self._options.abort_command}"
                )
            try:
                await abort_attempt(source, self._target, self._attempt)
                self._may_be_frozen = False
                self._host.info("Aborted the cutover")
            except ReplicationError as error:
                self._host.warn(
                    f"Cannot abort the cutover, so the source may reject writes: {error}. {UNFINISHED_HINT}"
                )
        if self._claim is not None:
            await self._claim.release(cause)

    async def _claim_and_seal(
        self, source: Source, pair: CheckedPair, pipeline: Pipeline, endpoints: list[str]
    ) -> Description:
        start = pipeline.received_revision
        if (await source.position()).header.revision > start:
            # The claim stops the follower. Until this watch delivers, only the follower's is safe from a compaction.
            try:
                async with asyncio.timeout(FIRST_EVENT_TIMEOUT_S):
                    await pipeline.wait_until(lambda: pipeline.received_revision > start)
            except TimeoutError:
                raise TransientError(f"the source did not send revision {start + 1}") from None
        claim = self._claim = await self._claim_replica(source, pair)
        session = ReplicationSession(source, claim, pipeline, pair, self._host)
        return await session.run(
            run_with_background(self._seal(source, session, claim, endpoints), claim.send_heartbeats())
        )

    async def _claim_replica(self, source: Source, pair: CheckedPair) -> Claim:
        """Claims the replica. It retries if a follower has started or stopped since the checks, but yields to a
        cutover."""
        while True:
            try:
                return await Claim.acquire(source, self._target, pair, CUTOVER, self._host)
            except Fenced:
                current = await self._target.describe()
                require_replica(current.entry)
                if (
                    current.entry.replicator.startswith(CUTOVER)
                    or current.entry.attempt.id != pair.replica.entry.attempt.id
                ):
                    raise
                pair = pair._replace(replica=current)

    async def _seal(
        self, source: Source, session: ReplicationSession, claim: Claim, endpoints: list[str]
    ) -> Description:
        """Catches up, opens an attempt, freezes the source and copies the rest. Returns the sealed replica."""
        self._host.info(f"Catching up from revision {claim.revision}")
        await session.verify()
        source_state = await self._catch_up_before_freeze(source, session)
        _require_unfrozen(source, source_state)
        require_capacity(source_state, await claim.refresh())
        attempt = self._attempt = Attempt(
            id=self._host.new_id(),
            source_cluster_id=source_state.header.cluster_id,
            source_id=source_state.entry.id,
            source_version=source_state.entry.version,
            target_id=claim.entry.id,
            source_endpoints=endpoints,
        )
        await claim.change(ChangeRequest.OPEN, in_phase(attempt, Attempt.OPEN), attempt=attempt)
        self._stage = _Stage.OPEN
        self._host.info("Freezing the source")
        self._frozen_at = self._now()
        self._may_be_frozen = True
        try:
            async with asyncio.timeout(None if endpoints else self._options.freeze_timeout_s):
                return await self._freeze_and_copy_rest(source, session, claim, attempt)
        except TimeoutError:
            raise TransientError("the final copy took longer than --freeze-timeout") from None

    async def _catch_up_before_freeze(self, source: Source, session: ReplicationSession) -> Description:
        """Repeats the catch-up until it is quick, so that the freeze is short. Returns the source's description."""
        verifications = 0
        for _ in range(CATCH_UP_ROUNDS):
            source_state = await source.describe()
            started_at = self._now()
            await session.copy_users(source_state)
            await session.copy_cluster_settings(source_state)
            await _copy_released_names(session, source_state)
            if not session.is_intact(await session.catch_up()) and verifications < MAX_ATTEMPTS:
                verifications += 1
                await session.verify()
            elif self._now() - started_at <= max(CAUGHT_UP_S, self._options.freeze_timeout_s / 8):
                return source_state
        raise TransientError("the replica does not catch up: reduce the source's writes, or raise --freeze-timeout")

    async def _freeze_and_copy_rest(
        self, source: Source, session: ReplicationSession, claim: Claim, attempt: Attempt
    ) -> Description:
        assert self._stage is _Stage.OPEN, "the replica must record the attempt before the freeze"
        assert self._attempt is attempt and self._may_be_frozen, "a failure must be able to undo the freeze"
        final = await source.freeze(attempt)
        if not source.is_frozen(final, attempt):
            raise ReplicationError("another cutover, an abort or an alarm interfered at the source")
        if self._options.leftovers is not None:
            await self._options.leftovers.recheck(source, final)
        revision = final.header.revision
        leases = final.leases
        await session.wait_for_revision(revision)
        for start in range(0, len(leases), LEASES_PER_WRITE):
            await claim.send(Changes(leases=leases[start : start + LEASES_PER_WRITE]))
        await session.copy_users(final)
        await session.copy_cluster_settings(final)
        await _copy_released_names(session, final)
        await session.compact(final.compact_revision)
        if not session.is_intact(final):
            await session.verify()
        settings = final.entry.settings
        # The settings are copied last, because the source's quota may raise a NOSPACE alarm at the replica.
        if self._options.copies_settings and claim.entry.settings != settings:
            await claim.change(ChangeRequest.UPDATE, lambda current: current.settings == settings, settings=settings)
        await claim.report_progress()
        replica = await claim.refresh()
        if source.freezes_with_alarm and auth_version(replica.users) != auth_version(final.users):
            raise ReplicationError(USERS_CHANGED)
        if change := _describe_source_change(source, await source.describe(), replica):
            raise ReplicationError(change)
        sealed = in_phase(attempt, Attempt.SEALED)
        await claim.change(ChangeRequest.SEAL, sealed, attempt=attempt, revision=revision, lease_count=len(leases))
        self._stage = _Stage.SEALED
        self._host.info(f"Copied the final revision {revision} and {len(leases)} leases")
        replica.entry.CopyFrom(claim.entry)
        return replica

    async def _check_sealed(self, replica: Description) -> None:
        """Checks that the source is unchanged since an earlier run's seal: it may have been thawed by force.

        A kvorum source must respond. etcd need not, because the earlier run may have stopped it already.
        """
        attempt = replica.entry.attempt
        if attempt.source_id or await listening_endpoints(self._connection, attempt.source_endpoints):
            try:
                source = await source_of(self._connection, attempt)
                if source.freezes_with_alarm:
                    self._peers = await source.peer_endpoints(attempt.source_endpoints)
                current = await source.describe()
            except TransientError:
                if len(await listening_endpoints(self._connection, attempt.source_endpoints)) == len(
                    attempt.source_endpoints
                ):
                    raise
            else:
                if change := _describe_source_change(source, current, replica):
                    await self._reject_seal(source, attempt, change)
                # A freeze stops neither etcd's v2 writes nor the creation of keyspaces.
                if self._options.leftovers is not None:
                    await self._options.leftovers.check(source, current, replica)

    async def _reject_seal(self, source: Source, attempt: Attempt, change: str) -> NoReturn:
        """Aborts an attempt whose source has changed, so that no rerun promotes it once the source has stopped."""
        text = f"the source has changed since the final copy, so keep it running, or start it again: {change}"
        try:
            await abort_attempt(source, self._target, attempt)
            self._may_be_frozen = False
        except ReplicationError as error:
            text += f". Run `replica abort` before another cutover: {error}"
        raise ReplicationError(text)

    async def _promote(self, replica: Description) -> Description:
        """Stops an etcd source, promotes the sealed replica and returns it. It aborts if etcd changes meanwhile."""
        attempt = replica.entry.attempt
        try:
            if not attempt.source_id:
                await self._stop_etcd(replica)
            if not self._source_change:
                assert self._stage is _Stage.SEALED, "only a sealed replica is promoted"
                assert attempt.source_id or self._options.stop_source, "etcd must be stopped before the promotion"
                promoted = await self._target.change(
                    replica.entry,
                    ChangeRequest.PROMOTE,
                    in_phase(attempt, Attempt.PROMOTED),
                    attempt=attempt,
                    revision=replica.header.revision,
                )
        except ReplicationError as error:
            if not self._source_change:
                raise ReplicationError(f"{error}\nThe cutover is unfinished. {UNFINISHED_HINT}") from None
        if self._source_change:
            await self._reject_seal(EtcdSource(self._connection), attempt, self._source_change)
        if self._frozen_at is not None:
            self.pause_s = self._now() - self._frozen_at
        return promoted

    async def _stop_etcd(self, replica: Description) -> None:
        """Has the operator stop etcd, and waits until it has stopped. It sets `_source_change` if etcd changes
        first."""
        # Closed ports are no substitute for the operator's confirmation: the members may be restarting, or cut off.
        if (stop_source := self._options.stop_source) is None:
            raise ReplicationError("confirm that etcd is stopped for good: pass --stop-source, or use a terminal")
        endpoints = replica.entry.attempt.source_endpoints
        shutdown = ShutdownDetector(self._connection, endpoints, self._peers, replica.header.revision)

        async def stop() -> None:
            await shutdown.wait_until_held()
            await stop_source(endpoints)
            await shutdown.wait_until_stopped()

        try:
            await run_with_background(stop(), shutdown.hold_streams(), self._watch_for_source_change(replica))
        finally:
            if shutdown.saw_write:
                self._source_change = _WRITE_DURING_FREEZE

    async def _watch_for_source_change(self, replica: Description) -> None:
        """Polls etcd for as long as it responds, and returns once its alarms, revision or users have changed."""
        source = EtcdSource(self._connection)
        attempt = replica.entry.attempt
        while not self._source_change:
            await asyncio.sleep(SOURCE_CHECK_INTERVAL_S)
            try:
                current = await source.describe()
            except ReplicationError:
                continue  # An error is expected, since etcd is being stopped.
            if is_source_of(current, attempt):
                self._source_change = _describe_source_change(source, current, replica)

    async def _retire(self, attempt: Attempt) -> None:
        """Retires the kvorum source that this attempt has frozen. A source that is already retired is accepted."""
        assert self._stage is _Stage.PROMOTED, "the source is retired only after the promotion"
        source = OperatorClient(self._connection)
        try:
            entry = (await source.describe()).entry
            if is_frozen_by(entry, attempt):
                await source.change(entry, ChangeRequest.RETIRE, in_phase(attempt, Attempt.PROMOTED), attempt=attempt)
            elif entry.id != attempt.source_id:
                raise ReplicationError("--source names another cluster")
            elif entry.state != CatalogEntry.RETIRED:
                raise ReplicationError("it was activated by force, so run `replica retire` on one of the two")
        except ReplicationError as error:
            raise ReplicationError(f"the replica is promoted, but its source was not retired: {error}") from None


def _require_unfrozen(source: Source, source_state: Description) -> None:
    if source_state.entry.state != CatalogEntry.ACTIVE:
        raise ReplicationError("the source is frozen by another cutover")
    if corrupt_alarms(source_state):
        raise ReplicationError("the source has a CORRUPT alarm, from corruption or from another cutover")
    if source_state.alarms and source.freezes_with_alarm:  # Disarming it later would end the freeze.
        raise ReplicationError(
            f"etcd has a {AlarmType.Name(source_state.alarms[0].alarm)} alarm: resolve and disarm it"
        )


async def _copy_released_names(session: ReplicationSession, source: Description) -> None:
    if not await session.copy_released_names(source):
        raise ReplicationError("upgrade the target first, or the source's released names reach its default keyspace")


def _describe_source_change(source: Source, current: Description, replica: Description) -> str:
    """Returns how the source differs from the replica's final state, or an empty string if it does not."""
    if not source.is_frozen(current, replica.entry.attempt):
        return "the source was thawed, by an abort or by a change of its alarms"
    if current.header.revision != replica.header.revision:
        return _WRITE_DURING_FREEZE
    if auth_version(current.users) != auth_version(replica.users):
        return USERS_CHANGED if source.freezes_with_alarm else "the source's users or roles have changed"
    return ""
