"""The proxy's Watch service: assigns client streams to sessions by their credentials."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from kvorum.errors import ApiError, Code, Status
from kvorum.methods import WATCH
from kvorum.proxy.namespaces.namespace import Namespace
from kvorum.proxy.tenants.tenant import Tenant
from kvorum.proxy.watch.session import SessionContext, WatchSession, WatchUpstream
from kvorum.proxy.watch.stream import WatchStream
from kvorum.timers import CallLater, CallSoon
from kvorum.wire.calls import Fields
from kvorum.wire.head import Head
from kvorum.wire.routes import StreamHandler, StreamOpen, UnaryHandler


class WatchCaller(Protocol):
    @property
    def metadata(self) -> Fields: ...

    @property
    def prefix(self) -> bytes: ...

    @property
    def tenant(self) -> Tenant | None: ...


class WatchService:
    """One worker's Watch service. `call_soon` and `call_later` come from the event loop."""

    def __init__(
        self,
        upstream: WatchUpstream,
        resolve: Callable[[Any, Any], WatchCaller],
        *,
        call_soon: CallSoon,
        call_later: CallLater,
        now: Callable[[], float],
    ) -> None:
        self.shared = SessionContext(upstream, call_soon, call_later, now)
        self._resolve = resolve
        self._sessions: dict[Fields, WatchSession] = {}
        self._namespaces: dict[bytes, Namespace] = {}

    def unary(self) -> dict[str, UnaryHandler]:
        return {}

    def streams(self) -> dict[str, StreamOpen]:
        return {WATCH: self.open}

    def open(self, wire: Any, head: Head) -> StreamHandler | None:
        try:
            caller = self._resolve(wire.connection, head)
        except ApiError as error:
            wire.end(*error.status)
            return None
        session = self._sessions.get(caller.metadata)
        if session is None:
            session = self._sessions[caller.metadata] = WatchSession(self.shared, caller.metadata)
            if "true" in head.metadata.get("hasleader", ()):
                session.require_leader()
        stream = WatchStream(self, session, wire, self._namespace(caller.prefix), caller.tenant)
        session.streams[stream] = None
        return stream

    def _namespace(self, prefix: bytes) -> Namespace | None:
        """Interns namespaces, so that watches in the same one can be coalesced."""
        if not prefix:
            return None
        namespace = self._namespaces.get(prefix)
        if namespace is None:
            namespace = self._namespaces[prefix] = Namespace(prefix)
        return namespace

    def on_stream_closed(self, stream: WatchStream, session: WatchSession) -> None:
        session.remove(stream)
        if not session.streams:
            session.close()
            del self._sessions[session.metadata]

    def stop(self, status: Status) -> None:
        for session in list(self._sessions.values()):
            for stream in list(session.streams):
                stream.end(Code(status.code), status.message)

    def reconnect(self) -> None:
        """Moves the upstream streams to the new active endpoint."""
        for session in list(self._sessions.values()):
            session.reconnect()

    # Metrics.

    @property
    def upstream_watches(self) -> int:
        return sum(session.upstream_watches for session in self._sessions.values())

    def metrics(self) -> dict[str, int]:
        """The numbers of upstream watches and events that coalescing saves."""
        return {
            "etcd_grpc_proxy_watchers_coalescing_total": max(0, self.shared.watches - self.upstream_watches),
            "etcd_grpc_proxy_events_coalescing_total": self.shared.events_coalesced,
        }
