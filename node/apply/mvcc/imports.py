"""Validates the history rows of an etcd snapshot file, and adds them to an open store."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from itertools import repeat
from typing import Final

from google.protobuf.message import DecodeError

from kvorum.base.etcd_files.key_values import parse_key_values
from kvorum.base.etcd_files.page import CorruptFile
from kvorum.node.apply.mvcc.message import encode_key_value, key_of
from kvorum.node.apply.mvcc.message import encode_tombstone as tombstone_of
from kvorum.node.apply.mvcc.migration import stored_form
from kvorum.node.apply.mvcc.pointers import kv_size
from kvorum.node.apply.mvcc.rows import CURRENT, HISTORY, MARK_BYTES, TOMBSTONE, versions_prefix
from kvorum.node.apply.mvcc.state import MvccState
from kvorum.pb.mvcc_pb2 import KeyValue

REVISION_END: Final = 1 << 63

_VALID_ROW: Final = re.compile(rb"[\0-\x7f].{7}_.{8}t?", re.DOTALL)
"""A revision mark below `REVISION_END`, and optionally `TOMBSTONE`."""


def parse_row(row: bytes, kv: bytes) -> tuple[int, KeyValue]:
    """A row of the bucket "key": its revision and KeyValue (empty for a bumped revision). Raises CorruptFile."""
    if len(row) < MARK_BYTES or row[8:9] != b"_" or row[MARK_BYTES:] not in (b"", TOMBSTONE):
        raise CorruptFile(f"bucket b'key' has the invalid row {row[:64]!r}")
    revision = int.from_bytes(row[:8])
    if revision >= REVISION_END:
        raise CorruptFile(f"invalid revision {revision}")
    try:
        parsed = KeyValue.FromString(kv)
    except DecodeError as error:
        raise CorruptFile(f"row {row!r} is not a KeyValue: {error}") from None
    if (kv or len(row) > MARK_BYTES) and (not parsed.key or kv[0] != 10 or key_of(kv) != parsed.key):
        raise CorruptFile(f"row {row!r} does not start with a key field")
    return revision, parsed


def parse_rows(rows: list[bytes], kvs: list[bytes]) -> tuple[list[bytes], Sequence[KeyValue]]:
    """The user keys and KeyValues of rows of the bucket "key". Raises CorruptFile as `parse_row` does.

    It accepts ordinary rows in bulk, in half of the time. `parse_row` decides about a batch with any other row.
    """
    if all(map(_VALID_ROW.fullmatch, rows)) and all(map(bytes.startswith, kvs, repeat(b"\n"))):
        with suppress(DecodeError):
            parsed = parse_key_values(kvs)
            keys = [item.key for item in parsed]
            if all(keys) and keys == list(map(key_of, kvs)):
                return keys, parsed
    parsed = [parse_row(row, kv)[1] for row, kv in zip(rows, kvs, strict=True)]
    return [item.key for item in parsed], parsed


def parse_untrusted_row(row: bytes, kv: bytes) -> tuple[int, KeyValue]:
    """Parses a row, and requires the exact encoding that the store relies on: any other would stop every member."""
    revision, parsed = parse_row(row, kv)
    if len(row) > MARK_BYTES:
        is_exact = kv == tombstone_of(parsed.key)
    else:
        exact = encode_key_value(
            parsed.key, parsed.create_revision, revision, parsed.version, parsed.value, parsed.lease
        )
        is_exact = not kv or (kv == exact and 0 < parsed.create_revision <= revision and 0 < parsed.version < 1 << 62)
    if not is_exact or not 0 < revision < 1 << 62:
        raise CorruptFile(f"row {row!r} has an invalid KeyValue")
    return revision, parsed


def add_row(mvcc: MvccState, row: bytes, kv: bytes, revision: int, parsed: KeyValue) -> None:
    """Appends a parsed row to the history. Unlike a replayed event, it may follow versions that were compacted."""
    key, tombstone = parsed.key, row[MARK_BYTES:]
    pending, current = mvcc.database.pending, mvcc.current
    version = versions_prefix(key) + row[:MARK_BYTES]
    pending[HISTORY + row] = kv
    pending[version] = tombstone or (len(kv).to_bytes(4) if kv else b"")
    mvcc.history_bytes += 1 + len(row) + len(kv) + len(version) + len(tombstone)
    mvcc.revision = max(mvcc.revision, revision)
    if (previous := current.get(key)) is not None:
        current.delete(key)
        pending[CURRENT + key] = None
        mvcc.live_bytes -= 1 + len(key) + kv_size(previous[0])
        if previous[4]:
            mvcc.leases.detach(key, previous[4])
    if key and not tombstone:
        stored = pending[CURRENT + key] = stored_form(HISTORY + row, kv)
        current.add(key, (stored, parsed.create_revision, parsed.mod_revision, parsed.version, parsed.lease))
        mvcc.live_bytes += 1 + len(key) + len(kv)
        if parsed.lease:
            mvcc.leases.attach(key, parsed.lease)
