"""Flow control of a watch stream: parks its registrations while it is full, and resumes them at their positions."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from kvorum.base.protocol.watch_replies import Reply, encode_compacted
from kvorum.base.wire.admission.accounts import WAIT
from kvorum.base.wire.peer import NO_PEER
from kvorum.base.wire.routes import ReplyStream
from kvorum.errors import COMPACTED, Code, Status
from kvorum.node.front.watch.deliveries import Deliveries
from kvorum.node.front.watch.groups import NO_MARK, ClientWatch, Registration, WatchSpec, WatchState
from kvorum.node.front.watch.oversized import RevisionTransfer
from kvorum.node.front.watch.shared_streams import MAX_QUEUED_BYTES
from kvorum.server.watch.ids import WatchIds
from kvorum.server.watch.options import FRAGMENT
from kvorum.server.watch.resume_order import ResumeOrder
from kvorum.server.watch.stream import BaseWatchStream

MAX_SLICE_BYTES: Final = 2 << 20
"""A full stream still takes this much of the slice of history that has filled it, so its watches advance together."""

STALLED_S: Final = 3.0
"""A client that has read nothing of its full stream for this long no longer delays a compaction."""


class StreamRegistrations(BaseWatchStream[ClientWatch]):
    """The part of a `WatchStream` that does not depend on requests."""

    _order: ResumeOrder | None = None
    _resumed: set[Registration]
    """Set with `_order`. The parked registrations wait until these are live or have overtaken them."""
    _overflow: tuple[int, int] | None = None
    """The last revision of the slice of history that has filled the stream, and its bytes since then."""

    _oversized: dict[Registration, None] | None = None
    """Parked registrations whose next revision is oversized. The stream stays paused until each watch has it."""
    _transfer: RevisionTransfer | None = None
    _waits_for_memory = False
    _waits_for_permission = False
    _read_position = (0, 0)
    _read_at = 0.0
    may_evict = False
    """Whether a proxy shares the stream among its clients (`shared_streams.py`)."""

    def __init__(self, deliveries: Deliveries, wire: ReplyStream) -> None:
        # The watch of a lock never waits for memory, since that would delay its handover.
        super().__init__(wire, None if wire.peer is NO_PEER else deliveries.pool.waiters)
        self._deliveries = deliveries
        self.paused = False
        self.registrations: dict[Registration, None] = {}
        """Registrations that are not parked: pending, behind or live."""
        self.parked_registrations: dict[Registration, None] = {}
        self._pending_replies: dict[Registration, None] = {}
        """Parked registrations with a pending reply, oldest first."""
        self.live_registrations = 0
        self._compacted_watches = 0
        """Watches cancelled by compaction whose IDs are still reserved (W15, W16)."""
        self._progress_from = 0
        """No progress is reported below this revision, at which a watch starts (WP4)."""
        self._was_paused = False
        """Whether flow control is why watches are behind."""

    def on_writable(self) -> None:
        self._overflow = None
        if self._waits_for_memory or self._waits_for_permission or self._transfer is not None:
            return
        if self._oversized:
            self._transfer_next()
        elif self.paused:
            self._resume()
        else:
            self._resume_next()

    def _has_capacity(self) -> bool:
        wire = self.wire
        if wire.writable:
            return True
        return self.may_evict and not self.paused and wire.buffered_bytes < MAX_QUEUED_BYTES and wire.account.fits(WAIT)

    def on_full(self, served: Registration | None) -> None:
        if served is not None or not self._has_capacity():
            self.pause(served)

    def wait_for_memory(self) -> None:
        """The server cannot hold further events. The watches later catch up from their positions."""
        self.pause()
        if not self._waits_for_memory:
            self._waits_for_memory = True
            self._deliveries.pool.output.wait(self.wire.account, self._on_memory)

    def _on_memory(self) -> None:
        self._waits_for_memory = False
        if not self.is_closed and self.wire.writable:
            self.on_writable()

    def withhold(self, registration: Registration) -> None:
        """Parks a registration that may have lost its permission (`access.py`). `on_confirmed` follows."""
        if not self.is_closed and registration in self.registrations:
            self._park(registration)

    def wait_for_permission(self) -> None:
        """Pauses until `on_confirmed`, because a watch that is being created may have lost its permission."""
        self._waits_for_permission = True
        self.pause()

    def on_confirmed(self) -> None:
        """All remaining watches are permitted, so those that were withheld resume."""
        self._waits_for_permission = False
        if self.is_closed or not (self.parked_registrations or self.paused):
            return
        if not self.wire.writable:
            self.pause()
        elif self.paused:
            self.on_writable()
        else:
            self._resume()

    def add_oversized(self, registration: Registration, revision: int) -> None:
        """Call `pause` and `on_writable` afterwards."""
        registration.next_revision, registration.is_resumed = revision, True
        self._oversized = self._oversized or {}
        self._oversized[registration] = None

    def _transfer_next(self) -> None:
        """Reads the revision for one watch. The others of its registration follow, since a stream carries one message
        at a time."""
        assert self._oversized
        registration, deliveries = next(iter(self._oversized)), self._deliveries
        watch, revision = next(iter(registration.watches.values())), registration.next_revision
        self._transfer = RevisionTransfer(
            self.wire,
            watch,
            deliveries.header(max(revision, deliveries.delivered_revision)),
            deliveries.fragment_bytes if registration.spec[2] & FRAGMENT else 0,
            partial(self._on_transferred, registration, watch),
        )
        self._transfer.start(deliveries.member.calls, revision, registration.spec)

    def _on_transferred(self, registration: Registration, watch: ClientWatch, result: Status | bool) -> None:
        transfer, self._transfer = self._transfer, None
        assert transfer is not None and self._oversized is not None
        if isinstance(result, Status) and (result != COMPACTED or transfer.has_begun):
            self.end(Code.UNAVAILABLE, result.message)  # the client resumes all its watches
            return
        if registration in self._oversized:
            revision = registration.next_revision
            if isinstance(result, Status):  # the watch process reports the compaction
                del self._oversized[registration]
            elif watch.registration is registration and len(registration.watches) > 1 and result:
                registration.discard(watch)
                self.parked_registrations[registration.served(WatchIds({watch.id_field: watch}), revision)] = None
            elif watch.registration is registration:
                del self._oversized[registration]
                registration.next_revision = revision + 1
                registration.last_event = revision if result else registration.last_event
        if self.wire.writable:
            self.on_writable()

    def _is_synced(self, revision: int) -> bool:
        return (
            self.live_registrations == len(self.registrations)
            and not self.parked_registrations
            and not self._compacted_watches
            and revision >= self._progress_from
        )

    def first_missing(self, after: int, last: int) -> int:
        """The lowest position of an unsynced registration in (after, last + 1], or 0."""
        if not self.parked_registrations and self.live_registrations == len(self.registrations):
            return 0
        unsynced = (
            item for item in (*self.registrations, *self.parked_registrations) if item.state is not WatchState.LIVE
        )
        return min((item.next_revision for item in unsynced if after < item.next_revision <= last + 1), default=0)

    def check_reading(self, first_missing: int) -> bool:
        """Whether the client has read recently, or waits for the member. Call it periodically."""
        position, now = (first_missing, self.wire.buffered_bytes), self._deliveries.now()
        if position != self._read_position or not self.paused:
            self._read_position, self._read_at = position, now
        return now < self._read_at + STALLED_S

    def _close(self) -> None:
        if self.watches and (self.paused or self.may_evict):
            self._deliveries.interrupted_at = self._deliveries.now()
        super()._close()

    def _on_registered(self, registration: Registration, _revision: int) -> None:
        """Events may arrive from now on, unless the watch was cancelled meanwhile."""
        if registration in self.registrations:
            registration.state = WatchState.BEHIND
            if self.paused:
                self._park(registration)

    def _register(self, registration: Registration, on_marker: Any, subject: object) -> None:
        registration.state = WatchState.PENDING
        self.registrations[registration] = None
        self._deliveries.register(registration, on_marker, subject)

    def _drop_registration(self, registration: Registration) -> None:
        if registration.state is WatchState.PARKED:
            self._release_pending_reply(registration)
            del self.parked_registrations[registration]
            if self._oversized:
                self._oversized.pop(registration, None)
        else:
            self._unregister(registration)

    def _unregister(self, registration: Registration) -> None:
        if registration.state is WatchState.LIVE:
            self._deliveries.leave_group(registration)
            self.live_registrations -= 1
        del self.registrations[registration]
        self._deliveries.unregister(registration)
        self._stop_waiting_for(registration)

    def _stop_waiting_for(self, registration: Registration) -> None:
        if self._order is not None:
            self._resumed.discard(registration)

    def on_history(self, registration: Registration, reply: Reply, revision: int) -> None:
        """Sends past events up to `revision`, or pauses if the stream is full."""
        registration.is_resumed = True
        overflow_revision, size_bytes = self._overflow or (revision, 0)
        if overflow_revision != revision:
            self.pause()
            return
        self._deliveries.events += reply.events * len(registration.watches)
        size_bytes += reply.size_bytes * len(registration.watches)
        split = registration.send_reply(reply, revision)
        order = self._order
        must_yield = order is not None and order.on_served(registration.spec, reply.size_bytes, revision + 1)
        if order is not None and order.has_overtaken(registration.next_revision):
            self._resumed.discard(registration)
        is_contended = (
            order is not None
            and not order.pace.is_fast
            and len(self.registrations) + len(self.parked_registrations) > 1
        )
        if split is not None:
            self.pause(split)
        elif self._has_capacity():
            if must_yield and self.parked_registrations and order is not None and order.is_strict:
                self._park(registration)
            self._resume_next()
        elif not is_contended and self._deliveries.may_read_ahead(self.wire):
            self._was_paused = True
        elif len(self.registrations) - self.live_registrations > 1 and size_bytes < MAX_SLICE_BYTES:
            self._was_paused, self._overflow = True, (revision, size_bytes)
        else:
            self.pause()

    def on_live(self, registration: Registration, next_revision: int) -> None:
        registration.next_revision, registration.is_resumed = next_revision, True
        self._stop_waiting_for(registration)
        for watch in registration.watches.values():
            if watch.start > self._progress_from:
                self._progress_from = watch.start

    def fall_behind(self, registration: Registration) -> None:
        self._was_paused = True
        registration.group = None
        registration.state = WatchState.BEHIND
        registration.next_revision = max(registration.next_revision, self._deliveries.delivered_revision + 1)
        self.live_registrations -= 1

    def on_merged(self, registration: Registration) -> None:
        del self.registrations[registration]

    def pause(self, served: Registration | None = None) -> None:
        """The stream is full: parks its registrations to stop deliveries.

        `served` holds the served watches of a partly served registration.
        """
        if self.is_closed:
            return
        self.paused = True
        if self._order is not None:
            self._order.pace.on_full(self._deliveries.now())
        if served is not None:
            self.parked_registrations[served] = None
        for registration in [item for item in self.registrations if item.state is not WatchState.PENDING]:
            self._park(registration)

    def _park(self, registration: Registration) -> None:
        if registration.state is WatchState.LIVE:
            registration.next_revision = max(registration.next_revision, self._deliveries.delivered_revision + 1)
        self._unregister(registration)
        registration.state = WatchState.PARKED
        self._was_paused = True
        self.parked_registrations[registration] = None
        self._retain_pending_reply(registration)

    def _retain_pending_reply(self, registration: Registration) -> None:
        if registration.pending_reply is not None:
            reply = registration.pending_reply[0]
            if self._deliveries.retain_reply(reply):
                reply.clear_framed()
                self._pending_replies[registration] = None
            else:
                registration.pending_reply = None

    def _release_pending_reply(self, registration: Registration) -> None:
        if self._pending_replies.pop(registration, self) is None:
            assert registration.pending_reply is not None
            self._deliveries.release_reply(registration.pending_reply[0])
        registration.pending_reply = None

    def _resume(self) -> None:
        """Sends the pending replies, then re-registers parked registrations, merging identical ones."""
        while self._pending_replies:
            registration = next(iter(self._pending_replies))
            assert registration.pending_reply is not None
            reply, revision = registration.pending_reply
            self._release_pending_reply(registration)
            served = registration.send_reply(reply, revision)
            if served is not None:
                self.parked_registrations[served] = None
                self._retain_pending_reply(registration)
            if served is not None or not self.wire.writable:
                return
        self.paused = False
        parked, self.parked_registrations = self.parked_registrations, {}
        merged: dict[tuple[WatchSpec, int, bool], Registration] = {}
        for registration in parked:
            key = (registration.spec, registration.next_revision, registration.is_resumed)
            existing = merged.get(key)
            if existing is None:
                merged[key] = registration
            elif len(existing.watches) < len(registration.watches):
                registration.absorb(existing)
                merged[key] = registration
            else:
                existing.absorb(registration)
        self.parked_registrations = dict.fromkeys(merged.values())
        self._order, self._resumed = self._order or ResumeOrder(), set()
        self._order.on_writable(self.parked_registrations, self._deliveries.now())
        self._resume_next()

    def _resume_next(self) -> None:
        order = self._order
        while order is not None and self.parked_registrations and not (self._resumed or self.paused or self._overflow):
            for registration in order.next_round(self.parked_registrations):
                del self.parked_registrations[registration]
                if registration.next_revision <= self._deliveries.delivered_revision + 1:  # a future one delays none
                    self._resumed.add(registration)
                self._register(registration, self._on_registered, registration)

    def on_compacted(self, registration: Registration, compacted: int) -> None:
        """The next revision is compacted: cancels the watches but keeps their IDs reserved (W14, W15)."""
        del self.registrations[registration]
        header = self._deliveries.header(0)
        for watch in list(registration.watches.values()):
            registration.discard(watch)
            watch.event_at_last_tick = NO_MARK
            self._compacted_watches += 1
            self.wire.send(encode_compacted(header, watch.id_field, compacted))
        self._stop_waiting_for(registration)
        self._resume_next()
