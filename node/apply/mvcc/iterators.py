"""Error-checking and merging iterators over the RocksDB rows of the MVCC store."""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from rocksdict import RdictIter, ReadOptions

_GAP_STATUS: Final = "Result incomplete: Too many internal keys skipped"


class Seeker:
    """RocksDB's raw iterator, except that `valid` raises ReadFailed after an error.

    One with a limit also becomes invalid at a gap (`scans.py`), which is neither an error nor the end of the rows.
    """

    __slots__ = ("_check", "_options", "_rows", "key", "next", "prev", "seek", "seek_for_prev", "value")

    def __init__(self, rows: RdictIter, check: Callable[[RdictIter], None], options: ReadOptions | None = None) -> None:
        self._rows = rows
        self._check = check
        self._options = options  # the iterator points into them for its upper bound, without holding a reference
        self.seek, self.seek_for_prev = rows.seek, rows.seek_for_prev
        self.next, self.prev = rows.next, rows.prev
        self.key, self.value = rows.key, rows.value

    def valid(self) -> bool:
        if self._rows.valid():
            return True
        if not self.is_in_gap():
            self._check(self._rows)
        return False

    def is_in_gap(self) -> bool:
        try:
            self._rows.status()
        except Exception as error:
            return str(error).startswith(_GAP_STATUS)
        return False


def overlay(
    rows: Iterable[tuple[bytes, bytes]], changed: Iterable[tuple[bytes, bytes | None]], *, reverse: bool = False
) -> Iterator[tuple[bytes, bytes]]:
    """Merges `changed` over `rows`, both sorted (descending with `reverse`). None in `changed` deletes a row."""
    changes = iter(changed)
    change = next(changes, None)
    for item in rows:
        while change is not None and (change[0] >= item[0] if reverse else change[0] <= item[0]):
            shadows_row = change[0] == item[0]
            if change[1] is not None:
                yield change[0], change[1]
            change = next(changes, None)
            if shadows_row:
                break
        else:
            yield item
    while change is not None:
        if change[1] is not None:
            yield change[0], change[1]
        change = next(changes, None)
