"""Decides which parts of a request and a response the proxy passes on (RFC 9110, section 7.6)."""

from typing import Final

import h11

from kvorum.base.net.urls import split_host_port
from kvorum.base.protocol.limits import V2_PROXY_HEADER
from kvorum.base.wire.exchange import Fields, Request, field_values

HOP_BY_HOP: Final = frozenset(
    (
        *(b"connection", b"keep-alive", b"proxy-authenticate", b"proxy-authorization", b"proxy-connection"),
        *(b"te", b"trailer", b"transfer-encoding", b"upgrade"),
    )
)
_DROPPED_REQUEST_HEADERS: Final = HOP_BY_HOP | {b"content-length", b"expect", b"host", b"x-forwarded-for"}
_DROPPED_RESPONSE_HEADERS: Final = HOP_BY_HOP | {b"content-length", b"date"}  # the server adds its own


def upstream_request(
    request: Request, body_bytes: int, default_host: bytes, via: bytes, *, as_cert_user: bool
) -> h11.Request:
    """The client's Host is kept, so that the member's --host-whitelist and origin checks see what the client sent.

    Raises h11.LocalProtocolError for a request that is not valid HTTP.
    """
    exchange = request.exchange
    host = next((value for name, value in exchange.headers if name == b"host"), default_host)
    fields = [(b"Host", host), *_strip_headers(exchange.headers, _DROPPED_REQUEST_HEADERS), (b"Via", via)]
    if not as_cert_user:
        fields.append((V2_PROXY_HEADER.encode(), b"true"))
    chain = [value for name, value in exchange.headers if name == b"x-forwarded-for"]
    if address := split_host_port(exchange.peer.address):
        chain.append(address[0].encode())
    if chain:
        fields.append((b"X-Forwarded-For", b", ".join(chain)))
    if body_bytes or request.method not in ("GET", "HEAD"):
        fields.append((b"Content-Length", b"%d" % body_bytes))
    target = exchange.target
    if not target.startswith("/"):  # an absolute URL
        target = (request.raw_path or "/") + (f"?{request.raw_query}" if request.raw_query else "")
    return h11.Request(method=request.method, target=target.encode("latin-1"), headers=fields)


def response_headers(response: h11.Response, own: Fields) -> Fields:
    """A browser gets the member's CORS headers only if the proxy's `own` ones allow its origin too."""
    fields = _strip_headers(response.headers.raw_items(), _DROPPED_RESPONSE_HEADERS)
    if not any(_is_cors(name) for name, _ in own):
        fields = [(name, value) for name, value in fields if not _is_cors(name)]
    return [*fields, *(field for field in own if not _is_cors(field[0]) and field not in fields)]


def _is_cors(name: bytes) -> bool:
    return name.lower().startswith(b"access-control-")


def is_looped(request: Request, via: bytes) -> bool:
    """Whether this proxy has forwarded the request before."""
    return any(via.decode() in value for value in field_values(request.exchange.headers, b"via"))


def _strip_headers(fields: Fields, names: frozenset[bytes]) -> list[tuple[bytes, bytes]]:
    listed = {
        token.strip() for name, value in fields if name.lower() == b"connection" for token in value.lower().split(b",")
    }
    return [(name, value) for name, value in fields if name.lower() not in names and name.lower() not in listed]
