"""Catch-up of unsynced watchers in the watch process, with one shared scan.

A *lane* holds the watchers that read past events from one source: the ring buffer or the store's history. Watchers at
the same revision share a bucket and advance together. The scan moves upwards and wraps around, like an elevator: a
watcher that joins below it waits for the next round, so it cannot starve the others.

Readers set the pace. After a large slice, a watcher leaves the lane until its front has sent that slice and requests
the next. If the stream is full, the front cancels the registration instead.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Final

from sortedcontainers import SortedDict

from kvorum.node.links.events import Change, EncodedEvents, RevisionChanges, encode_event_field
from kvorum.node.links.watches import WatchDelivery, encode_caught_up
from kvorum.node.watch.large import SLICE_RANGES, LargeRevision, Steps, is_large
from kvorum.node.watch.ranges import Range, RangeIndex
from kvorum.node.watch.watcher import FrontWatches, Phase, Watcher
from kvorum.server.watch.options import NODELETE, NOPUT, PREV, RESUMED

MAX_REVISIONS: Final = 1000
"""Revisions per response (WE3)."""

SLICE_BYTES: Final = 1 << 20

PACED_BYTES: Final = 64 << 10
"""A smaller slice cannot fill a stream by much, and is not worth a round trip."""

MAX_HITS: Final = 8192
"""Limit on (event, range) matches per slice, which delays live events by about 5 ms."""

MAX_HIT_RANGES: Final = 512
"""Limit on the ranges with events in a slice. Each needs a reply, or its removal from the lane: up to 15 us."""

_FILTERS: Final = NOPUT | NODELETE | PREV | RESUMED

_Reply = tuple[FrontWatches, list[Watcher], int, Sequence[bytes | memoryview]]
"""A front, its watchers that get the reply, the number of events, and their encoding."""


class _Bucket:
    __slots__ = ("members", "position")

    def __init__(self, position: int) -> None:
        self.position = position
        self.members: dict[Watcher, None] = {}


class Lane:
    """The unsynced watchers of one event source, indexed by position and range."""

    def __init__(self, phase: Phase, bulk_lane: Lane | None = None) -> None:
        """Watchers continue in `bulk_lane` after a large slice, so that one waits for them instead of this one."""
        self._phase = phase
        self._bulk_lane = bulk_lane
        self._buckets: SortedDict = SortedDict()  # position -> _Bucket
        self._index: RangeIndex[dict[Watcher, None]] = RangeIndex()
        self._cursor = 0
        self.bulky: set[Range] = set()
        """The ranges that the last slice was large for."""
        self._fronts = Counter[FrontWatches]()
        self._sending = Counter[FrontWatches]()
        """Each front's watchers in the lane, and those that have left it until their slice is sent."""
        self.prev_kv_watchers = 0
        self.size = 0

    def __len__(self) -> int:
        return self.size

    @property
    def is_ready(self) -> bool:
        """Whether to read the next slice. A front responds to a slice at once, so its other watchers wait for that, and
        they all keep sharing one scan. No watcher waits for another front."""
        return self.size > 0 and not self._fronts.keys() <= self._sending.keys()

    @property
    def unsynced_count(self) -> int:
        return self.size + self._sending.total()

    def add(self, watcher: Watcher) -> None:
        watcher.phase = self._phase
        self._fronts[watcher.front] += 1
        self._add_to_bucket(watcher, watcher.position)
        in_range = self._index.get(watcher.key_range)
        if in_range is None:
            self._index.add(watcher.key_range, {watcher: None})
        else:
            in_range[watcher] = None
        self.size += 1
        self.prev_kv_watchers += watcher.wants_prev

    def remove(self, watcher: Watcher) -> None:
        """Removes a watcher, which keeps its position."""
        bucket: _Bucket = watcher.container
        watcher.container = None
        watcher.position = bucket.position
        del bucket.members[watcher]
        if not bucket.members:
            del self._buckets[bucket.position]
        in_range = self._index.get(watcher.key_range)
        assert in_range is not None
        del in_range[watcher]
        if not in_range:
            self._index.remove(watcher.key_range)
        self.size -= 1
        self.prev_kv_watchers -= watcher.wants_prev
        _decrement(self._fronts, watcher.front)

    def end_sending(self, watcher: Watcher) -> None:
        watcher.container = None
        _decrement(self._sending, watcher.front)

    def _add_to_bucket(self, watcher: Watcher, position: int) -> None:
        bucket = self._buckets.get(position)
        if bucket is None:
            bucket = self._buckets[position] = _Bucket(position)
        bucket.members[watcher] = None
        watcher.container = bucket

    def ranges(self, max_ranges: int) -> tuple[Range, ...] | None:
        return self._index.ranges() if len(self._index) <= max_ranges else None

    @property
    def is_uniform(self) -> bool:
        """Whether the next slice is for one bucket, whose watchers all get every event of the lane's only range."""
        if len(self._index) != 1 or self.prev_kv_watchers not in (0, self.size):
            return False
        start = self.next_revision()
        if any(self._buckets.irange(start + 1, start + MAX_REVISIONS - 1)):
            return False
        return not any(watcher.flags & (NOPUT | NODELETE) for watcher in self._buckets[start].members)

    def is_large(self, changes: list[Change]) -> bool:
        return is_large(changes, self._index)

    def next_revision(self) -> int:
        """The scan's next revision. The lane must not be empty."""
        buckets = self._buckets
        index = buckets.bisect_left(self._cursor)
        position: int = buckets.keys()[index if index < len(buckets) else 0]
        return position

    def lowest_revision(self) -> int:
        position: int = self._buckets.keys()[0]
        return position

    def below(self, position: int) -> list[Watcher]:
        positions = self._buckets.irange(maximum=position - 1)
        return [watcher for lower in positions for watcher in self._buckets[lower].members]

    def bulky_watchers(self) -> list[Watcher]:
        return [watcher for key_range in self.bulky for watcher in self._index.get(key_range) or ()]

    def deliver(
        self, start: int, end: int, revisions: list[RevisionChanges], current: int, compacted: int
    ) -> tuple[int, list[Watcher]]:
        """Delivers `revisions` to the watchers positioned in [start, end].

        `revisions` must be complete for that interval and all ranges in the lane. Compacted previous values are
        omitted for new watchers, even if the ring still has them (WE10). Returns the last revision served (below `end`
        if the slice hit a limit or a large revision) and the watchers whose fronts had no credit. Those are removed
        with their position unchanged; the others advance.
        """
        hits: dict[int, tuple[dict[Watcher, None], list[tuple[int, Change]]]] = {}
        count = matched_revisions = 0
        match = self._index.match
        for revision, changes in revisions:
            if (len(changes) > 1 or self.size > SLICE_RANGES) and self.is_large(changes):
                end = revision - 1
                break
            before = count
            for change in changes:
                for members in match(change[1]):
                    count += 1
                    hit = hits.get(id(members))
                    if hit is None:
                        hits[id(members)] = (members, [(revision, change)])
                    else:
                        hit[1].append((revision, change))
            matched_revisions += count > before
            if count >= MAX_HITS or len(hits) >= MAX_HIT_RANGES or matched_revisions >= MAX_REVISIONS:
                if revision < end:
                    end = revision
                break
        replies = (
            (front, watchers, len(events), events)
            for members, matched in hits.values()
            for front, watchers, events in _encode_replies(members, matched, start, end, compacted)
        )
        return end, self._send(start, end, current, replies)

    def deliver_encoded(self, start: int, end: int, encoded: EncodedEvents, current: int) -> list[Watcher]:
        """As `deliver` if the lane `is_uniform`, only to the watchers at `start`. Returns those without credit."""
        by_front: dict[FrontWatches, list[Watcher]] = {}
        for watcher in self.at(start) if encoded.events else ():
            by_front.setdefault(watcher.front, []).append(watcher)
        replies = ((front, watchers, encoded.events, [encoded.field]) for front, watchers in by_front.items())
        return self._send(start, end, current, replies, encoded)

    def _send(
        self, start: int, end: int, current: int, replies: Iterable[_Reply], encoded: EncodedEvents | None = None
    ) -> list[Watcher]:
        has_references = encoded is not None and encoded.has_references
        blocked: list[Watcher] = []
        paced: list[Watcher] = []
        for front, watchers, count, events in replies:
            if front.outbox.has_capacity():
                handles, size_bytes = [watcher.handle for watcher in watchers], sum(map(len, events))
                item = WatchDelivery.CAUGHT_UP
                # A watcher that reaches the current revision must not wait, or constant writes could keep it behind.
                if has_references or (size_bytes >= PACED_BYTES and end < current):
                    item = WatchDelivery.REFERENCES if has_references else WatchDelivery.SLICE
                    paced += watchers
                front.outbox.extend([encode_caught_up(end, current, handles, count, size_bytes, item), *events])
            else:
                blocked += watchers
        for watcher in blocked:
            self.remove(watcher)
        self._advance(start, end if encoded is None else start, end)
        self._cursor = end + 1
        self.bulky = {watcher.key_range for watcher in paced}
        lane = self if self._bulk_lane is None else self._bulk_lane
        for watcher in paced:
            self.remove(watcher)
            watcher.phase, watcher.container = Phase.SENDING, lane
            lane._sending[watcher.front] += 1
        return blocked

    def deliver_large(self, large: LargeRevision, current: int, compacted: int) -> Steps:
        revision = large.revision

        def encode(watchers: list[Watcher], count: int, events: bytes) -> bytes:
            if count > 1:
                self.bulky.update(watcher.key_range for watcher in watchers)
            handles = [watcher.handle for watcher in watchers]
            return encode_caught_up(revision, current, handles, count, len(events), WatchDelivery.CAUGHT_UP) + events

        bucket = self._buckets.get(revision)
        if bucket is not None:
            yield from large.deliver(list(bucket.members), encode, is_compacted=revision <= compacted)
        self._advance(revision, revision, revision)
        self._cursor = revision + 1

    def _advance(self, first: int, last: int, end: int) -> None:
        """Moves all buckets in [first, last] to end + 1, merging the smaller ones into the largest."""
        buckets = self._buckets
        moving: list[_Bucket] = [buckets.pop(position) for position in list(buckets.irange(first, last))]
        if end + 1 in buckets:
            moving.append(buckets.pop(end + 1))
        if not moving:
            return
        largest = max(moving, key=lambda bucket: len(bucket.members))
        for bucket in moving:
            if bucket is not largest:
                for watcher in bucket.members:
                    watcher.container = largest
                largest.members.update(bucket.members)
        largest.position = end + 1
        buckets[end + 1] = largest

    def at(self, position: int) -> list[Watcher]:
        bucket = self._buckets.get(position)
        return [] if bucket is None else list(bucket.members)


