"""The JSON gateway: serves POST /v3/... as the corresponding gRPC call (J1-J26).

It calls the services' handlers directly, acting as their response sink or stream. See `messages` for marshalling,
`routes` for paths, `stream` for streaming and `socket` for WebSockets. Calls count in the gRPC metrics, as in etcd,
whose gateway is a gRPC client.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from kvorum.errors import Code
from kvorum.json import messages as json_messages
from kvorum.json.call import (
    REPLY_HEADERS,
    THREAD_BYTES,
    CallSettings,
    JsonHead,
    Traffic,
    metadata_of,
    refuse,
    request_message,
    too_large,
)
from kvorum.json.messages import JsonError
from kvorum.json.objects import JsonObjects
from kvorum.json.routes import ROUTES, JsonRoute
from kvorum.json.stream import BodyStream
from kvorum.runtime.lazy_imports import LOAD_ERRORS
from kvorum.runtime.side_thread import RunInThread
from kvorum.timers import CallLater, Timer
from kvorum.wire import grpc
from kvorum.wire.exchange import Exchange, Request
from kvorum.wire.routes import Route as CountedRoute
from kvorum.wire.routes import StreamOpen, StreamRoute, UnaryHandler, UnaryRoute

PREFIX: Final = "/v3/"
BETA_PREFIX: Final = "/v3beta/"

NAME_IGNORED: Final = (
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
        names_are_users: Callable[[], bool] = lambda: False,
    ) -> None:
        """`names_are_users` returns whether gRPC clients are currently authenticated by their certificate's CN."""
        self._names_are_users = names_are_users
        self.routes: dict[str, CountedRoute] = {path: UnaryRoute(path, handler) for path, handler in unary.items()}
        """The calls that are served, by gRPC path, with their counts."""
        self.routes.update({path: StreamRoute(path, stream_open) for path, stream_open in streams.items()})
        self.traffic = Traffic()
        self._terms = CallSettings(call_later, run_in_thread, message_bytes, self.traffic)

    def handle(self, request: Request) -> None:
        """Serves a request whose path begins with /v3/ or /v3beta/ (J16-J18)."""
        if request.exchange.peer_common_name and self._names_are_users():
            request.text(400, NAME_IGNORED)
            return
        path = request.path
        if path.startswith(BETA_PREFIX):
            path = PREFIX + path[len(BETA_PREFIX) :]
        route = ROUTES.get(path)
        if route is None:
            refuse(request, Code.NOT_FOUND, "Not Found")
            return
        try:
            is_socket = _asks_for_socket(request)
        except LOAD_ERRORS as error:
            refuse(request, Code.UNAVAILABLE, f"cannot load the WebSocket library: {error}")
            return
        if is_socket:
            self._open_socket(request, route)
        elif request.method != "POST":
            refuse(request, Code.UNIMPLEMENTED, "Method Not Allowed")
        else:
            self._call(request, route)

    def _open_socket(self, request: Request, route: JsonRoute) -> None:
        from kvorum.json.socket import VERSION, BadHandshakeError, JsonSocket, accept

        exchange = request.exchange
        try:
            headers = accept(exchange)
        except BadHandshakeError as error:
            request.text(*error.args, (b"Sec-WebSocket-Version", VERSION.encode()))
            return
        socket = JsonSocket(
            exchange,
            lambda opened: self._call(Request(opened), route),
            self._terms.call_later,
            one_message=not route.client_streaming,
            limit_bytes=self._terms.text_bytes,
        )
        if not exchange.switch(headers, socket):  # it has a body
            request.text(400, "Bad Request\n")

    def _call(self, request: Request, route: JsonRoute) -> None:
        timeout_s = None
        timeout = request.header(b"grpc-timeout")
        if timeout:
            timeout_s = grpc.parse_timeout(timeout.encode())
            if timeout_s is None:
                refuse(request, Code.INVALID_ARGUMENT, f"invalid grpc-timeout: {timeout}")
                return
        try:
            metadata = metadata_of(request.exchange.headers)
        except ValueError as error:
            refuse(request, Code.INVALID_ARGUMENT, f"invalid binary header {error}")
            return
        head = JsonHead(route.path, metadata, timeout_s, request.header(b"host") or "")
        served = self.routes.get(route.path)
        if isinstance(served, StreamRoute):
            BodyStream(self._terms, request, route, head, served).begin()
        elif isinstance(served, UnaryRoute):
            JsonCall(self._terms, request, route, head, served).begin()
        else:
            service, _, method = route.path[1:].partition("/")
            refuse(request, Code.UNIMPLEMENTED, f"unknown method {method} for service {service}")


