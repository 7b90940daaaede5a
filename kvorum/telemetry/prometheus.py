"""Renders Prometheus metrics in the Go client's text format, and collects the process_* series.

It is imported at the first scrape, together with prometheus_client.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.metrics_core import Metric

_TRAILING_ZERO: Final = re.compile(rb"(?<=\d)\.0$", re.MULTILINE)


def render_metrics(registry: CollectorRegistry) -> bytes:
    """Renders the metrics in text format 0.0.4; a whole number is `3` or `1.048576e+06`, not `3.0`."""
    return _TRAILING_ZERO.sub(b"", generate_latest(registry))


class TolerantProcessCollector(ProcessCollector):
    """Collects process metrics, skipping unreadable files. Which series are then missing depends on the library's
    version, so callers must not rely on any."""

    def collect(self) -> Iterable[Metric]:
        """The metric families; none if the descriptor limit is `unlimited`, which the library cannot parse.

        Linux always has a numeric limit, but sandboxes that emulate it may not.
        """
        try:
            return super().collect()
        except ValueError:
            return []
