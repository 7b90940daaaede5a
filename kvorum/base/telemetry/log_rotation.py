"""Log rotation by size, with compression and deletion by count and age (behaviour SL19-SL21).

All processes of a member write to one file. A writer holds the file's lock for microseconds, and first checks that the
path still names it. So only one process rotates, and no line goes to a file that is already compressed. If a process is
paused while it holds the lock, the others write without it.
"""

import fcntl
import os
import re
import threading
import time
from calendar import timegm
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.base.telemetry.log_output import count_dropped_line

MEGABYTE: Final = 1 << 20
DAY_S: Final = 86_400

LOCK_TRIES: Final = 100
LOCK_PAUSE_S: Final = 0.0001

FOLLOW_TRIES: Final = 10
"""The number of consecutive rotations to follow before a line is written regardless."""

GZIP_SUFFIX: Final = ".gz"
_COPY_BYTES: Final = 1 << 18
_NICE: Final = 10
_TIME: Final = re.compile(r"(\d{4}-\d\d-\d\dT\d\d-\d\d-\d\d)\.(\d{3})")


@dataclass(frozen=True, slots=True)
class Rotation:
    """The rotation settings; a limit of 0 is unlimited."""

    max_size_bytes: int = 100 * MEGABYTE
    max_age_s: int = 0
    """Measured from the time of rotation."""
    max_backups: int = 0
    local_time: bool = False
    """Use local time instead of UTC in file names."""
    compress: bool = False

    @property
    def needs_cleanup(self) -> bool:
        return self.compress or self.max_backups > 0 or self.max_age_s > 0


class Backup(NamedTuple):
    """A rotated file, with the time in its name in seconds since the epoch; the newest sorts last."""

    time_s: float
    name: str

    @property
    def uncompressed_name(self) -> str:
        return self.name.removesuffix(GZIP_SUFFIX)


class CleanupPlan(NamedTuple):
    delete: list[str]
    compress: list[str]


class RotatingFile:
    """A log file. `write` never raises and never waits for long: a line that cannot be written is lost.

    `now` returns seconds since the epoch. Opening creates missing directories and a file with `mode`, and raises
    OSError. If the path is a symbolic link, the link stays, and its target is rotated in the target's directory.
    """

    def __init__(
        self,
        path: str,
        rotation: Rotation,
        now: Callable[[], float] = time.time,
        run_in_background: Callable[[Callable[[], None]], None] | None = None,
        mode: int = 0o644,
    ) -> None:
        self._path = Path(path).absolute()
        self._rotation = rotation
        self._now = now
        self._run_in_background = run_in_background or _in_thread
        self._thread_lock = threading.RLock()  # a file lock does not exclude threads of the same process
        self._target().parent.mkdir(parents=True, exist_ok=True)
        self._fd = _open(self._path, mode)
        self._start_cleanup()

    def write(self, line: bytes) -> None:
        with suppress(OSError):
            if self.append(line) == len(line):
                return
        count_dropped_line()  # a logging failure cannot be logged

    def append(self, lines: bytes) -> int:
        """Returns the number of bytes written, which is short only after an error. Raises OSError instead of 0."""
        with self._thread_lock:
            locked, written = False, 0
            try:
                locked = self._lock_and_rotate(len(lines))
                while written < len(lines):
                    written += os.write(self._fd, lines[written:])
            except OSError:
                if not written:
                    raise
            finally:
                if locked:
                    fcntl.flock(self._fd, fcntl.LOCK_UN)
            return written

    def _lock_and_rotate(self, size: int) -> bool:
        """Locks the current file, trying to rotate it if `size` bytes do not fit. Returns whether it is locked."""
        for _ in range(FOLLOW_TRIES):
            locked = _try_lock(self._fd)  # a rotated file is left even if this fails: it may already be deleted
            file_stat = os.fstat(self._fd)
            try:
                rotate = self._is_current(file_stat)
                if rotate:
                    if not locked or not file_stat.st_size or file_stat.st_size + size <= self._rotation.max_size_bytes:
                        return locked
                    target = self._target()
                    target.rename(self._unused_backup_path(target))
                fd = _open(self._path, file_stat.st_mode & 0o777)
            except OSError:
                if not file_stat.st_nlink:  # deleted, and cannot be created again
                    fcntl.flock(self._fd, fcntl.LOCK_UN)
                    raise
                return locked  # a file that grows too large is better than no log
            os.close(self._fd)  # which unlocks it
            self._fd = fd
            with suppress(OSError):
                os.fchown(fd, file_stat.st_uid, file_stat.st_gid)
            if rotate:
                self._start_cleanup()
        return False

    def _is_current(self, file_stat: os.stat_result) -> bool:
        try:
            return os.path.samestat(file_stat, self._path.stat())
        except FileNotFoundError:
            return False

    def _target(self) -> Path:
        return Path(os.path.realpath(self._path))

    def _unused_backup_path(self, target: Path) -> Path:
        now_ms = int(self._now() * 1000)
        while True:
            path = target.with_name(backup_name(target.name, now_ms, self._rotation.local_time))
            if not (path.exists() or _compressed_path(path).exists()):
                return path
            now_ms += 1

    def _start_cleanup(self) -> None:
        if self._rotation.needs_cleanup:
            self._run_in_background(lambda: clean_backups(self._target(), self._rotation, self._now()))


