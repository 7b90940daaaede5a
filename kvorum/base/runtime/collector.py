"""The garbage collector's policy in every server process.

Servers free their objects by reference counting, and create no cycles. The collector is only a safety net, because
Python's own schedule would often stop a busy process to traverse all of its connections, watches or leases.

- A *young* collection examines each object once. It runs at each tick, and within a burst after `YOUNG_OBJECTS`.
- A cycle that was still in use then needs a *full* collection, whose pause grows with the heap. See `GrowthCheck`.
"""

import gc
import mmap
from math import inf
from pathlib import Path
from typing import Final

from kvorum.base.telemetry.series import MetricValues, counter

YOUNG_OBJECTS: Final = 5_000
YOUNG_INTERVAL_S: Final = 0.25
"""Python counts allocations less deallocations, so objects that replace old ones would accumulate without a timer."""

SAMPLE_INTERVAL_S: Final = 5.0
MIN_GROWTH_BYTES: Final = 32 << 20
LASTING_S: Final = 60.0

_NEVER: Final = 2**31 - 1

COLLECTED: Final = counter(
    "kvorum_gc_collected_objects_total", "Objects in reference cycles that were freed. A steady rise indicates a bug."
)


class GrowthCheck:
    """Decides when memory has grown without an explanation.

    The last full collection explains the memory that it left, and a burst explains what is freed within `LASTING_S`.
    Anything more that amounts to half of the former needs another full collection.
    """

    def __init__(self) -> None:
        self._explained_bytes = inf
        self._grown_at = inf

    def needs_full_collection(self, size_bytes: int, now_s: float) -> bool:
        explained_bytes = self._explained_bytes = min(self._explained_bytes, size_bytes)
        has_grown = size_bytes - explained_bytes > max(MIN_GROWTH_BYTES, explained_bytes / 2)
        self._grown_at = min(self._grown_at, now_s) if has_grown else inf
        if now_s - self._grown_at < LASTING_S:
            return False
        self._explained_bytes, self._grown_at = size_bytes, inf  # the next samples show how much was freed
        return True


class Collector:
    """Create it when the process has started, and call `tick` at least once a second."""

    collected_at_start = 0

    def __init__(self) -> None:
        self._growth = GrowthCheck()
        self._young_at = self._sample_at = -inf
        gc.freeze()
        gc.set_threshold(YOUNG_OBJECTS, _NEVER, _NEVER)
        gc.enable()
        Collector.collected_at_start = _collected_objects()

    def tick(self, now_s: float) -> None:
        if now_s < self._young_at:
            return
        self._young_at = now_s + YOUNG_INTERVAL_S
        gc.collect(0)
        if now_s >= self._sample_at and (size_bytes := _heap_bytes()) is not None:
            self._sample_at = now_s + SAMPLE_INTERVAL_S
            if self._growth.needs_full_collection(size_bytes, now_s):
                collect_all()


def collect_all() -> None:
    gc.collect()


def collector_metrics() -> MetricValues:
    return {COLLECTED.name: _collected_objects() - Collector.collected_at_start}


def suspend_collections() -> None:
    """For a member's start: collections during the imports would take 20 ms and free nothing."""
    gc.disable()


def resume_collections() -> None:
    """Excludes all objects so far, since a collection would write to pages that a fork shares."""
    gc.freeze()
    gc.enable()


def _collected_objects() -> int:
    return sum(generation["collected"] for generation in gc.get_stats())


def _heap_bytes() -> int | None:
    """Resident memory without files. It includes the buffers that a small cycle may hold."""
    try:
        _, resident_pages, file_pages, *_ = Path("/proc/self/statm").read_bytes().split()
    except OSError:  # no descriptor is free; the next tick retries
        return None
    return (int(resident_pages) - int(file_pages)) * mmap.PAGESIZE
