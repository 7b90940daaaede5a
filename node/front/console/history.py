"""Keeps 30 minutes of a member's metrics for the console's plots, sampled every ten seconds."""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import Any, Final, NamedTuple

from kvorum.node.links.stats import SERIES, MetricValues, add_metric_values

REQUESTS: Final = "etcd_server_request_duration_seconds"
ROUND_TRIPS: Final = "etcd_network_peer_round_trip_time_seconds"
GAUGES: Final = {
    "watchers": "etcd_debugging_mvcc_watcher_total",
    "db_size": "etcd_mvcc_db_total_size_in_bytes",
    "db_in_use": "etcd_mvcc_db_total_size_in_use_in_bytes",
    "keys": "etcd_debugging_mvcc_keys_total",
    "revision": "etcd_debugging_mvcc_current_revision",
}
"""Gauges copied unchanged: sample field -> metric name."""

INTERVAL_S: Final = 10.0
KEPT: Final = 180
"""Samples: half an hour."""


class Counters(NamedTuple):
    """The counter values at one sample."""

    requests: list[int]
    """Request counts by latency bucket."""
    written: int
    """The number of those requests that were writes."""
    events: int


class History:
    """A ring buffer of samples, oldest first. Each is a flat dict with rates since the previous sample."""

    def __init__(self) -> None:
        self._samples: deque[dict[str, Any]] = deque(maxlen=KEPT)
        self._before: tuple[float, Counters] | None = None

    def take(self, unix_s: float, figures: Iterable[MetricValues]) -> None:
        """Adds a sample from the metrics of all processes."""
        total: MetricValues = {}
        for given in figures:
            for name in (REQUESTS, "etcd_debugging_mvcc_events_total", *GAUGES.values()):
                if name in given:
                    total[name] = add_metric_values(total[name], given[name]) if name in total else given[name]
        counted = _counted(total)
        sample: dict[str, Any] = {"at": round(unix_s, 1)}
        sample.update({name: total[series] for name, series in GAUGES.items() if series in total})
        if self._before is not None:
            sample.update(_rates(*self._before, unix_s, counted))
        self._before = (unix_s, counted)
        self._samples.append(sample)

    def since(self, unix_s: float) -> list[dict[str, Any]]:
        """The samples after a time."""
        samples = list(self._samples)
        return samples[bisect_right(samples, unix_s, key=lambda sample: sample["at"]) :]


def round_trips_ms(figures: MetricValues) -> dict[str, float]:
    """The mean round trip to each other member, by its id in hexadecimal."""
    return {
        labels[0]: round(1000 * trips["sum"] / trips["count"], 2)
        for labels, trips in figures.get(ROUND_TRIPS, ())
        if trips["count"]
    }


def percentile_ms(buckets: list[int], part: float) -> float | None:
    """A latency percentile, interpolated within its bucket; None without requests."""
    bounds = (0.0, *SERIES[REQUESTS].bounds)
    total = sum(buckets)
    if not total:
        return None
    wanted = part * total
    for place, reached in enumerate(accumulate(buckets)):
        if reached >= wanted:
            low = bounds[min(place, len(bounds) - 1)]
            high = bounds[min(place + 1, len(bounds) - 1)]
            within = 1 - (reached - wanted) / buckets[place]
            return round(1000 * (low + (high - low) * within), 3)
    raise AssertionError("the last bucket holds all")


def _counted(total: Mapping[str, Any]) -> Counters:
    buckets = [0] * (len(SERIES[REQUESTS].bounds) + 1)
    written = 0
    for (kind, _), durations in total.get(REQUESTS, ()):
        buckets = [one + other for one, other in zip(buckets, durations["buckets"], strict=True)]
        if kind not in ("Range", "ReadonlyTxn"):
            written += durations["count"]
    return Counters(buckets, written, total.get("etcd_debugging_mvcc_events_total", 0))


def _rates(before_s: float, before: Counters, now_s: float, now: Counters) -> dict[str, Any]:
    """Rates between two samples; empty if a process restart reset the counters."""
    buckets = [late - early for late, early in zip(now.requests, before.requests, strict=True)]
    passed_s = now_s - before_s
    if passed_s <= 0 or min(buckets) < 0 or now.events < before.events:
        return {}
    return {
        "requests": round(sum(buckets) / passed_s, 2),
        "writes": round((now.written - before.written) / passed_s, 2),
        "events": round((now.events - before.events) / passed_s, 2),
        "p50_ms": percentile_ms(buckets, 0.5),
        "p99_ms": percentile_ms(buckets, 0.99),
    }
