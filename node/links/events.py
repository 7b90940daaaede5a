"""Wire format of the EVENTS stream (apply to watch) and of WATCH_REQUEST frames (watch to apply).

A keyspace's section of an EVENTS frame holds items in revision order:

    REVISION   the events of one revision
    MARKER     response to a marker request: the receiver is now exactly at the store's revision
    HISTORY    response to a history request: all past events of the revisions [from, to]
    GAP        (from, to] were withheld for lack of credit, or because there were no watchers; it may list their keys
    PART       the next events of a large revision; the REVISION or HISTORY item that follows has the rest
    OVERSIZED  a revision that is too large to hold, as a new one or in response to a history request
    PROBE      requests the watchers' `Positions` above a pinned revision
    LOSSES     encoded `AccessLosses`, which precede the events of all later revisions

An item is a header (`_ITEM`) and a body. Integers are little-endian.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import Final, NamedTuple

from kvorum.base.protocol.ranges import FROM_KEY
from kvorum.node.links.references import References, pack_pieces
from kvorum.pb.varint import varint

Change = tuple[bool, bytes, bytes, bytes | None]
"""One event: whether it is a DELETE, the key, the serialized KeyValue, and the KeyValue before the revision."""

RevisionChanges = tuple[int, list[Change]]


class Item(IntEnum):
    REVISION = 1
    MARKER = 2
    HISTORY = 3
    GAP = 4
    PART = 5
    OVERSIZED = 6
    PROBE = 7
    LOSSES = 8


class Oversized(list[Change]):
    """Stands for the changes of a revision that exceed their share of memory. It is empty, and has only the bounds of
    their keys. The front of each watcher within them reads its events from apply, as the client reads them."""

    def __init__(self, first_key: bytes = b"", last_key: bytes = b"") -> None:
        super().__init__()
        self.first_key, self.last_key = first_key, last_key
        self.cache: object = None
        """In the apply process, it keeps the revision's `DeletedRows` alive."""

    def cover(self, changes: list[Change]) -> None:
        self.cover_keys([change[1] for change in changes])

    def cover_keys(self, keys: list[bytes]) -> None:
        if keys:
            self.first_key, self.last_key = min(self.first_key or keys[0], *keys), max(self.last_key, *keys)

    def overlaps(self, key: bytes, range_end: bytes) -> bool:
        """`range_end` is as in the API."""
        return key <= self.last_key and (range_end == FROM_KEY or (range_end or key + b"\0") > self.first_key)


class OversizedRevision(NamedTuple):
    revision: int
    keys: Oversized
    request_id: int
    """That of a history request, or 0 for a new revision."""


class Revision(NamedTuple):
    """The events of one revision, in order. `has_prev`: previous values were requested."""

    revision: int
    has_prev: bool
    changes: list[Change]
    size_bytes: int


class Part(NamedTuple):
    """Some events of a revision. The parts of a history slice may alternate with those of a new revision."""

    revision: int
    is_history: bool
    changes: list[Change]
    size_bytes: int


class Marker(NamedTuple):
    """A sync point: all requested events up to `revision` precede it."""

    request_id: int
    revision: int
    compacted: int
    auth_enabled: bool = False
    """Whether authentication was enabled at this marker."""
    access_version: int = 0


class Losses(NamedTuple):
    """The watch process passes these on to every front."""

    encoded: bytes


class EncodedEvents(NamedTuple):
    """Events as the field `events` of a WatchResponse."""

    events: int
    field: memoryview
    has_references: bool = False
    """Whether `field` is packed `References`."""


class History(NamedTuple):
    """The events of [start, end]; none if `is_compacted`, which means that the store has none before `end`."""

    request_id: int
    start: int
    end: int
    compacted: int
    is_compacted: bool
    revisions: list[RevisionChanges]
    error: str = ""
    """Why the store could not read them."""
    encoded: EncodedEvents | None = None
    """If set, it replaces `revisions`."""


class Gap(NamedTuple):
    """The events of the revisions in (start, end] were not sent. They changed only `keys`, or if that is empty any."""

    start: int
    end: int
    keys: tuple[bytes, ...] = ()


