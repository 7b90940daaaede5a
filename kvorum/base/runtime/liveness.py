"""Distinguishes a hung child process from one that is busy, or that was paused together with its supervisor."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

POLL_S: Final = 1.0
"""A supervisor reads its `AwakeClock` at least this often."""

BUSY_LIMIT_S: Final = 300.0
"""A busy process may miss heartbeats for this long; after that it counts as stuck in a loop."""

FIRST_MESSAGE_TIMEOUT_S: Final = 30.0
"""Timeout for a child's first message. Several members starting together on a busy two-core machine can take 10 s, and
restarting them makes that worse."""

_BUSY_TICKS: Final = 3
"""Clock ticks of CPU time between two samples. The idle threads of a deadlocked process use fewer."""


class HangDetector:
    """A child hangs if it has neither sent a message nor been busy for the timeout. Pure."""

    def __init__(self, now_s: float, heartbeat_timeout_s: float) -> None:
        self._heartbeat_timeout_s = heartbeat_timeout_s
        self.on_message(now_s)
        self._timeout_s = max(heartbeat_timeout_s, FIRST_MESSAGE_TIMEOUT_S)

    def on_message(self, now_s: float) -> None:
        self._last_message_s = now_s
        self._busy_s = 0.0  # how long after the last message it was last seen busy
        self._timeout_s = self._heartbeat_timeout_s

    @property
    def deadline_s(self) -> float:
        return self._last_message_s + self._busy_s + self._timeout_s

    @property
    def allowed_s(self) -> float:
        """From the last message to the deadline, rounded for the log."""
        return self._timeout_s + int(self._busy_s)

    def is_hung(self, now_s: float, is_busy: Callable[[], bool]) -> bool:
        unresponsive_s = now_s - self._last_message_s
        if self._timeout_s / 2 <= unresponsive_s <= BUSY_LIMIT_S and is_busy():
            self._busy_s = unresponsive_s
        return now_s >= self.deadline_s


class AwakeClock:
    """Monotonic seconds without the time in which this process was paused (SIGSTOP, a frozen cgroup or VM)."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._now_s = self._last_read_s = monotonic()

    def __call__(self) -> float:
        before, self._last_read_s = self._last_read_s, self._monotonic()
        self._now_s += min(self._last_read_s - before, POLL_S)
        return self._now_s


class ProcessActivity:
    """Samples a process in /proc (proc_pid_stat(5))."""

    def __init__(self, pid: int) -> None:
        self._directory = Path("/proc", str(pid))
        self._ticks: int | None = None

    def is_busy(self) -> bool:
        """Whether it has used CPU since the last call, or waits for a core or for the disk.

        Other threads count too: in a write stall, RocksDB blocks the main thread while its own threads work.
        """
        try:
            fields = _read_stat_fields(self._directory)
            before, self._ticks = self._ticks, int(fields[11]) + int(fields[12])
            if fields[0] == b"R" or (before is not None and self._ticks - before >= _BUSY_TICKS):
                return True
            return any(_read_stat_fields(thread)[0] == b"D" for thread in (self._directory / "task").iterdir())
        except OSError, IndexError, ValueError:  # it has exited, or /proc is hidden: only its heartbeats count then
            return False


def _read_stat_fields(directory: Path) -> list[bytes]:
    """The fields after the process name, from the state on."""
    return (directory / "stat").read_bytes().rpartition(b")")[2].split()
