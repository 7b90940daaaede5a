"""Multiplexes the event feeds of all watched named keyspaces on one stream to the watch process."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from kvorum.node.apply.event_feed import EventFeed
from kvorum.node.apply.machine.named import NamedKeyspace
from kvorum.node.apply.maintenance.scheduler import BackgroundJob
from kvorum.node.apply.mvcc.database import HistoryView
from kvorum.node.apply.mvcc.state import Event
from kvorum.node.links.frames import PAUSE, RESUME, SECTION, Kind, Process, iter_sections
from kvorum.node.links.link import Streams

FRAME_BYTES: Final = 4 << 20
SEND_BUDGET_S: Final = 0.004
"""Further keyspaces wait for the next loop iteration."""


class KeyspaceFeeds(BackgroundJob):
    """A keyspace has a feed only while it is watched."""

    def __init__(self, keyspaces: Mapping[int, NamedKeyspace], links: Streams, now: Callable[[], float]) -> None:
        self._keyspaces = keyspaces
        self._links = links
        self._now = now
        self._feeds: dict[int, EventFeed] = {}
        self._paused: set[int] = set()
        self.pending: dict[int, None] = {}
        """The keyspaces that have something to send, in round-robin order."""

    @property
    def can_send(self) -> bool:
        return self._links.outlet(Process.WATCH, Kind.KEYSPACE_EVENTS).has_credit()

    def on_requests(self, data: bytes) -> None:
        for keyspace_id, payload in iter_sections(data):
            if payload in (PAUSE, RESUME):
                if keyspace_id in self._feeds:
                    (self._paused.add if payload == PAUSE else self._paused.discard)(keyspace_id)
                    self.pending[keyspace_id] = None
                continue
            self.pending[keyspace_id] = None
            if keyspace_id in self._keyspaces:
                self._feed_of(self._keyspaces[keyspace_id]).on_request(payload, 0)

    def _feed_of(self, keyspace: NamedKeyspace) -> EventFeed:
        if keyspace.id not in self._feeds:
            self._feeds[keyspace.id] = EventFeed(
                keyspace.store.history_steps,
                lambda: keyspace.users.enabled,
                lambda: HistoryView(keyspace.store.database),
            )
        return self._feeds[keyspace.id]

    def on_events(self, keyspace: NamedKeyspace, events: list[Event]) -> None:
        """The keyspace has executed requests. Its revision can rise without events."""
        feed = self._feeds.get(keyspace.id)
        if feed is not None:
            feed.on_executed(events, keyspace.store.load_previous)
            self.pending[keyspace.id] = None

    def on_keyspace_changed(self, keyspace: NamedKeyspace, now: float) -> None:
        keyspace.store.is_watched = partial(self._feeds.__contains__, keyspace.id)

    def on_keyspace_deleted(self, keyspace: NamedKeyspace) -> None:
        if (feed := self._feeds.pop(keyspace.id, None)) is not None:
            feed.close()
            self._paused.discard(keyspace.id)
            self.pending[keyspace.id] = None

    def send(self) -> None:
        """Sends one frame. Without credit, the events so far become gaps."""
        if not self.can_send:
            for keyspace_id in self.pending.keys() & self._feeds.keys():
                self._feeds[keyspace_id].take_payload(False, 0, 0)
            return
        parts: list[bytes] = []
        size_bytes = 0
        deadline = self._now() + SEND_BUDGET_S
        for keyspace_id in list(self.pending):
            del self.pending[keyspace_id]
            if (payload := self._take_payload(keyspace_id)) is not None:
                parts += (SECTION.pack(keyspace_id, len(payload)), payload)
                size_bytes += len(payload)
            if size_bytes >= FRAME_BYTES or self._now() >= deadline:
                break
        if parts:
            self._links.send(Process.WATCH, Kind.KEYSPACE_EVENTS, b"".join(parts))

    def _take_payload(self, keyspace_id: int) -> bytes | None:
        feed = self._feeds.get(keyspace_id)
        if feed is None:
            return b""
        store = self._keyspaces[keyspace_id].store
        payload = feed.take_payload(keyspace_id not in self._paused, store.revision, store.compacted_revision)
        if feed.has_request:
            self.pending[keyspace_id] = None
        elif feed.is_idle:
            del self._feeds[keyspace_id]
            self._paused.discard(keyspace_id)
        return payload

    def close(self) -> None:
        for feed in self._feeds.values():
            feed.close()