class Probe(NamedTuple):
    pinned: int


class Positions(NamedTuple):
    """The response to a probe."""

    needed: int = 0
    """The first revision that some watcher lacks."""
    reading: int = 0
    """The same among the unsynced watchers whose clients keep reading, or 0."""
    unconfirmed: int = 0
    """A proxy or an interrupted watcher may return for a large revision up to this one."""

    def encode(self) -> bytes:
        return POSITIONS.pack(Item.PROBE, *self)


POSITIONS: Final = struct.Struct("<BQQQ")

NO_VALUE: Final = 0xFFFF_FFFF

EVENTS_TAG: Final = b"\x5a"  # WatchResponse.events
DELETE_TYPE: Final = b"\x08\x01"  # Event.type
KV_TAG: Final = b"\x12"  # Event.kv
PREV_TAG: Final = b"\x1a"  # Event.prev_kv

_ITEM: Final = struct.Struct("<BBxxIQ")  # type, flags, length of the body, revision
_CHANGE: Final = struct.Struct("<BIII")  # is_delete, lengths of key, KeyValue, previous KeyValue (or NO_VALUE)
_MARKER: Final = struct.Struct("<QqQ")  # request ID, compacted revision, access version
_HISTORY: Final = struct.Struct("<QQq")  # request ID, start, compacted revision
_PAST_REVISION: Final = struct.Struct("<QI")  # revision, length of its changes
_EVENT_COUNT: Final = struct.Struct("<I")
_GAP: Final = struct.Struct("<Q")
_OVERSIZED: Final = struct.Struct("<QI")  # request ID, length of the first key

_REVISION: Final = int(Item.REVISION)  # an enum member lookup costs as much as a call

_HAS_PREV: Final = 1
_COMPACTED: Final = 2
_AUTH_ENABLED: Final = 4
_FAILED: Final = 8
_IS_HISTORY: Final = 16
_ENCODED: Final = 32
_REFERENCES: Final = 64


def encode_revision(revision: int, changes: list[Change], with_prev: bool) -> bytes:
    parts = _encode_changes(changes, with_prev)
    return b"".join((_ITEM.pack(_REVISION, _HAS_PREV if with_prev else 0, sum(map(len, parts)), revision), *parts))


def encode_part(revision: int, changes: list[Change], with_prev: bool, *, is_history: bool) -> bytes:
    parts = _encode_changes(changes, with_prev)
    return b"".join((_ITEM.pack(Item.PART, _IS_HISTORY if is_history else 0, sum(map(len, parts)), revision), *parts))


def encode_event_field(change: Change, with_prev: bool) -> bytes:
    """One element of the field `events` of a WatchResponse, with its tag and length."""
    is_delete, _, kv, prev = change
    kv_size = varint(len(kv))
    size = 1 + len(kv_size) + len(kv) + (2 if is_delete else 0)
    if prev is None or not with_prev:
        if is_delete:
            return b"".join((EVENTS_TAG, varint(size), DELETE_TYPE, KV_TAG, kv_size, kv))
        return b"".join((EVENTS_TAG, varint(size), KV_TAG, kv_size, kv))
    prev_size = varint(len(prev))
    size += 1 + len(prev_size) + len(prev)
    kind = DELETE_TYPE if is_delete else b""
    return b"".join((EVENTS_TAG, varint(size), kind, KV_TAG, kv_size, kv, PREV_TAG, prev_size, prev))


def encode_marker(
    request_id: int, revision: int, compacted: int, auth_enabled: bool = False, access_version: int = 0
) -> bytes:
    flags = _AUTH_ENABLED if auth_enabled else 0
    return _ITEM.pack(Item.MARKER, flags, _MARKER.size, revision) + _MARKER.pack(request_id, compacted, access_version)


def encode_losses_item(encoded: bytes) -> bytes:
    return _ITEM.pack(Item.LOSSES, 0, len(encoded), 0) + encoded


def encode_oversized(revision: int, keys: Oversized, request_id: int = 0) -> bytes:
    body = _OVERSIZED.pack(request_id, len(keys.first_key)) + keys.first_key + keys.last_key
    return _ITEM.pack(Item.OVERSIZED, 0, len(body), revision) + body


