"""Arranges the rows of keyspaces into the buckets of a snapshot file, for members and for the backup's export.

Every file has all of etcd's buckets, even empty ones, because etcd's tools expect each to exist. Members, versions and
the Raft index are left out, so that a restored cluster does not inherit them. The file of a whole cluster also has the
Raft term, where etcd 3.5 keeps it, so that a restored cluster can start above it. `contents` describes the further
buckets, which etcd ignores.

Buckets are yielded in the order of their names, which is how they must be written.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from heapq import merge
from operator import itemgetter
from typing import Final, NamedTuple

from kvorum.base.etcd_files.contents import (
    CATALOG_BUCKET,
    CATALOG_CREATED,
    CATALOG_ENTRY,
    CATALOG_IDS,
    CATALOG_ORIGIN,
    CATALOG_RELEASED,
    CATALOG_SETTINGS,
    CATALOG_SOURCE,
    ETCD_BUCKETS,
    V2_BUCKET,
    Bucket,
    nest_keyspace,
    settings_bucket,
)
from kvorum.base.etcd_files.writer import Row
from kvorum.pb.operator_pb2 import CatalogEntry

FINISHED: Final = b"finishedCompactRev"
SCHEDULED: Final = b"scheduledCompactRev"


class KeyspaceRows(NamedTuple):
    """The data of one keyspace in etcd's row formats, each part sorted by key. `leases` is read after `history`."""

    history: Iterable[Row]
    leases: Iterable[Row]
    auth_state: Iterable[Row]
    users: Iterable[Row]
    roles: Iterable[Row]
    alarms: Iterable[Row]
    finished_compaction: int
    scheduled_compaction: int
    """Both are revisions, or -1 for none. The server that opens the file finishes a compaction that is in progress."""


class CatalogRows(NamedTuple):
    """A cluster's catalog. An empty value is left out of the file."""

    created: bytes
    """The number of named keyspaces that were ever created, in four bytes."""
    default_entry: bytes
    named_entries: Mapping[int, bytes]
    """The serialized entries by keyspace ID, in rising order."""
    origin: bytes = b""
    settings: bytes = b""
    released: bytes = b""
    source: bytes = b""


def keyspace_file(rows: KeyspaceRows, entry: CatalogEntry | None) -> Iterator[Bucket]:
    """Yields the buckets of a file with one keyspace. `entry` is that of a named keyspace, or None."""
    settings = [] if entry is None else [settings_bucket(entry)]
    yield from merge(_etcd_buckets(rows), settings, key=itemgetter(0))


def cluster_file(
    default: KeyspaceRows,
    term: int,
    catalog: CatalogRows,
    read_named: Callable[[int], KeyspaceRows],
    v2_rows: Iterable[Row] | None,
) -> Iterator[Bucket]:
    """Yields the buckets of a whole cluster's file. A `term` of 0 is left out, and `v2_rows` is None without a v2 tree.

    `read_named` takes the ID of a named keyspace. It is called only when that keyspace is written, so that the users of
    thousands of keyspaces are not in memory together.
    """
    yield from merge(_etcd_buckets(default, term), _kvorum_buckets(catalog, read_named, v2_rows), key=itemgetter(0))


def _etcd_buckets(rows: KeyspaceRows, term: int = 0) -> list[Bucket]:
    compactions = (FINISHED, rows.finished_compaction), (SCHEDULED, rows.scheduled_compaction)
    meta = [(name, revision.to_bytes(8) + b"_" + bytes(8)) for name, revision in compactions if revision >= 0]
    if term:
        meta.append((b"term", term.to_bytes(8)))
    filled = {
        b"alarm": rows.alarms,
        b"auth": rows.auth_state,
        b"authRoles": rows.roles,
        b"authUsers": rows.users,
        b"key": rows.history,
        b"lease": rows.leases,
        b"meta": meta,
    }
    return [(name, filled.get(name, ())) for name in ETCD_BUCKETS]


def _kvorum_buckets(
    catalog: CatalogRows, read_named: Callable[[int], KeyspaceRows], v2_rows: Iterable[Row] | None
) -> Iterator[Bucket]:
    ids = b"".join(keyspace_id.to_bytes(8) for keyspace_id in catalog.named_entries)
    listed = (CATALOG_CREATED, catalog.created), (CATALOG_ENTRY, catalog.default_entry), (CATALOG_IDS, ids)
    own = (CATALOG_ORIGIN, catalog.origin), (CATALOG_RELEASED, catalog.released), (CATALOG_SETTINGS, catalog.settings)
    if rows := [(key, value) for key, value in (*listed, *own, (CATALOG_SOURCE, catalog.source)) if value]:
        yield CATALOG_BUCKET, rows
    for keyspace_id, entry in catalog.named_entries.items():
        yield from nest_keyspace(keyspace_id, entry, _etcd_buckets(read_named(keyspace_id)))
    if v2_rows is not None:
        yield V2_BUCKET, v2_rows
