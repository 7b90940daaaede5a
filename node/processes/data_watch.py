"""Detects that a running member's data directory, or a part of it, was deleted, replaced or mounted over.

The member's processes would not notice, because they keep writing to the files that they have opened. The supervisor
therefore keeps some of those files open too, which reserves their inode numbers, and compares them with their paths.
"""

import os
import re
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvorum.base.telemetry.log import Logger
from kvorum.node import datadir
from kvorum.node.config import Config
from kvorum.node.datadir import CANDIDATE, DataDirError
from kvorum.node.disk_state import LostSegment, write_fence
from kvorum.node.eligibility import Fence, FenceCause
from kvorum.node.identity import MemberIdentity, read_identity

CHECK_INTERVAL_S: Final = 0.5

SETTLE_S: Final = 1.0
MAX_SETTLE_ROUNDS: Final = 60

_READ_BYTES: Final = 1 << 20
_SEGMENT_NAME: Final = re.compile(r"[0-9a-f]{16}-[0-9a-f]{16}\.wal")


class DataWatch:
    """Watches the data directory for as long as the member runs under one identity."""

    def __init__(
        self,
        config: Config,
        identity: MemberIdentity,
        lock_fd: int,
        log: Logger,
        wal_end: Callable[[], tuple[int, int]] = lambda: (0, 0),
    ) -> None:
        self._config = config
        self._identity = identity
        self._log = log
        self._wal_dir, self._store_lock = Path(config.wal_path), Path(config.db_path, "LOCK")
        self._fds = {Path(config.data_dir, "member", "lock"): os.dup(lock_fd)}
        self._opened = {path: os.fstat(fd) for path, fd in self._fds.items()}
        """Their identities, which a failed volume no longer reveals."""
        self._segment: Path | None = None  # the newest one of the WAL
        self._wal_end = wal_end
        self._checked_end = (0, 0)
        self._was_new = self._was_overwritten = False
        self._next_check_s = 0.0
        self._has_store = False
        self._error = ""
        self.changed: Path | None = None
        """The first path that has changed."""

    def watch_store(self) -> None:
        """Apply has opened the store. Before that, it may replace it with a snapshot."""
        self._has_store = True
        self.has_changed()

    def release_store(self) -> None:
        self._has_store = False
        self._close(self._store_lock)

    def poll(self, now_s: float) -> bool:
        """As `has_changed`, but reads the disk only at intervals."""
        if now_s < self._next_check_s:
            return self.changed is not None
        self._next_check_s = now_s + CHECK_INTERVAL_S
        return self.has_changed()

    def has_changed(self) -> bool:
        try:
            self.changed = self.changed or self._find_change()
        except (OSError, DataDirError) as error:  # an I/O or permission error does not show that the data has changed
            if str(error) != self._error:
                self._error = str(error)
                self._log.warn("cannot check the data directory", error=self._error)
        return self.changed is not None

    def _find_change(self) -> Path | None:
        self._open(self._wal_dir)
        if self._has_store:
            self._open(self._store_lock)
        if not self._follow_wal():
            return self._wal_dir
        for path in self._fds:
            if path != self._segment and not self._is_same(path):
                return path
        is_same_member = read_identity(self._config.data_dir) == self._identity
        return None if is_same_member else Path(self._config.data_dir, "member", "identity")

    def _follow_wal(self) -> bool:
        """Moves on to the WAL's newest segment. Returns False if this is not the WAL that the member has written."""
        if self._is_overwritten():
            return False
        is_new = Path(self._config.data_dir, CANDIDATE).exists()  # first, because raft deletes it after creating a WAL
        segments, known = datadir.wal_segments(self._config.wal_path), self._segment
        self._was_new |= is_new
        if not segments:  # a WAL that was missing from the start needs no fence, and its volume may yet be mounted
            return known is None and is_new == self._was_new
        if known is not None and not self._is_same(known):
            # Raft deletes a segment only after it has created a later one, which may have happened since the listing.
            segments = datadir.wal_segments(self._config.wal_path)
            if not (segments and segments[0] > known and self._is_same(self._wal_dir)):
                return False
        if segments[-1] != known and self._open(segments[-1]):
            self._segment = segments[-1]
            self._close(known)
        return True

    def _is_overwritten(self) -> bool:
        """`cp` writes an old copy into the existing files. No record ends in a zero byte, but that copy has zeros where
        the later records were. Raft may have appended since then, so the previous check's end is read too."""
        if self._segment is not None and not self._was_overwritten:
            end = self._wal_end()
            try:
                self._was_overwritten = any(
                    os.pread(self._fds[self._segment], 1, offset - 1) in (b"", b"\0")
                    for sequence, offset in (self._checked_end, end)
                    if offset and self._segment.name.startswith(f"{sequence:016x}-")
                )
            except OSError:
                if self._is_same(self._segment):  # Otherwise its volume has gone, which the caller then finds.
                    raise
            self._checked_end = max(self._checked_end, end)
        return self._was_overwritten

    def fence_if_lost(self) -> bool:
        """After a change, and once the member's processes have exited: records the loss of the WAL, so that no later
        start bootstraps or votes with an old copy. Returns whether it is lost. Raises DataDirError and OSError."""
        if self._follow_wal():
            return False
        config = self._config
        datadir.prepare(config.data_dir, "", self._log)
        try:
            lost = self._lost_segment()
        except OSError:  # A failed volume leaves only raft's last report.
            sequence, end_bytes = max(self._checked_end, self._wal_end())
            lost = LostSegment(0, 0, 0, end_bytes, sequence)
        write_fence(config.data_dir, Fence(FenceCause.REPLACED, self._identity.member_id), lost)
        return True

    def _lost_segment(self) -> LostSegment | None:
        """The last one that raft has written. Without it, the fence is never void.

        Raft reports the WAL's end only at its ticks. The open files show later writes, also on an unmounted volume.
        """
        if (path := self._segment) is None or self._was_overwritten or not _SEGMENT_NAME.fullmatch(path.name):
            return None
        if (directory := self._fds.get(self._wal_dir)) is not None and not self._is_same(self._wal_dir):
            newest = max(filter(_SEGMENT_NAME.fullmatch, os.listdir(directory)), default="")  # noqa: PTH208
            if newest < path.name:  # The files were deleted, so only a copy can return.
                return None
            if newest > path.name:
                path = self._wal_dir / newest
                self._fds[path] = os.open(newest, os.O_RDONLY, dir_fd=directory)
        sequence, (reported, offset) = int(path.name[:16], 16), self._wal_end()
        if sequence < reported or (fd := self._fds.get(path)) is None:
            return None
        status = os.fstat(fd)
        end_bytes = offset if sequence == reported else 0
        for start in range(end_bytes, status.st_size, _READ_BYTES):
            if records := os.pread(fd, _READ_BYTES, start).rstrip(b"\0"):
                end_bytes = start + len(records)
        return LostSegment(status.st_dev, status.st_ino, status.st_mtime_ns, end_bytes, sequence)

    def close(self) -> None:
        for path in list(self._fds):
            self._close(path)

    def _open(self, path: Path) -> bool:
        if path not in self._fds:
            with suppress(FileNotFoundError):
                self._fds[path] = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        if path in self._fds and path not in self._opened:
            self._opened[path] = os.fstat(self._fds[path])
        return path in self._fds

    def _close(self, path: Path | None) -> None:
        if path in self._fds:
            self._opened.pop(path, None)
            os.close(self._fds.pop(path))

    def _is_same(self, path: Path) -> bool:
        try:
            return path in self._fds and os.path.samestat(
                path.stat(), self._opened.get(path) or os.fstat(self._fds[path])
            )
        except FileNotFoundError, NotADirectoryError:
            return False


def wait_until_settled(config: Config, sleep: Callable[[float], object] = time.sleep) -> None:
    """Waits for an operator's `rm` or `cp` to finish, so that the member neither disturbs it nor judges half of it."""
    files = _list_files(config)
    for _ in range(MAX_SETTLE_ROUNDS):
        sleep(SETTLE_S)
        previous, files = files, _list_files(config)
        if files == previous:
            return


def _list_files(config: Config) -> dict[Path, tuple[int, int]]:
    files = {}
    for directory in (f"{config.data_dir}/member", config.wal_path):
        for parent, _, names in os.walk(directory):
            for path in (Path(parent, name) for name in names):
                with suppress(FileNotFoundError):
                    status = path.lstat()
                    files[path] = (status.st_size, status.st_ctime_ns)
    return files
