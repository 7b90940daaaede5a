"""Judges the reports of the continuous backup, and their absence in a cluster that expects one."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import inf
from typing import Final

from kvorum.server.status.ages import STALE_S, format_age
from kvorum.server.status.certificates import Finding
from kvorum.server.status.facts import Facts
from kvorum.server.status.readiness import Answer, Verdict

RESTART_GRACE_S: Final = 30
"""A restart loses a member's reports. The backup then needs to reconnect, and reports every five seconds."""

_CHECK: Final = "Check that `kvorumctl backup follow` is running, and read its log."
_CHECK_OR_FORGET: Final = f"{_CHECK} If the backup was removed on purpose, run `kvorumctl backup forget`."
_START: Final = (
    "Start one with `kvorum install backup`, or `kvorumctl backup follow`. The cluster does not know of snapshot files."
)
_DAMAGE_STEP: Final = (
    "The backup takes a new base, and verifies that within an hour, or when you restart it. Its log names the damage. "
    "Check the store, and list all damage with `kvorumctl backup verify`."
)
_OBSTACLES: Final = {
    "no_space": (
        "lacks space",
        "Free space in the backup's TMPDIR: its log has the amount. It tries again hourly, and when you restart it.",
    ),
    "error": ("has ended with an error", "Read the backup's log. It tries again hourly, and when you restart it."),
}
"""The text and next step for each reason why a verification has no verdict."""


class BackupState:
    """A backup reports to only one of the responding `members`, so the latest report to any of them counts.

    `are_all_known` is false if the survey could not list the members, and so may have missed that one.
    """

    def __init__(self, members: Sequence[Facts], *, are_all_known: bool = True) -> None:
        self._members = members
        self._are_all_known = are_all_known
        reports = [member.backup for member in members if member.backup]
        self.report = min(reports, key=lambda report: report["reported_s_ago"], default=None)
        self._silences = [member.backup_silence_s for member in members]
        # A member that is cut off must not revive an expectation that the others have forgotten.
        self.is_expected = any(member.backup_silence_s and member.has_leader for member in members)
        self._current = self.report if self.report and self.report["reported_s_ago"] <= STALE_S else {}
        self._reported_s_ago = min((self.report or {}).get("reported_s_ago", inf), self._silence_s("report"))

    def expiries(self) -> list[int]:
        """The Unix time at which its certificate expires, if it has reported one."""
        expires_at = (self.report or {}).get("certificate_expires_at")
        return [expires_at] if expires_at else []

    def findings(self) -> Iterator[Finding]:
        if (self.report or {}).get("unconfirmed"):
            step = "Check the keys. Restore from an export, or restart the backup with the --confirm-source of its log."
            yield "backup_unconfirmed", "the cluster may have lost data that its backup has", step
        yield from filter(None, (self._verification_finding(), self._age_finding()))

    def can_restore(self, state: str) -> Answer:
        """`state` is that of the default keyspace."""
        for kind, text, step in self.findings():
            if kind in ("backup_damaged", "backup"):
                return Answer(Verdict.NO, text, step, has_finding=True)
        if self._current:
            return self._judge_current_report()
        if not any(member.release for member in self._members):
            return Answer(Verdict.UNKNOWN, "only kvorum's members report on backups, and etcd does not")
        if self._reported_s_ago <= STALE_S:
            return Answer(Verdict.UNKNOWN, "a backup runs, but its state needs a login, and the members' console")
        if self.is_expected or (any(self._silences) and not any(member.has_leader for member in self._members)):
            return Answer(Verdict.UNKNOWN, "the backup has not reported to the responding members lately")
        if state == "replica":
            return Answer(Verdict.NOT_APPLICABLE, "a standby is seeded again from its source")
        return Answer(Verdict.NO, "no continuous backup reports to it", _START)

    def _judge_current_report(self) -> Answer:
        age_s = self._current["age_s"]
        if age_s is None:
            return Answer(Verdict.NO, "the backup has no base yet", "Wait for it. If that takes long, read its log.")
        behind = f"the backup is {age_s:.1f} s behind"
        verification = self._current.get("verification")
        if verification is None:
            return Answer(Verdict.YES, f"{behind}, and reports no verification")
        passed_s_ago = verification["passed_s_ago"]
        verified = "is not verified yet" if passed_s_ago is None else f"was verified {format_age(passed_s_ago)} ago"
        if verification["overdue"]:
            return Answer(Verdict.UNKNOWN, f"{behind}, but {verified}")
        return Answer(Verdict.YES, f"{behind}, and {verified}")

    def _verification_finding(self) -> Finding | None:
        """Only a backup that verifies reports on that, so one of an earlier release is never overdue."""
        verification = (self.report or {}).get("verification") or {}
        obstacle, step = _OBSTACLES.get(verification.get("obstacle", ""), ("", _CHECK))
        if verification.get("damaged"):
            return "backup_damaged", "the backup has failed its verification", _DAMAGE_STEP
        if verification.get("overdue"):
            cause = f", and the last attempt {obstacle}" if obstacle else ""
            return "backup_overdue", f"the verification of the backup is overdue{cause}", step
        if obstacle:
            return "backup_unverified", f"the verification of the backup {obstacle}", step
        return None

    def _age_finding(self) -> Finding | None:
        started_s_ago = self._silence_s("start")
        if self._reported_s_ago <= STALE_S:
            age_s = self._current.get("age_s") or 0
            return ("backup", f"the backup is {format_age(age_s)} behind", _CHECK) if age_s > STALE_S else None
        if not self._are_all_known:
            return None
        if self.is_expected and started_s_ago <= RESTART_GRACE_S:
            text = f"the backup has not reported since a member restarted {format_age(started_s_ago)} ago"
            return "backup_awaited", text, f"Check the status again in {RESTART_GRACE_S} s."
        if self.is_expected:
            silence = format_age(min(self._reported_s_ago, started_s_ago))
            text = f"the cluster expects a continuous backup, but none has reported for at least {silence}"
            return "backup", text, _CHECK_OR_FORGET
        if self.report:  # The members of earlier releases store no expectation.
            return "backup", f"the backup last reported {format_age(self._reported_s_ago)} ago", _CHECK
        return None

    def _silence_s(self, since: str) -> float:
        return min((silence.get(since, inf) for silence in self._silences), default=inf)
