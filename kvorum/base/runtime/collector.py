"""The garbage collector's policy in a member's front, raft, apply and watch, in proxy workers and in the gateway.

Servers free their objects by reference counting, and create no cycles. The collector is only a safety net, because
Python's own schedule would often stop a busy process to traverse all of its connections, watches or leases.

- A *young* collection examines each object once. It runs at each tick, and within a burst after `YOUNG_OBJECTS`.
- A cycle that was still in use then needs a *full* collection, whose pause grows with the heap. See `GrowthCheck`.
"""

import errno
import gc
import mmap
import sys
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
BLOCK_BYTES: Final = 64
"""The typical size of a small object."""

_NEVER: Final = 2**31 - 1

COLLECTED: Final = counter(
    "kvorum_gc_collected_objects_total", "Objects in reference cycles that were freed. A steady rise indicates a bug."
)


class GrowthCheck:
    """Decides when memory has grown without an explanation.

    The last full collection explains the memory that it left, and a burst explains what is freed within `LASTING_S`.
    Anything more that amounts to half of the former needs another full collection.
    """

    def __init__(self, explained_bytes: int) -> None:
        self._limit_bytes = explained_bytes + max(MIN_GROWTH_BYTES, explained_bytes // 2)
        self._grown_at = inf

    def needs_full_collection(self, size_bytes: int, now_s: float) -> bool:
        self._grown_at = min(self._grown_at, now_s) if size_bytes > self._limit_bytes else inf
        return now_s - self._grown_at >= LASTING_S


class Collector:
    """Create it when the process has started, and call `tick` at least once a second."""

    collected_at_start = 0

    def __init__(self) -> None:
        self._checks: list[GrowthCheck] = []
        self._young_at = self._sample_at = -inf
        gc.set_threshold(YOUNG_OBJECTS, _NEVER, _NEVER)
        resume_collections()
        Collector.collected_at_start = _collected_objects()

    def tick(self, now_s: float) -> None:
        if now_s < self._young_at:
            return
        self._young_at = now_s + YOUNG_INTERVAL_S
        gc.collect(0)
        if now_s >= self._sample_at and (sizes := _heap_sizes()):
            self._sample_at = now_s + SAMPLE_INTERVAL_S
            self._checks = self._checks or [GrowthCheck(size) for size in sizes]
            if any(check.needs_full_collection(size, now_s) for check, size in zip(self._checks, sizes, strict=True)):
                gc.collect()
                self._checks = []  # The next sample shows what is left, once the allocator has returned the rest.


def collect_after_failure() -> None:
    """Frees a server that has failed, with the objects of its start."""
    gc.unfreeze()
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


def _heap_sizes() -> tuple[int, ...]:
    """Resident memory includes the buffers that a small cycle may hold. It hardly falls when small objects are freed,
    so alone it would let each leak grow larger than the last. The second size is therefore that of those objects."""
    try:
        _, resident_pages, file_pages, *_ = Path("/proc/self/statm").read_bytes().split()
    except (OSError, ValueError) as error:
        if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM):
            return ()  # The next tick retries.
        resident_pages = file_pages = b"0"  # Without that file, only the small objects count.
    return (int(resident_pages) - int(file_pages)) * mmap.PAGESIZE, sys.getallocatedblocks() * BLOCK_BYTES
