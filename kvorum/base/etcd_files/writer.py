"""Writes an etcd snapshot (bbolt) sequentially from sorted rows, in bounded memory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import accumulate
from operator import lt, sub
from struct import pack
from typing import BinaryIO, Final

from kvorum.base.etcd_files.page import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET,
    BUCKET_HEADER,
    ELEMENT_BYTES,
    HEADER,
    KEY_MAX_BYTES,
    LEAF,
    NO_FREELIST,
    PAGE_BYTES,
    VALUE_MAX_BYTES,
    Meta,
    encode_meta,
)

Row = tuple[bytes, bytes]

LEAF_BYTES: Final = 16 * PAGE_BYTES
"""A leaf may span several pages, and bbolt splits it when it first changes it. Leaves of one page would take longer to
write, and their padding would nearly double a file whose values are a little larger than a page."""

_SLACK_BYTES: Final = 1024
"""A leaf with less free space is full, so that a small row rarely begins another page."""

_EMPTY_BUCKET: Final = BUCKET_HEADER.pack(0, 0) + HEADER.pack(0, LEAF, 0, 0)


def write_database(file: BinaryIO, buckets: Iterable[tuple[bytes, Iterable[Row]]]) -> int:
    """Writes buckets sorted by name, each with rows sorted by key; returns the size in bytes.

    `file` must be empty and seekable. Raises ValueError for unsorted or oversized names and keys.
    """
    pages = _PageWriter(file)
    top: list[bytes] = []
    for name, rows in buckets:
        if top and name <= top[-2]:
            raise ValueError(f"bucket {name!r} does not come after {top[-2]!r}")
        root = _write_tree(pages, rows)
        top += name, _EMPTY_BUCKET if root is None else BUCKET_HEADER.pack(root, 0)
    root = pages.write_leaf(top, list(map(len, top)), BUCKET)
    for number in (0, 1):  # two transaction IDs: the higher valid one wins
        file.seek(number * PAGE_BYTES)
        file.write(encode_meta(number, Meta(PAGE_BYTES, root, NO_FREELIST, pages.next_page, 1 - number)))
    return pages.next_page * PAGE_BYTES


class _PageWriter:
    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.next_page = 2
        file.seek(self.next_page * PAGE_BYTES)

    def _write(self, flags: int, count: int, elements: bytes, data: list[bytes], data_bytes: int) -> int:
        number = self.next_page
        size = HEADER.size + len(elements) + data_bytes
        page_count = -(-size // PAGE_BYTES)
        padding = bytes(page_count * PAGE_BYTES - size)
        self._file.write(b"".join([HEADER.pack(number, flags, count, page_count - 1), elements, *data, padding]))
        self.next_page += page_count
        return number

    def write_leaf(self, data: list[bytes], sizes: list[int], flags: int = 0) -> int:
        """`data` has keys and values in turn, and `sizes` their lengths.

        The fields of `LEAF_ELEMENT` are computed in columns, so that no Python code runs for each row.
        """
        count = len(data) // 2
        elements_bytes = count * ELEMENT_BYTES
        offsets = list(accumulate(sizes, initial=elements_bytes))
        fields = [flags] * (4 * count)
        fields[1::4] = map(sub, offsets[::2], range(0, elements_bytes, ELEMENT_BYTES), strict=False)
        fields[2::4] = sizes[::2]
        fields[3::4] = sizes[1::2]
        return self._write(LEAF, count, pack(f"<{len(fields)}I", *fields), data, offsets[-1] - elements_bytes)

    def write_branch(self, children: list[tuple[bytes, int]]) -> int:
        """Children as (first key, page)."""
        heads: list[bytes] = []
        distance = len(children) * ELEMENT_BYTES
        for key, page in children:
            heads.append(BRANCH_ELEMENT.pack(distance, len(key), page))
            distance += len(key) - ELEMENT_BYTES
        keys = [key for key, _ in children]
        return self._write(BRANCH, len(children), b"".join(heads), keys, sum(map(len, keys)))


class _Level:
    """The branch page being filled at one level of a tree.

    The last two children are always held back, because the final branch page needs at least two.
    """

    def __init__(self) -> None:
        self.children: list[tuple[bytes, int]] = []
        self._bytes = HEADER.size

    def add(self, key: bytes, page: int) -> list[tuple[bytes, int]] | None:
        """Returns the children of a page that is full."""
        self.children.append((key, page))
        self._bytes += ELEMENT_BYTES + len(key)
        if self._bytes <= PAGE_BYTES or len(self.children) < 4:
            return None
        full, self.children = self.children[:-2], self.children[-2:]
        self._bytes = HEADER.size + sum(ELEMENT_BYTES + len(first) for first, _ in self.children)
        return full


def _write_tree(pages: _PageWriter, rows: Iterable[Row]) -> int | None:
    """The root's page; None for no rows."""
    levels: list[_Level] = []

    def add(height: int, key: bytes, page: int) -> None:
        while True:
            if height == len(levels):
                levels.append(_Level())
            full = levels[height].add(key, page)
            if full is None:
                return
            height, key, page = height + 1, full[0][0], pages.write_branch(full)

    last = b""
    for data in _leaves(rows):
        keys, sizes = data[::2], list(map(len, data))
        if (
            not all(map(lt, [last, *keys], keys, strict=False))
            or max(sizes[::2]) > KEY_MAX_BYTES
            or sizes[-1] > VALUE_MAX_BYTES
        ):
            _reject_leaf(last, data)
        last = keys[-1]
        add(0, keys[0], pages.write_leaf(data, sizes))
    if not levels:
        return None
    height = 0
    while True:
        children = levels[height].children
        if len(children) == 1 and height == len(levels) - 1:
            return children[0][1]
        add(height + 1, children[0][0], pages.write_branch(children))
        height += 1


def _leaves(rows: Iterable[Row]) -> Iterator[list[bytes]]:
    """Groups rows into the `data` of `write_leaf`. A leaf ends with the row that fills it."""
    data: list[bytes] = []
    free_bytes = LEAF_BYTES
    for row in rows:
        data += row
        free_bytes -= len(row[0]) + len(row[1]) + ELEMENT_BYTES
        if free_bytes < _SLACK_BYTES:
            yield data
            data, free_bytes = [], LEAF_BYTES
    if data:
        yield data


def _reject_leaf(last: bytes, data: list[bytes]) -> None:
    """Raises ValueError for the first invalid row. `last` is the key before the leaf."""
    for key, value in zip(data[::2], data[1::2], strict=True):
        if key <= last:
            raise ValueError(f"key {key!r} does not come after {last!r}" if last else "an empty key")
        if len(key) > KEY_MAX_BYTES or len(value) > VALUE_MAX_BYTES:
            raise ValueError(f"a row of {len(key)} and {len(value)} bytes is too large")
        last = key
