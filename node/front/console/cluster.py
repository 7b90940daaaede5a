"""Collects a status report from every member for the console's Cluster page.

A browser can often reach only one member, so that member queries the others on their client URLs. It does so only while
the page is open, and all open pages share the result.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol

import orjson

from kvorum import API_VERSION, __version__
from kvorum.errors import Code
from kvorum.node.front.console.history import KEPT, History, round_trips_ms
from kvorum.node.links.frames import Process
from kvorum.pb.rpc_pb2 import Member as MemberMessage
from kvorum.timers import CallLater, Timer

REPORT: Final = "/kvorum.Console/Report"
"""The member-to-member RPC for a `report`. The request is the time of the last known sample, as JSON."""

FRESH_S: Final = 2.0
"""Reports are cached for this long."""

OLD_S: Final = 15.0
"""Older reports, left from an earlier visit, no longer count as a member's state."""

SOON_S: Final = 0.2
"""Maximum time that a browser's request waits for slow or unresponsive members."""

States = Mapping[int, Mapping[str, Any]]
ReportDone = Callable[[dict[str, Any] | str], None]
"""Receives a member's report or an error text."""


class MemberTransport(Protocol):
    """The interface for fetching reports from other members."""

    def ask(self, urls: Sequence[str], since: float, token: str, done: ReportDone) -> None:
        """Requests a member's report with the samples after `since`. `token` is the console user's, or ""."""

    def forget(self, but: Sequence[Sequence[str]]) -> None:
        """Closes all connections except those in `but`."""


def report(member_id: int, name: str, states: States, samples: list[dict[str, Any]]) -> dict[str, Any] | str:
    """This member's report, or an error text if raft or apply did not respond."""
    raft, apply = states.get(Process.RAFT), states.get(Process.APPLY)
    if raft is None or apply is None:
        return "the member's processes are not responding"
    return {
        "id": f"{member_id:x}",
        "name": name,
        "version": API_VERSION,
        "release": __version__,
        "leader": f"{raft['leader']:x}" if raft["leader"] else "",
        "term": raft["term"],
        "committed": raft["committed"],
        "applied": apply["applied"],
        "revision": str(apply["revision"]),
        "learner": raft["is_learner"],
        "db_size": apply["db_size"],
        "db_in_use": apply["db_size_in_use"],
        "quota": apply["quota"],
        "alarms": apply["alarms"],
        "keyspace": apply.get("keyspace"),
        "cluster_version": apply["cluster_version"],
        "round_trips_ms": round_trips_ms(raft["metrics"]),
        "samples": samples,
    }


class LastReport:
    """The latest report and the samples of one member."""

    __slots__ = ("error", "report", "samples")

    def __init__(self) -> None:
        self.report: dict[str, Any] = {}
        self.error: str | None = None
        """The last error; "" after a success, None while the first request is in flight."""
        self.samples: list[dict[str, Any]] = []

    def ask_anew(self) -> None:
        """Marks the state as unknown, keeping the samples."""
        self.error = None
        self.report = {}

    def hear(self, said: dict[str, Any] | str) -> None:
        """Records a report or an error. Earlier samples are kept, but the earlier state is not."""
        if isinstance(said, str):
            self.error = said
            self.report = {}
            return
        self.error = ""
        self.samples = (self.samples + said.pop("samples", []))[-KEPT:]
        self.report = said

    def last_at(self) -> float:
        """The time of the last sample."""
        return self.samples[-1]["at"] if self.samples else 0.0


