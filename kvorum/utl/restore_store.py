"""`kvorumutl snapshot restore DIR`: restores from a stopped kvorum member's store, whose WAL may be damaged."""

from __future__ import annotations

import tempfile
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.etcd_files.batches import Batch, in_batches
from kvorum.base.net.resolver import Resolve
from kvorum.base.telemetry.log import Logger
from kvorum.node import datadir
from kvorum.node.apply.mvcc.database import ROWS_END, Cursor, Database
from kvorum.node.apply.snapshots.etcd_export import cluster_buckets
from kvorum.node.apply.snapshots.etcd_import import EtcdImport
from kvorum.node.apply.snapshots.offline import execute_entries, offline_machine
from kvorum.node.datadir import DataDirError
from kvorum.node.identity import read_identity
from kvorum.node.links.frames import ENTRY_HEADER
from kvorum.node.membership import Row
from kvorum.node.raft.core.messages import Entry
from kvorum.node.raft.data_check import METADATA
from kvorum.node.raft.wal.errors import LogError
from kvorum.utl.new_member import NewMember, make_data_dir
from kvorum.utl.stopped_member import lock_stopped_member, read_store
from kvorum.utl.wal_salvage import entries_after

_COPY_ROWS: Final = 100


class Source(NamedTuple):
    """The data to restore. `path` is a data directory or its `member/db`; an empty `wal_dir` means the default."""

    path: Path
    wal_dir: str
    timeout_s: float


def restore_store(source: Source, member: NewMember, bump_revision: int | None, resolve: Resolve, log: Logger) -> None:
    """Creates the data directory, or nothing on failure. Raises StartFailed, DataDirError, CorruptFile and OSError."""
    identity = member.bootstrap_identity(resolve)
    datadir.reject_etcd(str(source.path))
    is_data_dir = (source.path / "member").is_dir()
    db_path = source.path / "member" / "db" if is_data_dir else source.path
    with lock_stopped_member(db_path.resolve().parent, source.timeout_s), read_store(db_path) as store:
        if unlisted := store.files.unlisted_files():
            log.warn("ignoring files that the MANIFEST lacks: the member crashed, or it is truncated", files=unlisted)
        if not is_data_dir and not store.position.cursor.index:
            raise DataDirError(f"{db_path} holds no data: it was never flushed, or its MANIFEST is truncated")
        if is_data_dir:
            entries = _unapplied_entries(source, store.position.cursor, log)
        else:
            entries = []
            log.warn(
                "restoring the store without its WAL: unless the member was stopped cleanly, recent writes are lost",
                revision=store.position.revision,
            )

        def fill(database: Database, members: Iterable[Row], cursor: Cursor) -> int:
            with (
                _store_with_entries_applied(store, entries, member) as complete,
                ProgressBar("restoring", 0) as progress,
            ):
                return EtcdImport(_StoreBuckets(complete, progress), database).run(bump_revision, members, cursor)

        log.info("restoring snapshot", path=str(db_path), wal_dir=member.wal_path, data_dir=member.data_dir)
        term = max([store.position.cursor.term, *(term for term, *_ in entries)])
        revision = make_data_dir(member, identity, fill, log, term)
    log.info("restored snapshot", data_dir=member.data_dir, revision=revision, entries_from_wal=len(entries))


def _unapplied_entries(source: Source, cursor: Cursor, log: Logger) -> list[Entry]:
    # Only a WAL from elsewhere can be another member's, and the identity file may be the damaged part.
    owner = read_identity(str(source.path)) if source.wal_dir else None
    metadata = None if owner is None else METADATA.pack(owner.member_id, owner.cluster_id)
    try:
        return entries_after(Path(source.wal_dir or source.path / "member" / "wal"), cursor, metadata, log)
    except LogError as error:
        raise DataDirError(
            f"{error}. Writes after entry {cursor.index} may be lost. To accept that, restore "
            f"{source.path}/member/db instead; if the WAL is elsewhere, specify --from-wal-dir"
        ) from error


@contextmanager
def _store_with_entries_applied(store: Database, entries: list[Entry], member: NewMember) -> Iterator[Database]:
    """The store after its parked requests and these entries: a temporary copy, because the original must not change."""
    if not entries and not store.has_parked_requests:
        yield store
        return
    with tempfile.TemporaryDirectory(dir=f"{member.data_dir}/member") as path:
        with closing(Database(path)) as copy:
            rows = store.scan_committed(b"", ROWS_END)
            while batch := list(islice(rows, _COPY_ROWS)):
                copy.write_unbatched(batch)
        with closing(Database(path)) as copy:  # reopened to load the copied cursor
            machine = offline_machine(copy)
            execute_entries(machine, b"")  # completes the parked requests
            for term, index, type_, data in entries:
                execute_entries(machine, ENTRY_HEADER.pack(index, term, type_, len(data)) + data)
            yield copy


class _StoreBuckets:
    """`Buckets` of a store: the rows that a snapshot of it would hold."""

    def __init__(self, store: Database, progress: ProgressBar) -> None:
        self._buckets = dict(cluster_buckets(store))
        self._progress = progress

    def rows(self, name: bytes) -> Iterator[tuple[bytes, bytes]]:
        for row in self._buckets.pop(name, ()):
            self._progress.advance(1)
            yield row

    def batches(self, name: bytes) -> Iterator[Batch]:
        return in_batches(self.rows(name))
