"""Renders a member's /metrics endpoint from the metrics of all its processes, with the Prometheus client library.

Imported at the first scrape, in a background thread: the library costs 3.5 MiB and 20 ms, and rendering (700 samples, 6
ms on an idle core) would block the event loop.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate
from typing import Any, Final

from prometheus_client import CollectorRegistry, PlatformCollector
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector
from prometheus_client.samples import Sample
from prometheus_client.utils import floatToGoString

from kvorum.errors import CODE_NAMES
from kvorum.node.front.http.metrics import process_name
from kvorum.node.links.stats import SERIES, MetricValues, Series, SeriesType, add_metric_values
from kvorum.telemetry.prometheus import render_metrics

BARE_COUNTERS: Final = tuple(
    [name for name, series in SERIES.items() if series.type is SeriesType.COUNTER and not name.endswith("_total")]
)
"""Counters that etcd names without `_total`. The library appends that suffix to every counter, so `_family` names their
samples and `render` corrects their HELP and TYPE lines."""

_BARE_HEAD: Final = re.compile(f"^(# (?:HELP|TYPE) (?:{'|'.join(BARE_COUNTERS)}))_total ".encode(), re.MULTILINE)


class MemberCollector(Collector):
    """A collector with one family per reported series. Others are omitted, because a zero would look like a reset."""

    def __init__(self, metrics: MetricValues) -> None:
        assert metrics.keys() <= SERIES.keys(), f"figures without a series: {metrics.keys() - SERIES.keys()}"
        self._metrics = metrics

    def collect(self) -> Iterator[Metric]:
        """The families, in the order of their names."""
        for name, series in SERIES.items():
            if name in self._metrics:
                yield _family(series, self._metrics[name])


def render(by_process: Mapping[int, MetricValues], queried: Iterable[int], member: MetricValues) -> bytes:
    """Renders Prometheus text format 0.0.4. Processes in `queried` but not in `by_process` did not respond in time."""
    metrics: MetricValues = {
        **member,
        "kvorum_process_up": [[[process_name(process)], int(process in by_process)] for process in queried],
    }
    for process_metrics in by_process.values():
        for name, value in process_metrics.items():
            metrics[name] = add_metric_values(metrics[name], value) if name in metrics else value
    if "grpc_server_started_total" in metrics:
        codes = CODE_NAMES.values()
        zero_counts = [[[code, *labels], 0] for labels, _ in metrics["grpc_server_started_total"] for code in codes]
        metrics["grpc_server_handled_total"] = add_metric_values(zero_counts, metrics["grpc_server_handled_total"])
    registry = CollectorRegistry()
    registry.register(MemberCollector(metrics))
    PlatformCollector(registry)
    return _BARE_HEAD.sub(rb"\1 ", render_metrics(registry))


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
    if series.name in BARE_COUNTERS:
        bare = Metric(series.name, series.help, "counter")
        bare.samples = [Sample(series.name, dict(zip(series.labels, values, strict=True)), n) for values, n in samples]
        return bare
    kind = CounterMetricFamily if series.type is SeriesType.COUNTER else GaugeMetricFamily
    family = kind(series.name, series.help, labels=series.labels)
    for values, number in samples:
        family.add_metric(values, number)
    return family


def _format_bound(bound: float) -> str:
    """The label `le` as Go writes it: `1`, `0.5`, `1.048576e+06`."""
    text: str = floatToGoString(bound)  # type: ignore[no-untyped-call]  # the library's only untyped function
    return text.removesuffix(".0")
