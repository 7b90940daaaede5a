"""Renders Prometheus metrics in the Go client's text format, and collects the process_* series.

It is imported at the first scrape, in a thread: prometheus_client costs 3.5 MiB and 20 ms.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import Any, Final

from prometheus_client import CollectorRegistry, PlatformCollector, ProcessCollector, generate_latest
from prometheus_client.metrics_core import HistogramMetricFamily, Metric
from prometheus_client.registry import Collector
from prometheus_client.samples import Sample
from prometheus_client.utils import floatToGoString

from kvorum.base.telemetry.series import MetricValues, Series, SeriesType

_TRAILING_ZERO: Final = re.compile(rb"(?<=\d)\.0$", re.MULTILINE)


def render_metrics(registry: CollectorRegistry) -> bytes:
    """Renders the metrics in text format 0.0.4; a whole number is `3` or `1.048576e+06`, not `3.0`."""
    return _TRAILING_ZERO.sub(b"", generate_latest(registry))


def render_series(table: Mapping[str, Series], metrics: MetricValues, *others: Collector) -> bytes:
    """Renders the series that have a value, in the table's order. A zero for the others would look like a reset."""
    assert metrics.keys() <= table.keys(), f"metrics without a series: {metrics.keys() - table.keys()}"
    reported = [series for name, series in table.items() if name in metrics]
    registry = CollectorRegistry()
    registry.register(_Families([_family(series, metrics[series.name]) for series in reported]))
    PlatformCollector(registry)
    for collector in others:
        registry.register(collector)
    page = render_metrics(registry)
    for name, kind, *_ in reported:
        if kind is SeriesType.COUNTER and not name.endswith("_total"):  # as in etcd, but the library appends it
            for head in ("HELP", "TYPE"):
                page = page.replace(f"# {head} {name}_total ".encode(), f"# {head} {name} ".encode())
    return page


class _Families(Collector):
    def __init__(self, families: Iterable[Metric]) -> None:
        self._families = families

    def collect(self) -> Iterable[Metric]:
        return self._families


def _family(series: Series, value: Any) -> Metric:
    samples = value if series.labels else [((), value)]
    if series.type is SeriesType.HISTOGRAM:
        bounds = [_format_bound(bound) for bound in (*series.bounds, math.inf)]
        histogram = HistogramMetricFamily(series.name, series.help, labels=series.labels)
        for values, observed in samples:
            assert len(observed["buckets"]) == len(bounds), f"{series.name} was counted in other buckets"
            buckets = list(zip(bounds, accumulate(observed["buckets"]), strict=True))
            histogram.add_metric(values, buckets=buckets, sum_value=observed["sum"])
        return histogram
    name = series.name.removesuffix("_total") if series.type is SeriesType.COUNTER else series.name
    family = Metric(name, series.help, series.type.value)
    family.samples = [Sample(series.name, dict(zip(series.labels, values, strict=True)), n) for values, n in samples]
    return family


def _format_bound(bound: float) -> str:
    """The label `le` as Go writes it: `1`, `0.5`, `1.048576e+06`."""
    text: str = floatToGoString(bound)  # type: ignore[no-untyped-call]  # the library's only untyped function
    return text.removesuffix(".0")


class TolerantProcessCollector(ProcessCollector):
    """Collects process metrics, skipping unreadable files. Which series are then missing depends on the library's
    version, so callers must not rely on any."""

    def collect(self) -> Iterable[Metric]:
        """The metric families; none if the descriptor limit is `unlimited`, which the library cannot parse.

        Linux always has a numeric limit, but sandboxes that emulate it may not. They may also shorten or hide files.
        """
        try:
            return super().collect()
        except ValueError, IndexError, OSError:
            return []
