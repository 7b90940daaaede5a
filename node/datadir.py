"""Creates, checks and locks the data directory.

member/wal       WAL segments (or --wal-dir)
member/snap      snapshots
member/db        the database
member/lock      locked while any process of the member is running
member/identity  member and cluster IDs, assigned at bootstrap (`kvorum.node.identity`)
member/run       link to the run directory

`kvorum.node.disk_state` and `kvorum.node.join.files` add further files. A v2 proxy has `proxy/lock` and
`proxy/cluster` (`kvorum.node.v2proxy.state`) instead.
"""

import fcntl
import os
import re
import shlex
import stat
import time
from pathlib import Path
from typing import Final

from kvorum.base.runtime.durable_files import durable_file, sync_entry
from kvorum.base.telemetry.log import Logger

DIRECTORY_MODE: Final = 0o700
FILE_MODE: Final = 0o600
LOCK_TIMEOUT_S: Final = 2.0
"""A member that was just killed holds the lock until its last process has exited."""

LOST_AND_FOUND: Final = "lost+found"
"""Created by mkfs at the root of a volume."""

CANDIDATE: Final = "member/candidate"
STAGING: Final = "member/restore"
STAGED_DB: Final = "db"
STAGED_READY: Final = "ready"
"""See `kvorum.node.join.staging`."""

ETCD_COPY: Final = "etcd"
"""See `kvorum.node.join.etcd_copy`."""

NEW_WAL_BYTES: Final = 128 << 20
"""A new WAL allocates two segments."""

DISCARDED: Final = "discarded-"
NEW_CLUSTER_DEFAULTS: Final = "new-cluster-defaults"
"""Lists the settings that `kvorum install` has chosen for a new cluster. It exists until `cluster init`."""

_LOCK_RETRY_S: Final = 0.02
_KNOWN_ENTRIES: Final = frozenset(("member", "fixtures", LOST_AND_FOUND, NEW_CLUSTER_DEFAULTS, ETCD_COPY))


class DataDirError(Exception):
    """The data directory is unusable."""


def prepare(data_dir: str, wal_dir: str, log: Logger) -> None:
    """Creates missing directories, checks write access and warns of anomalies (SL10, SL13, SL14).

    Raises DataDirError.
    """
    try:
        reject_etcd(data_dir)
        _ensure_writable_directory(data_dir, log)
        _warn_of_foreign_files(data_dir, log)
        for name in ("member", "member/snap"):
            _make_directory(Path(data_dir) / name)
        _ensure_writable_directory(wal_dir or f"{data_dir}/member/wal", log)
    except PermissionError as error:  # from stat on an inaccessible path
        raise DataDirError(
            f"cannot access data directory: {format_syscall_error('stat', Path(error.filename), error)}"
        ) from None


def is_proxy(data_dir: str, wal_path: str, requested: bool, log: Logger) -> bool:
    """Whether to run a v2 proxy: the directory's contents decide, and otherwise `requested`. Raises DataDirError."""
    has_proxy = os.path.isdir(f"{data_dir}/proxy")  # noqa: PTH112 - never raises; `prepare` reports a lack of access
    if not (has_proxy or requested):
        return False
    if not (_has_member_data(data_dir) or has_wal(wal_path)):
        if not requested:
            log.info("the data directory belongs to a v2 proxy; starting as one", data_dir=data_dir)
        return True
    if has_proxy:
        raise DataDirError(f"invalid datadir {data_dir}: both member and proxy directories exist")
    log.warn("--proxy is ignored: the data directory belongs to a member", data_dir=data_dir)
    return False


def _has_member_data(data_dir: str) -> bool:
    """A start that fails before bootstrap leaves only the lock file and empty directories, which do not count."""
    return any(
        path.name != "lock" and (path.is_symlink() or not path.is_dir() or list_directory(str(path)))
        for path in list_directory(f"{data_dir}/member")
    )


def prepare_proxy(data_dir: str, log: Logger) -> None:
    """Creates the data directory, and removes a member directory that holds no data. Raises DataDirError."""
    _ensure_writable_directory(data_dir, log)
    member = Path(data_dir, "member")
    if not member.exists():
        return
    fd = lock(data_dir)  # a member may be waiting for discovery
    try:
        for path in list_directory(str(member)):
            if path.name != "lock":
                path.rmdir()
        (member / "lock").unlink()
        member.rmdir()
    except OSError as error:
        raise DataDirError(f"cannot access data directory: {format_syscall_error('remove', member, error)}") from None
    finally:
        os.close(fd)


def lock_proxy(data_dir: str) -> int:
    """Marks the directory as a proxy's, and locks it as `lock` does."""
    _make_directory(Path(data_dir, "proxy"))
    return lock(data_dir, owner="proxy")


def write_durably(path: Path, content: bytes) -> None:
    """Replaces a file atomically. Raises DataDirError."""
    try:
        with durable_file(path, FILE_MODE, suffix=".tmp") as file:
            file.write(content)
    except OSError as error:
        raise DataDirError(f"cannot write to data directory: {format_syscall_error('write', path, error)}") from None


