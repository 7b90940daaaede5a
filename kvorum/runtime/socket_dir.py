"""A directory for the unix sockets between the processes of one program, which no other user can enter.

A socket's path may have 107 bytes at most. Where the directory's own is too long, the processes call it by a
descriptor that they inherit.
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
"""The maximum length of a socket name in the directory."""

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
        """Removes the directory and its contents, ignoring errors."""
        os.close(self.fd)
        shutil.rmtree(self.path, ignore_errors=True)


def make_socket_dir(places: Iterable[Path]) -> SocketDir:
    """Creates a 0700 directory in the first of `places` that supports sockets. Raises OSError with the reasons."""
    refusals: list[str] = []
    for place in places:
        try:
            return _make(place.absolute())
        except OSError as error:
            refusals.append(f"{place}: {(error.strerror or str(error)).lower()}")
    raise OSError(f"no usable directory for the IPC sockets ({'; '.join(refusals)})")


def shared_places(environ: Mapping[str, str]) -> list[Path]:
    """The system's temporary directories, except those where another user could replace the socket directory."""
    places = [Path(name) for name in (environ.get("TMPDIR"), "/tmp", "/var/tmp", "/dev/shm") if name]
    return [place for place in places if _is_safe(place)]


def _is_safe(place: Path) -> bool:
    try:
        found = place.stat()
    except OSError:
        return False
    others_write = found.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not found.st_mode & stat.S_ISVTX
    return found.st_uid in (0, os.geteuid()) and not others_write


def _make(place: Path) -> SocketDir:
    path = place / (PREFIX + os.urandom(6).hex())
    path.mkdir(0o700)
    try:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError:
        path.rmdir()
        raise
    with suppress(OSError):  # temporary file cleaners skip locked directories; some file systems lack locks
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    is_short = len(os.fsencode(path)) + 1 + SOCKET_NAME_MAX_BYTES <= SOCKET_PATH_MAX_BYTES
    made = SocketDir(path, str(path) if is_short else f"/proc/self/fd/{fd}", fd)
    try:
        _try_socket(f"{made.address}/try")
    except OSError:
        made.remove()
        raise
    return made


def _try_socket(path: str) -> None:
    """Checks that the file system supports sockets."""
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(path)
    Path(path).unlink()
