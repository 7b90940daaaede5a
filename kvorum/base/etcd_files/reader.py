"""Reads an etcd snapshot (bbolt) in batches. Files are untrusted, so every reference is validated before use."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, starmap
from operator import lt
from typing import Final

from kvorum.base.etcd_files.batches import BATCH_BYTES, Batch, in_batches
from kvorum.base.etcd_files.page import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET,
    BUCKET_HEADER,
    ELEMENT_BYTES,
    FREELIST,
    HEADER,
    LEAF,
    LEAF_ELEMENT,
    META_BYTES,
    NO_FREELIST,
    PAGE_SIZES,
    CorruptFile,
    Meta,
    decode_meta,
)

_DEPTH_MAX: Final = 64
"""Tree depth limit; the largest real tree has six levels."""

OWN_PREFIX: Final = b"kvorum"
"""Begins the names of the buckets that etcd lacks, and the key of such a row in the bucket "auth"."""


class BackupDatabase:
    """An open bbolt file. Each bucket can be read once; `rewind` allows another pass.

    An etcd that is restored from kvorum's snapshot keeps kvorum's own buckets and rows, but never changes them. In a
    file that etcd has written, they are therefore outdated *leftovers*, which only `stored_batches` returns.
    """

    def __init__(self, fd: int, on_read: Callable[[int], object] = lambda _bytes: None) -> None:
        """The caller retains ownership of the descriptor. `on_read` receives the size of each page read.

        Raises CorruptFile if the file has no valid meta page or is truncated.
        """
        self._fd = fd
        self._on_read = on_read
        self.meta = self._read_meta()
        size = os.fstat(fd).st_size
        if size < self.size_bytes:
            raise CorruptFile(f"the file is truncated: {size} of {self.size_bytes} bytes")
        self._seen = bytearray(self.meta.pages)
        self._buckets = self._read_buckets()
        self._seen_at_open = bytes(self._seen)
        self.leftovers = self._find_leftovers()
        """The names of the buckets that have any."""

    def _find_leftovers(self) -> frozenset[bytes]:
        names = {name for name in self._buckets if name.startswith(OWN_PREFIX)}
        if any(key.startswith(OWN_PREFIX) for key in self._stored_keys(b"auth")):
            names.add(b"auth")
        is_from_etcd = bool(names) and b"consistent_index" in self._stored_keys(b"meta")  # kvorum leaves that out.
        self.rewind()
        return frozenset(names if is_from_etcd else ())

    def _stored_keys(self, bucket: bytes) -> list[bytes]:
        return [key for batch in self.stored_batches(bucket) for key in batch.keys]

    @property
    def size_bytes(self) -> int:
        """The size of the database, excluding any trailer."""
        return self.meta.pages * self.meta.page_bytes

    @property
    def buckets(self) -> tuple[bytes, ...]:
        return tuple(name for name in self._buckets if not (self.leftovers and name.startswith(OWN_PREFIX)))

    @property
    def stored_buckets(self) -> tuple[bytes, ...]:
        """As `buckets`, with the leftovers."""
        return tuple(self._buckets)

    def rewind(self, on_read: Callable[[int], object] | None = None) -> None:
        """Allows the buckets to be read again, with a new `on_read`."""
        self._on_read = on_read or self._on_read
        self._seen = bytearray(self._seen_at_open)

    def rows(self, bucket: bytes) -> Iterator[tuple[bytes, bytes]]:
        """A bucket's rows in key order; empty if it does not exist. Raises CorruptFile during iteration."""
        return chain.from_iterable(starmap(zip, self.batches(bucket)))

    def batches(self, bucket: bytes) -> Iterator[Batch]:
        """As `rows`, in batches."""
        if bucket not in self.leftovers:
            return self.stored_batches(bucket)
        if bucket.startswith(OWN_PREFIX):
            return iter(())
        rows = chain.from_iterable(starmap(zip, self.stored_batches(bucket)))
        return iter(in_batches(row for row in rows if not row[0].startswith(OWN_PREFIX)))

    def stored_batches(self, bucket: bytes) -> Iterator[Batch]:
        """As `batches`, with the leftovers."""
        last: list[bytes] = []  # the key before the batch, if any
        for batch in self._unchecked_batches(bucket):
            _check_order(bucket, last + batch.keys)
            last = batch.keys[-1:]
            yield batch

    def _unchecked_batches(self, bucket: bytes) -> Iterator[Batch]:
        batch = Batch([], [])
        size_bytes = 0
        for number, page in self._leaves_of(bucket):
            try:
                other_key = _add_rows(batch, page, 0)
            except CorruptFile as error:
                location = f"page {number}" if number else f"the inline page of bucket {bucket!r}"
                raise CorruptFile(f"{location} {error}") from None
            if other_key is not None:
                raise CorruptFile(f"bucket {bucket!r} holds a bucket {other_key!r}")
            size_bytes += len(page)
            if size_bytes >= BATCH_BYTES and batch.keys:
                yield batch
                batch = Batch([], [])
                size_bytes = 0
        if batch.keys:
            yield batch

    def _leaves_of(self, bucket: bytes) -> Iterable[tuple[int, bytes]]:
        """A bucket's leaves with their page numbers. An inline page has the number 0."""
        value = self._buckets.get(bucket)
        if value is None:
            return ()
        root, _ = BUCKET_HEADER.unpack_from(value)
        return self._walk(root) if root else [(0, value[BUCKET_HEADER.size :])]

    def unused_pages(self) -> list[int]:
        """Pages that are neither reachable nor free. Valid after all buckets have been read."""
        free = self._free_pages()
        return [page for page in range(2, self.meta.pages) if not self._seen[page] and page not in free]

    def _read_meta(self) -> Meta:
        first = decode_meta(os.pread(self._fd, META_BYTES, 0))
        sizes = (first.page_bytes,) if first is not None else PAGE_SIZES
        others = (decode_meta(os.pread(self._fd, META_BYTES, size)) for size in sizes)
        valid = [meta for meta in (first, *others) if meta is not None]
        if not valid:
            raise CorruptFile("invalid database")
        return max(valid, key=lambda meta: meta.transaction)

    def _read_buckets(self) -> dict[bytes, bytes]:
        batch = Batch([], [])
        for number, page in self._walk(self.meta.root):
            try:
                other_key = _add_rows(batch, page, BUCKET)
            except CorruptFile as error:
                raise CorruptFile(f"page {number} {error}") from None
            if other_key is not None:
                raise CorruptFile(f"{other_key!r} is not a bucket")
        for name, value in zip(*batch, strict=True):
            if len(value) < BUCKET_HEADER.size:
                raise CorruptFile(f"{name!r} is not a bucket")
        return dict(zip(*batch, strict=True))

    def _walk(self, root: int) -> Iterator[tuple[int, bytes]]:
        """All leaves below a page, in order, with their numbers."""
        stack = [iter([root])]
        while stack:
            number = next(stack[-1], None)
            if number is None:
                stack.pop()
                continue
            page = self._page(number)
            if HEADER.unpack_from(page)[1] == LEAF:
                yield number, page
            elif len(stack) == _DEPTH_MAX:
                raise CorruptFile(f"page {number} is too deep in its tree")
            else:
                stack.append(iter(_children(page, number)))

    def _page(self, number: int) -> bytes:
        """Reads a tree page with its overflow pages."""
        page_bytes, pages = self.meta.page_bytes, self.meta.pages
        if not 2 <= number < pages:
            raise CorruptFile(f"page {number} is beyond the file's {pages} pages")
        page = os.pread(self._fd, page_bytes, number * page_bytes)
        page_id, flags, _, overflow = HEADER.unpack_from(page)
        if page_id != number:
            raise CorruptFile(f"page {number} has the number {page_id}")
        if flags not in (BRANCH, LEAF):
            raise CorruptFile(f"page {number} has the unknown type {flags:#x}")
        end = number + overflow + 1
        if end > pages:
            raise CorruptFile(f"page {number} extends beyond the file's {pages} pages")
        if 1 in self._seen[number:end]:
            raise CorruptFile(f"page {number} is used twice")
        self._seen[number:end] = b"\1" * (end - number)
        if overflow:
            page += os.pread(self._fd, overflow * page_bytes, (number + 1) * page_bytes)
        self._on_read(len(page))
        return page

    def _free_pages(self) -> set[int]:
        number = self.meta.freelist
        if number == NO_FREELIST:
            return set(range(2, self.meta.pages))  # no stored freelist: every unused page is free
        page_bytes = self.meta.page_bytes
        head = os.pread(self._fd, page_bytes, number * page_bytes)
        page_id, flags, count, overflow = HEADER.unpack_from(head) if len(head) == page_bytes else (0, 0, 0, 0)
        if page_id != number or flags != FREELIST:
            raise CorruptFile(f"page {number} is not a freelist page")
        data = head[HEADER.size :] + os.pread(self._fd, overflow * page_bytes, (number + 1) * page_bytes)
        ids = [int.from_bytes(data[offset : offset + 8], "little") for offset in range(0, len(data) - 7, 8)]
        listed = ids[1 : ids[0] + 1] if count == 0xFFFF else ids[:count]
        return {*listed, *range(number, number + overflow + 1)}


