"""The states of a keyspace's catalog entry, and the transitions between them.

    REPLICA -- PROMOTE --> ACTIVE -- FREEZE --> FROZEN -- RETIRE --> RETIRED
                           ACTIVE <-- THAW ---- FROZEN

A named keyspace starts as ACTIVE, or as IMPORTING and then becomes ACTIVE or a REPLICA. REPLACE has a log
operation of its own: see `Replica.replace`.

Each transition is conditional on the entry's version and raises it, so a delayed duplicate has no effect.
"""

from __future__ import annotations

from typing import Final

from kvorum import errors
from kvorum.base.protocol.restored import as_restored
from kvorum.errors import ApiError, Code, Status
from kvorum.pb.operator_pb2 import Attempt, CatalogEntry, ChangeRequest, Settings

ACTIVE: Final = CatalogEntry.ACTIVE
REPLICA: Final = CatalogEntry.REPLICA
FROZEN: Final = CatalogEntry.FROZEN
RETIRED: Final = CatalogEntry.RETIRED
IMPORTING: Final = CatalogEntry.IMPORTING

ROW: Final = b"g"
"""The row of the CatalogEntry; absent while all its fields are zero."""

IN_PROGRESS: Final = (Attempt.OPEN, Attempt.SEALED)

MAX_NUMBER: Final = 1 << 62
"""Limit on epochs and bumped revisions, which leaves room to count on."""

_ALLOWED_STATES: Final = {
    ChangeRequest.LINK: (ACTIVE,),
    ChangeRequest.CLAIM: (REPLICA,),
    ChangeRequest.OPEN: (REPLICA,),
    ChangeRequest.SEAL: (REPLICA,),
    ChangeRequest.ABORT: (REPLICA,),
    ChangeRequest.PROMOTE: (REPLICA,),
    ChangeRequest.FREEZE: (ACTIVE,),
    ChangeRequest.THAW: (ACTIVE, FROZEN),
    ChangeRequest.RETIRE: (ACTIVE, REPLICA, FROZEN, RETIRED),
    ChangeRequest.FORCE: (REPLICA, FROZEN, RETIRED),
    ChangeRequest.UPDATE: (ACTIVE, REPLICA, FROZEN, RETIRED, IMPORTING),
    ChangeRequest.DELETE: (ACTIVE, REPLICA, RETIRED, IMPORTING),
    ChangeRequest.FINISH_IMPORT: (IMPORTING,),
    ChangeRequest.FINISH_SEED: (IMPORTING,),
}


def require(condition: object, reason: str) -> None:
    if not condition:
        raise ApiError(Status(Code.FAILED_PRECONDITION, f"kvorum: {reason}"))


def check_version(entry: CatalogEntry, copy_id: int, version: int) -> None:
    if (copy_id, version) != (entry.id, entry.version):
        raise ApiError(errors.ENTRY_CHANGED)


