"""Replaces the retired copy of a moved keyspace with a tombstone, which has its entry but none of its data.

It uses only changes that every release with keyspaces has: an empty import becomes a replica, is labelled, and is
retired. The caller deletes the moved copy afterwards, so the name is never free in between.
"""

from __future__ import annotations

from hashlib import blake2b

from kvorum.base.protocol.tombstones import is_tombstone, tombstone_label
from kvorum.pb.operator_pb2 import CatalogEntry, ChangeRequest
from kvorum.tools.source.catalog import CatalogClient
from kvorum.tools.source.interfaces import Fenced


async def leave_tombstone(cluster: CatalogClient, moved: CatalogEntry) -> None:
    """Creates the tombstone for a copy, or finishes the one that an interrupted run has begun."""
    nonce = _nonce_for(moved)
    created = await cluster.create(moved.name, moved.settings, moved.lineage, importing=True, nonce=nonce)
    entry, copy = created.entry, cluster.open(created.entry)
    if is_tombstone(entry):
        return
    label = tombstone_label(moved.epoch)
    if created.header.revision > 1 or entry.replicator not in ("", label):
        raise Fenced("a replicator has taken over the unfinished tombstone")
    if entry.state == CatalogEntry.IMPORTING:
        empty = {"revision": 1, "compact_revision": -1}
        changed = await copy.change(entry, ChangeRequest.FINISH_SEED, lambda now: now.state != now.IMPORTING, **empty)
        entry = changed.entry
    if not entry.replicator:
        fields = {"replicator": label, "epoch": moved.epoch}
        entry = (await copy.change(entry, ChangeRequest.CLAIM, lambda now: now.replicator == label, **fields)).entry
    await copy.change(entry, ChangeRequest.RETIRE, is_tombstone)


def is_tombstone_for(entry: CatalogEntry, moved: CatalogEntry) -> bool:
    """Returns whether `leave_tombstone` has created this copy for `moved`. It may be unfinished."""
    return entry.id >> 32 == _nonce_for(moved)


def _nonce_for(moved: CatalogEntry) -> int:
    """The upper half of the tombstone's ID, by which a later run recognizes it."""
    return int.from_bytes(blake2b(moved.id.to_bytes(8), digest_size=4).digest()) >> 1
