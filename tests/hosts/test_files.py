"""The fallbacks for file operations keep the data, and hide no real error."""

import errno
import os
from contextlib import closing
from unittest.mock import Mock

import pytest

from kvorum.node.raft.wal.disk import DiskFile


@pytest.fixture
def file(tmp_path):
    with closing(DiskFile(os.open(tmp_path / "segment", os.O_RDWR | os.O_CREAT))) as file:
        yield file


def fail_with(monkeypatch, code):
    for name in ("posix_fallocate", "pwritev", "fdatasync"):
        monkeypatch.setattr(os, name, Mock(__name__=name, side_effect=OSError(code, os.strerror(code))))


def test_writes_and_allocations_fall_back_but_syncs_do_not(file, monkeypatch):
    fail_with(monkeypatch, errno.EOPNOTSUPP)
    file.write(0, [b"a", b"b"])
    file.allocate(1_500_000)
    assert file.read(0, 2_000_000) == b"ab".ljust(1_500_000, b"\0")
    with pytest.raises(OSError, match="not supported"):
        file.sync()


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_disk_errors_cause_no_fallback(file, monkeypatch, code):
    fail_with(monkeypatch, code)
    for call in (lambda: file.write(0, [b"a"]), lambda: file.allocate(1)):
        with pytest.raises(OSError, match=os.strerror(code)):
            call()
