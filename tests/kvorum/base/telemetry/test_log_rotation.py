"""Log file rotation (behaviour SL19-SL21)."""

import fcntl
import gzip
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum.base.telemetry import log_rotation
from kvorum.base.telemetry.log import Logger, LogSettings
from kvorum.base.telemetry.log_rotation import (
    DAY_S,
    Backup,
    CleanupPlan,
    RotatingFile,
    Rotation,
    backup_name,
    find_backups,
    plan_cleanup,
)
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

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
    """A rotating file with a clock that the test sets and synchronous cleanup."""

    def __init__(self, path: Path, rotation: Rotation) -> None:
        self.now_s = NOW_S
        self.path = path
        self.file = RotatingFile(str(path), rotation, lambda: self.now_s, lambda work: work())

    def write(self, line: bytes) -> None:
        self.file.write(line)

    def names(self) -> list[str]:
        return sorted(file_path.name for file_path in self.path.parent.iterdir())


class TestNames:
    """SL20."""

    def test_backup_name_has_the_timestamp_before_the_extension(self) -> None:
        at_ms = int(NOW_S * 1000)
        assert backup_name("k.log", at_ms, False) == "k-2023-11-14T22-13-20.123.log"
        assert backup_name("a.b.log", at_ms, False) == "a.b-2023-11-14T22-13-20.123.log"
        assert backup_name("k", at_ms, False) == "k-2023-11-14T22-13-20.123"
        assert backup_name(".k", at_ms, False) == "-2023-11-14T22-13-20.123.k"

    def test_backup_name_can_use_local_time(self, zone: None) -> None:
        name = backup_name("k.log", int(NOW_S * 1000), True)
        assert name == "k-2023-11-15T00-43-20.123.log"
        assert [found.time_s for found in find_backups("k.log", [name], True)] == [pytest.approx(NOW_S)]
        assert [found.time_s for found in find_backups("k.log", [name], False)] == [pytest.approx(NOW_S + 9000)]

    def test_unrelated_files_are_not_listed_as_backups(self) -> None:
        backup_names = [
            "k-2023-11-14T22-13-20.123.log",
            "k-2023-11-14T22-13-20.124.log.gz",
            "k-2022-01-01T00-00-00.000.log",
        ]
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
        assert [found.name for found in find_backups("k.log", [*others, *backup_names], False)] == [
            backup_names[1],
            backup_names[0],
            backup_names[2],
        ]


class TestPlan:
    """SL21."""

    FOUND = (Backup(900.0, "d"), Backup(800.0, "c"), Backup(700.0, "b"), Backup(100.0, "a"))

    def test_default_rotation_deletes_and_compresses_nothing(self) -> None:
        assert plan_cleanup(self.FOUND, Rotation(), 1000.0) == CleanupPlan([], [])

    def test_max_backups_keeps_the_newest_backups(self) -> None:
        assert plan_cleanup(self.FOUND, Rotation(max_backups=2), 1000.0) == CleanupPlan(["b", "a"], [])

    def test_backups_older_than_max_age_are_deleted(self) -> None:
        assert plan_cleanup(self.FOUND, Rotation(max_age_s=250), 1000.0) == CleanupPlan(["b", "a"], [])

    def test_retained_backups_are_compressed(self) -> None:
        assert plan_cleanup(self.FOUND, Rotation(max_backups=3, compress=True), 1000.0) == CleanupPlan(
            ["a"], ["d", "c", "b"]
        )

    def test_backup_present_both_plain_and_compressed_counts_once(self) -> None:
        found = (Backup(900.0, "c.gz"), Backup(900.0, "c"), Backup(800.0, "b.gz"), Backup(700.0, "a.gz"))
        assert plan_cleanup(found, Rotation(max_backups=2, compress=True), 1000.0) == CleanupPlan(["a.gz"], ["c"])