def transition(before: CatalogEntry, request: ChangeRequest, revision: int, lease_count: int) -> CatalogEntry:
    """The entry after `request`, for a copy at `revision` that knows `lease_count` lease TTLs. Raises ApiError."""
    require(request.action in _ALLOWED_STATES, f"unknown action {request.action}")
    require(before.name or request.action < ChangeRequest.UPDATE, "this action requires a named keyspace")
    check_version(before, request.id, request.version)
    action = ChangeRequest.Action.Name(request.action).lower()
    state = CatalogEntry.State.Name(before.state).lower()
    require(before.state in _ALLOWED_STATES[request.action], f'cannot {action} a keyspace in the state "{state}"')
    require(request.epoch < MAX_NUMBER, "the epoch is too large")
    entry = _next_version(before)
    match request.action:
        case ChangeRequest.LINK:
            require(not entry.lineage, "the keyspace is already linked")
            require(request.new_id and request.lineage, "a link requires an ID and a lineage")
            entry.id, entry.lineage = entry.id or request.new_id, request.lineage
        case ChangeRequest.CLAIM:
            require(not request.lineage or entry.lineage in (0, request.lineage), "the source has another lineage")
            entry.lineage = entry.lineage or request.lineage
            entry.epoch = max(entry.epoch, request.epoch)
            entry.replicator = request.replicator
        case ChangeRequest.OPEN:
            require(entry.attempt.phase not in IN_PROGRESS, "another cutover is in progress")
            _open_attempt(entry, request)
        case ChangeRequest.SEAL:
            require(request.revision == revision, f"the replica is at revision {revision}")
            require(request.lease_count == lease_count, f"the replica has {lease_count} leases")
            _advance_attempt(entry, request, Attempt.SEALED)
        case ChangeRequest.ABORT:
            _advance_attempt(entry, request, Attempt.ABORTED)
        case ChangeRequest.PROMOTE:
            require(entry.attempt.phase == Attempt.SEALED, "the cutover is not sealed")
            require(request.revision == revision, f"the replica is at revision {revision}")
            _advance_attempt(entry, request, Attempt.PROMOTED)
            entry.state = ACTIVE
            entry.epoch += 1
        case ChangeRequest.FREEZE:
            require(entry.lineage, "the keyspace is not linked")
            _open_attempt(entry, request)
            entry.state = FROZEN
        case ChangeRequest.THAW if entry.state == FROZEN:
            _advance_attempt(entry, request, Attempt.ABORTED)
            entry.state = ACTIVE
        case ChangeRequest.RETIRE:
            if request.HasField("attempt"):
                require(entry.state == FROZEN, "the keyspace is not frozen")
                _advance_attempt(entry, request, Attempt.PROMOTED)
                entry.ClearField("restored")
            else:
                entry.restored.CopyFrom(CatalogEntry.Restored(state=RETIRED, epoch=entry.epoch))
            entry.state = RETIRED
        case ChangeRequest.FORCE:
            require(request.epoch > entry.epoch, f"the epoch must be above {entry.epoch}")
            require(0 < request.bump_revision < MAX_NUMBER - revision, "the revision bump is out of range")
            require(entry.state == RETIRED or not request.keep_leases, "only a retired keyspace can keep its leases")
            entry.ClearField("attempt")
            entry.ClearField("restored")
            entry.state, entry.epoch = ACTIVE, request.epoch
        case ChangeRequest.UPDATE:
            check_settings(request.settings)
            entry.settings.CopyFrom(request.settings)
        case ChangeRequest.DELETE:
            require(entry.state != REPLICA or entry.attempt.phase not in IN_PROGRESS, "a cutover is in progress")
            entry.state = RETIRED
        case ChangeRequest.FINISH_IMPORT | ChangeRequest.FINISH_SEED:
            is_complete = (request.revision, request.lease_count) == (
                max(revision, request.compact_revision),
                lease_count,
            )
            require(is_complete, f"the import is incomplete, at revision {revision} with {lease_count} leases")
            require(request.revision < MAX_NUMBER, "the revision is too large")
            entry.imported_row = b""
            if request.action == ChangeRequest.FINISH_IMPORT:
                entry.state, entry.epoch = ACTIVE, 1
            else:
                require(not lease_count, "a replica gets its leases during the cutover")
                entry.state = REPLICA
    return entry


def check_settings(settings: Settings) -> None:
    retentions = (settings.retention_seconds, settings.retention_revisions)
    require(min(settings.quota_bytes, *retentions) >= 0, "a quota or retention cannot be negative")
    require(not all(retentions), "the retention is either a time or a number of revisions")


def retired_entry(before: CatalogEntry) -> CatalogEntry:
    """The entry after a restore or --force-new-cluster: the data may predate a cutover."""
    return _next_version(as_restored(before))


def successor_entry(imported: CatalogEntry, old: CatalogEntry) -> CatalogEntry:
    """The entry of a copy that replaces `old`. Proxies prefer it, because it has the next epoch of the same lineage."""
    entry = CatalogEntry()
    entry.CopyFrom(imported)
    entry.lineage, entry.epoch = old.lineage, old.epoch + 1
    entry.settings.CopyFrom(old.settings)
    return entry


def _next_version(before: CatalogEntry) -> CatalogEntry:
    entry = CatalogEntry()
    entry.CopyFrom(before)
    entry.version += 1
    return entry


def _open_attempt(entry: CatalogEntry, request: ChangeRequest) -> None:
    require(request.attempt.id, "an attempt requires an ID")
    entry.attempt.CopyFrom(request.attempt)
    entry.attempt.phase = Attempt.OPEN


def _advance_attempt(entry: CatalogEntry, request: ChangeRequest, phase: Attempt.Phase) -> None:
    attempt = entry.attempt
    require(attempt.id == request.attempt.id and attempt.phase in IN_PROGRESS, "this cutover is not in progress")
    attempt.phase = phase
