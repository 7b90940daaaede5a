"""Database row format of users and roles, and conversion to and from etcd's auth buckets."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from struct import Struct
from typing import Final

from kvorum.base.protocol.identities import IDENTITIES_KEY

TABLE: Final = b"u"
STATE: Final = TABLE + b"e"
USERS: Final = TABLE + b"u"
ROLES: Final = TABLE + b"r"
"""Rows: STATE -> STATE_ROW; USERS + name -> VALID_SINCE, then the message User; ROLES + name -> the message Role."""

BEING_DELETED: Final = b"\x78\x01"
"""Precedes the message Role while a parked request revokes the role from its users. It parses as an unknown field."""

IDENTITIES: Final = TABLE + b"x"
"""The row of the message Identities."""

STATE_ROW: Final = Struct(">QQ?")
"""The auth revision, the revision from which tokens are valid, and whether authentication is enabled."""

VALID_SINCE: Final = Struct(">Q")
"""The auth revision from which the user's tokens are valid."""

Row = tuple[bytes, bytes]

ENABLED: Final = b"authEnabled"
REVISION: Final = b"authRevision"


def to_backend(rows: Iterable[Row]) -> dict[bytes, list[Row]]:
    buckets: dict[bytes, list[Row]] = {b"auth": [], b"authRoles": [], b"authUsers": []}
    for key, value in rows:
        if key == STATE:
            revision, _, enabled = STATE_ROW.unpack(value)
            buckets[b"auth"] = [(ENABLED, bytes((enabled,))), (REVISION, revision.to_bytes(8, "big"))]
        elif key.startswith(USERS):
            buckets[b"authUsers"].append((key[len(USERS) :], value[VALID_SINCE.size :]))
        elif key == IDENTITIES:
            buckets[b"auth"].append((IDENTITIES_KEY, value))
        else:
            buckets[b"authRoles"].append((key[len(ROLES) :], value))
    return buckets


def from_backend(auth: Iterable[Row], users: Iterable[Row], roles: Iterable[Row]) -> Iterator[Row]:
    """The inverse of `to_backend`. Invalidates all earlier tokens."""
    state = dict(auth)
    revision = int.from_bytes(state.get(REVISION, b"\1"), "big")
    yield STATE, STATE_ROW.pack(revision, revision, state.get(ENABLED) == b"\1")
    if IDENTITIES_KEY in state:
        yield IDENTITIES, state[IDENTITIES_KEY]
    for name, role in roles:
        yield ROLES + name, role
    for name, user in users:
        yield USERS + name, VALID_SINCE.pack(revision) + user
