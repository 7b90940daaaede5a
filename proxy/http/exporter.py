"""Renders /proxy/metrics. Imported in a thread at the first scrape."""

from typing import Final

from kvorum.base.telemetry.prometheus import TolerantProcessCollector, render_series
from kvorum.base.telemetry.series import MetricValues
from kvorum.proxy.metrics.definitions import SERIES

_PROCESS: Final = TolerantProcessCollector(registry=None)
"""Created once, because it forms a reference cycle, which a proxy never collects."""


def render(metrics: MetricValues) -> bytes:
    return render_series(SERIES, metrics, _PROCESS)
