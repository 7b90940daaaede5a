"""A user's effective RBAC permissions: the union of the key ranges granted by the user's roles (A39, A40)."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from operator import itemgetter
from typing import Final

from kvorum.base.protocol.identities import USER_VARIABLE, expand_template
from kvorum.base.protocol.intervals import Intervals, Range
from kvorum.base.protocol.ranges import FROM_KEY, end_of_prefix

MAX_CALLERS_BYTES: Final = 32 << 20
"""Per keyspace, because clients choose the number of names. About 30,000 agents with one per-user permission."""

MAX_EXPANDED: Final = 32
"""With more per-user permissions than this, a caller gets its own copy of them only when a check needs it."""

_MAX_HEAD_BYTES: Final = 128  # limits the search for a name in a key

# Estimates of the objects in memory, without the text of names and keys.
_CACHE_ENTRY_BYTES: Final = 128
_PERMISSIONS_BYTES: Final = 700
_RANGE_BYTES: Final = 130

Charge = Callable[[int], None]
"""Accounts for bytes of memory that belong to one caller."""


class _Overlay(Intervals):
    """The union of one caller's ranges with shared ones, which it does not copy."""

    __slots__ = ("_shared",)

    def __init__(self, own: Iterable[Range], shared: Intervals) -> None:
        self._shared = shared
        super().__init__(map(self._extend, own))

    def _extend(self, key_range: Range) -> Range:
        """Adds the shared intervals at both ends, so that a covered range lies in one interval of either set."""
        bounds, (start, end) = self._shared._bounds, key_range
        end = end or start + b"\0"
        if (index := bisect_left(bounds, start)) & 1:
            start = bounds[index - 1]
        if end != FROM_KEY and (index := bisect_right(bounds, end)) & 1:
            end = bounds[index] if index < len(bounds) else FROM_KEY
        return start, end

    @property
    def parity(self) -> Callable[[bytes], int]:
        return self._parity

    def _parity(self, key: bytes) -> int:
        return bisect_right(self._bounds, key) & 1 or bisect_right(self._shared._bounds, key)

    def covers(self, start: bytes, end: bytes) -> bool:
        return super().covers(start, end) or self._shared.covers(start, end)

    def within(self, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes | None]]:
        parts = merge(super().within(start, end), self._shared.within(start, end), key=itemgetter(0))
        if (part := next(parts, None)) is None:
            return
        first, last = part
        for next_first, next_last in parts:
            if last is None:
                break
            if next_first > last:
                yield first, last
                first = next_first
            last = None if next_last is None else max(last, next_last)
        yield first, last


EVERYTHING = Intervals([(b"", FROM_KEY)])
NOTHING = Intervals([])


class Grants:
    """The readable or the writable ranges of a set of roles."""

    __slots__ = ("shared", "tails", "templates")

    def __init__(self, shared: Intervals, templates: list[Range]) -> None:
        self.shared = shared
        self.templates = templates
        tails: dict[bytes, list[Range]] = {}
        for key, range_end in templates if len(templates) > MAX_EXPANDED else ():
            head, variable, tail = key.partition(USER_VARIABLE)
            end = range_end and end_of_prefix(tail)
            if variable and USER_VARIABLE not in tail and end != FROM_KEY:
                tails.setdefault(head, []).append((tail, end))
        self.tails = {head: Intervals(ranges) for head, ranges in tails.items()}
        """Per-user ranges without the name: the text after it, by the text before it. Some may be missing."""

    def for_name(self, name: bytes, charge: Charge) -> Intervals:
        if self.tails and expand_template(USER_VARIABLE, b"", name):  # some names get no per-user permissions
            return _Deferred(self, name, charge)
        return self.expand(name, charge)

    def expand(self, name: bytes, charge: Charge) -> Intervals:
        own = [key_range for key, end in self.templates if (key_range := expand_template(key, end, name))]
        if not own:
            return self.shared
        charge(sum([_RANGE_BYTES + 2 * len(key) for key, _ in own]))
        return _Overlay(own, self.shared) if self.shared._bounds else Intervals(own)


