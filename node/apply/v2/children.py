"""Remembers the first children of listed directories, so that a scan need not pass RocksDB's tombstones.

A directory that serves as a queue or holds locks has few children, and a tombstone for each one that it ever had.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

from kvorum.node.apply.v2.rows import NAME_AT, Node, children_prefix, unpack_node

HEAD_ROWS: Final = 400
"""Per directory; more than a listing that is served in one step."""

MAX_BYTES: Final = 4 << 20
ENTRY_BYTES: Final = 64
HEAD_BYTES: Final = 1024
"""The memory limit, and the charges per row and per directory. The last also bounds the cost of `scan_starts`."""

Scan = Callable[[bytes, bytes], Iterator[tuple[bytes, bytes]]]


@dataclass(slots=True)
class _Head:
    """`rows` are all of a directory's rows below `end_row`, in order."""

    end_row: bytes
    rows: list[bytes] = field(default_factory=list)


class ChildrenCache:
    """A cache that never changes a result. `load` returns the node of a row that exists."""

    def __init__(self, load: Callable[[bytes], Node]) -> None:
        self._load = load
        self._heads: dict[bytes, _Head] = {}  # by the prefix of the rows
        self._size_bytes = 0

    def iterate(self, directory: int, scan: Scan) -> Iterator[tuple[bytes, Node]]:
        """A directory's children, uncommitted ones included. The iterator is invalid after a write."""
        prefix, end = children_prefix(directory), children_prefix(directory + 1)
        if (head := self._heads.get(prefix)) is None:
            head = self._heads[prefix] = _Head(prefix)
            self._charge(HEAD_BYTES)
        for row in head.rows:
            yield row, self._load(row)
        if head.end_row == end:
            return
        is_recording = True
        for row, data in scan(head.end_row, end):
            if is_recording and len(head.rows) < HEAD_ROWS:
                head.rows.append(row)
                head.end_row = row + b"\0"
                self._charge(len(row) + ENTRY_BYTES)
            elif is_recording:
                head.end_row, is_recording = row, False
            yield row, unpack_node(data)
        if is_recording:
            head.end_row = end

    def scan_starts(self) -> dict[bytes, bytes]:
        """By prefix: the row below which a directory has no children now."""
        return {prefix: head.rows[0] if head.rows else head.end_row for prefix, head in self._heads.items()}

    def add(self, row: bytes) -> None:
        head = self._heads.get(row[:NAME_AT])
        if head is not None and row < head.end_row:
            head.rows.insert(bisect_left(head.rows, row), row)
            if len(head.rows) > HEAD_ROWS:
                head.end_row = head.rows.pop()
                self._size_bytes -= len(head.end_row) + ENTRY_BYTES
            self._charge(len(row) + ENTRY_BYTES)

    def remove(self, row: bytes) -> None:
        head = self._heads.get(row[:NAME_AT])
        if head is not None and row < head.end_row:
            del head.rows[bisect_left(head.rows, row)]
            self._size_bytes -= len(row) + ENTRY_BYTES

    def _charge(self, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        if self._size_bytes > MAX_BYTES:
            self._heads, self._size_bytes = {}, 0
