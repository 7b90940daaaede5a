"""The event stream from the apply process to the watch process: events, markers, gaps and history slices.

Revisions between the end of the stream and the store's revision are announced as a gap, which watch fills from history.
So an event can be delayed, but never lost. Without credit, small revisions wait, and each other one becomes a gap that
lists its keys, so that only their watchers fall behind. Once even the keys do not fit, the gap affects all watchers.

A large revision is sent in parts, one per loop iteration, and later revisions and requests wait behind it. It is sent
from memory, so a compaction cannot take it from the synced watchers. One that exceeds its share of memory is only
announced. History is pinned from any revision that may leave a current watcher behind (`watch_pins.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import takewhile
from typing import Final, NamedTuple, Protocol

from kvorum.base.protocol.access_losses import LossLog, encode_losses
from kvorum.base.runtime.memory import shares
from kvorum.errors import COMPACTED, ApiError
from kvorum.node.apply.mvcc.database import HistoryView
from kvorum.node.apply.mvcc.errors import ReadFailed
from kvorum.node.apply.mvcc.history import HistorySteps, KeyRanges, bounds_of, load_previous, load_values, memory_of
from kvorum.node.apply.mvcc.pointers import POINTER, kv_size
from kvorum.node.apply.mvcc.references import MIN_RESPONSE_BYTES, refer_to_events
from kvorum.node.apply.mvcc.state import Event, key_interval
from kvorum.node.links.events import (
    Change,
    HistoryRequest,
    MarkerRequest,
    Oversized,
    decode_request,
    encode_event_field,
    encode_gap,
    encode_history,
    encode_history_error,
    encode_history_for_clients,
    encode_losses_item,
    encode_marker,
    encode_oversized,
    encode_part,
    encode_probe,
    encode_revision,
)
from kvorum.node.links.link import may_hold
from kvorum.node.links.references import References

MAX_REQUESTS: Final = 2
"""Watch has at most one marker request and one history request in flight."""

PART_EVENTS: Final = 1024
PART_BYTES: Final = 512 << 10
"""Encoded per loop iteration, in about a millisecond. A revision above either is large."""

DRAIN_BYTES: Final = 8 << 20
"""Replaces `PART_BYTES` while a request waits behind several revisions, or steady writes could starve it."""

BURST_BYTES: Final = 256 << 10
"""This much at once may fill a client's stream."""

PINNED_BYTES: Final = 4 << 20
"""A proxy may have to read a larger revision again for each watch."""

PIN_S: Final = 3.0
OVERSIZED_PIN_S: Final = 5.0
"""How long such a revision is pinned after its last read or renewal, unless all watchers have it."""

_UNCHECKED_REVISIONS: Final = 4

EVENT_BYTES: Final = 256
"""Revisions that wait behind the first, at this overhead per event. Further ones become a gap."""


class _Withheld(list[Change]):
    """The changes of a revision without their KeyValues. They are sent as a gap."""


class _Queued(NamedTuple):
    """A revision that is not sent yet. `view` loads its previous values, if they are wanted."""

    revision: int
    chunks: deque[list[Change]]
    size_bytes: int
    view: HistoryView | None
    keys: Oversized | _Withheld | None = None


def _size_of(changes: list[Change], with_prev: bool) -> int:
    return sum([len(kv) + (kv_size(prev) if prev and with_prev else 0) for _, _, kv, prev in changes])


def _is_large(changes: list[Change], with_prev: bool) -> bool:
    return len(changes) > PART_EVENTS or _size_of(changes, with_prev) > PART_BYTES


def _is_inline(changes: list[Change], with_prev: bool) -> bool:
    return len(changes) == 1 or not (type(changes) is Oversized or _is_large(changes, with_prev))


