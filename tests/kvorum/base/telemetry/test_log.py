"""Log lines (behaviour SL1-SL5)."""

import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import orjson
import pytest

from kvorum.base.telemetry import log as log_module
from kvorum.base.telemetry.log import JOURNAL, Level, LogFormat, Logger, LogSettings
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

NOW_NS = 1_700_000_000_123_456_789


class LogRecorder:
    """A logger that records its lines, with a clock that the test sets."""

    def __init__(self, level: Level = Level.DEBUG, log_format: LogFormat = LogFormat.JSON) -> None:
        self.now_ns = NOW_NS
        self.lines: list[tuple[Level, bytes]] = []
        self.log = Logger(
            (lambda level, line: self.lines.append((level, line)),), level, log_format, lambda: self.now_ns
        )

    @property
    def last(self) -> dict[str, object]:
        entry = orjson.loads(self.lines[-1][1])
        assert isinstance(entry, dict)
        return entry


@pytest.fixture
def zone(monkeypatch: pytest.MonkeyPatch) -> Iterator[pytest.MonkeyPatch]:
    yield monkeypatch
    monkeypatch.undo()
    time.tzset()


def test_log_line_is_one_json_object_with_the_fixed_keys_first(zone: pytest.MonkeyPatch) -> None:
    zone.setenv("TZ", "UTC")
    time.tzset()
    recorder = LogRecorder()
    recorder.log.info("hello", member_id="8e9e05c52164694d", count=3, names=["a"])
    line = recorder.lines[0][1]
    assert line.endswith(b"}\n")
    assert line.count(b"\n") == 1
    assert list(recorder.last) == ["level", "ts", "caller", "msg", "member-id", "count", "names"]
    assert (recorder.last["level"], recorder.last["msg"]) == ("info", "hello")
    assert recorder.last["ts"] == "2023-11-14T22:13:20.123456Z"
    assert re.fullmatch(r"telemetry/test_log\.py:\d+", str(recorder.last["caller"]))


def test_timestamp_outside_utc_includes_the_zone_offset(zone: pytest.MonkeyPatch) -> None:
    zone.setenv("TZ", "XXX-02:30")
    time.tzset()
    recorder = LogRecorder()
    recorder.log.info("x")
    assert recorder.last["ts"] == "2023-11-15T00:43:20.123456+0230"


def test_lines_below_the_log_level_are_not_written() -> None:
    recorder = LogRecorder(Level.ERROR)
    recorder.log.debug("a")
    recorder.log.info("b")
    recorder.log.warn("c")
    recorder.log.log(Level.WARN, "d")
    recorder.log.error("e")
    recorder.log.log(Level.PANIC, "f")
    recorder.log.fatal("g")
    levels = [orjson.loads(line)["level"] for _, line in recorder.lines]
    assert levels == ["error", "panic", "fatal"]


def test_console_log_format_is_tab_separated(zone: pytest.MonkeyPatch) -> None:
    zone.setenv("TZ", "UTC")
    time.tzset()
    recorder = LogRecorder(log_format=LogFormat.CONSOLE)
    recorder.log.warn("hello", path="/a")
    recorder.log.warn("bare")
    first, second = (line.decode().split("\t") for _, line in recorder.lines)
    assert first[:2] == ["2023-11-14T22:13:20.123456Z", "warn"]
    assert first[3:] == ["hello", '{"path":"/a"}\n']
    assert second[3:] == ["bare\n"]


def test_fields_that_json_cannot_encode_are_logged_as_strings() -> None:
    recorder = LogRecorder()
    recorder.log.info("x", error=ValueError("bad"), path=Path("/a"), level_of=Level.WARN)
    assert (recorder.last["error"], recorder.last["path"]) == ("bad", "/a")
    recorder.log.info("x", large=2**64, bad_text="\udcff", nested={"k": 2**70})
    assert str(2**64) in str(recorder.last["large"])
    assert [recorder.last[key] for key in ("level", "msg", "bad-text")] == ["info", "x", "\\udcff"]


