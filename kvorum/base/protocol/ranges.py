"""Helpers for key ranges (key, range_end): an empty end means one key, and a zero byte no upper bound (P8)."""

from typing import Final

FROM_KEY: Final = b"\0"
"""The range end that means: every key from here on."""

LINEARIZABLE_PROBE: Final = b"\n\x06health\x18\x01@\x01\xc0>\x01"
SERIALIZABLE_PROBE: Final = LINEARIZABLE_PROBE + b"8\x01"
HEALTH_PROBES: Final = (LINEARIZABLE_PROBE, SERIALIZABLE_PROBE)
"""The RangeRequests with which clients and proxies check a member: the key "health" without its value, and a field 1000
that etcd ignores. That field marks the response as unused, so a member does not make it wait for parked requests."""

HEALTH_GETS: Final = (*HEALTH_PROBES, b"\n\x06health", b"\n\x06health8\x01")
"""Also the plain gets of that key, as from `etcdctl endpoint health`."""


def has_range_end(request: bytes) -> bool:
    """Whether a serialized RangeRequest has a range end after its key, where every encoder puts it.

    It does not parse the request, so use it only to choose between equivalent ways to serve one.
    """
    if len(request) <= 3 or request[0] != 0x0A or request[1] & request[2] & 0x80:  # also a key of 16 KiB
        return False
    end = 2 + request[1] if request[1] < 0x80 else 3 + (request[1] & 0x7F | request[2] << 7)
    return request[end : end + 1] == b"\x12"


def covers(start: bytes, end: bytes, key: bytes) -> bool:
    if not end:
        return key == start
    return start <= key and (end == FROM_KEY or key < end)


def overlap(start: bytes, end: bytes, other_start: bytes, other_end: bytes) -> bool:
    """Whether two ranges have a key in common, or could."""
    if not end:
        return covers(other_start, other_end, start)
    if not other_end:
        return covers(start, end, other_start)
    return (end == FROM_KEY or other_start < end) and (other_end == FROM_KEY or start < other_end)


def end_of_prefix(prefix: bytes) -> bytes:
    """The end of the range of all keys with a prefix (R20); FROM_KEY for one of 0xff bytes alone."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes((stem[-1] + 1,)) if stem else FROM_KEY
