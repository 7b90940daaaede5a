"""Encodes the pieces of a response by reference (`node/links/references.py`), and serves a front that cannot read one.

Only a value that the blob index knows becomes a reference. Small and unflushed values are inline.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from itertools import compress, islice
from typing import Final

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.mvcc.database import Database, HistoryView
from kvorum.node.apply.mvcc.pointers import HISTORY_ROW, POINTER, kv_size, unpack_size
from kvorum.node.links.events import DELETE_TYPE, EVENTS_TAG, KV_TAG, PREV_TAG, RevisionChanges
from kvorum.node.links.references import LOCATION, ROW_BYTES, References
from kvorum.pb.varint import varint

MIN_RESPONSE_BYTES: Final = 256 << 10
"""A smaller list or slice of history is sent by value, in one hop and without waiting for a file to be opened."""

PIECE_BYTES: Final = 512 << 10
"""A front reads and encrypts this much at a time: about a millisecond, and what a stalled client makes it hold."""

_PIECE_ROWS: Final = 1000


def take_piece(source: Iterator[bytes]) -> tuple[list[bytes], list[int]]:
    """The next stored rows whose KeyValues fill a piece, and their sizes."""
    stored, sizes, size_bytes = [], [], 0
    for row in islice(source, _PIECE_ROWS):
        size = unpack_size(row)[0] if row[0] == POINTER else len(row)
        stored.append(row)
        sizes.append(size)
        size_bytes += size
        if size_bytes >= PIECE_BYTES:
            break
    return stored, sizes


def refer(view: HistoryView, heads: list[bytes], stored: list[bytes], sizes: list[int]) -> bytes | References:
    """The piece in which each stored row's KeyValue, of the given size, follows its head. Raises ReadFailed."""
    index, prefix = view.blob_source()
    rows = [row[HISTORY_ROW] for row in stored if row[0] == POINTER]
    found = index.locate(rows, prefix)
    locations = b"".join(filter(None, found))
    # A damaged record may have the row of another. With that size, the heads of the response would be wrong.
    indexed_sizes = memoryview(locations).cast("I")[2 :: LOCATION.size // 4].tolist()
    pointed_sizes = compress(sizes, [row[0] == POINTER for row in stored]) if len(rows) < len(stored) else sizes
    if indexed_sizes != list(compress(pointed_sizes, found)):
        found, locations = [None] * len(rows), b""
    unlocated = [] if all(found) else [row for row, location in zip(rows, found, strict=True) if location is None]
    values, next_location = iter(view.get_many(unlocated) if unlocated else ()), iter(found).__next__
    positions, position = array("I"), 0
    inline: list[bytes] = []
    for head, row, size in zip(heads, stored, sizes, strict=True):
        position += len(head) + size
        if row[0] != POINTER:
            inline += (head, row)
        elif next_location() is None:
            inline += (head, next(values))
        else:
            inline.append(head)
            positions.append(position - size)
    if not positions:
        return b"".join(inline)
    referred = b"".join(compress(rows, found))
    return References(position, index.directory, positions.tobytes(), locations, referred, b"".join(inline))


def refer_to_events(view: HistoryView, revisions: list[RevisionChanges]) -> bytes | References:
    """The field `events` of a WatchResponse, as `encode_event_field` encodes it. Values may be pointers."""
    heads: list[bytes] = []
    stored: list[bytes] = []
    sizes: list[int] = []
    for _, changes in revisions:
        for is_delete, _, kv, prev in changes:
            size = kv_size(kv)
            head = (DELETE_TYPE if is_delete else b"") + KV_TAG + varint(size)
            if prev is None:
                heads.append(EVENTS_TAG + varint(len(head) + size) + head)
                stored.append(kv)
                sizes.append(size)
            else:
                prev_size = kv_size(prev)
                prev_head = PREV_TAG + varint(prev_size)
                heads += (EVENTS_TAG + varint(len(head) + size + len(prev_head) + prev_size) + head, prev_head)
                stored += (kv, prev)
                sizes += (size, prev_size)
    return refer(view, heads, stored, sizes)


def read_values(database: Database, body: bytes) -> bytes:
    """Serves `Op.VALUES`. Raises ReadFailed for a damaged value, and ApiError for one that has been deleted."""
    values = database.get_history([body[start : start + ROW_BYTES] for start in range(0, len(body), ROW_BYTES)])
    if not all(values):
        raise ApiError(errors.VALUE_COMPACTED)
    return b"".join(filter(None, values))
