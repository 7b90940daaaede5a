"""The JSON gateway: serves POST /v3/... as the corresponding gRPC call (J1-J26).

It calls the services' handlers directly, with a call or stream of its own. See `messages` for marshalling,
`routes` for paths, `stream` for streaming and `socket` for WebSockets. Calls count in the gRPC metrics, as in etcd,
whose gateway is a gRPC client.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from kvorum.base.compact_json import JsonLibrary
from kvorum.base.protocol import methods
from kvorum.base.runtime.lazy_imports import LOAD_ERRORS
from kvorum.base.runtime.side_thread import RunInThread
from kvorum.base.timers import CallLater
from kvorum.base.wire.admission.accounts import COUNTED_REQUEST_BYTES
from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.exchange import Request
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.reply_budget import MEDIUM_REPLY_BYTES
from kvorum.base.wire.routes import Route as CountedRoute
from kvorum.base.wire.routes import StreamOpen, StreamRoute, UnaryHandler, UnaryRoute
from kvorum.errors import REQUEST_TOO_MANY_REQUESTS, Code
from kvorum.server.bodies import BodyTransfers, Upload
from kvorum.server.json_api import messages as json_messages
from kvorum.server.json_api.call import (
    LARGE_BODY_BYTES,
    REPLY_HEADERS,
    THREAD_THRESHOLD_BYTES,
    CallSettings,
    GatewayCall,
    JsonHead,
    Traffic,
    head_of,
    respond_with_error,
    too_large_status,
)
from kvorum.server.json_api.fan_out import FanOutLimit
from kvorum.server.json_api.pieces import JsonWriter, Transcoder
from kvorum.server.json_api.routes import ROUTES, JsonRoute
from kvorum.server.json_api.stream import BodyStream

PREFIX: Final = "/v3/"
BETA_PREFIX: Final = "/v3beta/"

_WAITING_METHODS: Final = frozenset((methods.WATCH, methods.OBSERVE, methods.LOCK, methods.CAMPAIGN))

COMMON_NAME_IGNORED: Final = (
    "CommonName of client sending a request against gateway will be ignored and not used as expected\n"
)
"""The error for clients whose certificate would authenticate them over gRPC but not here (A56)."""


class JsonGateway:
    """The HTTP handler for /v3/. `message_bytes` limits a request message, as in gRPC (P4)."""

    def __init__(
        self,
        *,
        unary: Mapping[str, UnaryHandler],
        streams: Mapping[str, StreamOpen],
        call_later: CallLater,
        run_in_thread: RunInThread,
        message_bytes: int,
        json: JsonLibrary,
        uses_cert_auth: Callable[[], bool] = lambda: False,
        pool: MemoryPool | None = None,
    ) -> None:
        """`uses_cert_auth` returns whether gRPC clients are currently authenticated by their certificate's CN."""
        self._uses_cert_auth = uses_cert_auth
        self.routes: dict[str, CountedRoute] = {path: UnaryRoute(path, handler) for path, handler in unary.items()}
        """The calls that are served, by gRPC path, with their counts."""
        self.routes.update({path: StreamRoute(path, stream_open) for path, stream_open in streams.items()})
        self.traffic = Traffic()
        bodies = BodyTransfers(pool or MemoryPool(call_later, time.monotonic))
        fan_out = FanOutLimit(call_later)
        self._settings = CallSettings(call_later, run_in_thread, message_bytes, self.traffic, bodies, json, fan_out)

    def handle(self, request: Request) -> None:
        """Serves a request whose path begins with /v3/ or /v3beta/ (J16-J18)."""
        if request.exchange.peer.common_name and self._uses_cert_auth():
            request.text(400, COMMON_NAME_IGNORED)
        else:
            self.dispatch(request)

    def dispatch(self, request: Request) -> None:
        """As `handle`, also for a client whose certificate has a common name. Only its token authenticates it."""
        path = request.path
        if path.startswith(BETA_PREFIX):
            path = PREFIX + path[len(BETA_PREFIX) :]
        route = ROUTES.get(path)
        if route is None:
            respond_with_error(request, Code.NOT_FOUND, "Not Found")
            return
        try:
            is_websocket = _is_websocket_upgrade(request)
        except LOAD_ERRORS as error:
            respond_with_error(request, Code.UNAVAILABLE, f"cannot load the WebSocket library: {error}")
            return
        if is_websocket:
            self._open_websocket(request, route)
        elif request.method != "POST":
            respond_with_error(request, Code.UNIMPLEMENTED, "Method Not Allowed")
        else:
            self._start_call(request, route)

    def _open_websocket(self, request: Request, route: JsonRoute) -> None:
        from kvorum.server.json_api.socket import VERSION, BadHandshakeError, JsonSocket, accept

        exchange = request.exchange
        try:
            headers = accept(exchange)
        except BadHandshakeError as error:
            request.text(*error.args, (b"Sec-WebSocket-Version", VERSION.encode()))
            return
        socket = JsonSocket(
            exchange,
            lambda opened: self._start_call(Request(opened), route),
            self._settings.call_later,
            one_message=not route.client_streaming,
            limit_bytes=self._settings.max_json_bytes,
        )
        if not exchange.switch(headers, socket):  # it has a body
            request.text(400, "Bad Request\n")

    def _start_call(self, request: Request, route: JsonRoute) -> None:
        timeout_s = None
        timeout = request.header(b"grpc-timeout")
        if timeout:
            timeout_s = codec.parse_timeout(timeout.encode())
            if timeout_s is None:
                respond_with_error(request, Code.INVALID_ARGUMENT, f"invalid grpc-timeout: {timeout}")
                return
        if (head := head_of(request, route.path, timeout_s)) is None:
            return
        request.exchange.is_finite = route.path not in _WAITING_METHODS
        grpc_route = self.routes.get(route.path)
        if isinstance(grpc_route, StreamRoute):
            BodyStream(self._settings, request, route, head, grpc_route).start()
        elif isinstance(grpc_route, UnaryRoute):
            JsonCall(self._settings, request, route, head, grpc_route).start()
        else:
            service, _, method = route.path[1:].partition("/")
            respond_with_error(request, Code.UNIMPLEMENTED, f"unknown method {method} for service {service}")


