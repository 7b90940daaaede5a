"""What a user may read and write: the union of the key ranges that all the user's roles grant (A39, A40)."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable
from functools import partial
from itertools import islice

from kvorum.pb.auth_pb2 import Permission
from kvorum.ranges import FROM_KEY


class Intervals:
    """Key ranges, merged where they touch or overlap, so that a range that is asked for lies in at most one of them."""

    __slots__ = ("_bounds",)

    def __init__(self, ranges: Iterable[tuple[bytes, bytes]]) -> None:
        """Ranges as the API writes them: no end is one key, one zero byte no end at all."""
        bounds: list[bytes] = []  # in order, start and end in turn; a last range without an end has none
        given = [(start, None if end == FROM_KEY else end or start + b"\0") for start, end in ranges]
        for start, end in sorted(given, key=lambda one: one[0]):
            if end is not None and end <= start:
                continue  # earlier versions of the reference took such
            if bounds and start <= bounds[-1]:
                start = bounds[-2]
                end = None if end is None else max(end, bounds[-1])
                del bounds[-2:]
            bounds.append(start)
            if end is None:
                break
            bounds.append(end)
        self._bounds = bounds

    @property
    def bounds_before(self) -> Callable[[bytes], int]:
        """Tells how many bounds lie before a key: an odd number, if the key is within. It costs no call in Python."""
        return partial(bisect_right, self._bounds)

    def hold(self, start: bytes, end: bytes) -> bool:
        """Whether all keys of a range lie within."""
        at = bisect_right(self._bounds, start)
        if not at & 1:
            return False
        return at == len(self._bounds) or (end != FROM_KEY and end <= self._bounds[at])

    def hold_all(self, keys: Collection[bytes]) -> bool:
        """Whether each of these keys lies within. Mostly one range has them all, which the first and the last tell:
        with 1000 keys that takes 50 us, and a look at each 500. Or any key tells that not all do."""
        if not all(self.hold(key, b"") for key in islice(keys, 1)):
            return False
        return not keys or self.hold(min(keys), max(keys) + b"\0") or all(self.hold(key, b"") for key in keys)


EVERYTHING = Intervals([(b"", FROM_KEY)])
NOTHING = Intervals([])


class Permissions:
    """Of one user, at one revision of the users and roles."""

    __slots__ = ("for_get", "for_put", "is_ahead", "is_root", "read", "write")

    def __init__(self, is_root: bool, permissions: Iterable[Permission], *, is_ahead: bool = False) -> None:
        # etcd up to 3.5 took permissions without a key, which allow nothing, whatever their end (X27)
        granted = [permission for permission in permissions if permission.key]
        self.is_root = is_root
        """Whoever has the role root may do everything (A37, A38)."""
        self.is_ahead = is_ahead
        """Whether they were asked for with a revision that is still to come: then they do for writes alone (A14)."""
        self.read = self.write = EVERYTHING
        """The keys that may be read, and those that may be written."""
        if not is_root:
            self.read = Intervals((p.key, p.range_end) for p in granted if p.permType != Permission.WRITE)
            self.write = Intervals((p.key, p.range_end) for p in granted if p.permType != Permission.READ)
        self.for_get = (NOTHING if is_ahead else self.read).bounds_before
        """Gives an odd number for a key that may be read without a closer look."""
        self.for_put = self.write.bounds_before
        """Gives an odd number for a key that may be written."""

    def may_read(self, key: bytes, range_end: bytes = b"") -> bool:
        """All keys of the range."""
        return self.read.hold(key, range_end)

    def may_write(self, key: bytes, range_end: bytes = b"") -> bool:
        """All keys of the range."""
        return self.write.hold(key, range_end)
