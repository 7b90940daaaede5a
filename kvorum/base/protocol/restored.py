"""Tells the copies that a restore has retired from those that a move, a cutover or an operator has."""

from __future__ import annotations

from collections.abc import Sequence

from kvorum.pb.operator_pb2 import Attempt, CatalogEntry

_SERVING = (CatalogEntry.ACTIVE, CatalogEntry.FROZEN)


def as_restored(before: CatalogEntry) -> CatalogEntry:
    """Returns the entry as a restore retires it, with a record of the state that it had."""
    entry = CatalogEntry()
    entry.CopyFrom(before)
    if before.state != CatalogEntry.RETIRED:
        entry.restored.CopyFrom(CatalogEntry.Restored(state=before.state, epoch=before.epoch))
    entry.state = CatalogEntry.RETIRED
    return entry


def state_before_restore(entry: CatalogEntry) -> int | None:
    """Returns RETIRED if an operator has retired the copy, and None if no restore has either.

    An earlier release promotes without clearing the field, so the epoch must match.
    """
    is_current = entry.HasField("restored") and entry.restored.epoch == entry.epoch
    return entry.restored.state if is_current and entry.state == CatalogEntry.RETIRED else None


def has_unknown_cause(entry: CatalogEntry) -> bool:
    """Returns whether an earlier release has retired the copy, for a restore or an operator: it recorded neither."""
    has_moved = entry.attempt.phase == Attempt.PROMOTED and entry.attempt.target_id != entry.id
    return entry.state == CatalogEntry.RETIRED and not has_moved and state_before_restore(entry) is None


def awaiting_promotion(entries: Sequence[CatalogEntry]) -> list[CatalogEntry]:
    """Returns, for each name without a serving copy or replica, the newest copy that served until a restore."""
    restored = [entry for entry in entries if state_before_restore(entry) in _SERVING]
    in_use = {entry.name for entry in entries if entry.state in (*_SERVING, CatalogEntry.REPLICA)}
    restored.sort(key=lambda entry: (entry.name, entry.id & 0xFFFFFFFF))  # the lower half of an ID counts creations
    return list({entry.name: entry for entry in restored if entry.name not in in_use}.values())
