"""HTTP access control on the client port: CORS and the Host header whitelist (J28-J30)."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from kvorum.base.wire.exchange import NO_SNIFF, TEXT, Exchange, Fields, Request, field_value

ANY: Final = "*"

REBINDING_TEXT: Final = """\
The server does not accept this Host header.

Use a host name listed in --host-whitelist (such as --host-whitelist {host!r}), or connect over TLS.
The check protects browsers on this network against DNS rebinding: CVE-2018-5702.
"""

CROSS_ORIGIN_TEXT: Final = "cross-origin request rejected: the origin is not listed in --cors\n"

_ALLOWED: Final = (
    (b"Access-Control-Allow-Headers", b"accept, content-type, authorization"),
    (b"Access-Control-Allow-Methods", b"POST, GET, OPTIONS, PUT, DELETE"),
)
_ALLOW_ORIGIN: Final = b"Access-Control-Allow-Origin"
_ANY_ORIGIN: Final = (*_ALLOWED, (_ALLOW_ORIGIN, ANY.encode()))


class HttpAccess:
    """The rules of --cors and --host-whitelist. Empty, or with `*`, each allows everything."""

    def __init__(self, *, cors: Collection[str] = (), hosts: Collection[str] = (), tls: bool = False) -> None:
        self._origins = None if not cors or ANY in cors else frozenset(cors)
        self._hosts = None if tls or not hosts or ANY in hosts else frozenset(hosts)

    def admit(self, exchange: Exchange) -> Request | None:
        """Returns the request with its CORS response headers, or None if a response was already sent."""
        if self._hosts is not None:
            host = host_name(field_value(exchange.headers, b"host") or "")
            if host not in self._hosts:
                exchange.respond(421, (TEXT, NO_SNIFF), REBINDING_TEXT.format(host=host).encode())
                return None
        cors_headers = _ANY_ORIGIN if self._origins is None else _cors_headers(exchange, self._origins)
        if exchange.method == "OPTIONS":
            exchange.respond(200, cors_headers, b"")
            return None
        request = Request(exchange, cors_headers)
        # Browsers send a text/plain POST and a WebSocket handshake without a preflight, so omitting the CORS headers
        # does not keep them from being executed.
        if not cors_headers and _may_write(request) and request.is_cross_origin:
            request.text(403, CROSS_ORIGIN_TEXT)
            return None
        return request


def _cors_headers(exchange: Exchange, origins: Collection[str]) -> Fields:
    origin = field_value(exchange.headers, b"origin")
    return (*_ALLOWED, (_ALLOW_ORIGIN, origin.encode())) if origin is not None and origin in origins else ()


def _may_write(request: Request) -> bool:
    return request.method not in ("GET", "HEAD") or request.header(b"upgrade") is not None


def host_name(host: str) -> str:
    """Strips the port from a Host header, and with it the brackets of an IPv6 address."""
    if host.startswith("["):
        address, closed, port = host[1:].partition("]")
        return address if closed and port.startswith(":") else host
    name, colon, _ = host.rpartition(":")
    return name if colon and ":" not in name else host
