"""Shared fixtures of the raft tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum.node.raft import writer
from tests.node.raft.driver_group import Group
from tests.node.raft.simulated_disk import SimulatedDisk


@pytest.fixture
def threaded_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes members with peers sync in the disk thread, which the test controls, even for small writes."""
    monkeypatch.setattr(writer, "MAX_INLINE_BYTES", -1)


@pytest.fixture
def group(tmp_path: Path, threaded_sync: None) -> Iterator[Group]:
    opened = Group(tmp_path)
    yield opened
    opened.close()


@pytest.fixture
def disk() -> Iterator[SimulatedDisk]:
    disk = SimulatedDisk()
    yield disk
    assert not disk.open_files
