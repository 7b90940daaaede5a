"""`kvorumutl migrate`: converts a stopped etcd member's data directory for a new kvorum cluster.

After a clean shutdown the database is complete. After a crash the last writes are replayed from the WAL.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.etcd_files.page import CorruptFile
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.base.etcd_files.wal import EtcdWal
from kvorum.base.net.resolver import Resolve
from kvorum.base.telemetry.log import Logger
from kvorum.node.apply.mvcc.database import Cursor, Database
from kvorum.node.apply.snapshots.etcd_import import EtcdImport
from kvorum.node.apply.snapshots.etcd_wal_import import EtcdWalImport
from kvorum.node.datadir import DataDirError
from kvorum.node.join.restored import term_of
from kvorum.node.membership import Row
from kvorum.pb.etcd_log_pb2 import LogChange, LogEntry
from kvorum.utl.files import locked
from kvorum.utl.new_member import NewMember, make_data_dir
from kvorum.utl.v2_keys import warn_of_v2_keys

_CONF_CHANGE_ENTRY: Final = 1
_ADD_NODE_TYPES: Final = (0, 3)
_REMOVE_NODE_TYPE: Final = 1
"""Enum values of etcd's entry and membership change types."""

_USE_ANOTHER_MEMBER_HINT: Final = "migrate another member, or restore a snapshot of a running one"


class Source(NamedTuple):
    """The etcd data directory to migrate. An empty `wal_dir` means the default.

    `without_log` migrates only the database, if the WAL is lost. The other fields are as for `locked`.
    """

    data_dir: str
    wal_dir: str = ""
    without_log: bool = False
    lock_timeout_s: float = 0.0


class Stopped(NamedTuple):
    """The data of a stopped etcd member: its newest database, and the log that continues that."""

    descriptor: int
    file: BackupDatabase
    applied_index: int
    wal: EtcdWal | None


@contextmanager
def open_stopped(source: Source, log: Logger) -> Iterator[Stopped]:
    """Holds etcd's lock, and changes no file. Raises DataDirError, CorruptFile and OSError."""
    snap = _snap_directory(Path(source.data_dir))
    with ExitStack() as opened:
        descriptor = opened.enter_context(locked(snap / "db", source.lock_timeout_s, exclusive=True))
        file = BackupDatabase(descriptor)
        wal = None if source.without_log else _read_log(source, log)
        if wal is not None:
            if wal.snapshot > _applied_index(file):
                descriptor = opened.enter_context(_open_received_snapshot(snap, wal.snapshot))
                file = BackupDatabase(descriptor)
            _check_complete(wal, _applied_index(file))
        yield Stopped(descriptor, file, _applied_index(file), wal)


def migrate(source: Source, member: NewMember, resolve: Resolve, log: Logger) -> None:
    """Creates the data directory, or nothing on failure. Raises StartFailed, DataDirError, CorruptFile and OSError."""
    snap = _snap_directory(Path(source.data_dir))
    identity = member.bootstrap_identity(resolve)
    with open_stopped(source, log) as (_, file, index, wal):
        if wal is not None:
            members = _count_members(file, wal.entries(index))
            if members > 1:
                log.warn(
                    "other members may hold later writes: migrate the one with the highest log index",
                    members=members,
                    last_term=wal.last_term,
                    last_index=wal.last_index,
                )
        warn_of_v2_keys(snap, wal, log)
        log.info("migrating etcd data", source=source.data_dir, data_dir=member.data_dir, applied_index=index)
        term = max(1, term_of(file), 0 if wal is None else wal.last_term)
        revision = make_data_dir(member, identity, _EtcdFill(file, index, cluster_version(file), wal), log, term)
    replayed = 0 if wal is None else max(0, wal.last_index - index)
    log.info("migrated etcd data", data_dir=member.data_dir, revision=revision, entries_from_log=replayed)


