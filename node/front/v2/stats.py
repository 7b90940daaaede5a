"""/v2/stats, from the state reports of raft and the fronts, and from apply's counters."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import orjson

from kvorum.durations import format_duration
from kvorum.node.config import Config
from kvorum.node.front.v2.calls import MEMBER, V2Calls
from kvorum.node.front.v2.responder import Responder
from kvorum.node.links import v2
from kvorum.node.links.frames import Process
from kvorum.node.links.state import StateQueries, States
from kvorum.node.links.v2 import Action, HttpError
from kvorum.wire.exchange import JSON, Request

WATCHERS: Final = "etcd_debugging_store_watchers"


class StatsRoutes:
    """The routes below /v2/stats. `now_ns` is the wall clock."""

    def __init__(
        self, config: Config, calls: V2Calls, states: StateQueries, responder: Responder, now_ns: Callable[[], int]
    ) -> None:
        self._name = config.name
        self._fronts: set[int] = {Process.FRONT + i for i in range(config.front_workers)}
        self._id = calls.member.member_id
        self._calls = calls
        self._states = states
        self._responder = responder
        self._now_ns = now_ns

    def serve(self, http: Request, name: bytes) -> None:
        """`name` is the path below /v2/stats/."""
        if name not in (b"self", b"leader", b"store"):
            http.not_found()
        elif not http.only("GET"):
            return
        elif name == b"store":
            self._ask(http, self._fronts, self._store)
        else:
            self._ask(http, {Process.RAFT}, self._self if name == b"self" else self._leader)

    def _ask(self, http: Request, processes: set[int], then: Callable[[Request, States], None]) -> None:
        def done(states: States) -> None:
            if states.keys() == processes:
                then(http, states)
            else:
                self._responder.error(http, HttpError(500, "Internal Server Error: a member process does not respond"))

        self._states.query(processes, done)

    def _self(self, http: Request, states: States) -> None:
        leader, report = states[Process.RAFT]["leader"], states[Process.RAFT]["v2"]
        since_ns = report["leader_since_ns"]
        uptime = format_duration(max(self._now_ns() - since_ns, 0))
        page = {
            "name": self._name,
            "id": f"{self._id:x}",
            "state": "StateLeader" if leader == self._id else "StateFollower",
            "startTime": v2.format_timestamp(report["started_ns"]),
            "leaderInfo": {
                "leader": f"{leader:x}" if leader else "",
                "uptime": uptime,
                "startTime": v2.format_timestamp(since_ns),
            },
        }
        _respond(http, page | report["appends"])

    def _leader(self, http: Request, states: States) -> None:
        raft = states[Process.RAFT]
        if raft["leader"] == self._id:
            _respond(http, {"leader": f"{self._id:x}", "followers": raft["v2"]["followers"]})
        else:
            http.respond(403, (JSON,), HttpError(403, "not current leader").body)

    def _store(self, http: Request, states: States) -> None:
        watchers = sum(state["metrics"][WATCHERS] for state in states.values())
        self._calls.send(v2.Request(Action.COUNTS), MEMBER, partial(self._on_counts, http, watchers))

    def _on_counts(self, http: Request, watchers: int, status: int, index: int, raft_index: int, body: bytes) -> None:
        if status == 200:
            _respond(http, orjson.loads(body) | {"watchers": watchers})
        else:
            self._responder.forward(http, status, index, raft_index, body)


def _respond(http: Request, page: dict[str, Any]) -> None:
    http.respond(200, (JSON,), orjson.dumps(page))