def remove_durably(path: Path) -> None:
    """Raises DataDirError."""
    try:
        path.unlink()
        sync_entry(path)
    except OSError as error:
        raise DataDirError(f"cannot write to data directory: {format_syscall_error('remove', path, error)}") from None


def reject_etcd(data_dir: str) -> None:
    """Raises DataDirError for a data directory of etcd."""
    member = Path(data_dir, "member")
    if (member / "snap" / "db").is_file() and not (member / "identity").exists():
        raise DataDirError(
            f"{data_dir} is an etcd data directory: convert it with "
            f"`kvorumutl migrate --from {shlex.quote(data_dir)} --data-dir NEW_DIR`"
        )


def lock(data_dir: str, timeout_s: float = LOCK_TIMEOUT_S, owner: str = "member") -> int:
    """Lock the directory; returns the file descriptor that holds the lock until its last copy is closed (flock(2)).

    Raises DataDirError if another member holds it, still after `timeout_s`.
    """
    path = Path(data_dir) / owner / "lock"
    try:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
    except OSError as error:
        raise DataDirError(f"cannot access data directory: {format_syscall_error('open', path, error)}") from None
    deadline_s = time.monotonic() + timeout_s
    while True:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() < deadline_s:
                time.sleep(_LOCK_RETRY_S)
                continue
            os.close(fd)
            raise DataDirError(f"data directory {data_dir} is in use by another process ({path} is locked)") from None
        except OSError as error:
            os.close(fd)
            raise DataDirError(f"cannot lock data directory: {format_syscall_error('flock', path, error)}") from None
        return fd


def staged_path(data_dir: str, cluster_id: int) -> Path:
    return Path(data_dir, STAGING, f"{cluster_id:x}")


def is_discarded_copy(name: str) -> bool:
    return re.fullmatch(f"{DISCARDED}[0-9a-f]{{1,16}}", name) is not None


def was_discarding(data_dir: str, member_id: int) -> bool:
    """Whether a repair was interrupted while it moved this member's data aside."""
    target = Path(data_dir, f"{DISCARDED}{member_id:x}", "member")
    return target.exists() and not (target / "identity").exists()


def wal_segments(wal_path: str) -> list[Path]:
    """Oldest first."""
    return sorted(path for path in list_directory(wal_path) if re.fullmatch(r"[0-9a-f-]{33}\.wal", path.name))


def has_wal(wal_path: str) -> bool:
    return any(path.suffix == ".wal" for path in list_directory(wal_path))


def has_database(db_path: str) -> bool:
    """Whether there is a database, even an empty or damaged one."""
    return any(path.name == "CURRENT" or path.suffix in (".sst", ".blob") for path in list_directory(db_path))


def list_directory(directory: str) -> list[Path]:
    try:
        return list(Path(directory).iterdir())
    except FileNotFoundError:
        return []
    except OSError as error:
        raise DataDirError(
            f"cannot access data directory: {format_syscall_error('open', Path(directory), error)}"
        ) from None


def _ensure_writable_directory(directory: str, log: Logger) -> None:
    path = Path(directory)
    if path.is_dir():
        status = path.stat()
        mode = stat.S_IMODE(status.st_mode)
        if mode & ~stat.S_ISGID != DIRECTORY_MODE and not _is_shared_by_fs_group(mode, status.st_gid):
            expected, found = f"{DIRECTORY_MODE:04o}", f"{mode:04o}"
            log.warn("check file permission", path=directory, recommended_mode=expected, mode=found)
    else:
        _make_directory(path)
    touch = path / ".touch"
    try:
        touch.write_bytes(b"")
        touch.unlink()
    except OSError as error:
        raise DataDirError(f"cannot access data directory: {format_syscall_error('open', touch, error)}") from None


def _is_shared_by_fs_group(mode: int, group: int) -> bool:
    """Kubernetes gives a volume's directories this mode and the pod's own `fsGroup` when it mounts the volume."""
    return mode == stat.S_ISGID | 0o770 and group in (os.getegid(), *os.getgroups())


def _make_directory(path: Path) -> None:
    missing = [parent for parent in (path, *path.parents) if not parent.exists()]
    for directory in reversed(missing):
        try:
            directory.mkdir(DIRECTORY_MODE)
            sync_entry(directory)
        except FileExistsError:
            continue
        except OSError as error:
            raise DataDirError(
                f"cannot access data directory: {format_syscall_error('mkdir', directory, error)}"
            ) from None
    if not path.is_dir():
        raise DataDirError(f"cannot access data directory: mkdir {path}: not a directory")


def _warn_of_foreign_files(data_dir: str, log: Logger) -> None:
    for path in sorted(Path(data_dir).iterdir()):
        if path.name not in _KNOWN_ENTRIES and not is_discarded_copy(path.name):
            log.warn("found invalid file under data directory", filename=path.name, data_dir=data_dir)


def format_arguments(data_dir: str, wal_dir: str, wal_flag: str = "--wal-dir") -> str:
    """A member's directories, for a command that a message advises."""
    return shlex.join([data_dir, f"{wal_flag}={wal_dir}"] if wal_dir else [data_dir])


def format_syscall_error(call: str, path: Path, error: OSError) -> str:
    return f"{call} {path}: {(error.strerror or str(error)).lower()}"
