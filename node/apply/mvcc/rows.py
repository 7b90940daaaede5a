"""The RocksDB key layout of the MVCC store.

A table is a one-byte prefix. Three tables hold user keys:

- history `k` + main (8 bytes, big-endian) + `_` + sub (8 bytes) [+ `t` for a tombstone]: the KeyValue message
- current `c` + user key: the KeyValue message of a live key, or a pointer into history (`pointers.py`)
- versions `v` + escaped user key + main + `_` + sub: `t` for a tombstone; otherwise empty or, from format 3 on, the
  size of the KeyValue (4 bytes)

A named keyspace has the same rows behind the prefix `K` + ID (`prefixed.py`). Pointers hold no such prefix.

A restore that bumps the revision leaves a history row without a value, and a version row for the empty key. Only hashes
and exported files include them.

A *revision mark* is the 17 bytes main + `_` + sub, the same in all tables. HashKV is defined over history rows without
their prefix (H2, H3).
"""

import struct
from collections.abc import Iterable
from itertools import repeat
from typing import Final

HISTORY: Final = b"k"
CURRENT: Final = b"c"
VERSIONS: Final = b"v"
META: Final = b"m"
V2: Final = b"2"
"""The v2 tree, which is outside MVCC: see `node/apply/v2/rows.py`."""

HISTORY_END: Final = b"l"
CURRENT_END: Final = b"d"
VERSIONS_END: Final = b"w"
V2_END: Final = b"3"

CURSOR: Final = META + b"cursor"
LIVE_BYTES: Final = META + b"live-bytes"
MIGRATION: Final = META + b"migration"
PARKED: Final = META + b"parked/"
PARKED_END: Final = META + b"parked0"
"""The rows of parked requests: see `node/apply/machine/parking.py`."""
BASE_FORMAT: Final = META + b"base-format"
COMPACTION_SCHEDULED: Final = META + b"compaction-scheduled"
COMPACTION_FINISHED: Final = META + b"compaction-finished"

TOMBSTONE: Final = b"t"
MARK_BYTES: Final = 17
TOMBSTONE_ROW_BYTES: Final = 1 + MARK_BYTES + 1
"""The key length of a tombstone's history row."""

_MARK: Final = struct.Struct(">QcQ")
_KEY_END: Final = b"\0\x01"


def encode_revision_mark(main: int, sub: int) -> bytes:
    return _MARK.pack(main, b"_", sub)


def encode_revision_marks(main: int, subs: range) -> list[bytes]:
    return list(map(_MARK.pack, repeat(main), repeat(b"_"), subs))


def main_revision_of(row: bytes) -> int:
    return int.from_bytes(row[1:9], "big")


def history_lower_bound(main: int) -> bytes:
    return HISTORY + main.to_bytes(8, "big")


def versions_prefix(key: bytes) -> bytes:
    """The common prefix of a key's version rows.

    A zero byte is escaped as 00 ff and the key ends with 00 01, so rows sort by user key and then by revision, even if
    one key is a prefix of another.
    """
    return VERSIONS + key.replace(b"\0", b"\0\xff") + _KEY_END


def versions_prefixes(keys: list[bytes]) -> Iterable[bytes]:
    if b"\0" in b"".join(keys):
        return map(versions_prefix, keys)
    return map((VERSIONS + b"%b" + _KEY_END).__mod__, keys)


def versions_lower_bound(key: bytes) -> bytes:
    return VERSIONS + key.replace(b"\0", b"\0\xff")


def key_of_version(row: bytes) -> bytes:
    return row[1 : -MARK_BYTES - len(_KEY_END)].replace(b"\0\xff", b"\0")


def skipped_rows(revision_mark: bytes) -> tuple[bytes, bytes]:
    """The empty rows at a bumped revision, which give the store a distinct hash."""
    return HISTORY + revision_mark, versions_prefix(b"") + revision_mark
