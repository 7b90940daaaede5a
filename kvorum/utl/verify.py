"""`kvorumutl verify`: checks the identity, WAL and store of a stopped member without modifying them."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from kvorum.base.cli.commands import CommandFailed, Invocation
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.node import datadir
from kvorum.node.apply.mvcc.database import ROWS_END, Cursor
from kvorum.node.apply.mvcc.errors import REMEDY
from kvorum.node.apply.mvcc.rows import CURRENT
from kvorum.node.datadir import DataDirError
from kvorum.node.disk_state import read_fences
from kvorum.node.eligibility import REASONS
from kvorum.node.identity import MemberIdentity, read_identity
from kvorum.node.raft import data_check
from kvorum.node.raft.wal.read_only import read_log
from kvorum.node.raft.wal.replay import Replay
from kvorum.utl.files import file_errors, lock_timeout_s
from kvorum.utl.stopped_member import lock_stopped_member, read_store


def verify(invocation: Invocation) -> None:
    (data_dir,) = invocation.require_arguments(1, "verify requires exactly one argument")
    with file_errors("open"), lock_stopped_member(Path(data_dir, "member"), lock_timeout_s(invocation)):
        datadir.reject_etcd(data_dir)
        if not Path(data_dir, "member").is_dir():
            raise DataDirError(f"{data_dir} is not a data directory: it has no subdirectory member")
        checks = _Checks(data_dir, invocation.flags["wal-dir"])
        passed = [_report("identity", checks.identity), _report("WAL", checks.wal), _report("store", checks.store)]
        if all(passed) and _report("consistency", checks.consistency):
            return
    message = f"{data_dir} is damaged: {REMEDY}"
    if passed[-1] and not all(passed):
        arguments = datadir.format_arguments(data_dir, invocation.flags["wal-dir"], "--from-wal-dir")
        message += f". If no other member has the data, try `kvorumutl snapshot restore {arguments}`"
    raise CommandFailed(message)


def _report(name: str, check: Callable[[], str]) -> bool:
    try:
        with file_errors("read"):
            summary = check()
    except (CommandFailed, data_check.LogMismatch) as error:
        print(f"{name}: FAILED: {error}", flush=True)
        return False
    print(f"{name}: ok ({summary})", flush=True)
    return True


class _Checks:
    """The checks of one data directory. Each returns a summary or raises; `consistency` uses the others' results."""

    def __init__(self, data_dir: str, wal_dir: str) -> None:
        self._data_dir = data_dir
        self._wal_path = wal_dir or f"{data_dir}/member/wal"
        self._db_path = f"{data_dir}/member/db"
        self._identity: MemberIdentity | None = None
        self._replay: Replay | None = None
        self._cursor = Cursor()

    def identity(self) -> str:
        self._identity = read_identity(self._data_dir)
        if self._identity is None:
            raise DataDirError(f"{self._data_dir}/member/identity is missing")
        member_id, fences = self._identity.member_id, read_fences(self._data_dir, self._wal_path)
        note = "".join(f"; it must not vote: {REASONS[cause]}" for cause, id_ in fences if id_ == member_id)
        return f"member {member_id:x} of cluster {self._identity.cluster_id:x}{note}"

    def wal(self) -> str:
        self._replay = read_log(Path(self._wal_path))
        if self._replay is None:
            raise DataDirError(f"there is no WAL in {self._wal_path}; if it is elsewhere, specify --wal-dir")
        torn = "; the next start drops an unacknowledged torn write" if self._replay.is_torn else ""
        index = self._replay.entries.last_index
        return f"last entry {index} in term {self._replay.entries.term_of(index)}{torn}"

    def store(self) -> str:
        self._db_path = data_check.pending_snapshot(f"{self._data_dir}/member/snap", self._replay) or self._db_path
        keys = 0
        with (
            read_store(Path(self._db_path)) as database,
            ProgressBar("verifying", database.files.size_bytes + database.files.blob_usage.size_bytes) as progress,
        ):
            database.files.check_blob_files()
            for size_bytes in database.files.verify_blob_files():
                progress.advance(size_bytes)
            for row, value in database.scan_committed(b"", ROWS_END):
                keys += row.startswith(CURRENT)
                progress.advance(len(row) + len(value))
            self._cursor, revision, _ = database.position
            unlisted = ", ".join(database.files.unlisted_files())
        note = unlisted and f"; the MANIFEST lacks {unlisted}, after a crash or because it is truncated"
        return f"entry {self._cursor.index}, revision {revision}, {keys} keys{note}"

    def consistency(self) -> str:
        identity, replay, cursor, wal_path = self._identity, self._replay, self._cursor, self._wal_path
        assert identity is not None and replay is not None
        data_check.check_owner(
            replay.metadata, identity.member_id, identity.cluster_id, data_dir=self._data_dir, wal_path=wal_path
        )
        data_check.check_replay(replay, cursor.index, cursor.term, db_path=self._db_path, wal_path=wal_path)
        return f"{replay.entries.last_index - cursor.index} entries to replay at the next start"
