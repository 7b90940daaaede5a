"""Log paths that are not plain files: standard streams and symbolic links."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum.base.telemetry.log import Logger, LogSettings
from kvorum.base.telemetry.log_rotation import RotatingFile, Rotation
from kvorum.base.telemetry.streams import standard_stream, with_priority
from kvorum.server.audit.settings import AuditSettings
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live


@pytest.mark.parametrize("path", ["-", "stdout", "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1", "link"])
def test_names_of_standard_output_create_no_file(
    path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("link").symlink_to("/dev/stdout")
    AuditSettings(path).check_writable()
    Logger.open(LogSettings(outputs=(path,), rotation=Rotation(max_size_bytes=1))).info("hello")
    assert "hello" in capfd.readouterr().out
    assert [entry.name for entry in tmp_path.iterdir()] == ["link"]


def test_other_paths_are_files(tmp_path: Path) -> None:
    (tmp_path / "loop").symlink_to("loop")
    assert [standard_stream(path) for path in ("./stdout", os.devnull, str(tmp_path / "loop"))] == [None] * 3


def test_every_line_of_a_message_gets_the_priority() -> None:
    assert with_priority(3, b"a\nb\n") == b"<3>a\n<3>b\n"


def test_rotation_keeps_a_link_and_rotates_its_target(tmp_path: Path) -> None:
    link, target = tmp_path / "audit.log", tmp_path / "disk" / "real.log"
    link.symlink_to("disk/real.log")
    rotation = Rotation(max_size_bytes=2, max_backups=1)
    files = [RotatingFile(str(link), rotation, iter(range(99)).__next__, lambda work: work()) for _ in range(2)]
    for file, line in ((files[0], b"a\n"), (files[0], b"b\n"), (files[0], b"c\n")):
        file.write(line)
    assert link.is_symlink() and sorted(path.name for path in tmp_path.iterdir()) == ["audit.log", "disk"]
    assert [path.read_bytes() for path in sorted(target.parent.iterdir())] == [b"b\n", b"c\n"]
    files[1].write(b"d\n")  # another process, which still has the first file open
    assert target.read_bytes() == b"d\n"


@pytest.mark.slow
def test_audit_lines_of_several_processes_do_not_mix_in_a_pipe() -> None:
    program = """
import os
from kvorum.server.audit.stream import AuditStream
letter = b"a" if os.fork() else b"b"
lines = (letter * 100 + b"\\n") * 500 + letter * 100_000 + b"\\n"
for _ in range(20):
    assert AuditStream(1).append(lines) == len(lines)
"""
    lines = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, timeout=DEADLINE_S, check=True
    ).stdout.split()
    assert len(lines) == 2 * 20 * 501
    assert set(lines) == {letter * size for letter in (b"a", b"b") for size in (100, 100_000)}
