"""Connects the web console to a member's front: HTTP routes, metric sampling and the report RPC."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import orjson

from kvorum.base.runtime.side_thread import SideThread
from kvorum.base.timers import CallLater
from kvorum.base.wire.call import CallbackCall, ServerCall
from kvorum.base.wire.exchange import Request
from kvorum.errors import Code, Status
from kvorum.node.config import Config
from kvorum.node.front.console.certificates import CertificateExpiries
from kvorum.node.front.console.cluster import REPORT, ClusterView, ReportDone, Reporter
from kvorum.node.front.console.history import INTERVAL_S
from kvorum.node.front.console.keyspaces import serve_keyspaces
from kvorum.node.front.console.routes import Console
from kvorum.node.front.http.member_probes import LocalMemberView
from kvorum.node.front.member import (
    Caller,
    Member,
    UnaryHandler,
    authorize,
    authorize_unary,
    http_caller,
    resolve_user,
    with_admission,
)
from kvorum.node.links.requests import INTERNAL_USER, Op
from kvorum.pb.rpc_pb2 import Member as MemberMessage
from kvorum.pb.rpc_pb2 import MemberListResponse
from kvorum.server.json_api.call import respond_with_error

if TYPE_CHECKING:
    from kvorum.node.front.console.member_clients import MemberClients


class ConsoleService:
    """A member's console backend. `pages` serves browsers, and `unary` serves other members."""

    def __init__(self, config: Config, member: Member, view: LocalMemberView, call_later: CallLater) -> None:
        self._member = member
        self._call_later = call_later
        expiries = CertificateExpiries(view.tls_files(), SideThread(asyncio.get_running_loop()).run, member.calls.now)
        self._reporter = Reporter(member.member_id, config.name, view.gather_states, expiries.latest)
        self._config = config
        self._member_clients: MemberClients | None = None
        self.pages = Console(
            ClusterView(member.member_id, self.list_members, self._reporter.report, self, member.calls.now, call_later),
            self.authorize,
            lambda request: serve_keyspaces(member, view, request),
        )
        self.unary: dict[str, UnaryHandler] = {
            REPORT: with_admission(member, self._on_report, learner_serves=lambda _message: True)
        }
        self._sample_periodically()

    def authorize(self, request: Request, op: Op, on_allowed: Callable[[], None]) -> None:
        """See `Authorize`."""
        member, reject = self._member, partial(respond_with_error, request)
        resolve_user(member, http_caller(request), lambda user: authorize(member, user, op, b"", on_allowed, reject))

    def _sample_periodically(self) -> None:
        self._reporter.sample(time.time())
        self._call_later(INTERVAL_S, self._sample_periodically)

    def list_members(self, on_done: Callable[[Sequence[MemberMessage] | None], None]) -> None:
        def on_result(result: bytes | Status) -> None:
            on_done(None if isinstance(result, Status) else MemberListResponse.FromString(result).members)

        self._member.calls.read(CallbackCall(on_result), Op.MEMBER_LIST, b"", user=INTERNAL_USER)

    def _on_report(self, call: ServerCall, caller: Caller, message: bytes) -> None:
        try:
            since = float(orjson.loads(message or b"0"))
        except (ValueError, TypeError):
            call.fail(Code.INVALID_ARGUMENT, "a report request requires the time of the last sample")
            return

        def on_done(result: dict[str, Any] | str) -> None:
            if isinstance(result, str):
                call.fail(Code.UNAVAILABLE, result)
            else:
                call.reply(orjson.dumps(result))

        authorize_unary(self._member, caller, Op.IS_USER, call, lambda: self._reporter.report(since, on_done))

    # MemberTransport. The client is imported only when the console is first opened.

    @property
    def member_clients(self) -> MemberClients:
        if self._member_clients is None:
            from kvorum.node.front.console.member_clients import MemberClients

            self._member_clients = MemberClients(self._config)
        return self._member_clients

    def request_report(self, urls: Sequence[str], since: float, token: str, on_done: ReportDone) -> None:
        self.member_clients.request_report(urls, since, token, on_done)

    def close_except(self, keep: Sequence[Sequence[str]]) -> None:
        if self._member_clients is not None:
            self._member_clients.close_except(keep)
