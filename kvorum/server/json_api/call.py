"""Header conversion, error responses, limits and counting shared by the JSON gateway's unary and streaming calls."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from kvorum.base import compact_json
from kvorum.base.runtime.side_thread import RunInThread
from kvorum.base.timers import CallLater, Timer
from kvorum.base.wire.exchange import JSON, Fields, Request
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.routes import Route
from kvorum.errors import Code
from kvorum.server.bodies import BodyTransfers
from kvorum.server.json_api import messages as json_messages
from kvorum.server.json_api.fan_out import FanOutLimit
from kvorum.server.json_api.messages import JsonError
from kvorum.server.json_api.objects import JsonObjectSplitter
from kvorum.server.json_api.routes import JsonRoute

HTTP_STATUS: Final = {
    Code.OK: 200,
    Code.CANCELLED: 499,
    Code.UNKNOWN: 500,
    Code.INVALID_ARGUMENT: 400,
    Code.DEADLINE_EXCEEDED: 504,
    Code.NOT_FOUND: 404,
    Code.ALREADY_EXISTS: 409,
    Code.PERMISSION_DENIED: 403,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.FAILED_PRECONDITION: 400,
    Code.ABORTED: 409,
    Code.OUT_OF_RANGE: 400,
    Code.UNIMPLEMENTED: 501,
    Code.INTERNAL: 500,
    Code.UNAVAILABLE: 503,
    Code.DATA_LOSS: 500,
    Code.UNAUTHENTICATED: 401,
}
"""The HTTP status by the gRPC code (J15)."""

REPLY_HEADERS: Final[Fields] = (JSON, (b"Grpc-Metadata-Content-Type", b"application/grpc"))
"""The headers of every response (J13)."""

_METADATA_PREFIX: Final = b"grpc-metadata-"
_FORWARDED_HEADERS: Final = (b"authorization", b"traceparent", b"tracestate")
_LINE_BREAKS: Final = re.compile(r"[\r\n]+")


class JsonHead(NamedTuple):
    """A JSON call's headers in the form that services get from `kvorum.base.wire` for gRPC (J21, J22)."""

    path: str
    metadata: codec.Metadata
    timeout_s: float | None
    authority: str
    gzip: bool = False


class Traffic:
    """Byte counters for the metrics. Messages count with their gRPC size."""

    __slots__ = ("received_bytes", "sent_bytes")

    def __init__(self) -> None:
        self.received_bytes = 0
        self.sent_bytes = 0


THREAD_THRESHOLD_BYTES: Final = 64 * 1024
"""Larger responses are converted to JSON in a thread: 64 KiB of small keys take 1.3 ms, and 10,000 keys 30 ms, of which
one library call holds the GIL for 1 ms."""

LARGE_BODY_BYTES: Final = 1 << 20
"""Larger JSON is written as the client reads it."""


class CallSettings(NamedTuple):
    """Settings shared by all JSON calls. `message_bytes` limits a request message, as in gRPC (P4)."""

    call_later: CallLater
    run_in_thread: RunInThread
    message_bytes: int
    traffic: Traffic
    bodies: BodyTransfers
    json: compact_json.JsonLibrary
    fan_out: FanOutLimit

    @property
    def max_json_bytes(self) -> int:
        """The maximum JSON size of a message, allowing for base64 (4/3) and escapes."""
        return 2 * self.message_bytes + 65_536


class GatewayCall[R: Route]:
    """The request, deadline and counts of a unary or streaming call."""

    __slots__ = ("_grpc_route", "_is_counted", "_objects", "_request", "_route", "_settings", "_timer", "head", "peer")

    def __init__(self, settings: CallSettings, request: Request, route: JsonRoute, head: JsonHead, grpc_route: R):
        self._settings = settings
        self._request = request
        self._route = route
        self.head = head
        self._grpc_route = grpc_route
        self.peer = request.exchange.peer
        self._objects = JsonObjectSplitter(settings.max_json_bytes)
        self._is_counted = False
        self._timer: Timer | None = None
        if head.timeout_s is not None:
            self._timer = settings.call_later(head.timeout_s, self._on_deadline)

    def _on_deadline(self) -> None:
        raise NotImplementedError

    def _fail(self, code: int, text: str) -> None:
        """Fails the call from the gateway's side."""
        raise NotImplementedError

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _take_only_message(self) -> bytes | None:
        """Converts the first object of the body to protobuf (J9, J10). None if that has failed the call."""
        message = self._route.request()
        try:
            if (text := self._objects.next()) is not None:
                json_messages.decode(json_messages.parse(text, self._settings.json), message)
            elif self._objects.has_leftover:
                raise JsonError("unexpected end of JSON input")
        except JsonError as error:
            self._fail(Code.INVALID_ARGUMENT, str(error))
            return None
        self._count_start()
        return message.SerializeToString()

    def _accept(self, message: bytes) -> bool:
        """Counts a request message, or fails the call if it is too large."""
        if len(message) > self._settings.message_bytes:
            self._fail(*too_large_status(len(message), self._settings.message_bytes))
            return False
        self._grpc_route.received += 1
        self._settings.traffic.received_bytes += len(message)
        return True

    def _count_start(self) -> None:
        self._is_counted = True
        self._grpc_route.started += 1

    def _count_end(self, code: int) -> None:
        if not self._is_counted:
            return
        if code == Code.OK:
            self._grpc_route.ok += 1
        else:
            self._grpc_route.count_failed(code)


def too_large_status(size_bytes: int, limit_bytes: int) -> tuple[int, str]:
    """The status for an oversized request (P4)."""
    return Code.RESOURCE_EXHAUSTED, f"grpc: received message larger than max ({size_bytes} vs. {limit_bytes})"


def metadata_of(headers: Fields) -> codec.Metadata:
    """Converts `Authorization`, trace context (HT28) and `Grpc-Metadata-*` headers to gRPC metadata.

    Raises ValueError with the name of a `-bin` header that is not valid base64.
    """
    fields = []
    for name, value in headers:
        if name in _FORWARDED_HEADERS:
            fields.append((name, value))
        elif name.startswith(_METADATA_PREFIX) and len(name) > len(_METADATA_PREFIX):
            fields.append((name[len(_METADATA_PREFIX) :], value))
    return codec.decode_metadata(fields) if fields else codec.NO_METADATA


def head_of(request: Request, path: str, timeout_s: float | None) -> JsonHead | None:
    """The head of a call to this gRPC path. None if it has responded with an error."""
    try:
        return JsonHead(path, metadata_of(request.exchange.headers), timeout_s, request.header(b"host") or "")
    except ValueError as error:
        respond_with_error(request, Code.INVALID_ARGUMENT, f"invalid binary header {error}")
        return None


def http_status_of(code: int) -> int:
    return HTTP_STATUS.get(Code(code), 500) if code in Code._value2member_map_ else 500


def respond_with_error(request: Request, code: int, text: str) -> None:
    """Sends an error response (J14)."""
    headers: tuple[tuple[bytes, bytes], ...] = (JSON,)
    if code == Code.UNAUTHENTICATED:
        headers = (JSON, (b"WWW-Authenticate", _LINE_BREAKS.sub(" ", text).encode("ascii", "replace")))
    request.respond(http_status_of(code), headers, error_body(code, text))


def error_body(code: int, text: str) -> bytes:
    return compact_json.dumps({"code": int(code), "message": text})
