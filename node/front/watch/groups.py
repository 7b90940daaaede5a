"""A front's watch registrations and groups, and the fan-out of events to synced (live) watches.

Identical watches of one stream at the same revision share one *registration*. A thousand watches on one prefix are thus
one table entry here and in the watch process, and the cost of pausing a stream depends on its distinct ranges.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final

from kvorum.base.protocol.watch_replies import Reply
from kvorum.base.wire.grpc.fan_out import write_each
from kvorum.base.wire.routes import ReplyStream
from kvorum.server.watch.options import FRAGMENT

if TYPE_CHECKING:
    from kvorum.node.front.watch.service import WatchStream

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


class ClientWatch:
    """One client-visible watch. `registration` is None once a compaction has cancelled it."""

    __slots__ = ("event_at_last_tick", "id_field", "registration", "size_bytes", "start", "watch_id")

    def __init__(self, watch_id: int, id_field: bytes, start: int, size_bytes: int = 0) -> None:
        self.watch_id = watch_id
        self.size_bytes = size_bytes
        """What it counts in `ClientBudgets.connection_bytes`."""
        self.id_field = id_field
        self.start = start
        self.registration: Registration | None = None
        self.event_at_last_tick = 0
        """The last event as of the previous progress tick; if it is unchanged, the watch is idle (WP3)."""


class Registration:
    """A set of identical watches of one stream at the same revision.

    `next_revision` is the first revision that may be undelivered; `last_event` is the revision of the last reply.
    """

    __slots__ = (
        "group",
        "handle",
        "ids_by_length",
        "is_resumed",
        "last_event",
        "next_revision",
        "pending_reply",
        "recent_bytes",
        "spec",
        "state",
        "stream",
        "watches",
        "wire",
    )

    def __init__(
        self, stream: WatchStream, wire: ReplyStream, spec: WatchSpec, next_revision: int, *, is_resumed: bool = True
    ) -> None:
        self.is_resumed = is_resumed
        """False while its start revision may turn out to be compacted (W14)."""
        self.stream = stream
        self.wire = wire
        self.spec = spec
        self.next_revision = next_revision
        self.state = WatchState.PENDING
        self.handle = 0
        self.last_event = 0
        self.recent_bytes = 0.0
        """A decaying size of the events that it has caught up on after a pause."""
        self.group: SharedWatch | None = None
        self.watches: dict[bytes, ClientWatch] = {}
        self.ids_by_length: list[list[bytes]] | None = None
        """Encoded watch ID fields, grouped by length; None when stale."""
        self.pending_reply: tuple[Reply, int] | None = None
        """A reply that these watches have yet to receive, and the last revision it covers."""

    def add(self, watch: ClientWatch) -> None:
        self.watches[watch.id_field] = watch
        self.ids_by_length = None
        watch.registration = self

    def discard(self, watch: ClientWatch) -> None:
        del self.watches[watch.id_field]
        self.ids_by_length = None
        watch.registration = None

    def absorb(self, other: Registration) -> None:
        for watch in other.watches.values():
            # Preserve whether the watch has had an event since the last progress tick.
            watch.event_at_last_tick = self.last_event if watch.event_at_last_tick == other.last_event else NO_MARK
            watch.registration = self
        self.watches.update(other.watches)
        self.ids_by_length = None

    def send_reply(self, reply: Reply, revision: int) -> Registration | None:
        """Sends every watch a reply that covers up to `revision`.

        If the stream fills up midway, returns the served watches as a new, parked registration; the others remain and
        still need the reply. Otherwise returns None.
        """
        wire = self.wire
        ids_by_length = self.ids_by_length
        if ids_by_length is None:
            ids_by_length = self.ids_by_length = _group_ids_by_length(self.watches)
        remaining = len(self.watches)
        for group_index, id_fields in enumerate(ids_by_length):
            offset = 0
            for framed, count in reply.chunks(id_fields):
                wire.send_framed(framed, count * reply.pieces)
                offset += count
                remaining -= count
                if remaining and not wire.writable:
                    if not self.watches:
                        return None  # the last write closed the stream
                    return self._split(reply, revision, group_index, offset)
        self.next_revision = revision + 1
        self.last_event = revision
        return None

    def _split(self, reply: Reply, revision: int, group_index: int, offset: int) -> Registration:
        """Splits off the watches before position `offset` of `ids_by_length[group_index]`."""
        ids_by_length = self.ids_by_length
        assert ids_by_length is not None
        served = Registration(self.stream, self.wire, self.spec, revision + 1)
        served.last_event = revision
        served.recent_bytes = self.recent_bytes
        served.state = WatchState.PARKED
        for id_fields in (*ids_by_length[:group_index], ids_by_length[group_index][:offset]):
            for id_field in id_fields:
                watch = served.watches[id_field] = self.watches.pop(id_field)
                watch.registration = served
        self.ids_by_length = [
            id_fields
            for id_fields in (ids_by_length[group_index][offset:], *ids_by_length[group_index + 1 :])
            if id_fields
        ]
        if self.state is WatchState.LIVE:
            self.next_revision = max(self.next_revision, revision)  # a live registration lacks only this revision
        self.pending_reply = (reply, revision)
        return served


def _group_ids_by_length(watches: dict[bytes, ClientWatch]) -> list[list[bytes]]:
    by_length: dict[int, list[bytes]] = {}
    for id_field in watches:
        by_length.setdefault(len(id_field), []).append(id_field)
    return [by_length[length] for length in sorted(by_length)]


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
                unwritten = write_each([registration.wire for registration in registrations], framed, pieces)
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
