"""Temporary files in memory. On a disk, opening and closing RocksDB takes a third of a short test's CPU time."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.tiers import may_start_processes

SHARED_MEMORY = Path("/dev/shm")

MIN_FREE_BYTES = 2 << 30


@contextmanager
def memory_directory() -> Iterator[Path]:
    """It is on the disk if memory is short."""
    has_space = os.access(SHARED_MEMORY, os.W_OK) and shutil.disk_usage(SHARED_MEMORY).free >= MIN_FREE_BYTES
    with TemporaryDirectory(prefix="kvorum-test-", dir=SHARED_MEMORY if has_space else None) as directory:
        yield Path(directory)


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest) -> Iterator[Path]:
    """The tests that start processes keep pytest's directory, so real file systems are still covered."""
    if may_start_processes(request.node):
        yield request.getfixturevalue("tmp_path")
    else:
        with memory_directory() as directory:
            yield directory
