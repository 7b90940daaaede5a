"""The memory and disk that members use."""

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from loadtest.harness import processes
from loadtest.harness.launcher import Server


class Footprint(NamedTuple):
    """MiB, summed over members."""

    memory: float
    written: float
    disk: float


def footprint(members: Sequence[Server]) -> Footprint:
    return Footprint(
        sum(processes.pss_bytes(member.pid) for member in members) / 2**20,
        sum(processes.written_bytes(member.pid) for member in members) / 2**20,
        sum(disk_bytes(member.data_dir) for member in members) / 2**20,
    )


def disk_bytes(directory: Path) -> int:
    """Allocated bytes; hard links count once."""
    blocks = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):  # the member has just deleted it
                status = Path(parent, name).stat()
                blocks[status.st_ino] = status.st_blocks
    return 512 * sum(blocks.values())
