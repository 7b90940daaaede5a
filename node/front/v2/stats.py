"""/v2/stats, from the state reports of raft and the fronts, and from apply's counters."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import orjson

from kvorum.base.durations import format_duration
from kvorum.base.wire.exchange import JSON, Request
from kvorum.node.config import Config
from kvorum.node.front.v2.calls import V2Calls
from kvorum.node.front.v2.credentials import MEMBER
from kvorum.node.front.v2.responder import Responder
from kvorum.node.links import v2
from kvorum.node.links.frames import Process
from kvorum.node.links.state import StateQueries, States
from kvorum.node.links.v2 import Action, HttpError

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

    def serve(self, request: Request, name: bytes) -> None:
        """`name` is the path below /v2/stats/."""
        if name not in (b"self", b"leader", b"store"):
            request.not_found()
        elif not request.require_method("GET"):
            return
        elif name == b"store":
            self._query_states(request, self._fronts, self._serve_store)
        else:
            self._query_states(request, {Process.RAFT}, self._serve_self if name == b"self" else self._serve_leader)

    def _query_states(self, request: Request, processes: set[int], respond: Callable[[Request, States], None]) -> None:
        def on_done(states: States) -> None:
            if states.keys() == processes:
                respond(request, states)
            else:
                self._responder.send_error(
                    request, HttpError(500, "Internal Server Error: a member process does not respond")
                )

        self._states.query(processes, on_done)

    def _serve_self(self, request: Request, states: States) -> None:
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
        _respond(request, page | report["appends"])

    def _serve_leader(self, request: Request, states: States) -> None:
        raft = states[Process.RAFT]
        if raft["leader"] == self._id:
            _respond(request, {"leader": f"{self._id:x}", "followers": raft["v2"]["followers"]})
        else:
            request.respond(403, (JSON,), HttpError(403, "not current leader").body)

    def _serve_store(self, request: Request, states: States) -> None:
        watchers = sum(state["metrics"][WATCHERS] for state in states.values())
        self._calls.send(v2.Request(Action.COUNTS), MEMBER, partial(self._on_counts, request, watchers))

    def _on_counts(
        self, request: Request, watchers: int, status: int, index: int, raft_index: int, body: bytes
    ) -> None:
        if status == 200:
            _respond(request, orjson.loads(body) | {"watchers": watchers})
        else:
            self._responder.send_apply_response(request, status, index, raft_index, body)


def _respond(request: Request, page: dict[str, Any]) -> None:
    request.respond(200, (JSON,), orjson.dumps(page))
