"""Users and roles as rows of the database, and as the reference's own files have them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from struct import Struct
from typing import Final

TABLE: Final = b"u"
STATE: Final = TABLE + b"e"
USERS: Final = TABLE + b"u"
ROLES: Final = TABLE + b"r"
"""Rows: STATE -> STATE_ROW; USERS + name -> SINCE, then the message User; ROLES + name -> the message Role."""

STATE_ROW: Final = Struct(">QQ?")
"""The revision of users and roles; that since which tokens are good; whether users are on."""

SINCE: Final = Struct(">Q")
"""The revision since which the user's tokens are good."""

Row = tuple[bytes, bytes]

ENABLED: Final = b"authEnabled"
REVISION: Final = b"authRevision"


def to_backend(rows: Iterable[Row]) -> dict[bytes, list[Row]]:
    """The buckets `auth`, `authUsers` and `authRoles` of the reference's files, from the rows of TABLE in order."""
    buckets: dict[bytes, list[Row]] = {b"auth": [], b"authRoles": [], b"authUsers": []}
    for key, value in rows:
        if key == STATE:
            revision, _, enabled = STATE_ROW.unpack(value)
            buckets[b"auth"] = [(ENABLED, bytes((enabled,))), (REVISION, revision.to_bytes(8, "big"))]
        elif key.startswith(USERS):
            buckets[b"authUsers"].append((key[len(USERS) :], value[SINCE.size :]))
        else:
            buckets[b"authRoles"].append((key[len(ROLES) :], value))
    return buckets


def from_backend(auth: Iterable[Row], users: Iterable[Row], roles: Iterable[Row]) -> Iterator[Row]:
    """The other way round: rows of TABLE from what lies in those buckets. No token of before is good."""
    state = dict(auth)
    revision = int.from_bytes(state.get(REVISION, b"\1"), "big")
    yield STATE, STATE_ROW.pack(revision, revision, state.get(ENABLED) == b"\1")
    for name, role in roles:
        yield ROLES + name, role
    for name, user in users:
        yield USERS + name, SINCE.pack(revision) + user
