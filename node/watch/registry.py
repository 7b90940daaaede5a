"""The watch process's registry, which delivers every registration's events exactly once and in order.

A registration is confirmed at a *marker*, where this process is exactly at the store's revision. It is then live,
behind (served from the ring buffer or the store's history), or waiting for a future revision. Its position is its next
undelivered revision, by which `_assign_phase` files it:

    position > revision + 1    future
    position = revision + 1    live, in a group
    position in the ring       the ring's lane
    else                       the history's lane, or the bulk lane once its range has had a large slice

A live registration falls behind only if its own events are in a gap, or cannot wait for its front's credit.

A large revision takes several loop iterations, and so does a move of very many registrations. During such *sliced
work*, later events wait, and registrations can be cancelled, but nothing else moves them. Other events are processed
for one slice per iteration, so that the registries of keyspaces alternate.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import batched
from typing import Final

from sortedcontainers import SortedDict

from kvorum.node.links.events import (
    Change,
    DecodedItem,
    Gap,
    History,
    HistoryRequest,
    Losses,
    Marker,
    MarkerRequest,
    OversizedRevision,
    Part,
    Positions,
    Probe,
    Revision,
    RevisionChanges,
    decode_items,
    encode_request,
)
from kvorum.node.links.watches import (
    Continue,
    Create,
    decode_watches,
    encode_compacted,
    encode_completed,
    encode_events,
    encode_failed,
    encode_live,
    encode_losses_delivery,
    encode_oversized,
    encode_probe,
)
from kvorum.node.watch.catchup import MAX_REVISIONS, SLICE_BYTES, Lane
from kvorum.node.watch.groups import Groups
from kvorum.node.watch.large import SLICE_EVENTS, SLICE_RANGES, LargeRevision, Steps
from kvorum.node.watch.outbox import Outbox, Pieces
from kvorum.node.watch.ring import Ring
from kvorum.node.watch.watcher import FrontWatches, Group, Phase, Watcher
from kvorum.server.watch.options import RESUMED

MAX_RANGES: Final = 128
"""With more unsynced ranges than this, history is requested for all keys."""

MAX_BULKY_RANGES: Final = 1024

MARKER_REQUESTS: Final = 1024
"""Creates and other requests that one marker completes: a few milliseconds, here and in the front."""

SLICE_CANCELS: Final = 512
"""The cancels that one iteration handles. Removing a range from the index takes up to 20 us."""

SLICE_MOVES: Final = 256
"""The watchers that change their phase in one iteration. Each may leave one index and enter another."""

LINGER_S: Final = 10.0
"""Events and previous values are still requested for this long after their last watcher is cancelled."""

LARGE_LINGER_S: Final = 30.0
"""The last large revision is retained for this long after a delivery: a stream's next watch waits for its client."""

_Request = Create | Continue | Positions | int | None
"""As `decode_watches` yields them."""


