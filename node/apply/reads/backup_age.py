"""The last report of `kvorumctl backup follow`, for the status. Reports are frequent, so it stays in memory."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvorum.base.telemetry.series import MetricValues
from kvorum.pb.operator_pb2 import BackupVerification, ReportBackupRequest, ReportBackupResponse

_OBSTACLES: Final = {BackupVerification.NONE: None, BackupVerification.NO_SPACE: "no_space"}


class BackupAge:
    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._started_at = now()
        self._reported_at: float | None = None
        self._age_s: float | None = None
        self._is_unconfirmed = False
        self._certificate_expires_s = 0
        self._verification: BackupVerification | None = None

    def record(self, body: bytes, *, begins_expectation: bool = False) -> bytes:
        """ReportBackupRequest to its response."""
        request = ReportBackupRequest.FromString(body)
        self._reported_at = self._now()
        self._age_s = request.age_ms / 1000 if request.HasField("age_ms") else None
        self._is_unconfirmed = request.is_unconfirmed
        self._certificate_expires_s = request.certificate_expires_s
        self._verification = request.verification if request.HasField("verification") else None
        return ReportBackupResponse(begins_expectation=begins_expectation).SerializeToString()

    def forget(self) -> None:
        self._reported_at = None

    def metrics(self, *, is_expected: bool) -> MetricValues:
        since, at = ("start", self._started_at) if self._reported_at is None else ("report", self._reported_at)
        return {"kvorum_backup_silence_seconds": [[[since], self._now() - at]] if is_expected else []}

    def report(self) -> dict[str, Any] | None:
        """Ages rather than times, so that no two clocks are compared. They keep growing when the reports stop."""
        if self._reported_at is None:
            return None
        elapsed_s = self._now() - self._reported_at
        age_s = None if self._age_s is None else self._age_s + elapsed_s
        ages: dict[str, Any] = {"age_s": age_s, "reported_s_ago": elapsed_s}
        if (verification := self._verification) is not None:
            has_passed = verification.HasField("passed_age_ms")
            ages["verification"] = {
                "passed_s_ago": verification.passed_age_ms / 1000 + elapsed_s if has_passed else None,
                "damaged": verification.is_damaged,
                "overdue": verification.is_overdue,
                "obstacle": _OBSTACLES.get(verification.obstacle, "error"),
            }
        if self._certificate_expires_s:
            ages["certificate_expires_at"] = self._certificate_expires_s
        return {**ages, "unconfirmed": True} if self._is_unconfirmed else ages
