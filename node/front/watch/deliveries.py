"""Connects a front's Watch streams to the watch process: sends registrations and routes the delivered events."""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from functools import partial
from heapq import heapify, heappop, heappush
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvorum.base.protocol.access_losses import decode_losses
from kvorum.base.protocol.watch_replies import HeaderEncoder, Reply, ReplySequence
from kvorum.base.runtime.memory import shares
from kvorum.base.tenancy.time_slices import Steps
from kvorum.base.timers import Timer
from kvorum.base.wire.admission.accounts import REJECT, SMALL_BYTES, WAIT
from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.routes import ReplyStream
from kvorum.errors import Code, Status
from kvorum.node.front.member import Member
from kvorum.node.front.watch import pacing
from kvorum.node.front.watch.access import AccessReview
from kvorum.node.front.watch.groups import Registration, SharedWatch
from kvorum.node.front.watch.shared_streams import EvictionPins, LargeReplies
from kvorum.node.links.events import Positions
from kvorum.node.links.references import References, unpack_pieces
from kvorum.node.links.watches import (
    ITEM,
    ITEM_BYTES,
    MARKER_REQUEST,
    PAIR,
    Create,
    WatchDelivery,
    encode_cancel,
    encode_continue,
    encode_create,
)
from kvorum.server.watch.options import FRAGMENT, RESUMED

if TYPE_CHECKING:
    from kvorum.node.front.watch.stream import WatchStream

FRAGMENT_SLACK_BYTES: Final = 512 << 10
"""etcd's allowance for gRPC overhead on top of the request limit (WE14)."""


READ_AHEAD_BYTES: Final = 2 << 20
READ_AHEAD_STREAMS: Final = 4
"""How many streams may queue history before pausing, and how much each. One history slice exceeds the high-water mark,
and after a pause the client would wait while the next slice is read."""

MIN_STALE_TICKS: Final = 64

RECONNECT_S: Final = 3.0
"""The watchers of an interrupted stream may return for the large revisions of this time."""

STEP_BYTES: Final = 2048
"""The deliveries in one step of a tenant's time share: a few dozen items."""


_EVENTS: Final = int(WatchDelivery.EVENTS)
_PAST_EVENTS: Final = (WatchDelivery.CAUGHT_UP, WatchDelivery.SLICE, WatchDelivery.REFERENCES)


class _Slice(NamedTuple):
    """Describes past events up to the revision `served`, which were read when the store was at `current`."""

    handles: list[int]
    event_count: int
    served: int
    current: int


MarkerCallback = Callable[[Any, int], None]
"""Called with (subject, revision) when a create or marker request completes."""


