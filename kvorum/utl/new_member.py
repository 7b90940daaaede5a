"""Creates the data directory of a new cluster's member for kvorumutl's restore and migrate commands."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.base.net.resolver import Resolve
from kvorum.base.net.urls import Url
from kvorum.base.telemetry.log import Logger
from kvorum.node import datadir
from kvorum.node.apply.machine import catalog
from kvorum.node.apply.machine.named import stored_ids
from kvorum.node.apply.mvcc.database import Cursor, Database
from kvorum.node.datadir import DataDirError
from kvorum.node.identity import MemberIdentity, encode_bootstrap_entry, write_identity
from kvorum.node.join.restored import BOOTSTRAP_INDEX, BOOTSTRAP_TERM, create_wal, first_term
from kvorum.node.membership import Membership, Row
from kvorum.node.raft.wal.disk import sync_directory_tree
from kvorum.node.start.first_start import bootstrap_identity, check_bootstrap_flags
from kvorum.pb.operator_pb2 import CatalogEntry

BOOTSTRAP_CURSOR: Final = Cursor(index=BOOTSTRAP_INDEX, term=BOOTSTRAP_TERM)

Fill = Callable[[Database, Iterable[Row], Cursor], int]
"""Fills an empty database, with these rows and this cursor in its last write; returns the revision."""


class NewMember(NamedTuple):
    """The new member's identity settings and directories. An empty `wal_dir` means the default."""

    name: str
    data_dir: str
    wal_dir: str
    cluster: Mapping[str, Sequence[Url]]
    cluster_token: str
    advertised_urls: Sequence[Url]

    @property
    def wal_path(self) -> str:
        return self.wal_dir or f"{self.data_dir}/member/wal"

    def bootstrap_identity(self, resolve: Resolve) -> MemberIdentity:
        """Checks the directories and returns the member's identity. Raises StartFailed and DataDirError."""
        check_bootstrap_flags(self.name, self.cluster, self.advertised_urls, resolve)
        data_dir = Path(self.data_dir)
        if not _is_unused(data_dir, Path(self.wal_path)):
            raise DataDirError(f'data-dir "{data_dir}" not empty or could not be read')
        if self.wal_dir and not _is_unused(Path(self.wal_dir)):
            raise DataDirError(f'wal-dir "{self.wal_dir}" exists')
        return bootstrap_identity(self.name, self.cluster, self.cluster_token)


def _is_unused(path: Path, allowed: Path | None = None) -> bool:
    """Whether a directory is missing or empty. It may be a mount point, and `allowed` one inside it."""
    if not path.is_dir():
        return not path.exists()
    return all(child.name == datadir.LOST_AND_FOUND or child == allowed for child in path.iterdir())


def make_data_dir(member: NewMember, identity: MemberIdentity, fill: Fill, log: Logger, source_term: int = 0) -> int:
    """Creates the data directory, or nothing on failure. Returns the store's revision.

    Elections start above `source_term`, if it is known: the cluster may keep its source's ID, and clients such as
    Patroni then reject responses with a lower term.

    Raises DataDirError, OSError and any error from `fill`.
    """
    data_dir_existed = Path(member.data_dir).exists()
    wal_dir_existed = Path(member.wal_path).exists()
    try:
        datadir.prepare(member.data_dir, member.wal_dir, log)
        revision = _create_store_and_wal(member, identity, fill, log, first_term(source_term))
        write_identity(member.data_dir, identity)
    except BaseException:
        created = [f"{member.data_dir}/member" if data_dir_existed else member.data_dir]
        if wal_dir_existed:
            for file in filter(Path.is_file, Path(member.wal_path).iterdir()):
                file.unlink()
        else:
            created.append(member.wal_path)
        for path in created:
            with suppress(FileNotFoundError):
                shutil.rmtree(path)
        raise
    return revision


def _create_store_and_wal(member: NewMember, identity: MemberIdentity, fill: Fill, log: Logger, term: int) -> int:
    members = Membership().bootstrap(encode_bootstrap_entry(identity))
    db_path = f"{member.data_dir}/member/db"
    database = Database(db_path)
    try:
        revision = fill(database, members, BOOTSTRAP_CURSOR)
        if CatalogEntry.FromString(database.get(catalog.ROW) or b"").state == catalog.RETIRED:
            log.warn(
                "the data has been part of a replication, so the cluster starts retired: make sure that no other "
                "copy is active, then run `kvorumctl replica promote --force`"
            )
        if named := stored_ids(database):
            log.warn(
                "named keyspaces start retired: make sure that no other copy of them is active, "
                "then run `kvorumctl replica promote --restored --force`",
                keyspaces=len(named),
            )
    finally:
        database.close()
    create_wal(Path(member.wal_path), identity, term)
    sync_directory_tree(Path(db_path))
    return revision
