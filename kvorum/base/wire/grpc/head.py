"""Parses and validates the headers of a gRPC request. Requests with the same header block share one `Head`."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, NamedTuple

from kvorum.base.wire.grpc import codec
from kvorum.base.wire.http2 import hpack
from kvorum.base.wire.peer import user_agent_of
from kvorum.errors import Code

_FORBIDDEN: Final = frozenset(
    (b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade")
)  # RFC 9113, section 8.2.2
_PSEUDO: Final = frozenset((b":method", b":scheme", b":path", b":authority"))
_TRANSPORT: Final = frozenset(
    (
        b"content-type",
        b"te",
        b"user-agent",
        b"content-length",
        b"grpc-encoding",
        b"grpc-accept-encoding",
        b"grpc-timeout",
        b"grpc-message-type",
        b"host",
    )
)
_find_bad_value_octet: Final = re.compile(rb"[\0\r\n]").search
_is_valid_name: Final = re.compile(rb"[^A-Z ][^A-Z :]*").fullmatch
_LENGTH_DIGITS: Final = 19
NOT_GRPC: Final = 415
"""The HTTP status for a content type that is not gRPC's."""


class Rejection(NamedTuple):
    """The trailers-only response to a request that never reaches a handler."""

    code: int
    text: str
    http_status: int = 200
    fields: tuple[hpack.Field, ...] = ()


class HttpRequest(NamedTuple):
    """A plain HTTP request, for servers that have an HTTP handler."""

    method: bytes
    target: bytes
    fields: tuple[hpack.Field, ...]
    """Excludes pseudo-header fields; includes `host` if the request has an authority."""


class Head:
    __slots__ = (
        "authority",
        "content_length",
        "gzip",
        "http",
        "malformed",
        "metadata",
        "path",
        "rejection",
        "route",
        "scheme",
        "timeout_s",
        "trailers",
        "user_agent",
    )

    path: str
    """`/package.Service/Method`."""
    metadata: codec.Metadata
    authority: str
    scheme: bytes
    """As the client has dialed, which a TLS terminator on the path does not change."""
    user_agent: str
    content_length: int | None
    timeout_s: float | None
    """grpc-timeout, from the arrival of the request."""
    gzip: bool
    """Whether the request has grpc-encoding: gzip; the response then uses gzip too."""
    route: object
    malformed: bool
    """An invalid HTTP/2 request (RFC 9113, section 8.1.1), which gets the stream error PROTOCOL_ERROR."""
    trailers: bool
    """A valid block without pseudo-header fields, which may end a request stream."""
    rejection: Rejection | None
    http: HttpRequest | None
    """The plain HTTP request, if `rejection` is for a non-gRPC content type."""

    def with_timeout(self, text: bytes) -> Head:
        head = Head.__new__(Head)
        head.path = self.path
        head.metadata = self.metadata
        head.authority = self.authority
        head.scheme = self.scheme
        head.user_agent = self.user_agent
        head.content_length = self.content_length
        head.gzip = self.gzip
        head.route = self.route
        head.malformed = self.malformed
        head.trailers = self.trailers
        head.rejection = self.rejection
        head.timeout_s = codec.parse_timeout(text)
        head.http = self.http
        if self.http is not None:
            head.http = self.http._replace(fields=(*self.http.fields, (b"grpc-timeout", text)))
        if head.timeout_s is None and head.rejection is None:
            head.rejection = _bad_timeout(text)
            head.route = None
        return head


def _bad_timeout(text: bytes) -> Rejection:
    printable = text.decode("utf-8", "backslashreplace")
    return Rejection(Code.INTERNAL, f'malformed grpc-timeout: "{printable}"', 400)


def _is_valid_field(name: bytes, value: bytes) -> bool:
    """RFC 9113, sections 8.2 and 8.2.1."""
    return (
        _is_valid_name(name) is not None
        and name not in _FORBIDDEN
        and not _find_bad_value_octet(value)
        and (name != b"te" or value == b"trailers")
    )


