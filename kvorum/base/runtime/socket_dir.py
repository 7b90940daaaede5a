"""A directory for the Unix sockets between the processes of one program, which no other user can enter.

A socket path is limited to 107 bytes. If the directory's path is too long, or is not UTF-8 as ZeroMQ's binding
requires, the processes reach it through an inherited file descriptor.
"""

import fcntl
import os
import shutil
import socket
import stat
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

SOCKET_PATH_MAX_BYTES: Final = 107
"""sun_path of unix(7) without its final NUL."""

SOCKET_NAME_MAX_BYTES: Final = 24

PREFIX: Final = "kvorum-"


class SocketDir(NamedTuple):
    """The directory at `path`, open as `fd`. Its processes find it at `address`."""

    path: Path
    address: str
    fd: int

    @property
    def inherited_fds(self) -> tuple[int, ...]:
        """The descriptors that a child must inherit, with the same numbers, to resolve `address`."""
        return () if self.address == str(self.path) else (self.fd,)

    def remove(self) -> None:
        os.close(self.fd)
        shutil.rmtree(self.path, ignore_errors=True)


def make_socket_dir(parents: Iterable[Path]) -> SocketDir:
    """Creates a 0700 directory in the first of `parents` that supports sockets. Raises OSError with the reasons."""
    failures: list[str] = []
    for parent in parents:
        try:
            return _create_in(parent.absolute())
        except OSError as error:
            failures.append(f"{parent}: {(error.strerror or str(error)).lower()}")
    raise OSError(f"no usable directory for the IPC sockets ({'; '.join(failures)})")


def safe_temp_dirs(environ: Mapping[str, str]) -> list[Path]:
    """The system's temporary directories, except those where another user could replace the socket directory."""
    parents = [Path(name) for name in (environ.get("TMPDIR"), "/tmp", "/var/tmp", "/dev/shm") if name]
    return [parent for parent in parents if _is_safe(parent)]


def _is_safe(parent: Path) -> bool:
    try:
        info = parent.stat()
    except OSError:
        return False
    is_writable_by_others = info.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not info.st_mode & stat.S_ISVTX
    return info.st_uid in (0, os.geteuid()) and not is_writable_by_others


def _create_in(parent: Path) -> SocketDir:
    path = parent / (PREFIX + os.urandom(6).hex())
    path.mkdir(0o700)
    try:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError:
        path.rmdir()
        raise
    with suppress(OSError):  # temporary file cleaners skip locked directories; some file systems lack locks
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    is_short = len(os.fsencode(path)) + 1 + SOCKET_NAME_MAX_BYTES <= SOCKET_PATH_MAX_BYTES
    is_utf8 = str(path).encode(errors="replace") == os.fsencode(path)
    socket_dir = SocketDir(path, str(path) if is_short and is_utf8 else f"/proc/self/fd/{fd}", fd)
    try:
        _check_socket_support(f"{socket_dir.address}/try")
    except OSError:
        socket_dir.remove()
        raise
    return socket_dir


def _check_socket_support(path: str) -> None:
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(path)
    Path(path).unlink()
