"""Large values are stored once, in history; from format 3 on the row of such a live key only points there.

A row of the current table, called *stored* here, is a KeyValue or a pointer. A pointer is an unknown protobuf field
with the history row and the size of its KeyValue, followed by the KeyValue without its value. So it parses as a
KeyValue, and compares, updates and `keys_only` reads never load the value.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from struct import Struct
from typing import Final

from kvorum.node.apply.mvcc.database import HistoryView
from kvorum.node.apply.mvcc.rows import MARK_BYTES

POINTER: Final = 0x7A
"""The first byte of a pointer: field 15, length-delimited. That of a KeyValue is 0x0A."""

_HEAD: Final = Struct(f">BB{1 + MARK_BYTES}sI")
HEAD_BYTES: Final = _HEAD.size

HISTORY_ROW: Final = slice(2, 3 + MARK_BYTES)

unpack_size: Final = Struct(f">{HISTORY_ROW.stop}xI").unpack_from
"""For loops in which a call of `kv_size` would matter."""

_BATCH_BYTES: Final = 256 << 10


def encode_pointer(history_row: bytes, kv_bytes: int, without_value: bytes) -> bytes:
    return _HEAD.pack(POINTER, HEAD_BYTES - 2, history_row, kv_bytes) + without_value


def has_pointer(rows: list[bytes]) -> bool:
    return bool(rows) and max(rows)[0] == POINTER


def kv_size(stored: bytes) -> int:
    return _HEAD.unpack_from(stored)[3] if stored[0] == POINTER else len(stored)


def metadata(stored: bytes) -> bytes:
    """The KeyValue, which lacks its value if that is large."""
    return stored[HEAD_BYTES:] if stored[0] == POINTER else stored


def take_chunk(rows: Iterator[bytes], count: int, size_of: Callable[[bytes], int] = len) -> tuple[list[bytes], bool]:
    """The next `count` rows, or fewer if they are large; and whether `rows` has ended."""
    chunk: list[bytes] = []
    size_bytes = 0
    for row in islice(rows, count):
        chunk.append(row)
        size_bytes += size_of(row)
        if size_bytes >= _BATCH_BYTES:
            return chunk, False
    return chunk, len(chunk) < count


def load_all(rows: Iterator[bytes], view: HistoryView) -> Iterator[bytes]:
    """The KeyValues of stored rows. From a pointer on it reads ahead, since one lookup of many rows is cheaper."""
    return chain.from_iterable(_load_batches(rows, view))


def _load_batches(rows: Iterator[bytes], view: HistoryView) -> Iterator[Iterable[bytes]]:
    unpack = _HEAD.unpack_from
    for stored in rows:
        if stored[0] != POINTER:
            yield (stored,)
            continue
        _, _, row, batch_bytes = unpack(stored)
        batch, history_rows = [stored], [row]
        while batch_bytes < _BATCH_BYTES and (stored := next(rows, b"")):
            batch.append(stored)
            if stored[0] == POINTER:
                _, _, row, kv_bytes = unpack(stored)
                history_rows.append(row)
                batch_bytes += kv_bytes
            else:
                batch_bytes += len(stored)
        kvs = iter(view.get_many(history_rows))
        yield (
            kvs if len(history_rows) == len(batch) else [next(kvs) if item[0] == POINTER else item for item in batch]
        )
