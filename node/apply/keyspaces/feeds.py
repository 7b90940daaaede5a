"""Multiplexes the event feeds of all watched keyspaces on one stream to the watch process."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final

from kvorum.base.runtime.memory import shares
from kvorum.node.apply.event_feed import EventFeed
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.named import Keyspaces
from kvorum.node.apply.maintenance.scheduler import BackgroundJob
from kvorum.node.apply.mvcc.database import HistoryView
from kvorum.node.apply.watch_pins import WatchPins
from kvorum.node.links.events import POSITIONS, Item, Positions
from kvorum.node.links.frames import PAUSE, RESUME, SECTION, Kind, Process, split_sections
from kvorum.node.links.link import Streams

FRAME_BYTES: Final = 4 << 20
SEND_BUDGET_S: Final = 0.004
"""Further keyspaces wait for the next loop iteration."""


def _pin(pinned: dict[int, WatchPins], keyspace_id: int, pins: WatchPins, revision: int, idle_s: float) -> None:
    pinned[keyspace_id] = pins
    pins.add(revision, idle_s)


def _wants_prev(feeds: dict[int, EventFeed], keyspace_id: int) -> bool:
    return keyspace_id in feeds and feeds[keyspace_id].wants_prev


class KeyspaceFeeds(BackgroundJob):
    """A keyspace has a feed only while it is watched."""

    def __init__(self, keyspaces: Keyspaces, links: Streams, now: Callable[[], float]) -> None:
        self._keyspaces = keyspaces
        self._send = partial(links.send, Process.WATCH, Kind.EVENTS)
        self.has_credit = links.outlet(Process.WATCH, Kind.EVENTS).has_credit
        self._now = now
        self._feeds: dict[int, EventFeed] = {}
        self._paused: set[int] = set()
        self._pinned: dict[int, WatchPins] = {}
        self.pending: dict[int, None] = {}
        """The keyspaces that have something to send, in round-robin order."""
        self.on_keyspace_changed(keyspaces.default, now())

    def on_requests(self, frame: bytes) -> None:
        for keyspace_id, data, offset in split_sections(frame):
            payload = data[offset:]
            if payload in (PAUSE, RESUME):
                if keyspace_id in self._feeds:
                    (self._paused.add if payload == PAUSE else self._paused.discard)(keyspace_id)
                    self.pending[keyspace_id] = None
                continue
            if payload[0] == Item.PROBE:
                if keyspace_id in self._pinned:
                    self._pinned[keyspace_id].on_positions(Positions(*POSITIONS.unpack(payload)[1:]))
                continue
            self.pending[keyspace_id] = None
            if (keyspace := self._keyspaces.get(keyspace_id)) is not None:
                self._feed_of(keyspace).on_request(payload, 0)

    def _feed_of(self, keyspace: KeyspaceMachine) -> EventFeed:
        if keyspace.id not in self._feeds:
            pins = self._pinned.get(keyspace.id) or WatchPins(keyspace.store.mvcc, self._now)
            self._feeds[keyspace.id] = EventFeed(
                keyspace.store.history_steps,
                lambda: keyspace.users.enabled,
                lambda: HistoryView(keyspace.store.database),
                partial(_pin, self._pinned, keyspace.id, pins),
                pins.revisions,
                keyspace.users.losses,
            )
        return self._feeds[keyspace.id]

    def on_executed(self, keyspace: KeyspaceMachine) -> None:
        """Takes the events of the keyspace's last requests. Its revision can rise without any."""
        events = keyspace.store.take_events()
        feed = self._feeds.get(keyspace.id)
        if feed is not None:
            self.pending[keyspace.id] = None
            feed.has_credit = self.has_credit() and keyspace.id not in self._paused
            feed.max_queued_bytes = shares.events if feed.has_credit else shares.events // len(self.pending)
            feed.on_revisions(events, True, keyspace.store.load_previous)

    def due_at(self, now: float) -> float:
        return min([pins.probe_at for pins in self._pinned.values()]) if self._pinned else inf

    def run_slice(self) -> None:
        for keyspace_id, pins in self._pinned.items():
            if pins.probe_at <= (now := self._now()):
                pins.probed_at = now
                if keyspace_id in self._feeds:
                    self._feeds[keyspace_id].must_probe = True
                    self.pending[keyspace_id] = None

    def tick(self, now: float) -> None:
        for keyspace_id, pins in list(self._pinned.items()):
            pins.expire(now)
            if not pins.revisions():
                del self._pinned[keyspace_id]

    def on_keyspace_changed(self, keyspace: KeyspaceMachine, now: float) -> None:
        keyspace.store.is_watched = partial(self._feeds.__contains__, keyspace.id)
        keyspace.store.wants_prev = partial(_wants_prev, self._feeds, keyspace.id)

    def on_keyspace_deleted(self, keyspace: KeyspaceMachine) -> None:
        self._pinned.pop(keyspace.id, None)
        if (feed := self._feeds.pop(keyspace.id, None)) is not None:
            feed.close()
            self._paused.discard(keyspace.id)
            self.pending[keyspace.id] = None

    def send(self) -> None:
        """Sends one frame, if the stream has credit.

        The default keyspace, whose ID is 0, goes first and never ends the frame: it does not queue behind all tenants.
        """
        if not self.has_credit():
            return
        parts: list[bytes] = []
        size_bytes = 0
        deadline = self._now() + SEND_BUDGET_S
        for keyspace_id in sorted(self.pending, key=bool):
            del self.pending[keyspace_id]
            if (items := self._take_items(keyspace_id)) is not None:
                length = sum(map(len, items))
                parts += (SECTION.pack(keyspace_id, length), *items)
                size_bytes += length
            if keyspace_id and self.pending and (size_bytes >= FRAME_BYTES or self._now() >= deadline):
                break
        if parts:
            self._send(b"".join(parts))

    def _take_items(self, keyspace_id: int) -> list[bytes] | None:
        feed, keyspace = self._feeds.get(keyspace_id), self._keyspaces.get(keyspace_id)
        if feed is None or keyspace is None:
            return []
        mvcc = keyspace.store.mvcc
        items = feed.take_items(keyspace_id not in self._paused, mvcc.revision, mvcc.compacted_revision)
        if feed.has_request:
            self.pending[keyspace_id] = None
        elif feed.is_idle:
            del self._feeds[keyspace_id]
            self._paused.discard(keyspace_id)
        return items

    def close(self) -> None:
        for feed in self._feeds.values():
            feed.close()
