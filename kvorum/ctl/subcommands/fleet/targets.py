"""The file or directory that a renderer keeps current, and the hidden entries beside it.

For the target NAME, `.NAME.kvorum-new` is the version that awaits its check. `.NAME.kvorum/` has the lock, the journal,
and a link to the previous version while it may be restored. A directory is a symbolic link to one of the generations
in there, so that a single rename replaces it as it does a file.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
from abc import ABC, abstractmethod
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final

from kvorum.base.runtime.durable_files import sync_entry
from kvorum.ctl.subcommands.fleet.ownership import PRIVATE_DIRECTORY, PRIVATE_FILE, Ownership
from kvorum.ctl.subcommands.fleet.tree import Files

ITSELF: Final = PurePosixPath()
"""The relative path of a target that is a single file."""

_GENERATION: Final = "files-"
_TRAVERSABLE: Final = 0o711


class Target(ABC):
    """All methods raise OSError."""

    def __init__(self, path: Path, ownership: Ownership) -> None:
        self.path = path
        self.staged = path.with_name(f".{path.name}.kvorum-new")
        self.work_directory = path.with_name(f".{path.name}.kvorum")
        self._previous = self.work_directory / "previous"
        self._ownership = ownership
        self._lock: int | None = None

    @abstractmethod
    def read(self) -> Files | None:
        """The installed contents, or None if the target does not exist. Raises if it must not be replaced."""

    @abstractmethod
    def stage(self, files: Files) -> None:
        """Durably writes the new version to `staged`."""

    def has(self, files: Files) -> bool:
        """Whether the target needs no change."""
        paths = {self.path / path for relative in files for path in (relative, *relative.parents)}
        return self.read() == files and all(self._ownership.is_met_by(path.stat()) for path in paths)

    def lock(self) -> None:
        """Excludes other renderers of this target until `unlock`, or the end of the process."""
        import fcntl  # Windows lacks it

        with suppress(FileExistsError):
            self.work_directory.mkdir(PRIVATE_DIRECTORY)
            sync_entry(self.work_directory)
        self._lock = os.open(self.work_directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        if os.fstat(self._lock).st_uid != os.geteuid():
            raise PermissionError(errno.EPERM, "It belongs to another user", str(self.work_directory))
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise OSError(errno.EBUSY, "Another `kvorumctl render` writes it", str(self.path)) from None

    def unlock(self) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def keep_previous(self) -> bool:
        """Links the installed version, so that `restore` needs no space. Returns whether there is one."""
        self._previous.unlink(missing_ok=True)
        if not os.path.lexists(self.path):
            return False
        os.link(self.path, self._previous, follow_symlinks=False)
        sync_entry(self._previous)
        return True

    def install(self) -> None:
        self.staged.replace(self.path)
        sync_entry(self.path)

    def restore(self, *, existed: bool) -> None:
        """Undoes `install`. It may be repeated, and also called if that has not happened."""
        if not existed:
            self.path.unlink(missing_ok=True)
        elif os.path.lexists(self._previous):
            self._previous.replace(self.path)
        sync_entry(self.path)

    def clean_up(self) -> None:
        """Deletes all versions but the installed one."""
        self.staged.unlink(missing_ok=True)
        self._previous.unlink(missing_ok=True)

    def _write(self, path: Path, content: bytes, replaced: Path) -> None:
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, PRIVATE_FILE), "wb") as file:
            file.write(content)
            file.flush()
            self._ownership.apply(file.fileno(), replaced)
            os.fsync(file.fileno())


class FileTarget(Target):
    def __init__(self, path: Path, ownership: Ownership) -> None:
        """A symbolic link stays, and its file is replaced, unless another user could have planted the link."""
        if path.is_symlink() and path.lstat().st_uid not in (0, os.geteuid()):
            raise PermissionError(errno.EPERM, "It is a symbolic link of another user", str(path))
        super().__init__(path.resolve(), ownership)

    def read(self) -> Files | None:
        if not os.path.lexists(self.path):
            return None
        if not stat.S_ISREG(self.path.lstat().st_mode):
            raise FileExistsError(errno.EEXIST, "Not a regular file", str(self.path))
        return {ITSELF: self.path.read_bytes()}

    def stage(self, files: Files) -> None:
        self.staged.unlink(missing_ok=True)
        self._write(self.staged, files[ITSELF], self.path)


class DirectoryTarget(Target):
    def __init__(self, path: Path, ownership: Ownership) -> None:
        super().__init__(path.parent.resolve() / path.name, ownership)

    def lock(self) -> None:
        super().lock()
        self.work_directory.chmod(_TRAVERSABLE)  # each generation has its own mode

    def _generation(self) -> Path | None:
        """The directory to which the target links."""
        if not os.path.lexists(self.path):
            return None
        linked = self.path.parent / self.path.readlink() if self.path.is_symlink() else self.path
        if linked.parent != self.work_directory:
            text = "It exists, and `kvorumctl render` replaces only a directory that it has created"
            raise FileExistsError(errno.EEXIST, text, str(self.path))
        return linked

    def read(self) -> Files | None:
        root = self._generation()
        if root is None or not root.is_dir():
            return None
        paths = [folder / name for folder, _, names in root.walk() for name in names]
        regular = [path for path in paths if stat.S_ISREG(path.lstat().st_mode)]
        return {PurePosixPath(path.relative_to(root)): path.read_bytes() for path in regular}

    def stage(self, files: Files) -> None:
        """Unchanged files are links to the installed ones, so that a change takes few syncs."""
        installed = self.read() or {}
        root = self.work_directory / f"{_GENERATION}{os.urandom(6).hex()}"
        folders = sorted({ITSELF, *(folder for path in files for folder in path.parents)})
        for folder in folders:
            (root / folder).mkdir(PRIVATE_DIRECTORY)
        for path, content in files.items():
            if installed.get(path) == content and self._ownership.is_met_by((self.path / path).lstat()):
                os.link(self.path / path, root / path, follow_symlinks=False)
            else:
                self._write(root / path, content, self.path / path)
        replaced = self._generation() or self.path
        for folder in reversed(folders):  # the root goes last, so that no other owner can interfere
            self._finish_folder(root / folder, replaced / folder)
        sync_entry(root)
        self.staged.unlink(missing_ok=True)
        self.staged.symlink_to(root.relative_to(self.path.parent))

    def _finish_folder(self, path: Path, replaced: Path) -> None:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            self._ownership.apply(descriptor, replaced)
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def clean_up(self) -> None:
        super().clean_up()
        installed = self._generation()
        for generation in self.work_directory.glob(f"{_GENERATION}*"):
            if generation != installed:
                shutil.rmtree(generation)
