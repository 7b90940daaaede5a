"""Compares an exported snapshot with what its source reported, without the backup's own replay."""

from contextlib import contextmanager

from kvorum.base.etcd_files.checksum import verify_checksum
from kvorum.base.etcd_files.hashing import compacted_revision, hash_kv
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.tools.source.snapshot_file import SnapshotFile


@contextmanager
def opened(path, keyspace=None):
    with path.open("rb") as file:
        verify_checksum(file.fileno())
        yield SnapshotFile(file.fileno(), keyspace)


def live_keys(file):
    keys = {}
    for row, kv in file.history(lambda _: None):
        parsed = KeyValue.FromString(kv)
        keys[parsed.key] = parsed if len(row) == 17 and kv else None
    return [kv for _, kv in sorted(keys.items()) if kv]


class _CompactedAt(BackupDatabase):
    """The file as after a later compaction."""

    def __init__(self, descriptor, revision):
        super().__init__(descriptor)
        self._mark = revision.to_bytes(8, signed=True) + b"_" + bytes(8)

    def rows(self, bucket):
        return [(b"finishedCompactRev", self._mark)] if bucket == b"meta" else super().rows(bucket)


class SourceRecord:
    """A keyspace's keys at each revision, and its HashKV under each compaction that it had then."""

    def __init__(self):
        self.keys, self.hashes = {}, {}

    @property
    def revision(self):
        return max(self.keys)

    def add(self, keys, hashed):
        revision = keys.header.revision
        self.keys[revision] = list(keys.kvs)
        self.hashes.setdefault(revision, {})[hashed.compact_revision] = hashed.hash

    def assert_matches(self, path, revision):
        with opened(path) as file:
            assert live_keys(file) == self.keys[revision]
            assert {kv.lease for kv in self.keys[revision]} - {0} <= {lease.ID for lease in file.leases}
        with path.open("rb") as file:
            own = compacted_revision(BackupDatabase(file.fileno()))
            compacted = min(one for one in self.hashes[revision] if one >= own)
            hashed = hash_kv(_CompactedAt(file.fileno(), compacted))
        assert hashed.revision == revision
        if self.keys[revision] or compacted < 0:  # otherwise a hash depends on the progress of the compaction
            assert hashed.hash == self.hashes[revision][compacted]
