"""Log files that are put aside (behaviour SL19-SL21)."""

import fcntl
import gzip
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum.telemetry import log_rotation
from kvorum.telemetry.log import Logger, LogSettings
from kvorum.telemetry.log_rotation import (
    DAY_S,
    Backup,
    CleanupPlan,
    RotatingFile,
    Rotation,
    backup_name,
    find_backups,
    plan_cleanup,
)

NOW_S = 1_700_000_000.123
"""2023-11-14T22:13:20.123Z"""


@pytest.fixture
def zone(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Two and a half hours ahead of UTC."""
    monkeypatch.setenv("TZ", "XXX-02:30")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


class Log:
    """A file whose clock the test sets, and whose cleaning happens at once."""

    def __init__(self, path: Path, rotation: Rotation) -> None:
        self.now_s = NOW_S
        self.path = path
        self.file = RotatingFile(str(path), rotation, lambda: self.now_s, lambda work: work())

    def write(self, line: bytes) -> None:
        self.file.write(line)

    def names(self) -> list[str]:
        return sorted(one.name for one in self.path.parent.iterdir())


class TestNames:
    """SL20."""

    def test_the_time_stands_before_the_extension(self) -> None:
        at_ms = int(NOW_S * 1000)
        assert backup_name("k.log", at_ms, False) == "k-2023-11-14T22-13-20.123.log"
        assert backup_name("a.b.log", at_ms, False) == "a.b-2023-11-14T22-13-20.123.log"
        assert backup_name("k", at_ms, False) == "k-2023-11-14T22-13-20.123"
        assert backup_name(".k", at_ms, False) == "-2023-11-14T22-13-20.123.k"

    def test_it_may_be_the_local_one(self, zone: None) -> None:
        name = backup_name("k.log", int(NOW_S * 1000), True)
        assert name == "k-2023-11-15T00-43-20.123.log"
        assert [found.time_s for found in find_backups("k.log", [name], True)] == [pytest.approx(NOW_S)]
        assert [found.time_s for found in find_backups("k.log", [name], False)] == [pytest.approx(NOW_S + 9000)]

    def test_other_files_are_none_of_ours(self) -> None:
        ours = ["k-2023-11-14T22-13-20.123.log", "k-2023-11-14T22-13-20.124.log.gz", "k-2022-01-01T00-00-00.000.log"]
        others = [
            "k.log",
            "k-old.log",
            "k-2023-11-14T22-13-20.123.txt",
            "kk-2023-11-14T22-13-20.123.log",
            "k-2023-13-14T22-13-20.123.log",
            "k-2023-11-14T22-13-20.123.log.gz.1",
            "k-2023-11-14T22-13-20.log",
            "2023-11-14T22-13-20.123.log",
        ]
        assert [found.name for found in find_backups("k.log", [*others, *ours], False)] == [ours[1], ours[0], ours[2]]


class TestPlan:
    """SL21."""

    FOUND = (Backup(900.0, "d"), Backup(800.0, "c"), Backup(700.0, "b"), Backup(100.0, "a"))

    def test_nothing_is_asked_for(self) -> None:
        assert plan_cleanup(self.FOUND, Rotation(), 1000.0) == CleanupPlan([], [])

    def test_the_newest_are_kept(self) -> None:
        assert plan_cleanup(self.FOUND, Rotation(max_backups=2), 1000.0) == CleanupPlan(["b", "a"], [])

    def test_the_old_ones_are_deleted(self) -> None:
        assert plan_cleanup(self.FOUND, Rotation(max_age_s=250), 1000.0) == CleanupPlan(["b", "a"], [])

    def test_the_rest_is_compressed(self) -> None:
        assert plan_cleanup(self.FOUND, Rotation(max_backups=3, compress=True), 1000.0) == CleanupPlan(
            ["a"], ["d", "c", "b"]
        )

    def test_one_that_lies_there_in_both_forms_counts_once(self) -> None:
        found = (Backup(900.0, "c.gz"), Backup(900.0, "c"), Backup(800.0, "b.gz"), Backup(700.0, "a.gz"))
        assert plan_cleanup(found, Rotation(max_backups=2, compress=True), 1000.0) == CleanupPlan(["a.gz"], ["c"])


class TestFile:
    """SL19."""

    def test_a_line_that_would_make_it_too_large_begins_the_next(self, tmp_path: Path) -> None:
        log = Log(tmp_path / "k.log", Rotation(max_size_bytes=10))
        log.write(b"12345\n")
        log.write(b"789\n")
        assert log.names() == ["k.log"]
        log.write(b"x\n")
        assert log.names() == ["k-2023-11-14T22-13-20.123.log", "k.log"]
        assert (tmp_path / "k-2023-11-14T22-13-20.123.log").read_bytes() == b"12345\n789\n"
        assert log.path.read_bytes() == b"x\n"

    def test_what_was_there_before_counts(self, tmp_path: Path) -> None:
        (tmp_path / "k.log").write_bytes(b"12345678\n")
        log = Log(tmp_path / "k.log", Rotation(max_size_bytes=10))
        log.write(b"x\n")
        assert log.path.read_bytes() == b"x\n"
        assert len(log.names()) == 2

    def test_a_line_larger_than_a_file_gets_one_of_its_own(self, tmp_path: Path) -> None:
        log = Log(tmp_path / "k.log", Rotation(max_size_bytes=10))
        for line in (b"a\n", b"b" * 50 + b"\n", b"c\n"):
            log.write(line)
        assert [(tmp_path / name).stat().st_size for name in log.names()] == [2, 51, 2]

    def test_no_file_takes_the_place_of_another(self, tmp_path: Path) -> None:
        """All at the same millisecond."""
        log = Log(tmp_path / "k.log", Rotation(max_size_bytes=2, compress=True))
        for number in range(5):
            log.write(b"%d\n" % number)
        packed = [name for name in log.names() if name != "k.log"]
        assert [gzip.decompress((tmp_path / name).read_bytes()) for name in packed] == [b"0\n", b"1\n", b"2\n", b"3\n"]

    def test_old_ones_go_with_each_new_one_and_at_the_start(self, tmp_path: Path) -> None:
        rotation = Rotation(max_size_bytes=2, max_backups=2, max_age_s=DAY_S)
        log = Log(tmp_path / "k.log", rotation)
        for number in range(5):
            log.now_s += 1
            log.write(b"%d\n" % number)
        assert [(tmp_path / name).read_bytes() for name in log.names()] == [b"2\n", b"3\n", b"4\n"]
        log.now_s += 2 * DAY_S
        RotatingFile(str(log.path), rotation, lambda: log.now_s, lambda work: work())
        assert log.names() == ["k.log"]

    def test_mode_and_missing_folders(self, tmp_path: Path) -> None:
        log = Log(tmp_path / "a" / "b" / "k.log", Rotation(max_size_bytes=2))
        log.path.chmod(0o600)
        log.write(b"1\n")
        log.write(b"2\n")
        assert [oct(one.stat().st_mode & 0o777) for one in log.path.parent.iterdir()] == ["0o600", "0o600"]

    def test_one_that_others_moved_or_deleted_is_made_anew(self, tmp_path: Path) -> None:
        log = Log(tmp_path / "k.log", Rotation())
        log.write(b"1\n")
        log.path.rename(tmp_path / "k.log.1")
        log.write(b"2\n")
        assert log.path.read_bytes() == b"2\n"
        log.path.unlink()
        log.write(b"3\n")
        assert log.path.read_bytes() == b"3\n"

    def test_where_no_file_can_be_put_aside_the_log_goes_on(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def refuse(_path: Path, _target: Path) -> None:
            raise PermissionError(13, "Permission denied")

        log = Log(tmp_path / "k.log", Rotation(max_size_bytes=2))
        monkeypatch.setattr(Path, "rename", refuse)
        log.write(b"1\n")
        log.write(b"2\n")
        assert log.path.read_bytes() == b"1\n2\n"
        monkeypatch.undo()
        log.write(b"3\n")
        assert log.path.read_bytes() == b"3\n"

    def test_a_process_that_was_stopped_while_it_wrote_holds_nobody_up(self, tmp_path: Path) -> None:
        log = Log(tmp_path / "k.log", Rotation(max_size_bytes=2))
        log.write(b"1\n")
        with log.path.open("rb") as stopped:
            fcntl.flock(stopped, fcntl.LOCK_EX)
            log.write(b"2\n")
        assert log.path.read_bytes() == b"1\n2\n"
        log.write(b"3\n")
        assert log.path.read_bytes() == b"3\n"


class TestCompression:
    def test_what_an_interrupted_one_has_left_is_written_anew(self, tmp_path: Path) -> None:
        path = tmp_path / "k-2023-11-14T22-13-20.123.log"
        path.write_bytes(b"all\n")
        (tmp_path / (path.name + ".gz")).write_bytes(b"half" * 100)
        log_rotation.clean_backups(tmp_path / "k.log", Rotation(compress=True), NOW_S)
        assert [one.name for one in tmp_path.iterdir()] == [path.name + ".gz"]
        assert gzip.decompress((tmp_path / (path.name + ".gz")).read_bytes()) == b"all\n"

    def test_one_that_another_is_at_is_left_to_it(self, tmp_path: Path) -> None:
        path = tmp_path / "k-2023-11-14T22-13-20.123.log"
        path.write_bytes(b"all\n")
        with (tmp_path / (path.name + ".gz")).open("wb") as other:
            fcntl.flock(other, fcntl.LOCK_EX)
            log_rotation.compress(path)
            assert path.read_bytes() == b"all\n"
        log_rotation.compress(path)
        assert not path.exists()

    def test_a_full_disk_leaves_the_plain_file(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        def full(_fd: int) -> None:
            raise OSError(28, "No space left on device")

        path = tmp_path / "k-2023-11-14T22-13-20.123.log"
        path.write_bytes(b"all\n")
        monkeypatch.setattr(os, "fsync", full)
        log_rotation.clean_backups(tmp_path / "k.log", Rotation(compress=True), NOW_S)
        assert [one.name for one in tmp_path.iterdir()] == [path.name]


WRITER = """
import sys
from kvorum.telemetry.log_rotation import RotatingFile, Rotation
file = RotatingFile(sys.argv[1], Rotation(max_size_bytes=5_000, compress=True), aside=lambda work: work())
print("ready", flush=True)
sys.stdin.readline()
for number in range(3_000):
    file.write(b"%s %d\\n" % (sys.argv[2].encode(), number))
"""


def test_several_processes_write_one_file_and_no_line_is_lost(tmp_path: Path) -> None:
    path = tmp_path / "k.log"
    writers = [
        subprocess.Popen(
            [sys.executable, "-c", WRITER, str(path), name], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        for name in "abcd"
    ]
    for writer in writers:
        assert writer.stdout is not None
        assert writer.stdout.readline() == "ready\n"
    for writer in writers:
        assert writer.stdin is not None
        writer.stdin.write("go\n")
        writer.stdin.flush()
    for writer in writers:
        writer.communicate(timeout=60)
        assert writer.returncode == 0
    parts = {one.name: _content(one) for one in sorted(tmp_path.iterdir())}
    assert len(parts) > 10
    assert all(len(part) < 6_000 for part in parts.values())  # a writer that was interrupted lets others write on
    for name in "abcd":
        lines = [line for part in parts.values() for line in part.splitlines() if line[:1] == name.encode()]
        assert lines == [b"%s %d" % (name.encode(), number) for number in range(3_000)]


def _content(path: Path) -> bytes:
    data = path.read_bytes()
    return gzip.decompress(data) if path.suffix == ".gz" else data


def test_a_log_that_rotates(tmp_path: Path) -> None:
    paths = (tmp_path / "a.log", tmp_path / "b.log")
    log = Logger.open(LogSettings(outputs=tuple(map(str, paths)), rotation=Rotation(max_size_bytes=150)))
    log.info("first", number=1)
    log.info("second", number=2)
    assert [b"second" in path.read_bytes() for path in paths] == [True, True]
    assert len(list(tmp_path.iterdir())) == 4
