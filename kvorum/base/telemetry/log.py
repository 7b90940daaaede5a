"""The log: JSON or tab-separated lines that tools read (behaviour SL1-SL5), written by every process of a member.

A line is one os.write, so lines of several processes never mix. Fields come after the fixed keys, in order.
"""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum, StrEnum
from functools import partial
from types import FrameType
from typing import Final

from kvorum.base.telemetry.log_output import Output
from kvorum.base.telemetry.log_rotation import RotatingFile, Rotation
from kvorum.base.telemetry.streams import is_journal, standard_stream, with_priority


class Level(IntEnum):
    DEBUG = 0
    INFO = 1
    WARN = 2
    ERROR = 3
    DPANIC = 4
    PANIC = 5
    FATAL = 6


class LogFormat(StrEnum):
    JSON = "json"
    CONSOLE = "console"


LEVELS: Final = {**{level.name.lower(): level for level in Level}, "warning": Level.WARN, "": Level.INFO}
"""Keyed by --log-level value."""

DEFAULT = "default"
STDERR = "stderr"
STDOUT = "stdout"
JOURNAL = "systemd/journal"
"""Names of outputs that are not files; `default` is standard error."""


@dataclass(frozen=True, slots=True)
class LogSettings:
    """The minimum level, the format, and the outputs: the names above or file paths."""

    level: Level = Level.INFO
    format: LogFormat = LogFormat.JSON
    outputs: tuple[str, ...] = (DEFAULT,)
    rotation: Rotation | None = None
    """Applies to all file outputs. With None, files grow unless rotated externally."""


_JOURNAL_SOCKET: Final = "/run/systemd/journal/socket"
_JOURNAL_PRIORITY: Final = {
    Level.DEBUG: 7,
    Level.INFO: 6,
    Level.WARN: 4,
    Level.ERROR: 3,
    Level.DPANIC: 2,
    Level.PANIC: 2,
    Level.FATAL: 2,
}

_SAMPLE_FIRST: Final = 100
_SAMPLE_EVERY: Final = 100
_SAMPLE_MESSAGES_MAX: Final = 4096

Sink = Callable[[Level, bytes], None]


class Logger:
    """Writes lines at or above its level.

    `clock` gives nanoseconds since the epoch. After 100 lines of one level and message within a second only every
    100th is written; a fatal or audit line always is. A write that fails (full disk, closed or full pipe) loses the
    line and nothing else: a member must not stop because its log is not read.
    """

    def __init__(
        self, sinks: tuple[Sink, ...], level: Level, log_format: LogFormat, clock: Callable[[], int] = time.time_ns
    ) -> None:
        self.level = level
        self._sinks = sinks
        self._clock = clock
        self._second = -1
        self._second_text = ""
        self._zone_text = ""
        self._counts: dict[tuple[Level, str], int] = {}
        if sinks:
            self._prepare_outputs(log_format)

    def _prepare_outputs(self, log_format: LogFormat) -> None:
        # Imported here, because kvorumctl runs servers' code with a muted logger, and without orjson.
        from kvorum.base.telemetry.log_lines import console_line, json_line

        self._encode = json_line if log_format is LogFormat.JSON else console_line
        for sink in self._sinks:
            if isinstance(sink, _OutputSink):
                sink.report_drops(partial(_drop_warning, self._encode))

    @classmethod
    def open(cls, settings: LogSettings) -> Logger:
        """Open the outputs. Raises OSError if a file or the journal cannot be opened."""
        sinks = tuple(_open_sink(output, settings.rotation) for output in settings.outputs)
        return cls(sinks, settings.level, settings.format)

    def debug(self, msg: str, **fields: object) -> None:
        if self.level <= Level.DEBUG:
            self._write(Level.DEBUG, msg, fields, sys._getframe(1))

    def info(self, msg: str, **fields: object) -> None:
        if self.level <= Level.INFO:
            self._write(Level.INFO, msg, fields, sys._getframe(1))

    def audit(self, msg: str, **fields: object) -> None:
        """As `info`, without sampling."""
        if self.level <= Level.INFO:
            self._write(Level.INFO, msg, fields, sys._getframe(1), is_sampled=False)

    def warn(self, msg: str, **fields: object) -> None:
        if self.level <= Level.WARN:
            self._write(Level.WARN, msg, fields, sys._getframe(1))

    def error(self, msg: str, **fields: object) -> None:
        if self.level <= Level.ERROR:
            self._write(Level.ERROR, msg, fields, sys._getframe(1))

    def fatal(self, msg: str, **fields: object) -> None:
        """Logs the member's final message; the caller exits."""
        self._write(Level.FATAL, msg, fields, sys._getframe(1), is_sampled=False)

    def log(self, level: Level, msg: str, **fields: object) -> None:
        if self.level <= level:
            self._write(level, msg, fields, sys._getframe(1), is_sampled=level is not Level.FATAL)

    def _write(
        self, level: Level, msg: str, fields: dict[str, object], frame: FrameType, *, is_sampled: bool = True
    ) -> None:
        if not self._sinks:
            return
        now_ns = self._clock()
        second = now_ns // 1_000_000_000
        if second != self._second:
            self._second = second
            self._second_text, self._zone_text = _format_second(second)
            self._counts.clear()
        if is_sampled and not self._passes_sampling(level, msg):
            return
        ts = f"{self._second_text}.{now_ns // 1000 % 1_000_000:06d}{self._zone_text}"
        filename = frame.f_code.co_filename
        slash_at = filename.rfind("/", 0, max(filename.rfind("/"), 0))
        line = self._encode(level.name.lower(), ts, f"{filename[slash_at + 1 :]}:{frame.f_lineno}", msg, fields)
        for sink in self._sinks:
            sink(level, line)

    def _passes_sampling(self, level: Level, msg: str) -> bool:
        counts = self._counts
        if len(counts) >= _SAMPLE_MESSAGES_MAX:
            counts.clear()
        count = counts[level, msg] = counts.get((level, msg), 0) + 1
        return count <= _SAMPLE_FIRST or (count - _SAMPLE_FIRST) % _SAMPLE_EVERY == 0


