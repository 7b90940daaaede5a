"""The last report of `kvorumctl backup follow`, for the console. A backup changes nothing, so it stays in memory."""

from __future__ import annotations

from collections.abc import Callable

from kvorum.pb.operator_pb2 import ReportBackupRequest


class BackupAge:
    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._reported_at: float | None = None
        self._age_s: float | None = None
        self._is_unconfirmed = False

    def record(self, body: bytes) -> bytes:
        """ReportBackupRequest to its empty response."""
        request = ReportBackupRequest.FromString(body)
        self._reported_at = self._now()
        self._age_s = request.age_ms / 1000 if request.HasField("age_ms") else None
        self._is_unconfirmed = request.is_unconfirmed
        return b""

    def report(self) -> dict[str, float | None] | None:
        """Ages rather than times, so that no two clocks are compared. They keep growing when the reports stop."""
        if self._reported_at is None:
            return None
        elapsed_s = self._now() - self._reported_at
        ages = {"age_s": None if self._age_s is None else self._age_s + elapsed_s, "reported_s_ago": elapsed_s}
        return {**ages, "unconfirmed": True} if self._is_unconfirmed else ages