def _decrement(counts: Counter[FrontWatches], front: FrontWatches) -> None:
    counts[front] -= 1
    if not counts[front]:
        del counts[front]


def _encode_replies(
    members: dict[Watcher, None], matched: list[tuple[int, Change]], start: int, end: int, compacted: int
) -> Iterator[tuple[FrontWatches, list[Watcher], list[bytes]]]:
    """Yields (front, watchers, encoded events) for one range; identical watchers share a reply."""
    by_reply: dict[tuple[int, int, int], tuple[FrontWatches, list[Watcher]]] = {}
    positions: dict[int, int] = {}  # position -> index of the first event at or after it
    for watcher in members:
        position = watcher.container.position
        if not start <= position <= end:
            continue
        first = positions.get(position)
        if first is None:
            first = positions[position] = bisect_left(matched, position, key=itemgetter(0))
        key = (watcher.front.number, watcher.flags & _FILTERS, first)
        entry = by_reply.get(key)
        if entry is None:
            by_reply[key] = (watcher.front, [watcher])
        else:
            entry[1].append(watcher)
    encoded: dict[tuple[int, int], list[bytes]] = {}
    for (_, filters, first), (front, watchers) in by_reply.items():
        events = encoded.get((filters, first))
        if events is None:
            prev_after = 0 if filters & RESUMED else compacted
            events = encoded[filters, first] = [
                encode_event_field(change, filters & PREV != 0 and revision > prev_after)
                for revision, change in matched[first:]
                if not filters & (NODELETE if change[0] else NOPUT)
            ]
        if events:
            yield front, watchers, events
