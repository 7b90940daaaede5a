"""Computes the `snapshot status` summary of a snapshot file, as etcdutl does."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

import google_crc32c

from kvorum.base.etcd_files.batches import Batch, interleave
from kvorum.base.etcd_files.contents import KeyspaceBuckets
from kvorum.base.etcd_files.key_values import user_keys
from kvorum.base.etcd_files.page import CorruptFile
from kvorum.base.etcd_files.reader import BackupDatabase

_MARK_BYTES: Final = 17


class Summary(NamedTuple):
    """Snapshot status. `hash` is CRC-32C over all bucket names, keys and values; `keys` are live at the last
    revision."""

    hash: int
    revision: int
    keys: int
    size_bytes: int
    version: str


def summarize(file: BackupDatabase) -> Summary:
    """Reads the whole file, which validates its pages. Raises CorruptFile."""
    summary = _summarize(file.stored_buckets, file.stored_batches, counts_bumps=True)
    unused = file.unused_pages()
    if unused:
        raise CorruptFile("\n".join(f"page {page}: unreachable unfreed" for page in unused))
    return summary._replace(size_bytes=file.size_bytes)


def summarize_keyspace(file: BackupDatabase, keyspace_id: int) -> Summary:
    """As for the keyspace's own snapshot, but the size is that of its rows. Raises CorruptFile."""
    keyspace = KeyspaceBuckets(file, keyspace_id)
    return _summarize(keyspace.buckets, keyspace.batches, counts_bumps=False)


def _summarize(buckets: Iterable[bytes], batches: Callable[[bytes], Iterable[Batch]], *, counts_bumps: bool) -> Summary:
    size_bytes = 0
    checksum = google_crc32c.value(b"")
    live: set[bytes] = set()
    last = b""
    version = b""
    for bucket in buckets:
        checksum = google_crc32c.extend(checksum, bucket)
        for batch in batches(bucket):
            data = interleave(batch.keys, batch.values)
            checksum = google_crc32c.extend(checksum, data)
            size_bytes += len(data)
            if bucket == b"key":
                last = batch.keys[-1]
                _update_live_keys(live, batch, counts_bumps=counts_bumps)
            elif bucket == b"meta":
                version = dict(zip(*batch, strict=True)).get(b"storageVersion", version)
    revision = int.from_bytes(last[:8], "big")
    return Summary(checksum, revision, len(live), size_bytes, version.decode("utf-8", "replace"))


def _update_live_keys(live: set[bytes], batch: Batch, *, counts_bumps: bool) -> None:
    """Applies history rows to the set. With `counts_bumps`, the empty row of a bumped revision is a key."""
    keys = user_keys(batch.values)
    if max(map(len, batch.keys)) <= _MARK_BYTES and all(batch.values):
        live.update(keys)
        return
    for row, kv, key in zip(batch.keys, batch.values, keys, strict=True):
        if len(row) <= _MARK_BYTES and (kv or counts_bumps):
            live.add(key)
        else:
            live.discard(key)