class Deliveries:
    """A scope's registrations by handle, and its groups.

    `send(payload)` takes requests for the watch process. `call_soon` schedules `flush`, and `call_later` the
    progress timer. `random()` is in [0, 1).
    """

    def __init__(
        self,
        member: Member,
        pool: MemoryPool,
        *,
        send: Callable[[bytes], None],
        call_soon: Callable[[Callable[[], None]], object],
        call_later: Callable[[float, Callable[[], None]], Timer],
        now: Callable[[], float],
        random: Callable[[], float],
        progress_interval_s: float,
    ) -> None:
        self.member = member
        self.pool = pool
        self.now = now
        self.streams: dict[Any, None] = {}
        self.watches = 0
        self.events = 0
        self.delivered_revision = 0
        """The revision up to which all live registrations have received their events."""
        self.auth_enabled = False
        """Whether authentication was enabled at the marker being processed."""
        self.access = AccessReview(member.calls, self.streams, call_soon, call_later)
        self.max_retained_bytes = shares.events
        self.retained_bytes = 0
        """Size of the replies retained for streams that accepted them for only some of their watches."""
        self.large_replies = LargeReplies(call_later)
        self.eviction_pins = EvictionPins(call_later, member.calls)
        self.oversized_revision = 0
        """The last one that the watch process has reported."""
        self._unconfirmed_revision = 0
        self.interrupted_at = -inf
        """When a full stream, or one that a proxy shares, last closed."""
        self._send = send
        self._call_soon = call_soon
        self._call_later = call_later
        self._random = random
        self._progress_interval_s = progress_interval_s
        self._headers = HeaderEncoder(member.cluster_id, member.member_id)
        self.fragment_bytes = member.limits.max_request_bytes + FRAGMENT_SLACK_BYTES
        self._next_handle = 1
        self._registrations: dict[int, Registration] = {}
        self._groups: dict[int, SharedWatch] = {}
        self._pending_markers: deque[tuple[MarkerCallback, Any]] = deque()
        self._items: list[bytes] = []
        self._parts: list[bytes] = []  # the first events of the next large item
        self._is_closed = False
        self._reading_ahead: set[ServerStream] = set()
        self._flush_armed = False
        self._ticks: list[tuple[float, int, Any]] = []
        self._tick_number = 0
        self._stale_ticks = 0
        self._timer: Timer | None = None
        self._timer_due_s = 0.0
        self._pacer = pacing.FanOutPacer(self._on_items, call_later, now)

    def header(self, revision: int) -> bytes:
        return self._headers.encode(revision, self.member.term)

    # requests from the streams

    def request_marker(self, on_marker: MarkerCallback, subject: object) -> None:
        """Calls `on_marker(subject, revision)` in request order, with a store revision read after this call."""
        self._pending_markers.append((on_marker, subject))
        self._queue_request(MARKER_REQUEST)

    def register(self, registration: Registration, on_marker: MarkerCallback, subject: object) -> None:
        """Starts at `registration.next_revision` (0: now), under a new handle. Completes like `request_marker`."""
        handle = registration.handle = self._next_handle
        self._next_handle = handle + 1
        self._registrations[handle] = registration
        self._pending_markers.append((on_marker, subject))
        key, range_end, flags = registration.spec
        flags |= RESUMED if registration.is_resumed else 0
        self._queue_request(encode_create(Create(handle, key, range_end, registration.next_revision, flags)))

    def unregister(self, registration: Registration) -> None:
        del self._registrations[registration.handle]
        self._queue_request(encode_cancel(registration.handle))
        registration.handle = 0

    def leave_group(self, registration: Registration) -> None:
        group = registration.group
        assert group is not None
        group.remove(registration)
        if not group.by_stream:
            del self._groups[group.number]

    def retain_reply(self, reply: Reply) -> bool:
        """Retains a partly sent reply if the limit allows. A reply shared by several streams counts once."""
        if not reply.holders:
            if self.retained_bytes + reply.size_bytes > self.max_retained_bytes:
                return False
            self.retained_bytes += reply.size_bytes
        reply.holders += 1
        return True

    def release_reply(self, reply: Reply) -> None:
        reply.holders -= 1
        if not reply.holders:
            self.retained_bytes -= reply.size_bytes

    def _queue_request(self, item: bytes) -> None:
        self._items.append(item)
        if not self._flush_armed:
            self._flush_armed = True
            self._call_soon(self.flush)

    def flush(self) -> None:
        self._flush_armed = False
        if self._is_closed:  # a request would make the watch process open the scope again
            self._items.clear()
        elif self._items:
            payload = b"".join(self._items)
            self._items.clear()
            self._send(payload)

    def close(self) -> None:
        """Drops the pending requests and timers. Streams with very many watches may still be closing."""
        self._is_closed = True
        self._parts.clear()
        self._items.clear()
        self._pending_markers.clear()
        self._pacer.clear()
        self.eviction_pins.close()
        self._ticks.clear()
        if self._timer is not None:
            self._timer.cancel()

    # deliveries from the watch process

    def on_deliveries(self, data: bytes, offset: int, *, is_only_frame: bool) -> None:
        """Handles DELIVERIES items; the caller then flushes once. `is_only_frame`: nothing else arrived with them."""
        streams = self._streams_of_item(data, offset) if len(self.streams) >= pacing.MIN_STREAMS else 0
        if streams >= pacing.MIN_STREAMS or self._pacer.held:
            self._pacer.hold(data[offset:], streams)
        else:
            self._on_items(data, offset, is_only_frame)

    def try_deliver(self, data: bytes, offset: int, is_only_frame: bool) -> bool:
        """`on_deliveries`, unless the keyspace's share of time requires `deliver_in_steps`."""
        share = self.member.time_share
        if share is None:
            self.on_deliveries(data, offset, is_only_frame=is_only_frame)
        elif share.must_wait or len(data) - offset > STEP_BYTES:
            return False
        else:
            started = self.member.calls.now()
            self.on_deliveries(data, offset, is_only_frame=is_only_frame)
            share.charge(started)
        return True

    def deliver_in_steps(self, data: bytes, offset: int, on_done: Callable[[], None]) -> None:
        assert self.member.time_share is not None
        self.member.time_share.run(self._delivery_steps(data, offset, on_done))

    def _delivery_steps(self, data: bytes, offset: int, on_done: Callable[[], None]) -> Steps:
        while offset < len(data) and not self._is_closed:
            end = offset
            while end < min(len(data), offset + STEP_BYTES):
                end += ITEM_BYTES + ITEM.unpack_from(data, end)[3]
            self.on_deliveries(data[offset:end], 0, is_only_frame=False)
            offset = end
            yield
        on_done()

    def _streams_of_item(self, data: bytes, offset: int) -> int:
        item, count, _, _, _ = ITEM.unpack_from(data, offset)
        numbers = struct.unpack_from(f"<{count}Q", data, offset + ITEM_BYTES) if item == _EVENTS else ()
        return sum(len(self._groups[number].by_stream) for number in numbers if number in self._groups)

    def _on_items(self, data: bytes, offset: int = 0, is_only_frame: bool = True) -> None:
        total = len(data)
        single_item_bytes = total - offset - ITEM_BYTES if is_only_frame else -1
        unpack, may_join = ITEM.unpack_from, len(self.streams) >= pacing.MIN_STREAMS
        while offset < total:
            item, count, events, size, revision = unpack(data, offset)
            offset += ITEM_BYTES
            end = offset + size
            if item == _EVENTS:
                if (
                    may_join
                    and count == 1
                    and size <= SMALL_BYTES
                    and end < total
                    and (run_end := self._on_event_run(data, offset - ITEM_BYTES))
                ):
                    end = run_end
                else:
                    self._on_events(data, offset, end, count, events, revision, size == single_item_bytes)
            elif item == WatchDelivery.COMPLETED:
                self.delivered_revision = revision
                self.auth_enabled = events == 1
                if (access_version := int.from_bytes(data[offset:end], "little")) != self.access.losses.version:
                    self.access.on_losses(access_version)  # they occurred while this front had no registration
                pending = self._pending_markers
                for _ in range(count):
                    on_marker, subject = pending.popleft()
                    on_marker(subject, revision)
            elif item == WatchDelivery.LIVE:
                handle, group_number = PAIR.unpack_from(data, offset)
                self._on_live(handle, group_number, revision)
            elif item in _PAST_EVENTS:
                current, *handles = struct.unpack_from(f"<{count + 1}Q", data, offset)
                self.delivered_revision = current
                body = self._join_parts(data[offset + 8 + 8 * count : end])
                self._on_past_events(item, _Slice(handles, events, revision, current), body)
            else:
                self._on_rare_item(item, count, revision, data[offset:end])
            offset = end

    def _on_rare_item(self, item: int, count: int, revision: int, body: bytes) -> None:
        """Handles the items that `_on_items` leaves out of its loop."""
        if item == WatchDelivery.PART:
            self._parts.append(body)
        elif item == WatchDelivery.OVERSIZED:
            self._on_oversized(struct.unpack_from(f"<{count + 1}Q", body), revision)
        elif item == WatchDelivery.BEHIND:
            self._on_behind(struct.unpack_from(f"<{count}Q", body), revision)
        elif item == WatchDelivery.PROBE:
            self._on_probe(int.from_bytes(body, "little"), revision)
        elif item == WatchDelivery.LOSSES:
            self.access.on_losses(*decode_losses(body))
        elif item == WatchDelivery.FAILED:
            registration = self._registrations.get(int.from_bytes(body[:8], "little"))
            if registration is not None:  # the client resumes all its watches, at another member if it has one
                registration.stream.end(Code.UNAVAILABLE, body[8:].decode())
        else:
            assert item == WatchDelivery.COMPACTED, f"watch delivered an item {item}"
            handle = int.from_bytes(body, "little")
            registration = self._registrations.pop(handle, None)
            if registration is not None:
                registration.stream.on_compacted(registration, revision)

    def _on_events(
        self, data: bytes, offset: int, end: int, count: int, event_count: int, revision: int, is_only_item: bool
    ) -> None:
        self.delivered_revision = revision - 1
        body_at = offset + 8 * count
        numbers = struct.unpack_from(f"<{count}Q", data, offset)
        events = self._join_parts(data[body_at:end]) if self._parts else data[body_at:end]
        if self.access.is_active:
            for shared in [self._groups[number] for number in numbers if number in self._groups]:
                self.access.withhold(shared.by_stream.values())
        if len(events) > SMALL_BYTES and not self.pool.output.admit(self.pool.account, events, REJECT):
            for shared in [self._groups[number] for number in numbers if number in self._groups]:
                for stream in list(shared.by_stream):
                    stream.wait_for_memory()
            return
        header = self.header(revision)
        unfragmented: Reply | None = None
        fragmented: Reply | None = None
        for group_number in numbers:
            group = self._groups.get(group_number)
            if group is None:
                continue
            if group.is_fragmented:
                reply = fragmented = fragmented or Reply.of(header, events, event_count, self.fragment_bytes)
            else:
                reply = unfragmented = unfragmented or Reply(header, (events,), event_count)
            if len(events) > SMALL_BYTES:
                for stream in [stream for stream in group.by_stream if stream.is_of_proxy]:
                    self._expect_return(revision)
                    if (registration := group.by_stream.get(stream)) is not None:  # a write may close other streams
                        stream.evict_if_busy(registration, reply, revision)
            self.events += event_count * group.watch_count
            blocked = group.deliver(reply, revision, is_only_delivery=is_only_item)
            for stream, split in blocked:
                stream.on_full(split)

    def _join_parts(self, rest: bytes) -> bytes:
        parts, self._parts = self._parts, []
        return b"".join((*parts, rest))

    def _on_event_run(self, data: bytes, offset: int) -> int:
        """Sends consecutive revisions for one large group with one call per stream. Returns where they end in `data`,
        or 0 if the group does not qualify."""
        number = data[offset + ITEM_BYTES : offset + ITEM_BYTES + 8]
        group = self._groups.get(int.from_bytes(number, "little"))
        if group is None or len(group.by_stream) < pacing.MIN_STREAMS or group.multi_watch or group.is_fragmented:
            return 0
        if self._parts or self.access.is_active:
            return 0
        replies: list[Reply] = []
        limit = min(len(data), offset + pacing.MAX_HELD_BYTES)
        while offset < limit:
            item, count, events, size, revision = ITEM.unpack_from(data, offset)
            body_at = offset + ITEM_BYTES
            if item != _EVENTS or count != 1 or size > SMALL_BYTES or not data.startswith(number, body_at):
                break
            offset = body_at + size
            self.delivered_revision = revision - 1
            replies.append(Reply(self.header(revision), (data[body_at + 8 : offset],), events))
            self.events += events * group.watch_count
        for stream, split in group.deliver(ReplySequence(replies), self.delivered_revision + 1, is_only_delivery=False):
            stream.on_full(split)
        return offset

    def _on_past_events(self, item: int, past: _Slice, body: bytes) -> None:
        if item == WatchDelivery.CAUGHT_UP:
            self._send_past_events(past, body)
        elif item == WatchDelivery.SLICE:
            self._on_slice(past, body)
        elif not self._registrations.keys().isdisjoint(past.handles):
            (references,) = unpack_pieces(body)
            assert isinstance(references, References)
            self.member.calls.read_values(references, partial(self._on_slice, past))

    def _on_slice(self, past: _Slice, events: bytes | Status) -> None:
        """Its registrations get nothing else until they continue, so it may follow later deliveries. Those that it
        has filled are parked by then, and no slice is read in vain."""
        if not isinstance(events, Status):
            self._send_past_events(past, events)
        for handle in past.handles:
            if handle in self._registrations and isinstance(events, Status):  # the client resumes all its watches
                self._registrations[handle].stream.end(Code.UNAVAILABLE, events.message)
            elif handle in self._registrations:
                self._queue_request(encode_continue(handle))
        self.flush()  # The apply process then reads the next slice while this one is encrypted and written.

    def _send_past_events(self, past: _Slice, events: bytes) -> None:
        """The header's revision is the store's (WE2)."""
        handles, event_count, served, current = past
        header = self.header(max(current, self.delivered_revision))
        replies: list[Reply | None] = [None, None]
        output = self.pool.output
        is_charged = False
        self._withhold(handles)
        for handle in handles:
            registration = self._registrations.get(handle)
            if registration is None:
                continue
            account = registration.wire.account
            if len(events) > SMALL_BYTES and not (is_charged or output.fits(account, WAIT)):
                registration.stream.wait_for_memory()
                continue
            fragment = registration.spec[2] & FRAGMENT != 0
            reply = replies[fragment]
            if reply is None:
                reply = replies[fragment] = Reply.of(header, events, event_count, fragment * self.fragment_bytes)
            if len(events) > SMALL_BYTES and registration.stream.is_of_proxy:
                self._expect_return(served)
            if registration.stream.evict_if_busy(registration, reply, served):
                continue
            # Streams whose watch has the same ID share one copy.
            copy = reply.framed(next(iter(registration.watches))) if len(events) > SMALL_BYTES else b""
            is_charged = True
            if output.admit(account, copy, REJECT):
                registration.stream.on_history(registration, reply, served)
            else:
                registration.stream.wait_for_memory()
        for reply in filter(None, replies):
            reply.clear_framed()

    def _on_oversized(self, numbers: tuple[int, ...], revision: int) -> None:
        self.delivered_revision, *handles = numbers
        self.oversized_revision = revision
        self._withhold(handles)
        streams: dict[WatchStream, None] = {}
        for registration in filter(None, map(self._registrations.get, handles)):
            if registration.stream.is_of_proxy:
                self._expect_return(revision)
            if registration.stream.may_evict:
                registration.stream.evict(registration, revision)
            else:
                registration.stream.add_oversized(registration, revision)
                streams[registration.stream] = None
        for stream in streams:
            stream.pause()
            stream.on_writable()

    def _withhold(self, handles: list[int]) -> None:
        """Parks those of these registrations whose permission is in doubt."""
        if self.access.is_active:
            self.access.withhold(filter(None, map(self._registrations.get, handles)))

    def may_read_ahead(self, wire: ReplyStream) -> bool:
        if self.pool.ledger.is_short:
            return False
        if not isinstance(wire, ServerStream) or wire.buffered_bytes >= READ_AHEAD_BYTES:
            return False
        streams = {wire, *(stream for stream in self._reading_ahead if stream.buffered_bytes)}
        if len(streams) > READ_AHEAD_STREAMS:
            return False
        self._reading_ahead = streams
        return True

    def _on_live(self, handle: int, group_number: int, next_revision: int) -> None:
        self.delivered_revision = next_revision - 1
        registration = self._registrations.get(handle)
        if registration is None:
            return
        stream = registration.stream
        stream.on_live(registration, next_revision)
        group = self._groups.get(group_number)
        if group is None:
            group = self._groups[group_number] = SharedWatch(group_number, registration.spec)
        first = group.by_stream.get(stream)
        if first is None:
            group.add(registration)
            stream.live_registrations += 1
        else:
            group.merge(first, registration)
            stream.on_merged(registration)
            self.unregister(registration)
        stream.check_caught_up()

    def _on_behind(self, numbers: tuple[int, ...], current: int) -> None:
        """Each registration of these groups catches up from its position, under the same handle."""
        self.delivered_revision = current
        for group in [self._groups.pop(number) for number in numbers if number in self._groups]:
            for registration in group.by_stream.values():
                registration.stream.fall_behind(registration)

    def _on_probe(self, pinned: int, current: int) -> None:
        self.delivered_revision = current
        if self.now() < self.interrupted_at + RECONNECT_S:
            self._expect_return(current)
        behind = {stream: first for stream in self.streams if (first := stream.first_missing(pinned, current))}
        evicted = [first for first, watches in self.eviction_pins.absent.items() if watches and first > pinned]
        needed = min([current + 1, *behind.values(), *evicted])
        reading = min([first for stream, first in behind.items() if stream.check_reading(first)], default=0)
        self._queue_request(Positions(needed, reading, self._unconfirmed_revision).encode())

    def _expect_return(self, revision: int) -> None:
        self._unconfirmed_revision = max(self._unconfirmed_revision, revision)

    # the timers of progress_notify

    def progress_interval_s(self) -> float:
        """An interval for one stream: up to 10% longer at random, so that streams do not tick together (WP1)."""
        return self._progress_interval_s * (1 + self._random() / 10)

    def schedule_tick(self, stream: WatchStream) -> None:
        """Schedules `stream.on_tick()` at the next multiple of the interval since the stream opened."""
        interval_s, now_s = stream.interval_s, self.now()
        intervals = (now_s - stream.opened_s) // interval_s + 1
        due_s = stream.opened_s + intervals * interval_s
        if due_s <= now_s:  # by rounding, exactly at a tick
            due_s += interval_s
        self._tick_number += 1
        heappush(self._ticks, (due_s, self._tick_number, stream))
        self._arm_timer()

    def on_tick_cancelled(self) -> None:
        """A stream with a pending tick has closed. It is removed at that tick, or once half the entries are stale."""
        self._stale_ticks += 1
        if self._stale_ticks > MIN_STALE_TICKS and self._stale_ticks * 2 > len(self._ticks):
            self._ticks = [tick for tick in self._ticks if not tick[2].is_closed]
            heapify(self._ticks)
            self._stale_ticks = 0

    def _arm_timer(self) -> None:
        if not self._ticks:
            return
        due_s = self._ticks[0][0]
        if self._timer is not None:
            if self._timer_due_s <= due_s:
                return
            self._timer.cancel()
        self._timer_due_s = due_s
        self._timer = self._call_later(max(0.0, due_s - self.now()), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        now_s = self.now()
        while self._ticks and self._ticks[0][0] <= now_s:
            stream = heappop(self._ticks)[2]
            if stream.is_closed:
                self._stale_ticks -= 1
            else:
                stream.on_tick()
        self._arm_timer()