def test_after_100_equal_lines_in_a_second_every_100th_is_written() -> None:
    """SL5."""
    recorder = LogRecorder()
    for _ in range(350):
        recorder.log.info("same")
    recorder.log.info("other")
    recorder.log.warn("same")
    assert len(recorder.lines) == 100 + 2 + 2
    recorder.now_ns += 1_000_000_000
    recorder.log.info("same")
    assert len(recorder.lines) == 105


def test_fatal_lines_are_exempt_from_sampling() -> None:
    recorder = LogRecorder()
    for _ in range(150):
        recorder.log.fatal("same")
    assert len(recorder.lines) == 150


@pytest.mark.slow
def test_log_sampling_tracks_a_bounded_number_of_messages() -> None:
    recorder = LogRecorder()
    for number in range(10_000):
        recorder.log.info(f"message {number}")
    assert len(recorder.lines) == 10_000
    assert len(recorder.log._counts) <= 4096


@pytest.mark.slow
def test_log_file_is_appended_to_by_several_processes(tmp_path: Path) -> None:
    path = tmp_path / "k.log"
    path.write_text("before\n")
    settings = LogSettings(outputs=(str(path),))
    Logger.open(settings).info("first")
    script = "from kvorum.base.telemetry.log import Logger, LogSettings; "
    script += f"Logger.open(LogSettings(outputs=({str(path)!r},))).info('x')"
    subprocess.run([sys.executable, "-c", script], check=True, timeout=DEADLINE_S)
    Logger.open(settings).info("third")
    lines = path.read_text().splitlines()
    assert lines[0] == "before"
    assert [orjson.loads(line)["msg"] for line in lines[1:]] == ["first", "x", "third"]


@pytest.mark.slow
@pytest.mark.parametrize(("output", "stream"), [("default", 2), ("stderr", 2), ("stdout", 1)])
def test_default_stderr_and_stdout_outputs_write_to_the_right_stream(output: str, stream: int) -> None:
    script = "from kvorum.base.telemetry.log import Logger, LogSettings; "
    script += f"Logger.open(LogSettings(outputs=({output!r},))).info('x')"
    result = subprocess.run([sys.executable, "-c", script], check=True, timeout=DEADLINE_S, capture_output=True)
    assert orjson.loads((result.stdout, result.stderr)[stream - 1])["msg"] == "x"
    assert (result.stdout, result.stderr)[2 - stream] == b""


def test_log_output_that_cannot_be_opened_raises(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        Logger.open(LogSettings(outputs=(str(tmp_path / "none" / "k.log"),)))


def test_logging_to_a_closed_pipe_does_not_raise() -> None:
    read_fd, write_fd = os.pipe()
    os.close(read_fd)
    try:
        log = Logger((log_module._OutputSink(write_fd),), Level.INFO, LogFormat.JSON)
        log.info("nobody reads this")
    finally:
        os.close(write_fd)


def test_systemd_journal_gets_one_datagram_per_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """SL4: the journal's native protocol."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(log_module, "_JOURNAL_SOCKET", "journal")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as journal:
        with pytest.raises(FileNotFoundError):
            Logger.open(LogSettings(outputs=(JOURNAL,)))
        journal.bind("journal")
        sink = log_module._journal_sink("journal")
        log = Logger((sink,), Level.INFO, LogFormat.JSON)
        log.error("two\nlines")
        datagram = journal.recv(65536)
    head, _, tail = datagram.partition(b"MESSAGE\n")
    assert head == b"PRIORITY=3\nSYSLOG_IDENTIFIER=kvorum\n"
    size = int.from_bytes(tail[:8], "little")
    assert orjson.loads(tail[8 : 8 + size])["msg"] == "two\nlines"
    assert tail[8 + size :] == b"\n"
