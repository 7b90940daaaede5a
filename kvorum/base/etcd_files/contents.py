"""The parts of a cluster's snapshot file that etcd keeps but does not serve: named keyspaces and the v2 tree."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, Protocol

from google.protobuf.message import DecodeError

from kvorum.base.etcd_files.batches import Batch, in_batches
from kvorum.base.etcd_files.page import CorruptFile
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.pb.operator_pb2 import CatalogEntry, SourceRecord

Bucket = tuple[bytes, Iterable[tuple[bytes, bytes]]]
"""A name with its rows, in order."""

CATALOG_BUCKET: Final = b"kvorum"
CATALOG_CREATED: Final = b"created"
CATALOG_ENTRY: Final = b"entry"
CATALOG_IDS: Final = b"ids"
CATALOG_ORIGIN: Final = b"origin"
CATALOG_RELEASED: Final = b"released"
CATALOG_SETTINGS: Final = b"settings"
CATALOG_SOURCE: Final = b"source"
"""Only the file of a whole cluster has this bucket. For its keys, see `node/apply/machine`."""

SETTINGS_BUCKET: Final = b"kvorum_settings"
"""Only in the file of a single named keyspace. Its one row has that keyspace's name and settings."""

V2_BUCKET: Final = b"kvorum_v2"
"""The rows of the v2 tree, without their common prefix."""

ETCD_BUCKETS: Final = b"alarm auth authRoles authUsers cluster key lease members members_removed meta".split()
"""The buckets of all etcd versions, sorted by name."""

_PREFERRED: Final = (CatalogEntry.ACTIVE, CatalogEntry.FROZEN, CatalogEntry.REPLICA)


class Buckets(Protocol):
    """Rows in etcd's layout; `BackupDatabase` reads them from a file."""

    def rows(self, name: bytes, /) -> Iterable[tuple[bytes, bytes]]:
        """The rows of a bucket, in order."""

    def batches(self, name: bytes, /) -> Iterable[Batch]:
        """The same rows in batches."""


def keyspace_buckets(keyspace_id: int) -> tuple[bytes, bytes]:
    """The names of a named keyspace's buckets. A key of the second is a bucket's name, a zero byte and its key."""
    return b"kvorum/%016x/key" % keyspace_id, b"kvorum/%016x/rest" % keyspace_id


def nest_keyspace(keyspace_id: int, entry: bytes, buckets: Iterable[Bucket]) -> Iterator[Bucket]:
    """A keyspace's own buckets as two of a cluster's file. The others are read after its history."""
    parts = dict(buckets) | {CATALOG_BUCKET: [(CATALOG_ENTRY, entry)]}
    history, rest = keyspace_buckets(keyspace_id)
    yield history, parts.pop(b"key")
    yield rest, sorted((name + b"\0" + key, value) for name, part in parts.items() for key, value in part)


def settings_bucket(entry: CatalogEntry) -> Bucket:
    """Not the whole entry: a cluster that is restored from the file must not pass for a copy of the keyspace."""
    row = CatalogEntry(name=entry.name, settings=entry.settings).SerializeToString(deterministic=True)
    return SETTINGS_BUCKET, [(CATALOG_ENTRY, row)]


class KeyspaceBuckets:
    """The `Buckets` of a named keyspace in a cluster's file."""

    def __init__(self, file: Buckets, keyspace_id: int) -> None:
        self._file = file
        self._history, rest = keyspace_buckets(keyspace_id)
        self._rest = list(file.rows(rest))

    @property
    def buckets(self) -> tuple[bytes, ...]:
        """The buckets that the keyspace's own snapshot has."""
        return tuple(sorted([*ETCD_BUCKETS, SETTINGS_BUCKET]))

    def rows(self, name: bytes) -> Iterable[tuple[bytes, bytes]]:
        if name == b"key":
            return self._file.rows(self._history)
        if name == SETTINGS_BUCKET:
            return settings_bucket(CatalogEntry.FromString(dict(self.rows(CATALOG_BUCKET)).get(CATALOG_ENTRY, b"")))[1]
        return [(key[len(name) + 1 :], value) for key, value in self._rest if key.startswith(name + b"\0")]

    def batches(self, name: bytes) -> Iterable[Batch]:
        return self._file.batches(self._history) if name == b"key" else in_batches(self.rows(name))


def listed_ids(catalog: Mapping[bytes, bytes]) -> list[int]:
    """The IDs of the named keyspaces, from the rows of the catalog's bucket."""
    ids = catalog.get(CATALOG_IDS, b"")
    return [int.from_bytes(ids[offset : offset + 8]) for offset in range(0, len(ids), 8)]


def read_source(catalog: Mapping[bytes, bytes]) -> SourceRecord:
    """From the rows of the catalog's bucket; empty for etcd and releases before 0.39.0. Raises CorruptFile."""
    try:
        return SourceRecord.FromString(catalog.get(CATALOG_SOURCE, b""))
    except DecodeError as error:
        raise CorruptFile(f"the record of the source cannot be read: {error}") from None


def named_keyspaces(file: BackupDatabase) -> list[CatalogEntry]:
    """Sorted by name; of several copies with one name, the one that serves it comes first. Starts a new pass. Raises
    CorruptFile."""
    file.rewind()
    entries = []
    for keyspace_id in listed_ids(dict(file.rows(CATALOG_BUCKET))):
        rows = dict(KeyspaceBuckets(file, keyspace_id).rows(CATALOG_BUCKET))
        try:
            entries.append(CatalogEntry.FromString(rows.get(CATALOG_ENTRY, b"")))
        except DecodeError as error:
            raise CorruptFile(f"the catalog entry cannot be read: {error}") from None
        if entries[-1].id != keyspace_id:
            raise CorruptFile(f"keyspace {keyspace_id:x} has no catalog entry")
    file.rewind()
    return sorted(entries, key=lambda entry: (entry.name, (*_PREFERRED, entry.state).index(entry.state), -entry.epoch))


def count_v2_nodes(file: BackupDatabase) -> int:
    """The number of v2 keys and directories, with those of a removed directory that were not swept yet. Starts a new
    pass. Raises CorruptFile."""
    file.rewind()
    count = sum(key.startswith(b"n") for key, _ in file.rows(V2_BUCKET))  # see `node/apply/v2/rows.py`
    file.rewind()
    return count
