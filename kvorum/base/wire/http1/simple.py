"""The fast path of HTTP/1.1, for a plain request that arrives whole. h11 takes ten times as long.

It accepts a strict subset of what h11 accepts, with the same result. Everything else, including every error, is h11's.
"""

import re
from collections.abc import Sequence
from functools import lru_cache
from http import HTTPStatus
from typing import Final, NamedTuple

from kvorum.base.wire.dates import http_date

Headers = Sequence[tuple[bytes, bytes]]

REASONS: Final = {status.value: status.phrase.encode() for status in HTTPStatus}

_MAX_HEAD_BYTES: Final = 4096
_FIELD: Final = rb"([-_0-9a-zA-Z]+): ([!-~][ -~]*+)(?<! )\r\n"
_HEAD: Final = re.compile(rb"(GET|PUT|POST|DELETE) (/[!-~]*+) HTTP/1\.1\r\n((?:%b)+)\r\n" % _FIELD)
_FIELDS: Final = re.compile(_FIELD)
_H11_ONLY_FIELDS: Final = frozenset((b"transfer-encoding", b"expect", b"upgrade"))
_FORBIDDEN: Final = re.compile(rb"[\r\n\0]")
_NO_BODY: Final = (204, 304)


class SimpleRequest(NamedTuple):
    """Header names are in lower case."""

    method: bytes
    target: bytes
    headers: Headers
    body: bytes


def parse(data: bytes, max_head_bytes: int) -> SimpleRequest | None:
    """The request, if `data` is exactly one simple request that leaves the connection open."""
    head = _HEAD.match(data, 0, min(max_head_bytes, _MAX_HEAD_BYTES))
    if head is None:
        return None
    method, target, block = head.group(1, 2, 3)
    headers, body_bytes = _parse_fields(block)
    body = data[head.end() :]
    return tuple.__new__(SimpleRequest, (method, target, headers, body)) if len(body) == body_bytes else None


@lru_cache(256)
def _parse_fields(block: bytes) -> tuple[Headers, int]:
    """The fields, and the body's length or -1 if the request is not simple. A client repeats its fields."""
    headers = tuple((name.lower(), value) for name, value in _FIELDS.findall(block))
    by_name = dict(headers)
    length = by_name.get(b"content-length", b"0")
    is_simple = (
        len(by_name) == len(headers)
        and b"host" in by_name
        and _H11_ONLY_FIELDS.isdisjoint(by_name)
        and by_name.get(b"connection", b"keep-alive").lower() == b"keep-alive"
        and length.isdigit()
        and len(length) < 10
    )
    return headers, int(length) if is_simple else -1


class ResponseHead(NamedTuple):
    data: bytes
    is_chunked: bool
    closes: bool


def response_head(status: int, headers: Headers, unix_s: float) -> ResponseHead:
    """The body is chunked unless it has a length. Raises ValueError for a field that would split the response."""
    lines, is_chunked, closes = [status_and_date_lines(status, int(unix_s))], status not in _NO_BODY, False
    for field in headers:
        line, framing_name = _encode_field(*field)
        lines.append(line)
        if framing_name:
            is_chunked &= framing_name != b"content-length"
            closes |= framing_name == b"connection" and b"close" in field[1].lower()
    if is_chunked:
        lines.append(b"Transfer-Encoding: chunked\r\n")
    lines.append(b"\r\n")
    return tuple.__new__(ResponseHead, (b"".join(lines), is_chunked, closes))


def encode_lines(headers: Headers) -> bytes:
    """The lines for `EncodedFields`. Raises ValueError as `response_head`."""
    return b"".join(_encode_field(*field)[0] for field in headers)


@lru_cache(256)
def _encode_field(name: bytes, value: bytes) -> tuple[bytes, bytes]:
    """A field's line, and its name if it concerns the framing. Most responses repeat most fields."""
    if _FORBIDDEN.search(name + value):
        raise ValueError(f"invalid header field: {name!r}: {value!r}")
    framing_name = name.lower()
    line = b"" if framing_name == b"transfer-encoding" else b"%b: %b\r\n" % (name, value)
    return line, framing_name if framing_name in (b"content-length", b"connection") else b""


@lru_cache(16)
def status_and_date_lines(status: int, unix_s: int) -> bytes:
    return b"HTTP/1.1 %d %b\r\ndate: %b\r\n" % (status, REASONS.get(status, b""), http_date(unix_s))