def backup_name(name: str, time_ms: int, local_time: bool) -> str:
    """The name of a rotated file: `NAME-2006-01-02T15-04-05.000.EXT`."""
    stem, extension = _split_extension(name)
    second = (time.localtime if local_time else time.gmtime)(time_ms // 1000)
    return f"{stem}-{time.strftime('%Y-%m-%dT%H-%M-%S', second)}.{time_ms % 1000:03d}{extension}"


def find_backups(name: str, entries: Iterable[str], local_time: bool) -> list[Backup]:
    """The rotated files of `name` among the directory entries `entries`, newest first."""
    stem, extension = _split_extension(name)
    backups = []
    for entry in entries:
        uncompressed = entry.removesuffix(GZIP_SUFFIX) if entry.endswith(extension + GZIP_SUFFIX) else entry
        if not (uncompressed.startswith(stem + "-") and uncompressed.endswith(extension)):
            continue
        match = _TIME.fullmatch(uncompressed[len(stem) + 1 : len(uncompressed) - len(extension)])
        if match is None:
            continue
        try:
            second = time.strptime(match[1], "%Y-%m-%dT%H-%M-%S")
        except ValueError:
            continue
        whole_s = time.mktime(second) if local_time else timegm(second)
        backups.append(Backup(whole_s + int(match[2]) / 1000, entry))
    return sorted(backups, reverse=True)


def plan_cleanup(backups: Iterable[Backup], rotation: Rotation, now_s: float) -> CleanupPlan:
    """Selects the rotated files to delete or compress; `backups` is sorted newest first.

    A file that exists in both forms after an interrupted compression counts once.
    """
    cleanup = CleanupPlan([], [])
    seen: set[str] = set()
    for backup in backups:
        seen.add(backup.uncompressed_name)
        too_many = 0 < rotation.max_backups < len(seen)
        too_old = 0 < rotation.max_age_s < now_s - backup.time_s
        if too_many or too_old:
            cleanup.delete.append(backup.name)
        elif rotation.compress and backup.name == backup.uncompressed_name:
            cleanup.compress.append(backup.name)
    return cleanup


def clean_backups(path: Path, rotation: Rotation, now_s: float) -> None:
    """Deletes and compresses the rotated files of `path`. Several processes may run it concurrently. Never raises:
    failures are retried at the next rotation."""
    try:
        names = [entry.name for entry in path.parent.iterdir()]
    except OSError:
        return
    cleanup = plan_cleanup(find_backups(path.name, names, rotation.local_time), rotation, now_s)
    for name in cleanup.delete:
        with suppress(OSError):
            path.with_name(name).unlink()
    for name in cleanup.compress:
        with suppress(OSError):
            compress(path.with_name(name))


def compress(path: Path) -> None:
    """Replaces a file with its compressed form. Raises OSError."""
    import gzip

    with path.open("rb") as source:
        if not _try_lock(source.fileno()):
            return  # a suspended writer holds the lock; retry later
        fcntl.flock(source, fcntl.LOCK_UN)  # later writers see that the file was rotated
        file_stat = os.fstat(source.fileno())
        target = _compressed_path(path)
        # Overwrite the output of an interrupted process. A process that is still compressing holds the lock.
        with os.fdopen(os.open(target, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, file_stat.st_mode & 0o777), "wb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return
            if not path.exists():  # another process compressed it in the meantime
                if not os.fstat(file.fileno()).st_size:
                    target.unlink()
                return
            with suppress(PermissionError):
                os.fchown(file.fileno(), file_stat.st_uid, file_stat.st_gid)
            file.truncate(0)
            try:
                with gzip.GzipFile(filename="", mode="wb", fileobj=file, mtime=file_stat.st_mtime) as gzip_file:
                    while block := source.read(_COPY_BYTES):
                        gzip_file.write(block)
                file.flush()
                os.fsync(file.fileno())
            except OSError:
                target.unlink()
                raise
            path.unlink()


def _compressed_path(path: Path) -> Path:
    return path.with_name(path.name + GZIP_SUFFIX)


def _split_extension(name: str) -> tuple[str, str]:
    stem, dot, extension = name.rpartition(".")
    return (stem, dot + extension) if dot else (name, "")


def _open(path: Path, mode: int) -> int:
    return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, mode)


def _try_lock(fd: int) -> bool:
    for _ in range(LOCK_TRIES):
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            time.sleep(LOCK_PAUSE_S)
        else:
            return True
    return False


def _in_thread(work: Callable[[], None]) -> None:
    """Runs `work` in a low-priority thread: compressing 100 MB takes seconds."""

    def run() -> None:
        with suppress(AttributeError, OSError):
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), _NICE)
        work()

    threading.Thread(target=run, name="log files", daemon=True).start()
