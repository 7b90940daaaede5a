"""Connects the web console to a member's front: HTTP routes, metric sampling and the report RPC."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any

import orjson

from kvorum.errors import Code
from kvorum.node.config import Config
from kvorum.node.front.console.cluster import REPORT, ClusterView, ReportDone, Reporter
from kvorum.node.front.console.history import INTERVAL_S
from kvorum.node.front.console.keyspaces import show_keyspaces
from kvorum.node.front.console.routes import Console
from kvorum.node.front.dispatch.calls import Sink
from kvorum.node.front.http.interfaces import MemberView
from kvorum.node.front.member import (
    ANYONE,
    BEARER,
    Caller,
    GuardedHandler,
    Member,
    guarded,
    identify,
    if_allowed,
    permit,
)
from kvorum.node.links.requests import INTERNAL_USER, Op
from kvorum.pb.rpc_pb2 import Member as MemberMessage
from kvorum.pb.rpc_pb2 import MemberListResponse
from kvorum.timers import CallLater


class _Members:
    """The response sink for a MemberList request."""

    def __init__(self, done: Callable[[Sequence[MemberMessage] | None], None]) -> None:
        self._done = done

    def reply(self, _token: int, message: bytes) -> None:
        self._done(MemberListResponse.FromString(message).members)

    def fail(self, _token: int, _code: int, _text: str) -> None:
        self._done(None)


class ConsoleService:
    """A member's console backend. `pages` serves browsers, and `unary` serves other members."""

    def __init__(self, config: Config, member: Member, view: MemberView, call_later: CallLater) -> None:
        self._member = member
        self._call_later = call_later
        self._reporter = Reporter(member.member_id, config.name, view.gather)
        self._config = config
        self._others: Any = None
        self.pages = Console(
            ClusterView(
                member.member_id, self._list_members, self._reporter.report, self, member.calls.now, call_later
            ),
            self._admit,
            lambda request: show_keyspaces(member, request),
        )
        self.unary: dict[str, GuardedHandler] = {
            REPORT: guarded(member, self._on_report, learner_serves=lambda _message: True)
        }
        self._sample()

    def _admit(self, token: str, allowed: Callable[[], None], refused: Callable[[int, str], None]) -> None:
        """Any authenticated user may see the cluster's status."""
        caller = Caller(token=token.removeprefix(BEARER)) if token else ANYONE
        identify(self._member, caller, lambda user: permit(self._member, user, Op.IS_USER, b"", allowed, refused))

    def _sample(self) -> None:
        self._reporter.sample(time.time())
        self._call_later(INTERVAL_S, self._sample)

    def _list_members(self, done: Callable[[Sequence[MemberMessage] | None], None]) -> None:
        self._member.calls.read(_Members(done), 0, Op.MEMBER_LIST, b"", user=INTERNAL_USER)

    def _on_report(self, sink: Sink, token: int, caller: Caller, message: bytes) -> None:
        try:
            since = float(orjson.loads(message or b"0"))
        except (ValueError, TypeError):
            sink.fail(token, Code.INVALID_ARGUMENT, "a report request requires the time of the last sample")
            return

        def done(said: dict[str, Any] | str) -> None:
            if isinstance(said, str):
                sink.fail(token, Code.UNAVAILABLE, said)
            else:
                sink.reply(token, orjson.dumps(said))

        if_allowed(self._member, caller, Op.IS_USER, sink, token, lambda: self._reporter.report(since, done))

    # MemberTransport. The client is imported only when the console is first opened.

    def ask(self, urls: Sequence[str], since: float, token: str, done: ReportDone) -> None:
        """See MemberTransport."""
        if self._others is None:
            from kvorum.node.front.console.member_clients import MemberClients

            self._others = MemberClients(self._config)
        self._others.ask(urls, since, token, done)

    def forget(self, but: Sequence[Sequence[str]]) -> None:
        """See MemberTransport."""
        if self._others is not None:
            self._others.forget(but)
