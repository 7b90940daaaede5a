"""Judges the reports of the continuous backup, and their absence in a cluster that expects one."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import inf
from typing import Final

from kvorum.server.status.ages import STALE_S, format_age
from kvorum.server.status.certificates import Finding
from kvorum.server.status.facts import Facts

RESTART_GRACE_S: Final = 30
"""A restart loses a member's reports. The backup then needs to reconnect, and reports every five seconds."""

_CHECK: Final = "Check that `kvorumctl backup follow` is running, and read its log."
_CHECK_OR_FORGET: Final = f"{_CHECK} If the backup was removed on purpose, run `kvorumctl backup forget`."


class BackupState:
    """A backup reports to only one of the responding `members`, so the latest report to any of them counts."""

    def __init__(self, members: Sequence[Facts]) -> None:
        reports = [member.backup for member in members if member.backup]
        self.report = min(reports, key=lambda report: report["reported_s_ago"], default=None)
        self._silences = [member.backup_silence_s for member in members]
        # A member that is cut off must not revive an expectation that the others have forgotten.
        self.is_expected = any(member.backup_silence_s and member.has_leader for member in members)

    def expiries(self) -> list[int]:
        """The Unix time at which its certificate expires, if it has reported one."""
        expires_at = (self.report or {}).get("certificate_expires_at")
        return [expires_at] if expires_at else []

    def findings(self) -> Iterator[Finding]:
        report = self.report or {}
        if report.get("unconfirmed"):
            step = "Check the keys. Restore from an export, or restart the backup with the --confirm-source of its log."
            yield "backup_unconfirmed", "the cluster may have lost data that its backup has", step
        reported_s_ago = min(report.get("reported_s_ago", inf), self._silence_s("report"))
        started_s_ago = self._silence_s("start")
        if reported_s_ago <= STALE_S:
            if (report.get("age_s") or 0) > STALE_S:
                yield "backup", f"the backup is {format_age(report['age_s'])} behind", _CHECK
        elif self.is_expected and started_s_ago <= RESTART_GRACE_S:
            text = f"the backup has not reported since a member restarted {format_age(started_s_ago)} ago"
            yield "backup_awaited", text, f"Check the status again in {RESTART_GRACE_S} s."
        elif self.is_expected:
            silence = format_age(min(reported_s_ago, started_s_ago))
            text = f"the cluster expects a continuous backup, but none has reported for at least {silence}"
            yield "backup", text, _CHECK_OR_FORGET
        elif report:  # The members of earlier releases store no expectation.
            yield "backup", f"the backup last reported {format_age(reported_s_ago)} ago", _CHECK

    def _silence_s(self, since: str) -> float:
        return min((silence.get(since, inf) for silence in self._silences), default=inf)
