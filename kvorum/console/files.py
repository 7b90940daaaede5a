"""Serves the web console's static files with security and caching headers."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from enum import Enum
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.wire.exchange import NO_SNIFF, Fields, Request

ROOT: Final = "/console"
FILES: Final = Path(__file__).with_name("static")

TYPES: Final = {
    ".html": b"text/html; charset=utf-8",
    ".css": b"text/css; charset=utf-8",
    ".js": b"text/javascript; charset=utf-8",
    ".svg": b"image/svg+xml",
}

GUARDS: Final = (
    NO_SNIFF,
    (
        b"Content-Security-Policy",
        b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        b"base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    (b"Referrer-Policy", b"no-referrer"),
    (b"Cross-Origin-Opener-Policy", b"same-origin"),
)
"""The console displays untrusted keys and values and can modify data, so only its own scripts may run."""

NO_STORE: Final = (b"Cache-Control", b"no-store")


class ServerKind(Enum):
    """The kind of server that hosts the console, which determines its pages."""

    BY_MEMBER = b"member"
    BY_PROXY = b"proxy"
    TO_TENANTS = b"tenants"
    """A multi-tenant proxy."""


SERVED: Final = b'data-served="%s"'
"""The attribute of index.html that holds the server kind."""


class File(NamedTuple):
    """A static file with its content type and ETag."""

    type: bytes
    tag: bytes
    content: bytes


@cache
def files(served: ServerKind) -> Mapping[str, File]:
    """All files by URL path, loaded at the first request."""
    found = {}
    for path in FILES.iterdir():
        content = path.read_bytes()
        if path.name == "index.html":
            content = content.replace(SERVED % ServerKind.BY_MEMBER.value, SERVED % served.value)
        tag = b'"%s"' % hashlib.sha256(content).hexdigest()[:16].encode()
        found[f"{ROOT}/{path.name}"] = File(TYPES[path.suffix], tag, content)
    found[f"{ROOT}/"] = found[f"{ROOT}/index.html"]
    return found


def redirect_browser(request: Request) -> bool:
    """Redirect a browser from `/` to the console. Returns whether it did; other clients get etcd's 404."""
    if request.path != "/" or request.method not in ("GET", "HEAD"):
        return False
    if "text/html" not in (request.header(b"accept") or "").lower():
        return False
    request.respond(302, ((b"Location", f"{ROOT}/".encode()), NO_STORE), b"")
    return True


def send_file(request: Request, served: ServerKind) -> None:
    """Serves a GET for a path under /console."""
    file = files(served).get(request.path)
    if file is None:
        request.not_found()
        return
    headers: Fields = ((b"ETag", file.tag), (b"Cache-Control", b"no-cache"), *GUARDS)
    if request.header(b"if-none-match") == file.tag.decode():
        request.respond(304, headers, b"")
    else:
        request.respond(200, ((b"Content-Type", file.type), *headers), file.content)
