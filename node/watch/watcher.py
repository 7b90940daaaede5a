"""The watch process's data types (watchers, their groups and fronts) and its event encoding."""

from __future__ import annotations

from enum import Enum, auto
from typing import Any

from kvorum.node.links.events import Positions
from kvorum.node.watch.outbox import Outbox
from kvorum.node.watch.ranges import Range
from kvorum.server.watch.options import NODELETE, NOPUT, PREV


class Phase(Enum):
    PENDING = auto()
    """Waiting for the marker that confirms it."""
    FUTURE = auto()
    """Its start is beyond the next revision."""
    LIVE = auto()
    """Synced, and a member of a group."""
    RING = auto()
    """Behind; its next revision is in the ring."""
    HISTORY = auto()
    """Behind; its next revision is only in the store."""
    BULK = auto()
    """As HISTORY, for a range that has had a large slice."""
    QUEUED = auto()
    """Behind; it arrived after the history request in flight was sent."""
    SENDING = auto()
    """Behind; its front has yet to send its last slice."""
    STALLED = auto()
    """Behind; it returns to a lane as soon as its front has credit."""
    CANCELLED = auto()


class FrontWatches:
    __slots__ = ("groups", "is_probed", "number", "outbox", "positions", "stalled", "watchers")

    def __init__(self, number: int, outbox: Outbox) -> None:
        self.number = number
        self.outbox = outbox
        self.watchers: dict[int, Watcher] = {}
        self.groups: dict[tuple[Range, int], Group] = {}
        self.stalled: dict[Watcher, None] = {}
        self.is_probed = False
        self.positions = Positions()


class Watcher:
    """One registration. `position` is its next undelivered revision; 0 until confirmed if it has no start revision."""

    __slots__ = ("container", "flags", "front", "handle", "key_range", "phase", "position")

    def __init__(self, front: FrontWatches, handle: int, key_range: Range, position: int, flags: int) -> None:
        self.front = front
        self.handle = handle
        self.key_range = key_range
        self.position = position
        self.flags = flags
        self.phase = Phase.PENDING
        self.container: Any = None

    @property
    def wants_prev(self) -> bool:
        return self.flags & PREV != 0

    @property
    def is_active(self) -> bool:
        return self.phase is not Phase.CANCELLED


class Group:
    """The live registrations of one front for one range and the same flags."""

    __slots__ = ("flags", "front", "key_range", "members", "number", "skips", "wants_prev")

    def __init__(self, number: int, front: FrontWatches, key_range: Range, flags: int) -> None:
        self.number = number
        self.front = front
        self.key_range = key_range
        self.flags = flags
        self.skips = (flags & NOPUT != 0, flags & NODELETE != 0)
        """Whether it skips an event, by its `is_delete`."""
        self.wants_prev = flags & PREV != 0
        self.members: dict[Watcher, None] = {}

    @property
    def is_active(self) -> bool:
        return bool(self.members)
