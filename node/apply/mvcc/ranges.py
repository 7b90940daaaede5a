"""Executes Range requests on one consistent view of the MVCC store, in one step or in slices.

The order is etcd's (R12): read, filter, sort, apply the limit, strip the values.
"""

from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from itertools import chain, islice
from typing import Final

from kvorum import errors
from kvorum.base.runtime.memory import shares
from kvorum.errors import ApiError
from kvorum.node.apply.mvcc.database import HistoryView
from kvorum.node.apply.mvcc.message import strip_value
from kvorum.node.apply.mvcc.past import PastRange, PastVersions, Pinned
from kvorum.node.apply.mvcc.pointers import has_pointer, kv_size, load_all, metadata, take_chunk
from kvorum.node.apply.mvcc.references import MIN_RESPONSE_BYTES, refer, take_piece
from kvorum.node.apply.mvcc.sliced_read import LARGE_REPLY_BYTES, SlicedRead
from kvorum.node.apply.mvcc.sorting import Sorter
from kvorum.node.apply.mvcc.spans import Pieces, RowSource, Span, held_bytes, repeated_field_bytes
from kvorum.node.apply.mvcc.state import MvccState, Pin, key_interval
from kvorum.node.check import has_filters
from kvorum.node.links.references import References, held_bytes_of
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import RangeRequest
from kvorum.pb.varint import TABLE_SIZE, VARINT, varint

_KEY: Final = RangeRequest.SortTarget.KEY
_VALUE: Final = RangeRequest.SortTarget.VALUE
_NONE: Final = RangeRequest.SortOrder.NONE
_DESCEND: Final = RangeRequest.SortOrder.DESCEND

_CHUNK_ROWS: Final = 100
_PIECE_BYTES: Final = 256 << 10  # also the slice of a large read
# Up to this many rows use cached point lookups; above it one scan is cheaper (5 us, then 0.2 us per row).
_MAX_POINT_LOOKUPS: Final = 2
_LOOKUP_WORK: Final = 3
"""Looking up a row in history adds this many rows of work."""

_KV_FIELD: Final = [b"\x12" + size for size in VARINT]

ALL_ROWS: Final = 1 << 62


def check_revision(mvcc: MvccState, revision: int) -> None:
    """Raise FutureRev or Compacted where the revision cannot be read (R4, R5); 0 and below is the current one."""
    if revision > mvcc.revision:
        raise ApiError(errors.FUTURE_REV)
    if 0 < revision < mvcc.compacted_revision:
        raise ApiError(errors.COMPACTED)


def key_values(mvcc: MvccState, request: RangeRequest, stored: Iterator[bytes]) -> Iterator[bytes]:
    """The KeyValues of stored rows; large values are loaded only if the request needs them."""
    if request.keys_only and request.sort_target != _VALUE:
        return map(metadata, stored)
    return mvcc.current.load_all(stored)


