"""Encodes and frames WatchResponse messages for members and proxies, without protobuf objects.

Events arrive as field 11, encoded once for all watchers, and this module prepends the other fields. As in protobuf,
fields are in numeric order and omitted if zero or empty.
"""

from __future__ import annotations

import itertools
import struct
from collections.abc import Iterator, Sequence
from typing import Final

from kvorum.base.protocol.fields import complete_fields_end
from kvorum.pb.varint import read_varint, varint

CREATED: Final = b"\x18\x01"
CANCELED: Final = b"\x20\x01"
FRAGMENT: Final = b"\x38\x01"
_COMPACT_REVISION: Final = b"\x28"
_CANCEL_REASON: Final = b"\x32"
_WATCH_ID: Final = b"\x10"

MAX_ID_FIELD_BYTES: Final = 11
"""The longest ID field, that of a negative ID. Fragments allow for it, so that they fit every watch."""

NO_WATCH: Final = -1
"""The watch ID of responses that concern no single watch."""

DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"
EMPTY_RANGE: Final = "mvcc: watcher range is empty"
"""Reasons for rejecting a create (W5, W7)."""

_PREFIX: Final = struct.Struct(">BI")
PREFIX_BYTES: Final = _PREFIX.size

CHUNK_BYTES: Final = 64 << 10
"""Bytes framed between checks that a stream is writable. A single response may be larger.

From 128 KiB the allocator maps fresh pages for each object, which costs 0.25 us per watch instead of 0.03.
"""

MAX_SHARED: Final = 16
"""Framed responses cached for sharing. Streams with a single watch use few distinct IDs, mostly 0."""


def watch_id_field(watch_id: int) -> bytes:
    """Field 2; empty for id 0."""
    return _WATCH_ID + varint(watch_id) if watch_id else b""


class HeaderEncoder:
    """An encoder for field 1, the ResponseHeader, of one member's responses."""

    def __init__(self, cluster_id: int, member_id: int) -> None:
        self._identity = b"".join(
            tag + varint(number) for tag, number in ((b"\x08", cluster_id), (b"\x10", member_id)) if number
        )
        self._term = 0
        self._block = -1
        self._prefix = self._suffix = b""

    def encode(self, revision: int, term: int) -> bytes:
        # The headers of 128 consecutive revisions differ in one byte.
        if revision >> 7 == self._block and term == self._term:
            return self._prefix + (revision & 0x7F | 0x80).to_bytes() + self._suffix
        rest = (b"\x18" + varint(revision) if revision else b"") + (b"\x20" + varint(term) if term else b"")
        start = b"\x0a" + varint(len(self._identity) + len(rest)) + self._identity
        if revision >= 0x80:
            self._block, self._term = revision >> 7, term
            self._prefix, self._suffix = start + rest[:1], rest[2:]
        return start + rest


def encode_canceled(header: bytes, id_field: bytes, reason: str) -> bytes:
    return header + id_field + CANCELED + _reason_field(reason)


def encode_compacted(header: bytes, id_field: bytes, compacted: int) -> bytes:
    """The response that cancels a watch whose next revision is compacted (W14)."""
    return header + id_field + CANCELED + _COMPACT_REVISION + varint(compacted)


def encode_rejected(header: bytes, reason: str) -> bytes:
    """The response that rejects a create (W5, W7, W9, W25)."""
    return header + watch_id_field(NO_WATCH) + CREATED + CANCELED + _reason_field(reason)


def _reason_field(reason: str) -> bytes:
    text = reason.encode()
    return _CANCEL_REASON + varint(len(text)) + text if text else b""


