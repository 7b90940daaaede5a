"""Fixtures: a single-voter apply process on a fake clock. A test file may override them."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.memory_files import tmp_path
from tests.node.apply.fakes import MonotonicClock
from tests.node.apply.harness import ApplyUnderTest

__all__ = ["tmp_path"]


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
