"""Gives a new file or directory the owner and permissions of the one that it replaces, or those of the flags."""

from __future__ import annotations

import os
import re
import stat
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.base.runtime.platforms import if_supported

PRIVATE_FILE: Final = 0o600
PRIVATE_DIRECTORY: Final = 0o700

_ACL: Final = "system.posix_acl_access"
_ACCESS_ATTRIBUTES: Final = (_ACL, "security.selinux")


class Ownership(NamedTuple):
    """The values of --mode and --owner. None keeps what the replaced file has."""

    mode: int | None = None
    uid: int | None = None
    gid: int | None = None

    @classmethod
    def parse(cls, mode: str, owner: str) -> Ownership:
        """Raises ValueError."""
        import grp  # Windows lacks both
        import pwd

        if mode and not re.fullmatch(r"0?[0-7]{3}", mode):
            raise ValueError(f'--mode must be octal, such as 0644, not "{mode}"')
        user, _, group = owner.partition(":")
        try:
            uid = _id_of(user, lambda name: pwd.getpwnam(name).pw_uid)
            gid = _id_of(group, lambda name: grp.getgrnam(name).gr_gid)
        except KeyError:
            raise ValueError(f'--owner: this machine has no user or group "{owner}"') from None
        return cls(int(mode, 8) if mode else None, uid, gid)

    def is_met_by(self, status: os.stat_result) -> bool:
        actual = stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid
        wanted = self._mode_for(status), self.uid, self.gid
        return all(value in (None, found) for value, found in zip(wanted, actual, strict=True))

    def _mode_for(self, status: os.stat_result) -> int | None:
        """Returns the mode for a file or directory. Users who may read the files may also enter their directories."""
        if self.mode is None or not stat.S_ISDIR(status.st_mode):
            return self.mode
        readers = self.mode & 0o044
        return PRIVATE_DIRECTORY | readers | readers >> 2

    def apply(self, descriptor: int, replaced: Path) -> None:
        """Raises OSError, as when this user may not give the file away."""
        new = os.fstat(descriptor)
        try:
            old = replaced.lstat()
        except FileNotFoundError, NotADirectoryError:
            old = None
        if old is None or stat.S_IFMT(old.st_mode) != stat.S_IFMT(new.st_mode):
            kept_mode = PRIVATE_DIRECTORY if stat.S_ISDIR(new.st_mode) else PRIVATE_FILE
            old = new
        else:
            kept_mode = old.st_mode & 0o777
            _copy_access_attributes(replaced, descriptor)
        owner = old.st_uid if self.uid is None else self.uid, old.st_gid if self.gid is None else self.gid
        if owner != (new.st_uid, new.st_gid):
            os.fchown(descriptor, *owner)
        mode = self._mode_for(new)
        os.fchmod(descriptor, kept_mode if mode is None else mode)


def _id_of(text: str, look_up: Callable[[str], int]) -> int | None:
    """Returns the ID for a number or a name, or None for empty text. Raises KeyError."""
    if not text:
        return None
    return int(text) if text.isdecimal() else look_up(text)


def _copy_access_attributes(replaced: Path, descriptor: int) -> None:
    """With an ACL, the group's bits of the mode are a mask, and would give access to the group if it were lost."""
    if sys.platform != "linux":
        return
    old_names: list[str] = []
    with if_supported():
        old_names = os.listxattr(replaced, follow_symlinks=False)
        if _ACL not in old_names and _ACL in os.listxattr(descriptor):  # from the directory's default
            os.removexattr(descriptor, _ACL)
    for name in _ACCESS_ATTRIBUTES:
        if name in old_names:
            os.setxattr(descriptor, name, os.getxattr(replaced, name, follow_symlinks=False))
