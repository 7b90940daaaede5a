"""Sorts the rows of a range by a target other than the key, and holds only about as many as its limit."""

from collections.abc import Callable, Iterator
from heapq import merge
from itertools import islice
from operator import attrgetter, itemgetter
from typing import Any, Final

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.mvcc.database import HistoryView
from kvorum.node.apply.mvcc.message import strip_value
from kvorum.node.apply.mvcc.pointers import load_all
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import RangeRequest

SORT_KEYS: Final[dict[int, Callable[[KeyValue], Any]]] = {
    RangeRequest.SortTarget.VERSION: attrgetter("version"),
    RangeRequest.SortTarget.CREATE: attrgetter("create_revision"),
    RangeRequest.SortTarget.MOD: attrgetter("mod_revision"),
    RangeRequest.SortTarget.VALUE: attrgetter("value"),
}

MAX_SINGLE_RUN_ROWS: Final = 500
"""Up to this limit, each chunk is sorted together with the best rows so far. Above it they are merged in slices."""

ROW_BYTES: Final = 65
"""Half of the Python objects around a held row, because its data also exists twice: here and in the response."""

_Row = tuple[Any, bytes]
_sort_key, _stored = itemgetter(0), itemgetter(1)


class Sorter:
    """Ties keep the order of their addition. A large value stays a pointer, and is loaded only as a sort key."""

    def __init__(self, request: RangeRequest, limit: int, view: HistoryView) -> None:
        self._request, self._limit, self._view = request, limit, view
        self._is_by_value = request.sort_target == RangeRequest.VALUE
        self._reverse = request.sort_order == RangeRequest.DESCEND
        self._runs: list[list[_Row]] = []
        self._merging: Iterator[_Row] | None = None
        self._rows = self.size_bytes = 0

    def add(self, stored: list[bytes]) -> None:
        kvs = load_all(iter(stored), self._view) if self._is_by_value else stored
        run = list(zip(map(SORT_KEYS[self._request.sort_target], map(KeyValue.FromString, kvs)), stored, strict=True))
        # Stripping costs as much as sorting, and saves nothing for small rows.
        if self._request.keys_only and sum(map(len, stored)) > 4 * ROW_BYTES * len(stored):
            run = [(key, strip_value(kv, keep_lease=self._is_by_value)) for key, kv in run]
        if self._runs and self._limit <= MAX_SINGLE_RUN_ROWS:
            run = self._runs.pop() + run
            self._rows = self.size_bytes = 0
        run.sort(key=_sort_key, reverse=self._reverse)
        del run[self._limit :]
        self._runs.append(run)
        self._count(run)

    def must_prune(self, max_bytes: int) -> bool:
        """Whether `prune` must precede the next `add`. Raises ApiError if the best rows exceed `max_bytes`."""
        if self._rows <= self._limit and self.size_bytes > max_bytes:
            raise ApiError(errors.response_too_large(max_bytes))
        return self._merging is not None or self._rows >= 2 * self._limit or self.size_bytes > 1.25 * max_bytes

    def prune(self, rows: int) -> int:
        """Continues to discard the rows beyond the limit, by merging up to `rows`. Returns how many it has merged."""
        if self._merging is None:
            self._merging, self._runs = self._take_best(), [[]]
        run = list(islice(self._merging, rows))
        self._runs[0] += run
        self._count(run)
        if len(run) < rows:
            self._merging = None
        return len(run)

    def take(self) -> Iterator[bytes]:
        """The best stored rows, in order."""
        return map(_stored, self._take_best())

    def _take_best(self) -> Iterator[_Row]:
        runs, self._runs, self._rows, self.size_bytes = self._runs, [], 0, 0
        return islice(merge(*runs, key=_sort_key, reverse=self._reverse), self._limit)

    def _count(self, run: list[_Row]) -> None:
        self._rows += len(run)
        self.size_bytes += ROW_BYTES * len(run) + sum(map(len, map(_stored, run)))
        self.size_bytes += sum(map(len, map(_sort_key, run))) if self._is_by_value else 0
