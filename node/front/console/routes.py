"""A member's HTTP routes under /console: static files, the cluster's status, and the JSON API for the console's pages.

That copy of the JSON API also serves a browser whose certificate has a common name, which /v3/ rejects (A56). The
certificate only admits the connection: a browser presents it for any page, so only a token authenticates a call.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from kvorum.base.wire.exchange import JSON, Request
from kvorum.node.front.console import keyspace_api
from kvorum.node.links.requests import Op
from kvorum.server.console import queries
from kvorum.server.console.files import NO_STORE, ROOT, SECURITY_HEADERS, ServerKind, send_file

API: Final = f"{ROOT}/api"
CROSS_ORIGIN: Final = "cross-origin request rejected: only the console's pages may call its API with a certificate\n"

Authorize = Callable[[Request, Op, Callable[[], None]], None]
"""Calls back if the request's token passes that check, and otherwise responds with the error."""
GetPage = Callable[[float, str, Callable[[bytes], None]], None]


class Console:
    def __init__(self, cluster: GetPage, authorize: Authorize, serve_keyspaces: Callable[[Request], None]) -> None:
        self._serve_keyspaces = serve_keyspaces
        self._cluster = cluster
        self._authorize = authorize
        self.json_api: Callable[[Request], None] = Request.not_found
        self.serve_clients: Callable[[Request], None] = Request.not_found
        self.serve_query: Callable[[Request], None] = Request.not_found
        self.keyspace_api: Callable[[Request], None] = Request.not_found

    def serve(self, request: Request) -> None:
        # Without a certificate, this API admits nothing that /v3/ does not, so only --cors applies.
        has_certificate = request.exchange.peer.certificate is not None
        if has_certificate and request.path.startswith(f"{API}/") and request.is_cross_origin:
            request.text(403, CROSS_ORIGIN)
        elif request.path.startswith(keyspace_api.PATH):
            self.keyspace_api(request)
        elif request.path.startswith(f"{API}/v3/"):
            if request.require_method("POST"):
                request.path = request.path.removeprefix(API)
                self.json_api(request)
        elif not request.require_method("GET"):
            pass
        elif request.path.startswith(queries.PATH):
            self.serve_query(request)
        elif request.path == f"{API}/cluster":
            self._serve_cluster(request)
        elif request.path == f"{API}/clients":
            self.serve_clients(request)
        elif request.path == f"{API}/keyspaces":
            self._serve_keyspaces(request)
        else:
            send_file(request, ServerKind.MEMBER)

    def _serve_cluster(self, request: Request) -> None:
        """Any authenticated user may see the cluster's status."""
        try:
            since = float(request.query.get("since", ["0"])[0])
        except ValueError:
            request.text(400, "since must be a number\n")
            return
        token = request.header(b"authorization") or ""
        respond = partial(request.respond, 200, (JSON, NO_STORE, *SECURITY_HEADERS))
        self._authorize(request, Op.IS_USER, partial(self._cluster, since, token, respond))
