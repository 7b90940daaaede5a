"""What the scheduler offers this process: its usable CPUs, yielding, and a CPU clock."""

import math
import os
import sys
import threading
import time
from collections.abc import Callable

from kvorum.base.runtime.cgroups import read_limits
from kvorum.base.runtime.platforms import if_supported


def usable_cpus() -> int:
    """Its affinity, limited by the CPU quota of its cgroups; at least 1. A fractional quota is rounded up."""
    cores = os.cpu_count() or 1
    if sys.platform == "linux":
        with if_supported():
            cores = len(os.sched_getaffinity(0))
    quotas = read_limits("cpu", ["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"])
    return min([cores, *(math.ceil(numbers[0] / numbers[1]) for numbers in quotas if len(numbers) == 2)])


def cpu_yielder() -> Callable[[], None]:
    """sched_yield(2), or a function that does nothing if the host lacks it."""
    if sys.platform == "linux":
        with if_supported():
            os.sched_yield()
            return os.sched_yield
    return lambda: None


def main_thread_cpu_clock() -> int | None:
    """A clock that other threads can read too, or None if the host has none."""
    if sys.platform == "linux":
        with if_supported():
            clock = time.pthread_getcpuclockid(threading.main_thread().ident or 0)
            time.clock_gettime(clock)
            return clock
    return None