class TestFile:
    """SL19."""

    def test_file_is_rotated_before_a_line_would_exceed_max_size(self, tmp_path: Path) -> None:
        log = Log(tmp_path / "k.log", Rotation(max_size_bytes=10))
        log.write(b"12345\n")
        log.write(b"789\n")
        assert log.names() == ["k.log"]
        log.write(b"x\n")
        assert log.names() == ["k-2023-11-14T22-13-20.123.log", "k.log"]
        assert (tmp_path / "k-2023-11-14T22-13-20.123.log").read_bytes() == b"12345\n789\n"
        assert log.path.read_bytes() == b"x\n"

    def test_existing_file_content_counts_towards_max_size(self, tmp_path: Path) -> None:
        (tmp_path / "k.log").write_bytes(b"12345678\n")
        log = Log(tmp_path / "k.log", Rotation(max_size_bytes=10))
        log.write(b"x\n")
        assert log.path.read_bytes() == b"x\n"
        assert len(log.names()) == 2

    def test_line_larger_than_max_size_gets_its_own_file(self, tmp_path: Path) -> None:
        log = Log(tmp_path / "k.log", Rotation(max_size_bytes=10))
        for line in (b"a\n", b"b" * 50 + b"\n", b"c\n"):
            log.write(line)
        assert [(tmp_path / name).stat().st_size for name in log.names()] == [2, 51, 2]

    def test_rotations_in_the_same_millisecond_do_not_overwrite_backups(self, tmp_path: Path) -> None:
        """All rotations happen in the same millisecond."""
        log = Log(tmp_path / "k.log", Rotation(max_size_bytes=2, compress=True))
        for number in range(5):
            log.write(b"%d\n" % number)
        compressed = [name for name in log.names() if name != "k.log"]
        assert [gzip.decompress((tmp_path / name).read_bytes()) for name in compressed] == [
            b"0\n",
            b"1\n",
            b"2\n",
            b"3\n",
        ]

    def test_old_backups_are_deleted_on_rotation_and_at_startup(self, tmp_path: Path) -> None:
        rotation = Rotation(max_size_bytes=2, max_backups=2, max_age_s=DAY_S)
        log = Log(tmp_path / "k.log", rotation)
        for number in range(5):
            log.now_s += 1
            log.write(b"%d\n" % number)
        assert [(tmp_path / name).read_bytes() for name in log.names()] == [b"2\n", b"3\n", b"4\n"]
        log.now_s += 2 * DAY_S
        RotatingFile(str(log.path), rotation, lambda: log.now_s, lambda work: work())
        assert log.names() == ["k.log"]

    def test_rotation_keeps_file_mode_and_missing_directories_are_created(self, tmp_path: Path) -> None:
        log = Log(tmp_path / "a" / "b" / "k.log", Rotation(max_size_bytes=2))
        log.path.chmod(0o600)
        log.write(b"1\n")
        log.write(b"2\n")
        assert [oct(file_path.stat().st_mode & 0o777) for file_path in log.path.parent.iterdir()] == ["0o600", "0o600"]

    def test_log_file_is_recreated_after_external_move_or_delete(self, tmp_path: Path) -> None:
        log = Log(tmp_path / "k.log", Rotation())
        log.write(b"1\n")
        log.path.rename(tmp_path / "k.log.1")
        log.write(b"2\n")
        assert log.path.read_bytes() == b"2\n"
        log.path.unlink()
        log.write(b"3\n")
        assert log.path.read_bytes() == b"3\n"

    def test_logging_continues_in_the_same_file_if_rotation_fails(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def deny(_path: Path, _target: Path) -> None:
            raise PermissionError(13, "Permission denied")

        log = Log(tmp_path / "k.log", Rotation(max_size_bytes=2))
        monkeypatch.setattr(Path, "rename", deny)
        log.write(b"1\n")
        log.write(b"2\n")
        assert log.path.read_bytes() == b"1\n2\n"
        monkeypatch.undo()
        log.write(b"3\n")
        assert log.path.read_bytes() == b"3\n"

    def test_file_lock_held_by_a_stopped_process_does_not_block_logging(self, tmp_path: Path) -> None:
        log = Log(tmp_path / "k.log", Rotation(max_size_bytes=2))
        log.write(b"1\n")
        with log.path.open("rb") as stopped:
            fcntl.flock(stopped, fcntl.LOCK_EX)
            log.write(b"2\n")
        assert log.path.read_bytes() == b"1\n2\n"
        log.write(b"3\n")
        assert log.path.read_bytes() == b"3\n"

    def test_no_line_is_lost_while_a_stopped_process_locks_the_rotated_file(self, tmp_path: Path) -> None:
        rotation = Rotation(max_size_bytes=4, compress=True)
        log, other = Log(tmp_path / "k.log", rotation), Log(tmp_path / "k.log", rotation)
        log.write(b"111\n")
        with log.path.open("rb") as stopped:
            other.write(b"2\n")
            fcntl.flock(stopped, fcntl.LOCK_EX)
            log.write(b"3\n")
        assert log.path.read_bytes() == b"2\n3\n"


class TestCompression:
    def test_partial_gzip_from_interrupted_compression_is_overwritten(self, tmp_path: Path) -> None:
        path = tmp_path / "k-2023-11-14T22-13-20.123.log"
        path.write_bytes(b"all\n")
        (tmp_path / (path.name + ".gz")).write_bytes(b"half" * 100)
        log_rotation.clean_backups(tmp_path / "k.log", Rotation(compress=True), NOW_S)
        assert [file_path.name for file_path in tmp_path.iterdir()] == [path.name + ".gz"]
        assert gzip.decompress((tmp_path / (path.name + ".gz")).read_bytes()) == b"all\n"

    def test_backup_being_compressed_by_another_process_is_skipped(self, tmp_path: Path) -> None:
        path = tmp_path / "k-2023-11-14T22-13-20.123.log"
        path.write_bytes(b"all\n")
        with (tmp_path / (path.name + ".gz")).open("wb") as other:
            fcntl.flock(other, fcntl.LOCK_EX)
            log_rotation.compress(path)
            assert path.read_bytes() == b"all\n"
        log_rotation.compress(path)
        assert not path.exists()

    def test_compression_on_full_disk_keeps_the_uncompressed_backup(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def full(_fd: int) -> None:
            raise OSError(28, "No space left on device")

        path = tmp_path / "k-2023-11-14T22-13-20.123.log"
        path.write_bytes(b"all\n")
        monkeypatch.setattr(os, "fsync", full)
        log_rotation.clean_backups(tmp_path / "k.log", Rotation(compress=True), NOW_S)
        assert [file_path.name for file_path in tmp_path.iterdir()] == [path.name]


WRITER = """
import sys
from kvorum.base.telemetry.log_rotation import RotatingFile, Rotation
file = RotatingFile(sys.argv[1], Rotation(max_size_bytes=5_000, compress=True), run_in_background=lambda work: work())
print("ready", flush=True)
sys.stdin.readline()
for number in range(3_000):
    file.write(b"%s %d\\n" % (sys.argv[2].encode(), number))
"""


@pytest.mark.slow
def test_concurrent_processes_rotate_one_log_file_without_losing_lines(tmp_path: Path) -> None:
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
        writer.communicate(timeout=DEADLINE_S)
        assert writer.returncode == 0
    parts = {file_path.name: _content(file_path) for file_path in sorted(tmp_path.iterdir())}
    assert len(parts) > 10
    assert all(len(part) < 6_000 for part in parts.values())  # a writer that was interrupted lets others write on
    for name in "abcd":
        lines = [line for part in parts.values() for line in part.splitlines() if line[:1] == name.encode()]
        assert lines == [b"%s %d" % (name.encode(), number) for number in range(3_000)]


def _content(path: Path) -> bytes:
    data = path.read_bytes()
    return gzip.decompress(data) if path.suffix == ".gz" else data


def test_logger_rotates_each_of_its_output_files(tmp_path: Path) -> None:
    paths = (tmp_path / "a.log", tmp_path / "b.log")
    log = Logger.open(LogSettings(outputs=tuple(map(str, paths)), rotation=Rotation(max_size_bytes=150)))
    log.info("first", number=1)
    log.info("second", number=2)
    assert [b"second" in path.read_bytes() for path in paths] == [True, True]
    assert len(list(tmp_path.iterdir())) == 4
