"""The rules for identities that members, proxies and tools share: marked certificates, forwarded names and patterns.

A *mark* is a URI among a certificate's alternative names. It makes the certificate a proxy's or a tenant's.

Every client imports this module, so it imports `urllib` and compiles its patterns only when they are used.
"""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from kvorum.base.protocol.ranges import end_of_prefix

FORWARDED_USER: Final = "kvorum-user-bin"
"""The metadata field in which a proxy names the user of its client's certificate."""

OWN_CALL: Final = "kvorum-proxy"
"""The metadata field by which a proxy's own call differs from that of an anonymous client. No release of the proxy
forwards either field from a client."""

USER_VARIABLE: Final = b"{user}"

MAX_REVOKED: Final = 10_000
"""Certificates in a cluster, and names. It decides the result of a logged request, so a change needs a capability."""

BACKDATE_S: Final = 86400
"""A certificate is valid from this long before it is issued, which covers a clock that is set to a wrong time zone."""

EXPIRY_MARGIN_S: Final = 86400
"""A revocation outlasts its certificate by this long, because a server with a slow clock still accepts that."""

IDENTITIES_KEY: Final = b"kvorumIdentities"
"""In a snapshot's bucket "auth", the key of the message Identities. etcd does not read it."""

CA_FILE: Final = "ca.pem"
TENANT_CA_FILE: Final = "tenant-ca.pem"
"""Beside NAME.pem and NAME.key in the directory of a proxy's credentials."""

_PROXY_MARK: Final = "urn:kvorum:proxy:"
_TENANT_MARK: Final = "urn:kvorum:tenant:"
_TENANT: Final = r"([^:]+):([0-9a-f]{1,16})"


class TenantMark(NamedTuple):
    """All copies of a keyspace have its lineage, and a new keyspace of the same name has another."""

    keyspace: str
    lineage: int

    @property
    def uri(self) -> str:
        return f"{_TENANT_MARK}{self.keyspace}:{self.lineage:x}"


MALFORMED_MARK: Final = TenantMark("?", 0)


def strip_bearer(value: str) -> str:
    """The token in the value of `token` or `authorization` (A15)."""
    return value.removeprefix("Bearer ")


def proxy_mark(name: str) -> str:
    from urllib.parse import quote

    return _PROXY_MARK + quote(name, safe="")


def read_marks(uris: Iterable[str]) -> tuple[str, TenantMark | None]:
    """The proxy's name, or "", and the tenant. A malformed tenant mark matches no keyspace, and outranks a proxy's."""
    from urllib.parse import unquote

    proxy = ""
    for uri in uris:
        if uri.startswith(_TENANT_MARK):
            match = re.fullmatch(_TENANT, uri.removeprefix(_TENANT_MARK))
            return "", TenantMark(match[1], int(match[2], 16)) if match else MALFORMED_MARK
        if uri.startswith(_PROXY_MARK):
            proxy = unquote(uri.removeprefix(_PROXY_MARK))
    return proxy, None


def pattern_error(name: str) -> str | None:
    if not name.endswith("*") or "*" in name[:-1]:
        return 'a pattern is a prefix of user names followed by one "*", such as agent-*'
    return None


def template_error(key: bytes, range_end: bytes) -> str | None:
    """Why this range cannot be a per-user permission. Without the slash, the prefix of agent-1 would cover agent-10."""
    if USER_VARIABLE not in key:
        return "the key of a per-user permission must contain {user}"
    if range_end not in (b"", end_of_prefix(key)):
        return "a per-user permission is for one key or a prefix"
    if range_end and key.count(USER_VARIABLE) != key.count(USER_VARIABLE + b"/"):
        return 'in a prefix, {user} must be followed by "/"'
    return None


def expand_template(key: bytes, range_end: bytes, name: bytes) -> tuple[bytes, bytes] | None:
    """The range for this user. A name with a slash could reach into the prefix of another, so it gets none."""
    if not name or b"/" in name:
        return None
    key = key.replace(USER_VARIABLE, name)
    return key, range_end and end_of_prefix(key)
