"""Renders a member's /metrics endpoint from the metrics of all its processes, with the Prometheus client library.

Imported at the first scrape, in a background thread: the library costs 3.5 MiB and 20 ms, and rendering (700 samples, 6
ms on an idle core) would block the event loop.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from kvorum.base.telemetry.long_steps import LONGEST_STEP
from kvorum.base.telemetry.prometheus import render_series
from kvorum.base.telemetry.series import MetricValues, add_metric_values, sum_metrics
from kvorum.errors import CODE_NAMES
from kvorum.node.front.http.metrics import process_name
from kvorum.node.links.stats import SERIES


def render(by_process: Mapping[int, MetricValues], queried: Iterable[int], member: MetricValues) -> bytes:
    """Renders Prometheus text format 0.0.4. Processes in `queried` but not in `by_process` did not respond in time."""
    is_up = [[[process_name(process)], int(process in by_process)] for process in queried]
    metrics = sum_metrics([{**member, "kvorum_process_up": is_up}, *by_process.values()])
    metrics[LONGEST_STEP.name] = [
        [[process_name(process)], values[LONGEST_STEP.name]]
        for process, values in by_process.items()
        if LONGEST_STEP.name in values
    ]
    if "grpc_server_started_total" in metrics:
        codes = CODE_NAMES.values()
        zero_counts = [[[code, *labels], 0] for labels, _ in metrics["grpc_server_started_total"] for code in codes]
        metrics["grpc_server_handled_total"] = add_metric_values(zero_counts, metrics["grpc_server_handled_total"])
    return render_series(SERIES, metrics)
