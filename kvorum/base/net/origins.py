"""Reads the values of --cors and --host-whitelist, and rejects those that no request can match (J28, J30)."""

import re
from collections.abc import Iterable
from ipaddress import IPv6Address
from typing import Final

from kvorum.base.net.urls import is_ip, quote

ANY: Final = "*"

_OPAQUE_ORIGIN: Final = "null"
"""The origin of a local file or a sandboxed frame."""
_HOST: Final = r"[a-z0-9_.-]+|\[[0-9a-f:.]+\]"
_URL: Final = re.compile(
    rf"(?:(?P<scheme>[a-z][a-z0-9+.-]*)://)?(?P<host>{_HOST})(?::(?P<port>[0-9]{{1,5}}))?(?:[/?#].*)?"
)
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_PAGE_SCHEMES: Final = {"ws": "http", "wss": "https"}
"""A WebSocket's origin is that of the page that opens it."""
_MAX_PORT: Final = 65535


def read_origins(entries: Iterable[str]) -> frozenset[str]:
    """Returns the origins of --cors. Raises ValueError for one that no browser sends."""
    origins = _stripped(entries)
    for origin in sorted(origins - {ANY, _OPAQUE_ORIGIN}):
        sent = _as_browser_sends(origin)
        if sent != origin:
            advice = f"write {sent}" if sent else "write SCHEME://HOST[:PORT] in ASCII, without a wildcard"
            raise ValueError(f"--cors: no browser sends the origin {quote(origin)}: {advice}")
    return origins


def _as_browser_sends(text: str) -> str:
    """Returns the origin of a URL in its serialized form (RFC 6454, section 6.2), or "" if it has none."""
    match = _URL.fullmatch(text.lower())
    if match is None:
        return ""
    scheme = match["scheme"] or "https"
    scheme = _PAGE_SCHEMES.get(scheme, scheme)
    host = _serialized_host(match["host"])
    if not host:
        return ""
    origin = f"{scheme}://{host}"
    if match["port"] is None:
        return origin
    port = int(match["port"])
    if port > _MAX_PORT:
        return ""
    return origin if port == _DEFAULT_PORTS.get(scheme) else f"{origin}:{port}"


def _serialized_host(host: str) -> str:
    """Returns an IPv6 address in its shortest form, or "" if it is invalid. Other hosts are unchanged."""
    if not host.startswith("["):
        return host
    try:
        address = IPv6Address(host[1:-1])
    except ValueError:
        return ""
    return host if address.ipv4_mapped else f"[{address}]"  # Python writes a mapped address with dots.


def read_hosts(entries: Iterable[str]) -> frozenset[str]:
    """Returns the hosts of --host-whitelist in lower case. Raises ValueError for one that is more than a host.

    An IPv6 address is returned with and without brackets, because a request's host keeps them if it has no port.
    """
    hosts = frozenset(map(str.lower, _stripped(entries)))
    for host in sorted(hosts - {ANY}):
        if not (is_ip(host) or re.fullmatch(_HOST, host)):
            raise ValueError(
                f"--host-whitelist: no request has the host {quote(host)}: "
                "write a name or an IP address, without a scheme, port or wildcard"
            )
    addresses = {host.strip("[]") for host in hosts if ":" in host}
    return hosts | addresses | {f"[{address}]" for address in addresses}


def _stripped(entries: Iterable[str]) -> frozenset[str]:
    return frozenset(filter(None, map(str.strip, entries)))
