"""`kvorumutl defrag`: reclaims the disk space of deleted and overwritten data in a stopped member."""

from __future__ import annotations

import os
from pathlib import Path

from kvorum.base.cli.commands import Invocation
from kvorum.base.cli.flags import BadFlag
from kvorum.base.telemetry.log import Level, LogFormat, Logger, LogSettings
from kvorum.node import datadir
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.datadir import DataDirError
from kvorum.utl.files import file_errors, lock_timeout_s
from kvorum.utl.stopped_member import read_store


def defrag(invocation: Invocation) -> None:
    data_dir = invocation.flags["data-dir"]
    if not data_dir:
        raise BadFlag('required flag(s) "data-dir" not set')
    log = Logger.open(LogSettings(Level.INFO, LogFormat.CONSOLE, ("stderr",)))
    with file_errors("open"):
        before, after = defragment(data_dir, lock_timeout_s(invocation))
    log.info("defragmented", data_dir=data_dir, size_bytes_before=before, size_bytes=after)


def defragment(data_dir: str, lock_timeout_s: float) -> tuple[int, int]:
    """Rewrites a stopped member's database and returns its size before and after.

    Raises database errors and DataDirError, also if the member still runs after `lock_timeout_s`.
    """
    path = f"{data_dir}/member/db"
    if not datadir.has_database(path):
        if (Path(data_dir) / "member" / "snap" / "db").is_file():
            raise DataDirError(f"{data_dir} is an etcd data directory: use etcdutl")
        raise DataDirError(f"{data_dir} is not a kvorum data directory: it has no database in member/db")
    lock = datadir.lock(data_dir, lock_timeout_s)
    try:
        with read_store(Path(path)) as unchanged:  # leaves a damaged store untouched
            unchanged.verify()
            if unlisted := unchanged.files.unlisted_files():
                raise DataDirError(
                    f"the MANIFEST of {path} lacks {', '.join(unlisted)}, which defrag would delete. If the member "
                    "crashed, start and stop it once; otherwise run `kvorumutl verify`"
                )
        database = Database(path)
        try:
            before = database.files.size_bytes
            database.flush()
            database.files.defragment()
            return before, database.files.size_bytes
        finally:
            database.close()
    finally:
        os.close(lock)
