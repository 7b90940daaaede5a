"""Where the sockets between a program's processes lie: out of other users' reach, whatever the path's length."""

import os
import socket
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum.runtime.socket_dir import SOCKET_NAME_MAX_BYTES, make_socket_dir, safe_temp_dirs


@pytest.fixture
def short() -> Iterator[Path]:
    """A directory whose path is short."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        yield Path(name)


def test_it_is_new_and_its_owner_s_alone(short: Path) -> None:
    made = make_socket_dir([short])
    assert made.path.parent == short
    assert stat.S_IMODE(made.path.stat().st_mode) == 0o700
    assert (made.address, made.inherited_fds) == (str(made.path), ())
    assert list(made.path.iterdir()) == []
    made.remove()
    assert list(short.iterdir()) == []


def test_sockets_have_room_under_a_path_of_any_length(short: Path) -> None:
    for length in (1, 30, 60, 90, 200):
        place = short / ("x" * length)
        place.mkdir()
        made = make_socket_dir([place])
        name = "s" * SOCKET_NAME_MAX_BYTES
        with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as client:
            listener.bind(f"{made.address}/{name}")
            listener.listen()
            client.connect(f"{made.address}/{name}")
        assert (made.path / name).is_socket()
        assert made.inherited_fds == ((made.fd,) if length >= 60 else ())
        made.remove()


def test_a_place_that_takes_none_is_passed_over(short: Path) -> None:
    made = make_socket_dir([Path("/proc"), short / "missing", short])
    assert made.path.parent == short
    made.remove()


def test_no_place_at_all() -> None:
    with pytest.raises(OSError, match=r"^no usable directory .* \(/none: no such file or directory; /proc: .+\)$"):
        make_socket_dir([Path("/none"), Path("/proc")])


def test_where_others_could_replace_it_is_no_shared_place(short: Path) -> None:
    def offered(place: Path) -> bool:
        return place in safe_temp_dirs({"TMPDIR": str(place)})

    assert offered(short)
    short.chmod(0o1777)
    assert offered(short)
    short.chmod(0o777)
    assert not offered(short)
    assert not offered(short / "missing")
    assert Path("/tmp") in safe_temp_dirs({})


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory away")
def test_another_user_s_directory_is_no_shared_place(short: Path) -> None:
    os.chown(short, 12345, 12345)
    assert short not in safe_temp_dirs({"TMPDIR": str(short)})
