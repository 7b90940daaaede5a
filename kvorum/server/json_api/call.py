"""Header conversion, error responses and limits shared by the JSON gateway's unary and streaming calls."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

import orjson

from kvorum.base.runtime.side_thread import RunInThread
from kvorum.base.timers import CallLater
from kvorum.base.wire.exchange import JSON, Fields, Request
from kvorum.base.wire.grpc import codec
from kvorum.errors import Code
from kvorum.server.bodies import BodyTransfers
from kvorum.server.json_api import messages as json_messages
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

    @property
    def max_json_bytes(self) -> int:
        """The maximum JSON size of a message, allowing for base64 (4/3) and escapes."""
        return 2 * self.message_bytes + 65_536


def request_message(objects: JsonObjectSplitter, route: JsonRoute) -> bytes:
    """Converts the first object in a unary request's body to protobuf (J9, J10). Raises JsonError."""
    message = route.request()
    text = objects.next()
    if text is not None:
        json_messages.decode(json_messages.parse(text), message)
    elif objects.has_leftover:
        raise JsonError("unexpected end of JSON input")
    return message.SerializeToString()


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


def http_status_of(code: int) -> int:
    return HTTP_STATUS.get(Code(code), 500) if code in Code._value2member_map_ else 500


def respond_with_error(request: Request, code: int, text: str) -> None:
    """Sends an error response (J14)."""
    headers: tuple[tuple[bytes, bytes], ...] = (JSON,)
    if code == Code.UNAUTHENTICATED:
        headers = (JSON, (b"WWW-Authenticate", _LINE_BREAKS.sub(" ", text).encode("ascii", "replace")))
    request.respond(http_status_of(code), headers, error_body(code, text))


def error_body(code: int, text: str) -> bytes:
    return orjson.dumps({"code": int(code), "message": text})
