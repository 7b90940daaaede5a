"""Detects CPU contention from the kernel's scheduler statistics, for adaptive batching and admission."""

from collections.abc import Callable
from pathlib import Path
from typing import Final

SCHEDSTAT: Final = Path("/proc/self/schedstat")
"""Begins with the nanoseconds that the main thread has run, and has waited on a run queue."""

INTERVAL_S: Final = 0.1

WAITING_SHARE: Final = 0.1
"""CPU is short if the process waited for it during this share of the time since the previous sample."""


def cpu_wait_s(path: Path = SCHEDSTAT) -> float:
    """How long this process has waited for a CPU; 0 on kernels without these statistics."""
    try:
        return int(path.read_bytes().split()[1]) / 1e9
    except OSError, IndexError, ValueError:
        return 0.0


class CpuPressure:
    def __init__(self, now: Callable[[], float], path: Path = SCHEDSTAT) -> None:
        self._now = now
        self._path = path
        self._sampled_at = now()
        self._waited_s = 0.0
        self._is_high = False

    def is_high(self) -> bool:
        """False on kernels without these statistics."""
        elapsed_s = self._now() - self._sampled_at
        if elapsed_s >= INTERVAL_S:
            self._sampled_at += elapsed_s
            waited_s = cpu_wait_s(self._path) or self._waited_s
            self._is_high = waited_s - self._waited_s >= WAITING_SHARE * elapsed_s
            self._waited_s = waited_s
        return self._is_high
