"""Parts of a large response that are sized first, and read from the store only as the client reads them.

A response is a list of *pieces*: bytes, or a `Span` that stands for bytes. Since a span has a length, the enclosing
messages are encoded as usual. Between two of its pieces it holds no view of the database, which would retain memtables.
It holds a `Pin` instead, so that compaction does not delete its revision.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from typing import Any, Final

from kvorum.node.apply.mvcc.database import HistoryView
from kvorum.node.apply.mvcc.message import encode_repeated, key_of
from kvorum.node.apply.mvcc.past import PastScan, Pinned, ReversePastScan
from kvorum.node.apply.mvcc.pointers import encode_pointer, kv_size, load_all
from kvorum.node.apply.mvcc.sliced_read import LARGE_REPLY_BYTES
from kvorum.node.apply.mvcc.state import MvccState, Pin
from kvorum.node.links.references import References, held_bytes_of
from kvorum.pb.mvcc_pb2 import KeyValue

PIECE_BYTES: Final = 256 << 10
CHUNK_ROWS: Final = 500
"""Rows that are listed with one view. Their values are loaded later, `PIECE_BYTES` at a time."""

Pieces = list[Any]
"""Of bytes and spans, which only `join` may concatenate. Those of a Range may also be `References`."""


@dataclass(frozen=True, slots=True)
class Span:
    size_bytes: int
    pin: Pin
    read: Callable[[], Iterator[bytes]]
    """Yields the bytes in slices of about a millisecond, and must not be advanced while a write is partly applied.
    After an empty slice, it must be advanced again soon, because it may hold a view. Raises ReadFailed."""

    def __len__(self) -> int:
        return self.size_bytes


def expand(pieces: Pieces) -> Iterator[bytes]:
    for piece in pieces:
        yield from piece.read() if isinstance(piece, Span) else (piece,)


def join(pieces: Pieces) -> bytes:
    return b"".join(expand(pieces) if Span in map(type, pieces) else pieces)


def is_small(pieces: Pieces) -> bool:
    """Whether the response is sent as one message between processes."""
    return Span not in map(type, pieces) and sum(map(len, pieces)) <= LARGE_REPLY_BYTES


def held_bytes(pieces: Pieces) -> int:
    """The memory that the pieces take. A nested transaction has tens of thousands, so it avoids a call for each."""
    in_memory = [piece for piece in pieces if type(piece) is not Span]
    return sum(map(held_bytes_of if References in map(type, in_memory) else len, in_memory))


def repeated_field_bytes(sizes: list[int]) -> int:
    """The encoded size of elements with these sizes and a tag of one byte."""
    return sum([size + 1 + (size.bit_length() + 6) // 7 for size in sizes])


@dataclass(frozen=True, slots=True)
class RowSource:
    """The first `rows` KeyValues of [start, end) at a point in history that `select` returns, as the field `tag`."""

    mvcc: MvccState
    start: bytes
    end: bytes | None
    point: Pinned
    rows: int
    tag: bytes
    select: Callable[[list[bytes]], list[bytes]] = list
    is_from_history: bool = False
    """Whether the rows were sized from history alone, rather than from the table of live keys."""
    reverse: bool = False

    def __call__(self) -> Iterator[bytes]:
        mvcc, start, end, missing_rows = self.mvcc, self.start, self.end, self.rows
        while missing_rows:
            is_current = self.point == Pinned(mvcc.revision) and not self.is_from_history
            stored = self._list_current(start, end) if is_current else (yield from self._list_past(start, end))
            if not stored:
                return  # the sender notices that bytes are missing
            for batch in batches_of(stored):
                kvs = list(load_all(iter(batch), HistoryView(mvcc.database)))
                start, end = (start, key_of(kvs[-1])) if self.reverse else (key_of(kvs[-1]) + b"\0", end)
                if not (is_current or self.is_from_history):
                    kvs = list(map(self._as_live_row, kvs))
                kvs = self.select(kvs)[:missing_rows]
                missing_rows -= len(kvs)
                yield encode_repeated(self.tag, kvs)
                if not missing_rows:
                    return

    def _list_current(self, start: bytes, end: bytes | None) -> list[bytes]:
        first, last = self.mvcc.current.index_bounds(start, end)
        first, last = (max(first, last - CHUNK_ROWS), last) if self.reverse else (first, min(last, first + CHUNK_ROWS))
        stored: list[bytes] = []
        size_bytes = 0
        for row in self.mvcc.current.scan(first, last, reverse=self.reverse):
            stored.append(row)
            size_bytes += len(row)
            if size_bytes >= PIECE_BYTES:
                break
        return stored

    def _list_past(self, start: bytes, end: bytes | None) -> Generator[bytes, None, list[bytes]]:
        scan = (ReversePastScan if self.reverse else PastScan)(self.mvcc.database, start, end, *self.point)
        while not scan.advance(CHUNK_ROWS) and not scan.rows:
            yield b""
        return [encode_pointer(row, size, b"") for row, size in zip(scan.rows, scan.sizes, strict=True)]

    def _as_live_row(self, kv: bytes) -> bytes:
        """History still has the lease of a key that `detach_missing_lease` has changed."""
        parsed = KeyValue.FromString(kv)
        if parsed.lease and not self.mvcc.leases.exists(parsed.lease):
            entry = self.mvcc.current.get(parsed.key)
            if entry is not None and entry[2] == parsed.mod_revision:
                return self.mvcc.current.load(entry[0])
        return kv


def batches_of(stored: list[bytes]) -> Iterator[list[bytes]]:
    """Runs of stored rows whose KeyValues take about `PIECE_BYTES`."""
    first = size_bytes = 0
    for position, row in enumerate(stored, 1):
        size_bytes += kv_size(row)
        if size_bytes >= PIECE_BYTES or position == len(stored):
            yield stored[first:position]
            first, size_bytes = position, 0
