"""Parses and validates listen and advertise URLs, with etcd's error messages."""

import re
import socket
from typing import Final, NamedTuple

from kvorum.base.quoting import quoted

# Compiled on first use: the client imports this module, but rarely needs its patterns.
_SPLIT: Final = r"(?s)(?:([A-Za-z][A-Za-z0-9+.\-]*):)?(?://([^/?#]*))?([^?#]*)(.*)"
_PORT: Final = r"(?::[0-9]*)?"

quote: Final = quoted


class Url(NamedTuple):
    """A listen or advertise URL: `scheme://host[path]`.

    `host` is the part between `//` and the path: `127.0.0.1:2379`, `[::1]:2379`, or the start of a socket file's name.
    `path` is empty except for Unix sockets.
    """

    scheme: str
    host: str
    path: str = ""

    def __str__(self) -> str:
        return f"{self.scheme}://{self.host}{self.path}"

    @property
    def is_unix(self) -> bool:
        return self.scheme in ("unix", "unixs")

    @property
    def is_secure(self) -> bool:
        return self.scheme in ("https", "unixs")

    @property
    def socket_path(self) -> str:
        """The path of a Unix socket, which may be relative: the URL's host plus its path."""
        assert self.is_unix
        return self.host + self.path

    @property
    def address(self) -> tuple[str, str]:
        """Host without brackets, and port, of an http or https URL."""
        assert not self.is_unix
        parts = split_host_port(self.host)
        assert parts is not None
        return parts


def split_host_port(text: str) -> tuple[str, str] | None:
    """Split `host:port` or `[v6]:port`; None if it is malformed."""
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket or not rest.startswith(":") or ":" in rest[1:] or "[" in host:
            return None
        return host, rest[1:]
    host, colon, port = text.rpartition(":")
    if not colon or ":" in host or "[" in host or "]" in host:
        return None
    return host, port


def is_ip(host: str) -> bool:
    return ip_text(host) is not None


def ip_text(host: str) -> str | None:
    """The canonical form of an IP address (`::1` for `0:0::01`); None if it is not one."""
    for family in (socket.AF_INET, socket.AF_INET6):
        try:
            return socket.inet_ntop(family, socket.inet_pton(family, host))
        except OSError, ValueError:
            continue
    return None


def parse_url(text: str) -> Url:
    """Parse a listen or advertise URL. Raises ValueError with etcd's message (S22)."""
    text = text.strip()
    match = re.fullmatch(_SPLIT, text)
    assert match is not None, "every part of the pattern is optional"
    scheme, host, path, _ = match.groups()
    if any(ord(char) < 0x20 or ord(char) == 0x7F for char in text):
        raise ValueError(f"parse {quote(text)}: net/url: invalid control character in URL")
    if scheme is None and host is None and ":" in path.partition("/")[0]:
        segment = path.partition("/")[0]
        if segment.startswith(":"):
            raise ValueError(f"parse {quote(text)}: missing protocol scheme")
        raise ValueError(f"parse {quote(text)}: first path segment in URL cannot contain colon")
    host = host or ""
    if " " in host:
        raise ValueError(f'parse {quote(text)}: invalid character " " in host name')
    _, bracket, after = host.rpartition("]")
    port = after if bracket else host[host.rfind(":") :] if ":" in host else ""
    if re.fullmatch(_PORT, port) is None:
        raise ValueError(f"parse {quote(text)}: invalid port {quote(port)} after host")
    scheme = (scheme or "").lower()
    if scheme in ("http", "https"):
        if split_host_port(host) is None:
            raise ValueError(f'URL address does not have the form "host:port": {text}')
        if path:
            raise ValueError(f"URL must not contain a path: {text}")
    elif scheme not in ("unix", "unixs"):
        raise ValueError(f"URL scheme must be http, https, unix, or unixs: {text}")
    return Url(scheme, host, path)


def parse_urls(text: str) -> tuple[Url, ...]:
    """Parse a comma-separated list, deduplicated and sorted. Raises ValueError as `parse_url`."""
    if not text:
        return ()
    return tuple(sorted({parse_url(part) for part in text.split(",")}, key=str))


def is_mistyped_ip(host: str) -> bool:
    """Whether a host such as 10.0.0.256 starts and ends with a number, but is no IP address."""
    labels = host.removeprefix("*.").rstrip(".").split(".")
    return labels[0].isdigit() and labels[-1].isdigit() and not ip_text(host)


def is_authority(text: str) -> bool:
    """Whether the text is HOST or HOST:PORT, as a client sends it in a request."""
    match = re.fullmatch(r"(?:([\w-]+(?:\.[\w-]+)*\.?)|\[(.+)\])(?::([1-9]\d{0,4}))?", text, re.ASCII)
    if match is None or int(match[3] or 0) > 65535:
        return False
    return not is_mistyped_ip(match[1]) if match[1] else bool(ip_text(match[2]))


_HOST_NAME: Final = r"[A-Za-z0-9_]([A-Za-z0-9_.-]{0,251}[A-Za-z0-9_.])?"


def parse_host_port(text: str, default_port: int) -> tuple[str, int]:
    """The host and port of `HOST` or `HOST:PORT`. Raises ValueError, also if there is no port above this one."""
    host, port = split_host_port(text) or (text.removeprefix("[").removesuffix("]"), str(default_port))
    is_valid_port = port.isascii() and port.isdigit() and len(port) <= 5 and 0 < int(port) < 65535
    if not (is_valid_port and (ip_text(host) or re.fullmatch(_HOST_NAME, host))):
        raise ValueError(text)
    return ip_text(host) or host.lower(), int(port)
