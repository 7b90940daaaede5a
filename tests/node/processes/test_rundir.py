"""The run directory: in the data directory where that can be, and never left behind."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum.node.processes.rundir import make_run_dir, remove_run_dir
from kvorum.runtime.socket_dir import SocketDir, make_socket_dir


@pytest.fixture
def base() -> Iterator[Path]:
    """What takes the place of the data directory, in the tests where that takes no sockets."""
    with tempfile.TemporaryDirectory() as name:
        yield Path(name)


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    (tmp_path / "d" / "member").mkdir(parents=True, mode=0o700)
    return tmp_path / "d"


def test_it_lies_in_the_data_directory_whatever_the_environment_says(data_dir: Path, base: Path) -> None:
    environ = {"XDG_RUNTIME_DIR": str(base), "TMPDIR": str(base)}
    run_dir = make_run_dir(str(data_dir), environ)
    assert run_dir.path.parent == data_dir / "member"
    assert (data_dir / "member" / "run").resolve() == run_dir.path
    remove_run_dir(str(data_dir), run_dir)
    assert list((data_dir / "member").iterdir()) == []


def test_what_a_killed_member_left_is_removed(data_dir: Path) -> None:
    left = make_run_dir(str(data_dir))
    (left.path / "socket").touch()
    new = make_run_dir(str(data_dir))
    assert set((data_dir / "member").iterdir()) == {new.path, data_dir / "member" / "run"}


def test_a_copy_of_the_data_directory_leaves_the_original_s_alone(data_dir: Path, tmp_path: Path) -> None:
    original = make_run_dir(str(data_dir))
    copy = tmp_path / "copy"
    (copy / "member").mkdir(parents=True)
    (copy / "member" / "run").symlink_to((data_dir / "member" / "run").readlink())
    make_run_dir(str(copy))
    assert original.path.is_dir()


def test_what_an_older_release_left_elsewhere_is_removed(data_dir: Path, base: Path) -> None:
    left = base / "kvorum-0123456789ab"
    left.mkdir()
    (data_dir / "member" / "run").symlink_to(left)
    make_run_dir(str(data_dir))
    assert list(base.iterdir()) == []


def test_a_link_to_something_else_removes_nothing(data_dir: Path, tmp_path: Path) -> None:
    other = tmp_path / "other"
    other.mkdir()
    (data_dir / "member" / "run").symlink_to(other)
    make_run_dir(str(data_dir))
    assert other.is_dir()


def test_elsewhere_when_the_data_directory_takes_no_sockets(
    data_dir: Path, base: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def without_first(places: list[Path]) -> SocketDir:
        return make_socket_dir([Path("/proc"), *places[1:]])

    monkeypatch.setattr("kvorum.node.processes.rundir.make_socket_dir", without_first)
    run_dir = make_run_dir(str(data_dir), {"TMPDIR": str(base)})
    assert run_dir.path.parent == base
    assert (data_dir / "member" / "run").readlink() == run_dir.path
    remove_run_dir(str(data_dir), run_dir)
    assert list(base.iterdir()) == []
    assert list((data_dir / "member").iterdir()) == []
