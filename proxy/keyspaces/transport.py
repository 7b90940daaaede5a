"""The transport to one keyspace: adds its path prefix and the operator's token, and follows it through a move.

A call is sent again only after a rejection, which means that it was not applied.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from kvorum import errors
from kvorum.base.protocol import keyspaces, methods
from kvorum.base.upstream.interfaces import CLIENT_DENIED, is_denied
from kvorum.base.upstream.standby import DEADLINE_MARGIN_S
from kvorum.base.upstream.upstream import RETRY_TIMEOUT_S
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.admission.wait_queue import Resume
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import (
    CallHandler,
    ClientCall,
    ClientStream,
    Fields,
    PieceConsumer,
    PieceReceiver,
    UnaryDone,
    ignore,
    piece_consumer,
)
from kvorum.errors import NOT_ACTIVE_MESSAGES, Code, Status
from kvorum.proxy.forward.upstream_share import MAX_BLOCKING_STREAMS, MAX_STREAMS, UpstreamShare, WindowCall
from kvorum.proxy.keyspaces.cluster import Cluster
from kvorum.proxy.keyspaces.held_calls import HeldCalls
from kvorum.proxy.tenants.routing import Route

REJECTIONS: Final = NOT_ACTIVE_MESSAGES | {errors.OPERATOR_REQUIRED.message}


def hold_timeout_s(timeout_s: float | None) -> float:
    """How long a call may be held. It fails before its deadline, so that the client learns that it was not applied."""
    return (
        RETRY_TIMEOUT_S
        if timeout_s is None
        else min(RETRY_TIMEOUT_S, timeout_s - min(DEADLINE_MARGIN_S, timeout_s / 4))
    )


class _Paths(dict[str, str]):
    """Upstream paths by method. Reusing a string saves hashing it for the header cache."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix

    def __missing__(self, method: str) -> str:
        is_health = method in (methods.HEALTH_CHECK, methods.HEALTH_WATCH)
        path = self[method] = method if is_health else self._prefix + method
        return path


class KeyspaceTransport:
    """A Transport for the copies of one lineage."""

    def __init__(self, held: HeldCalls) -> None:
        self.held = held
        self.loop = asyncio.get_running_loop()
        self.cluster: Cluster | None = None
        self.share: UpstreamShare
        """Set while it has a cluster."""
        self.rejected_calls = 0
        self.paths = _Paths("")
        self.streams: dict[_StreamObserver, ClientStream] = {}

    def connect(self, cluster: Cluster, route: Route) -> None:
        self.cluster, self.paths = cluster, _Paths(keyspaces.path_prefix(route.id, route.epoch))
        self.share = UpstreamShare(cluster.upstream, cluster.time_slices, self._count_rejection)

    def _count_rejection(self) -> None:
        self.rejected_calls += 1

    def disconnect(self) -> None:
        """Holds further calls. Streams end as rejected: at a frozen copy, a Lock would wait for ever."""
        self.cluster = None
        del self.share  # it refers to this transport
        for stream in list(self.streams.values()):
            if stream.connection is not None:
                stream.connection.abort_call(stream, *errors.NO_KEYSPACE)
            else:
                stream.finish(*errors.NO_KEYSPACE, codec.NO_METADATA)

    def call(
        self, path: str, message: bytes, done: UnaryDone, metadata: Fields | None = None, timeout_s: float | None = None
    ) -> _Call:
        call = _Call(self, path, message, done, () if metadata is None else metadata, timeout_s)
        call.send(timeout_s)
        return call

    def open(
        self, path: str, handler: CallHandler, metadata: Fields | None = None, timeout_s: float | None = None
    ) -> ClientStream:
        cluster = self.cluster
        if cluster is None:
            self.held.refresh()
            return self._failed_stream(path, handler, errors.NO_KEYSPACE)
        is_shared = path in (methods.WATCH, methods.KEEP_ALIVE)
        if len(self.streams) >= (MAX_STREAMS if is_shared else MAX_BLOCKING_STREAMS):
            self._count_rejection()
            return self._failed_stream(path, handler, reject(Reason.CALL_LIMIT))
        observer = _StreamObserver(self, handler)
        stream = cluster.upstream.open(
            self.paths[path], observer, (metadata or ()) + cluster.operator.metadata, timeout_s
        )
        if is_shared:
            observer.on_message = partial(self.share.deliver, stream, handler.on_message)
        self.streams[observer] = stream
        return stream

    def open_elsewhere(
        self, path: str, handler: CallHandler, metadata: Fields, timeout_s: float
    ) -> ClientStream | None:
        cluster = self.cluster
        if cluster is None:
            return None
        return cluster.upstream.open_elsewhere(
            self.paths[path], handler, metadata + cluster.operator.metadata, timeout_s
        )

    def _failed_stream(self, path: str, handler: CallHandler, error: Status) -> ClientStream:
        stream = ClientStream(path, (), None, handler)
        self.loop.call_soon(stream.finish, *error, codec.NO_METADATA)
        return stream


