"""The caller of a v2 request."""

from __future__ import annotations

from typing import Final, NamedTuple

from kvorum.node.links import v2


class Credentials(NamedTuple):
    """`caller` is that of `pack_request`. With Basic authentication, `key` is its entry in the cache."""

    caller: bytes
    key: bytes = b""
    password: bytes = b""
    user: bytes = b""
    common_name: str | None = None
    """That of the client's own certificate."""
    proxy: bytes = b""
    """For a guest behind a v2 proxy, the caller that the proxy's certificate names."""


GUEST: Final = Credentials(v2.GUEST)
MEMBER: Final = Credentials(v2.MEMBER)
