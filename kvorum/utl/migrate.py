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

from kvorum.cli.progress_bar import ProgressBar
from kvorum.net.resolver import Resolve
from kvorum.node.apply.mvcc.database import Cursor, Database
from kvorum.node.apply.snapshots.etcd_import import EtcdImport
from kvorum.node.apply.snapshots.etcd_wal_import import EtcdWalImport
from kvorum.node.backup.page import CorruptFile
from kvorum.node.backup.reader import BackupDatabase
from kvorum.node.backup.wal import EtcdWal
from kvorum.node.datadir import DataDirError
from kvorum.node.membership import Row
from kvorum.pb.etcd_log_pb2 import LogChange, LogEntry
from kvorum.telemetry.log import Logger
from kvorum.utl.files import locked
from kvorum.utl.new_member import NewMember, make_data_dir, term_of
from kvorum.utl.v2_keys import warn_of_v2_keys

_CHANGE: Final = 1
_ADDS: Final = (0, 3)
_REMOVES: Final = 1
"""Enum values of etcd's entry and membership change types."""

_ANOTHER: Final = "migrate another member, or restore a snapshot of a running one"


class Source(NamedTuple):
    """The etcd data directory to migrate. An empty `wal_dir` means the default.

    `without_log` migrates only the database, if the WAL is lost. The other fields are as for `locked`.
    """

    data_dir: str
    wal_dir: str = ""
    without_log: bool = False
    lock_timeout_s: float = 0.0


def migrate(source: Source, member: NewMember, resolve: Resolve, log: Logger) -> None:
    """Creates the data directory, or nothing on failure. Raises StartFailed, DataDirError, Damaged and OSError."""
    snap = _snap_directory(Path(source.data_dir))
    identity = member.found(resolve)
    with ExitStack() as opened:
        file = BackupDatabase(opened.enter_context(locked(snap / "db", source.lock_timeout_s, exclusive=True)))
        index = _applied_index(file)
        written = None if source.without_log else _read_log(source, log)
        if written is not None:
            if written.snapshot > index:
                file = BackupDatabase(opened.enter_context(_received(snap, written.snapshot)))
                index = _applied_index(file)
            _check_complete(written, index)
            members = _members(file, written.entries(index))
            if members > 1:
                log.warn(
                    "other members may hold later writes: migrate the one with the highest log index",
                    members=members,
                    last_term=written.last_term,
                    last_index=written.last_index,
                )
        warn_of_v2_keys(snap, written, log)
        log.info("migrating etcd data", source=source.data_dir, data_dir=member.data_dir, applied_index=index)
        term = max(1, term_of(file), 0 if written is None else written.last_term)
        revision = make_data_dir(member, identity, _Fill(file, index, _cluster_version(file), written), log, term)
    executed = 0 if written is None else max(0, written.last_index - index)
    log.info("migrated etcd data", data_dir=member.data_dir, revision=revision, entries_from_log=executed)


@dataclass(frozen=True, slots=True)
class _Fill:
    """A `Fill` that imports etcd's database and then replays the newer WAL entries."""

    file: BackupDatabase
    index: int
    version: str
    log: EtcdWal | None

    def __call__(self, database: Database, own_rows: Iterable[Row], cursor: Cursor) -> int:
        count = 0 if self.log is None else self.log.last_index - self.index
        with ProgressBar("reading the database", self.file.size_bytes) as progress:
            self.file.rewind(progress.advance)
            taken = EtcdImport(self.file, database)
            if self.log is None or count <= 0:
                return taken.run(0, own_rows, cursor)
            taken.run(0, (), Cursor(self.index))
        with ProgressBar("replaying the WAL", count) as progress:
            rest = EtcdWalImport(database, self.version)
            rest.execute(_counted(self.log.entries(self.index), progress))
            return rest.finish(own_rows, cursor)


def _counted(entries: Iterable[LogEntry], progress: ProgressBar) -> Iterator[LogEntry]:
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
def _received(snap: Path, index: int) -> Iterator[int]:
    """Opens a snapshot that the member had received but not yet installed."""
    path = snap / f"{index:016x}.snap.db"
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        raise CorruptFile(
            f"the WAL continues from entry {index}, and its database {path} is missing: {_ANOTHER}"
        ) from None
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _applied_index(file: BackupDatabase) -> int:
    """The index of the last entry applied to the database."""
    return int.from_bytes(dict(file.rows(b"meta")).get(b"consistent_index", b""), "big")


def _cluster_version(file: BackupDatabase) -> str:
    """The cluster version in the database; empty if it was not decided yet."""
    return dict(file.rows(b"cluster")).get(b"clusterVersion", b"").decode(errors="replace")


def _members(file: BackupDatabase, entries: Iterable[LogEntry]) -> int:
    """The number of members after these entries."""
    members = {int(name, 16) for name, _ in file.rows(b"members")}
    for entry in entries:
        if entry.type == _CHANGE:
            change = LogChange.FromString(entry.data)
            if change.type in _ADDS:
                members.add(change.member_id)
            elif change.type == _REMOVES:
                members.discard(change.member_id)
    return len(members)


def _read_log(source: Source, log: Logger) -> EtcdWal:
    directory = Path(source.wal_dir or f"{source.data_dir}/member/wal")
    found = EtcdWal(directory) if directory.is_dir() else None
    if found is None or found.is_empty:
        raise DataDirError(
            f"there is no WAL in {directory}, and the database may lack recent writes: specify its directory with "
            "--from-wal-dir, or migrate only the database with --without-log"
        )
    if found.torn is not None:
        log.warn("ignored a torn write at the end of the WAL", file=str(found.torn.file), offset=found.torn.offset)
    return found


def _check_complete(written: EtcdWal, index: int) -> None:
    if written.has_gap_after(index):
        raise CorruptFile(
            f"the database is at entry {index}, but the WAL starts at entry {written.first_index}: "
            f"the entries between are missing; {_ANOTHER}"
        )
    last = max(index, written.last_index)
    if written.commit > last:
        raise CorruptFile(f"the WAL ends at entry {last}, but {written.commit} were committed: {_ANOTHER}")