def _fit(changes: list[Change], with_prev: bool, free_bytes: int) -> tuple[list[Change] | None, int]:
    """What may wait of a revision, and its size: the changes, only their keys, or nothing."""
    if len(changes) > PART_EVENTS:
        return None, 0
    keys_bytes = EVENT_BYTES + sum([EVENT_BYTES + len(change[1]) for change in changes])
    if may_hold(size_bytes := keys_bytes + _size_of(changes, with_prev), free_bytes):
        return changes, size_bytes
    if keys_bytes > free_bytes:
        return None, 0
    return _Withheld((False, change[1], b"", None) for change in changes), keys_bytes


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

    `new_view` is needed for previous values that are pointers. `pin` and `pinned` are `WatchPins.add` and
    `WatchPins.revisions`. `losses` is the log of the keyspace's users.
    """

    def __init__(
        self,
        history: ReadHistory,
        auth_enabled: Callable[[], bool] = lambda: False,
        new_view: Callable[[], HistoryView | None] = lambda: None,
        pin: Callable[[int, float], None] = lambda _revision, _seconds: None,
        pinned: Callable[[], list[int]] = list,
        losses: LossLog | None = None,
    ) -> None:
        self._losses = losses or LossLog()
        self._access_version = self._losses.version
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
        self.has_credit = False
        self.max_queued_bytes = shares.events
        """Limits the backlog. A quarter as much is for small revisions and keys that wait."""
        self._held_bytes = 0
        self.must_probe = False
        self._items: list[bytes] = []
        self._requests: deque[MarkerRequest | HistoryRequest] = deque()
        self._history_read: Iterator[list[bytes] | None] | None = None  # the HistoryRequest being served

    def on_revisions(
        self, revisions: list[Event], with_prev: bool, load_inline: Callable[[list[Event]], None] | None = None
    ) -> None:
        """Adds the events of executed revisions, in order. `with_prev`: all include their previous values.

        If those may be pointers, `load_inline` replaces them in the revisions that are encoded at once.
        """
        if not (revisions and self.wants_events) or (self.wants_prev and not with_prev):
            return
        first = revisions[0][0]
        if not self._backlog:
            if not self.has_credit or (
                self.wants_prev and len(revisions) > _UNCHECKED_REVISIONS and _previous_bytes(revisions) > shares.events
            ):
                self._pin(first, 0)
                revisions = list(self._withhold_values(revisions))
            try:
                if self.wants_prev and load_inline is not None:
                    load_inline(list(takewhile(lambda event: _is_inline(event[1], True), revisions)))
            except ReadFailed:
                return  # health reports it; watch reads the gap from history, which fails the watches concerned
        items = self._items
        wants_prev = self.wants_prev
        last = self._encoded_revision
        size = 0
        backlog = self._backlog
        for revision, changes in revisions:
            if backlog or (len(changes) != 1 and not _is_inline(changes, wants_prev)):
                self._enqueue(revision, changes)
                continue
            if revision != last + 1:
                items.append(encode_gap(last, revision - 1))
                self.gaps += 1
            if type(changes) is _Withheld:
                item = encode_gap(revision - 1, revision, changes)
            else:
                item = encode_revision(revision, changes, wants_prev)
            size += len(item)
            items.append(item)
            last = revision
        self._encoded_revision = last
        self.pending_bytes += size
        if backlog or size >= BURST_BYTES:
            self._pin(first, 0)

    def _withhold_values(self, revisions: list[Event]) -> Iterator[Event]:
        for number, (revision, changes) in enumerate(revisions):
            if not _is_inline(changes, self.wants_prev):
                yield from revisions[number:]  # The backlog has its own limit.
                return
            held, size_bytes = _fit(changes, self.wants_prev, self.max_queued_bytes // 4 - self._held_bytes)
            self._held_bytes += size_bytes
            if held is not None:
                yield revision, held

    def _enqueue(self, revision: int, changes: list[Change]) -> None:
        memory_bytes = memory_of(changes, with_prev=self.wants_prev) if len(changes) > 1 else 0
        # The first revision is always queued, so it must fit a limit that a lack of credit has lowered.
        if memory_bytes > (shares.events if self._backlog else self.max_queued_bytes):
            changes = bounds_of(changes)
        elif memory_bytes > PINNED_BYTES:
            self._pin(revision, PIN_S)
        if type(changes) is Oversized:
            self._pin(revision, OVERSIZED_PIN_S)
            self._backlog.append(_Queued(revision, _split([]), 0, None, changes))
            return
        queued_bytes = self._backlog_bytes - self._backlog[0].size_bytes if self._backlog else 0
        size_bytes = len(changes) * EVENT_BYTES + (_size_of(changes, False) if len(changes) <= PART_EVENTS else 0)
        held: list[Change] | None = changes
        if self._backlog and queued_bytes + size_bytes > self.max_queued_bytes:
            held, size_bytes = _fit(changes, False, self.max_queued_bytes * 5 // 4 - queued_bytes)
        self._backlog_bytes += size_bytes
        if type(held) is _Withheld:
            self._backlog.append(_Queued(revision, _split([]), size_bytes, None, held))
        elif held is not None:
            view = self._new_view() if self.wants_prev else None
            self._backlog.append(_Queued(revision, _split(held), size_bytes, view))

    def _encode_backlog(self) -> None:
        """Encodes a part's worth of queued events."""
        items, backlog = self._items, self._backlog
        events = size_bytes = 0
        max_bytes = DRAIN_BYTES if self._requests and len(backlog) > 1 else PART_BYTES
        while backlog and events < PART_EVENTS and size_bytes < max_bytes:
            revision, chunks, _, view, keys = backlog[0]
            changes = _take_part(chunks, self.wants_prev)
            try:
                if view is not None:
                    deque(load_previous([(revision, changes)], view), maxlen=0)
            except ReadFailed:  # as in `on_revisions`; the gap also discards the earlier parts
                self._backlog_bytes -= backlog.popleft().size_bytes
                continue
            if revision != self._encoded_revision + 1:
                items.append(encode_gap(self._encoded_revision, revision - 1))
                self.gaps += 1
                self._encoded_revision = revision - 1
            if chunks:
                items.append(encode_part(revision, changes, self.wants_prev, is_history=False))
            else:
                if keys is None:
                    items.append(encode_revision(revision, changes, self.wants_prev))
                elif isinstance(keys, Oversized):
                    items.append(encode_oversized(revision, keys))
                else:
                    items.append(encode_gap(revision - 1, revision, keys))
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
        return self.has_credit and bool(self._requests or self._backlog)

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
        self.has_credit = has_credit
        if not has_credit:
            return None
        if self._access_version != self._losses.version:
            self._announce_losses()
        if self._backlog:
            self._encode_backlog()
        if self._backlog:
            revision = self._encoded_revision
        elif self.wants_events and self._encoded_revision < revision:
            items.append(encode_gap(self._encoded_revision, revision))
            self.gaps += 1
        self.revision = self._encoded_revision = revision
        if self.must_probe and self.wants_events and (pinned := self._pinned()):
            items.append(encode_probe(min(pinned)))
        self.must_probe = False
        requests = self._requests
        while requests and not self._backlog:
            request = requests.popleft()
            if isinstance(request, MarkerRequest):
                self.wants_events = request.want_events
                self.wants_prev = request.want_prev
                is_enabled = self._auth_enabled()
                items.append(encode_marker(request.request_id, revision, compacted, is_enabled, self._access_version))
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
        self.pending_bytes = self._held_bytes = 0
        return items

    def _announce_losses(self) -> None:
        """Puts the new losses before all unsent events, some of which may be of later revisions."""
        losses = self._losses.since(self._access_version)
        self._access_version = self._losses.version
        self._items.insert(0, encode_losses_item(encode_losses(self._access_version, losses)))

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
            yield from self._encode_history_slice(request, revisions, last_revision, compacted, events)

    def _encode_history_slice(
        self,
        request: HistoryRequest,
        revisions: list[Event],
        last_revision: int,
        compacted: int,
        events: bytes | References | None,
    ) -> Iterator[list[bytes] | None]:
        """Yields None after it has queued a part of a large revision, and finally the response.

        `events` are the references to the slice's events, if the front is to read their values.
        """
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
            encode_history(request.request_id, request.start, last_revision, compacted, revisions, request.want_prev)
        ]