def parse_request(fields: list[hpack.Field] | None, routes: Callable[[str], object]) -> Head:
    """Parses request headers; `fields` is None if they were too large. `routes` maps a path to a route or Rejection.

    Errors are returned in the head: `malformed`, or `rejection` with the status that grpc-go uses.
    """
    head = Head.__new__(Head)
    head.path = head.authority = head.user_agent = ""
    head.scheme = b""
    head.metadata = codec.NO_METADATA
    head.content_length = head.timeout_s = head.route = head.rejection = head.http = None
    head.gzip = head.malformed = head.trailers = False
    if fields is None:
        head.rejection = Rejection(Code.RESOURCE_EXHAUSTED, "grpc: received header list larger than max")
        return head
    pseudo, regular = _split_fields(head, fields)
    if not pseudo:
        head.trailers = not head.malformed
        return head
    head.user_agent = user_agent_of(regular)
    path = pseudo.get(b":path", b"")
    if head.malformed or b":method" not in pseudo or b":scheme" not in pseudo or not path:
        head.malformed = True
        return head
    lengths = {value for name, value in regular if name == b"content-length"}
    if lengths:
        length = lengths.pop()
        if lengths or not length.isdigit() or len(length) > _LENGTH_DIGITS:
            head.malformed = True
            return head
        head.content_length = int(length)
    head.path = path.decode("utf-8", "surrogateescape")
    head.scheme = pseudo[b":scheme"]
    values = dict(regular)
    head.authority = pseudo.get(b":authority", values.get(b"host", b"")).decode("utf-8", "surrogateescape")
    head.rejection = _check_grpc(head, pseudo[b":method"], values)
    if head.rejection is not None and head.rejection.http_status == NOT_GRPC:
        authority = pseudo.get(b":authority")
        if authority is not None and b"host" not in values:
            regular.append((b"host", authority))
        head.http = HttpRequest(pseudo[b":method"], path, tuple(regular))
    if head.rejection is None:
        _route(head, regular, routes)
    return head


def _split_fields(head: Head, fields: list[hpack.Field]) -> tuple[dict[bytes, bytes], list[hpack.Field]]:
    """Returns the pseudo-headers and the regular fields. An invalid one makes the head `malformed`."""
    pseudo: dict[bytes, bytes] = {}
    regular: list[hpack.Field] = []
    for name, value in fields:
        if name.startswith(b":"):
            if regular or name not in _PSEUDO or name in pseudo or _find_bad_value_octet(value):
                head.malformed = True
            pseudo[name] = value
        else:
            if not _is_valid_field(name, value):
                head.malformed = True
            regular.append((name, value))
    return pseudo, regular


def _route(head: Head, regular: list[hpack.Field], routes: Callable[[str], object]) -> None:
    """Sets the metadata and route of a gRPC request, or its rejection."""
    try:
        head.metadata = codec.decode_metadata([field for field in regular if field[0] not in _TRANSPORT])
    except ValueError as error:
        head.rejection = Rejection(Code.INTERNAL, f"malformed binary metadata in header {str(error)!r}", 400)
        return
    route = routes(head.path)
    if isinstance(route, Rejection):
        head.rejection = route
    else:
        head.route = route


def _check_grpc(head: Head, method: bytes, values: dict[bytes, bytes]) -> Rejection | None:
    content_type = values.get(b"content-type", b"")
    subtype = content_type[len(codec.CONTENT_TYPE) :]
    if not content_type.lower().startswith(codec.CONTENT_TYPE) or subtype[:1] not in (b"", b"+", b";"):
        printable = content_type.decode("utf-8", "backslashreplace")
        return Rejection(Code.INVALID_ARGUMENT, f'invalid gRPC request content-type "{printable}"', NOT_GRPC)
    if method != b"POST":
        printable = method.decode("utf-8", "backslashreplace")
        text = f'Received a HEADERS frame with :method "{printable}" which should be POST'
        return Rejection(Code.INTERNAL, text, 405)
    timeout = values.get(b"grpc-timeout")
    if timeout is not None:
        head.timeout_s = codec.parse_timeout(timeout)
        if head.timeout_s is None:
            return _bad_timeout(timeout)
    encoding = values.get(b"grpc-encoding", b"identity")
    if encoding == b"gzip":
        head.gzip = True
    elif encoding != b"identity":
        printable = encoding.decode("utf-8", "backslashreplace")
        return Rejection(
            Code.UNIMPLEMENTED,
            f'grpc: Decompressor is not installed for grpc-encoding "{printable}"',
            fields=((b"grpc-accept-encoding", b"identity,gzip"),),
        )
    return None
