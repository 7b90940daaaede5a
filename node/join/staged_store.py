"""Builds the store of `cluster init --from` from a received snapshot. `staging.py` describes the files."""

import os
import shutil
from collections.abc import Iterable
from contextlib import closing
from hashlib import file_digest
from pathlib import Path
from typing import BinaryIO, Final

from kvorum.base.etcd_files.page import CorruptFile
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.node import datadir
from kvorum.node.apply.mvcc.database import Cursor, Database
from kvorum.node.apply.snapshots.etcd_import import EtcdImport
from kvorum.node.apply.snapshots.etcd_wal_import import EtcdWalImport
from kvorum.node.join.restored import BOOTSTRAP_INDEX, BOOTSTRAP_TERM, first_term, term_of
from kvorum.node.join.staging import PROGRESS, SNAPSHOT
from kvorum.node.membership import Membership, Row
from kvorum.node.raft.wal.disk import sync_directory_tree
from kvorum.pb.etcd_log_pb2 import LogEntry
from kvorum.pb.join_pb2 import EtcdTail, RestorePlan

REPORT_BYTES: Final = 1 << 20

_CURSOR: Final = Cursor(index=BOOTSTRAP_INDEX, term=BOOTSTRAP_TERM)


def build_store(directory: Path, plan: RestorePlan, bootstrap_entry: bytes) -> None:
    """Imports the snapshot, marks the store as ready, and deletes the snapshot.

    Every member gets the same rows from the same plan. Raises CorruptFile, OSError and database errors.
    """
    db_path = directory / datadir.STAGED_DB
    if db_path.exists():  # of an interrupted import
        shutil.rmtree(db_path)
    with (directory / SNAPSHOT).open("rb") as file, (directory / PROGRESS).open("wb") as progress:
        if file_digest(file, "sha256").digest() != plan.sha256:
            raise CorruptFile("the file has changed or was damaged in the transfer; run the command again")
        snapshot = BackupDatabase(file.fileno(), _Progress(progress).advance)
        with closing(Database(str(db_path))) as database:
            replica_cluster = int(directory.name, 16) if plan.is_replica else 0
            db_import = EtcdImport(snapshot, database, replica_cluster, plan.min_revision)
            members = Membership().bootstrap(bootstrap_entry)
            if plan.HasField("etcd"):
                file.seek(snapshot.size_bytes)
                tail = EtcdTail.FromString(file.read())
                db_import.run(0, (), Cursor(tail.applied_index), plan.record)
                _replay(database, tail, members)
            else:
                db_import.run(None if plan.min_revision else 0, members, _CURSOR, plan.record)
        term = first_term(max(term_of(BackupDatabase(file.fileno())), plan.etcd.last_term))
    sync_directory_tree(db_path)
    datadir.write_durably(directory / datadir.STAGED_READY, b"%d" % term)
    (directory / SNAPSHOT).unlink()


def _replay(database: Database, tail: EtcdTail, members: Iterable[Row]) -> None:
    wal_import = EtcdWalImport(database, tail.cluster_version)
    wal_import.execute(map(LogEntry.FromString, tail.entries))
    wal_import.finish(members, _CURSOR)


class _Progress:
    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._read_bytes = 0
        self._report_at_bytes = 0

    def advance(self, size_bytes: int) -> None:
        self._read_bytes += size_bytes
        if self._read_bytes >= self._report_at_bytes:
            self._report_at_bytes = self._read_bytes + REPORT_BYTES
            os.pwrite(self._file.fileno(), self._read_bytes.to_bytes(8), 0)
