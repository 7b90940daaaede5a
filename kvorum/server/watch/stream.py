"""Reads the requests of a client's Watch stream: validates creates, allocates IDs, and limits what is pending.

Members and proxies subclass it, because their sources of events differ.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.protocol.ranges import FROM_KEY
from kvorum.base.protocol.watch_replies import DUPLICATE_ID, EMPTY_RANGE, watch_id_field
from kvorum.base.tenancy.time_slices import Steps, TimeShare
from kvorum.base.wire.admission.accounts import CONNECTIONS
from kvorum.base.wire.admission.waiters import Waiters
from kvorum.base.wire.admission.watches import WaitingWatches, watch_bytes
from kvorum.base.wire.grpc.interceptors import OnWatch
from kvorum.base.wire.routes import CancelReason, ReplyStream
from kvorum.pb.rpc_pb2 import WatchCreateRequest, WatchRequest

MAX_PENDING: Final = 128
MAX_PENDING_BYTES: Final = 1 << 20
"""Limits on a stream's pending requests and their bytes; at either, the stream is no longer read."""

STEP_WATCHES: Final = 256
"""A step removes or resumes this many watches of a stream, in 2 to 10 us each."""

_SMALL_IDS: Final = {watch_id: watch_id_field(watch_id) for watch_id in range(4096)}


def _id_field_of(watch_id: int) -> bytes:
    """Small IDs are interned, because many streams use the same few."""
    return _SMALL_IDS.get(watch_id) or watch_id_field(watch_id)


def rejection_text(code: int, text: str) -> str:
    """Formats a call's error as the cancel reason of a rejected create, like grpc-go (W25, W26)."""
    return f"rpc error: code = {errors.CODE_NAMES.get(code, code)} desc = {text}"


