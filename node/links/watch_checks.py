"""The request and reply of `Op.CHECK_WATCHES`, with which a front has apply authorize many open watches again.

The reply has one byte per check, a `WatchVerdict`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from kvorum.node.links.requests import USER, AuthMethod

_CHECK: Final = struct.Struct("<?III")  # whether it needs root; lengths of the user, key and range_end

_BY_TOKEN: Final = (AuthMethod.LOGIN, AuthMethod.CLAIM)


class Check(NamedTuple):
    user: bytes
    """Packed, or empty for an anonymous client."""
    key: bytes
    range_end: bytes
    needs_root: bool = False


def encode_checks(checks: Iterable[Check]) -> bytes:
    parts: list[bytes] = []
    for user, key, range_end, needs_root in checks:
        parts += (_CHECK.pack(needs_root, len(user), len(key), len(range_end)), user, key, range_end)
    return b"".join(parts)


def decode_checks(data: bytes) -> Iterator[Check]:
    offset = 0
    while offset < len(data):
        needs_root, user_bytes, key_bytes, end_bytes = _CHECK.unpack_from(data, offset)
        user_at = offset + _CHECK.size
        key_at = user_at + user_bytes
        end_at = key_at + key_bytes
        offset = end_at + end_bytes
        yield Check(data[user_at:key_at], data[key_at:end_at], data[end_at:offset], needs_root)


def without_token(user: bytes) -> bytes:
    """The same packed user, but independent of the token with which it has been authenticated."""
    return bytes((AuthMethod.WATCHER,)) + user[1:] if user and user[0] in _BY_TOKEN else user


def name_of(user: bytes) -> bytes | None:
    """The name of a packed user; None for an anonymous client or an invalid token."""
    return user[USER.size :] if user and user[0] != AuthMethod.REJECTED else None