class Registry:
    """The watches of one keyspace. `send_request(payload)` sends a WATCH_REQUEST to apply."""

    def __init__(self, send_request: Callable[[bytes], None], ring_bytes: int) -> None:
        self._send_request = send_request
        self._fronts: dict[int, FrontWatches] = {}
        self._groups = Groups()
        self._ring = Ring(ring_bytes)
        self._ring_lane = Lane(Phase.RING)
        self._bulk_lane = self._requesting_lane = Lane(Phase.BULK)
        self._history_lane = Lane(Phase.HISTORY, self._bulk_lane)
        self._bulky: set[int] = set()  # hashes of ranges; they outlast the registration of a full stream
        self._future: SortedDict = SortedDict()  # start -> dict[Watcher, None]
        self._queued: dict[Watcher, None] = {}
        self.revision = 0
        self.compacted = -1
        self._wants_events = False
        self._wants_prev = False
        self._prev_kv_watchers = 0
        self._last_wanted_events_s = self._last_wanted_prev_s = 0.0
        self._next_request_id = 1
        self._marker_request = 0
        self._history_request = 0
        self._awaiting_request: list[tuple[FrontWatches, Watcher | None]] = []
        self._awaiting_marker: list[tuple[FrontWatches, Watcher | None]] = []
        self._requests: deque[tuple[FrontWatches, Iterator[_Request]]] = deque()  # frames that wait for the next slice
        self._slice_cancels = 0
        self._slice_moves = 0
        self._sliced_work: Steps | None = None
        self._items: deque[Iterator[DecodedItem]] = deque()  # frames that wait behind it, or for the next slice
        self._slice_ends_at = SLICE_EVENTS  # compared with `events` and the groups' matches
        self._parts: list[Change] = []  # of the next revision
        self._parts_bytes = 0
        self._history_parts: dict[int, list[Change]] = {}  # by revision
        self._released: deque[LargeRevision] = deque()  # they are freed in slices
        self._large: LargeRevision | None = None  # the last live one, for watchers whose streams it has filled
        self._large_until_s = 0.0
        self.pending_events = 0
        """Events of the large revision that is being delivered."""
        self.watchers = 0
        self.events = 0

    def add_front(self, number: int, has_credit: Callable[[], bool], send: Callable[[Pieces, int], None]) -> None:
        """Registers a front under a positive number. `has_credit` and `send` use its DELIVERIES stream."""
        self._fronts[number] = FrontWatches(number, Outbox(has_credit, send))

    def remove_front(self, number: int) -> None:
        """Cancels its watchers, in slices like any cancels. Until then their events are discarded."""
        front = self._fronts.pop(number)
        front.outbox = Outbox(lambda: True, lambda _items, _size_bytes: None)
        self._requests = deque(frame for frame in self._requests if frame[0] is not front)
        self._requests.append((front, iter(list(front.watchers))))
        self._process_requests()

    def resize(self, ring_bytes: int) -> None:
        self._ring.limit_bytes = ring_bytes
        self._ring.evict()

    def close(self) -> Steps:
        """Breaks all reference cycles. Yields between slices of its watchers."""
        self._sliced_work = None
        for number in list(self._fronts):
            self.remove_front(number)
        while self._requests:
            yield True
            self._slice_cancels = 0
            self._process_requests()

    @property
    def is_unused(self) -> bool:
        """Whether it has no fronts, and expects nothing from apply."""
        return not (self._fronts or self._wants_events or self._marker_request or self._history_request)

    @property
    def unsynced_count(self) -> int:
        stalled = sum(len(front.stalled) for front in self._fronts.values())
        lanes = self._ring_lane, self._history_lane, self._bulk_lane
        return sum(lane.unsynced_count for lane in lanes) + len(self._queued) + stalled

    @property
    def pending_bytes(self) -> int:
        return sum(front.outbox.size_bytes for front in self._fronts.values())

    @property
    def has_backlog(self) -> bool:
        return bool(self._items)

    # requests from the fronts

    def on_watches(self, number: int, data: bytes, offset: int) -> None:
        self._requests.append((self._fronts[number], decode_watches(data, offset)))
        self._process_requests()

    def _process_requests(self) -> None:
        """Those behind a slice of cancels wait for the next iteration: a client may leave with 100,000 watches."""
        while self._requests and self._slice_cancels < SLICE_CANCELS:
            front, items = self._requests[0]
            for item in items:
                self._on_request(front, item)
                if self._slice_cancels >= SLICE_CANCELS:
                    return
            self._requests.popleft()

    def _on_request(self, front: FrontWatches, item: _Request) -> None:
        if item is None:
            self._awaiting_request.append((front, None))
        elif isinstance(item, Create):
            self._create(front, item)
        elif isinstance(item, Continue):
            if (watcher := front.watchers.get(item.handle)) is not None:  # otherwise its keyspace was deleted
                watcher.container.end_sending(watcher)
                self._mark_stalled([watcher])
        elif isinstance(item, Positions):
            front.positions, front.is_probed = item, False
            self._report_positions()
        else:
            self._slice_cancels += 1
            watcher = front.watchers.get(item)
            if watcher is not None:  # otherwise the cancel crossed with a COMPACTED item
                self._remove_watcher(watcher)

    def _create(self, front: FrontWatches, create: Create) -> None:
        handle, key, range_end, start, flags = create
        assert handle not in front.watchers, "a front used a handle twice"
        watcher = Watcher(front, handle, (key, range_end), start, flags)
        front.watchers[handle] = watcher
        self.watchers += 1
        self._prev_kv_watchers += watcher.wants_prev
        self._awaiting_request.append((front, watcher))

    def _remove_watcher(self, watcher: Watcher) -> None:
        self._leave_phase(watcher)
        watcher.phase = Phase.CANCELLED
        del watcher.front.watchers[watcher.handle]
        self.watchers -= 1
        self._prev_kv_watchers -= watcher.wants_prev

    def _leave_phase(self, watcher: Watcher) -> None:
        match watcher.phase:
            case Phase.LIVE:
                self._groups.leave(watcher)
            case Phase.RING:
                self._ring_lane.remove(watcher)
            case Phase.HISTORY:
                self._history_lane.remove(watcher)
            case Phase.BULK:
                self._bulk_lane.remove(watcher)
            case Phase.FUTURE:
                waiting = self._future[watcher.position]
                del waiting[watcher]
                if not waiting:
                    del self._future[watcher.position]
            case Phase.QUEUED:
                del self._queued[watcher]
            case Phase.SENDING:
                watcher.container.end_sending(watcher)
            case Phase.STALLED:
                del watcher.front.stalled[watcher]
            case Phase.PENDING:
                pass  # it still gets its response
            case Phase.CANCELLED:
                raise AssertionError("a registration ended twice")

    # sliced work

    def _begin(self, work: Steps) -> None:
        """Runs the first slice. Any others follow in `run_once`."""
        if next(work, None) is not None:
            self._sliced_work = work

    def _for_each(self, watchers: list[Watcher], action: Callable[[Watcher], None]) -> Steps:
        """Applies the action to those that are not cancelled by their turn. Few take no further iteration."""
        for watcher in watchers:
            while self._slice_moves >= SLICE_MOVES:
                yield True
            if watcher.is_active:
                self._slice_moves += 1
                action(watcher)

    def _move_each(self, watchers: list[Watcher]) -> Steps:
        """Files the watchers again by their positions."""
        return self._for_each(watchers, self._move)

    def _move(self, watcher: Watcher) -> None:
        self._leave_phase(watcher)
        self._assign_phase(watcher)

    # events from apply

    def on_events(self, data: bytes, offset: int) -> None:
        self._items.append(decode_items(data, offset))
        self._process_items()

    def _process_items(self) -> None:
        groups = self._groups
        while self._items and self._sliced_work is None and self.events + groups.matches < self._slice_ends_at:
            for item in self._items[0]:
                if type(item) is Revision:
                    self._on_revision(item)
                elif type(item) is Part:
                    self._on_part(item)
                elif type(item) is Marker:
                    self._begin(self._on_marker(item))
                elif type(item) is History:
                    self._begin(self._on_history(item))
                elif type(item) is OversizedRevision:
                    self._begin(self._on_oversized(item))
                elif type(item) is Probe:
                    self._on_probe(item)
                elif type(item) is Losses:
                    self._on_losses(item)
                else:
                    assert type(item) is Gap
                    self._begin(self._on_gap(item))
                if self._sliced_work is not None or self.events + groups.matches >= self._slice_ends_at:
                    return
            self._items.popleft()

    def _on_part(self, part: Part) -> None:
        self._slice_ends_at -= len(part.changes)
        if part.is_history:
            self._history_parts.setdefault(part.revision, []).extend(part.changes)
        else:
            self._parts += part.changes
            self._parts_bytes += part.size_bytes

    def _on_revision(self, item: Revision) -> None:
        revision, has_prev, changes, size_bytes = item
        assert revision == self.revision + 1, f"the events of revision {self.revision + 1} did not come"
        if self._future and self._future.keys()[0] <= revision:
            self._begin(self._activate_future(revision))
            if self._sliced_work is not None:
                self._items.appendleft(iter([item]))  # it is handled after the last slice
                return
        if self._parts:
            self._parts += changes
            changes, size_bytes = self._parts, size_bytes + self._parts_bytes
            self._parts, self._parts_bytes = [], 0
        self._ring.append((revision, changes), size_bytes, has_prev)
        if len(changes) > 1:
            is_large = size_bytes > SLICE_BYTES or self._groups.is_large(changes)
        else:
            is_large = self._groups.watchers > SLICE_RANGES and self._groups.is_large(changes)
        if is_large:
            self._release_large()
            self._large = LargeRevision(revision, changes, has_prev=has_prev)
            self._sliced_work = self._deliver_large(self._large)
            return
        if blocked := self._groups.deliver(revision, changes, self._ring.limit_bytes // 4):
            self._mark_stalled(self._groups.dissolve(blocked, self.revision))
        self.revision = revision
        self.events += len(changes)

    def _deliver_large(self, large: LargeRevision) -> Steps:
        def encode(groups: list[Group], count: int, events: bytes) -> bytes:
            return encode_events(large.revision, [group.number for group in groups], count, events)

        self.pending_events = len(large)
        yield from large.deliver(self._all_groups(), encode)
        self.revision = large.revision
        self.events += len(large)

    def _on_oversized(self, item: OversizedRevision) -> Steps:
        """Hands the watchers that may have events in the revision back to their fronts. The others pass it."""
        revision, _, request_id = item
        if request_id:
            assert request_id == self._history_request
            self._history_request = 0
            yield from self._hand_back(item, self._requesting_lane.at(revision))
            yield from self._catch_up(self._requesting_lane, revision, revision, [])
            yield from self._move_each(list(self._queued))
        else:
            assert revision == self.revision + 1, f"the events of revision {self.revision + 1} did not come"
            yield from self._activate_future(revision)
            yield from self._hand_back(item, [watcher for group in self._all_groups() for watcher in group.members])
            yield from self._skip_to(revision)  # the ring cannot serve it, so those that are behind use history

    def _hand_back(self, item: OversizedRevision, watchers: list[Watcher]) -> Steps:
        """Yields only between slices, so that few watchers take no further iteration."""
        revision, keys, _ = item
        for number, part in enumerate(batched(watchers, SLICE_MOVES, strict=False)):
            if number:
                yield True
            handles: dict[FrontWatches, list[int]] = {}
            for watcher in part:
                if watcher.is_active and keys.overlaps(*watcher.key_range):
                    handles.setdefault(watcher.front, []).append(watcher.handle)
                    self._remove_watcher(watcher)
            for front, of_front in handles.items():
                front.outbox.push(encode_oversized(revision, self.revision, of_front))

    def _release_large(self) -> None:
        if self._large is not None:
            self._released.append(self._large)
            self._large = None

    def _activate_future(self, revision: int) -> Steps:
        starts = self._future.irange(maximum=revision)
        return self._move_each([watcher for start in starts for watcher in self._future[start]])

    def _all_groups(self) -> list[Group]:
        return [group for front in self._fronts.values() for group in front.groups.values()]

    def _on_losses(self, losses: Losses) -> None:
        for front in self._fronts.values():
            front.outbox.push(encode_losses_delivery(losses.encoded))

    def _on_probe(self, probe: Probe) -> None:
        """Only the fronts know the watchers whose streams are full."""
        if not any(front.is_probed for front in self._fronts.values()):
            for front in self._fronts.values():
                front.is_probed = True
                front.outbox.push(encode_probe(self.revision, probe.pinned))
        self._report_positions()

    def _report_positions(self) -> None:
        if not any(front.is_probed for front in self._fronts.values()):
            reports = [front.positions for front in self._fronts.values()] or [Positions(self.revision + 1)]
            needed, reading, unconfirmed = zip(*reports, strict=True)
            self._send_request(Positions(min(needed), min(filter(None, reading), default=0), max(unconfirmed)).encode())

    def _on_gap(self, gap: Gap) -> Steps:
        assert gap.start == self.revision, f"a gap begins at {gap.start}, this is {self.revision}"
        self._parts, self._parts_bytes = [], 0
        yield from self._activate_future(gap.start + 1)
        unsynced: list[Watcher] = []
        for groups in self._affected_groups(gap):
            watchers = self._groups.dissolve(groups, gap.start)
            self._mark_stalled(watchers)
            unsynced += watchers
            self._slice_moves += max(1, len(groups))
            while self._slice_moves >= SLICE_MOVES:
                yield True
        yield from self._skip_to(gap.end)
        yield from self._move_each(unsynced)

    def _affected_groups(self, gap: Gap) -> Iterator[list[Group]]:
        """Yields them in slices. Dissolve each before the next, which is then searched among the remaining groups."""
        if not gap.keys:
            for part in batched(self._all_groups(), SLICE_MOVES, strict=False):
                yield [group for group in part if group.is_active]
        for key in gap.keys:
            has_more = True
            while has_more:
                groups = self._groups.matching(key, SLICE_MOVES)
                has_more = len(groups) > SLICE_MOVES
                yield groups

    def _skip_to(self, revision: int) -> Steps:
        """Resumes the stream after `revision`. Live watchers must have no events up to there."""
        self._ring.reset(revision)
        self.revision = revision
        yield from self._move_each(self._ring_lane.below(revision + 1))
        yield from self._activate_future(revision)

    def _on_marker(self, marker: Marker) -> Steps:
        assert marker.request_id == self._marker_request
        self._marker_request = 0
        awaiting, self._awaiting_marker = self._awaiting_marker, []
        self.compacted = marker.compacted
        if marker.revision != self.revision:
            assert marker.revision > self.revision and not self._groups.watchers, "events were lost before a marker"
            yield from self._skip_to(marker.revision)
        # A proxy's watch that skips its start revision has now reached it, and must not withhold progress.
        if any(watcher.flags & RESUMED for watcher in self._future.get(self.revision + 1, ())):
            yield from self._activate_future(self.revision + 1)
        for front, watcher in awaiting:
            front.outbox.push(encode_completed(1, self.revision, marker.auth_enabled, marker.access_version))
            if watcher is None or watcher.phase is Phase.CANCELLED:
                continue
            if watcher.position == 0:
                watcher.position = self.revision + 1
            elif watcher.position < self.compacted and not watcher.flags & RESUMED:
                self._cancel_compacted(watcher)
                continue
            self._assign_phase(watcher)

    def _cancel_compacted(self, watcher: Watcher) -> None:
        watcher.front.outbox.push(encode_compacted(watcher.handle, self.compacted))
        self._remove_watcher(watcher)

    def _cancel_failed(self, error: str, watcher: Watcher) -> None:
        watcher.front.outbox.push(encode_failed(watcher.handle, error))
        self._remove_watcher(watcher)

    def _on_history(self, history: History) -> Steps:
        assert history.request_id == self._history_request
        self._history_request = 0
        parts, self._history_parts = self._history_parts, {}
        self.compacted = max(self.compacted, history.compacted)
        lane = self._requesting_lane
        if history.is_compacted:
            yield from self._for_each(lane.below(history.end), self._cancel_compacted)
        elif history.error:
            yield from self._for_each(lane.at(history.start), partial(self._cancel_failed, history.error))
        elif lane:
            assert history.end <= self.revision, "history is ahead of the events"
            if history.encoded is not None:
                self._mark_stalled(lane.deliver_encoded(history.start, history.end, history.encoded, self.revision))
                yield from self._reassign_caught_up(lane, history.end)
            else:
                revisions = [(revision, parts.get(revision, changes)) for revision, changes in history.revisions]
                yield from self._catch_up(lane, history.start, history.end, revisions)
        yield from self._move_each(list(self._queued))

    def _catch_up(self, lane: Lane, start: int, end: int, revisions: list[RevisionChanges]) -> Steps:
        """Serves a lane from the revisions of [start, end], up to and including the first large one."""
        served, blocked = lane.deliver(start, end, revisions, self.revision, self.compacted)
        self._mark_stalled(blocked)
        following = next((item for item in revisions if item[0] == served + 1), None) if served < end else None
        if following is not None and lane.is_large(following[1]):
            yield True  # the revisions before it were a slice of their own
            yield from self._catch_up_large(lane, LargeRevision(*following, has_prev=True))
        else:
            yield from self._reassign_caught_up(lane, served)

    def _catch_up_large(self, lane: Lane, large: LargeRevision) -> Steps:
        self.pending_events = len(large)
        yield from lane.deliver_large(large, self.revision, self.compacted)
        if large is not self._large:
            self._released.append(large)
        yield from self._reassign_caught_up(lane, large.revision)

    def _reassign_caught_up(self, lane: Lane, served: int) -> Steps:
        if lane is self._history_lane and lane.bulky:
            if len(self._bulky) > MAX_BULKY_RANGES:
                self._bulky.clear()
            self._bulky.update(map(hash, lane.bulky))
            yield from self._move_each(lane.bulky_watchers())
        lane.bulky.clear()
        if served >= (self.revision if lane is self._ring_lane else self._ring.first - 1):
            yield from self._move_each(lane.at(served + 1))

    def _mark_stalled(self, blocked: Iterable[Watcher]) -> None:
        for watcher in blocked:
            watcher.phase = Phase.STALLED
            watcher.front.stalled[watcher] = None

    def _assign_phase(self, watcher: Watcher) -> None:
        position = watcher.position
        distance = position - self.revision
        if distance > 1:
            watcher.phase = Phase.FUTURE
            self._future.setdefault(position, {})[watcher] = None
        elif distance == 1:
            self._bulky.discard(hash(watcher.key_range))
            group = self._groups.join(watcher)
            watcher.front.outbox.push(encode_live(watcher.handle, group.number, position))
        elif position >= self._ring.first_for(watcher.wants_prev):
            self._ring_lane.add(watcher)
        elif self._history_request:
            watcher.phase = Phase.QUEUED
            self._queued[watcher] = None
        else:
            (self._bulk_lane if hash(watcher.key_range) in self._bulky else self._history_lane).add(watcher)

    # once per loop iteration

    def run_once(self, now_s: float) -> bool:
        """Finishes this iteration's work and sends the output. Returns whether more work is pending."""
        can_continue = True
        if self._requests:
            self._process_requests()
        self._slice_cancels = 0
        if self._items:
            self._process_items()
        if self._sliced_work is not None:
            can_continue = self._continue_sliced_work(self._sliced_work, now_s)
        if self._sliced_work is None:
            self._serve_lanes(now_s)
        self._request_marker(now_s)
        for front in self._fronts.values():
            front.outbox.flush()
        self._slice_ends_at = self.events + self._groups.matches + SLICE_EVENTS
        self._slice_moves = 0
        if self._released and not self._released[0].release():
            self._released.popleft()
        if self._sliced_work is not None:
            return can_continue or bool(self._requests)
        return bool(self._ring_lane.is_ready or self._items or self._released or self._requests)

    def _continue_sliced_work(self, work: Steps, now_s: float) -> bool:
        """Runs the next slice. Returns False while a large revision waits for credit."""
        self._large_until_s = now_s + LARGE_LINGER_S
        can_continue = next(work, None)
        if can_continue is None:
            self._sliced_work = None
            self.pending_events = 0
            self._slice_ends_at = self.events + self._groups.matches + SLICE_EVENTS
            self._process_items()
        return can_continue is not False

    def _serve_lanes(self, now_s: float) -> None:
        if self._large is not None and now_s >= self._large_until_s:
            self._release_large()
        for front in self._fronts.values():
            if front.stalled and front.outbox.has_capacity():
                self._begin(self._move_each(list(front.stalled)))
                if self._sliced_work is not None:
                    return
        if self._ring_lane.is_ready:
            self._begin(self._ring_step())
        # The lanes alternate, so a quiet range never advances at the pace of a busy one.
        other = self._history_lane if self._requesting_lane is self._bulk_lane else self._bulk_lane
        lane = other if other.is_ready else self._requesting_lane
        if lane.is_ready and not self._history_request and self._sliced_work is None:
            self._request_history(lane)

    def _ring_step(self) -> Steps:
        """Serves one slice of the ring; watchers that reach its end become live."""
        lane = self._ring_lane
        ring = self._ring
        if lane.lowest_revision() < ring.first:
            yield from self._move_each(lane.below(ring.first))
            if not lane or lane.lowest_revision() < ring.first:  # a resize can evict more between slices
                return
        start = lane.next_revision()
        revisions = ring.slice(start, MAX_REVISIONS, SLICE_BYTES)
        yield from self._catch_up(lane, start, revisions[-1][0], revisions)

    def _request_history(self, lane: Lane) -> None:
        self._requesting_lane = lane
        large = self._large
        if (
            large
            and lane.next_revision() == large.revision
            and (large.revision > self.compacted or any(item.flags & RESUMED for item in lane.at(large.revision)))
            and (large.has_prev or not lane.prev_kv_watchers)
        ):
            self._sliced_work = self._catch_up_large(lane, large)
            return
        self._history_request = self._next_request_id
        self._next_request_id += 1
        self._send_request(
            encode_request(
                HistoryRequest(
                    request_id=self._history_request,
                    start=lane.next_revision(),
                    max_bytes=SLICE_BYTES,
                    max_rows=MAX_REVISIONS,
                    want_prev=lane.prev_kv_watchers > 0,
                    ranges=lane.ranges(MAX_RANGES),
                    # Pinned history has previous values at the compacted revision, but not for new watchers (WE10).
                    may_encode=lane.is_uniform and lane.next_revision() != self.compacted,
                )
            )
        )

    def _request_marker(self, now_s: float) -> None:
        """A marker completes the fronts' requests, or unsubscribes from events that are no longer needed."""
        if self.watchers:
            self._last_wanted_events_s = now_s
        if self._prev_kv_watchers:
            self._last_wanted_prev_s = now_s
        if self._marker_request:
            return
        want_events = self.watchers > 0 or (self._wants_events and now_s < self._last_wanted_events_s + LINGER_S)
        want_prev = self._prev_kv_watchers > 0 or (self._wants_prev and now_s < self._last_wanted_prev_s + LINGER_S)
        want_prev = want_prev and want_events
        if not self._awaiting_request and (want_events, want_prev) == (self._wants_events, self._wants_prev):
            return
        self._wants_events, self._wants_prev = want_events, want_prev
        self._awaiting_marker = self._awaiting_request[:MARKER_REQUESTS]
        del self._awaiting_request[:MARKER_REQUESTS]
        self._marker_request = self._next_request_id
        self._next_request_id += 1
        self._send_request(encode_request(MarkerRequest(self._marker_request, want_events, want_prev)))
