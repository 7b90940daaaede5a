"""The directory for the sockets between a program's processes: private to the user, and usable with any path length."""

import os
import socket
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum.base.runtime.socket_dir import SOCKET_NAME_MAX_BYTES, make_socket_dir, safe_temp_dirs


@pytest.fixture
def short_dir() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        yield Path(name)


def test_socket_dir_is_new_empty_and_has_mode_0700(short_dir: Path) -> None:
    socket_dir = make_socket_dir([short_dir])
    assert socket_dir.path.parent == short_dir
    assert stat.S_IMODE(socket_dir.path.stat().st_mode) == 0o700
    assert (socket_dir.address, socket_dir.inherited_fds) == (str(socket_dir.path), ())
    assert list(socket_dir.path.iterdir()) == []
    socket_dir.remove()
    assert list(short_dir.iterdir()) == []


def test_unix_sockets_can_be_bound_under_a_parent_path_of_any_length(short_dir: Path) -> None:
    for length in (1, 30, 60, 90, 200):
        parent = short_dir / ("x" * length)
        parent.mkdir()
        socket_dir = make_socket_dir([parent])
        name = "s" * SOCKET_NAME_MAX_BYTES
        with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as client:
            listener.bind(f"{socket_dir.address}/{name}")
            listener.listen()
            client.connect(f"{socket_dir.address}/{name}")
        assert (socket_dir.path / name).is_socket()
        assert socket_dir.inherited_fds == ((socket_dir.fd,) if length >= 60 else ())
        socket_dir.remove()


def test_unusable_parent_directories_are_skipped(short_dir: Path) -> None:
    socket_dir = make_socket_dir([Path("/proc"), short_dir / "missing", short_dir])
    assert socket_dir.path.parent == short_dir
    socket_dir.remove()


def test_error_lists_each_reason_if_no_parent_directory_is_usable() -> None:
    with pytest.raises(OSError, match=r"^no usable directory .* \(/none: no such file or directory; /proc: .+\)$"):
        make_socket_dir([Path("/none"), Path("/proc")])


def test_world_writable_tmpdir_without_sticky_bit_is_not_used(short_dir: Path) -> None:
    def is_candidate(parent: Path) -> bool:
        return parent in safe_temp_dirs({"TMPDIR": str(parent)})

    assert is_candidate(short_dir)
    short_dir.chmod(0o1777)
    assert is_candidate(short_dir)
    short_dir.chmod(0o777)
    assert not is_candidate(short_dir)
    assert not is_candidate(short_dir / "missing")
    assert Path("/tmp") in safe_temp_dirs({})


@pytest.mark.slow
@pytest.mark.root
def test_tmpdir_owned_by_another_user_is_not_used(short_dir: Path) -> None:
    os.chown(short_dir, 12345, 12345)
    assert short_dir not in safe_temp_dirs({"TMPDIR": str(short_dir)})
