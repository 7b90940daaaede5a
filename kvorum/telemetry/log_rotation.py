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

from kvorum.telemetry.log_output import count_dropped_line

MEGABYTE: Final = 1 << 20
DAY_S: Final = 86_400

LOCK_TRIES: Final = 100
LOCK_PAUSE_S: Final = 0.0001
"""The retry count and interval for a contended lock, which is held for less than one interval."""

FOLLOW_TRIES: Final = 10
"""The number of consecutive rotations to follow before a line is written regardless."""

COMPRESSED: Final = ".gz"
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
    def cleans(self) -> bool:
        """Whether rotated files need deletion or compression."""
        return self.compress or self.max_backups > 0 or self.max_age_s > 0


class Backup(NamedTuple):
    """A rotated file, with the time in its name in seconds since the epoch; the newest sorts last."""

    time_s: float
    name: str

    @property
    def plain_name(self) -> str:
        return self.name.removesuffix(COMPRESSED)


class CleanupPlan(NamedTuple):
    """Names of the files to delete, and of those to compress."""

    delete: list[str]
    compress: list[str]


class RotatingFile:
    """A log file. `write` never raises and never waits for long: a line that cannot be written is lost.

    `now` gives seconds since the epoch, `aside` runs a function beside what this process does. Opening makes missing
    directories, and raises OSError.
    """

    def __init__(
        self,
        path: str,
        rotation: Rotation,
        now: Callable[[], float] = time.time,
        aside: Callable[[Callable[[], None]], None] | None = None,
    ) -> None:
        self._path = Path(path).absolute()
        self._rotation = rotation
        self._now = now
        self._aside = aside or _in_thread
        self._mine = threading.RLock()  # a file lock does not exclude threads of the same process
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._fd = _open(self._path, 0o644)
        self._clean()

    def write(self, line: bytes) -> None:
        """Appends a line, rotating first if the file would exceed its size limit."""
        with self._mine:
            locked = False
            try:
                locked = self._take(len(line))
                while line:
                    line = line[os.write(self._fd, line) :]
            except OSError:
                count_dropped_line()  # a logging failure cannot be logged
            finally:
                if locked:
                    fcntl.flock(self._fd, fcntl.LOCK_UN)

    def _take(self, size: int) -> bool:
        """Locks the current file, trying to rotate it if `size` bytes do not fit. Returns whether it is locked."""
        for _ in range(FOLLOW_TRIES):
            if not _lock(self._fd):
                return False
            own = os.fstat(self._fd)
            try:
                rotate = self._is_current(own)
                if rotate:
                    if not own.st_size or own.st_size + size <= self._rotation.max_size_bytes:
                        return True
                    self._path.rename(self._free_path())
                fd = _open(self._path, own.st_mode & 0o777)
            except OSError:
                return True  # a file that grows too large is better than no log
            os.close(self._fd)  # which unlocks it
            self._fd = fd
            with suppress(OSError):
                os.fchown(fd, own.st_uid, own.st_gid)
            if rotate:
                self._clean()
        return False

    def _is_current(self, own: os.stat_result) -> bool:
        """Whether the path still refers to the open file."""
        try:
            return os.path.samestat(own, self._path.stat())
        except FileNotFoundError:
            return False

    def _free_path(self) -> Path:
        now_ms = int(self._now() * 1000)
        while True:
            path = self._path.with_name(backup_name(self._path.name, now_ms, self._rotation.local_time))
            if not (path.exists() or _packed(path).exists()):
                return path
            now_ms += 1

    def _clean(self) -> None:
        if self._rotation.cleans:
            self._aside(lambda: clean(self._path, self._rotation, self._now()))


