"""The front's Clients service: it collects the clients of all fronts, and of the proxies that report to them."""

from __future__ import annotations

import ssl
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from kvorum import __version__, errors
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.server import Server
from kvorum.node.front.core import Front
from kvorum.node.front.keyspaces.scope import Scope
from kvorum.node.front.member import Caller, UnaryHandler, authorize_unary, check_root, with_admission
from kvorum.node.front.proxies import ReportingProxies
from kvorum.node.front.services.kv import parsing
from kvorum.node.front.watch.groups import WatchState
from kvorum.node.links.frames import Process
from kvorum.node.links.requests import Op
from kvorum.node.links.state import States
from kvorum.pb.clients_pb2 import ClientList, ClientQuery, ProxyReport, ServerProcess
from kvorum.server.clients.merge import QUERY_TIMEOUT_S, UNRESPONSIVE_S, redact
from kvorum.server.clients.scan import MAX_SCANS, ClientScanner, Watches

MAX_QUERY_BYTES: Final = 64 << 10
MAX_QUERIES: Final = 16 * MAX_SCANS
"""Most are the quick ones of `kvorumctl cluster status`."""


class ClientsService:
    def __init__(self, front: Front) -> None:
        self._front = front
        self._scanner = ClientScanner(
            front.member.renewals, lambda: _FrontWatches(list(front.scopes.by_number.values()))
        )
        self._open_queries = 0
        self.proxies = ReportingProxies(front.member, front.runtime.call_later, self.query)
        self.close = self._scanner.close
        front.on_client_query = self._on_query
        front.metric_sources.append(self._scanner.metrics)
        self.serving_since = front.runtime.now()

    def set_servers(self, servers: Sequence[Server], tls_context: Callable[[], ssl.SSLContext | None]) -> None:
        self._scanner.servers = servers
        self._scanner.tls_context = tls_context

    def list_handler(self) -> UnaryHandler:
        member = self._front.member

        def handle(call: ServerCall, caller: Caller, _message: bytes, query: ClientQuery) -> None:
            if query.HasField("console"):
                query.console.caller_address = call.peer.address
            if query.accepts_redacted:
                respond = partial(check_root, member, caller.user, partial(self.query_servers, call))
                authorize_unary(member, caller, Op.IS_USER, call, respond)
            else:
                authorize_unary(member, caller, Op.IS_ROOT, call, partial(self.query, query, call))

        return with_admission(member, parsing(ClientQuery, handle), learner_serves=lambda _message: True)

    def query_servers(self, call: ServerCall, is_root: bool) -> None:
        self.query(ClientQuery(servers_only=True), call, is_root=is_root)

    def query(self, query: ClientQuery, call: ServerCall, *, is_root: bool = True) -> None:
        """Responds with this member's ClientList. The caller must have been authorized."""
        fronts = [Process.FRONT + index for index in range(self._front.child.config.front_workers)]

        def on_states(states: States) -> None:
            self._open_queries -= 1
            missing = [
                self._status(front - Process.FRONT, "a front has not responded")
                for front in fronts
                if front not in states
            ]
            lists = [b64decode(state["clients"]) for state in states.values()]
            if not is_root:
                missing, lists = [redact(one) for part in lists for one in ClientList.FromString(part).servers], []
            call.reply(b"".join([ClientList(servers=missing).SerializeToString(), *lists]))

        query.id = 1  # an empty query would be a request for metrics
        if query.ByteSize() > MAX_QUERY_BYTES:
            call.fail(*errors.REQUEST_TOO_LARGE)
        elif self._open_queries >= (MAX_QUERIES if is_root else MAX_QUERIES // 2):
            call.fail(*reject(Reason.CALL_LIMIT))
        else:
            self._open_queries += 1
            self._front.shared.states.query(set(fronts), on_states, query.SerializeToString(), QUERY_TIMEOUT_S)

    def _status(self, index: int, error: str = "") -> ServerProcess:
        config = self._front.child.config
        status = ServerProcess(name=config.name, index=index, count=config.front_workers, release=__version__)
        status.error, status.lacks_auth = error, not self._front.member.calls.auth_enabled
        is_settled = self._front.runtime.now() > self.serving_since + UNRESPONSIVE_S
        status.expects_proxies = is_settled and config.join is not None and bool(config.join.secret_file)
        return status

    def _on_query(self, message: bytes, respond: Callable[[dict[str, Any]], None]) -> None:
        parts: list[bytes] = []

        def add(part: ClientList) -> None:
            parts.append(part.SerializeToString())
            if len(parts) == 2:
                respond({"clients": b64encode(b"".join(parts)).decode()})

        def add_own(report: ProxyReport) -> None:
            add(ClientList(servers=[report.status], clients=report.clients))

        self._scanner.start(ClientQuery.FromString(message), self._status(self._front.child.index), add_own)
        self.proxies.query(ClientQuery.FromString(message), add)


class _FrontWatches:
    """See WatchSource. A front gets no events for a watch that has fallen behind, so it requests the revision."""

    def __init__(self, scopes: Sequence[Scope]) -> None:
        self._scopes = scopes
        self._revisions: dict[object, int] = {}

    def prepare(self) -> Iterator[None]:
        for scope in self._scopes:
            for stream in list(scope.deliveries.streams):
                if not stream.is_closed and (
                    stream.parked_registrations or stream.live_registrations < len(stream.registrations)
                ):
                    scope.deliveries.request_marker(self._revisions.__setitem__, scope)
                    break
                yield

    def watches(self) -> Iterator[Watches]:
        for scope in self._scopes:
            revision = max(self._revisions.get(scope, 0), scope.deliveries.delivered_revision)
            for stream in list(scope.deliveries.streams):
                for item in (*stream.registrations, *stream.parked_registrations):
                    is_behind = item.state is not WatchState.LIVE and item.next_revision > 0
                    lag = max(0, revision + 1 - item.next_revision) if is_behind else 0
                    key, range_end, _ = item.spec
                    yield Watches(item.wire.peer.session, scope.name, key, range_end, len(item.watches), lag)
