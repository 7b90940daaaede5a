"""Error-checking and merging iterators over the RocksDB rows of the MVCC store."""

from collections.abc import Callable, Iterable, Iterator

from rocksdict import RdictIter


class Seeker:
    """RocksDB's raw iterator, except that `valid` raises ReadFailed after an error."""

    __slots__ = ("_check", "_rows", "key", "next", "prev", "seek", "seek_for_prev", "value")

    def __init__(self, rows: RdictIter, check: Callable[[RdictIter], None]) -> None:
        self._rows = rows
        self._check = check
        self.seek, self.seek_for_prev = rows.seek, rows.seek_for_prev
        self.next, self.prev = rows.next, rows.prev
        self.key, self.value = rows.key, rows.value

    def valid(self) -> bool:
        if self._rows.valid():
            return True
        self._check(self._rows)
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