class BaseWatchStream[W](ABC):
    """Without `waiters`, its creates never wait for memory."""

    # Python stores at most 30 other attributes compactly.
    __slots__ = ("__dict__", "_next_id", "_pending", "_pending_bytes", "_reading", "is_closed", "watches", "wire")

    _is_half_closed = False
    _held_requests = 0
    _is_ending = False
    """Whether its wire has closed. Very many watches are then still being removed."""
    is_retiring = False
    final_progress: deque[tuple[int, bytes]] | None = None
    """From the start of `detach` on: the removed watches' progress notifications, each with the revision at which the
    client would resume without it, or 0 if it has requested them."""

    def __init__(self, wire: ReplyStream, waiters: Waiters | None) -> None:
        self.wire = wire
        self.is_closed = False
        self.watches: dict[bytes, W] = {}
        """By ID field. A compacted watch keeps its ID until the client cancels it (W15)."""
        self._resume_from: dict[bytes, int] = {}
        """For created watches without `progress_notify`: where the client would resume if no event follows (WP14)."""
        self.on_watch: OnWatch | None = None
        self._waiters = waiters
        self._waiting: WaitingWatches | None = None
        self._watch_account = wire.account.for_watches()
        self._watch_count = self._watch_bytes = self._next_id = self._pending = self._pending_bytes = 0
        self._reading = True

    @property
    def is_open(self) -> bool:
        """Whether its client can still get responses."""
        return not (self.is_closed or self._is_ending)

    def on_message(self, message: bytes, *, has_waited: bool = False) -> None:
        if self.is_closed or self.is_detached:
            return
        try:
            request = WatchRequest.FromString(message)
        except DecodeError as error:
            self._on_bad_message(errors.unmarshal_error(error))
            return
        if self._waiting is None and self._waiters is not None and not self._watch_account.fits_watch():
            self._waiting = WaitingWatches(self._waiters, self._watch_account, self._on_memory_for)
        if has_waited or self._waiting is None or not self._waiting.hold(request, message):
            self._on_request(request, len(message))
        else:
            self._held_requests += 1
        if self._reading and self._is_full():
            self._reading = False
            self.wire.pause_reading()

    def on_half_close(self) -> None:
        """The client sends no more requests, but its watches continue (W20)."""
        self._is_half_closed = True
        self._end_if_finished()

    def _end_if_finished(self) -> None:
        """jetcd leaves the end of each stream to the server, and would use up its memory."""
        if not self._is_half_closed or self.is_detached:
            return
        if not (self._pending or self._held_requests or self._may_send_events()):
            self.end(errors.Code.OK, "")

    @abstractmethod
    def _may_send_events(self) -> bool: ...

    def _on_bad_message(self, status: errors.Status) -> None:
        self.wire.end(*status)
        self.on_cancel(CancelReason.BAD_MESSAGE)

    @abstractmethod
    def on_cancel(self, reason: CancelReason | None) -> None:
        """The wire has closed."""

    def _on_memory_for(self, message: bytes) -> None:
        self.on_message(message, has_waited=True)
        self._held_requests -= 1
        self._maybe_resume_reading()
        self._end_if_finished()

    @abstractmethod
    def _on_request(self, request: WatchRequest, size_bytes: int) -> None:
        """Calls `_handle` now or later, in order."""

    def _handle(self, request: WatchRequest, size_bytes: int) -> None:
        """An empty request is ignored (W19), and so is the cancellation of an unknown ID (W18)."""
        kind = request.WhichOneof("request_union")
        if kind == "create_request":
            create = request.create_request
            key, range_end = create.key or b"\0", create.range_end  # an empty key is one zero byte (W8)
            if create.start_revision < 0:
                self._reject(key, errors.COMPACTED.message, size_bytes)  # W9
            elif range_end and range_end != FROM_KEY and range_end <= key:
                self._reject(key, EMPTY_RANGE, size_bytes)
            elif create.watch_id and _id_field_of(create.watch_id) in self.watches:
                self._reject(key, DUPLICATE_ID, size_bytes)
            else:
                self._create(create, key, range_end, size_bytes)
        elif kind == "cancel_request" and (id_field := _id_field_of(request.cancel_request.watch_id)) in self.watches:
            self._cancel(id_field, size_bytes)
        elif kind == "progress_request":
            self._request_progress(size_bytes)

    @abstractmethod
    def _create(self, request: WatchCreateRequest, key: bytes, range_end: bytes, size_bytes: int) -> None: ...

    @abstractmethod
    def _reject(self, key: bytes, reason: str, size_bytes: int) -> None: ...

    @abstractmethod
    def _cancel(self, id_field: bytes, size_bytes: int) -> None: ...

    @abstractmethod
    def _request_progress(self, size_bytes: int) -> None: ...

    def _admit_watch(self, watch_id: int, key: bytes, range_end: bytes) -> bytes:
        """Charges a new watch, and returns its ID field. Automatic IDs count up and skip those in use (W3)."""
        self._watch_count += 1
        self._watch_bytes += (size_bytes := watch_bytes(key, range_end))
        self._watch_account.charge(size_bytes, CONNECTIONS)
        if watch_id:
            return _id_field_of(watch_id)
        while (id_field := _id_field_of(self._next_id)) in self.watches:
            self._next_id += 1
        self._next_id += 1
        return id_field

    def _release_watches(self, count: int) -> None:
        """Each frees the stream's average size, because a proxy has no object per watch that could remember its own."""
        size_bytes = self._watch_bytes * count // max(1, self._watch_count)
        self._watch_count -= count
        self._watch_bytes -= size_bytes
        self._watch_account.charge(-size_bytes, CONNECTIONS)

    def _add_pending(self, size_bytes: int) -> None:
        self._pending += 1
        self._pending_bytes += size_bytes

    def complete_request(self, size_bytes: int) -> None:
        self._pending -= 1
        self._pending_bytes -= size_bytes
        self._maybe_resume_reading()
        self._end_if_finished()

    def _has_capacity(self) -> bool:
        return self.wire.writable

    def _is_full(self) -> bool:
        is_at_limit = self._pending >= MAX_PENDING or self._pending_bytes >= MAX_PENDING_BYTES
        return is_at_limit or not self._has_capacity() or (self._waiting is not None and self._waiting.is_full)

    def _maybe_resume_reading(self) -> None:
        if not self._reading and not self.is_closed and not self._is_full() and self._pending <= MAX_PENDING // 2:
            self._reading = True
            self.wire.resume_reading()

    @abstractmethod
    def _caught_up_watches(self, id_fields: Iterable[bytes]) -> Iterator[tuple[bytes, int, int, bytes]]:
        """For each: its ID field, its range's last event, and the revision that it has reached, also as a header."""

    @property
    def is_detached(self) -> bool:
        """Whether `detach` has begun. The stream must then report no progress of its own, because the client would
        apply that to the removed watches too, and skip their events."""
        return self.final_progress is not None

    def detach(self) -> Steps:
        """Removes the watches in steps, but leaves the wire open. Later requests are ignored."""
        if self.final_progress is None:
            self.final_progress = deque()
        self._drop_waiting_creates()
        while len(self.watches) > STEP_WATCHES:
            id_fields = list(islice(self.watches, STEP_WATCHES))
            self.final_progress.extend(self._progress_of(id_fields))
            for id_field in id_fields:
                self._discard_watch(id_field)
            yield
        if not self.is_closed:
            self.final_progress.extend(self._progress_of(self.watches))
            self._close()
        yield

    def _progress_of(self, id_fields: Iterable[bytes]) -> Iterator[tuple[int, bytes]]:
        """Yields the items of `final_progress` for these watches.

        There is none at the revision of an event: Go clients before 3.5.8 would resume there, and get the event again.
        """
        for id_field, last_event, revision, header in self._caught_up_watches(id_fields):
            start = self._resume_from.get(id_field, 0)
            if 0 < start < last_event:
                start = last_event + 1
            if start <= revision and last_event < revision:
                yield start, header + id_field

    def end(self, code: int, text: str) -> None:
        """Closes the wire at once. Very many watches are removed in steps, as after the client's departure."""
        if self.is_open:
            self.on_cancel(None)
            self.wire.end(code, text)

    def _on_departure(self, share: TimeShare | None) -> None:
        """Closes the stream after its wire has closed: in steps of the tenant's `share` if it has many watches, or
        if other streams that closed with it have used up the tenant's time.

        Meanwhile it works like the stream of a client that discards all responses.
        """
        self._is_ending = True
        if share is None or len(self.watches) <= 1:  # as for a lock, which must get no further response
            self._close()
        elif len(self.watches) <= STEP_WATCHES and not share.is_exhausted:
            share.call_now(self._close)
        else:
            self._drop_waiting_creates()
            share.defer(partial(share.run, self._close_in_steps()))  # the caller may be iterating over its watches

    def _close_in_steps(self) -> Steps:
        while len(self.watches) > STEP_WATCHES:
            for id_field in list(islice(self.watches, STEP_WATCHES)):
                self._discard_watch(id_field)
            yield
        if not self.is_closed:
            self._close()

    @abstractmethod
    def _discard_watch(self, id_field: bytes) -> None:
        """Removes a watch as `_cancel` does, but without a response."""

    def _drop_waiting_creates(self) -> None:
        if self._waiting is not None:
            self._waiting.close()
            self._waiting = None

    def _close(self) -> None:
        self.is_closed = True
        self._drop_waiting_creates()
        self._release_watches(self._watch_count)
        self.watches.clear()
        self._resume_from.clear()
