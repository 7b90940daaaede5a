"""Tells the copies that a restore has retired from those that a move, a cutover or an operator has."""

from __future__ import annotations

from collections.abc import Sequence

from kvorum.pb.operator_pb2 import CatalogEntry

_SERVING = (CatalogEntry.ACTIVE, CatalogEntry.FROZEN)


def state_before_restore(entry: CatalogEntry) -> int | None:
    """Returns None unless a restore has retired the copy. An earlier release promotes without clearing the field."""
    is_current = entry.HasField("restored") and entry.restored.epoch == entry.epoch
    return entry.restored.state if is_current and entry.state == CatalogEntry.RETIRED else None


def awaiting_promotion(entries: Sequence[CatalogEntry]) -> list[CatalogEntry]:
    """Returns, for each name without a serving copy or replica, the newest copy that served until a restore."""
    restored = [entry for entry in entries if state_before_restore(entry) in _SERVING]
    in_use = {entry.name for entry in entries if entry.state in (*_SERVING, CatalogEntry.REPLICA)}
    restored.sort(key=lambda entry: (entry.name, entry.id & 0xFFFFFFFF))  # the lower half of an ID counts creations
    return list({entry.name: entry for entry in restored if entry.name not in in_use}.values())
