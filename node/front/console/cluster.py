"""What the console shows of the cluster: each member tells of itself, this one gathers it for the browser.

A browser reaches the member whose page it has, and often no other. So members ask each other, on their client URLs, and
only while somebody looks; ten open pages cost what one does.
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
"""The call by which a member asks another: the time of the last sample it has, as JSON, for a `report`."""

FRESH_S: Final = 2.0
"""Whoever asks again within this time gets what is known."""

OLD_S: Final = 15.0
"""What was heard longer ago, before somebody looked again, does not tell how a member is."""

SOON_S: Final = 0.2
"""A page waits no longer for members that are slow to answer, or silent."""

States = Mapping[int, Mapping[str, Any]]
ReportDone = Callable[[dict[str, Any] | str], None]
"""Gets a member's report, or why there is none."""


class MemberTransport(Protocol):
    """The way to the other members."""

    def ask(self, urls: Sequence[str], since: float, token: str, done: ReportDone) -> None:
        """Asks the member at these URLs for its report, with the samples after `since`; `token` is the login of whoever
        wants to know, "" for none."""

    def forget(self, but: Sequence[Sequence[str]]) -> None:
        """Closes the connections to all others."""


def report(member_id: int, name: str, states: States, samples: list[dict[str, Any]]) -> dict[str, Any] | str:
    """What this member says of itself; without raft and apply it can say nothing."""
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
        "cluster_version": apply["cluster_version"],
        "round_trips_ms": round_trips_ms(raft["metrics"]),
        "samples": samples,
    }


class LastReport:
    """What was heard of one member."""

    __slots__ = ("error", "report", "samples")

    def __init__(self) -> None:
        self.report: dict[str, Any] = {}
        self.error: str | None = None
        """Why there is no answer; "" when there is one, None while the first is on its way."""
        self.samples: list[dict[str, Any]] = []

    def ask_anew(self) -> None:
        """Its state is not known any more. The samples stay."""
        self.error = None
        self.report = {}

    def hear(self, said: dict[str, Any] | str) -> None:
        """Its answer, or why there is none. The samples of before stay; its state may be another by now."""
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
    """All members, as the last round of questions found them.

    `list_members` gives the members that the store knows, `own_report` this one's; `now` is monotonic, and `call_later`
    goes by it.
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
        self._soon: Timer | None = None  # while pages wait for members that are known
        self._is_asking = False
        self._missing = 0
        self._asked_at = -FRESH_S

    def show(self, since: float, token: str, done: Callable[[bytes], None]) -> None:
        """The cluster as JSON, with the samples after `since`. Whoever asks may see it; `token` as for
        `MemberTransport`."""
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
        if members is not None:  # else the store does not answer, and those of before are still the best guess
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
        """Answers the pages that wait with what is known by now."""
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
    """What an answer to the call `REPORT` says."""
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
    """This member's own reports. `gather` asks its processes."""

    def __init__(self, member_id: int, name: str, gather: Callable[[Callable[[States], None]], None]) -> None:
        self._member_id = member_id
        self._name = name
        self._gather = gather
        self._history = History()

    def sample(self, unix_s: float) -> None:
        """Takes a sample, soon."""

        def on_states(states: States) -> None:
            if Process.APPLY in states:  # what is missing would look like a fall to zero
                self._history.take(unix_s, [state["metrics"] for state in states.values()])

        self._gather(on_states)

    def report(self, since: float, done: ReportDone) -> None:
        """What this member says of itself now."""
        self._gather(lambda states: done(report(self._member_id, self._name, states, self._history.since(since))))