def _format_second(second: int) -> tuple[str, str]:
    local = time.localtime(second)
    zone = "Z" if local.tm_gmtoff == 0 else time.strftime("%z", local)
    return time.strftime("%Y-%m-%dT%H:%M:%S", local), zone


def _open_sink(output: str, rotation: Rotation | None) -> Sink:
    if (fd := standard_stream(output)) is not None:
        if is_journal(fd):
            return _OutputSink(fd, lambda level, line: with_priority(_JOURNAL_PRIORITY[level], line))
        return _OutputSink(fd)
    if output == JOURNAL:
        return _journal_sink(_JOURNAL_SOCKET)
    if rotation is not None:
        file = RotatingFile(output, rotation)
        return lambda _level, line: file.write(line)
    return _OutputSink(os.open(output, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o644))


class _OutputSink:
    """A Sink that never blocks. `frame` adds the output's own framing to a line."""

    def __init__(self, fd: int, frame: Callable[[Level, bytes], bytes] = lambda _level, line: line) -> None:
        self._output = Output(fd)
        self._frame = frame

    def __call__(self, level: Level, line: bytes) -> None:
        self._output.write(self._frame(level, line))

    def report_drops(self, encode_warning: Callable[[int], bytes]) -> None:
        frame = self._frame
        self._output.format_drop_warning = lambda count: frame(Level.WARN, encode_warning(count))


def _drop_warning(encode: Callable[[str, str, str, str, dict[str, object]], bytes], count: int) -> bytes:
    """Encodes the warning about dropped log lines, which is written at any log level."""
    second, micros = divmod(time.time_ns() // 1000, 1_000_000)
    text, zone = _format_second(second)
    caller = f"telemetry/log.py:{sys._getframe().f_lineno}"
    fields: dict[str, object] = {"count": count, "pid": os.getpid()}
    return encode("warn", f"{text}.{micros:06d}{zone}", caller, "dropped log lines", fields)


def _journal_sink(path: str) -> Sink:
    """A sink for journald's native protocol: one datagram per line, with binary-safe, length-prefixed values."""
    journal = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
    try:
        journal.connect(path)
    except OSError:
        journal.close()
        raise

    def frame(level: Level, line: bytes) -> bytes:
        text = line[:-1]
        head = b"PRIORITY=%d\nSYSLOG_IDENTIFIER=kvorum\nMESSAGE\n" % _JOURNAL_PRIORITY[level]
        return head + len(text).to_bytes(8, "little") + text + b"\n"

    return _OutputSink(journal.detach(), frame)


MUTED: Final = Logger((), Level.FATAL, LogFormat.JSON)
