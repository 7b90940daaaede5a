"""Executes RangeStream on the MVCC store: a range at one revision, in messages of growing size."""

from collections.abc import Iterator
from heapq import merge
from itertools import islice
from operator import itemgetter
from typing import Any, Final

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.mvcc.message import HeaderEncoder, encode_repeated, key_of, strip_value
from kvorum.node.apply.mvcc.past import PastRange, Pinned
from kvorum.node.apply.mvcc.ranges import ALL_ROWS, check_revision, key_values
from kvorum.node.apply.mvcc.sorting import SORT_KEYS
from kvorum.node.apply.mvcc.state import MvccState, Pin, key_interval
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import RangeRequest
from kvorum.pb.varint import varint

_FIRST_ROWS: Final = 10
_MESSAGE_BYTES: Final = 4 << 20
"""A message ends early at about this size: every open stream buffers a few."""

_SLICE_BYTES: Final = 1 << 20

_SORTED_ROW_BYTES: Final = 130
"""The Python objects of a row that is buffered for a sort."""


class RangeStream:
    """A RangeStream in progress. `step` returns its messages; `done` is set after the last.

    All messages show the requested revision or, for 0, the revision at creation (RS5). The stream may hold a database
    view between steps. `release` drops it when the client stalls, at the cost of scanning past versions on resume.
    Until `unpin`, compaction does not delete its revision.

    A sort target other than the key, without an order, sorts ascending as Range does (R14), after buffering the rows.
    """

    __slots__ = (
        "_chunk",
        "_chunk_bytes",
        "_chunk_rows",
        "_count",
        "_end",
        "_header_revision",
        "_headers",
        "_max_request_bytes",
        "_mvcc",
        "_past",
        "_pin",
        "_read_revision",
        "_remaining",
        "_request",
        "_sort_key",
        "_sorted",
        "_sorted_chunks",
        "_source",
        "_start",
        "done",
        "sorted_bytes",
    )

    def __init__(self, mvcc: MvccState, headers: HeaderEncoder, request: RangeRequest, max_request_bytes: int) -> None:
        """Raises FutureRev and Compacted."""
        check_revision(mvcc, request.revision)
        self._mvcc = mvcc
        self._headers = headers
        self._request = request
        self._max_request_bytes = max_request_bytes
        self._header_revision = mvcc.revision
        self._read_revision = request.revision if request.revision > 0 else self._header_revision
        self._pin: Pin | None = mvcc.pin(self._read_revision)
        self._start, self._end = key_interval(request.key, request.range_end)
        self._count = -1
        self._remaining = 0
        # A negative limit sends everything in one message (RS9).
        self._chunk_rows = ALL_ROWS if request.limit < 0 else _FIRST_ROWS
        self._chunk: list[bytes] = []
        self._chunk_bytes = 0
        self._past: PastRange | None = None
        self._source: Iterator[bytes] | None = None
        self._sort_key = None if request.sort_target == RangeRequest.KEY else SORT_KEYS[request.sort_target]
        self._sorted_chunks: list[list[tuple[Any, bytes]]] = []
        self._sorted: Iterator[bytes] | None = None
        self.sorted_bytes = 0
        self.done = False

    @property
    def chunk_bytes(self) -> int:
        """The size of the unfinished message."""
        return self._chunk_bytes

    @property
    def is_one_message(self) -> bool:
        return self._chunk_rows == ALL_ROWS

    def cut_message(self) -> bytes | None:
        """Completes the unfinished message early, if it has a row."""
        if not self._chunk:
            return None
        self._chunk_rows = len(self._chunk)
        return self._take_message()

    def step(self, rows: int) -> bytes | None:
        """Processes up to `rows` rows; returns a RangeStreamResponse once one is complete. Raises Compacted (RS11)."""
        assert not self.done
        if self._sorted is None:
            if self._source is None and not self._open_source(rows):
                return None
            if self._sort_key is not None and not self._buffer_for_sort(rows):
                return None
        source = self._sorted or self._source
        assert source is not None
        needed = min(self._chunk_rows, self._remaining)
        must_strip = self._request.keys_only and self._sorted is None
        slice_bytes = 0
        for stored in islice(source, min(needed - len(self._chunk), rows)):
            kv = strip_value(stored, keep_lease=False) if must_strip else stored
            self._chunk.append(kv)
            self._chunk_bytes += len(kv)
            if self._chunk_bytes + len(kv) > _MESSAGE_BYTES and not self.is_one_message:
                return self.cut_message()
            slice_bytes += len(stored)
            if slice_bytes > _SLICE_BYTES:
                break
        if len(self._chunk) < needed:
            assert slice_bytes, "the range has fewer rows than were counted"
            return None
        return self._take_message()

    def _buffer_for_sort(self, rows: int) -> bool:
        """Buffers up to `rows` rows for sorting, limit + 1 in total if limited. Returns True when done."""
        assert self._source is not None and self._sort_key is not None
        limit = self._request.limit
        needed = min(self._count, limit + 1) if limit > 0 else self._count
        if self._remaining == 0:
            needed = 0
        needed -= sum(map(len, self._sorted_chunks))
        by_value = self._request.sort_target == RangeRequest.VALUE
        kvs, read_bytes = [], 0
        for stored in islice(self._source, min(needed, rows)):
            kv = strip_value(stored, keep_lease=by_value) if self._request.keys_only else stored
            kvs.append((self._sort_key(KeyValue.FromString(stored)), kv))
            self.sorted_bytes += len(kv) + len(stored) * by_value + _SORTED_ROW_BYTES  # the sort key is a copy
            if (read_bytes := read_bytes + len(stored)) > _SLICE_BYTES:
                break
        if kvs:
            self._start = key_of(kvs[-1][1]) + b"\0"
            self._sorted_chunks.append(sorted(kvs, key=itemgetter(0)))
        if needed > len(kvs):
            assert kvs, "the range has fewer rows than were counted"
            return False
        self._source = None
        self._sorted = map(itemgetter(1), merge(*self._sorted_chunks, key=itemgetter(0)))
        return True

    def release(self) -> None:
        self._source = None
        self._past = None
        if self._chunk:
            self._start = key_of(self._chunk[-1]) + b"\0"

    @property
    def delays_compaction(self) -> bool:
        return self._pin is not None and self._read_revision < self._mvcc.compacted_revision

    def unpin(self) -> None:
        """Lets compaction proceed. The stream then fails if it still needs the deleted history."""
        self._pin = None
        self.release()

    def _open_source(self, rows: int) -> bool:
        mvcc = self._mvcc
        if self._read_revision == mvcc.revision:
            first, last = mvcc.current.index_bounds(self._start, self._end)
            self._set_count(last - first)
            self._source = key_values(mvcc, self._request, mvcc.current.scan(first, last))
            return True
        if self._past is None:
            pinned = None if self._pin is None else Pinned(self._read_revision)
            if pinned is None and self._read_revision < mvcc.compacted_revision:
                raise ApiError(errors.COMPACTED)
            self._past = PastRange(mvcc, self._start, self._end, self._read_revision, ALL_ROWS, rows, pinned)
        if not self._past.advance(rows):
            return False
        self._set_count(self._past.count())
        self._source = key_values(mvcc, self._request, self._past.stored_rows(ALL_ROWS))
        self._past = None
        return True

    def _set_count(self, count: int) -> None:
        if self._count >= 0:
            return  # reopened: the remaining count is known
        self._count = count
        limit = self._request.limit
        self._remaining = 0 if self._request.count_only else min(count, limit) if limit > 0 else count

    def _take_message(self) -> bytes:
        chunk = self._chunk
        self._chunk = []
        self._chunk_bytes = 0
        self._remaining -= len(chunk)
        if chunk:
            self._start = key_of(chunk[-1]) + b"\0"
        body = encode_repeated(b"\x12", chunk)
        if not self.is_one_message:
            if len(body) < self._max_request_bytes // 2:
                self._chunk_rows *= 2
            elif len(body) > self._max_request_bytes * 2:
                self._chunk_rows = max(1, self._chunk_rows // 2)
        if self._remaining == 0:
            self.done = True
            self.unpin()
            more = 0 < self._request.limit < self._count and not self._request.count_only
            body = b"".join(
                (
                    self._headers.full(self._header_revision),
                    body,
                    b"\x18\x01" if more else b"",
                    b" " + varint(self._count) if self._count else b"",
                )
            )
        return b"\n" + varint(len(body)) + body
