"""What apply tells watch: events, markers and slices of history, as a stream that never lies about its gaps.

Whatever lies between the stream's end and the store's revision when something is sent
(events withheld for want of credit, executed before anybody wanted them, or without the previous values that are now
wanted) is announced as a gap, and watch takes it from history. So a missing event is a matter of pace only.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, Protocol

from kvorum.errors import COMPACTED, ApiError
from kvorum.node.apply.mvcc.errors import ReadFailed
from kvorum.node.apply.mvcc.history import HistorySteps, KeyRanges
from kvorum.node.apply.mvcc.keyspace import interval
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

MAX_ASKS: Final = 2
"""Watch has at most one marker and one slice of history under way."""


class ReadHistory(Protocol):
    """The store's `history_steps`: whole revisions from `from_revision` on, and the revision they are complete to."""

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
    """The sending end of the EVENTS stream. `wants_events` and `wants_prev` say what the store should report."""

    def __init__(self, history: ReadHistory, with_users: Callable[[], bool] = lambda: False) -> None:
        """`with_users` says whether users are on."""
        self._history = history
        self._with_users = with_users
        self.wants_events = False
        self.wants_prev = False
        self.revision = 0
        """Everything up to it was sent, or announced as a gap."""
        self._encoded = 0
        self.pending_bytes = 0
        """Encoded and not yet taken; take when this passes a mebibyte."""
        self.gaps = 0
        self._open = False
        self._items: list[bytes] = []
        self._asks: deque[MarkerRequest | HistoryRequest] = deque()
        self._reading: Iterator[bytes | None] | None = None  # the response to the HistoryAsk, while it is read

    def on_revisions(self, revisions: list[RevisionChanges], with_prev: bool) -> None:
        """The events of executed revisions, in order; `with_prev` when previous values were looked up for all."""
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

    def on_ask(self, data: bytes, at: int) -> None:
        """A WATCH_ASK frame whose payload begins at offset `at` came; `take` answers it."""
        assert len(self._asks) < MAX_ASKS, "watch has too many asks under way"
        self._asks.append(decode_ask(data, at))

    @property
    def asked(self) -> bool:
        """Whether an ask waits that `take` would answer now, so that the next turn need not wait for anything."""
        return self._open and bool(self._asks)

    @property
    def takes_prev(self) -> bool:
        """Whether `on_revisions` would send previous values."""
        return self.wants_prev and self.wants_events and self._open

    @property
    def sleeps(self) -> bool:
        """Whether nobody watches, and watch asks nothing: then there is nothing to take."""
        return not self.wants_events and not self._asks

    def take(self, is_open: bool, revision: int, compacted: int) -> bytes | None:
        """The payload of the next EVENTS frame, or None when there is nothing to send.

        `is_open` says whether the stream has credit, `revision` and `compacted` are the store's, all of whose
        events were given to `on_revisions`. At most one slice of history is read per call, so that apply can look
        after other work between two.
        """
        items = self._items
        self._open = is_open
        if not is_open:
            # what was encoded in the belief that there is credit becomes part of the gap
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
                items.append(encode_marker(ask.ask, revision, compacted, self._with_users()))
            else:
                self._reading = self._reading or self._slice(ask, compacted)
                item = next(self._reading)
                if item is None:
                    asks.append(ask)  # behind any marker, so that new watches need not wait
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
