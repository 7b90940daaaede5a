"""Sets of key ranges, with which members and tools compare permissions."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from itertools import islice

from kvorum.base.protocol.ranges import FROM_KEY

Range = tuple[bytes, bytes]


class Intervals:
    """A set of key ranges, merged where they touch or overlap, so that a query needs to match only one."""

    __slots__ = ("_bounds",)

    def __init__(self, ranges: Iterable[Range]) -> None:
        """Ranges follow the API: an empty end means one key, a single zero byte means unbounded."""
        self._bounds: list[bytes] = []  # sorted, alternating start and end; an unbounded last range has no end
        self.add_in_order(sorted(ranges))

    def add_in_order(self, ranges: Iterable[Range]) -> None:
        """Adds sorted ranges, none of which starts before an earlier one, so that a large set can be built in parts."""
        bounds = self._bounds
        if len(bounds) & 1:
            return
        for start, range_end in ranges:
            end = None if range_end == FROM_KEY else range_end or start + b"\0"
            if end is not None and end <= start:
                continue  # older etcd releases accepted such ranges
            if bounds and start <= bounds[-1]:
                start = bounds[-2]
                end = None if end is None else max(end, bounds[-1])
                del bounds[-2:]
            bounds.append(start)
            if end is None:
                break
            bounds.append(end)

    @property
    def parity(self) -> Callable[[bytes], int]:
        """Returns a C-level function that counts the bounds before a key: odd if the key is covered."""
        return partial(bisect_right, self._bounds)

    def covers(self, start: bytes, end: bytes) -> bool:
        index = bisect_right(self._bounds, start)
        if not index & 1:
            return False
        return index == len(self._bounds) or (end != FROM_KEY and end <= self._bounds[index])

    def within(self, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes | None]]:
        """The covered parts of [start, end), in order. An end of None is unbounded."""
        bounds = self._bounds
        for index in range(bisect_right(bounds, start) & ~1, len(bounds), 2):
            first = max(start, bounds[index])
            if end is not None and first >= end:
                return
            last = bounds[index + 1] if index + 1 < len(bounds) else end
            yield first, last if last is None or end is None else min(last, end)

    def covers_all(self, keys: Collection[bytes]) -> bool:
        """Whether all keys are covered. Usually one range contains the first and last key (50 us for 1000 keys, against
        500 us to check each), or an arbitrary key is already outside."""
        if not all(self.covers(key, b"") for key in islice(keys, 1)):
            return False
        return not keys or self.covers(min(keys), max(keys) + b"\0") or all(self.covers(key, b"") for key in keys)
