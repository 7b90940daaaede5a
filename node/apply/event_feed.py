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
from kvorum.node.apply.mvcc.state import Event, key_interval
from kvorum.node.links.events import (
    HistoryRequest,
    MarkerRequest,
    RevisionChanges,
    decode_request,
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

    def __init__(self, history: ReadHistory, auth_enabled: Callable[[], bool] = lambda: False) -> None:
        self._history = history
        self._auth_enabled = auth_enabled
        self.wants_events = False
        self.wants_prev = False
        self.revision = 0
        """Everything up to it was sent, or announced as a gap."""
        self._encoded_revision = 0
        self.pending_bytes = 0
        """Bytes encoded since the last `take_payload`."""
        self.gaps = 0
        self._has_credit = False
        self._items: list[bytes] = []
        self._requests: deque[MarkerRequest | HistoryRequest] = deque()
        self._history_read: Iterator[bytes | None] | None = None  # the HistoryRequest being served

    def on_revisions(self, revisions: list[RevisionChanges], with_prev: bool) -> None:
        """Adds the events of executed revisions, in order. `with_prev`: all include their previous values."""
        if not self.wants_events or not self._has_credit or (self.wants_prev and not with_prev):
            return
        items = self._items
        wants_prev = self.wants_prev
        last = self._encoded_revision
        size = 0
        for revision, changes in revisions:
            if revision != last + 1:
                items.append(encode_gap(last, revision - 1))
                self.gaps += 1
            item = encode_revision(revision, changes, wants_prev)
            size += len(item)
            items.append(item)
            last = revision
        self._encoded_revision = last
        self.pending_bytes += size

    def on_executed(self, events: list[Event], load_previous: Callable[[list[Event]], None]) -> None:
        """`on_revisions` for the store's events, whose previous values may be pointers."""
        if self.sends_prev:
            try:
                load_previous(events)
            except ReadFailed:
                return  # health reports it; watch reads the gap from history, which fails the watches concerned
        self.on_revisions(events, with_prev=True)

    def on_request(self, data: bytes, offset: int) -> None:
        """Queues the WATCH_REQUEST payload at `offset`; `take_payload` responds to it."""
        assert len(self._requests) < MAX_REQUESTS, "watch has too many requests in flight"
        self._requests.append(decode_request(data, offset))

    @property
    def has_request(self) -> bool:
        """Whether `take_payload` can serve a request now, so the event loop must not sleep."""
        return self._has_credit and bool(self._requests)

    @property
    def sends_prev(self) -> bool:
        return self.wants_prev and self.wants_events and self._has_credit

    @property
    def is_idle(self) -> bool:
        return not self.wants_events and not self._requests

    def take_payload(self, has_credit: bool, revision: int, compacted: int) -> bytes | None:
        """Returns the payload of the next EVENTS frame, or None if there is nothing to send.

        `has_credit`: the stream has credit. `revision` and `compacted` are the store's, and `on_revisions` must have
        seen all its events. Reads at most one history slice per call, so that other work is not starved.
        """
        items = self._items
        self._has_credit = has_credit
        if not has_credit:
            # events encoded before credit ran out become part of the gap
            self._encoded_revision = self.revision
            self.pending_bytes = 0
            items.clear()
            return None
        if self.wants_events and self._encoded_revision < revision:
            items.append(encode_gap(self._encoded_revision, revision))
            self.gaps += 1
        self.revision = self._encoded_revision = revision
        requests = self._requests
        while requests:
            request = requests.popleft()
            if isinstance(request, MarkerRequest):
                self.wants_events = request.want_events
                self.wants_prev = request.want_prev
                items.append(encode_marker(request.request_id, revision, compacted, self._auth_enabled()))
            else:
                self._history_read = self._history_read or self._read_history_slice(request, compacted)
                item = next(self._history_read)
                if item is None:
                    requests.append(request)  # after any marker, so that new watches need not wait
                else:
                    self._history_read = None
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
        self._history_read = None

    def _read_history_slice(self, request: HistoryRequest, compacted: int) -> Iterator[bytes | None]:
        ranges = None if request.ranges is None else KeyRanges(key_interval(*key_range) for key_range in request.ranges)
        try:
            revisions, last_revision = yield from self._history(
                request.start,
                max_rows=request.max_rows,
                max_bytes=request.max_bytes,
                ranges=ranges,
                want_prev=request.want_prev,
            )
        except ReadFailed as error:
            yield encode_history_error(request.request_id, request.start, compacted, error.status.message)
        except ApiError as error:
            if error.status is not COMPACTED:
                raise
            yield encode_history(request.request_id, request.start, 0, compacted, None, request.want_prev)
        else:
            yield encode_history(
                request.request_id, request.start, last_revision, compacted, revisions, request.want_prev
            )
