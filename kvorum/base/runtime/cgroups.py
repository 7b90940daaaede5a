"""Reads the limits of this process's cgroups, in both versions of their interface."""

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

PROC_CGROUP: Final = Path("/proc/self/cgroup")
CGROUPS: Final = Path("/sys/fs/cgroup")


def read_limits(controller: str, v2_files: Sequence[str], v1_files: Sequence[str]) -> Iterator[list[int]]:
    """Yields the numbers in these files, for each cgroup that has such a limit. `FILE:FIELD` selects a line.

    Ancestors limit a cgroup too, and a container may have its own cgroup mounted as the root.
    """
    try:
        lines = os.fsdecode(PROC_CGROUP.read_bytes()).splitlines()
    except OSError:  # not Linux, or no cgroups
        return
    for line in lines:
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers:
            roots, names = [CGROUPS], v2_files
        elif controller in controllers.split(","):
            roots, names = [CGROUPS / controllers, CGROUPS / controller], v1_files
        else:
            continue
        own_cgroup = Path(path.lstrip("/"))
        for directory in (root / group for root in roots for group in (own_cgroup, *own_cgroup.parents)):
            with suppress(OSError, ValueError):  # no such file, or "max"
                numbers = [int(word) for name in names for word in _read_words(directory, name)]
                if numbers and min(numbers) > 0:
                    yield numbers


def _read_words(directory: Path, name: str) -> list[str]:
    file, _, field = name.partition(":")
    words = (directory / file).read_text().split()
    return words[words.index(field) + 1 :][:1] if field else words
