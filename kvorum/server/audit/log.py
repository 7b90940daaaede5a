"""Appends one process's records to the audit log, without ever blocking or failing a request.

A *record* is a finished call, or a deletion by the member itself, and becomes one or more JSON *lines*. The event loop
only queues records. A thread formats and appends them in batches, which costs a fraction of doing so for each request,
and a disk that hangs stops only that thread.

A record is dropped if the queue is full, if too many lines wait for a file that cannot be written, or if formatting it
fails. Records that are not *essential* (reads and failed calls) are dropped at half of each limit. Every drop is
counted in a metric, and in a line with the method "Dropped" once the file is writable. With rotation, `RotatingFile`
deletes old files as its settings specify.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import deque
from collections.abc import Iterable
from typing import Any, Final, Protocol

import orjson

from kvorum.base.runtime.memory import shares
from kvorum.base.telemetry.log import Logger
from kvorum.base.telemetry.log_rotation import RotatingFile, Rotation
from kvorum.base.telemetry.series import MetricValues
from kvorum.base.telemetry.streams import standard_stream
from kvorum.server.audit.settings import FILE_MODE, AuditSettings
from kvorum.server.audit.stream import AuditStream

FLUSH_INTERVAL_S: Final = 0.1
CLOSE_TIMEOUT_S: Final = 2.0


RECORD_BYTES: Final = 512
"""The estimated memory of a queued record, apart from its request and response."""
WRITE_BYTES: Final = 64 << 10

Line = dict[str, Any]


class Record(Protocol):
    """Something to log. It is formatted in another thread, so it must not change once it is added."""

    time_s: float
    is_essential: bool

    def lines(self) -> Iterable[Line]:
        """Returns each line's fields, apart from `time`, `source` and `server`. It runs in the writer's thread."""


def _fifth_of_share(record: Record) -> int:
    """Records that wait for the thread may use four of these, and lines that wait for the file one. Records that are
    not essential get half, so that a flood of reads or rejected calls does not displace writes."""
    return shares.audit // (5 if record.is_essential else 10)


class AuditLog:
    """The queue of one process's audit records, and the thread that writes them.

    States:

    - Writing: the thread empties the queue into the file every FLUSH_INTERVAL_S.
    - Failing (`_is_failing`): the last write has failed. Lines collect in `_unwritten`, and each flush tries again.
    - Closed: the thread flushes once more, and exits.

    Lines are written in the order of their records, and leave `_unwritten` only once the file has them whole. Each
    counter is changed by only one thread, so there is no lock.
    """

    def __init__(self, settings: AuditSettings, source: str, server: str, logger: Logger) -> None:
        """`source` is "member" or "proxy", and `server` its name. Raises OSError if the file cannot be opened."""
        self.logs_reads = settings.logs_reads
        self._logger = logger
        self._path = settings.path
        self._file: RotatingFile | AuditStream
        if (fd := standard_stream(settings.path)) is not None:
            self._file = AuditStream(fd)
        else:
            self._file = RotatingFile(settings.path, settings.rotation or Rotation(sys.maxsize), mode=FILE_MODE)
        self._origin = orjson.dumps({"source": source, "server": server.encode(errors="replace").decode()})[1:-1]
        self._queue: deque[tuple[Record, int]] = deque()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="audit log", daemon=True)
        # Only the event loop changes these counters.
        self._added_bytes = self._rejected = 0
        # Only the thread changes the remaining fields.
        self._taken_bytes = self._discarded = self._reported = self._write_errors = 0
        self._unwritten = bytearray()
        self._is_failing = False
        self._second, self._second_text = -1, b""

    def start(self) -> None:
        self._thread.start()

    def add(self, record: Record, size_bytes: int) -> None:
        """Queues a record, or drops it if the queue is full. `size_bytes` is the memory that the record retains."""
        if self._added_bytes - self._taken_bytes > 4 * _fifth_of_share(record):
            self._rejected += 1
        else:
            size_bytes += RECORD_BYTES
            self._added_bytes += size_bytes
            self._queue.append((record, size_bytes))

    def metrics(self) -> MetricValues:
        return {
            "kvorum_audit_log_dropped_records_total": self._rejected + self._discarded,
            "kvorum_audit_log_write_errors_total": self._write_errors,
        }

    def close(self) -> None:
        """Writes the remaining records. If the disk fails, or hangs for CLOSE_TIMEOUT_S, it logs an error instead."""
        self._closing.set()
        self._thread.join(CLOSE_TIMEOUT_S)
        if self._thread.is_alive() or self._unwritten:
            self._logger.error("stopping with unwritten audit records", path=self._path)

    def _run(self) -> None:
        while not self._closing.wait(FLUSH_INTERVAL_S):
            self.flush()
        self.flush()

    def flush(self) -> None:
        """Writes the queued records. Only one thread may call it."""
        if self._is_failing:
            self._write()
        for _ in range(len(self._queue)):
            record, size_bytes = self._queue.popleft()
            try:
                self._format(record)
            except Exception as error:  # a defect must not end the log; its text could quote the request
                self._discarded += 1
                self._logger.error("cannot format an audit record", error=type(error).__name__)
            self._taken_bytes += size_bytes
        if not self._is_failing:
            if (dropped := self._rejected + self._discarded) > self._reported:
                self._append(time.time(), {"method": "Dropped", "dropped": dropped - self._reported})
                self._logger.warn("dropped audit records", count=dropped - self._reported)
                self._reported = dropped
            self._write()

    def _format(self, record: Record) -> None:
        """Appends a record's lines to `_unwritten`, or drops the rest of them if the file fails and that is full."""
        for line in record.lines():
            if len(self._unwritten) >= WRITE_BYTES:
                if not self._is_failing:
                    self._write()
                elif len(self._unwritten) > _fifth_of_share(record):
                    self._discarded += 1
                    return
            self._append(record.time_s, line)

    def _append(self, time_s: float, line: Line) -> None:
        second = int(time_s)
        if second != self._second:
            self._second, self._second_text = second, time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second)).encode()
        fields = (self._second_text, (time_s - second) * 1e6, self._origin, orjson.dumps(line)[1:])
        self._unwritten += b'{"time":"%b.%06dZ",%b,%b\n' % fields

    def _write(self) -> None:
        """Writes `_unwritten` to the file. Lines that cannot be written are retained for the next attempt."""
        unwritten = self._unwritten
        try:
            while unwritten:
                data = bytes(unwritten[: unwritten.find(b"\n", WRITE_BYTES) + 1 or None])
                written = self._file.append(data)
                if written < len(data) and data[written : written + 1] != b"\n":
                    # Another process may append next, so the torn line is ended and written again.
                    unwritten[: data.rfind(b"\n", 0, written) + 1] = b"\n"
                else:
                    del unwritten[:written]
                if written < len(data):
                    raise OSError("incomplete write")
        except OSError as error:
            self._write_errors += 1
            if not self._is_failing:
                self._logger.error("cannot write the audit log", path=self._path, error=str(error))
            self._is_failing = True
        else:
            if self._is_failing:
                self._logger.info("the audit log is writable again", path=self._path)
            self._is_failing = False


def open_audit_log(settings: AuditSettings, source: str, server: str, logger: Logger) -> AuditLog:
    """Returns an AuditLog whose thread is running. Raises OSError if the file cannot be opened."""
    log = AuditLog(settings, source, server, logger)
    log.start()
    return log
