"""Delivers a revision with very many events, such as a range delete, to watchers in slices.

Matching every event against every range would cost their product. Here the keys are sorted once, and each range finds
its events by bisection.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from operator import itemgetter
from typing import Final, TypeVar

from kvorum.node.links.events import Change
from kvorum.node.links.watches import NODELETE, NOPUT, PREV
from kvorum.node.watch.watcher import FrontWatches, Group, Watcher, encode_event_field
from kvorum.ranges import FROM_KEY

SLICE_EVENTS: Final = 2048
"""Events or recipients per slice, a few milliseconds. A revision with more events is large."""

Steps = Iterator[bool]
"""Yields after each slice: True to continue immediately, False while it waits for credit from a front."""

R = TypeVar("R", Group, Watcher)


def is_large(changes: list[Change]) -> bool:
    return len(changes) > SLICE_EVENTS


class LargeRevision:
    """The events of one revision. `has_prev` says whether they include previous values."""

    def __init__(self, revision: int, changes: list[Change], *, has_prev: bool) -> None:
        self.revision = revision
        self.has_prev = has_prev
        self._changes = changes
        self._keys: list[bytes] = list(map(itemgetter(1), changes))
        self._by_key = sorted(range(len(changes)), key=self._keys.__getitem__)  # a few sorted runs: linear time
        self._keys.sort()
        self._fields: dict[bool, list[bytes]] = {}  # encoded events, without and with previous values

    def __len__(self) -> int:
        return len(self._changes)

    def deliver(
        self, recipients: Iterable[R], encode: Callable[[list[R], int, bytes], bytes], *, with_prev: bool = True
    ) -> Steps:
        """Pushes `encode(recipients, count, events)` for those of a front that want the same events.

        It waits for credit, which a front grants regardless of its clients' speed, because falling behind would mean
        reading the revision again. Recipients may be cancelled between slices.
        """
        filters = NOPUT | NODELETE | (PREV if with_prev else 0)
        by_reply: dict[tuple[FrontWatches, int, int, int], list[R]] = {}
        for number, recipient in enumerate(recipients, 1):
            start, end = recipient.key_range
            first = bisect_left(self._keys, start)
            last = len(self._keys) if end == FROM_KEY else bisect_left(self._keys, end or start + b"\0")
            if first < last:
                by_reply.setdefault((recipient.front, first, last, recipient.flags & filters), []).append(recipient)
            if number % SLICE_EVENTS == 0:
                yield True
        work = 0
        for (front, first, last, flags), sharing in by_reply.items():
            yield from self._encode(bool(flags & PREV))
            while not front.outbox.has_capacity():
                yield False
            active = [recipient for recipient in sharing if recipient.is_active]
            if active and (fields := self._select(first, last, flags)):
                front.outbox.push(encode(active, len(fields), b"".join(fields)))
            work += last - first
            if work >= SLICE_EVENTS:
                work = 0
                yield True

    def _encode(self, with_prev: bool) -> Steps:
        fields = self._fields.setdefault(with_prev, [])
        while changes := self._changes[len(fields) : len(fields) + SLICE_EVENTS]:
            fields += [encode_event_field(change, with_prev) for change in changes]
            yield True

    def _select(self, first: int, last: int, flags: int) -> list[bytes]:
        positions = sorted(self._by_key[first:last])
        if flags & (NOPUT | NODELETE):
            positions = [
                position for position in positions if not flags & (NODELETE if self._changes[position][0] else NOPUT)
            ]
        return list(map(self._fields[bool(flags & PREV)].__getitem__, positions))
