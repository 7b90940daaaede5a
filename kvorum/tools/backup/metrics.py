"""Serves the Prometheus metrics and the readiness endpoint of `backup follow`, from a thread that only reads.

/readyz responds with 503 and the reason while the store is full, no source cluster responds, or the process has not
taken over the backup yet. An instance that waits for another is ready, unless it could never take over.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from http.server import ThreadingHTTPServer
from socket import AF_INET, AF_INET6

from prometheus_client import CollectorRegistry, MetricsHandler
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvorum.base.telemetry.prometheus import TolerantProcessCollector
from kvorum.tools.backup.instances import Instance, State


class BackupCollector(Collector):
    def __init__(self, instance: Instance) -> None:
        self._instance = instance

    def collect(self) -> Iterator[Metric]:
        backup = self._instance.backup
        writer = backup.writer
        is_waiting = self._instance.state is State.WAITING
        yield GaugeMetricFamily("kvorum_backup_waiting", "1 while another instance writes the backup.", is_waiting)
        yield GaugeMetricFamily(
            "kvorum_backup_takeover_blocked",
            "1 while it waits, and its retention or key would keep it from taking over.",
            is_waiting and bool(self._instance.problem),
        )
        yield GaugeMetricFamily(
            "kvorum_backup_restorable_timestamp_seconds",
            "The newest time at which every keyspace is restorable; 0 before the first base.",
            writer.restorable_ms / 1000 if writer else 0,
        )
        yield GaugeMetricFamily("kvorum_backup_keyspaces", "Keyspaces that are followed.", len(backup.keyspaces))
        yield GaugeMetricFamily(
            "kvorum_backup_unconfirmed_source",
            "1 while nothing is pruned, because the source may have lost data and is not confirmed.",
            writer is not None and writer.index.HasField("doubt"),
        )
        yield GaugeMetricFamily("kvorum_backup_store_full", "1 while the store has no space.", backup.space.is_full)
        verifier = backup.own_verifier
        yield GaugeMetricFamily(
            "kvorum_backup_verified_timestamp_seconds",
            "The time at which its own verification last passed; 0 if none has, or it does not verify.",
            verifier.passed_unix_ms / 1000 if verifier else 0,
        )
        yield GaugeMetricFamily(
            "kvorum_backup_damaged",
            "1 if its last verification has found damage.",
            verifier is not None and verifier.is_damaged,
        )
        yield GaugeMetricFamily(
            "kvorum_backup_verification_overdue",
            "1 if its verification is late by a whole --verify-interval, and at least an hour.",
            verifier is not None and verifier.is_overdue,
        )
        for name, text, value in (
            ("clock_steps", "Steps of the host's clock by a second or more.", writer.clock_steps if writer else 0),
            ("rejected_logins", "Calls for which the source rejected the credentials.", backup.rejected_logins),
            ("gaps", "Gaps in a keyspace's revisions, after a compaction or restore.", backup.gaps),
            ("store_errors", "Failed calls to the object store.", backup.store_retries.errors),
            ("source_errors", "Failed calls to the source.", backup.source_errors),
            ("uploaded_bytes", "The stored size of the uploaded objects.", writer.uploaded_bytes if writer else 0),
        ):
            yield CounterMetricFamily(f"kvorum_backup_{name}", text, value)


@contextmanager
def serve(instance: Instance, host: str, port: int) -> Iterator[None]:
    """Serves /readyz, and the metrics at any other path, in a thread. Raises OSError."""

    class Handler(MetricsHandler):
        registry = CollectorRegistry()
        timeout = 30  # an idle connection holds a thread

        def do_GET(self) -> None:
            if self.path.partition("?")[0] != "/readyz":
                super().do_GET()
                return
            problem = instance.problem
            self.send_response(HTTPStatus.SERVICE_UNAVAILABLE if problem else HTTPStatus.OK)
            self.send_header("Content-Type", "text/plain; charset=utf-8")
            self.end_headers()
            self.wfile.write(f"{problem or 'ok'}\n".encode())

    class Server(ThreadingHTTPServer):
        address_family = AF_INET6 if ":" in host else AF_INET

    Handler.registry.register(BackupCollector(instance))
    TolerantProcessCollector(registry=Handler.registry)
    with Server((host, port), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
