"""The number of CPUs that this process can use: its affinity, limited by the CPU quota of its cgroups."""

import math
import os

from kvorum.base.runtime.cgroups import read_limits


def usable_cpus() -> int:
    """At least 1. A fractional quota is rounded up."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    quotas = read_limits("cpu", ["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"])
    return min([cores, *(math.ceil(numbers[0] / numbers[1]) for numbers in quotas if len(numbers) == 2)])
