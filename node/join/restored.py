"""The first WAL of a restored store, and the installation of a store that `cluster init --from` has staged.

The Raft log starts after entry 1, which stands for the bootstrap and the imported store. A member added later therefore
receives a snapshot, not a log that lacks the imported data.
"""

import errno
import shutil
from pathlib import Path
from typing import Final

from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.base.runtime.durable_files import durable_file, make_directories
from kvorum.node import datadir
from kvorum.node.config import Config
from kvorum.node.identity import MemberIdentity, encode_bootstrap_entry, read_identity
from kvorum.node.membership import Membership
from kvorum.node.raft.core.change import encode_conf_state
from kvorum.node.raft.core.messages import HardState
from kvorum.node.raft.data_check import METADATA
from kvorum.node.raft.wal.disk import DiskDirectory, sync_directory_tree
from kvorum.node.raft.wal.log import WriteAheadLog
from kvorum.node.raft.wal.newest import is_wal_file
from kvorum.node.raft.wal.record import SnapshotRecord

BOOTSTRAP_INDEX: Final = 1
BOOTSTRAP_TERM: Final = 1

TERM_MARGIN: Final = 1000
"""The source's cluster may have held elections that its data does not show."""


def term_of(file: BackupDatabase) -> int:
    """The term of the last applied entry; 0 in files from before etcd 3.5 and kvorum 0.8.0."""
    return int.from_bytes(dict(file.rows(b"meta")).get(b"term", b"")[:8])


def first_term(source_term: int) -> int:
    """Returns the term above which elections start. Clients such as Patroni reject a term that has fallen."""
    return source_term + TERM_MARGIN if source_term else BOOTSTRAP_TERM


def create_wal(path: Path, identity: MemberIdentity, term: int) -> None:
    membership = Membership()
    membership.bootstrap(encode_bootstrap_entry(identity))
    metadata = METADATA.pack(identity.member_id, identity.cluster_id)
    snapshot = SnapshotRecord(BOOTSTRAP_INDEX, BOOTSTRAP_TERM, encode_conf_state(membership.conf_state()))
    with WriteAheadLog.create(DiskDirectory(path), metadata, snapshot=snapshot) as wal:
        # Entry 1 keeps its term, so that members whose sources differ in their terms still have the same log.
        wal.append([], HardState(term, 0, BOOTSTRAP_INDEX))
        wal.sync()
    sync_directory_tree(path)


def install_staged(config: Config) -> None:
    """Installs the staged store of the member's cluster, and deletes all staged files. Raises DataDirError and OSError.

    The identity is the commit point, so without one this does nothing. It precedes every start, and may be interrupted
    and repeated: the member never runs while its store is marked as ready.
    """
    identity = read_identity(config.data_dir)
    if identity is None:
        return
    staged = datadir.staged_path(config.data_dir, identity.cluster_id)
    ready = staged / datadir.STAGED_READY
    if ready.exists():
        db_path, wal_path = Path(config.db_path), Path(config.wal_path)
        make_directories(db_path)
        for file in datadir.list_directory(str(staged / datadir.STAGED_DB)):
            _move(file, db_path / file.name)
        sync_directory_tree(db_path)
        for file in datadir.list_directory(config.wal_path):
            if is_wal_file(file.name):  # of an interrupted installation
                file.unlink()
        create_wal(wal_path, identity, int(ready.read_bytes()))
        if (candidate := Path(config.data_dir, datadir.CANDIDATE)).exists():
            datadir.remove_durably(candidate)
        datadir.remove_durably(ready)
    # A member that has joined, instead of committing, has a copy of etcd but may have staged nothing.
    for directory in (staged.parent, Path(config.data_dir, datadir.ETCD_COPY)):
        if directory.exists():
            shutil.rmtree(directory)


def _move(source: Path, target: Path) -> None:
    """Moves a file durably, also if the store's directory is a mount point of its own."""
    try:
        source.replace(target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        with source.open("rb") as original, durable_file(target, datadir.FILE_MODE, suffix=".tmp") as copy:
            shutil.copyfileobj(original, copy)
        source.unlink()