def _is_websocket_upgrade(request: Request) -> bool:
    if request.header(b"upgrade") is None:
        return False
    from kvorum.server.json_api.socket import is_websocket_upgrade  # imports a large, rarely needed library

    return is_websocket_upgrade(request.exchange.headers)


class JsonCall(GatewayCall[UnaryRoute], ServerCall):
    """One unary JSON call. It reads the body, and invokes the handler."""

    __slots__ = (
        "_is_last_queued",
        "_on_cancel",
        "_on_writable",
        "_responded",
        "_upload",
        "_writer",
        "hooks",
        "recover",
    )

    def __init__(
        self, settings: CallSettings, request: Request, route: JsonRoute, head: JsonHead, grpc_route: UnaryRoute
    ) -> None:
        super().__init__(settings, request, route, head, grpc_route)
        self._responded = False
        self._on_cancel: Callable[[], None] | None = None
        self._upload: Upload | None = None
        self._writer: JsonWriter | None = None
        """Set while a response is sent in pieces."""
        self._on_writable: Callable[[], None] | None = None
        self._is_last_queued = False
        self.hooks = self.recover = None

    @property
    def is_closed(self) -> bool:
        return self._responded

    def start(self) -> None:
        self._request.exchange.on_disconnect = self._on_disconnect
        self._request.exchange.stream_body(self._on_body, self._on_body_end)

    def _on_body(self, chunk: bytes) -> None:
        if self._responded:
            return
        self._objects.feed(chunk)
        size_bytes = self._objects.buffered_bytes
        settings = self._settings
        if size_bytes > settings.max_json_bytes:
            self.fail(*too_large_status(size_bytes, settings.message_bytes))
        elif size_bytes > COUNTED_REQUEST_BYTES:
            if self._upload is None:
                on_rejected = partial(self.fail, *REQUEST_TOO_MANY_REQUESTS)
                self._upload = Upload(
                    settings.bodies.pool, self._request.exchange, settings.max_json_bytes, on_rejected
                )
            self._upload.on_chunk(size_bytes)

    def _on_body_end(self) -> None:
        if self._responded:
            return
        if self._upload is not None:
            self._upload.on_complete()
        if (message := self._take_only_message()) is not None and self._accept(message):
            self._grpc_route.handler(self, self.head, message)  # type: ignore[arg-type]  # handlers need no more of a head

    def reply(self, message: bytes) -> None:
        self.report_end(0, "", message)
        self._free_request()
        if self._responded:
            return
        self._mark_responded()
        self._grpc_route.ok += 1
        self._settings.traffic.sent_bytes += len(message)
        json = self._settings.json
        if len(message) > THREAD_THRESHOLD_BYTES:
            from_string = self._route.reply.FromString
            self._settings.bodies.hold(self._request.exchange, (message,))
            self._settings.run_in_thread(lambda: json_messages.encode(from_string(message), json), self._respond)
        else:
            self._respond(json_messages.encode(self._route.reply.FromString(message), json))

    def begin_reply(self, size_bytes: int) -> bool:
        """See `ServerCall`. Such a response has no Content-Length."""
        if size_bytes <= MEDIUM_REPLY_BYTES:
            return False
        self._free_request()
        if not self._responded:
            self._end_request()
            exchange = self._request.exchange
            transcoder = Transcoder(self._route.reply, self._settings.json, is_stream=False)
            exchange.start(200, (*self._request.common_headers, *REPLY_HEADERS))
            self._settings.traffic.sent_bytes += size_bytes
            self._writer = JsonWriter(self._settings, exchange, transcoder, lambda: None, self._on_idle)
            self._writer.write(codec.pack_prefix(0, size_bytes))
        return True

    def reply_piece(self, piece: memoryview, is_last: bool) -> None:
        self.report_piece(piece, is_last)
        if self._writer is not None:
            self._is_last_queued = is_last
            self._writer.write(piece)

    def when_writable(self, callback: Callable[[], None]) -> None:
        if self._writer is not None:
            self._on_writable = callback
            if not self._writer.queued_bytes:
                self._on_idle()

    def _on_idle(self) -> None:
        exchange = self._request.exchange
        if self._is_last_queued:
            self._mark_responded()
            self._grpc_route.ok += 1
            exchange.finish()
        elif not exchange.writable:
            exchange.on_writable = self._on_drained
        elif (callback := self._on_writable) is not None:
            self._on_writable = None
            callback()

    def _on_drained(self) -> None:
        if self._writer is not None and not self._writer.queued_bytes:
            self._on_idle()

    def fail(self, code: int, text: str) -> None:
        if not self.has_recovered(code, text):
            self.report_end(code, text)
            self._free_request()
            self._end(*self._grpc_route.client_status(code, text))

    _fail = fail

    def _end(self, code: int, text: str) -> None:
        if not self._responded:
            has_begun = self._writer is not None
            self._mark_responded()
            self._count_end(code)
            if has_begun:
                self._request.exchange.abort()
            else:
                respond_with_error(self._request, code, text)

    def on_abandon(self, on_cancel: Callable[[], None]) -> None:
        if self._responded:  # it has expired or disconnected
            on_cancel()
        else:
            self._on_cancel = on_cancel

    def _on_disconnect(self) -> None:
        if not self._responded:
            on_cancel = self._on_cancel
            self._mark_responded()
            self._count_end(Code.CANCELLED)
            if on_cancel is not None:
                on_cancel()

    def _respond(self, body: bytes) -> None:
        request = self._request
        exchange = self._request.exchange
        self._settings.bodies.hold(exchange, ())
        if len(body) <= LARGE_BODY_BYTES:
            request.respond(200, REPLY_HEADERS, body)
        else:
            exchange.start(200, (*request.common_headers, *REPLY_HEADERS, (b"content-length", b"%d" % len(body))))
            self._settings.bodies.write(exchange, body, exchange.finish)

    def _on_deadline(self) -> None:
        on_cancel = self._on_cancel
        self._end(Code.DEADLINE_EXCEEDED, codec.DEADLINE_TEXT)
        if on_cancel is not None:
            on_cancel()

    def _mark_responded(self) -> None:
        self._responded = True
        self._on_cancel = self._on_writable = self._writer = None  # break the reference cycles
        self._end_request()

    def _free_request(self) -> None:
        """Only once the handler has responded: it holds the request even if the client has left."""
        if self._upload is not None:
            self._upload.charge.resize(0)

    def _end_request(self) -> None:
        if self._upload is not None:
            self._upload.release()
        self._cancel_timer()
