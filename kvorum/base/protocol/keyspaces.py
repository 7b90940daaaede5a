"""The names and method paths of named keyspaces, shared by members, proxies and clients."""

import re
from typing import Final

from kvorum.base.protocol import methods

OPERATOR_TOKEN: Final = "kvorum-operator-token"
"""The metadata field for the token of a root user of the default keyspace. `token` names a user of the named one."""

ANY_EPOCH: Final = 0
"""Only for the operator service."""

DEFAULT_QUOTA_BYTES: Final = 2 << 30
"""The quota that tools and clients give a new keyspace."""

_SERVICES: Final = ("KV", "Watch", "Lease", "Auth", "Identity", "Lock", "Election", "Storage")

METHODS: Final = frozenset(
    {
        *(path for path in (*methods.UNARY, *methods.STREAMING) if any(f".{name}/" in path for name in _SERVICES)),
        *(methods.MEMBER_LIST, methods.ALARM, methods.STATUS, methods.HASH_KV, methods.SNAPSHOT),
        methods.CHECK_WATCHES,
    }
)
"""The methods that a keyspace has. All others concern the cluster."""

ROUTES: Final = "/ks"
"""A server registers its handlers for all keyspaces under this prefix."""

NAME_RULE: Final = (
    "a keyspace name has 1 to 63 lower-case letters, digits, '-', '_' or '.', and starts with a letter or digit"
)

UNSUPPORTED: Final = "kvorum: keyspaces require kvorum's members, not etcd or a proxy"

_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_.-]{0,62}")
_PATH: Final = re.compile(r"/ks/([1-9a-f][0-9a-f]{0,15})\.(0|[1-9][0-9]{0,18})(/.*)")


def is_valid_name(name: str) -> bool:
    return _NAME.fullmatch(name) is not None


def path_prefix(keyspace_id: int, epoch: int) -> str:
    """The prefix of a keyspace's method paths. Servers without keyspaces reject it, whereas they ignore metadata."""
    return f"/ks/{keyspace_id:x}.{epoch}"


def split_path(path: str) -> tuple[int, int, str] | None:
    """The ID, epoch and method of a path with that prefix."""
    match = _PATH.fullmatch(path)
    return None if match is None else (int(match[1], 16), int(match[2]), match[3])


def route_of(path: str) -> str:
    """The registered path that serves a request's path."""
    parts = split_path(path)
    return path if parts is None else ROUTES + parts[2]
