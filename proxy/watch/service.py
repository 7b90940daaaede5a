"""The proxy's Watch service: opens client streams on the hub of their keyspace."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.interceptors import split_watch_stream
from kvorum.base.wire.routes import StreamHandler
from kvorum.errors import ApiError, Status
from kvorum.proxy.callers.resolver import Caller
from kvorum.proxy.watch.hub import WatchHub
from kvorum.proxy.watch.stream import WatchStream


class WatchService:
    def __init__(self, hub: WatchHub, resolve: Callable[[Any, Any], Caller]) -> None:
        self.hub = hub
        self._resolve = resolve

    def open(self, wire: Any, head: Head) -> StreamHandler | None:
        try:
            caller = self._resolve(wire.peer, head)
        except ApiError as error:
            wire.end(*error.status)
            return None
        wire, on_watch = split_watch_stream(wire)
        stream = WatchStream(self.hub, wire, caller.metadata, self.hub.namespace(caller.prefix), caller.tenant)
        stream.on_watch = on_watch
        if next(iter(head.metadata.get("hasleader", ())), "") == "true":  # only the first value counts (WP13)
            self.hub.require_leader(stream)
        return stream

    def stop(self, status: Status) -> None:
        self.hub.stop(status)

    def reconnect(self) -> None:
        """Moves the upstream streams to the new active endpoint."""
        self.hub.reconnect()

    def metrics(self) -> dict[str, int]:
        """The number of upstream watches, and the watches and events that coalescing saves."""
        upstream_watches = self.hub.upstream_watches
        return {
            "etcd_grpc_proxy_watchers_coalescing_total": max(0, self.hub.watches - upstream_watches),
            "etcd_grpc_proxy_events_coalescing_total": self.hub.events_coalesced,
            "kvorum_grpc_proxy_upstream_watches": upstream_watches,
        }