def _asks_for_socket(request: Request) -> bool:
    if request.header(b"upgrade") is None:
        return False
    from kvorum.json.socket import asks_for_socket  # imports a large, rarely needed library

    return asks_for_socket(request.exchange.headers)


class JsonCall:
    """One unary JSON call. It reads the body, invokes the handler and acts as its response sink."""

    __slots__ = (
        "_answered",
        "_called",
        "_gone",
        "_head",
        "_objects",
        "_request",
        "_route",
        "_served",
        "_terms",
        "_timer",
        "peer",
    )

    def __init__(
        self, terms: CallSettings, request: Request, route: JsonRoute, head: JsonHead, served: UnaryRoute
    ) -> None:
        self._terms = terms
        self._request = request
        self._route = route
        self._head = head
        self._served = served
        self._called = False
        self._objects = JsonObjects(terms.text_bytes)
        self._answered = False
        self._timer: Timer | None = None
        self._gone: Callable[[], None] | None = None
        self.peer = request.exchange.peer

    def begin(self) -> None:
        """Starts the deadline timer and reads the body."""
        if self._head.timeout_s is not None:
            self._timer = self._terms.call_later(self._head.timeout_s, self._on_deadline)
        self._request.exchange.stream_body(self._on_body, self._on_body_end)

    def _on_body(self, chunk: bytes) -> None:
        if self._answered:
            return
        self._objects.feed(chunk)
        if self._objects.buffered_bytes > self._terms.text_bytes:
            self.fail(0, *too_large(self._objects.buffered_bytes, self._terms.message_bytes))

    def _on_body_end(self) -> None:
        if self._answered:
            return
        try:
            message = request_message(self._objects, self._route)
        except JsonError as error:
            self.fail(0, Code.INVALID_ARGUMENT, str(error))
            return
        self._called = True
        self._served.started += 1
        if len(message) > self._terms.message_bytes:
            self.fail(0, *too_large(len(message), self._terms.message_bytes))
        else:
            self._served.received += 1
            self._terms.traffic.received_bytes += len(message)
            # Handlers need only a response sink, not a real connection.
            self._served.handler(self, 0, self._head, message)  # type: ignore[arg-type]

    @property
    def connection(self) -> Exchange:
        """The call's HTTP exchange."""
        return self._request.exchange

    def reply(self, _token: int, message: bytes) -> None:
        """The call succeeded."""
        if self._answered:
            return
        self._end()
        self._served.ok += 1
        self._terms.traffic.sent_bytes += len(message)
        if len(message) > THREAD_BYTES:
            from_string = self._route.reply.FromString
            self._terms.run_in_thread(lambda: json_messages.encode(from_string(message)), self._respond)
        else:
            self._respond(json_messages.encode(self._route.reply.FromString(message)))

    def fail(self, _token: int, code: int, text: str) -> None:
        """The call failed with a gRPC status."""
        if not self._answered:
            self._end()
            if self._called:
                self._served.count_failed(code)
            refuse(self._request, code, text)

    def on_abandon(self, _token: int, gone: Callable[[], None]) -> None:
        """See WaitingSink."""
        self._gone = gone
        self._request.exchange.on_disconnect = self._on_disconnect

    def _on_disconnect(self) -> None:
        if not self._answered:
            gone = self._gone
            self._end()
            self._served.count_failed(Code.CANCELLED)
            assert gone is not None
            gone()

    def _respond(self, body: bytes) -> None:
        self._request.respond(200, REPLY_HEADERS, body)

    def _on_deadline(self) -> None:
        gone = self._gone
        self.fail(0, Code.DEADLINE_EXCEEDED, grpc.DEADLINE_TEXT)
        if gone is not None:
            gone()

    def _end(self) -> None:
        self._answered = True
        self._gone = None  # break the reference cycle, which would never be collected
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
