"""A front's watch registrations and groups, and the fan-out of events to synced (live) watches.

Identical watches of one stream at the same revision share one *registration*. A thousand watches on one prefix are thus
one table entry here and in the watch process, and the cost of pausing a stream depends on its distinct ranges.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import Any, Final

from kvorum.node.links.watches import FRAGMENT
from kvorum.watch_replies import Reply
from kvorum.wire.fan_out import write_each
from kvorum.wire.routes import ReplyStream

Spec = tuple[bytes, bytes, int]
"""A registration's key, range_end and flags (`kvorum.node.links.watches`)."""

NO_MARK: Final = -1


class WatchState(Enum):
    """A registration's state as known to the front."""

    ASKED = auto()
    """Waiting for the create response."""
    BEHIND = auto()
    """It gets past events, or waits for a later revision."""
    LIVE = auto()
    """A member of a group."""
    PARKED = auto()
    """Unregistered while its stream is full."""


class ClientWatch:
    """One client-visible watch. `registration` is None once a compaction has cancelled it."""

    __slots__ = ("id_field", "mark", "registration", "start", "watch_id")

    def __init__(self, watch_id: int, id_field: bytes, start: int) -> None:
        self.watch_id = watch_id
        self.id_field = id_field
        self.start = start
        self.registration: Registration | None = None
        self.mark = 0
        """The last event as of the previous progress tick; if it is unchanged, the watch is idle (WP3)."""


class Registration:
    """A set of identical watches of one stream at the same revision.

    `next` is the first revision that may be undelivered; `last_event` is the revision of the last reply.
    """

    __slots__ = ("group", "handle", "last_event", "lines", "next", "owed", "spec", "state", "stream", "watches", "wire")

    def __init__(self, stream: Any, wire: ReplyStream, spec: Spec, next_revision: int) -> None:
        self.stream = stream
        self.wire = wire
        self.spec = spec
        self.next = next_revision
        self.state = WatchState.ASKED
        self.handle = 0
        self.last_event = 0
        self.group: SharedWatch | None = None
        self.watches: dict[bytes, ClientWatch] = {}
        self.lines: list[list[bytes]] | None = None
        """Encoded watch ID fields, grouped by length; None when stale."""
        self.owed: tuple[Reply, int] | None = None
        """A reply that these watches have yet to receive, and the last revision it covers."""

    def add(self, watch: ClientWatch) -> None:
        """Adds a watch that is at the same revision."""
        self.watches[watch.id_field] = watch
        self.lines = None
        watch.registration = self

    def discard(self, watch: ClientWatch) -> None:
        """Removes a cancelled watch."""
        del self.watches[watch.id_field]
        self.lines = None
        watch.registration = None

    def absorb(self, other: Registration) -> None:
        """Takes over the watches of another registration at the same revision."""
        for watch in other.watches.values():
            # Preserve whether the watch has had an event since the last progress tick.
            watch.mark = self.last_event if watch.mark == other.last_event else NO_MARK
            watch.registration = self
        self.watches.update(other.watches)
        self.lines = None

    def give(self, reply: Reply, revision: int) -> Registration | None:
        """Sends every watch a reply that covers up to `revision`.

        If the stream fills up midway, returns the served watches as a new, parked registration; the others remain and
        are owed the reply. Otherwise returns None.
        """
        wire = self.wire
        lines = self.lines
        if lines is None:
            lines = self.lines = _sort(self.watches)
        left = len(self.watches)
        for number, line in enumerate(lines):
            at = 0
            for framed, count in reply.chunks(line):
                wire.send_framed(framed, count * reply.pieces)
                at += count
                left -= count
                if left and not wire.writable:
                    if not self.watches:
                        return None  # the last write closed the stream
                    return self._split(reply, revision, number, at)
        self.next = revision + 1
        self.last_event = revision
        return None

    def _split(self, reply: Reply, revision: int, number: int, at: int) -> Registration:
        """Splits off the watches before position `at` of `lines[number]`."""
        lines = self.lines
        assert lines is not None
        given = Registration(self.stream, self.wire, self.spec, revision + 1)
        given.last_event = revision
        given.state = WatchState.PARKED
        for id_fields in (*lines[:number], lines[number][:at]):
            for id_field in id_fields:
                watch = given.watches[id_field] = self.watches.pop(id_field)
                watch.registration = given
        self.lines = [line for line in (lines[number][at:], *lines[number + 1 :]) if line]
        if self.state is WatchState.LIVE:
            self.next = max(self.next, revision)  # a live registration lacks only this revision
        self.owed = (reply, revision)
        return given


