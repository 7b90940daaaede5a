"""Builds the store of `cluster init --from` from a received snapshot. `staging.py` describes the files."""

import os
import shutil
from contextlib import closing
from hashlib import file_digest
from pathlib import Path
from typing import BinaryIO, Final

from kvorum.base.etcd_files.page import CorruptFile
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.base.protocol.bumps import DEFAULT_BUMP
from kvorum.node import datadir
from kvorum.node.apply.mvcc.database import Cursor, Database
from kvorum.node.apply.snapshots.etcd_import import EtcdImport
from kvorum.node.join.restored import BOOTSTRAP_INDEX, BOOTSTRAP_TERM, first_term, term_of
from kvorum.node.join.staging import PROGRESS, SNAPSHOT
from kvorum.node.membership import Membership
from kvorum.node.raft.wal.disk import sync_directory_tree
from kvorum.pb.join_pb2 import RestorePlan

REPORT_BYTES: Final = 1 << 20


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
            EtcdImport(snapshot, database, replica_cluster, plan.min_revision).run(
                DEFAULT_BUMP if plan.min_revision else 0,
                Membership().bootstrap(bootstrap_entry),
                Cursor(index=BOOTSTRAP_INDEX, term=BOOTSTRAP_TERM),
                plan.record,
            )
        term = first_term(term_of(BackupDatabase(file.fileno())))
    sync_directory_tree(db_path)
    datadir.write_durably(directory / datadir.STAGED_READY, b"%d" % term)
    (directory / SNAPSHOT).unlink()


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
