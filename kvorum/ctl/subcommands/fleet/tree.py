"""Maps keys to the paths of files in a directory. It is pure, and no key leads outside the directory."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from itertools import takewhile
from pathlib import PurePosixPath
from typing import Final

from kvorum.base.quoting import quoted
from kvorum.ctl.subcommands.fleet.failure import RenderFailed

MAX_NAME_BYTES: Final = 255
MAX_DEPTH: Final = 100

Files = Mapping[PurePosixPath, bytes]
"""Contents by relative path."""


def files_of(values: Mapping[bytes, bytes], prefixes: Sequence[bytes]) -> Files:
    """A key's path is what follows the last slash that all prefixes share. Raises RenderFailed."""
    folders = [prefix.split(b"/")[:-1] for prefix in prefixes]
    shared = takewhile(lambda names: len(set(names)) == 1, zip(*folders, strict=False))
    base = b"".join(names[0] + b"/" for names in shared)
    keys_by_path: dict[PurePosixPath, bytes] = {}
    for key, value in values.items():
        if key.endswith(b"/") and not value:  # some tools mark a folder like this
            continue
        path = _path_of(key, base)
        if (other := keys_by_path.setdefault(path, key)) != key:
            raise RenderFailed(f"the keys {quoted(other)} and {quoted(key)} would be the same file")
    for folder in {folder for path in keys_by_path for folder in path.parents} & keys_by_path.keys():
        raise RenderFailed(f"the key {quoted(keys_by_path[folder])} would be both a file and a directory")
    return {path: values[key] for path, key in keys_by_path.items()}


def _path_of(key: bytes, base: bytes) -> PurePosixPath:
    names = (key.removeprefix(base) if base else key.removeprefix(b"/")).split(b"/")
    is_valid = all(
        name not in (b"", b".", b"..") and b"\0" not in name and len(name) <= MAX_NAME_BYTES for name in names
    )
    if not is_valid or len(names) > MAX_DEPTH:
        raise RenderFailed(f"the key {quoted(key)} is no valid path of a file")
    return PurePosixPath(*map(os.fsdecode, names))
