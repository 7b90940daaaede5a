"""The WAL's File and Directory implementations on the real file system."""

import ctypes
import errno
import fcntl
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvorum.base.runtime.platforms import if_supported, is_unsupported
from kvorum.node.raft.wal.activity import DiskActivity
from kvorum.node.raft.wal.errors import LogLocked

_MAX_PARTS: Final = 1024  # IOV_MAX of Linux
_ZEROS_BYTES: Final = 1 << 20

_SYNC_FILE_RANGE_WRITE: Final = 2
_sync_file_range = getattr(ctypes.CDLL(None), "sync_file_range", None)
"""Starts writeback without waiting (sync_file_range(2)); some C libraries lack it."""
if _sync_file_range is not None:
    _sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)


def sync_directory_tree(directory: Path) -> None:
    """Makes a directory and its entries survive a power failure.

    Syncs it and its ancestors up to the mount point, since their creator may have crashed before doing so. Raises
    OSError.
    """
    flags = os.O_DIRECTORY | os.O_CLOEXEC
    current_fd = os.open(directory, os.O_PATH | flags)
    try:
        status = os.fstat(current_fd)
        while True:
            try:
                fd = os.open(".", os.O_RDONLY | flags, dir_fd=current_fd)
            except PermissionError:
                pass  # not created by this user
            else:
                try:
                    os.fsync(fd)
                finally:
                    os.close(fd)
            # Follow "..", because the path may contain symbolic links, including those of /proc.
            try:
                parent_fd = os.open("..", os.O_PATH | flags, dir_fd=current_fd)
            except PermissionError:
                return
            os.close(current_fd)
            current_fd = parent_fd
            previous, status = status, os.fstat(current_fd)
            if status.st_dev != previous.st_dev or status.st_ino == previous.st_ino:
                return
    finally:
        os.close(current_fd)


class DiskFile:
    __slots__ = ("_call", "_fd")

    def __init__(self, fd: int, activity: DiskActivity | None = None) -> None:
        self._call = (activity or DiskActivity()).call
        self._fd = fd

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def data_end(self) -> int:
        end = 0
        try:
            while True:
                begin = self._call(os.lseek, self._fd, end, os.SEEK_DATA)
                end = self._call(os.lseek, self._fd, begin, os.SEEK_HOLE)
                if end <= begin:  # the file system does not implement these
                    return self.size()
        except AttributeError:  # Python was built without these names.
            return self.size()
        except OSError as error:
            return end if error.errno == errno.ENXIO else self.size()

    def read(self, offset: int, length: int) -> bytes:
        data = self._call(os.pread, self._fd, length, offset)
        if len(data) == length or not data:
            return data
        chunks = [data]  # the kernel can return a short read (2 GiB at most) before the end of the file
        read_bytes = len(data)
        while read_bytes < length and (
            data := self._call(os.pread, self._fd, length - read_bytes, offset + read_bytes)
        ):
            chunks.append(data)
            read_bytes += len(data)
        return b"".join(chunks)

    def write(self, offset: int, parts: Sequence[bytes]) -> None:
        if len(parts) > _MAX_PARTS:
            parts = [b"".join(parts)]
        try:
            written = self._call(os.pwritev, self._fd, parts, offset)
        except (AttributeError, OSError) as error:
            if not is_unsupported(error):
                raise
            written = 0
        if written != sum(map(len, parts)):
            rest = memoryview(b"".join(parts))[written:]
            offset += written
            while rest:
                written = self._call(os.pwrite, self._fd, rest, offset)
                rest = rest[written:]
                offset += written

    def allocate(self, size: int) -> None:
        needed = size - self.size()
        if needed > 0:
            # A failing allocation first takes all free space. Other users of the disk would briefly find it full, and
            # this member would raise NOSPACE.
            disk = self._call(os.fstatvfs, self._fd)
            if disk.f_blocks and disk.f_bavail * disk.f_frsize < needed:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            with if_supported():
                self._call(os.posix_fallocate, self._fd, 0, size)
                return
            # A sparse file would not reserve the space.
            for offset in range(size - needed, size, _ZEROS_BYTES):
                self.write(offset, [bytes(min(_ZEROS_BYTES, size - offset))])

    def truncate(self, size: int) -> None:
        self._call(os.ftruncate, self._fd, size)

    def begin_sync(self, offset: int, length: int) -> None:
        if _sync_file_range is not None:  # errors are ignored, since `sync` reports them
            self._call(_sync_file_range, self._fd, offset, length, _SYNC_FILE_RANGE_WRITE)

    def sync(self) -> None:
        self._call(os.fdatasync, self._fd)

    def drop_cache(self) -> None:
        os.posix_fadvise(self._fd, 0, 0, os.POSIX_FADV_DONTNEED)

    def close(self) -> None:
        os.close(self._fd)


class DiskDirectory:
    """A `files.Directory`, made (0700) when absent and locked as long as it is open.

    Raises LogLocked when another open directory holds the lock, also one of this process; OSError otherwise.
    """

    __slots__ = ("_activity", "_call", "_fd", "path")

    def __init__(self, path: Path, activity: DiskActivity | None = None) -> None:
        self._activity = activity or DiskActivity()
        self._call = self._activity.call
        self.path = path
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(self._fd)
            raise LogLocked(f"{path} is locked by another process") from None
        except OSError:
            os.close(self._fd)
            raise

    def names(self) -> list[str]:
        return [entry.name for entry in self.path.iterdir()]

    def create(self, name: str) -> DiskFile:
        flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
        return DiskFile(self._call(os.open, name, flags, 0o600, dir_fd=self._fd), self._activity)

    def open(self, name: str) -> DiskFile:
        return DiskFile(self._call(os.open, name, os.O_RDWR | os.O_CLOEXEC, dir_fd=self._fd), self._activity)

    def rename(self, old: str, new: str) -> None:
        self._call(os.rename, old, new, src_dir_fd=self._fd, dst_dir_fd=self._fd)

    def remove(self, name: str) -> None:
        self._call(os.unlink, name, dir_fd=self._fd)

    def sync(self) -> None:
        self._call(os.fsync, self._fd)

    def close(self) -> None:
        os.close(self._fd)
