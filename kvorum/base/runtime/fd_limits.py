"""Raises and monitors the file descriptor limit, which bounds the number of connections."""

import os
import resource
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvorum.base.telemetry.log import Logger

WARN_INTERVAL_S: Final = 60.0


def raise_fd_limit() -> int:
    """Raises the file descriptor limit to the maximum and returns it. Children inherit it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        except OSError, ValueError:  # A sandbox forbids it, or fs.nr_open was lowered after the hard limit was set.
            hard = soft
    return hard if hard != resource.RLIM_INFINITY else 1 << 20


def fds_in_use() -> int:
    """The number of open descriptors. Before Linux 6.2, this is the lowest free descriptor, which is equivalent while
    the number grows."""
    with suppress(OSError):  # /proc may be missing or hidden
        count = Path("/proc/self/fd").stat().st_size
        if count:
            return count
    try:
        lowest = os.open("/", os.O_PATH | os.O_CLOEXEC)
    except OSError:  # no descriptor is free
        return resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    os.close(lowest)
    return lowest


class FdMonitor:
    """Warns when most descriptors are in use: once they run out, no connection is accepted."""

    def __init__(self, log: Logger, in_use: Callable[[], int] = fds_in_use) -> None:
        self._log = log
        self._in_use = in_use
        self._next_check_s = 0.0

    def check(self, now_s: float) -> None:
        """Call about once a second with time.monotonic(). Takes 15 us, and logs at most once a minute."""
        if now_s < self._next_check_s:
            return
        used, limit = self._in_use(), resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        if used >= limit // 5 * 4:
            self._next_check_s = now_s + WARN_INTERVAL_S
            self._log.warn("80% of file descriptors are used", used=used, limit=limit)