def _add_rows(batch: Batch, page: bytes, expected_flags: int) -> bytes | None:
    """Appends a leaf's rows to `batch`. Stops at a row with other flags, and returns its key.

    Raises CorruptFile with a message that lacks the page's name.
    """
    end = len(page)
    offset = HEADER.size
    if end < offset:
        raise CorruptFile("is truncated")
    _, page_flags, count, _ = HEADER.unpack_from(page)
    elements_end = offset + count * ELEMENT_BYTES
    if page_flags != LEAF or elements_end > end:
        raise CorruptFile("is not a leaf page")
    keys, values = batch
    unused_bytes = end - elements_end
    for flags, distance, key_bytes, value_bytes in LEAF_ELEMENT.iter_unpack(page[offset:elements_end]):
        key_at = offset + distance
        value_at = key_at + key_bytes
        value_end = value_at + value_bytes
        if value_end > end:
            raise CorruptFile("has a row that extends beyond the page")
        unused_bytes -= key_bytes + value_bytes
        if unused_bytes < 0:  # otherwise a small page could fill the memory with copies of itself
            raise CorruptFile("has rows that overlap")
        if flags != expected_flags:
            return page[key_at:value_at]
        keys.append(page[key_at:value_at])
        values.append(page[value_at:value_end])
        offset += ELEMENT_BYTES
    return None


def _check_order(bucket: bytes, keys: list[bytes]) -> None:
    """Raises CorruptFile unless the keys rise."""
    is_rising = list(map(lt, keys, keys[1:], strict=False))
    if not all(is_rising):
        index = is_rising.index(False)
        raise CorruptFile(f"bucket {bucket!r}: key {keys[index + 1]!r} comes after {keys[index]!r}")


def _children(page: bytes, number: int) -> list[int]:
    count = HEADER.unpack_from(page)[2]
    end = HEADER.size + count * ELEMENT_BYTES
    if not count or end > len(page):
        raise CorruptFile(f"page {number} is not a branch page")
    return [child for _, _, child in BRANCH_ELEMENT.iter_unpack(page[HEADER.size : end])]
