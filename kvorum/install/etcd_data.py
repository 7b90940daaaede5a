"""Copies the data of a stopped etcd for the member that replaces it. `node/join/etcd_copy.py` describes the files."""

import hashlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.etcd_files.page import CorruptFile
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.base.runtime.durable_files import durable_file
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.install.interfaces import Etcd
from kvorum.node.join.etcd_copy import SNAPSHOT, SUMMARY
from kvorum.pb.join_pb2 import EtcdCopy, EtcdTail
from kvorum.utl.files import file_errors
from kvorum.utl.migrate import Source, Stopped, cluster_version, open_stopped

PART_BYTES: Final = 1 << 20

_CHECKS_NESTED_TRANSACTIONS: Final = (3, 6)
_FIRST_UNSAFE: Final = (3, 5, 0)
_FIRST_SAFE: Final = (3, 5, 6)
"""A kill of the releases between these could leave a database that disagrees with the index that it records."""


def survives_kill(etcd: Etcd) -> bool:
    """Whether the log of the running etcd could be replayed exactly if it were killed now.

    Before 3.6, the log does not show which nested transactions etcd has denied. It writes to its database during this
    read, so only a row that shows authentication as disabled counts.
    """
    if not etcd.version or _FIRST_UNSAFE <= tuple(etcd.version) < _FIRST_SAFE:
        return False
    try:
        with Path(etcd.data_dir, "member/snap/db").open("rb") as opened:
            file = BackupDatabase(opened.fileno())
            auth = dict(file.rows(b"auth"))
            version = tuple(int(part) for part in cluster_version(file).split(".")[:2])
    except OSError, CorruptFile, ValueError:
        return False
    has_no_auth = b"authRevision" in auth and auth.get(b"authEnabled") != b"\1"
    return has_no_auth or version >= _CHECKS_NESTED_TRANSACTIONS


def has_leftovers(etcd_dir: str) -> bool:
    """Whether the running etcd was restored from a file with kvorum's own data. False if a write disturbs the read."""
    try:
        with Path(etcd_dir, "member/snap/db").open("rb") as opened:
            return bool(BackupDatabase(opened.fileno()).leftovers)
    except CorruptFile:
        return False


def copy_data(etcd: Etcd, data_dir: str, owner: tuple[int, int]) -> EtcdCopy:
    """Holds etcd's own lock meanwhile, which proves that it has exited. Raises CommandFailed."""
    silent = Logger((), Level.FATAL, LogFormat.JSON)  # The only warning is of a torn write, which nobody has seen.
    digest = hashlib.sha256()
    with file_errors("open"), open_stopped(Source(etcd.data_dir, etcd.wal_dir), silent) as stopped:
        assert stopped.wal is not None
        with durable_file(Path(data_dir, SNAPSHOT), suffix=".part") as file:
            os.fchown(file.fileno(), *owner)
            for part in _parts(stopped):
                digest.update(part)
                file.write(part)
            size_bytes = file.tell()
        copy = EtcdCopy(
            cluster_id=etcd.cluster_id,
            member_id=etcd.member_id,
            member_ids=etcd.member_ids,
            last_term=stopped.wal.last_term,
            last_index=stopped.wal.last_index,
            sha256=digest.digest(),
            size_bytes=size_bytes,
            has_auth=dict(stopped.file.rows(b"auth")).get(b"authEnabled") == b"\1",
            fence=etcd.fence,
        )
        with durable_file(Path(data_dir, SUMMARY), suffix=".part") as file:
            os.fchown(file.fileno(), *owner)
            file.write(copy.SerializeToString())
    return copy


def _parts(stopped: Stopped) -> Iterator[bytes]:
    assert stopped.wal is not None
    size_bytes = stopped.file.size_bytes
    for offset in range(0, size_bytes, PART_BYTES):
        wanted_bytes = min(PART_BYTES, size_bytes - offset)
        part = os.pread(stopped.descriptor, wanted_bytes, offset)
        if len(part) < wanted_bytes:
            raise CommandFailed("etcd's database was truncated while being read")
        yield part
    entries = [entry.SerializeToString() for entry in stopped.wal.entries(stopped.applied_index)]
    tail = EtcdTail(applied_index=stopped.applied_index, cluster_version=cluster_version(stopped.file), entries=entries)
    yield tail.SerializeToString()
