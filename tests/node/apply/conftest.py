"""Fixtures: a single-voter apply process on a fake clock. A test file may override them."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.node.apply.fakes import MonotonicClock
from tests.node.apply.harness import ApplyUnderTest
from tests.tiers import may_start_processes

SHARED_MEMORY = Path("/dev/shm")

MIN_FREE_BYTES = 2 << 30


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest) -> Iterator[Path]:
    """A directory in memory if there is space. On a disk, opening and closing RocksDB takes a third of these tests' CPU
    time. The tests that start processes keep pytest's directory, so real file systems are still covered."""
    has_space = os.access(SHARED_MEMORY, os.W_OK) and shutil.disk_usage(SHARED_MEMORY).free >= MIN_FREE_BYTES
    if has_space and not may_start_processes(request.node):
        with TemporaryDirectory(prefix="kvorum-test-", dir=SHARED_MEMORY) as directory:
            yield Path(directory)
    else:
        yield request.getfixturevalue("tmp_path")


@pytest.fixture
def clock() -> MonotonicClock:
    return MonotonicClock()


@pytest.fixture
def apply(tmp_path: Path, clock: MonotonicClock) -> Iterator[ApplyUnderTest]:
    opened = ApplyUnderTest(tmp_path, now=clock)
    opened.become_leader()
    opened.take_replies()
    yield opened
    opened.close()
