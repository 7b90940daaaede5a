"""Puts the tests' files in memory, where a sync costs nothing. The tests of crashes and damage use the disk."""

import os
import tempfile
from pathlib import Path

import pytest

MEMORY = "/dev/shm"
MIN_FREE_BYTES = 4 << 30
ON_DISK = [Path(__file__).with_name(folder) for folder in ("crash", "damage")]

DISK = tempfile.gettempdir()


def _fastest():
    if not Path(MEMORY).is_dir():
        return DISK
    status = os.statvfs(MEMORY)
    is_usable = status.f_bavail * status.f_frsize >= MIN_FREE_BYTES and not status.f_flag & os.ST_NOEXEC
    return MEMORY if is_usable else DISK


FASTEST = _fastest()


def select_for(test_file):
    """Sets the directory in which `tempfile` creates files."""
    tempfile.tempdir = DISK if any(map(test_file.is_relative_to, ON_DISK)) else FASTEST


@pytest.fixture
def tmp_path():
    """Unlike pytest's, it follows `select_for` and is deleted at once."""
    with tempfile.TemporaryDirectory(prefix="test-") as directory:
        yield Path(directory)