def encode_gap(start: int, end: int, keys: list[Change] | None = None) -> bytes:
    body = b"".join((_GAP.pack(start), *_encode_changes(keys or [], False)))
    return _ITEM.pack(Item.GAP, 0, len(body), end) + body


def encode_probe(pinned: int) -> bytes:
    return _ITEM.pack(Item.PROBE, 0, 0, pinned)


def encode_history(
    request_id: int, start: int, end: int, compacted: int, revisions: list[RevisionChanges] | None, with_prev: bool
) -> bytes:
    """A HISTORY item for [start, end]; `revisions` is None when `start` is compacted."""
    parts = [_HISTORY.pack(request_id, start, compacted)]
    for revision, changes in revisions or ():
        body = _encode_changes(changes, with_prev)
        parts += (_PAST_REVISION.pack(revision, sum(map(len, body))), *body)
    flags = _COMPACTED if revisions is None else 0
    return b"".join((_ITEM.pack(Item.HISTORY, flags, sum(map(len, parts)), end), *parts))


def encode_history_for_clients(
    request_id: int, start: int, end: int, compacted: int, count: int, events: bytes | References
) -> list[bytes]:
    """The pieces of a HISTORY item with `EncodedEvents`, which the watch process forwards without decoding them."""
    flags, field = (_REFERENCES, pack_pieces([events])) if isinstance(events, References) else (_ENCODED, events)
    head = _HISTORY.pack(request_id, start, compacted) + _EVENT_COUNT.pack(count)
    return [_ITEM.pack(Item.HISTORY, flags, len(head) + len(field), end), head, field]


def encode_history_error(request_id: int, start: int, compacted: int, error: str) -> bytes:
    body = _HISTORY.pack(request_id, start, compacted) + error.encode()
    return _ITEM.pack(Item.HISTORY, _FAILED, len(body), 0) + body


def _encode_changes(changes: list[Change], with_prev: bool) -> list[bytes]:
    parts: list[bytes] = []
    for is_delete, key, kv, prev in changes:
        if prev is None or not with_prev:
            parts += (_CHANGE.pack(is_delete, len(key), len(kv), NO_VALUE), key, kv)
        else:
            parts += (_CHANGE.pack(is_delete, len(key), len(kv), len(prev)), key, kv, prev)
    return parts


def _decode_changes(data: bytes, offset: int, end: int) -> list[Change]:
    changes: list[Change] = []
    unpack = _CHANGE.unpack_from
    while offset < end:
        is_delete, key_bytes, kv_bytes, prev_bytes = unpack(data, offset)
        kv_at = offset + 13 + key_bytes
        prev_at = kv_at + kv_bytes
        prev = None
        change_end = prev_at
        if prev_bytes != NO_VALUE:
            change_end += prev_bytes
            prev = data[prev_at:change_end]
        changes.append((is_delete == 1, data[offset + 13 : kv_at], data[kv_at:prev_at], prev))
        offset = change_end
    assert offset == end, "changes are not as long as they say"
    return changes


DecodedItem = Revision | Part | Marker | History | Gap | OversizedRevision | Probe | Losses


