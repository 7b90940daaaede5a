"""Recognizes a *tombstone*: the empty, retired copy that a move leaves in place of a keyspace's data.

It reserves the name, so that `kvorumctl cluster apply` cannot create an empty twin. Members list it only on request.
It has the lineage, epoch and settings of the moved copy, so to earlier releases it looks like a `--keep-source` copy.
"""

from kvorum.pb.operator_pb2 import CatalogEntry


def tombstone_label(epoch: int) -> str:
    """The `replicator` of a tombstone. A promotion raises the epoch, so a copy that has served never matches."""
    return f"tombstone at epoch {epoch}"


def is_tombstone(entry: CatalogEntry) -> bool:
    return entry.state == CatalogEntry.RETIRED and entry.replicator == tombstone_label(entry.epoch)


def bare_tombstone(entry: CatalogEntry) -> CatalogEntry:
    """The entry without its settings, for another cluster: nothing there would ever release its identities."""
    bare = CatalogEntry()
    bare.CopyFrom(entry)
    bare.ClearField("settings")
    return bare
