"""Delivers a revision with very many events, such as a range delete, or with very many watched ranges, in slices.

Matching every event against every range would cost their product. Here the keys are sorted once, and each range finds
its events by bisection.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from operator import itemgetter
from typing import Any, Final

from kvorum.base.protocol.ranges import FROM_KEY
from kvorum.node.links.events import Change, encode_event_field
from kvorum.node.links.watches import encode_events_part
from kvorum.node.watch.ranges import RangeIndex
from kvorum.node.watch.watcher import FrontWatches, Group, Watcher
from kvorum.server.watch.options import NODELETE, NOPUT, PREV, RESUMED

SLICE_EVENTS: Final = 2048
"""Events or recipients per slice, a few milliseconds. A revision with more events is large."""

SLICE_BYTES: Final = 1 << 20
SLICE_MATCHES: Final = 8192

SLICE_RANGES: Final = 1024
"""A front delivers the recipients of one item in one step. A revision in more watched ranges is large."""

Steps = Iterator[bool]
"""Yields after each slice: True to continue immediately, False while it waits for credit from a front."""


def is_large(changes: list[Change], index: RangeIndex[Any]) -> bool:
    """Whether a revision has too many events for one slice, or they match too many of these ranges."""
    if len(changes) > SLICE_EVENTS:
        return True
    if len(index) <= SLICE_RANGES and len(changes) * len(index) <= SLICE_MATCHES:
        return False
    total = 0
    matched: set[int] = set()
    for change in changes:
        matches = index.match(change[1], SLICE_RANGES)
        total += len(matches)
        matched.update(map(id, matches))
        if len(matched) > SLICE_RANGES or total > SLICE_MATCHES:
            return True
    return False


def _in_parts[K, R](by_reply: dict[K, list[R]]) -> Iterator[tuple[K, list[R]]]:
    for reply, sharing in by_reply.items():
        for first in range(0, len(sharing), SLICE_RANGES):
            yield reply, sharing[first : first + SLICE_RANGES]


class LargeRevision:
    """The events of one revision. `has_prev` says whether they include previous values."""

    def __init__(self, revision: int, changes: list[Change], *, has_prev: bool) -> None:
        self.revision = revision
        self.has_prev = has_prev
        self._count = len(changes)
        self._unindexed = changes  # the ring may share this list
        self._changes: list[Change] = []
        self._keys: list[bytes] = []  # sorted
        self._by_key: list[int] = []  # the positions of those keys; empty if the events are in key order
        self._fields: dict[bool, list[bytes]] = {}  # encoded events, without and with previous values

    def __len__(self) -> int:
        return self._count

    def deliver[R: (Group, Watcher)](
        self, recipients: Iterable[R], encode: Callable[[list[R], int, bytes], bytes], *, is_compacted: bool = False
    ) -> Steps:
        """Pushes `encode(recipients, count, events)` for those of a front that want the same events, after its parts.

        It waits for credit, which a front grants regardless of its clients' speed, because falling behind would mean
        reading the revision again. Recipients may be cancelled between slices.
        """
        if self._unindexed:
            yield from self._index()
        by_reply: dict[tuple[FrontWatches, int, int, int], list[R]] = {}
        for number, recipient in enumerate(recipients, 1):
            start, end = recipient.key_range
            first = bisect_left(self._keys, start)
            last = len(self._keys) if end == FROM_KEY else bisect_left(self._keys, end or start + b"\0")
            if first < last:
                filters = NOPUT | NODELETE | (0 if is_compacted and not recipient.flags & RESUMED else PREV)  # WE10
                by_reply.setdefault((recipient.front, first, last, recipient.flags & filters), []).append(recipient)
            if number % SLICE_EVENTS == 0:
                yield True
        work = 0
        for (front, first, last, flags), sharing in _in_parts(by_reply):
            if not any(recipient.is_active for recipient in sharing):
                continue
            count = 0
            for fields, is_last in self._select(first, last, flags):
                count += len(fields)
                while not front.outbox.has_capacity():
                    yield False
                if not is_last:
                    if fields:
                        front.outbox.push(encode_events_part(b"".join(fields)))
                    yield True
                elif count:  # even without recipients, since it ends the parts
                    front.outbox.push(encode([item for item in sharing if item.is_active], count, b"".join(fields)))
                    work += sum(map(len, fields)) * SLICE_EVENTS // SLICE_BYTES
            work += last - first + len(sharing)
            if work >= SLICE_EVENTS:
                work = 0
                yield True

    def release(self) -> bool:
        """Frees a slice of the events, after the last delivery. Returns whether any remain."""
        lists: list[list[Any]] = [self._changes, self._keys, self._by_key, *self._fields.values()]
        for items in lists:
            del items[-SLICE_EVENTS:]
        return any(lists)

    def _index(self) -> Steps:
        """A range delete is in key order already. Anything else has a few sorted runs, or not so many events."""
        keys, is_sorted = self._keys, True
        while changes := self._unindexed[len(keys) : len(keys) + 2 * SLICE_EVENTS]:
            self._changes += changes
            keys += map(itemgetter(1), changes)
            latest = keys[-len(changes) - 1 :]
            is_sorted = is_sorted and latest == sorted(latest)
            yield True
        self._unindexed = []
        if not is_sorted:
            self._by_key = sorted(range(len(keys)), key=keys.__getitem__)
            keys.sort()

    def _select(self, first: int, last: int, flags: int) -> Iterator[tuple[list[bytes], bool]]:
        """Yields the encoded events of these sorted keys in slices, each with whether it is the last."""
        with_prev, skips = bool(flags & PREV), (flags & NOPUT, flags & NODELETE)
        if with_prev not in self._fields:
            self._fields[with_prev] = [b""] * self._count
        changes, encoded = self._changes, self._fields[with_prev]
        fields: list[bytes] = []
        budget_bytes = SLICE_BYTES
        for position in sorted(self._by_key[first:last]) if self._by_key else range(first, last):
            if budget_bytes <= 0:
                yield fields, False
                fields, budget_bytes = [], SLICE_BYTES
            budget_bytes -= SLICE_BYTES // SLICE_EVENTS
            if not skips[changes[position][0]]:
                field = encoded[position] = encoded[position] or encode_event_field(changes[position], with_prev)
                fields.append(field)
                budget_bytes -= len(field)
        yield fields, True
