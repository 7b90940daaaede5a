"""The front's contribution to /metrics: client counters and member-wide series."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvorum import __version__
from kvorum.node.links.frames import Process
from kvorum.node.links.stats import MetricValues


def labelled(counts: Mapping[Any, int]) -> list[Any]:
    """The value of a metric, from its counts by tuples of label values."""
    return [[list(labels), count] for labels, count in counts.items()]


def traffic_metrics(received_bytes: int, sent_bytes: int) -> MetricValues:
    return {
        "etcd_network_client_grpc_received_bytes_total": received_bytes,
        "etcd_network_client_grpc_sent_bytes_total": sent_bytes,
    }


def member_metrics(*, member_id: int, api_version: str, cluster_version: str | None) -> MetricValues:
    """The member-wide metrics. `cluster_version` is MAJOR.MINOR, or None if not yet known."""
    return {
        "etcd_server_id": [[[f"{member_id:x}"], 1]],
        "kvorum_version": [[[__version__], 1]],
        "etcd_server_version": [[[api_version], 1]],
        "etcd_cluster_version": [[[cluster_version], 1]] if cluster_version else [],
    }


def process_name(process: int) -> str:
    return f"front{process - Process.FRONT}" if process >= Process.FRONT else Process(process).name.lower()
