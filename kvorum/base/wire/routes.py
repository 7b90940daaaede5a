"""The gRPC server's routing table, handler interfaces and per-method counters."""

from __future__ import annotations

import time
from collections.abc import Callable
from enum import Enum
from typing import TYPE_CHECKING, ClassVar, Final, Protocol

from kvorum.base.protocol.keyspaces import ROUTES, route_of
from kvorum.base.protocol.methods import (
    AT_MOST_ONCE,
    AUTHENTICATE,
    CAMPAIGN,
    DELETE_RANGE,
    HEALTH_CHECK,
    HEALTH_WATCH,
    KEEP_ALIVE,
    LEASE_GRANT,
    LOCK,
    OBSERVE,
    OPERATOR_WATCH,
    PUT,
    RANGE,
    TXN,
    WATCH,
)
from kvorum.base.protocol.request_kinds import MAY_RELEASE
from kvorum.base.wire.admission.accounts import Account
from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.deadlines import WRITE_GRACE_S, Deadlines
from kvorum.base.wire.grpc.codec import PREFIX_SIZE
from kvorum.base.wire.grpc.head import Head, Rejection, parse_request
from kvorum.base.wire.http2.frames import DEFAULT_FRAME_SIZE
from kvorum.base.wire.http2.hpack import COMMON_NAMES, Field
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.peer import Peer
from kvorum.errors import LOGIN_DEFERRED, REQUEST_TOO_MANY_REQUESTS, Code, Status

if TYPE_CHECKING:
    from kvorum.base.wire.grpc.server_calls import ServerStream
    from kvorum.base.wire.http2.exchange import Http2Handler

_ENDLESS: Final = frozenset((WATCH, OPERATOR_WATCH, KEEP_ALIVE, OBSERVE, HEALTH_WATCH))
"""Streams that never finish by themselves, and that clients can reopen on another connection."""

_KEEP_SESSIONS: Final = frozenset((KEEP_ALIVE, AUTHENTICATE, HEALTH_CHECK, HEALTH_WATCH))
"""Like releases, these continue when a client's other calls are rejected."""

_SHEDDABLE: Final = frozenset((RANGE, PUT, TXN, DELETE_RANGE, LEASE_GRANT, LOCK, CAMPAIGN))

_MAX_SHARED_HEADS: Final = 256


class CancelReason(Enum):
    """Why a stream ended before its handler ended it."""

    RESET = "reset by the client"
    DEADLINE = "deadline exceeded"
    LOST = "connection lost"
    BAD_MESSAGE = "a message that cannot be read"
    OVERFLOW = "the client is not reading responses"
    RETIRED = "the server is closing this connection"
    DENIED = "the client's certificate is no longer accepted"


class StreamHandler(Protocol):
    """The synchronous callbacks of a streaming method."""

    def on_message(self, message: bytes) -> None: ...

    def on_half_close(self) -> None:
        """The client has sent its last message."""

    def on_cancel(self, reason: CancelReason) -> None:
        """Called once if the stream closes before `end()`; no callback follows."""

    def on_writable(self) -> None:
        """`writable` is true again after it was false."""


def retire_handler(handler: StreamHandler | None, status: Status) -> bool:
    """Whether the handler will shortly end its stream itself. Its `on_retire` is optional, and may be called again."""
    on_retire = getattr(handler, "on_retire", None)
    return on_retire is not None and bool(on_retire(status))


class ReplyStream(Protocol):
    """The response side of a streaming call: a ServerStream, or an adapter."""

    @property
    def peer(self) -> Peer: ...

    @property
    def account(self) -> Account: ...

    @property
    def buffered_bytes(self) -> int: ...

    @property
    def writable(self) -> bool:
        """False when enough is buffered; then `on_writable` is called later."""

    def send(self, message: bytes, /) -> None: ...

    def send_framed(self, framed: bytes, messages: int, /) -> None:
        """Sends concatenated length-prefixed messages."""

    def begin_pieces(self) -> bool:
        """Reserves the stream for `send_piece`. Other messages wait behind the last piece, and the stream is not
        writable until then. False: the stream takes only whole messages."""

    def send_piece(self, framed: bytes | memoryview, is_last: bool, /) -> None:
        """Sends the next bytes of length-prefixed messages."""

    def when_writable(self, callback: Callable[[], None], /) -> None:
        """See `ServerCall.when_writable`."""

    def end(self, code: int, text: str, /) -> None: ...

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...


UnaryHandler = Callable[[ServerCall, Head, bytes], None]
"""(call, head, request)."""

StreamOpen = Callable[["ServerStream", Head], StreamHandler | None]
"""Called when the request's headers arrive. If it closes the stream, it need not return a handler."""


