"""Protects a port from the web pages in its users' browsers: CORS and the Host header (J28-J30).

A page of another site can send requests to any address that its browser reaches. With DNS rebinding, its own host name
leads there, so that the browser takes the server for the page's origin. Only the Host header reveals that.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable
from typing import Final, NamedTuple

from kvorum.base.net.origins import ANY
from kvorum.base.net.urls import is_ip
from kvorum.base.wire.exchange import NO_SNIFF, TEXT, Exchange, Fields, Request, field_value

REBINDING_TEXT: Final = """\
The server does not accept this Host header.

Use a host name listed in --host-whitelist (such as --host-whitelist {host!r}), or connect over TLS.
The check protects browsers on this network against DNS rebinding: CVE-2018-5702.
"""

BROWSER_HOST_TEXT: Final = """\
The server does not accept the host name {host!r} from a browser.

Use its IP address, localhost or a name from its flags, or connect over TLS. To allow this name, set --host-whitelist to
it and to all other hosts that HTTP clients use. The check protects browsers against DNS rebinding: CVE-2018-5702.
"""

CROSS_ORIGIN_TEXT: Final = "cross-origin request rejected: the origin is not listed in --cors\n"

_ALLOWED: Final = (
    (b"Access-Control-Allow-Headers", b"accept, content-type, authorization"),
    (b"Access-Control-Allow-Methods", b"POST, GET, OPTIONS, PUT, DELETE"),
)
_ALLOW_ORIGIN: Final = b"Access-Control-Allow-Origin"
ANY_ORIGIN: Final = (*_ALLOWED, (_ALLOW_ORIGIN, ANY.encode()))
_VARY: Final = ((b"Vary", b"Origin"),)
"""Without it, a cache could give one origin's permission, or the lack of it, to another."""

_MONITORING_TARGET: Final = re.compile(r"/(version|(proxy/)?(health|metrics)|(livez|readyz)(/\w+)?)(\?.*)?")
"""These reveal no keys and change nothing. Some probes call them with a browser's user agent."""


class HttpAccess:
    """The rules of --cors and --host-whitelist for one listener. With `*`, each allows everything.

    Without `cors`, a browser gets no CORS headers, and other clients get `default_headers`. Without `hosts`, a browser
    must use an IP address, localhost, or a name for which `is_own_host` holds; that function gets the Host header.
    """

    def __init__(
        self,
        *,
        cors: Collection[str] = (),
        hosts: Collection[str] = (),
        tls: bool = False,
        is_own_host: Callable[[str], bool] = lambda _host: False,
        default_headers: Fields = ANY_ORIGIN,
    ) -> None:
        self._origins = frozenset(cors)
        self._hosts = None if tls or not hosts or ANY in hosts else frozenset(hosts)
        self._checks_browser_host = not (tls or hosts)
        self._is_own_host = is_own_host
        self._denied: Fields = _VARY if cors or default_headers else ()
        """The headers of a response that allows no other origin."""
        self._default_headers = (*default_headers, *self._denied)

    def admit(self, exchange: Exchange) -> Request | None:
        """Returns the request with its CORS response headers, or None if a response was already sent."""
        is_from_page = _is_from_page(exchange)
        if not self.admit_host(exchange, is_from_page):
            return None
        cors_headers = self._cors_headers(exchange, is_from_page)
        if exchange.method == "OPTIONS":
            exchange.respond(200, cors_headers, b"")
            return None
        request = Request(exchange, cors_headers)
        # Browsers send a text/plain POST and a WebSocket handshake without a preflight, so omitting the CORS headers
        # does not keep them from being executed.
        if is_from_page and cors_headers == self._denied and _may_write(request) and request.is_cross_origin:
            request.text(403, CROSS_ORIGIN_TEXT)
            return None
        return request

    def admit_host(self, exchange: Exchange, is_from_page: bool) -> bool:
        """Returns whether the Host header is allowed, and otherwise responds."""
        rejection = self._host_rejection(exchange, is_from_page)
        if rejection:
            exchange.respond(421, (TEXT, NO_SNIFF), rejection.encode())
        return not rejection

    def _host_rejection(self, exchange: Exchange, is_from_page: bool) -> str:
        """The text that rejects the request's Host header, or an empty one."""
        if self._hosts is not None:
            host = host_name(field_value(exchange.headers, b"host") or "")
            return "" if host.lower() in self._hosts else REBINDING_TEXT.format(host=host)
        if not (is_from_page and self._checks_browser_host):
            return ""
        header = field_value(exchange.headers, b"host") or ""
        host = _normalize(header)
        is_allowed = host == "localhost" or is_ip(host) or self._is_own_host(header)
        return "" if is_allowed else BROWSER_HOST_TEXT.format(host=host)

    def _cors_headers(self, exchange: Exchange, is_from_page: bool) -> Fields:
        if not self._origins:
            return self._denied if is_from_page else self._default_headers
        if ANY in self._origins:
            return ANY_ORIGIN
        origin = field_value(exchange.headers, b"origin")
        if origin is None or origin not in self._origins:
            return self._denied
        return (*_ALLOWED, (_ALLOW_ORIGIN, origin.encode()), *_VARY)


class RebindingGuard(NamedTuple):
    """The router of a read-only port. It checks only browsers, because --host-whitelist must not lock out peers."""

    access: HttpAccess
    serve: Callable[[Exchange], None]

    def handle(self, exchange: Exchange) -> None:
        if not _is_from_page(exchange) or self.access.admit_host(exchange, is_from_page=True):
            self.serve(exchange)


def one_of(addresses: Iterable[str]) -> Callable[[str], bool]:
    """Returns a function that tells whether a Host header names one of these hosts, addresses or URLs."""
    names = {_normalize(address.rpartition("://")[2].partition("/")[0]) for address in addresses} - {""}
    return lambda host: _normalize(host) in names


def _normalize(host: str) -> str:
    return host_name(host).strip("[]").removesuffix(".").lower()


def _is_from_page(exchange: Exchange) -> bool:
    return _is_browser(exchange.headers) and not _is_monitoring(exchange)


def _is_browser(headers: Fields) -> bool:
    """A page cannot remove the first two fields, but a browser omits both from a GET to a name without TLS."""
    for name, value in headers:
        if name in (b"origin", b"sec-fetch-site") or (name == b"user-agent" and value.startswith(b"Mozilla/")):
            return True
    return False


def _is_monitoring(exchange: Exchange) -> bool:
    return exchange.method in ("GET", "HEAD", "OPTIONS") and _MONITORING_TARGET.fullmatch(exchange.target) is not None


def _may_write(request: Request) -> bool:
    return request.method not in ("GET", "HEAD") or request.header(b"upgrade") is not None


def host_name(host: str) -> str:
    """Strips the port from a Host header, and with it the brackets of an IPv6 address."""
    if host.startswith("["):
        address, closed, port = host[1:].partition("]")
        return address if closed and port.startswith(":") else host
    name, colon, _ = host.rpartition(":")
    return name if colon and ":" not in name else host
