"""Aborts a cutover, and forces state changes after the loss of one side: `replica abort`, `promote` and `retire`.

A *cutover* replaces a source with its *replica*, a copy that has applied the source's events. It records an *attempt*
in the replica's catalog entry, *freezes* the source so that it rejects writes, and then promotes the replica. An abort
first closes the attempt, which rules out the promotion, and only then *thaws* the source, so that two copies never
accept writes together. An abort is rejected once the replica is promoted, or if --source leads to another cluster than
the attempt's.

`force_promotion` activates a copy without consulting its source, and so can lose writes. `retire` makes a copy reject
clients for good. Only an operator's explicit command calls these two. This module deletes no copy.
"""

from __future__ import annotations

from collections.abc import Callable

from kvorum.base.protocol.bumps import WRONG_CLOCK, clock_revision, is_clock_behind, recovery_revision
from kvorum.pb.operator_pb2 import Attempt, CatalogEntry, ChangeRequest, Description
from kvorum.tools.source.etcd import EtcdSource, Source, open_source
from kvorum.tools.source.interfaces import IN_PROGRESS, Connection, Host, ReplicationError, TransientError
from kvorum.tools.source.operator_client import OperatorClient, state_name


def frozen_notice(abort_command: str) -> str:
    """Returns the warning that a command logs whenever it exits and may leave the source frozen."""
    return f"The source may still be frozen, and then rejects all writes. To return to it, run:\n  {abort_command}"


def in_phase(attempt: Attempt, phase: Attempt.Phase) -> Callable[[CatalogEntry], bool]:
    """Returns a predicate for whether a catalog entry records this attempt in this phase."""
    return lambda entry: (entry.attempt.id, entry.attempt.phase) == (attempt.id, phase)


def is_source_of(source: Description, attempt: Attempt) -> bool:
    return (source.header.cluster_id, source.entry.id) == (attempt.source_cluster_id, attempt.source_id)


async def source_of(connection: Connection, attempt: Attempt) -> Source:
    """Returns a client for the attempt's source. Raises ReplicationError if the connection leads to another copy."""
    source = await open_source(connection) if attempt.source_id else EtcdSource(connection)
    if not is_source_of(await source.position(), attempt):
        raise ReplicationError(f"--source must name members of the cutover's source, {attempt.source_cluster_id:x}")
    return source


async def abort_attempt(source: Source, target: OperatorClient, attempt: Attempt) -> None:
    """Rules out the attempt's promotion, and only then thaws the source."""
    entry = await close_attempt(target, attempt)
    assert entry.state == CatalogEntry.REPLICA and not _is_in_progress(entry, attempt), "the attempt must be closed"
    await source.thaw(attempt)


def _is_in_progress(entry: CatalogEntry, attempt: Attempt) -> bool:
    return entry.attempt.id == attempt.id and entry.attempt.phase in IN_PROGRESS


async def close_attempt(target: OperatorClient, attempt: Attempt) -> CatalogEntry:
    """Rules out the attempt's promotion, and returns the replica's entry. Raises if the copy is no longer a replica."""
    entry = (await target.describe()).entry
    while entry.state == CatalogEntry.REPLICA and _is_in_progress(entry, attempt):
        entry = (await target.change(entry, ChangeRequest.ABORT, lambda _: True, attempt=attempt)).entry
    _require_abortable(entry)
    return entry


def _require_abortable(entry: CatalogEntry) -> None:
    if entry.state != CatalogEntry.REPLICA:
        raise ReplicationError(f"cannot abort: the cluster at --endpoints is {state_name(entry)}, not a replica")


async def abort(connection: Connection, target: OperatorClient, on_failure: Callable[[], None] = lambda: None) -> bool:
    """Aborts the replica's latest attempt and thaws its source. Returns False if the replica has never had an attempt.

    `on_failure` is called if an error may leave the source frozen.
    """
    entry = (await target.describe()).entry
    _require_abortable(entry)
    if not entry.attempt.id:
        return False
    try:
        await _abort(connection, target, entry)
    except BaseException:
        on_failure()
        raise
    return True


async def _abort(connection: Connection, target: OperatorClient, entry: CatalogEntry) -> None:
    attempt = entry.attempt
    try:
        source = await source_of(connection, attempt)
    except TransientError as error:
        if attempt.source_id:
            raise
        # A stopped etcd may start again only when no delayed PROMOTE can succeed.
        await close_attempt(target, attempt)
        advice = "The cutover is closed. Start etcd, and run `replica abort` again to disarm its alarm"
        raise ReplicationError(f"{error}\n{advice}") from None
    await abort_attempt(source, target, attempt)
    current = (await target.describe()).entry
    if (
        attempt.phase in IN_PROGRESS
        and current.state == CatalogEntry.REPLICA
        and current.replicator == entry.replicator
    ):
        # This removes the cutover's name from the entry, so that the next replicator need not wait for it.
        await target.change(current, ChangeRequest.CLAIM, lambda _: True)


def revision_from_clock(source: int, host: Host) -> int:
    """Returns the revision at which a recovery continues from data that ends at `source`. It warns of a wrong clock."""
    clock = clock_revision(host.now_ms())
    if is_clock_behind(source, clock):
        host.warn(f"Warning: {WRONG_CLOCK}")
    return recovery_revision(source, clock)


async def force_promotion(
    target: OperatorClient, entry: CatalogEntry, bump_revision: int | None, keep_leases: bool, host: Host
) -> Description:
    """Activates a copy without its source, and returns its new description.

    The revision rises by `bump_revision`, or with None to the clock's value, so that clients do not see one revision
    twice with different contents. The *epoch*, by which proxies choose among the copies of a keyspace, rises above any
    that another copy may have.
    """
    assert bump_revision is None or bump_revision > 0, "the source may have issued revisions that this copy lacks"
    if bump_revision is None:
        revision = (await target.describe()).header.revision
        bump_revision = revision_from_clock(revision, host) - revision
    epoch = entry.epoch + 2  # A cutover that this copy does not know of may have used the next epoch.
    if entry.name:
        # Proxies never return to a lower epoch, and a backup may predate any number of moves and earlier restores.
        epoch = max(epoch, host.now_ms())
    return await target.change(
        entry,
        ChangeRequest.FORCE,
        lambda current: (current.state, current.epoch) == (CatalogEntry.ACTIVE, epoch),
        epoch=epoch,
        bump_revision=bump_revision,
        keep_leases=keep_leases,
    )


async def retire(target: OperatorClient, entry: CatalogEntry) -> None:
    """Makes a copy reject all clients until a forced promotion, and keeps its data.

    Raises Fenced if the entry has changed since the caller read it, unless the copy is retired by then.
    """
    assert entry.state != CatalogEntry.RETIRED, "a retired copy is not retired again"
    await target.change(entry, ChangeRequest.RETIRE, lambda current: current.state == CatalogEntry.RETIRED)
