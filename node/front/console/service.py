"""Connects the web console to a member's front: HTTP routes, metric sampling and the report RPC."""

from __future__ import annotations

import asyncio
import time
from base64 import b64encode
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

import orjson
from google.protobuf.message import DecodeError, Message

from kvorum.base.protocol.identities import strip_bearer
from kvorum.base.runtime.side_thread import SideThread
from kvorum.base.timers import CallLater
from kvorum.base.wire.call import CallbackCall, ServerCall
from kvorum.base.wire.exchange import Request
from kvorum.errors import Code, Status
from kvorum.node.config import Config
from kvorum.node.front.clients import ClientsService
from kvorum.node.front.console.certificates import CertificateExpiries
from kvorum.node.front.console.cluster import REPORT, Reporter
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
    check_root,
    http_caller,
    resolve_user,
    with_admission,
)
from kvorum.node.links.requests import INTERNAL_USER, Op
from kvorum.pb.rpc_pb2 import Member as MemberMessage
from kvorum.pb.rpc_pb2 import MemberListResponse
from kvorum.server.clients.merge import QUERY_TIMEOUT_S
from kvorum.server.console.cluster import ClusterView, ReportDone
from kvorum.server.json_api.call import respond_with_error

if TYPE_CHECKING:
    from kvorum.node.front.console.member_clients import MemberClients


class ConsoleService:
    """A member's console backend. `pages` serves browsers, and `unary` serves other members."""

    def __init__(
        self, config: Config, member: Member, view: LocalMemberView, call_later: CallLater, clients: ClientsService
    ) -> None:
        self._member = member
        self._clients = clients
        self._call_later = call_later
        expiries = CertificateExpiries(view.tls_files(), SideThread(asyncio.get_running_loop()).run, member.calls.now)
        self._reporter = Reporter(member.member_id, config.name, view.gather_states, expiries.latest)
        self._config = config
        self._views = [  # Root's reports name proxies and clients, so other users have their own cache.
            ClusterView(member.member_id, self.list_members, report, self, member.calls.now, call_later)
            for report in (partial(self._report, is_root=False), partial(self._report, is_root=True))
        ]
        self.pages = Console(self._get_page, self.authorize, partial(serve_keyspaces, member, view, self.query_others))
        self.unary: dict[str, UnaryHandler] = {
            REPORT: with_admission(member, self._on_report, learner_serves=lambda _message: True)
        }
        self._sample_periodically()

    def authorize(self, request: Request, op: Op, on_allowed: Callable[[], None]) -> None:
        """See `Authorize`."""
        member = self._member
        reject = partial(respond_with_error, request)
        resolve_user(member, http_caller(request), lambda user: authorize(member, user, op, b"", on_allowed, reject))

    def _get_page(self, since: float, token: str, on_done: Callable[[bytes], None]) -> None:
        def on_page(page: dict[str, Any]) -> None:
            on_done(orjson.dumps(page))

        def on_user(user: bytes) -> None:
            check_root(self._member, user, lambda is_root: self._views[is_root].get_page(since, token, on_page))

        resolve_user(self._member, Caller(token=strip_bearer(token) or None), on_user)

    def _report(self, since: float, on_done: ReportDone, is_root: bool) -> None:
        def on_servers(servers: bytes | Status) -> None:
            extra = {} if isinstance(servers, Status) else {"servers": b64encode(servers).decode()}
            self._reporter.report(since, lambda report: on_done(report if isinstance(report, str) else report | extra))

        self._clients.query_servers(CallbackCall(on_servers), is_root)

    def _sample_periodically(self) -> None:
        self._reporter.sample(time.time())
        self._call_later(INTERVAL_S, self._sample_periodically)

    def list_members(self, on_done: Callable[[Sequence[MemberMessage] | None], None]) -> None:
        def on_result(result: bytes | Status) -> None:
            on_done(None if isinstance(result, Status) else MemberListResponse.FromString(result).members)

        self._member.calls.read(CallbackCall(on_result), Op.MEMBER_LIST, b"", user=INTERNAL_USER)

    def query_others[M: Message](
        self, path: str, request: Message, response: type[M], token: str, on_done: Callable[[dict[str, M | str]], None]
    ) -> None:
        """Calls every other member. `on_done` gets each one's response or error text, by its name and ID."""
        results: dict[str, M | str] = {}

        def add(label: str, expected: int, result: bytes | Status) -> None:
            try:
                results[label] = result.message if isinstance(result, Status) else response.FromString(result)
            except DecodeError:
                results[label] = "its response is malformed"
            if len(results) == expected:
                on_done(results)

        def on_members(members: Sequence[MemberMessage] | None) -> None:
            others = [one for one in members or () if one.ID != self._member.member_id and one.clientURLs]
            if not others:
                on_done({} if members else {"list": "this member cannot list the others"})
            for other in others:
                done = CallbackCall(partial(add, f"{other.name} ({other.ID:x})", len(others))).respond
                timeout_s = QUERY_TIMEOUT_S + 0.5
                self.member_clients.call(other.clientURLs, path, request.SerializeToString(), token, timeout_s, done)

        self.list_members(on_members)

    def _on_report(self, call: ServerCall, caller: Caller, message: bytes) -> None:
        try:
            since = float(orjson.loads(message or b"0"))
        except ValueError, TypeError:
            call.fail(Code.INVALID_ARGUMENT, "a report request requires the time of the last sample")
            return

        def on_done(result: dict[str, Any] | str) -> None:
            if isinstance(result, str):
                call.fail(Code.UNAVAILABLE, result)
            else:
                call.reply(orjson.dumps(result))

        respond = partial(check_root, self._member, caller.user, partial(self._report, since, on_done))
        authorize_unary(self._member, caller, Op.IS_USER, call, respond)

    # MemberTransport. The client is imported only when the console is first opened.

    @cached_property
    def member_clients(self) -> MemberClients:
        from kvorum.node.front.console.member_clients import MemberClients

        return MemberClients(self._config)

    def request_report(self, urls: Sequence[str], since: float, token: str, on_done: ReportDone) -> None:
        self.member_clients.request_report(urls, since, token, on_done)
