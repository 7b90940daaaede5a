"""Recognises a put that is guarded by its key's mod revision, which is how Kubernetes writes every object.

    If(ModRevision(key) == revision).Then(Put(key, value, lease))[.Else(Get(key))]

Reading it off its bytes avoids creating and querying seven protobuf objects in every process that handles it.
"""

from typing import Final

GuardedPut = tuple[bytes, int, bytes, int]
"""Key, expected mod revision, value and lease."""

_MOD_EQUALS: Final = b"\x10\x02\x1a"  # Compare.target = MOD, then the tag of Compare.key
_MAX_COMPARE_BYTES: Final = 127  # so that the length of every message with only the key takes one byte

_ELSE_GET: Final = [bytes((0x1A, size + 4, 0x0A, size + 2)) for size in range(_MAX_COMPARE_BYTES)]


def parse_guarded_put(request: bytes) -> GuardedPut | None:
    """The fields of a TxnRequest of exactly this shape; None for any other bytes, which need a full parse.

    A recognised request passes `check_txn` if one operation is allowed.
    """
    try:
        if request[2:5] != _MOD_EQUALS or request[0] != 0x0A or request[1] > _MAX_COMPARE_BYTES:
            return None
        key_bytes = request[5]
        offset = 6 + key_bytes
        key = request[6:offset]
        key_field = b"\n" + request[5:offset]
        revision, offset = _read_varint_field(request, offset, 0x30)
        if offset != 2 + request[1] or not key:
            return None
        size, offset = _read_varint_field(request, offset, 0x12)  # success
        end = offset + size
        size, offset = _read_varint_field(request, offset, 0x12)  # request_put
        if offset + size != end or not request.startswith(key_field, offset):
            return None
        size, value_at = _read_varint_field(request, offset + 2 + key_bytes, 0x12)
        offset = value_at + size
        lease = 0
        if offset < end:
            lease, offset = _read_varint_field(request, offset, 0x18)
    except IndexError, ValueError:
        return None
    if offset != end or (end != len(request) and request[end:] != _ELSE_GET[key_bytes] + key_field):
        return None
    return key, revision, request[value_at : value_at + size], lease


def _read_varint_field(data: bytes, offset: int, tag: int) -> tuple[int, int]:
    """The varint after `tag`, and its end. Raises ValueError unless it is non-negative and minimally encoded."""
    if data[offset] != tag:
        raise ValueError
    number = data[offset + 1]
    if number < 0x80:
        return number, offset + 2
    number -= 0x80
    offset += 2
    shift = 7
    while (byte := data[offset]) >= 0x80 and shift < 56:
        number += (byte - 0x80) << shift
        shift += 7
        offset += 1
    if not 0 < byte < 0x80:
        raise ValueError
    return number + (byte << shift), offset + 1
