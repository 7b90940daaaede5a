"""Writes the list of an archive's entries, and copies an unpacked archive by it.

Each line has a name, and for a file a tab and its digest.
"""

import hashlib
import shutil
import stat
from pathlib import Path, PurePath
from typing import Final

from kvorum.base.cli.commands import CommandFailed
from kvorum.install.layout import FILE_LIST

_PROGRAM_TREES: Final = ("bin", "python")
_TEMPLATE_FOLDERS: Final = ("monitoring", "systemd")
"""In kvorum's package. No server reads them."""


def write_file_list(root: Path) -> None:
    """Lists each directory before its contents.

    The list names itself first, so that even an interrupted copy shows that it has no other files.
    """
    lines = [f"{FILE_LIST}\n"]
    for path in sorted(root.rglob("*")):
        name = path.relative_to(root)
        lines.append(f"{name}\n" if path.is_symlink() or path.is_dir() else f"{name}\t{_digest(path)}\n")
    (root / FILE_LIST).write_text("".join(lines), encoding="utf-8")


def copy_listed(source: Path, target: Path) -> None:
    """Copies the archive's own entries, and none that the operator has put beside them, such as a secret.

    The copy has neither the modes nor the SELinux labels of the directory in which the archive was unpacked.
    An entry that the operator has deleted is skipped.
    """
    for line in (source / FILE_LIST).read_text(encoding="utf-8").splitlines():
        name, _, digest = line.partition("\t")
        entry, copy = source / name, target / name
        if entry.is_symlink():
            copy.symlink_to(entry.readlink())
        elif entry.is_dir():
            copy.mkdir()
        elif entry.exists():
            mode = _mode_of_copy(entry, PurePath(name), digest)
            copy.touch(0o600, exist_ok=False)
            shutil.copyfile(entry, copy)
            copy.chmod(mode)


def _mode_of_copy(file: Path, name: PurePath, listed_digest: str) -> int:
    """An edited file may have a password, so its copy is private. Only a patched program must be public to run."""
    mode = file.stat().st_mode
    public = 0o755 if mode & stat.S_IXUSR else 0o644
    if not listed_digest or _digest(file) == listed_digest:
        return public
    if name.parts[0] not in _PROGRAM_TREES or name.parent.name in _TEMPLATE_FOLDERS:
        return public & stat.S_IRWXU
    if not mode & stat.S_IROTH:
        raise CommandFailed(
            f"{file} is edited and private, but every user can read an installed program",
            hint="If it has no secret, run `chmod a+r` on it. Otherwise unpack the archive again.",
        )
    return public


def _digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
