"""Fixtures: a checkpoint, and a snapshot receiver."""

from pathlib import Path

import pytest

from tests.node.raft.snapshots.snapshots import ReceiverUnderTest, make_checkpoint


@pytest.fixture
def checkpoint(tmp_path: Path) -> Path:
    return make_checkpoint(tmp_path / "checkpoint")


@pytest.fixture
def receiver(tmp_path: Path) -> ReceiverUnderTest:
    return ReceiverUnderTest(tmp_path / "follower")
