"""The Prometheus metrics of `backup follow`."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvorum.backup.follow import Follower


class BackupCollector(Collector):
    def __init__(self, follower: Follower) -> None:
        self._follower = follower

    def collect(self) -> Iterator[Metric]:
        follower, writer = self._follower, self._follower.writer
        yield GaugeMetricFamily(
            "kvorum_backup_restorable_timestamp_seconds",
            "The newest time at which every keyspace is restorable; 0 before the first base.",
            writer.restorable_ms / 1000 if writer else 0,
        )
        yield GaugeMetricFamily("kvorum_backup_keyspaces", "Keyspaces that are followed.", len(follower.keyspaces))
        for name, text, value in (
            ("gaps", "Gaps in a keyspace's revisions, after a compaction or restore.", follower.gaps),
            ("store_errors", "Failed calls to the object store.", follower.store_retries.errors),
            ("source_errors", "Failed calls to the source.", follower.source_errors),
            ("uploaded_bytes", "The stored size of the uploaded objects.", writer.uploaded_bytes if writer else 0),
        ):
            yield CounterMetricFamily(f"kvorum_backup_{name}", text, value)
