"""Provides the expiry of the member's certificates for its report, without reading files in the event loop."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from typing import Final

from kvorum.base.runtime.lazy_imports import LOAD_ERRORS
from kvorum.base.runtime.side_thread import RunInThread
from kvorum.base.telemetry.series import MetricValues

REFRESH_S: Final = 10.0
MAX_AGE_S: Final = 60.0
"""An older result, left from an earlier visit, may describe files that have since been renewed."""


class CertificateExpiries:
    def __init__(self, files: Sequence[tuple[str, str]], run_in_thread: RunInThread, now: Callable[[], float]) -> None:
        self._files = files
        self._run_in_thread = run_in_thread
        self._now = now
        self._metrics: MetricValues = {}
        self._read_at = -inf
        self._is_reading = False

    def latest(self) -> MetricValues:
        """A recent result, or nothing. The page polls, so it gets a new result with its next report."""
        if any(path for path, _ in self._files) and not self._is_reading and self._now() - self._read_at > REFRESH_S:
            self._is_reading = True
            self._run_in_thread(self._read, self._on_read)
        return self._metrics if self._now() - self._read_at <= MAX_AGE_S else {}

    def _read(self) -> MetricValues:
        try:
            from kvorum.base.wire.tls.expiry import certificate_metrics

            return certificate_metrics(self._files)
        except (
            LOAD_ERRORS
        ):  # such as a lack of file descriptors, which must not stop the member; a later report retries
            return {}

    def _on_read(self, metrics: MetricValues) -> None:
        self._metrics, self._read_at, self._is_reading = metrics, self._now(), False
