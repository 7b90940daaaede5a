"""Writes files that survive a power failure. Every file that a command or a server reports as written comes from here.

The WAL, the store and a backup's directory order their own syncs.
"""

import errno
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from kvorum.base.runtime.platforms import sync_directory


@contextmanager
def durable_file(
    path: Path,
    mode: int = 0o600,
    *,
    replace: bool = True,
    follow_links: bool = False,
    keep_permissions: bool = False,
    suffix: str = "",
    buffer_bytes: int = -1,
) -> Iterator[BinaryIO]:
    """Yields an empty file, which is durable under `path` when the block ends. An error in the block changes nothing.

    The file replaces `path` atomically. Without `replace` it is written in place, and `path` must not exist. With
    `keep_permissions` it takes the owner and mode of the file that it replaces, or else `mode` regardless of the umask.
    A fixed `suffix` for the temporary file lets the next attempt reuse the space of a killed one.

    Raises OSError, also if `path` is a device or similar, which the rename would replace.
    """
    if path.exists() and not path.is_file():
        raise FileExistsError(errno.EEXIST, "Not a regular file", str(path))
    flags = os.O_RDWR | os.O_CREAT | getattr(os, "O_BINARY", 0) | (os.O_TRUNC if replace and suffix else os.O_EXCL)
    if follow_links:
        path = path.resolve()
    written = path.with_name(path.name + (suffix or f".{os.urandom(4).hex()}.part")) if replace else path
    descriptor = os.open(written, flags, mode)
    try:
        with os.fdopen(descriptor, "w+b", buffer_bytes) as file:
            if keep_permissions:
                _copy_permissions(path, written, mode)
            yield file
            file.flush()
            os.fsync(descriptor)
        if replace:
            written.replace(path)
    except BaseException:
        written.unlink(missing_ok=True)
        raise
    sync_entry(path)


def write_durably(path: Path, content: bytes, mode: int = 0o600) -> None:
    """Replaces a file atomically. Raises OSError."""
    with durable_file(path, mode) as file:
        file.write(content)


def make_directories(path: Path) -> None:
    """Durably creates a private directory, and its missing parents. Raises OSError."""
    missing = [directory for directory in (path, *path.parents) if not directory.exists()]
    path.mkdir(0o700, parents=True, exist_ok=True)
    for directory in missing:
        sync_entry(directory)


def sync_entry(path: Path) -> None:
    """Makes the creation, renaming or deletion of `path` durable. Raises OSError."""
    try:
        sync_directory(path.parent)
    except PermissionError:  # A directory that this user may write but not read cannot be opened.
        if sys.platform != "win32":
            os.sync()
    except OSError as error:
        # Some network and FUSE file systems have no sync for directories, so nothing more can be done there.
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise


def _copy_permissions(old: Path, new: Path, mode: int) -> None:
    if old.exists():
        status = old.stat()
        mode = status.st_mode & 0o777
        if sys.platform != "win32" and hasattr(os, "chown"):
            os.chown(new, status.st_uid, status.st_gid)
    new.chmod(mode)


def is_writable(file: str) -> bool:
    """Whether a result can be saved there. Otherwise a run would fail only at its end."""
    path = Path(file)
    if path.exists():
        return not path.is_dir() and os.access(path, os.W_OK)
    return path.parent.is_dir() and os.access(path.parent, os.W_OK)
