"""The console's list of proxies and clients, which this member merges from all members."""

from __future__ import annotations

from functools import partial

import orjson

from kvorum.base.protocol.methods import CLIENTS_LIST
from kvorum.base.wire.call import CallbackCall
from kvorum.base.wire.exchange import JSON, Request
from kvorum.errors import Status
from kvorum.node.front.clients import ClientsService
from kvorum.node.front.console.service import ConsoleService
from kvorum.node.front.member import Member
from kvorum.node.links.requests import Op
from kvorum.pb.clients_pb2 import ClientList, ClientQuery
from kvorum.server.clients.merge import merge
from kvorum.server.clients.scan import host_of
from kvorum.server.console.clients import BAD_QUERY, parse_query
from kvorum.server.console.files import NO_STORE, SECURITY_HEADERS


class ClientsPage:
    def __init__(self, member: Member, clients: ClientsService, console: ConsoleService) -> None:
        self._member, self._clients, self._console = member, clients, console

    def serve(self, request: Request) -> None:
        """Only a token with the root role authorizes it."""
        try:
            query = parse_query(request)
        except ValueError:
            request.text(400, f"{BAD_QUERY}\n")
            return
        peer, console = request.exchange.peer, query.console
        console.browser_host, console.browser_user_agent = host_of(peer), peer.session.user_agent
        console.caller_address = peer.address
        token = request.header(b"authorization") or ""
        self._console.authorize(request, Op.IS_ROOT, partial(self._query, request, query, token))

    def _query(self, request: Request, query: ClientQuery, token: str) -> None:
        """Queries this member and the others at once, since each may wait for its proxies."""
        parts: list[dict[str, ClientList | str]] = []

        def add(results: dict[str, ClientList | str]) -> None:
            parts.append(results)
            if len(parts) == 2:
                page = merge(query, parts[0] | parts[1])
                request.respond(200, (JSON, NO_STORE, *SECURITY_HEADERS), orjson.dumps(page))

        def on_own(result: bytes | Status) -> None:
            own = result.message if isinstance(result, Status) else ClientList.FromString(result)
            add({f"{self._member.member_id:x}": own})

        self._console.query_others(CLIENTS_LIST, query, ClientList, token, add)
        self._clients.query(query, CallbackCall(on_own))
