"""The ordered index of the MVCC store's live keys, with views that later changes do not affect."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final
from weakref import WeakSet

from sortedcontainers import SortedList

MAX_COPIED_KEYS: Final = 128
"""A larger view copies no keys before it is read, because one transaction may open hundreds in a step."""


def _parts_of(blocks: list[list[bytes]], start: int, end: int, reverse: bool) -> Iterator[Iterable[bytes]]:
    """Yields the keys of each block, from `start` in the first one, and before `end` in the last."""
    last = len(blocks) - 1
    for number in range(last, -1, -1) if reverse else range(last + 1):
        keys = blocks[number]
        if number in (0, last):
            keys = keys[start if number == 0 else 0 : end if number == last else None]
        yield reversed(keys) if reverse else keys


class KeyIndex(SortedList):  # type: ignore[misc]  # the package has no types
    """A SortedList is a list of blocks with about 1,000 keys each. A view shares the blocks that it covers, so
    `unshare` must precede each change while `shared_blocks` is not empty."""

    def __init__(self, keys: Iterable[bytes] = ()) -> None:
        super().__init__(keys)
        self.shared_blocks: set[int] = set()
        """By `id`."""
        self._views: WeakSet[Iterator[Iterable[bytes]]] = WeakSet()

    def view(self, first: int, last: int, *, reverse: bool = False) -> tuple[Iterable[bytes], bytes, bytes]:
        """The keys at these positions as of now, and the lowest and the highest."""
        if last - first <= MAX_COPIED_KEYS:
            keys: list[bytes] = self._copy(first, last)
            return reversed(keys) if reverse else keys, keys[0], keys[-1]
        first_block, start = self._pos(first)
        last_block, end = self._pos(last - 1)
        blocks = self._lists[first_block : last_block + 1]
        source = _parts_of(blocks, start, end + 1, reverse)
        self.shared_blocks.update(map(id, blocks))
        self._views.add(source)
        return chain.from_iterable(source), blocks[0][start], blocks[-1][end]

    def _copy(self, first: int, last: int) -> list[bytes]:
        block, start = self._pos(first)
        keys: list[bytes] = self._lists[block][start : start + last - first]
        return keys if len(keys) == last - first else self[first:last]

    def unshare(self, key: bytes) -> None:
        """Copies the shared blocks that adding or removing the key may change: a small block joins its neighbour."""
        if not self._views:
            self.shared_blocks.clear()
            return
        position = min(bisect_left(self._maxes, key), len(self._maxes) - 1)
        for number in range(max(0, position - 1), min(position + 2, len(self._lists))):
            if id(block := self._lists[number]) in self.shared_blocks:
                self.shared_blocks.remove(id(block))
                self._lists[number] = block.copy()

    def remove_run(self, first: bytes, count: int) -> None:
        """Removes consecutive keys. `del` with a slice takes 1.3 us for each, or copies the whole index."""
        while count:
            if self.shared_blocks:
                self.unshare(first)
            position = bisect_left(self._maxes, first)
            keys = self._lists[position]
            offset = bisect_left(keys, first)
            taken = min(count, len(keys) - offset)
            del keys[offset + 1 : offset + taken], self._index[:]
            self._len -= taken - 1
            self._delete(position, offset)  # restores the invariants
            count -= taken
