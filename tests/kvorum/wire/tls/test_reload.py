"""What is made from files follows them, and stays while they are of no use."""

import os
from pathlib import Path
from typing import Any

import orjson
import pytest

from kvorum.telemetry.log import Level, LogFormat, Logger
from kvorum.wire.tls import Reloadable
from kvorum.wire.tls.reload import RETRY_S

REFUSED = "renewed TLS files cannot be used; the old ones stay in use"


class Files:
    """Two files that must say the same."""

    def __init__(self, folder: Path) -> None:
        self.one = folder / "one"
        self.two = folder / "two"
        self.reads = 0
        self.lines: list[dict[str, Any]] = []
        log = Logger((lambda _level, line: self.lines.append(orjson.loads(line)),), Level.INFO, LogFormat.JSON)
        self.broken = ""
        self.now_s = 0.0
        self.renewed = Reloadable((str(self.one), "", str(self.two)), self._read, log, now=lambda: self.now_s)

    def _read(self) -> str:
        self.reads += 1
        if self.broken:
            raise OSError(self.broken)
        one, two = self.one.read_text(), self.two.read_text()
        if one != two:
            raise OSError(f"{one} is not {two}")
        return one


@pytest.fixture
def files(tmp_path: Path) -> Files:
    files = Files(tmp_path)
    files.one.write_text("first")
    files.two.write_text("first")
    return files


def test_files_are_read_when_they_have_changed(files: Files) -> None:
    assert [files.renewed.current() for _ in "123"] == ["first"] * 3
    assert files.reads == 1
    files.one.write_text("second one")
    files.two.write_text("second one")
    assert [files.renewed.current() for _ in "123"] == ["second one"] * 3
    assert files.reads == 2
    assert [line["msg"] for line in files.lines] == ["renewed TLS files are in use"]


def test_half_of_the_files_leaves_the_old_ones_in_use_and_is_logged_once(files: Files) -> None:
    files.renewed.current()
    files.one.write_text("second one")
    assert [files.renewed.current() for _ in "123"] == ["first"] * 3
    assert [(line["level"], line["msg"], line["error"]) for line in files.lines] == [
        ("warn", REFUSED, "second one is not first")
    ]
    files.two.unlink()
    assert files.renewed.current() == "first"
    assert [line["msg"] for line in files.lines] == [REFUSED, REFUSED]
    files.two.write_text("second one")
    assert files.renewed.current() == "second one"


def test_a_link_that_is_moved_is_a_change(files: Files, tmp_path: Path) -> None:
    """So do Kubernetes' volumes renew all files at once."""
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
        for content in (tmp_path / name / "one", tmp_path / name / "two"):
            content.write_text(name)
            os.utime(content, ns=(0, 0))
    (tmp_path / "data").symlink_to("old")
    for file in (files.one, files.two):
        file.unlink()
        file.symlink_to(Path("data") / file.name)
    assert files.renewed.current() == "old"
    (tmp_path / "next").symlink_to("new")
    (tmp_path / "next").rename(tmp_path / "data")
    assert files.renewed.current() == "new"


def test_files_that_were_never_of_use_are_read_again(files: Files) -> None:
    files.one.write_text("second one")
    for _ in "12":
        with pytest.raises(OSError, match="second one is not first"):
            files.renewed.current()
    files.two.write_text("second one")
    assert files.renewed.current() == "second one"
    assert files.lines == []


def test_files_that_could_not_be_read_for_a_while_are_tried_again(files: Files) -> None:
    files.renewed.current()
    files.one.write_text("second one")
    files.two.write_text("second one")
    files.broken = "Too many open files"
    for _ in range(5):
        assert files.renewed.current() == "first"
        assert files.renewed.current() == "first"
        files.now_s += RETRY_S
    assert files.reads == 1 + 5
    assert [line["msg"] for line in files.lines] == [REFUSED], "said once"
    files.broken = ""
    assert [files.renewed.current() for _ in "12"] == ["second one"] * 2
    assert files.reads == 1 + 6
