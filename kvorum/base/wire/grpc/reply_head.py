"""Parses the headers and trailers of a gRPC response."""

from typing import Final

from kvorum.base.wire.grpc import codec
from kvorum.base.wire.http2 import hpack
from kvorum.base.wire.http2.frames import ErrorCode
from kvorum.errors import Code

_TRANSPORT: Final = frozenset(
    (b"content-type", b"grpc-encoding", b"grpc-accept-encoding", b"grpc-status", b"grpc-message", b"trailer", b"date")
)

# grpc/grpc, doc/http-grpc-status-mapping.md.
_CODE_OF_HTTP: Final = {
    400: Code.INTERNAL,
    401: Code.UNAUTHENTICATED,
    403: Code.PERMISSION_DENIED,
    404: Code.UNIMPLEMENTED,
    429: Code.UNAVAILABLE,
    502: Code.UNAVAILABLE,
    503: Code.UNAVAILABLE,
    504: Code.UNAVAILABLE,
}

# doc/PROTOCOL-HTTP2.md, Errors.
_CODE_OF_RESET: Final = {
    ErrorCode.REFUSED_STREAM: Code.UNAVAILABLE,
    ErrorCode.CANCEL: Code.CANCELLED,
    ErrorCode.ENHANCE_YOUR_CALM: Code.RESOURCE_EXHAUSTED,
    ErrorCode.INADEQUATE_SECURITY: Code.PERMISSION_DENIED,
}


class ReplyHead:
    """One decoded block of a reply; shared by all replies with the same block."""

    __slots__ = (
        "content_type",
        "gzip",
        "http_status",
        "is_valid_headers",
        "is_valid_trailers",
        "malformed",
        "metadata",
        "status",
        "text",
        "too_large",
        "unknown_encoding",
    )

    http_status: int | None
    """None: trailers."""
    status: int | None
    """grpc-status."""
    text: str
    """grpc-message."""
    metadata: codec.Metadata
    gzip: bool
    content_type: bytes
    unknown_encoding: str | None
    malformed: bool
    too_large: bool
    """The block was above the size limit; nothing else is known of it."""
    is_valid_headers: bool
    """Precomputed, which saves five comparisons per call."""
    is_valid_trailers: bool


def parse_reply(fields: list[hpack.Field] | None) -> ReplyHead:
    """Parses response headers or trailers; `fields` is None if they exceeded the size limit."""
    head = ReplyHead()
    head.http_status = head.status = head.unknown_encoding = None
    head.text = ""
    head.metadata = codec.NO_METADATA
    head.gzip = head.malformed = False
    head.content_type = b""
    head.too_large = fields is None
    head.is_valid_headers = head.is_valid_trailers = False
    if fields is None:
        return head
    regular = _read_http_status(head, fields)
    _read_grpc_fields(head, regular)
    try:
        head.metadata = codec.decode_metadata([field for field in regular if field[0] not in _TRANSPORT])
    except ValueError:
        head.malformed = True
    is_grpc = head.http_status == 200 and head.content_type.startswith(codec.CONTENT_TYPE)
    head.is_valid_headers = is_grpc and head.unknown_encoding is None and not head.malformed
    head.is_valid_trailers = head.http_status is None and not head.malformed
    return head


def _read_http_status(head: ReplyHead, fields: list[hpack.Field]) -> list[hpack.Field]:
    """Sets `http_status` or `malformed`, and returns the regular fields."""
    regular: list[hpack.Field] = []
    for name, value in fields:
        if name == b":status" and not regular and head.http_status is None and len(value) == 3 and value.isdigit():
            head.http_status = int(value)
        elif name[:1] == b":" or name != name.lower():
            head.malformed = True
        else:
            regular.append((name, value))
    return regular


def _read_grpc_fields(head: ReplyHead, regular: list[hpack.Field]) -> None:
    """Sets the status, its text, the content type and the encoding."""
    for name, value in regular:
        if name == b"grpc-status":
            head.status = int(value) if value.isdigit() and len(value) < 10 else Code.UNKNOWN
        elif name == b"grpc-message":
            head.text = codec.decode_status_message(value)
        elif name == b"content-type":
            head.content_type = value
        elif name == b"grpc-encoding" and value != b"identity":
            head.gzip = value == b"gzip"
            if not head.gzip:
                head.unknown_encoding = value.decode("utf-8", "backslashreplace")


def code_of_http(http_status: int) -> Code:
    return _CODE_OF_HTTP.get(http_status, Code.UNKNOWN)


def code_of_reset(code: int) -> Code:
    return _CODE_OF_RESET.get(ErrorCode(code), Code.INTERNAL) if 0 <= code <= 0xD else Code.INTERNAL