class RangeRead(SlicedRead):
    """A Range request in progress. Call `step` until it returns the RangeResponse, which starts with `header`.

    The view is fixed at creation. A read of a past revision may fail with Compacted if that revision is compacted
    meanwhile. It reads `rows` rows, each of which takes `row_work` rows of a slice. With `may_refer`, the pieces of a
    large reply may be `References`, and all its sizes are those of the memory that it takes.
    """

    __slots__ = (
        "_count",
        "_has_filters",
        "_has_more",
        "_header",
        "_is_from_history",
        "_is_open",
        "_is_sorted",
        "_joined",
        "_keep_lease",
        "_keys_only",
        "_limit",
        "_matched_rows",
        "_max_held_bytes",
        "_may_refer",
        "_mvcc",
        "_output_bytes",
        "_output_rows",
        "_parts",
        "_past",
        "_pin",
        "_point",
        "_pointed_bytes",
        "_read_bytes",
        "_read_limit",
        "_read_rows",
        "_referred_bytes",
        "_request",
        "_reverse",
        "_size_of",
        "_sorted_bytes",
        "_sorter",
        "_source",
        "_span_bytes",
        "_unjoined_bytes",
        "_view",
        "row_work",
        "rows",
    )

    def __init__(
        self,
        mvcc: MvccState,
        request: RangeRequest,
        header: bytes,
        pinned: Pinned | None = None,
        *,
        may_refer: bool = False,
        opens_later: bool = False,
    ) -> None:
        """Raises FutureRev and Compacted, unless `pinned` replaces the request's revision. Opening a past revision
        takes up to a slice, which `opens_later` leaves to the first step."""
        revision = request.revision if pinned is None else pinned.revision
        if revision and pinned is None:
            check_revision(mvcc, revision)
        limit, sort_target = request.limit, request.sort_target
        self._request = request
        self._mvcc = mvcc
        self._limit = limit if limit > 0 else ALL_ROWS
        self._has_filters = has_filters(request)
        self._keep_lease = sort_target == _VALUE
        self._keys_only = request.keys_only
        # The reply is joined once, since copying 3 MiB costs a millisecond. A large reply is joined into chunks as it
        # grows, to keep the last slice short.
        self._header = header
        self._parts: list[bytes] = []
        self._unjoined_bytes = 0  # lower bound on the size of the parts
        self._joined: Pieces = []
        self._may_refer, self._referred_bytes = may_refer, 0
        self._matched_rows = self._read_rows = self._read_bytes = self._sorted_bytes = 0
        self._output_rows = self._output_bytes = 0
        self._pointed_bytes = 0  # an estimate of the reply from the first pointers, before any value is loaded
        self._point = pinned or (revision if revision > 0 else mvcc.revision, 0)
        self._pin: Pin | None = None
        self._max_held_bytes = ALL_ROWS
        self._span_bytes: int | None = None  # set once the rows are only sized
        self._is_from_history = False
        self._past: PastRange | None = None
        self._source: Iterator[bytes] = iter(())
        self._view: HistoryView | None = None  # set while the source may yield pointers
        # Set if the source may yield large rows. Otherwise a chunk is limited only by their number, which is cheaper.
        self._size_of: Callable[[bytes], int] | None = None
        if sort_target == _VALUE:
            self._size_of = kv_size
        elif mvcc.current.has_large_rows:
            self._size_of = len
        self.row_work = 1
        # Key order, either way, needs no sort; the other targets do, ascending when no order is given (R13, R14).
        self._is_sorted = sort_target != _KEY
        self._reverse = request.sort_order == _DESCEND and not self._is_sorted
        self._sorter = Sorter(request, self._limit, HistoryView(mvcc.database)) if self._is_sorted else None
        self._has_more: bool | None = None  # set at the end of a sort
        # Rows to read. A filter or a sort needs all of them. But with a sort target and no order, etcd reads only the
        # first limit + 1 in key order and sorts those (R14).
        self._read_limit = ALL_ROWS
        if not self._has_filters:
            if not self._is_sorted:
                self._read_limit = self._limit
            elif request.sort_order == _NONE:
                self._read_limit = self._limit + 1

        start, end = key_interval(request.key, request.range_end)
        self._is_open = True
        if not 0 < revision < mvcc.revision:
            self._open_current(mvcc, start, end)
        elif opens_later:
            self._is_open, self._pin, self.rows = False, mvcc.pin(revision), ALL_ROWS
        else:
            self._open_past(mvcc, start, end, revision, pinned)

    def _open_current(self, mvcc: MvccState, start: bytes, end: bytes | None) -> None:
        current = mvcc.current
        first, last = current.index_bounds(start, end)
        self._count = last - first
        self.rows = rows = 0 if self._request.count_only else min(self._count, self._read_limit)
        if rows == 0:
            return
        reverse = self._reverse
        first, last = (last - rows, last) if reverse else (first, first + rows)
        if rows <= _MAX_POINT_LOOKUPS:
            found = [entry[0] for key in current.index[first:last] if (entry := current.get(key)) is not None]
            assert len(found) == rows
            stored = reversed(found) if reverse else iter(found)
        else:
            stored = current.scan(first, last, reverse=reverse)
        self._set_source(stored)

    def _set_source(self, stored: Iterator[bytes]) -> None:
        if self._keys_only:
            self._source = key_values(self._mvcc, self._request, stored)
        else:  # most ranges have no pointer, and to check a chunk is cheaper than to check each row
            self._source = stored
            self._view = HistoryView(self._mvcc.database)

    def _open_past(
        self, mvcc: MvccState, start: bytes, end: bytes | None, revision: int, pinned: Pinned | None
    ) -> None:
        request = self._request
        if not request.range_end and not (pinned and pinned.changes):
            versions = PastVersions(mvcc.database, revision)
            row = versions.row(start)
            self._count = int(row is not None)
            self.rows = 0 if request.count_only else self._count
            if row is not None and self.rows:
                self._source = iter((versions.view.get(row),))
            return
        page = self._read_limit
        past = PastRange(mvcc, start, end, revision, ALL_ROWS if self._reverse else page, page, pinned)
        if past.advance_briefly():
            self._start_past(past)
        else:
            self._count = 0
            self.rows = ALL_ROWS
            self._past = past

    def _start_past(self, past: PastRange) -> None:
        self._count, self._is_from_history = past.count(), past.uses_scan
        self.rows = 0 if self._request.count_only else min(self._count, self._read_limit)
        if self.rows:
            stored = past.stored_rows(self.rows, reverse=self._reverse)
            self._set_source(stored)
            if lookups := min(self.rows, past.count_lookups()):
                self._size_of = self._size_of or len
                self.row_work += _LOOKUP_WORK * lookups // self.rows

    @property
    def expected_bytes(self) -> int:
        """See SlicedRead: the size of the reply, but all that a sort reads."""
        if self._past is not None or self._is_sorted:
            return self.scanned_bytes
        if not self._read_rows:
            return self._pointed_bytes
        rows = min(self._limit, self._output_rows * self.rows // self._read_rows)
        return self._output_bytes * rows // (self._output_rows or 1)

    @property
    def whole_bytes(self) -> int:
        return self._sorter.size_bytes if self._sorter else self._output_bytes * self._is_sorted

    @property
    def referred_bytes(self) -> int:
        return self._referred_bytes

    @property
    def is_known_large(self) -> bool:
        return self._pointed_bytes > LARGE_REPLY_BYTES

    @property
    def scanned_bytes(self) -> int:
        """An estimate of all that is read. A scan of the history counts as large: its size is known only at its end."""
        if self._past is not None:
            return ALL_ROWS
        if self._sorted_bytes:
            return self._sorted_bytes
        return self._read_bytes * self.rows // self._read_rows if self._read_rows else self._pointed_bytes

    def hold_at_most(self, size_bytes: int) -> None:
        """See SlicedRead. Only a range in key order can become a span."""
        if self._is_sorted:
            self._max_held_bytes = shares.whole_response
            return
        self._max_held_bytes = size_bytes
        if self._pin is None and self._mvcc.retains(self._point[0]):
            self._pin = self._mvcc.pin(self._point[0])
        if self._pointed_bytes > size_bytes and self._pin is not None and self._span_bytes is None:
            self._drop_rows()

    def _drop_rows(self) -> None:
        """Discards the output so far, and from now on only adds up its size."""
        if self._is_sorted:
            raise ApiError(errors.response_too_large(shares.whole_response))
        if self._pin is None:
            raise ApiError(errors.COMPACTED)
        self._span_bytes = sum(map(len, self._joined)) + sum(map(len, self._parts))
        self._joined, self._parts = [], []

    def step_in_pieces(self, rows: int) -> Pieces | None:
        if not self._is_open:
            self._is_open, point = True, Pinned(*self._point)
            start, end = key_interval(self._request.key, self._request.range_end)
            self._open_past(self._mvcc, start, end, point.revision, point)
            return None
        if self._past is not None:
            if not self._past.advance(rows):
                return None
            self._start_past(self._past)
            self._past = None
            if rows < ALL_ROWS:
                return None
        if not self._read_slice(rows // self.row_work or 1):
            return None
        if self._sorter is None:
            return self._response()
        # The sorted rows are now read like a range that needs no sort.
        self._source, self._sorter = self._sorter.take(), None
        self._has_more, self._has_filters = self._has_more_rows(), False
        self.rows = min(self._matched_rows, self._limit)
        self._sorted_bytes = self._read_bytes
        self._matched_rows = self._read_rows = self._read_bytes = 0
        return self.step_in_pieces(rows) if rows == ALL_ROWS else None

    def _read_slice(self, rows: int) -> bool:
        """Reads and filters a slice, then emits it or buffers it for sorting. Returns True when reading is done."""
        if self._referred_bytes and self._span_bytes is None:
            return self._refer_slice(rows)
        slice_bytes, sorter = 0, self._sorter
        while rows > 0 and (slice_bytes < _PIECE_BYTES or self.scanned_bytes <= LARGE_REPLY_BYTES):
            if sorter is not None and sorter.must_prune(self._max_held_bytes):
                rows -= sorter.prune(rows)
                continue
            chunk_rows = _CHUNK_ROWS if rows > _CHUNK_ROWS else rows
            if self._size_of is None:
                kvs = list(islice(self._source, chunk_rows))
                at_end = len(kvs) < chunk_rows
            else:
                kvs, at_end = take_chunk(self._source, chunk_rows, self._size_of)
            if self._view is not None and self._span_bytes is None and sorter is None and has_pointer(kvs):
                if self._load_values(kvs, self._view):
                    continue
                return False
            rows -= len(kvs)
            chunk_bytes = sum(map(kv_size if sorter is not None and has_pointer(kvs) else len, kvs))
            slice_bytes += chunk_bytes
            self._read_bytes += chunk_bytes
            self._read_rows += len(kvs)
            if self._has_filters:
                kvs = _apply_filters(self._request, kvs)
            self._matched_rows += len(kvs)
            if sorter is None:
                self._emit(kvs, chunk_bytes)
                if at_end or self._matched_rows > self._limit:
                    return True
            else:
                sorter.add(kvs)
                if at_end:
                    return True
        return False

    def _load_values(self, stored: list[bytes], view: HistoryView) -> bool:
        """Puts back the first chunk with a pointer, so that the source loads the values from there on. Returns False
        once for a large reply instead: it has references, the caller may defer the read, or only its size is needed."""
        self._source = chain(stored, self._source)
        if self._may_refer and not self._has_filters and not self._is_sorted:
            expected_bytes = sum(map(kv_size, stored)) * (self.rows - self._read_rows) // len(stored)
            if expected_bytes >= MIN_RESPONSE_BYTES and view.can_refer:
                self._referred_bytes = expected_bytes
                self._joined.append(b"".join(self._parts))
                self._parts = []
                return False
        if not (self._read_rows or self._has_filters or self._pointed_bytes):
            self._pointed_bytes = sum(map(kv_size, stored)) * self.rows // len(stored)
            if self._pointed_bytes > self._max_held_bytes and self._pin is not None:
                self._drop_rows()
            if self.is_known_large or self._span_bytes is not None:
                return False
        self._source, self._view = load_all(self._source, view), None
        self._size_of = len
        return True

    def _refer_slice(self, rows: int) -> bool:
        """`_read_slice` for a reply by reference. Its source has no more rows than the reply."""
        assert self._view is not None
        max_bytes = self._output_bytes + _PIECE_BYTES
        while rows > 0 and self._output_bytes < max_bytes:
            stored, sizes = take_piece(self._source)
            if not stored:
                return True
            heads = list(map(_kv_head, sizes))
            self._joined.append(piece := refer(self._view, heads, stored, sizes))
            rows -= len(stored)
            self._matched_rows = self._read_rows = self._output_rows = self._output_rows + len(stored)
            self._read_bytes = self._output_bytes = self._output_bytes + held_bytes_of(piece)
        if self._output_bytes > self._max_held_bytes:
            self._drop_rows()
        return False

    def _emit(self, kvs: list[bytes], size_bytes: int) -> None:
        remaining = self._limit - self._output_rows
        if len(kvs) > remaining:
            kvs = kvs[:remaining]
        self._output_rows += len(kvs)
        if self._keys_only:
            keep_lease = self._keep_lease
            kvs = [strip_value(kv, keep_lease=keep_lease) for kv in kvs]
        if self._has_filters or self._keys_only:
            size_bytes = sum(map(len, kvs))
        self._output_bytes += size_bytes
        if self._span_bytes is None and self._output_bytes > self._max_held_bytes:
            self._drop_rows()
        if self._span_bytes is not None:
            self._span_bytes += repeated_field_bytes(list(map(kv_size if has_pointer(kvs) else len, kvs)))
            return
        parts = self._parts
        for kv in kvs:
            size = len(kv)
            parts.append(_KV_FIELD[size] if size < TABLE_SIZE else b"\x12" + varint(size))
            parts.append(kv)
        self._unjoined_bytes += size_bytes
        if self._unjoined_bytes >= _PIECE_BYTES and self.expected_bytes > LARGE_REPLY_BYTES:
            self._joined.append(b"".join(parts))
            parts.clear()
            self._unjoined_bytes = 0

    def _has_more_rows(self) -> bool:
        return (self._matched_rows if self._has_filters else self._count) > self._limit

    def _response(self) -> Pieces:
        if not self._request.count_only and (self._has_more_rows() if self._has_more is None else self._has_more):
            self._parts.append(b"\x18\x01")
        if self._count:
            self._parts.append(b" " + varint(self._count))
        if self._span_bytes is not None and self._pin is not None:
            return [self._header, Span(self._span_bytes, self._pin, self._row_source()), b"".join(self._parts)]
        if not self._joined:
            return [b"".join((self._header, *self._parts))]
        pieces = [self._header, *self._joined, b"".join(self._parts)]
        # Apply sends a large reply as its client reads, so the front cannot open all of its files in advance.
        if self._pin is not None and References in map(type, pieces) and held_bytes(pieces) > LARGE_REPLY_BYTES:
            pieces.insert(-1, Span(0, self._pin, lambda: iter(())))
        return pieces

    def _row_source(self) -> RowSource:
        request = self._request
        start, end = key_interval(request.key, request.range_end)
        point, rows = Pinned(*self._point), self._output_rows
        select = partial(_select, request)
        return RowSource(self._mvcc, start, end, point, rows, b"\x12", select, self._is_from_history, self._reverse)


def _apply_filters(request: RangeRequest, kvs: list[bytes]) -> list[bytes]:
    min_mod = request.min_mod_revision
    max_mod = request.max_mod_revision
    min_create = request.min_create_revision
    max_create = request.max_create_revision
    matching = []
    for kv in kvs:
        parsed = KeyValue.FromString(kv)
        mod_revision = parsed.mod_revision
        create_revision = parsed.create_revision
        if (
            (not min_mod or mod_revision >= min_mod)
            and (not max_mod or mod_revision <= max_mod)
            and (not min_create or create_revision >= min_create)
            and (not max_create or create_revision <= max_create)
        ):
            matching.append(kv)
    return matching


def _select(request: RangeRequest, kvs: list[bytes]) -> list[bytes]:
    """The part of these KeyValues that a range in key order returns."""
    kvs = _apply_filters(request, kvs) if has_filters(request) else kvs
    return [strip_value(kv, keep_lease=False) for kv in kvs] if request.keys_only else kvs


@lru_cache(4096)
def _kv_head(size_bytes: int) -> bytes:
    return b"\x12" + varint(size_bytes)


def execute_range(mvcc: MvccState, request: RangeRequest, header: bytes) -> bytes:
    """The RangeResponse, beginning with `header`. Raises FutureRev and Compacted."""
    read = RangeRead(mvcc, request, header)
    while True:
        response = read.step(ALL_ROWS)
        if response is not None:  # slices also have a byte limit
            return response
