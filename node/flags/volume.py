"""Chooses the default data directory in a container, where the member's name often changes with the container."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvorum.node.datadir import is_discarded_copy
from kvorum.node.flags.checks import CheckFailed

VOLUME_VARIABLE: Final = "KVORUM_VOLUME"
"""The container image sets it to the working directory, which is its volume unless the operator chooses another."""


def find_data_dirs(volume: str) -> list[str]:
    """The volume and those of its subdirectories that hold the data of a member, of etcd or of a v2 proxy.

    Raises CheckFailed, since a directory that cannot be read may hold the data.
    """
    marks = ("member/identity", "member/candidate", "member/db", "member/snap/db", "proxy/cluster")
    try:
        entries = [path for path in sorted(Path(volume).iterdir()) if path.name != "lost+found" and path.is_dir()]
        entries = [path for path in entries if not is_discarded_copy(path.name)]
        return [str(path) for path in (Path(volume), *entries) if any(_exists(path / mark) for mark in marks)]
    except OSError as error:
        raise CheckFailed(f"cannot search {volume} for the member's data: {error}; set --data-dir") from None


def _exists(path: Path) -> bool:
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def choose_data_dir(volume: str, name: str, found: Sequence[str]) -> str:
    """The directory for a member without --data-dir, given the volume's data directories. Raises CheckFailed."""
    own = str(Path(volume, f"{name}.kvorum"))
    if own in found or not found:
        return own
    if len(found) > 1:
        raise CheckFailed(f"{volume} holds several data directories ({', '.join(found)}): choose one with --data-dir")
    return found[0]
