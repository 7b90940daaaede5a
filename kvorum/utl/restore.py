"""`kvorumutl snapshot restore`: creates a new cluster's member from a snapshot file."""

from __future__ import annotations

import os
from typing import NamedTuple

from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.etcd_files import checksum
from kvorum.base.etcd_files.contents import V2_BUCKET, count_v2_nodes, named_keyspaces
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.base.net.resolver import Resolve
from kvorum.base.telemetry.log import Logger
from kvorum.node.apply.snapshots.etcd_import import EtcdImport
from kvorum.node.join.restored import term_of
from kvorum.utl.new_member import NewMember, make_data_dir


class RestoreOptions(NamedTuple):
    """Options of a restore. `bump_revision` is that of `EtcdImport.run`."""

    skip_hash_check: bool = False
    bump_revision: int | None = None
    replica: bool = False


def restore(path: str, member: NewMember, options: RestoreOptions, resolve: Resolve, log: Logger) -> None:
    """Creates the data directory, or nothing on failure. Raises StartFailed, DataDirError, CorruptFile and OSError."""
    identity = member.bootstrap_identity(resolve)
    replica_cluster = identity.cluster_id if options.replica else 0
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        size_bytes = os.fstat(descriptor).st_size
        if not options.skip_hash_check:
            with ProgressBar("checking", size_bytes) as progress:
                checksum.verify_checksum(descriptor, progress.advance)
        log.info("restoring snapshot", path=path, wal_dir=member.wal_path, data_dir=member.data_dir)
        _warn_of_omissions(BackupDatabase(descriptor), options.replica, log)
        with ProgressBar("restoring", size_bytes) as progress:
            file = BackupDatabase(descriptor, progress.advance)
            revision = make_data_dir(
                member,
                identity,
                lambda database, members, cursor: EtcdImport(file, database, replica_cluster).run(
                    options.bump_revision, members, cursor
                ),
                log,
                term_of(BackupDatabase(descriptor)),
            )
    finally:
        os.close(descriptor)
    log.info("restored snapshot", path=path, data_dir=member.data_dir, revision=revision)


def _warn_of_omissions(file: BackupDatabase, replica: bool, log: Logger) -> None:
    if dict(file.rows(b"cluster")).get(b"clusterVersion", b"").startswith((b"3.4", b"3.5")):
        log.info(
            "a snapshot of etcd has no v2 keys or users: copy any keys from the running etcd with `kvorumctl migrate`"
        )
    if not replica:
        return
    if named := named_keyspaces(file):
        log.warn(
            "named keyspaces are not restored into a replica: follow each with `kvorumctl --keyspace=NAME replica "
            "follow --source-keyspace=NAME`, or move it with `kvorumctl keyspace move`",
            keyspaces=sorted({entry.name for entry in named}),
        )
    if V2_BUCKET in file.buckets:
        log.warn(
            "v2 keys and users are not restored into a replica: before a cutover, copy the keys with "
            "`kvorumctl migrate`",
            v2_nodes=count_v2_nodes(file),
        )
