"""Renders /proxy/metrics with the Prometheus client library.

Imported in a thread at the first scrape, because the library costs 3.5 MiB and 20 ms. The registry and collectors are
created once, because they form reference cycles that are never collected.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from prometheus_client import CollectorRegistry, PlatformCollector
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector
from prometheus_client.samples import Sample

from kvorum.proxy.metrics import SERIES, MetricValues
from kvorum.telemetry.prometheus import TolerantProcessCollector, render_metrics


class ProxyCollector(Collector):
    """A Prometheus collector with one metric family per series that has a value."""

    def __init__(self) -> None:
        self.metrics: MetricValues = {}

    def collect(self) -> Iterator[Metric]:
        for name, series in SERIES.items():
            if name not in self.metrics:
                continue
            samples = self.metrics[name] if series.labels else [[(), self.metrics[name]]]
            # The library's family classes would rename counters and do not support gauges ending in `_total`.
            metric = Metric(name, series.help, "counter" if series.is_counter else "gauge")
            metric.samples = [
                Sample(name, dict(zip(series.labels, values, strict=True)), number) for values, number in samples
            ]
            yield metric


_COLLECTOR: Final = ProxyCollector()
_REGISTRY: Final = CollectorRegistry()
_REGISTRY.register(_COLLECTOR)
PlatformCollector(_REGISTRY)
TolerantProcessCollector(registry=_REGISTRY)


def render(metrics: MetricValues) -> bytes:
    """The metrics, including process metrics, in text format 0.0.4. Not thread-safe."""
    unknown = metrics.keys() - SERIES.keys()
    assert not unknown, f"figures without a series: {unknown}"
    _COLLECTOR.metrics = metrics
    # The library appends `_total` to each counter's family name, even if it already ends so.
    return render_metrics(_REGISTRY).replace(b"_total_total ", b"_total ")
