"""Lists a v2 directory in slices, from one view of the database."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice
from typing import Final

from kvorum.base.protocol.limits import V2_LISTING_ADVICE
from kvorum.base.runtime.memory import shares
from kvorum.errors import ApiError, Code, Status
from kvorum.node.apply.mvcc.database import ANY_SKIPS, Database
from kvorum.node.apply.mvcc.iterators import Seeker, overlay
from kvorum.node.apply.mvcc.sliced_read import SlicedRead
from kvorum.node.apply.v2 import render
from kvorum.node.apply.v2.children import ChildrenCache
from kvorum.node.apply.v2.rows import NAME_AT, NODES, Node, children_prefix, unpack_node
from kvorum.node.links.v2 import RECURSIVE, Request

SLICE_BYTES: Final = 1 << 20
MAX_BYTES: Final = 256 << 20
"""Each child repeats its path, so a listing can be far larger than the data that counts toward the quota."""

ROWS_PER_NODE: Final = 3
"""A node takes about as long as this many rows of a range."""

_HIDDEN: Final = ord("_")


class Listing(SlicedRead):
    """The reply to a GET of a directory: `head`, then the JSON. Children are in byte order, without hidden ones.

    Unless it `is_sliced`, nothing may be written before its last step.
    """

    def __init__(
        self,
        database: Database,
        head: bytes,
        request: Request,
        node: Node,
        *,
        is_sliced: bool,
        children: ChildrenCache | None = None,
    ) -> None:
        self._pieces = [head + b'{"action":"get","node":']
        self._size_bytes = 0
        self._parts = _Walk(database, request, is_sliced, children).render_directory(request.path, node)

    @property
    def expected_bytes(self) -> int:
        return self._size_bytes

    whole_bytes = expected_bytes

    def step_in_pieces(self, rows: int) -> list[bytes] | None:
        parts: list[bytes] = []
        count, limit_bytes = 1 + rows // ROWS_PER_NODE, self._size_bytes + SLICE_BYTES
        for part in islice(self._parts, count):
            parts.append(part)
            self._size_bytes += len(part)
            if self._size_bytes >= limit_bytes:
                break
        # The front copies a listing, so it takes three times its size, where a sorted range takes twice.
        if self._size_bytes > (max_bytes := min(MAX_BYTES, shares.whole_response * 2 // 3)):
            remedy = V2_LISTING_ADVICE if max_bytes == MAX_BYTES else f"{V2_LISTING_ADVICE}, or raise --memory-limit"
            text = f"the listing exceeds {max_bytes} bytes: {remedy}"
            raise ApiError(Status(Code.RESOURCE_EXHAUSTED, text))
        self._pieces.append(b"".join(parts))
        return [*self._pieces, b"}\n"] if len(parts) < count and self._size_bytes < limit_bytes else None


class _Walk:
    """Each iterator has a view of its own, so the levels of a sliced walk share one. Others use bounded iterators,
    which do not run into the tombstones of the next directory."""

    def __init__(self, database: Database, request: Request, is_sliced: bool, children: ChildrenCache | None) -> None:
        self._database = database
        self._children = None if is_sliced else children  # it follows later writes
        self._starts = children.scan_starts() if children and is_sliced else {}
        self._recursive = bool(request.flags & RECURSIVE)
        self._seeker = database.seeker(ANY_SKIPS) if is_sliced and self._recursive else None
        self._uncommitted = sorted(item for item in database.pending.items() if item[0].startswith(NODES))
        self._now_ns = request.now_ns
        self._seeks = 0

    def render_directory(self, path: bytes, node: Node) -> Iterator[bytes]:
        """Yields at least once per node."""
        yield render.node_prefix(path, node, self._now_ns)
        prefix = children_prefix(node.directory)
        if self._children is not None:
            children = self._children.iterate(node.directory, self._scan)
        else:
            rows = self._scan(self._starts.get(prefix, prefix), children_prefix(node.directory + 1))
            children = ((row, unpack_node(data)) for row, data in rows)
        separator = b',"nodes":['
        for row, child in children:
            if row[NAME_AT] == _HIDDEN:
                yield b""
                continue
            child_path = b"%b/%b" % (path, row[NAME_AT:])
            if child.directory and self._recursive:
                yield separator
                yield from self.render_directory(child_path, child)
            else:
                yield separator + render.node_json(child_path, child, self._now_ns)
            separator = b","
        yield (b"]" if separator == b"," else b"") + render.node_suffix(node)

    def _scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        if start == end:
            return iter(())
        first, after = (bisect_left(self._uncommitted, (row,)) for row in (start, end))
        seeker = self._seeker
        committed = self._database.scan_committed(start, end) if seeker is None else self._seek(seeker, start, end)
        return overlay(committed, self._uncommitted[first:after])

    def _seek(self, seeker: Seeker, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        seeker.seek(start)
        self._seeks = seeks = self._seeks + 1
        while seeker.valid() and (row := seeker.key()) < end:
            yield row, seeker.value()
            if self._seeks != seeks:  # a subdirectory has moved the iterator
                seeker.seek(row)
                seeks = self._seeks
            seeker.next()
