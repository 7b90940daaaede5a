"""Writes log lines to a pipe, socket or terminal without blocking: a reader that stops must not stop the server."""

import os
import select
import socket
import stat
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final

WAIT_S: Final = 0.05
WAIT_PERIOD_S: Final = 5.0
"""A full output delays its writer by at most `WAIT_S` per period. That lets a working reader catch up with a burst."""

REPORT_PAUSE_S: Final = 0.1

PROC_SELF_FD: Final = "/proc/self/fd"

_dropped = Counter[int]()
"""By process ID, so that a forked child starts at zero."""


def dropped_lines() -> int:
    return _dropped[os.getpid()]


def count_dropped_line() -> None:
    _dropped[os.getpid()] += 1


class Output:
    """Drops lines while `fd` is full. Once it drains, a thread writes `format_drop_warning(count)`."""

    def __init__(self, fd: int) -> None:
        self.format_drop_warning: Callable[[int], bytes] | None = None
        self._fd = fd
        self._mode = 0
        with suppress(OSError):  # a closed descriptor fails each write
            self._mode = os.fstat(fd).st_mode
        self._lock = threading.RLock()
        self._unreported_drops = 0
        self._is_reporting = False
        self._has_partial_line = False
        self._wait_budget_s = 0.0
        self._period_ends_at = 0.0

    def write(self, line: bytes) -> None:
        """Never raises."""
        with self._lock:
            try:
                if self._write(line, may_wait=not self._unreported_drops):
                    return
            except OSError:  # a full disk, or no reader
                count_dropped_line()
                return
            count_dropped_line()
            self._unreported_drops += 1
            if not self._is_reporting and self.format_drop_warning is not None:
                with suppress(RuntimeError):  # no thread is available; the next dropped line tries again
                    threading.Thread(
                        target=self._warn_when_writable, args=(self.format_drop_warning,), name="log", daemon=True
                    ).start()
                    self._is_reporting = True

    def _warn_when_writable(self, format_drop_warning: Callable[[int], bytes]) -> None:
        with suppress(OSError):  # the reader has closed its end
            while self._is_writable(None):
                time.sleep(REPORT_PAUSE_S)
                with self._lock:
                    if self._write(format_drop_warning(self._unreported_drops), may_wait=False):
                        self._unreported_drops, self._is_reporting = 0, False
                        return

    def _write(self, line: bytes, *, may_wait: bool) -> bool:
        """Whether the whole line was written."""
        rest = b"\n" + line if self._has_partial_line else line
        while rest:
            try:
                written = self._write_some(rest)
            except BlockingIOError:
                if may_wait and self._wait_writable():
                    continue
                return rest == b"\n"  # the next line supplies it
            self._has_partial_line, rest = not rest.endswith(b"\n", 0, written), rest[written:]
        return True

    def _write_some(self, data: bytes) -> int:
        """O_NONBLOCK cannot be set on `fd` itself, because other programs share its flags."""
        if stat.S_ISREG(self._mode):
            return os.write(self._fd, data)
        if stat.S_ISSOCK(self._mode):
            sock = socket.socket(fileno=self._fd)
            try:
                return sock.send(data, socket.MSG_DONTWAIT)
            finally:
                sock.detach()
        if not hasattr(select, "poll"):  # Windows, which runs only the tools
            return os.write(self._fd, data)
        try:
            nonblocking_fd = os.open(
                f"{PROC_SELF_FD}/{self._fd}", os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK | os.O_NOCTTY
            )
        except OSError:  # it belongs to another user, or no descriptor is free
            if not self._is_writable(0):
                raise BlockingIOError from None
            return os.write(self._fd, data[: select.PIPE_BUF])  # blocks only if another process just took the space
        try:
            return os.write(nonblocking_fd, data)
        finally:
            os.close(nonblocking_fd)

    def _wait_writable(self) -> bool:
        """Waits for space, within the budget. Returns whether to try again."""
        now = time.monotonic()
        if now >= self._period_ends_at:
            self._wait_budget_s, self._period_ends_at = WAIT_S, now + WAIT_PERIOD_S
        if self._wait_budget_s <= 0:
            return False
        self._is_writable(self._wait_budget_s)
        self._wait_budget_s -= time.monotonic() - now
        return True

    def _is_writable(self, timeout_s: float | None) -> bool:
        """Waits until a write would not block. That includes an error, which the next write raises."""
        poll = select.poll()
        poll.register(self._fd, select.POLLOUT)
        return bool(poll.poll(None if timeout_s is None else timeout_s * 1000))