class ClusterView:
    """A cached view of all members' reports.

    `list_members` provides the membership and `own_report` the local report. `now` is the monotonic clock of
    `call_later`.
    """

    def __init__(
        self,
        member_id: int,
        list_members: Callable[[Callable[[Sequence[MemberMessage] | None], None]], None],
        own_report: Callable[[float, ReportDone], None],
        others: MemberTransport,
        now: Callable[[], float],
        call_later: CallLater,
    ) -> None:
        self._member_id = member_id
        self._list_members = list_members
        self._own_report = own_report
        self._others = others
        self._now = now
        self._call_later = call_later
        self._members: list[MemberMessage] = []
        self._known: dict[int, LastReport] = {}
        self._waiting: list[tuple[float, Callable[[bytes], None]]] = []
        self._soon: Timer | None = None  # set while requests wait for known members
        self._is_asking = False
        self._missing = 0
        self._asked_at = -FRESH_S

    def show(self, since: float, token: str, done: Callable[[bytes], None]) -> None:
        """Passes the cluster as JSON to `done`, with samples after `since`. The user must already be authorized."""
        if not self._is_asking and self._now() - self._asked_at < FRESH_S:
            done(self._page(since))
            return
        self._waiting.append((since, done))
        if not self._is_asking:
            self._is_asking = True
            self._list_members(partial(self._on_members, token))
        elif self._missing:
            self._tell_soon()

    def _on_members(self, token: str, members: Sequence[MemberMessage] | None) -> None:
        if members is not None:  # if the store is unresponsive, keep the previous membership
            self._members = sorted(members, key=lambda one: one.ID)
        self._known = {one.ID: self._known.get(one.ID) or LastReport() for one in self._members}
        if self._now() - self._asked_at > OLD_S:
            for known in self._known.values():
                known.ask_anew()
        self._others.forget([one.clientURLs for one in self._members if one.clientURLs and one.ID != self._member_id])
        self._missing = 1
        self._tell_soon()
        for member in self._members:
            known = self._known[member.ID]
            self._missing += 1
            if member.ID == self._member_id:
                self._own_report(known.last_at(), partial(self._on_report, known))
            elif member.clientURLs:
                self._others.ask(member.clientURLs, known.last_at(), token, partial(self._on_report, known))
            else:
                self._on_report(known, "the member has not started yet")
        self._answered()

    def _on_report(self, known: LastReport, said: dict[str, Any] | str) -> None:
        known.hear(said)
        self._answered()

    def _answered(self) -> None:
        self._missing -= 1
        if not self._missing:
            self._is_asking = False
            self._asked_at = self._now()
            self._tell()

    def _tell_soon(self) -> None:
        if self._soon is None:
            self._soon = self._call_later(SOON_S, self._tell)

    def _tell(self) -> None:
        """Responds to waiting requests with the reports received so far."""
        if self._soon is not None:
            self._soon.cancel()
            self._soon = None
        waiting, self._waiting = self._waiting, []
        for since, done in waiting:
            done(self._page(since))

    def _page(self, since: float) -> bytes:
        return orjson.dumps(
            {
                "self": f"{self._member_id:x}",
                "members": [self._shown(member, since) for member in self._members],
            }
        )

    def _shown(self, member: MemberMessage, since: float) -> dict[str, Any]:
        known = self._known[member.ID]
        return {
            **known.report,
            "id": f"{member.ID:x}",
            "name": member.name,
            "peer_urls": list(member.peerURLs),
            "client_urls": list(member.clientURLs),
            "learner": member.isLearner,
            "error": known.error,
            "samples": [sample for sample in known.samples if sample["at"] > since],
        }


def said(code: int, text: str, message: bytes) -> dict[str, Any] | str:
    """Converts the outcome of a `REPORT` call to a report or an error text."""
    if code == Code.UNIMPLEMENTED:
        return "the member's release does not report to the console"
    if code == Code.DEADLINE_EXCEEDED:
        return "the member is down or unreachable from here"
    if code:
        return text
    try:
        answer = orjson.loads(message)
    except ValueError:
        answer = None
    return answer if isinstance(answer, dict) else "the member's response is malformed"


class Reporter:
    """The source of this member's reports. `gather` queries its processes."""

    def __init__(self, member_id: int, name: str, gather: Callable[[Callable[[States], None]], None]) -> None:
        self._member_id = member_id
        self._name = name
        self._gather = gather
        self._history = History()

    def sample(self, unix_s: float) -> None:
        """Takes a sample asynchronously."""

        def on_states(states: States) -> None:
            if Process.APPLY in states:  # missing metrics would look like a drop to zero
                self._history.take(unix_s, [state["metrics"] for state in states.values()])

        self._gather(on_states)

    def report(self, since: float, done: ReportDone) -> None:
        """Passes this member's current report to `done`."""
        self._gather(lambda states: done(report(self._member_id, self._name, states, self._history.since(since))))
