"""A front's watch registrations and groups, and the fan-out of events to synced (live) watches.

Identical watches of one stream at the same revision share one *registration*. A thousand watches on one prefix are thus
one table entry here and in the watch process, and the cost of pausing a stream depends on its distinct ranges.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final

from kvorum.base.protocol.watch_replies import Reply
from kvorum.base.wire.grpc.fan_out import write_each
from kvorum.server.watch.ids import WatchIds
from kvorum.server.watch.options import FRAGMENT

if TYPE_CHECKING:
    from kvorum.node.front.watch.stream import WatchStream

WatchSpec = tuple[bytes, bytes, int]
"""A registration's key, range_end and flags (`kvorum/server/watch/options.py`)."""

NO_MARK: Final = -1


class WatchState(Enum):
    PENDING = auto()
    """Waiting for the create response."""
    BEHIND = auto()
    """It gets past events, or waits for a later revision."""
    LIVE = auto()
    """A member of a group."""
    PARKED = auto()
    """Unregistered while its stream is full."""


@dataclass(slots=True, eq=False)
class ClientWatch:
    """One client-visible watch. `registration` is None once a compaction has cancelled it."""

    id_field: bytes
    start: int
    registration: Registration | None = None
    user: bytes | None = None
    """Once it is created: the packed user for which it was authorized, or empty if authentication was disabled."""
    access_version: int = 0
    """The last one for which it was reviewed by itself. Its stream's may be later."""
    event_at_last_tick: int = 0
    """The last event as of the previous progress tick; if it is unchanged, the watch is idle (WP3)."""


class Registration:
    """A set of identical watches of one stream at the same revision.

    `next_revision` is the first revision that may be undelivered; `last_event` is the revision of the last reply.
    """

    __slots__ = (
        "group",
        "handle",
        "is_resumed",
        "last_event",
        "next_revision",
        "pending_reply",
        "spec",
        "state",
        "stream",
        "watches",
        "wire",
    )

    def __init__(
        self, stream: WatchStream, spec: WatchSpec, next_revision: int, watches: WatchIds[ClientWatch]
    ) -> None:
        self.stream = stream
        self.wire = stream.wire
        self.spec = spec
        self.next_revision = next_revision
        self.state = WatchState.PENDING
        self.handle = self.last_event = 0
        self.is_resumed = True
        """False while its start revision may turn out to be compacted (W14)."""
        self.group: SharedWatch | None = None
        self.watches = watches
        self.pending_reply: tuple[Reply, int] | None = None
        """A reply that these watches have yet to receive, and the last revision it covers."""
        for watch in watches.values():
            watch.registration = self

    def discard(self, watch: ClientWatch) -> None:
        self.watches.discard(watch.id_field)
        watch.registration = None

    def absorb(self, other: Registration) -> None:
        if other.last_event > self.last_event:  # its own watches started after that event
            for watch in self.watches.values():
                if watch.event_at_last_tick == self.last_event:
                    watch.event_at_last_tick = other.last_event
            self.last_event = other.last_event
        for watch in other.watches.values():
            # Preserve whether the watch has had an event since the last progress tick.
            watch.event_at_last_tick = self.last_event if watch.event_at_last_tick == other.last_event else NO_MARK
            watch.registration = self
        self.watches.add(other.watches)

    def send_reply(self, reply: Reply, revision: int) -> Registration | None:
        """Sends every watch a reply that covers up to `revision`.

        If the stream fills up midway, returns the served watches as a new, parked registration; the others remain and
        still need the reply. Otherwise returns None.
        """
        count = self.watches.send(reply, self.wire, self.wire.send_framed)
        if count >= len(self.watches):  # it has none if a write closed the stream
            self.next_revision, self.last_event = revision + 1, revision
            return None
        if self.state is WatchState.LIVE:
            self.next_revision = max(self.next_revision, revision)  # a live registration lacks only this revision
        self.pending_reply = (reply, revision)
        return self.served(self.watches.take_served(count), revision)

    def served(self, watches: WatchIds[ClientWatch], revision: int) -> Registration:
        """A parked registration for watches that have left this one, because they have received `revision`."""
        served = Registration(self.stream, self.spec, revision + 1, watches)
        served.state, served.last_event = WatchState.PARKED, revision
        return served


