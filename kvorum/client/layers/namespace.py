"""The client's namespace layer: adds a prefix to the keys of requests, and removes it from responses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from google.protobuf.message import Message

from kvorum.base.protocol import prefixes
from kvorum.base.protocol.prefixes import KeyPrefix
from kvorum.base.wire.grpc.calls import ignore
from kvorum.client import api
from kvorum.client.api import Method
from kvorum.client.core import Core
from kvorum.client.interfaces import Timeout
from kvorum.client.layers.base import CoreLayer
from kvorum.pb import rpc_pb2 as rpc


def _strip_time_to_live(namespace: KeyPrefix, reply: rpc.LeaseTimeToLiveResponse) -> None:
    reply.keys[:] = [key.removeprefix(namespace.prefix) for key in reply.keys if key.startswith(namespace.prefix)]


_Rewrite = Callable[[KeyPrefix, Any], None]

_REWRITES: Final[dict[str, tuple[_Rewrite, _Rewrite]]] = {
    api.RANGE.path: (prefixes.prefix_range, prefixes.strip_range),
    api.PUT.path: (prefixes.prefix_key, prefixes.strip_put),
    api.DELETE_RANGE.path: (prefixes.prefix_range, prefixes.strip_delete_range),
    api.TXN.path: (prefixes.prefix_txn, prefixes.strip_txn),
    api.TIME_TO_LIVE.path: (ignore, _strip_time_to_live),
}
"""For the request and the response."""


class PrefixedCore(CoreLayer):
    def __init__(self, wrapped: Core, prefix: bytes) -> None:
        super().__init__(wrapped)
        self._prefix = KeyPrefix(prefix)

    async def call[Q: Message, R: Message](
        self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...
    ) -> R:
        add_prefix, strip_prefix = _REWRITES.get(method.path, (ignore, ignore))
        add_prefix(self._prefix, prefixed := copy_message(request))
        reply = await self._wrapped.call(method, prefixed, endpoint=endpoint, timeout=timeout)
        strip_prefix(self._prefix, reply)
        return reply

    def rewrite_watch_request(self, request: rpc.WatchCreateRequest) -> rpc.WatchCreateRequest:
        prefixed = copy_message(request)
        prefixes.prefix_range(self._prefix, prefixed)
        return self._wrapped.rewrite_watch_request(prefixed)

    def rewrite_watch_response(self, reply: rpc.WatchResponse) -> rpc.WatchResponse:
        reply = self._wrapped.rewrite_watch_response(reply)
        prefixes.strip_watch(self._prefix, reply)
        return reply


def copy_message[Q: Message](message: Q) -> Q:
    copy = type(message)()
    copy.CopyFrom(message)
    return copy
