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
"""What the names of the sockets in it may have."""

PREFIX: Final = "kvorum-"


class SocketDir(NamedTuple):
    """The directory at `path`, open as `fd`. Its processes find it at `address`."""

    path: Path
    address: str
    fd: int

    @property
    def inherited_fds(self) -> tuple[int, ...]:
        """What a child must inherit, under the same number, for `address` to mean this directory to it."""
        return () if self.address == str(self.path) else (self.fd,)

    def remove(self) -> None:
        """Remove it with all that it holds; what cannot be removed stays."""
        os.close(self.fd)
        shutil.rmtree(self.path, ignore_errors=True)


def make_socket_dir(places: Iterable[Path]) -> SocketDir:
    """A new directory, 0700, in the first of `places` that takes sockets. Raises OSError, which says why none does."""
    refusals: list[str] = []
    for place in places:
        try:
            return _make(place.absolute())
        except OSError as error:
            refusals.append(f"{place}: {(error.strerror or str(error)).lower()}")
    raise OSError(f"no usable directory for the IPC sockets ({'; '.join(refusals)})")


def shared_places(environ: Mapping[str, str]) -> list[Path]:
    """The system's directories for temporary files, without those in which another user could replace ours."""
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
    with suppress(OSError):  # what cleans up old temporary files leaves locked ones alone; not all disks have locks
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
    """Not every file system has sockets."""
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(path)
    Path(path).unlink()
