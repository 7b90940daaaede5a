"""What the tests of raft share."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum.node.raft import writer
from tests.node.raft.driver_group import Group
from tests.node.raft.simulated_disk import SimulatedDisk


@pytest.fixture
def waits_in_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """Members with others wait for their disks in the thread that the test holds, though they are fast."""
    monkeypatch.setattr(writer, "MAX_INLINE_BYTES", -1)


@pytest.fixture
def group(tmp_path: Path, waits_in_thread: None) -> Iterator[Group]:
    made = Group(tmp_path)
    yield made
    made.close()


@pytest.fixture
def disk() -> Iterator[SimulatedDisk]:
    disk = SimulatedDisk()
    yield disk
    assert not disk.open_files