class NonHoldingTransport:
    """A view of a KeyspaceTransport that leaves rejections to the caller. See `NonHoldingUpstream`."""

    def __init__(self, transport: KeyspaceTransport) -> None:
        self._transport = transport
        self.open = transport.open
        self.now = time.monotonic

    def call(
        self, path: str, message: bytes, done: UnaryDone, metadata: Fields | None = None, timeout_s: float | None = None
    ) -> WindowCall | None:
        transport, cluster = self._transport, self._transport.cluster
        if cluster is None:
            transport.loop.call_soon(done, *errors.NO_KEYSPACE, b"")
            return None
        metadata = (() if metadata is None else metadata) + cluster.operator.metadata
        return transport.share.call(transport.paths[path], message, done, metadata, timeout_s)

    def hold(self, retry: Resume, size_bytes: int, held_since: float, timeout_s: float | None, text: str) -> bool:
        if text in REJECTIONS:
            self._transport.held.hold(
                retry, size_bytes, held_since + hold_timeout_s(timeout_s), Status(Code.UNAVAILABLE, text)
            )
        return text in REJECTIONS


class _Call(PieceReceiver):
    """A unary call; the upstream calls it with the outcome."""

    __slots__ = (
        "_done",
        "_has_pieces",
        "_message",
        "_metadata",
        "_path",
        "_paths",
        "_sent",
        "_started_at",
        "_timeout_s",
        "_transport",
    )

    def __init__(
        self,
        transport: KeyspaceTransport,
        path: str,
        message: bytes,
        done: UnaryDone,
        metadata: Fields,
        timeout_s: float | None,
    ) -> None:
        self._transport = transport
        self._path = path
        self._message = message
        self._done: UnaryDone = done
        self._metadata = metadata
        self._timeout_s = timeout_s
        self._started_at = time.monotonic()
        self._sent: WindowCall | None = None
        self._has_pieces = False

    def abandon(self) -> None:
        if self._sent is not None:
            self._sent.abandon()

    def receive_pieces(self, call: ClientCall, size_bytes: int) -> PieceConsumer | None:
        self._has_pieces = True  # the client may have part of the response, so the call is not sent again
        return piece_consumer(self._done, call, size_bytes)

    def send(self, timeout_s: float | None) -> None:
        cluster = self._transport.cluster
        if cluster is None:
            self._hold(errors.NO_KEYSPACE.message)
        else:
            paths = self._paths = self._transport.paths
            self._sent = self._transport.share.call(
                paths[self._path], self._message, self, self._metadata + cluster.operator.metadata, timeout_s
            )

    def __call__(self, code: int, text: str, reply: bytes) -> None:
        if not code or text not in REJECTIONS or self._has_pieces:
            self._finish(code, text, reply)
        elif self._paths is self._transport.paths:
            self._hold(text)
        else:
            self._retry(None)

    def _finish(self, code: int, text: str, reply: bytes) -> None:
        done, self._done = self._done, ignore  # it may refer to this call, which would be a cycle
        done(code, text, reply)

    def _hold(self, text: str) -> None:
        deadline = self._started_at + hold_timeout_s(self._timeout_s)
        self._transport.held.hold(self._retry, len(self._message), deadline, Status(Code.UNAVAILABLE, text))

    def _retry(self, error: Status | None) -> None:
        if error is not None or is_denied(self._metadata):
            self._finish(*(error or CLIENT_DENIED), b"")
        else:
            elapsed_s = time.monotonic() - self._started_at
            self.send(None if self._timeout_s is None else self._timeout_s - elapsed_s)


class _StreamObserver(PieceReceiver):
    """Observes the end of a stream. Its owner opens it again after a rejection."""

    def __init__(self, transport: KeyspaceTransport, handler: CallHandler) -> None:
        self._transport = transport
        self._handler = handler
        self.on_message: Callable[..., None] = handler.on_message
        self.on_writable = handler.on_writable

    def receive_pieces(self, call: ClientCall, size_bytes: int) -> PieceConsumer | None:
        return piece_consumer(self._handler, call, size_bytes)

    def on_end(self, code: int, text: str, trailers: codec.Metadata) -> None:
        self._transport.streams.pop(self, None)
        if text in REJECTIONS:
            self._transport.held.refresh()
            if text not in NOT_ACTIVE_MESSAGES:  # the proxy's login has expired, not the tenant's
                code, text = errors.NO_KEYSPACE
        self._handler.on_end(code, text, trailers)
