"""The event stream from the apply process to the watch process: events, markers, gaps and history slices.

Revisions between the end of the stream and the store's revision are announced as a gap, which watch fills from history.
Gaps arise when events are withheld for lack of credit, were executed with no watchers, or lack previous values that are
now needed. So an event can be delayed, but never lost.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, Protocol

from kvorum.errors import COMPACTED, ApiError
from kvorum.node.apply.mvcc.errors import ReadFailed
from kvorum.node.apply.mvcc.history import HistorySteps, KeyRanges
from kvorum.node.apply.mvcc.keyspace import Event, interval
from kvorum.node.links.events import (
    HistoryRequest,
    MarkerRequest,
    RevisionChanges,
    decode_ask,
    encode_gap,
    encode_history,
    encode_history_error,
    encode_marker,
    encode_revision,
)

MAX_REQUESTS: Final = 2
"""Watch has at most one marker request and one history request in flight."""


class ReadHistory(Protocol):
    """The signature of `Store.history_steps`: reads whole revisions and returns the last one covered."""

    def __call__(
        self,
        from_revision: int,
        /,
        *,
        max_rows: int,
        max_bytes: int,
        ranges: KeyRanges | None,
        want_prev: bool,
    ) -> HistorySteps:
        """Raises ApiError(COMPACTED) when `from_revision` is below the compacted revision."""
        ...


class EventFeed:
    """The sender of the EVENTS stream. `wants_events` and `wants_prev` select what the store reports."""

    def __init__(self, history: ReadHistory, with_users: Callable[[], bool] = lambda: False) -> None:
        """`with_users` returns whether authentication is enabled."""
        self._history = history
        self._auth_enabled = with_users
        self.wants_events = False
        self.wants_prev = False
        self.revision = 0
        """Everything up to it was sent, or announced as a gap."""
        self._encoded = 0
        self.pending_bytes = 0
        """Bytes encoded since the last `take`; call it when this exceeds 1 MiB."""
        self.gaps = 0
        self._open = False
        self._items: list[bytes] = []
        self._asks: deque[MarkerRequest | HistoryRequest] = deque()
        self._reading: Iterator[bytes | None] | None = None  # the HistoryRequest being served

    def on_revisions(self, revisions: list[RevisionChanges], with_prev: bool) -> None:
        """Adds the events of executed revisions, in order. `with_prev`: all include their previous values."""
        if not self.wants_events or not self._open or (self.wants_prev and not with_prev):
            return
        items = self._items
        wants_prev = self.wants_prev
        last = self._encoded
        size = 0
        for revision, changes in revisions:
            if revision != last + 1:
                items.append(encode_gap(last, revision - 1))
                self.gaps += 1
            item = encode_revision(revision, changes, wants_prev)
            size += len(item)
            items.append(item)
            last = revision
        self._encoded = last
        self.pending_bytes += size

    def on_executed(self, events: list[Event], load_previous: Callable[[list[Event]], None]) -> None:
        """`on_revisions` for the store's events, whose previous values may be pointers."""
        if self.takes_prev:
            try:
                load_previous(events)
            except ReadFailed:
                return  # health reports it; watch reads the gap from history, which fails the watches concerned
        self.on_revisions(events, with_prev=True)

    def on_ask(self, data: bytes, at: int) -> None:
        """Queues the WATCH_ASK payload at offset `at`; `take` responds to it."""
        assert len(self._asks) < MAX_REQUESTS, "watch has too many requests in flight"
        self._asks.append(decode_ask(data, at))

    @property
    def asked(self) -> bool:
        """Whether `take` can serve a request now, so the event loop must not sleep."""
        return self._open and bool(self._asks)

    @property
    def takes_prev(self) -> bool:
        """Whether `on_revisions` would send previous values."""
        return self.wants_prev and self.wants_events and self._open

    @property
    def sleeps(self) -> bool:
        """Whether the feed is idle: no watchers and no requests."""
        return not self.wants_events and not self._asks

    def take(self, is_open: bool, revision: int, compacted: int) -> bytes | None:
        """Returns the payload of the next EVENTS frame, or None if there is nothing to send.

        `is_open`: the stream has credit. `revision` and `compacted` are the store's, and `on_revisions` must have seen
        all its events. Reads at most one history slice per call, so that other work is not starved.
        """
        items = self._items
        self._open = is_open
        if not is_open:
            # events encoded before credit ran out become part of the gap
            self._encoded = self.revision
            self.pending_bytes = 0
            items.clear()
            return None
        if self.wants_events and self._encoded < revision:
            items.append(encode_gap(self._encoded, revision))
            self.gaps += 1
        self.revision = self._encoded = revision
        asks = self._asks
        while asks:
            ask = asks.popleft()
            if isinstance(ask, MarkerRequest):
                self.wants_events = ask.want_events
                self.wants_prev = ask.want_prev
                items.append(encode_marker(ask.ask, revision, compacted, self._auth_enabled()))
            else:
                self._reading = self._reading or self._slice(ask, compacted)
                item = next(self._reading)
                if item is None:
                    asks.append(ask)  # after any marker, so that new watches need not wait
                else:
                    self._reading = None
                    items.append(item)
                break
        if not items:
            return None
        payload = b"".join(items)
        items.clear()
        self.pending_bytes = 0
        return payload

    def close(self) -> None:
        """Releases the view of the database that an unfinished slice holds."""
        self._reading = None

    def _slice(self, ask: HistoryRequest, compacted: int) -> Iterator[bytes | None]:
        """Yields None between steps, then the HISTORY item."""
        ranges = None if ask.ranges is None else KeyRanges(interval(*one) for one in ask.ranges)
        try:
            revisions, to = yield from self._history(
                ask.start, max_rows=ask.max_rows, max_bytes=ask.max_bytes, ranges=ranges, want_prev=ask.want_prev
            )
        except ReadFailed as error:
            yield encode_history_error(ask.ask, ask.start, compacted, error.status.message)
        except ApiError as error:
            if error.status is not COMPACTED:
                raise
            yield encode_history(ask.ask, ask.start, 0, compacted, None, ask.want_prev)
        else:
            yield encode_history(ask.ask, ask.start, to, compacted, revisions, ask.want_prev)
