"""The JSON API of a named keyspace, for the console's pages after an operator has switched into it.

Calls pass the router like those of a proxy: they need an operator's token, and a login in the keyspace if it has users.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any, Final

from kvorum.base.protocol import keyspaces, methods
from kvorum.base.wire.exchange import Request
from kvorum.errors import Code
from kvorum.server.console.files import ROOT
from kvorum.server.console.queries import Queries
from kvorum.server.json_api.call import JsonHead, respond_with_error
from kvorum.server.json_api.gateway import JsonGateway

PATH: Final = f"{ROOT}/api/keyspace/"
"""Followed by a path of the JSON API, or by `query/` and a query's name."""

HEADER: Final = b"grpc-metadata-kvorum-keyspace"
"""The keyspace's path prefix."""


def _routed(head: JsonHead) -> JsonHead:
    return head._replace(path=f"{head.metadata['kvorum-keyspace'][0]!s}{head.path}")


class KeyspaceApi:
    """`new_gateway` takes `unary` and `streams`. The next two are the router's handlers by method, and for watches."""

    def __init__(
        self,
        new_gateway: Callable[..., JsonGateway],
        unary: Mapping[str, Callable[..., None]],
        open_stream: Callable[..., Any],
        queries: Queries,
    ) -> None:
        self._queries = queries
        self._new_gateway = new_gateway
        self._unary = unary
        self._open_stream = open_stream

    @cached_property
    def _gateway(self) -> JsonGateway:
        def handle(call: object, head: JsonHead, message: bytes) -> None:
            self._unary[head.path](call, _routed(head), message)

        return self._new_gateway(
            unary=dict.fromkeys(methods.UNARY, handle),
            streams={methods.WATCH: lambda stream, head: self._open_stream(stream, _routed(head))},
        )

    def serve(self, request: Request) -> None:
        parts = keyspaces.split_path(f"{request.header(HEADER)}/")
        is_query = request.path.startswith(f"{PATH}query/")
        if not request.require_method("GET" if is_query else "POST"):
            return
        if parts is None or parts[1] == keyspaces.ANY_EPOCH or parts[2] != "/":
            respond_with_error(request, Code.INVALID_ARGUMENT, f"{HEADER.decode()} must be /ks/ID.EPOCH")
        elif is_query:
            self._queries.serve(request, self._gateway)
        else:
            request.path = request.path[len(PATH) - 1 :]
            self._gateway.dispatch(request)