def backup_name(name: str, time_ms: int, local_time: bool) -> str:
    """The name of a rotated file: `NAME-2006-01-02T15-04-05.000.EXT`."""
    start, extension = _parts(name)
    second = (time.localtime if local_time else time.gmtime)(time_ms // 1000)
    return f"{start}-{time.strftime('%Y-%m-%dT%H-%M-%S', second)}.{time_ms % 1000:03d}{extension}"


def backups(name: str, beside: Iterable[str], local_time: bool) -> list[Backup]:
    """The rotated files of `name` among the directory entries `beside`, newest first."""
    start, extension = _parts(name)
    found = []
    for one in beside:
        plain = one.removesuffix(COMPRESSED) if one.endswith(extension + COMPRESSED) else one
        if not (plain.startswith(start + "-") and plain.endswith(extension)):
            continue
        match = _TIME.fullmatch(plain[len(start) + 1 : len(plain) - len(extension)])
        if match is None:
            continue
        try:
            second = time.strptime(match[1], "%Y-%m-%dT%H-%M-%S")
        except ValueError:
            continue
        whole_s = time.mktime(second) if local_time else timegm(second)
        found.append(Backup(whole_s + int(match[2]) / 1000, one))
    return sorted(found, reverse=True)


def plan(found: Iterable[Backup], rotation: Rotation, now_s: float) -> CleanupPlan:
    """Selects the rotated files to delete or compress; `found` is sorted newest first.

    A file that exists in both forms after an interrupted compression counts once.
    """
    cleaning = CleanupPlan([], [])
    kept: set[str] = set()
    for backup in found:
        kept.add(backup.plain_name)
        too_many = 0 < rotation.max_backups < len(kept)
        too_old = 0 < rotation.max_age_s < now_s - backup.time_s
        if too_many or too_old:
            cleaning.delete.append(backup.name)
        elif rotation.compress and backup.name == backup.plain_name:
            cleaning.compress.append(backup.name)
    return cleaning


def clean(path: Path, rotation: Rotation, now_s: float) -> None:
    """Deletes and compresses the rotated files of `path`. Several processes may run it concurrently. Never raises:
    failures are retried at the next rotation."""
    try:
        names = [one.name for one in path.parent.iterdir()]
    except OSError:
        return
    due = plan(backups(path.name, names, rotation.local_time), rotation, now_s)
    for name in due.delete:
        with suppress(OSError):
            path.with_name(name).unlink()
    for name in due.compress:
        with suppress(OSError):
            compress(path.with_name(name))


def compress(path: Path) -> None:
    """Replaces a file with its compressed form. Raises OSError."""
    import gzip

    with path.open("rb") as source:
        if not _lock(source.fileno()):
            return  # a suspended writer holds the lock; retry later
        fcntl.flock(source, fcntl.LOCK_UN)  # later writers see that the file was rotated
        own = os.fstat(source.fileno())
        target = _packed(path)
        # Overwrite the output of an interrupted process. A process that is still compressing holds the lock.
        with os.fdopen(os.open(target, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, own.st_mode & 0o777), "wb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return
            if not path.exists():  # another process compressed it in the meantime
                if not os.fstat(file.fileno()).st_size:
                    target.unlink()
                return
            with suppress(PermissionError):
                os.fchown(file.fileno(), own.st_uid, own.st_gid)
            file.truncate(0)
            try:
                with gzip.GzipFile(filename="", mode="wb", fileobj=file, mtime=own.st_mtime) as packed:
                    while block := source.read(_COPY_BYTES):
                        packed.write(block)
                file.flush()
                os.fsync(file.fileno())
            except OSError:
                target.unlink()
                raise
            path.unlink()


def _packed(path: Path) -> Path:
    return path.with_name(path.name + COMPRESSED)


def _parts(name: str) -> tuple[str, str]:
    """Splits a name into stem and extension."""
    start, dot, extension = name.rpartition(".")
    return (start, dot + extension) if dot else (name, "")


def _open(path: Path, mode: int) -> int:
    return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, mode)


def _lock(fd: int) -> bool:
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
        with suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), _NICE)
        work()

    threading.Thread(target=run, name="log files", daemon=True).start()