def _sort(watches: dict[bytes, ClientWatch]) -> list[list[bytes]]:
    by_length: dict[int, list[bytes]] = {}
    for id_field in watches:
        by_length.setdefault(len(id_field), []).append(id_field)
    return [by_length[length] for length in sorted(by_length)]


class SharedWatch:
    """A group of live registrations that get the same events. Those of one stream are merged into one."""

    __slots__ = ("is_fragmented", "lone", "many", "number", "of_stream", "watches")

    def __init__(self, number: int, spec: Spec) -> None:
        self.number = number
        self.is_fragmented = spec[2] & FRAGMENT != 0
        self.watches = 0
        self.of_stream: dict[Any, Registration] = {}
        self.lone: dict[bytes, dict[Registration, None]] = {}
        """Registrations of a single watch, by its id field."""
        self.many: dict[Registration, None] = {}

    def add(self, registration: Registration) -> None:
        """Adds a stream's first live registration in this group."""
        registration.group = self
        registration.state = WatchState.LIVE
        self.of_stream[registration.stream] = registration
        self._file(registration)

    def remove(self, registration: Registration) -> None:
        """A registration is no longer live."""
        self._unfile(registration)
        del self.of_stream[registration.stream]
        registration.group = None

    def merge(self, registration: Registration, other: Registration) -> None:
        """Merges another live registration of the same stream into the first."""
        self._unfile(registration)
        registration.absorb(other)
        self._file(registration)

    def discard(self, registration: Registration, watch: ClientWatch) -> None:
        """One of several watches is canceled."""
        self._unfile(registration)
        registration.discard(watch)
        self._file(registration)

    def _file(self, registration: Registration) -> None:
        self.watches += len(registration.watches)
        if len(registration.watches) == 1:
            (id_field,) = registration.watches
            same = self.lone.get(id_field)
            if same is None:
                self.lone[id_field] = {registration: None}
            else:
                same[registration] = None
        else:
            self.many[registration] = None

    def _unfile(self, registration: Registration) -> None:
        self.watches -= len(registration.watches)
        if len(registration.watches) == 1:
            (id_field,) = registration.watches
            same = self.lone[id_field]
            del same[registration]
            if not same:
                del self.lone[id_field]
        else:
            del self.many[registration]

    def deliver(self, reply: Reply, revision: int, *, is_alone: bool) -> list[tuple[Any, Registration | None]]:
        """Sends a revision's reply to all members. `is_alone`: it is the only delivery in this loop iteration.

        Returns the streams that are now full, each with the served part of its registration if that was split.
        """
        full: list[tuple[Any, Registration | None]] = []
        after = revision + 1
        pieces = reply.pieces
        for id_field, same in tuple(self.lone.items()):
            framed = reply.framed(id_field)
            # Copied, because a write can close a stream and remove it.
            registrations: Sequence[Registration] = tuple(same)
            if is_alone:
                for registration in registrations:
                    registration.next = after
                    registration.last_event = revision
                left = write_each([registration.wire for registration in registrations], framed, pieces)
                registrations = [registrations[place] for place in left]
            for registration in registrations:
                registration.next = after
                registration.last_event = revision
                wire = registration.wire
                wire.send_framed(framed, pieces)
                if not wire.writable:
                    full.append((registration.stream, None))
        for registration in tuple(self.many):
            before = len(registration.watches)
            given = registration.give(reply, revision)
            if given is not None and registration in self.many:
                del self.many[registration]
                self.watches -= before
                self._file(registration)
            if given is not None or not registration.wire.writable:
                full.append((registration.stream, given))
        return full