@dataclass(frozen=True, slots=True)
class _EtcdFill:
    """A `Fill` that imports etcd's database and then replays the newer WAL entries."""

    file: BackupDatabase
    index: int
    version: str
    log: EtcdWal | None

    def __call__(self, database: Database, own_rows: Iterable[Row], cursor: Cursor) -> int:
        count = 0 if self.log is None else self.log.last_index - self.index
        with ProgressBar("reading the database", self.file.size_bytes) as progress:
            self.file.rewind(progress.advance)
            db_import = EtcdImport(self.file, database)
            if self.log is None or count <= 0:
                return db_import.run(0, own_rows, cursor)
            db_import.run(0, (), Cursor(self.index))
        with ProgressBar("replaying the WAL", count) as progress:
            wal_import = EtcdWalImport(database, self.version)
            wal_import.execute(_with_progress(self.log.entries(self.index), progress))
            return wal_import.finish(own_rows, cursor)


def _with_progress(entries: Iterable[LogEntry], progress: ProgressBar) -> Iterator[LogEntry]:
    for entry in entries:
        progress.advance(1)
        yield entry


def _snap_directory(data_dir: Path) -> Path:
    """The directory of the database. Raises DataDirError if this is not an etcd data directory."""
    if (data_dir / "member" / "identity").exists():
        raise DataDirError(f"{data_dir} is already a kvorum data directory and needs no migration")
    snap = data_dir / "member" / "snap"
    if not (snap / "db").is_file():
        raise DataDirError(f"{data_dir} is not an etcd data directory: it has no file member/snap/db")
    return snap


@contextmanager
def _open_received_snapshot(snap: Path, index: int) -> Iterator[int]:
    """Opens a snapshot that the member had received but not yet installed."""
    path = snap / f"{index:016x}.snap.db"
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        raise CorruptFile(
            f"the WAL continues from entry {index}, and its database {path} is missing: {_USE_ANOTHER_MEMBER_HINT}"
        ) from None
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _applied_index(file: BackupDatabase) -> int:
    return int.from_bytes(dict(file.rows(b"meta")).get(b"consistent_index", b""), "big")


def cluster_version(file: BackupDatabase) -> str:
    """The cluster version in the database; empty if it was not decided yet."""
    return dict(file.rows(b"cluster")).get(b"clusterVersion", b"").decode(errors="replace")


def _count_members(file: BackupDatabase, entries: Iterable[LogEntry]) -> int:
    members = {int(name, 16) for name, _ in file.rows(b"members")}
    for entry in entries:
        if entry.type == _CONF_CHANGE_ENTRY:
            change = LogChange.FromString(entry.data)
            if change.type in _ADD_NODE_TYPES:
                members.add(change.member_id)
            elif change.type == _REMOVE_NODE_TYPE:
                members.discard(change.member_id)
    return len(members)


def _read_log(source: Source, log: Logger) -> EtcdWal:
    directory = Path(source.wal_dir or f"{source.data_dir}/member/wal")
    wal = EtcdWal(directory) if directory.is_dir() else None
    if wal is None or wal.is_empty:
        raise DataDirError(
            f"there is no WAL in {directory}, and the database may lack recent writes: specify its directory with "
            "--from-wal-dir, or migrate only the database with --without-log"
        )
    if wal.torn is not None:
        log.warn("ignored a torn write at the end of the WAL", file=str(wal.torn.file), offset=wal.torn.offset)
    return wal


def _check_complete(wal: EtcdWal, index: int) -> None:
    if wal.has_gap_after(index):
        raise CorruptFile(
            f"the database is at entry {index}, but the WAL starts at entry {wal.first_index}: "
            f"the entries between are missing; {_USE_ANOTHER_MEMBER_HINT}"
        )
    last = max(index, wal.last_index)
    if wal.commit > last:
        raise CorruptFile(f"the WAL ends at entry {last}, but {wal.commit} were committed: {_USE_ANOTHER_MEMBER_HINT}")
