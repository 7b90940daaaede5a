"""A member's HTTP routes under /console: static files and the cluster status endpoint."""

from __future__ import annotations

from collections.abc import Callable

from kvorum.console.files import GUARDS, NO_STORE, ROOT, ServerKind, send_file
from kvorum.json.call import refuse
from kvorum.node.front.console.cluster import ClusterView
from kvorum.wire.exchange import JSON, Request

Admit = Callable[[str, Callable[[], None], Callable[[int, str], None]], None]
"""Takes (token, allowed, refused) and eventually calls one callback; always `allowed` if authentication is disabled."""


class Console:
    """The HTTP handler for /console."""

    def __init__(self, cluster: ClusterView, admit: Admit, show_keyspaces: Callable[[Request], None]) -> None:
        self._show_keyspaces = show_keyspaces
        self._cluster = cluster
        self._admit = admit

    def serve(self, request: Request) -> None:
        """Serves a request for a path under /console."""
        if not request.only("GET"):
            return
        if request.path == f"{ROOT}/api/cluster":
            self._show_cluster(request)
        elif request.path == f"{ROOT}/api/keyspaces":
            self._show_keyspaces(request)
        else:
            send_file(request, ServerKind.BY_MEMBER)

    def _show_cluster(self, request: Request) -> None:
        try:
            since = float(request.query.get("since", ["0"])[0])
        except ValueError:
            request.text(400, "since must be a number\n")
            return
        token = request.header(b"authorization") or ""

        def show() -> None:
            self._cluster.show(since, token, lambda page: request.respond(200, (JSON, NO_STORE, *GUARDS), page))

        self._admit(token, show, lambda code, text: refuse(request, code, text))