def decode_items(data: bytes, offset: int = 0) -> Iterator[DecodedItem]:
    total = len(data)
    unpack = _ITEM.unpack_from
    while offset < total:
        kind, flags, size, revision = unpack(data, offset)
        offset += 16
        end = offset + size
        if kind == _REVISION:
            # This skips the constructor written in Python.
            yield tuple.__new__(Revision, (revision, flags == 1, _decode_changes(data, offset, end), size))
        elif kind == Item.PART:
            yield Part(revision, flags == _IS_HISTORY, _decode_changes(data, offset, end), size)
        elif kind == Item.MARKER:
            request_id, compacted, access_version = _MARKER.unpack_from(data, offset)
            yield Marker(request_id, revision, compacted, flags == _AUTH_ENABLED, access_version)
        elif kind == Item.HISTORY:
            request_id, start, compacted = _HISTORY.unpack_from(data, offset)
            offset += _HISTORY.size
            revisions: list[RevisionChanges] = []
            error = data[offset:end].decode() if flags == _FAILED else ""
            encoded = None
            if flags in (_ENCODED, _REFERENCES):
                (count,) = _EVENT_COUNT.unpack_from(data, offset)
                encoded = EncodedEvents(count, memoryview(data)[offset + _EVENT_COUNT.size : end], flags == _REFERENCES)
            while offset < end and not (error or encoded):
                past, length = _PAST_REVISION.unpack_from(data, offset)
                offset += _PAST_REVISION.size
                revisions.append((past, _decode_changes(data, offset, offset + length)))
                offset += length
            yield History(request_id, start, revision, compacted, flags == _COMPACTED, revisions, error, encoded)
        elif kind == Item.OVERSIZED:
            request_id, key_bytes = _OVERSIZED.unpack_from(data, offset)
            keys = data[offset + _OVERSIZED.size : end]
            yield OversizedRevision(revision, Oversized(keys[:key_bytes], keys[key_bytes:]), request_id)
        elif kind == Item.PROBE:
            yield Probe(revision)
        elif kind == Item.LOSSES:
            yield Losses(data[offset:end])
        else:
            assert kind == Item.GAP, f"an item of the event stream has kind {kind}"
            (start,) = _GAP.unpack_from(data, offset)
            yield Gap(start, revision, tuple(change[1] for change in _decode_changes(data, offset + _GAP.size, end)))
        offset = end


class MarkerRequest(NamedTuple):
    """A request for a MARKER. It also selects whether events and previous values are sent afterwards."""

    request_id: int
    want_events: bool
    want_prev: bool


class HistoryRequest(NamedTuple):
    """A request for HISTORY from revision `start`. `ranges` are (key, range_end) as in the API; None means all keys."""

    request_id: int
    start: int
    max_bytes: int
    max_rows: int
    want_prev: bool
    ranges: tuple[tuple[bytes, bytes], ...] | None
    may_encode: bool = False
    """Every watcher gets all of these events, so the response may have them as `EncodedEvents`."""


_MARKER_REQUEST: Final = struct.Struct("<BQ??")
_HISTORY_REQUEST: Final = struct.Struct("<BQQII??H")
_RANGE: Final = struct.Struct("<II")
_ALL_KEYS: Final = 0xFFFF


def encode_request(request: MarkerRequest | HistoryRequest) -> bytes:
    if isinstance(request, MarkerRequest):
        return _MARKER_REQUEST.pack(Item.MARKER, *request)
    *fields, ranges, may_encode = request
    parts = [_HISTORY_REQUEST.pack(Item.HISTORY, *fields, may_encode, _ALL_KEYS if ranges is None else len(ranges))]
    for key, range_end in ranges or ():
        parts += (_RANGE.pack(len(key), len(range_end)), key, range_end)
    return b"".join(parts)


def decode_request(data: bytes, offset: int = 0) -> MarkerRequest | HistoryRequest:
    if data[offset] == Item.MARKER:
        _, request_id, want_events, want_prev = _MARKER_REQUEST.unpack_from(data, offset)
        return MarkerRequest(request_id, want_events, want_prev)
    kind, request_id, start, max_bytes, max_rows, want_prev, may_encode, count = _HISTORY_REQUEST.unpack_from(
        data, offset
    )
    assert kind == Item.HISTORY, f"watch asked for something of kind {kind}"
    if count == _ALL_KEYS:
        return HistoryRequest(request_id, start, max_bytes, max_rows, want_prev, None, may_encode)
    offset += _HISTORY_REQUEST.size
    ranges: list[tuple[bytes, bytes]] = []
    for _ in range(count):
        key_bytes, end_bytes = _RANGE.unpack_from(data, offset)
        offset += _RANGE.size
        ranges.append((data[offset : offset + key_bytes], data[offset + key_bytes : offset + key_bytes + end_bytes]))
        offset += key_bytes + end_bytes
    return HistoryRequest(request_id, start, max_bytes, max_rows, want_prev, tuple(ranges), may_encode)