class Reply:
    """An event response shared by many watches, which differs only in the watch ID.

    `tails` holds the bytes after the ID: the events, or one item per fragment, all but the last flagged.
    """

    __slots__ = ("_framed", "events", "header", "holders", "last_revision", "pieces", "tails")

    def __init__(self, header: bytes, tails: Sequence[bytes], events: int) -> None:
        self.header = header
        self.tails = tails
        self.events = events
        self.pieces = len(tails)
        self.last_revision = 0
        """That of its last event, once a member has needed it."""
        self.holders = 0
        """Registrations that have yet to receive it."""
        self._framed: dict[bytes, bytes] = {}

    @classmethod
    def of(cls, header: bytes, events: bytes, count: int, fragment_bytes: int) -> Reply:
        """The response with these encoded events, in fragments unless `fragment_bytes` is 0."""
        if fragment_bytes and count > 1:
            return cls(header, split_events(events, len(header) + MAX_ID_FIELD_BYTES, fragment_bytes), count)
        return cls(header, (events,), count)

    @property
    def size_bytes(self) -> int:
        return len(self.header) + sum(map(len, self.tails))

    def clear_framed(self) -> None:
        self._framed.clear()

    def framed(self, id_field: bytes) -> bytes:
        """The framed messages for one watch, cached by watch ID."""
        framed = self._framed.get(id_field)
        if framed is None:
            if len(self._framed) >= MAX_SHARED:
                self._framed.clear()
            framed = self._framed[id_field] = self._frame(id_field)
        return framed

    def _frame(self, id_field: bytes) -> bytes:
        start = self.header + id_field
        parts: list[bytes] = []
        for tail in self.tails:
            parts += (_PREFIX.pack(0, len(start) + len(tail)), start, tail)
        return b"".join(parts)

    def chunks(self, id_fields: Sequence[bytes]) -> Iterator[tuple[bytes, int]]:
        """Yields (joined messages, number of watches) in order, for ID fields of equal length.

        The bytes between two IDs are always the same, so a chunk is one `join`: 0.03 us per watch for 300 bytes,
        against 0.5 us for framing each.
        """
        header = self.header
        size = len(header) + len(id_fields[0])
        if self.pieces == 1 and len(id_fields) > 1 and len(self.tails[0]) < CHUNK_BYTES:
            tail = self.tails[0]
            prefix = _PREFIX.pack(0, size + len(tail)) + header
            between = tail + prefix
            step = max(1, CHUNK_BYTES // (PREFIX_BYTES + size + len(tail)))
            if step >= len(id_fields):
                yield b"".join((prefix, between.join(id_fields), tail)), len(id_fields)
                return
            for offset in range(0, len(id_fields), step):
                batch = id_fields[offset : offset + step]
                yield b"".join((prefix, between.join(batch), tail)), len(batch)
            return
        for id_field in id_fields:  # a response's fragments must be consecutive (WE15)
            yield self._framed.get(id_field) or self._frame(id_field), 1


class ReplySequence(Reply):
    """The responses of consecutive revisions, for `framed` only."""

    __slots__ = ("_replies",)

    def __init__(self, replies: Sequence[Reply]) -> None:
        super().__init__(b"", (), 0)
        self._replies = replies
        self.pieces = sum(reply.pieces for reply in replies)

    def _frame(self, id_field: bytes) -> bytes:
        return b"".join([reply.framed(id_field) for reply in self._replies])


def split_events(events: bytes, overhead_bytes: int, limit_bytes: int) -> list[bytes]:
    """Splits the `events` field into fragment tails (WE14).

    A response of `limit_bytes` or more, including `overhead_bytes`, is split between events so that each fragment is
    below the limit. A larger event gets its own fragment.
    """
    if overhead_bytes + len(events) < limit_bytes:
        return [events]
    capacity = limit_bytes - overhead_bytes - len(FRAGMENT) - 1
    cuts = [0]
    offset = 0
    while offset < len(events):
        size, next_offset = read_varint(events, offset + 1)
        next_offset += size
        if next_offset - cuts[-1] > capacity and offset > cuts[-1]:
            cuts.append(offset)
        offset = next_offset
    cuts.append(len(events))
    pieces = [events[start:end] for start, end in itertools.pairwise(cuts)]
    return [FRAGMENT + piece for piece in pieces[:-1]] + pieces[-1:]


class PiecewiseReply:
    """Frames one watch's response whose `events` arrive in pieces, cut anywhere. With `fragment_bytes`, it is split as
    by `split_events`. `start` is the header and the ID field."""

    def __init__(self, start: bytes, events_bytes: int, fragment_bytes: int = 0) -> None:
        self._start = start
        self._fragment_bytes = fragment_bytes
        self._prefix = b"" if fragment_bytes else _PREFIX.pack(0, len(start) + events_bytes) + start
        self._rest = b""

    def frame(self, piece: bytes | memoryview, is_last: bool) -> list[bytes | memoryview]:
        """The bytes to send. For the last piece there is at least one item."""
        if not self._fragment_bytes:
            prefix, self._prefix = self._prefix, b""
            return [prefix, piece] if prefix else [piece]
        events = self._rest = self._rest + piece
        if not is_last and len(events) < self._fragment_bytes:
            return []
        end = len(events) if is_last else complete_fields_end(events, 0, len(events))
        tails = split_events(events[:end], len(self._start) + MAX_ID_FIELD_BYTES, self._fragment_bytes)
        self._rest = b"" if is_last else tails.pop().removeprefix(FRAGMENT) + events[end:]
        return [_PREFIX.pack(0, len(self._start) + len(tail)) + self._start + tail for tail in tails]