class SharedWatch:
    """A group of live registrations that get the same events. Those of one stream are merged into one."""

    __slots__ = ("by_stream", "is_fragmented", "multi_watch", "number", "single_watch", "watch_count")

    def __init__(self, number: int, spec: WatchSpec) -> None:
        self.number = number
        self.is_fragmented = spec[2] & FRAGMENT != 0
        self.watch_count = 0
        self.by_stream: dict[WatchStream, Registration] = {}
        self.single_watch: dict[bytes, dict[Registration, None]] = {}
        """Registrations of a single watch, by its id field."""
        self.multi_watch: dict[Registration, None] = {}

    def add(self, registration: Registration) -> None:
        registration.group = self
        registration.state = WatchState.LIVE
        self.by_stream[registration.stream] = registration
        self._index(registration)

    def remove(self, registration: Registration) -> None:
        self._unindex(registration)
        del self.by_stream[registration.stream]
        registration.group = None

    def merge(self, registration: Registration, other: Registration) -> None:
        self._unindex(registration)
        registration.absorb(other)
        self._index(registration)

    def discard(self, registration: Registration, watch: ClientWatch) -> None:
        self._unindex(registration)
        registration.discard(watch)
        self._index(registration)

    def _index(self, registration: Registration) -> None:
        self.watch_count += len(registration.watches)
        if len(registration.watches) == 1:
            (id_field,) = registration.watches
            with_id = self.single_watch.get(id_field)
            if with_id is None:
                self.single_watch[id_field] = {registration: None}
            else:
                with_id[registration] = None
        else:
            self.multi_watch[registration] = None

    def _unindex(self, registration: Registration) -> None:
        self.watch_count -= len(registration.watches)
        if len(registration.watches) == 1:
            (id_field,) = registration.watches
            with_id = self.single_watch[id_field]
            del with_id[registration]
            if not with_id:
                del self.single_watch[id_field]
        else:
            del self.multi_watch[registration]

    def deliver(self, reply: Reply, revision: int, *, is_only_delivery: bool) -> list[tuple[Any, Registration | None]]:
        """Sends a revision's reply to all members. `is_only_delivery`: it is the only delivery in this loop iteration.

        Returns the streams that are now full, each with the served part of its registration if that was split.
        """
        blocked: list[tuple[Any, Registration | None]] = []
        next_revision = revision + 1
        pieces = reply.pieces
        for id_field, with_id in tuple(self.single_watch.items()):
            framed = reply.framed(id_field)
            # Copied, because a write can close a stream and remove it.
            registrations: Sequence[Registration] = tuple(with_id)
            if is_only_delivery:
                for registration in registrations:
                    registration.next_revision = next_revision
                    registration.last_event = revision
                wires = [registration.wire for registration in registrations]
                unwritten = write_each(wires, framed, pieces, in_batches=False)  # they save a member nothing
                registrations = [registrations[index] for index in unwritten]
            for registration in registrations:
                registration.next_revision = next_revision
                registration.last_event = revision
                wire = registration.wire
                wire.send_framed(framed, pieces)
                if not wire.writable:
                    blocked.append((registration.stream, None))
        for registration in tuple(self.multi_watch):
            watches_before = len(registration.watches)
            served = registration.send_reply(reply, revision)
            if served is not None and registration in self.multi_watch:
                del self.multi_watch[registration]
                self.watch_count -= watches_before
                self._index(registration)
            if served is not None or not registration.wire.writable:
                blocked.append((registration.stream, served))
        return blocked