class _Deferred(Intervals):
    """A caller's ranges with many per-user permissions. It expands them only if the shared index permits nothing."""

    __slots__ = ("_charge", "_expanded", "_grants", "_name")

    def __init__(self, grants: Grants, name: bytes, charge: Charge) -> None:
        self._grants, self._name, self._charge = grants, name, charge
        self._expanded: Intervals | None = None

    @property
    def parity(self) -> Callable[[bytes], int]:
        return self.covers

    def covers(self, start: bytes, end: bytes = b"") -> bool:
        name, grants, offset = self._name, self._grants, -1
        while (offset := start.find(name, offset + 1, _MAX_HEAD_BYTES + len(name))) >= 0:
            if (tails := grants.tails.get(start[:offset])) is not None:
                bounds, length = tails._bounds, offset + len(name)
                index = bisect_right(bounds, start[length:])
                if index & 1 and (not end or (end != FROM_KEY and end <= start[:length] + bounds[index])):
                    return True
        return grants.shared.covers(start, end) or self._expand().covers(start, end)

    def within(self, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes | None]]:
        return self._expand().within(start, end)

    def _expand(self) -> Intervals:
        if self._expanded is None:
            self._expanded = self._grants.expand(self._name, self._charge)
        return self._expanded


class Permissions:
    """The permissions of a set of roles, or of one caller with these roles. Immutable, because callers share them."""

    __slots__ = ("_grants", "has_future_revision", "is_root", "read", "read_parity", "write", "write_parity")

    def __init__(self, read: Grants, write: Grants, *, is_root: bool = False) -> None:
        """Per-user permissions take effect in `for_caller`."""
        self._grants = read, write
        self._assign(is_root, read.shared, write.shared, False)

    def _assign(self, is_root: bool, read: Intervals, write: Intervals, has_future_revision: bool) -> None:
        self.is_root = is_root
        """The root role has full access (A37, A38)."""
        self.has_future_revision = has_future_revision
        """The caller presented a future auth revision, which is valid only for writes and watches (A14)."""
        self.read, self.write = read, write
        self.read_parity = (NOTHING if has_future_revision else read).parity
        """Returns an odd number if the key is readable without further checks."""
        self.write_parity = write.parity
        """Returns an odd number if the key is writable."""

    def for_caller(self, name: bytes, has_future_revision: bool, charge: Charge) -> Permissions:
        """Adds the per-user permissions for this name."""
        read_grants, write_grants = self._grants
        read = read_grants.for_name(name, charge)
        write = read if write_grants is read_grants else write_grants.for_name(name, charge)
        if read is self.read and write is self.write and not has_future_revision:
            return self
        charge(_PERMISSIONS_BYTES + len(name))
        own = Permissions.__new__(Permissions)
        own._grants = self._grants
        own._assign(self.is_root, read, write, has_future_revision)
        return own

    def may_read(self, key: bytes, range_end: bytes = b"") -> bool:
        return self.read.covers(key, range_end)

    def may_write(self, key: bytes, range_end: bytes = b"") -> bool:
        return self.write.covers(key, range_end)


FULL_ACCESS: Final = Permissions(Grants(EVERYTHING, []), Grants(EVERYTHING, []), is_root=True)


class PermissionsCache(dict[bytes, Permissions]):
    """Permissions by packed caller. It is emptied at its limit, so that a hit needs no bookkeeping."""

    __slots__ = ("_compute_step", "_size_bytes")

    def __init__(self, compute_step: Callable[[bytes], Permissions | None]) -> None:
        """`compute_step` returns None until it has done the last step."""
        self._compute_step = compute_step
        self._size_bytes = 0

    def __missing__(self, caller: bytes) -> Permissions:
        while (permissions := self.advance(caller)) is None:
            pass
        return permissions

    def advance(self, caller: bytes) -> Permissions | None:
        """Does one step for a caller that is missing. After the last, it stores and returns the permissions."""
        self._enforce_limit()
        permissions = self._compute_step(caller)
        if permissions is not None:
            self[caller] = permissions
            self._size_bytes += _CACHE_ENTRY_BYTES + len(caller)
        return permissions

    def charge(self, size_bytes: int) -> None:
        self._enforce_limit()
        self._size_bytes += size_bytes

    def _enforce_limit(self) -> None:
        """Clears the cache if it is too large. A single caller stays, so that even the largest one is cached."""
        if self._size_bytes > MAX_CALLERS_BYTES and len(self) > 1:
            self.invalidate()

    def invalidate(self) -> None:
        self.clear()
        self._size_bytes = 0