class Route:
    is_stream: ClassVar[bool] = False

    __slots__ = (
        "failed",
        "grace_s",
        "is_endless",
        "is_named",
        "is_sheddable",
        "is_write",
        "keeps_session",
        "may_release",
        "method",
        "ok",
        "received",
        "rpc",
        "sent",
        "service",
        "started",
    )

    def __init__(self, path: str) -> None:
        self.service, _, self.method = path.removeprefix("/").rpartition("/")
        method_path = self.rpc = path.removeprefix(ROUTES)
        self.is_write = method_path in AT_MOST_ONCE
        self.is_sheddable = method_path in _SHEDDABLE
        self.is_endless = method_path in _ENDLESS
        self.keeps_session = method_path in _KEEP_SESSIONS
        self.may_release = method_path in MAY_RELEASE
        self.is_named = path != method_path
        """Whether it belongs to the named keyspaces."""
        self.grace_s = WRITE_GRACE_S if self.is_write else 0.0
        self.started = 0
        self.received = 0
        self.sent = 0
        """Messages to clients, excluding successful unary responses: see `sent_messages`."""
        self.ok = 0
        self.failed: dict[int, int] = {}
        """Failed calls by gRPC code. A client's cancellation counts as CANCELLED."""

    def client_status(self, code: int, text: str) -> tuple[int, str]:
        """Clients take etcd's error for a rejected login as final."""
        return (
            LOGIN_DEFERRED if self.rpc == AUTHENTICATE and text == REQUEST_TOO_MANY_REQUESTS.message else (code, text)
        )

    @property
    def sent_messages(self) -> int:
        return self.sent

    def count_failed(self, code: int) -> None:
        self.failed[code] = self.failed.get(code, 0) + 1


class UnaryRoute(Route):
    __slots__ = ("handler",)

    def __init__(self, path: str, handler: UnaryHandler) -> None:
        super().__init__(path)
        self.handler = handler

    @property
    def sent_messages(self) -> int:
        return self.ok


class StreamRoute(Route):
    is_stream = True

    __slots__ = ("open",)

    def __init__(self, path: str, open_stream: StreamOpen) -> None:
        super().__init__(path)
        self.open = open_stream


class RequestContext:
    __slots__ = ("has_more",)

    def __init__(self) -> None:
        self.has_more = False
        """Whether more input follows this request, most likely other requests. False if unknown."""


class ServerShared:
    __slots__ = (
        "_heads",
        "clock",
        "deadlines",
        "flush_count",
        "has_tenants",
        "http",
        "limits",
        "max_single_frame_message",
        "max_streams",
        "pool",
        "request_context",
        "routes",
        "sent_bytes",
        "services",
    )

    def __init__(
        self,
        unary: dict[str, UnaryHandler],
        streams: dict[str, StreamOpen],
        limits: ServerLimits,
        pool: MemoryPool,
        http: Http2Handler | None = None,
        request_context: RequestContext | None = None,
    ) -> None:
        self.limits = limits
        self.max_streams = min(limits.max_concurrent_streams, limits.streams_hard_limit)
        frame_bytes = min(DEFAULT_FRAME_SIZE, limits.stream_window_bytes)
        self.max_single_frame_message = min(frame_bytes - PREFIX_SIZE, limits.message_bytes)
        self.pool = pool
        self.request_context = request_context if request_context is not None else RequestContext()
        self.http = http
        """The handler for non-gRPC requests; None rejects them."""
        self.clock: Callable[[], float] = time.monotonic
        self.deadlines = Deadlines()
        self._heads: dict[tuple[Field, ...], Head] = {}
        self.sent_bytes = 0
        self.flush_count = 0
        """Incremented each time the connections' output is flushed."""
        self.has_tenants: Callable[[], bool] = lambda: False
        """See `Server.has_tenants`."""
        self.routes: dict[str, Route] = {path: UnaryRoute(path, handler) for path, handler in unary.items()}
        self.routes.update({path: StreamRoute(path, open_stream) for path, open_stream in streams.items()})
        self.services = {route.service for route in self.routes.values()}

    def parse_head(self, fields: list[Field] | None) -> Head:
        """Connections share the heads that hold no credentials, since a fleet's clients all send the same ones."""
        if fields is None:
            return parse_request(None, self.find_route)
        key = tuple(fields)
        head = self._heads.get(key)
        if head is None:
            head = parse_request(fields, self.find_route)
            size_bytes = sum([len(name) + len(value) for name, value in fields])
            if size_bytes <= self.limits.head_cache_item_bytes and all(name in COMMON_NAMES for name, _ in fields):
                if len(self._heads) >= _MAX_SHARED_HEADS:
                    self._heads.clear()
                self._heads[key] = head
        return head

    def find_route(self, path: str) -> Route | Rejection:
        route = self.routes.get(path) or self.routes.get(route_of(path))
        if route is not None:
            return route
        service, slash, method = path.removeprefix("/").rpartition("/")
        if not slash:
            return Rejection(Code.UNIMPLEMENTED, f'malformed method name: "{path}"')
        if service in self.services:
            return Rejection(Code.UNIMPLEMENTED, f"unknown method {method} for service {service}")
        return Rejection(Code.UNIMPLEMENTED, f"unknown service {service}")
