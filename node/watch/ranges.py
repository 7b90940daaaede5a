"""The watch process's index of watched key ranges: a dict for single keys and an interval tree for ranges.

The tree is an AVL tree ordered by (start, end), in which each node stores its subtree's greatest end (Cormen et al.,
Introduction to Algorithms, section 17.3). In the worst case a lookup takes O(log n + matches · log n), and an insertion
or removal O(log n).
"""

from __future__ import annotations

import sys
from typing import Final

from kvorum.base.protocol.ranges import FROM_KEY

Range = tuple[bytes, bytes]
"""(key, range_end) as in the API: an empty end means one key, a single zero byte means unbounded."""

CACHED_KEYS: Final = 4096

CACHED_KEY_BYTES: Final = 512

CACHED_MATCHES: Final = 256


class _Node[T]:
    __slots__ = ("end", "height", "left", "max_end", "right", "start", "value")

    def __init__(self, start: bytes, end: bytes | None, value: T) -> None:
        self.start = start
        self.end = end  # None: unbounded
        self.value = value
        self.left: _Node[T] | None = None
        self.right: _Node[T] | None = None
        self.height = 1
        self.max_end = end


class RangeIndex[T]:
    """A map from key ranges to values. `match(key)` returns the values of all ranges that contain the key."""

    def __init__(self) -> None:
        self._intervals: dict[Range, T] = {}
        self._keys: dict[bytes, T] = {}
        """The single keys. They are in no other dict, because each large one grows in a long step."""
        self._root: _Node[T] | None = None
        self._cache: dict[bytes, tuple[T, ...]] = {}

    def __len__(self) -> int:
        return len(self._intervals) + len(self._keys)

    def get(self, key_range: Range) -> T | None:
        key, end = key_range
        return self._intervals.get(key_range) if end else self._keys.get(key)

    def ranges(self) -> tuple[Range, ...]:
        return (*self._intervals, *((key, b"") for key in self._keys))

    def add(self, key_range: Range, value: T) -> None:
        assert self.get(key_range) is None
        self._cache.clear()
        key, end = key_range
        if end:
            self._intervals[key_range] = value
            self._root = _insert(self._root, key, None if end == FROM_KEY else end, value)
        else:
            self._keys[key] = value

    def remove(self, key_range: Range) -> None:
        self._cache.clear()
        key, end = key_range
        if end:
            del self._intervals[key_range]
            self._root = _remove(self._root, key, None if end == FROM_KEY else end)
        else:
            del self._keys[key]

    def match(self, key: bytes, limit: int = sys.maxsize) -> tuple[T, ...]:
        """The values of the ranges that hold `key`, in no particular order. The search stops beyond `limit`."""
        # Hot keys repeat: 0.05 us from the cache, against 3 us from a tree of 1,000 ranges.
        found = self._cache.get(key)
        if found is None:
            values: list[T] = []
            if key in self._keys:
                values.append(self._keys[key])
            if self._root is not None:
                _collect_containing(self._root, key, values, limit)
            found = tuple(values)
            if len(key) <= CACHED_KEY_BYTES and len(found) <= min(limit, CACHED_MATCHES):
                if len(self._cache) >= CACHED_KEYS:
                    self._cache.clear()
                self._cache[key] = found
        return found


def _collect_containing[T](root: _Node[T], key: bytes, found: list[T], limit: int) -> None:
    stack: list[_Node[T]] = [root]
    while stack:
        node = stack.pop()
        if node.max_end is not None and node.max_end <= key:
            continue
        if node.left is not None:
            stack.append(node.left)
        if node.start <= key:
            if node.end is None or key < node.end:
                found.append(node.value)
                if len(found) > limit:
                    return
            if node.right is not None:
                stack.append(node.right)


def _sorts_before[T](start: bytes, end: bytes | None, node: _Node[T]) -> bool:
    if start != node.start:
        return start < node.start
    return end is not None and (node.end is None or end < node.end)


def _insert[T](node: _Node[T] | None, start: bytes, end: bytes | None, value: T) -> _Node[T]:
    if node is None:
        return _Node(start, end, value)
    if _sorts_before(start, end, node):
        child = node.left = _insert(node.left, start, end, value)
    else:
        child = node.right = _insert(node.right, start, end, value)
    if child.height >= node.height:
        return _balance(node)
    if node.max_end is not None and (end is None or end > node.max_end):  # nothing else has changed for this node
        node.max_end = end
    return node


def _remove[T](node: _Node[T] | None, start: bytes, end: bytes | None) -> _Node[T] | None:
    assert node is not None, "a range to be removed is not in the tree"
    if start == node.start and end == node.end:
        if node.left is None:
            return node.right
        if node.right is None:
            return node.left
        successor, right = _take_first(node.right)
        successor.left = node.left
        successor.right = right
        return _balance(successor)
    if _sorts_before(start, end, node):
        node.left = _remove(node.left, start, end)
    else:
        node.right = _remove(node.right, start, end)
    return _balance(node)


def _take_first[T](node: _Node[T]) -> tuple[_Node[T], _Node[T] | None]:
    """Takes the first node out of a subtree; returns it and what is left."""
    if node.left is None:
        return node, node.right
    first, node.left = _take_first(node.left)
    return first, _balance(node)


def _height[T](node: _Node[T] | None) -> int:
    return 0 if node is None else node.height


def _update_augmentation[T](node: _Node[T]) -> None:
    left, right = node.left, node.right
    node.height = 1 + max(_height(left), _height(right))
    end = node.end
    for child in (left, right):
        if end is None:
            break
        if child is not None:
            end = None if child.max_end is None else max(end, child.max_end)
    node.max_end = end


def _balance[T](node: _Node[T]) -> _Node[T]:
    left, right = node.left, node.right
    balance_factor = _height(left) - _height(right)
    if balance_factor > 1:
        assert left is not None
        if _height(left.left) < _height(left.right):
            node.left = _rotate_left(left)
        return _rotate_right(node)
    if balance_factor < -1:
        assert right is not None
        if _height(right.right) < _height(right.left):
            node.right = _rotate_right(right)
        return _rotate_left(node)
    _update_augmentation(node)
    return node


def _rotate_right[T](node: _Node[T]) -> _Node[T]:
    top = node.left
    assert top is not None
    node.left = top.right
    top.right = node
    _update_augmentation(node)
    _update_augmentation(top)
    return top


def _rotate_left[T](node: _Node[T]) -> _Node[T]:
    top = node.right
    assert top is not None
    node.right = top.left
    top.left = node
    _update_augmentation(node)
    _update_augmentation(top)
    return top
