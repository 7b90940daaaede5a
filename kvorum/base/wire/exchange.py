"""The HTTP request and response interface that the HTTP endpoints and the JSON gateway use."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, Protocol
from urllib.parse import parse_qs, unquote, urlsplit

from kvorum.base.wire.peer import Peer
from kvorum.errors import Status

Fields = Sequence[tuple[bytes, bytes]]


class EncodedFields(Sequence[tuple[bytes, bytes]]):
    """Response fields as valid HTTP/1.1 lines, none of which concerns the framing. Encoding the fields one by one takes
    longer than the rest of a small response."""

    __slots__ = ("lines",)

    def __init__(self, lines: bytes) -> None:
        self.lines = lines

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        return (line.partition(b": ")[::2] for line in self.lines.splitlines())

    def __getitem__(self, index: Any) -> Any:
        return list(self)[index]

    def __len__(self) -> int:
        return self.lines.count(b"\n")


class Exchange(Protocol):
    """One request and its response, over HTTP/1.1, HTTP/2 or a WebSocket.

    The transport adds Date and frames the body. It drops writes after the response has finished or the client has
    disconnected.
    """

    method: str
    target: str
    """The path and query as received, or an absolute URL."""
    headers: list[tuple[bytes, bytes]]
    """The request's header fields; names in lower case."""
    on_disconnect: Callable[[], None] | None
    """Called once if the client disconnects before the response is finished."""
    on_writable: Callable[[], None] | None
    """Called when `writable` turned true again."""
    is_finite: bool
    """Set by a handler with `on_disconnect` whose response ends by itself, so that a half-closed client still gets it.
    Otherwise a half-close counts as a disconnect: the two look alike, and a watch or lock must not wait on."""

    @property
    def whole_body(self) -> bytes | None:
        """The request's body, if it arrived with the headers. It need not be streamed then."""

    @property
    def peer(self) -> Peer:
        """The client. It never has an `auth_name`."""

    @property
    def ended(self) -> bool:
        """Whether the response is finished or aborted."""

    @property
    def writable(self) -> bool:
        """False while queued output exceeds the connection's high-water mark."""

    def stream_body(self, on_chunk: Callable[[bytes], None], on_end: Callable[[], None]) -> None:
        """Calls `on_chunk` for each part of the body, then `on_end`, even if the body is empty."""

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...

    def respond(self, status: int, headers: Fields, body: bytes) -> None:
        """Sends a complete response with its length; a HEAD request gets no body."""

    def start(self, status: int, headers: Fields) -> None:
        """Starts a chunked response."""

    def write(self, chunk: bytes) -> None:
        """Sends one chunk immediately."""

    def finish(self) -> None:
        """Finishes a chunked response."""

    def abort(self) -> None:
        """Drops the exchange, so that the client sees an incomplete response. Calls `on_disconnect`."""

    def switch(self, headers: Fields, protocol: asyncio.Protocol) -> bool:
        """Responds with 101 and hands the connection to `protocol`. Returns False, with no effect, if it cannot."""


TEXT: Final = (b"Content-Type", b"text/plain; charset=utf-8")
JSON: Final = (b"Content-Type", b"application/json")
NO_SNIFF: Final = (b"X-Content-Type-Options", b"nosniff")


class Request:
    """An exchange with its parsed target, and the headers (CORS) that every response to it carries."""

    __slots__ = ("_query", "common_headers", "exchange", "method", "path", "raw_path", "raw_query")

    def __init__(self, exchange: Exchange, common_headers: Fields = ()) -> None:
        self.exchange = exchange
        self.method = exchange.method
        self.common_headers = tuple(common_headers)
        self._query: dict[str, list[str]] | None = None
        target = exchange.target
        if target.startswith("/") and not target.startswith("//"):  # `urlsplit` takes 3 us
            self.raw_path, _, self.raw_query = target.partition("#")[0].partition("?")
        else:
            try:
                _, _, self.raw_path, self.raw_query, _ = urlsplit(target)
            except ValueError:  # such as an unfinished IPv6 host in an absolute URL
                self.raw_path = self.raw_query = ""
        self.path = unquote(self.raw_path) if "%" in self.raw_path else self.raw_path

    @property
    def query(self) -> dict[str, list[str]]:
        if self._query is None:
            try:
                self._query = parse_qs(self.raw_query, keep_blank_values=True, max_num_fields=1000)
            except ValueError:
                self._query = {}
        return self._query

    def header(self, name: bytes) -> str | None:
        return field_value(self.exchange.headers, name)

    @property
    def is_cross_origin(self) -> bool:
        """Whether a browser sent this for a page of another origin. Such a page could write keys with the browser's
        client certificate or network access."""
        site = self.header(b"sec-fetch-site")  # browsers send it over TLS, and to localhost
        if site is not None:
            return site not in ("same-origin", "none")
        origin = self.header(b"origin")
        return origin is not None and origin.partition("://")[2].lower() != (self.header(b"host") or "").lower()

    def respond(self, status: int, headers: Fields, body: bytes) -> None:
        self.exchange.respond(status, (*self.common_headers, *headers), body)

    def text(self, status: int, text: str, *headers: tuple[bytes, bytes]) -> None:
        """Responds with plain text, in the format of the API's plain errors."""
        self.respond(status, (*headers, TEXT, NO_SNIFF), text.encode())

    def not_found(self) -> None:
        """Responds to a request that matched no route (HT20)."""
        self.text(404, "404 page not found\n")

    def require_method(self, *methods: str) -> bool:
        """Whether the request has one of these methods; if not, rejects it (HT4)."""
        if self.method in methods:
            return True
        self.text(405, "Method Not Allowed\n", (b"Allow", ",".join(methods).encode()))
        return False


def respond_denied(exchange: Exchange, status: Status) -> None:
    """Rejects any request of a client whose certificate is not accepted, in the format of the JSON API."""
    exchange.respond(
        403, (JSON,), json.dumps({"code": status.code, "message": status.message}, separators=(",", ":")).encode()
    )


def field_value(fields: Fields, name: bytes) -> str | None:
    """The first value of the field `name` (lower-case), or None."""
    for field_name, value in fields:
        if field_name == name:
            return value.decode("utf-8", "replace")
    return None


def field_values(fields: Fields, name: bytes) -> list[str]:
    return [value.decode("utf-8", "replace") for field_name, value in fields if field_name == name]
