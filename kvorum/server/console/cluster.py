"""Collects a status report from every member for the console's Cluster page.

A browser can often reach only one member, so that member, or `kvorumctl console`, queries the others on their client
URLs. It does so only while the page is open, and all open pages share the result.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Protocol

from kvorum.base import compact_json
from kvorum.base.timers import CallLater, Timer
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import Member as MemberMessage
from kvorum.server.console.summary import summarize

MAX_SAMPLES: Final = 180
CACHE_TTL_S: Final = 2.0

STALE_AFTER_S: Final = 15.0
"""Older reports, left from an earlier visit, no longer count as a member's state."""

MAX_WAIT_S: Final = 0.2

OVERDUE_S: Final = 2.0
"""A refresh that takes longer marks the reports that it has not renewed yet. A call may take far longer to fail."""

PageDone = Callable[[dict[str, Any]], None]
ReportDone = Callable[[dict[str, Any] | str], None]
"""Receives a member's report or an error text."""


class MemberTransport(Protocol):
    def request_report(self, urls: Sequence[str], since: float, token: str, on_done: ReportDone) -> None:
        """Requests a member's report with the samples after `since`. `token` is the console user's, or ""."""


class LastReport:
    __slots__ = ("error", "is_awaited", "report", "samples")

    def __init__(self) -> None:
        self.report: dict[str, Any] = {}
        self.error: str | None = None
        """The last error; "" after a success, None while the first request is in flight."""
        self.samples: list[dict[str, Any]] = []
        self.is_awaited = False
        """Whether the current refresh has yet to renew it."""

    def reset(self) -> None:
        self.error = None
        self.report = {}

    def record(self, result: dict[str, Any] | str) -> None:
        self.is_awaited = False
        if isinstance(result, str):
            self.error = result
            self.report = {}
            return
        self.error = ""
        self.samples = (self.samples + result.pop("samples", []))[-MAX_SAMPLES:]
        self.report = result

    def last_sample_at(self) -> float:
        return self.samples[-1]["at"] if self.samples else 0.0


@dataclass(eq=False)
class ClusterView:
    """A cached view of all members' reports.

    `list_members` provides the membership and `local_report` the local report. `now` is the monotonic clock of
    `call_later`.
    """

    member_id: int
    list_members: Callable[[Callable[[Sequence[MemberMessage] | None], None]], None]
    local_report: Callable[[float, ReportDone], None]
    transport: MemberTransport
    now: Callable[[], float]
    call_later: CallLater

    def __post_init__(self) -> None:
        self._members: list[MemberMessage] = []
        self._last_reports: dict[int, LastReport] = {}
        self._waiting: list[tuple[float, PageDone]] = []
        self._respond_timer: Timer | None = None  # set while requests wait for known members
        self._is_refreshing = False
        self._pending_reports = 0
        self._refreshed_at = -CACHE_TTL_S
        self._refresh_started_at = 0.0

    def get_page(self, since: float, token: str, on_done: PageDone) -> None:
        """Passes the cluster's page to `on_done`, with samples after `since`. The user must already be authorized."""
        if not self._is_refreshing and self.now() - self._refreshed_at < CACHE_TTL_S:
            on_done(self._render_page(since))
            return
        self._waiting.append((since, on_done))
        if not self._is_refreshing:
            self._is_refreshing = True
            self._refresh_started_at = self.now()
            for last_report in self._last_reports.values():
                last_report.is_awaited = True
            self.list_members(partial(self._on_members, token))
        if self._waiting and self._members:
            self._schedule_respond(MAX_WAIT_S if self._pending_reports else OVERDUE_S)

    def _on_members(self, token: str, members: Sequence[MemberMessage] | None) -> None:
        if members is not None:  # if the store is unresponsive, keep the previous membership
            self._members = sorted(members, key=lambda member: member.ID)
        self._last_reports = {member.ID: self._last_reports.get(member.ID) or LastReport() for member in self._members}
        if self.now() - self._refreshed_at > STALE_AFTER_S:
            for last_report in self._last_reports.values():
                last_report.reset()
        self._pending_reports = 1
        self._cancel_respond()
        self._schedule_respond(MAX_WAIT_S)
        for member in self._members:
            last_report = self._last_reports[member.ID]
            self._pending_reports += 1
            if member.ID == self.member_id:
                self.local_report(last_report.last_sample_at(), partial(self._on_report, last_report))
            elif member.clientURLs:
                self.transport.request_report(
                    member.clientURLs, last_report.last_sample_at(), token, partial(self._on_report, last_report)
                )
            else:
                self._on_report(last_report, "the member has not started yet")
        self._count_response()

    def _on_report(self, last_report: LastReport, result: dict[str, Any] | str) -> None:
        last_report.record(result)
        self._count_response()

    def _count_response(self) -> None:
        self._pending_reports -= 1
        if not self._pending_reports:
            self._is_refreshing = False
            self._refreshed_at = self.now()
            self._respond()

    def _schedule_respond(self, delay_s: float) -> None:
        if self._respond_timer is None:
            self._respond_timer = self.call_later(delay_s, self._respond)

    def _cancel_respond(self) -> None:
        if self._respond_timer is not None:
            self._respond_timer.cancel()
            self._respond_timer = None

    def _respond(self) -> None:
        self._cancel_respond()
        waiting = self._waiting
        self._waiting = []
        for since, on_done in waiting:
            on_done(self._render_page(since))

    def _render_page(self, since: float) -> dict[str, Any]:
        members = [self._member_json(member, since) for member in self._members]
        return {
            "self": f"{self.member_id:x}",
            "members": members,
            "summary": summarize(members, time.time()),
            "is_refreshing": self._is_refreshing,
        }

    def _member_json(self, member: MemberMessage, since: float) -> dict[str, Any]:
        last_report = self._last_reports[member.ID]
        is_late = self.now() >= self._refresh_started_at + OVERDUE_S
        return {
            **last_report.report,
            "id": f"{member.ID:x}",
            "name": member.name,
            "peer_urls": list(member.peerURLs),
            "client_urls": list(member.clientURLs),
            "learner": member.isLearner,
            "error": last_report.error,
            "is_overdue": is_late and last_report.is_awaited and last_report.error == "",
            "samples": [sample for sample in last_report.samples if sample["at"] > since],
        }


def parse_report_response(code: int, text: str, message: bytes) -> dict[str, Any] | str:
    if code == Code.UNIMPLEMENTED:
        return "the member's release does not report to the console"
    if code == Code.DEADLINE_EXCEEDED:
        return "the member is down or unreachable from here"
    if code:
        return text
    try:
        decoded = compact_json.loads(message)
    except ValueError:
        decoded = None
    return decoded if isinstance(decoded, dict) else "the member's response is malformed"
