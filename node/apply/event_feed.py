"""The event stream from the apply process to the watch process: events, markers, gaps and history slices.

Revisions between the end of the stream and the store's revision are announced as a gap, which watch fills from history.
Gaps arise when events are withheld for lack of credit, were executed with no watchers, or lack previous values that are
now needed. So an event can be delayed, but never lost.

A large revision is sent in parts, one per loop iteration, and later revisions and requests wait behind it. It is sent
from memory, so a compaction cannot take it from the synced watchers. One that exceeds its share of memory is only
announced. Either may fill a stream, so the history from it on is pinned for the watchers that resume afterwards.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import takewhile
from typing import Final, NamedTuple, Protocol

from kvorum.base.runtime.memory import shares
from kvorum.errors import COMPACTED, ApiError
from kvorum.node.apply.mvcc.database import HistoryView
from kvorum.node.apply.mvcc.errors import ReadFailed
from kvorum.node.apply.mvcc.history import HistorySteps, KeyRanges, load_previous, load_values, memory_of
from kvorum.node.apply.mvcc.pointers import POINTER, kv_size
from kvorum.node.apply.mvcc.references import MIN_RESPONSE_BYTES, refer_to_events
from kvorum.node.apply.mvcc.state import Event, key_interval
from kvorum.node.links.events import (
    Change,
    HistoryRequest,
    MarkerRequest,
    Oversized,
    RevisionChanges,
    decode_request,
    encode_event_field,
    encode_gap,
    encode_history,
    encode_history_error,
    encode_history_for_clients,
    encode_marker,
    encode_oversized,
    encode_part,
    encode_revision,
)
from kvorum.node.links.references import References

MAX_REQUESTS: Final = 2
"""Watch has at most one marker request and one history request in flight."""

PART_EVENTS: Final = 1024
PART_BYTES: Final = 512 << 10
"""Encoded per loop iteration, in about a millisecond. A revision above either is large."""

PINNED_BYTES: Final = 4 << 20
"""A proxy may have to read a larger revision again for each watch."""

PIN_S: Final = 3.0
OVERSIZED_PIN_S: Final = 5.0
"""How long such a revision is pinned after its last read or renewal. A physical compaction waits meanwhile."""

_UNCHECKED_REVISIONS: Final = 4

EVENT_BYTES: Final = 256
"""Revisions that wait behind the first, at this overhead per event. Further ones become a gap."""


class _Queued(NamedTuple):
    """A revision that is not sent yet. `view` loads its previous values, if they are wanted."""

    revision: int
    chunks: deque[list[Change]]
    size_bytes: int
    view: HistoryView | None
    oversized: Oversized | None = None


def _size_of(changes: list[Change], with_prev: bool) -> int:
    return sum([len(kv) + (kv_size(prev) if prev and with_prev else 0) for _, _, kv, prev in changes])


def _is_large(changes: list[Change], with_prev: bool) -> bool:
    return len(changes) > PART_EVENTS or _size_of(changes, with_prev) > PART_BYTES


def _is_worth_references(revisions: list[Event]) -> bool:
    """A large revision is sent in parts, by value."""
    if any(len(changes) > 1 and _is_large(changes, True) for _, changes in revisions):
        return False
    values = [value for _, changes in revisions for change in changes for value in change[2:] if value]
    return sum([kv_size(value) for value in values if value[0] == POINTER]) >= MIN_RESPONSE_BYTES


def _previous_bytes(events: list[Event]) -> int:
    """What the revisions with a single change, which are encoded at once, would load."""
    return sum([kv_size(changes[0][3]) for _, changes in events if len(changes) == 1 and changes[0][3]])


def _split(changes: list[Change]) -> deque[list[Change]]:
    """As the chunks are sent, their events are freed: all at once would take as long as encoding them."""
    return deque([changes[start : start + PART_EVENTS] for start in range(0, len(changes) or 1, PART_EVENTS)])


def _take_part(chunks: deque[list[Change]], with_prev: bool) -> list[Change]:
    changes = chunks.popleft()
    while len(changes) > 1 and _is_large(changes, with_prev):
        chunks.appendleft(changes[len(changes) // 2 :])
        changes = changes[: len(changes) // 2]
    return changes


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
        oldest: int,
        want_pointers: bool,
    ) -> HistorySteps:
        """Raises ApiError(COMPACTED) when `from_revision` is below `oldest`."""
        ...


class EventFeed:
    """One keyspace's part of the EVENTS stream. `wants_events` and `wants_prev` select what the store reports.

    `new_view` is needed for previous values that are pointers. `pin` retains a revision for some seconds, and
    `pinned` returns the revisions from which history is retained.
    """

    def __init__(
        self,
        history: ReadHistory,
        auth_enabled: Callable[[], bool] = lambda: False,
        new_view: Callable[[], HistoryView | None] = lambda: None,
        pin: Callable[[int, float], None] = lambda _revision, _seconds: None,
        pinned: Callable[[], list[int]] = list,
    ) -> None:
        self._pin, self._pinned = pin, pinned
        self._new_view = new_view
        self._backlog: deque[_Queued] = deque()
        self._backlog_bytes = 0
        self._history = history
        self._auth_enabled = auth_enabled
        self.wants_events = False
        self.wants_prev = False
        self.revision = 0
        """Everything up to it was sent, or announced as a gap."""
        self._encoded_revision = 0
        self.pending_bytes = 0
        """Bytes encoded since the last `take_items`."""
        self.gaps = 0
        self._has_credit = False
        self._items: list[bytes] = []
        self._requests: deque[MarkerRequest | HistoryRequest] = deque()
        self._history_read: Iterator[list[bytes] | None] | None = None  # the HistoryRequest being served

    def on_revisions(self, revisions: list[RevisionChanges], with_prev: bool) -> None:
        """Adds the events of executed revisions, in order. `with_prev`: all include their previous values."""
        if not self.wants_events or not (self._has_credit or self._backlog) or (self.wants_prev and not with_prev):
            return
        items = self._items
        wants_prev = self.wants_prev
        last = self._encoded_revision
        size = 0
        backlog = self._backlog
        for revision, changes in revisions:
            if backlog or (len(changes) != 1 and (type(changes) is Oversized or _is_large(changes, wants_prev))):
                self._enqueue(revision, changes)
                continue
            if revision != last + 1:
                items.append(encode_gap(last, revision - 1))
                self.gaps += 1
            item = encode_revision(revision, changes, wants_prev)
            size += len(item)
            items.append(item)
            last = revision
        self._encoded_revision = last
        self.pending_bytes += size

    def on_executed(self, events: list[Event], load_inline: Callable[[list[Event]], None]) -> None:
        """`on_revisions` for the store's events, whose previous values may be pointers.

        `load_inline` replaces them in the revisions that are encoded at once.
        """
        if self.sends_prev and not self._backlog:
            if len(events) > _UNCHECKED_REVISIONS and _previous_bytes(events) > shares.events:
                return  # watch reads the gap from history, in slices
            try:
                load_inline(list(takewhile(lambda event: len(event[1]) < 2 or not _is_large(event[1], True), events)))
            except ReadFailed:
                return  # health reports it; watch reads the gap from history, which fails the watches concerned
        self.on_revisions(events, with_prev=True)

    def _enqueue(self, revision: int, changes: list[Change]) -> None:
        memory_bytes = memory_of(changes, with_prev=self.wants_prev) if len(changes) > 1 else 0
        if memory_bytes > shares.events:
            keys = Oversized()
            keys.cover(changes)
            changes = keys
        elif memory_bytes > PINNED_BYTES:
            self._pin(revision, PIN_S)
        if type(changes) is Oversized:
            self._pin(revision, OVERSIZED_PIN_S)
            self._backlog.append(_Queued(revision, _split([]), 0, None, changes))
        elif not self._backlog or self._backlog_bytes - self._backlog[0].size_bytes < shares.events:
            size_bytes = len(changes) * EVENT_BYTES + (_size_of(changes, False) if len(changes) <= PART_EVENTS else 0)
            view = self._new_view() if self.wants_prev else None
            self._backlog.append(_Queued(revision, _split(changes), size_bytes, view))
            self._backlog_bytes += size_bytes

    def _encode_backlog(self) -> None:
        """Encodes a part's worth of queued events."""
        items, backlog = self._items, self._backlog
        events = size_bytes = 0
        while backlog and events < PART_EVENTS and size_bytes < PART_BYTES:
            revision, chunks, _, view, oversized = backlog[0]
            changes = _take_part(chunks, self.wants_prev)
            try:
                if view is not None:
                    deque(load_previous([(revision, changes)], view), maxlen=0)
            except ReadFailed:  # as in `on_executed`; the gap also discards the earlier parts
                self._backlog_bytes -= backlog.popleft().size_bytes
                continue
            if revision != self._encoded_revision + 1:
                items.append(encode_gap(self._encoded_revision, revision - 1))
                self.gaps += 1
                self._encoded_revision = revision - 1
            if chunks:
                items.append(encode_part(revision, changes, self.wants_prev, is_history=False))
            else:
                if oversized is None:
                    items.append(encode_revision(revision, changes, self.wants_prev))
                else:
                    items.append(encode_oversized(revision, oversized))
                self._encoded_revision = revision
                self._backlog_bytes -= backlog.popleft().size_bytes
            events += len(changes) + 1
            size_bytes += len(items[-1])

    def on_request(self, data: bytes, offset: int) -> None:
        """Queues the WATCH_REQUEST payload at `offset`; `take_items` responds to it."""
        assert len(self._requests) < MAX_REQUESTS, "watch has too many requests in flight"
        self._requests.append(decode_request(data, offset))

    @property
    def has_request(self) -> bool:
        """Whether `take_items` has more to send now, so the event loop must not sleep."""
        return self._has_credit and bool(self._requests or self._backlog)

    @property
    def sends_prev(self) -> bool:
        return self.wants_prev and self.wants_events and self._has_credit

    @property
    def is_idle(self) -> bool:
        return not self.wants_events and not self._requests

    def take_items(self, has_credit: bool, revision: int, compacted: int) -> list[bytes] | None:
        """Returns the items of the next EVENTS section, or None if there is nothing to send.

        `has_credit`: the stream has credit, and the keyspace is not paused. `revision` and `compacted` are the store's,
        and `on_revisions` must have seen all its events. Reads at most one history slice per call, so that other work
        is not starved.
        """
        items = self._items
        self._has_credit = has_credit
        if not has_credit:
            # events encoded before credit ran out become part of the gap
            self._encoded_revision = self.revision
            self.pending_bytes = 0
            items.clear()
            return None
        if self._backlog:
            self._encode_backlog()
        if self._backlog:
            revision = self._encoded_revision
        elif self.wants_events and self._encoded_revision < revision:
            items.append(encode_gap(self._encoded_revision, revision))
            self.gaps += 1
        self.revision = self._encoded_revision = revision
        requests = self._requests
        while requests and not self._backlog:
            request = requests.popleft()
            if isinstance(request, MarkerRequest):
                self.wants_events = request.want_events
                self.wants_prev = request.want_prev
                items.append(encode_marker(request.request_id, revision, compacted, self._auth_enabled()))
            else:
                self._history_read = self._history_read or self._read_history_slice(request, compacted)
                pieces = next(self._history_read)
                if pieces is None:
                    requests.append(request)  # after any marker, so that new watches need not wait
                else:
                    self._history_read = None
                    items += pieces
                break
        if not items:
            return None
        self._items = []
        self.pending_bytes = 0
        return items

    def close(self) -> None:
        """Releases the view of the database that an unfinished slice or revision holds."""
        self._backlog.clear()
        self._history_read = None

    def _read_history_slice(self, request: HistoryRequest, compacted: int) -> Iterator[list[bytes] | None]:
        ranges = None if request.ranges is None else KeyRanges(key_interval(*key_range) for key_range in request.ranges)
        oldest = min([compacted, *self._pinned()])
        # The values of a pinned revision could be deleted before the front reads them.
        view = self._new_view() if request.may_encode and request.start > compacted else None
        view = view if view is not None and view.can_refer else None
        events: bytes | References | None = None
        try:
            revisions, last_revision = yield from self._history(
                request.start,
                max_rows=request.max_rows,
                max_bytes=request.max_bytes,
                ranges=ranges,
                want_prev=request.want_prev,
                oldest=oldest,
                want_pointers=view is not None,
            )
            if view is not None and _is_worth_references(revisions):
                events = refer_to_events(view, revisions)
            elif view is not None:
                yield from load_values(revisions, view)
        except ReadFailed as error:
            yield [encode_history_error(request.request_id, request.start, compacted, error.status.message)]
        except ApiError as error:
            if error.status is not COMPACTED:
                raise
            yield [encode_history(request.request_id, request.start, oldest, compacted, None, request.want_prev)]
        else:
            if revisions and type(keys := revisions[0][1]) is Oversized:
                yield [encode_oversized(request.start, keys, request.request_id)]
                return
            large = {
                revision: _split(changes)
                for revision, changes in revisions
                if (len(changes) > 1 or not request.may_encode) and _is_large(changes, True)
            }
            if request.may_encode and not large:
                changes = [change for _, changes in revisions for change in changes]
                events = events or b"".join([encode_event_field(change, True) for change in changes])
                yield encode_history_for_clients(
                    request.request_id, request.start, last_revision, compacted, len(changes), events
                )
                return
            revisions = [(revision, [] if revision in large else changes) for revision, changes in revisions]
            for revision, chunks in large.items():
                while chunks:
                    part = encode_part(revision, _take_part(chunks, True), request.want_prev, is_history=True)
                    self._items.append(part)
                    yield None
            yield [
                encode_history(
                    request.request_id, request.start, last_revision, compacted, revisions, request.want_prev
                )
            ]
