"""Computes the HashKV of a snapshot file offline, with the same result as a member (H1 to H6)."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import compress, takewhile
from typing import Final, NamedTuple

import google_crc32c

from kvorum.base.etcd_files.contents import Buckets, KeyspaceBuckets
from kvorum.base.etcd_files.key_values import user_keys
from kvorum.base.etcd_files.page import CorruptFile
from kvorum.base.etcd_files.reader import BackupDatabase

MARK_BYTES: Final = 17
_JOINED_BYTES: Final = 1 << 20


class NoSuchRevision(Exception):
    """The revision is compacted or in the future. The message matches etcd's."""


class FileHash(NamedTuple):
    """A HashKV result. `compacted_revision` is -1 if the store was never compacted."""

    hash: int
    revision: int
    compacted_revision: int


def hash_kv(file: BackupDatabase, revision: int = 0, keyspace_id: int = 0) -> FileHash:
    """The hash at a revision (0: the latest). Reads the file twice. Raises NoSuchRevision and CorruptFile.

    A row at or below the compacted revision counts if it is its key's last version up to `revision` and not a
    tombstone. If no key has such a version, all rows count except tombstones at the compacted revision.
    """
    buckets: Buckets = KeyspaceBuckets(file, keyspace_id) if keyspace_id else file
    compacted = compacted_revision(buckets)
    last = max(1, compacted)
    upper_revision = revision or 1 << 63
    latest: dict[bytes, bytes] = {}  # the row of each key's last version
    for marks, kvs in buckets.batches(b"key"):
        revisions = [int.from_bytes(row[:8], "big") for row in marks]
        last = max(last, *revisions)
        is_included = [main <= upper_revision for main in revisions]
        keys = user_keys(list(compress(kvs, is_included)))
        latest.update(zip(keys, compress(marks, is_included), strict=True))
    if revision > last:
        raise NoSuchRevision("mvcc: required revision is a future revision")
    if 0 < revision < compacted:
        raise NoSuchRevision("mvcc: required revision has been compacted")
    live_rows = {row for row in latest.values() if len(row) == MARK_BYTES}
    del latest
    file.rewind()
    rows = takewhile(lambda item: int.from_bytes(item[0][:8], "big") <= upper_revision, buckets.rows(b"key"))
    checksum = hash_rows(((row, kv, not live_rows or row in live_rows) for row, kv in rows), compacted)
    return FileHash(checksum, revision or last, compacted)


def hash_rows(rows: Iterable[tuple[bytes, bytes, bool]], compacted: int) -> int:
    """The hash of history rows. Each comes with whether it counts at or below the compacted revision."""
    checksum = google_crc32c.value(b"key")
    parts: list[bytes] = []
    size = 0
    for row, kv, counts in rows:
        main = int.from_bytes(row[:8], "big")
        if main <= compacted and (not counts or (main == compacted and len(row) > MARK_BYTES)):
            continue
        parts += (row, kv)
        size += len(row) + len(kv)
        if size > _JOINED_BYTES:
            checksum = google_crc32c.extend(checksum, b"".join(parts))
            parts, size = [], 0
    return int(google_crc32c.extend(checksum, b"".join(parts)))


def compacted_revision(file: Buckets) -> int:
    """The higher of the file's compaction markers, or -1 if it has none. Raises CorruptFile."""
    marks = dict(file.rows(b"meta"))
    found = [marks.get(name) for name in (b"scheduledCompactRev", b"finishedCompactRev")]
    if any(value is not None and len(value) != MARK_BYTES for value in found):
        raise CorruptFile("the compaction markers are not valid revisions")
    return max((int.from_bytes(value[:8], "big", signed=True) for value in found if value), default=-1)
