"""The front's Watch service: handles each stream's create, cancel and progress requests in order.

All three complete at a marker (`node/links/watches.py`), so responses keep request order and carry the store's
revision. `deliveries.py` handles the messages from the watch process, and `registrations.py` flow control.
"""

from __future__ import annotations

from collections import deque
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.protocol.ranges import FROM_KEY
from kvorum.base.protocol.watch_replies import (
    CANCELED,
    CREATED,
    DUPLICATE_ID,
    EMPTY_RANGE,
    NO_WATCH,
    encode_rejected,
    watch_id_field,
)
from kvorum.base.wire.admission.accounts import CONNECTIONS
from kvorum.base.wire.admission.watches import WaitingWatches, watch_bytes
from kvorum.base.wire.grpc.interceptors import OnWatch, split_watch_stream
from kvorum.base.wire.peer import NO_PEER
from kvorum.base.wire.routes import CancelReason, ReplyStream
from kvorum.errors import CODE_NAMES, Code, Status, unmarshal_error
from kvorum.node.front.member import ANONYMOUS, WATCH, Caller, CallHeaders, admit_stream, authorize, resolve_user
from kvorum.node.front.watch.deliveries import Deliveries
from kvorum.node.front.watch.groups import ClientWatch, Registration, WatchState
from kvorum.node.front.watch.registrations import StreamRegistrations
from kvorum.node.links.requests import Op
from kvorum.pb.rpc_pb2 import RangeRequest, WatchCreateRequest, WatchRequest
from kvorum.server.watch.options import RESUMED, flags_of

MAX_PENDING: Final = 128
MAX_PENDING_BYTES: Final = 1 << 20
"""Limits on a stream's pending requests and their bytes; at either, the stream is no longer read."""


class _QueuedRequest:
    """For a create, `rejection` is why it was denied and `is_allowed` means that apply authorized it."""

    __slots__ = ("awaits_permission", "is_allowed", "rejection", "request", "size_bytes")

    def __init__(self, request: WatchRequest, size_bytes: int, awaits_permission: bool) -> None:
        self.request = request
        self.size_bytes = size_bytes
        self.awaits_permission = awaits_permission
        self.rejection = ""
        self.is_allowed = False


def format_cancel_reason(code: int, text: str) -> str:
    """Formats a cancel reason like a grpc-go error (W25, W26)."""
    return f"rpc error: code = {CODE_NAMES.get(code, code)} desc = {text}"


AUTH_CHANGED_REASON: Final = format_cancel_reason(*errors.AUTH_OLD_REVISION)
"""For a create that raced with enabling authentication; clients retry on this error (A19)."""


class WatchStream(StreamRegistrations):
    is_operator = False
    """The stream belongs to the Operator service: it requires root, and works in every state of the keyspace."""
    on_watch: OnWatch | None = None
    _waiting: WaitingWatches | None = None

    def __init__(self, deliveries: Deliveries, wire: ReplyStream, caller: Caller) -> None:
        super().__init__(deliveries, wire)
        self._caller = caller
        self._queue: deque[_QueuedRequest] | None = None
        self.opened_s = deliveries.now()
        self.interval_s = deliveries.progress_interval_s()
        self.watches: dict[int, ClientWatch] = {}
        self._next_id = 0
        self._delayed_progress_requests = 0
        """Progress requests that get their response once the watches have caught up after a pause (WP9)."""
        self._progress_notify_watches: dict[ClientWatch, None] = {}
        self._ticking = False
        self._notifying = False
        self._watch_account = self.account.for_watches()
        self._pending = 0
        self._pending_bytes = 0
        self._reading = True

    @property
    def needs_leader(self) -> bool:
        return self._caller.needs_leader

    # transport callbacks

    def on_message(self, message: bytes, *, has_waited: bool = False) -> None:
        """Handles a WatchRequest; an empty one is ignored (W19)."""
        if self.closed:
            return
        try:
            request = WatchRequest.FromString(message)
        except DecodeError as error:
            self._deliveries.member.count_stream_failure(WATCH, CancelReason.BAD_MESSAGE)
            self.end(*unmarshal_error(error))
            return
        is_create = request.HasField("create_request")
        calls = self._deliveries.member.calls
        if is_create and calls.rejection is not None and not self.is_operator:
            self.end(*calls.rejection)  # clients retry a stream, but no create
            return
        if not has_waited and self._must_wait(request, message):
            pass
        elif self._queue or (is_create and calls.auth_enabled):
            self._queue_for_permission(request, len(message), is_create)
        else:
            self._handle_request(request, len(message))
        if self._reading and self._is_full():
            self._reading = False
            self._wire.pause_reading()

    def _must_wait(self, request: WatchRequest, message: bytes) -> bool:
        """The watch of a lock never does, since that would delay its handover."""
        if self._waiting is None:
            if self._watch_account.fits_watch() or self._wire.peer is NO_PEER:
                return False
            self._waiting = WaitingWatches(self._deliveries.pool.waiters, self._watch_account, self._on_memory_for)
        return self._waiting.hold(request, message)

    def _on_memory_for(self, message: bytes) -> None:
        self.on_message(message, has_waited=True)
        self._maybe_resume_reading()

    def on_half_close(self) -> None:
        """The client has finished sending; its watches continue (W20)."""

    def on_cancel(self, reason: CancelReason | None) -> None:
        if not self.closed:
            self._deliveries.member.count_stream_failure(WATCH, reason)
            self._close()

    def on_writable(self) -> None:
        if not self.closed:
            super().on_writable()
            self._maybe_resume_reading()

    # requests

    def _handle_request(self, request: WatchRequest, size_bytes: int, *, is_allowed: bool = False) -> None:
        kind = request.WhichOneof("request_union")
        if kind == "create_request":
            self._create(request.create_request, size_bytes, is_allowed)
        elif kind == "cancel_request":
            self._cancel(request.cancel_request.watch_id, size_bytes)
        elif kind == "progress_request":
            self._request_marker(self._on_progress, None, size_bytes)

    def _queue_for_permission(self, request: WatchRequest, size_bytes: int, is_create: bool) -> None:
        """With authentication enabled, queues a create and all later requests until apply has authorized its range."""
        if self._queue is None:
            self._queue = deque()
        queued = _QueuedRequest(request, size_bytes, is_create)
        self._queue.append(queued)
        self._add_pending(size_bytes)
        if is_create:
            resolve_user(self._deliveries.member, self._caller, lambda user: self._request_permission(queued, user))

    def _request_permission(self, queued: _QueuedRequest, user: bytes) -> None:
        queued.is_allowed = self._deliveries.member.calls.auth_enabled  # otherwise no check is made
        create = queued.request.create_request
        range_request = RangeRequest(key=create.key or b"\0", range_end=create.range_end).SerializeToString()
        authorize(
            self._deliveries.member,
            user,
            Op.IS_ROOT if self.is_operator else Op.MAY_READ,
            range_request,
            lambda: self._on_permission(queued, ""),
            lambda code, text: self._on_denied(queued, code, text),
        )

    def _on_denied(self, queued: _QueuedRequest, code: int, text: str) -> None:
        if code == Code.UNAVAILABLE:  # the check failed, say in an election: clients retry a stream, but no create
            self.end(code, text)
        elif text == errors.REQUEST_TOO_MANY_REQUESTS.message:
            self.end(*errors.LOGIN_DEFERRED)
        else:
            if self.on_watch is not None:
                self.on_watch(queued.request.create_request.key, queued.request.create_request.range_end, code, text)
            self._on_permission(queued, format_cancel_reason(code, text))

    def _on_permission(self, queued: _QueuedRequest, rejection: str) -> None:
        queued.awaits_permission = False
        queued.rejection = rejection
        queue = self._queue
        while queue and not queue[0].awaits_permission and not self.closed:
            first = queue.popleft()
            self._pending -= 1
            self._pending_bytes -= first.size_bytes
            if first.rejection:
                self._request_marker(self._on_rejected, first.rejection, first.size_bytes)
            else:
                self._handle_request(first.request, first.size_bytes, is_allowed=first.is_allowed)
        self._maybe_resume_reading()

    def _create(self, request: WatchCreateRequest, size_bytes: int, is_allowed: bool) -> None:
        """`is_allowed`: apply has confirmed that the caller may read the range."""
        key = request.key or b"\0"
        range_end = request.range_end
        start = request.start_revision
        watch_id = request.watch_id
        if start < 0:
            reason = errors.COMPACTED.message  # rejected as if compacted (W9)
        elif range_end and range_end != FROM_KEY and range_end <= key:
            reason = EMPTY_RANGE
        elif watch_id and watch_id in self.watches:
            reason = DUPLICATE_ID
        else:
            self._watch_account.charge(memory_bytes := watch_bytes(key, range_end), CONNECTIONS)
            if not watch_id:
                watch_id = self._allocate_id()
            if self.on_watch is not None:
                self.on_watch(key, range_end, 0, "")
            flags = flags_of(request)
            watch = ClientWatch(watch_id, watch_id_field(watch_id), start, memory_bytes)
            self.watches[watch_id] = watch
            self._deliveries.watches += 1
            if request.progress_notify:
                self._progress_notify_watches[watch] = None
                self._schedule_tick()
            spec = (key, range_end, flags & ~RESUMED)
            registration = Registration(self, self._wire, spec, start, is_resumed=flags & RESUMED != 0)
            registration.add(watch)
            self._add_pending(size_bytes)
            self._register(registration, self._on_created, (watch, registration, size_bytes, is_allowed))
            return
        self._request_marker(self._on_rejected, reason, size_bytes)

    def _allocate_id(self) -> int:
        """The next automatic id: a counter of the stream's own that skips ids in use (W3)."""
        while self._next_id in self.watches:
            self._next_id += 1
        watch_id = self._next_id
        self._next_id += 1
        return watch_id

    def _cancel(self, watch_id: int, size_bytes: int) -> None:
        watch = self.watches.get(watch_id)
        if watch is None:
            return  # cancelling an unknown ID gets no response (W18)
        self._remove_watch(watch)
        self._request_marker(self._on_canceled, watch.id_field, size_bytes)

    def _remove_watch(self, watch: ClientWatch) -> None:
        del self.watches[watch.watch_id]
        self._deliveries.watches -= 1
        self._watch_account.charge(-watch.size_bytes, CONNECTIONS)
        self._progress_notify_watches.pop(watch, None)
        registration = watch.registration
        if registration is None:
            self._compacted_watches -= 1
        elif len(registration.watches) == 1:
            self._drop_registration(registration)
            registration.discard(watch)
        elif registration.group is not None:
            registration.group.discard(registration, watch)
        else:
            registration.discard(watch)

    def _request_marker(self, on_marker: Any, subject: object, size_bytes: int) -> None:
        self._add_pending(size_bytes)
        self._deliveries.request_marker(on_marker, (subject, size_bytes))

    def _add_pending(self, size_bytes: int) -> None:
        self._pending += 1
        self._pending_bytes += size_bytes

    def _is_full(self) -> bool:
        is_at_limit = self._pending >= MAX_PENDING or self._pending_bytes >= MAX_PENDING_BYTES
        return is_at_limit or not self._wire.writable or (self._waiting is not None and self._waiting.is_full)

    def _complete_pending(self, size_bytes: int) -> None:
        self._pending -= 1
        self._pending_bytes -= size_bytes
        self._maybe_resume_reading()

    def _maybe_resume_reading(self) -> None:
        if not self._reading and not self.closed and not self._is_full() and self._pending <= MAX_PENDING // 2:
            self._reading = True
            self._wire.resume_reading()

    # responses at a marker

    def _on_created(self, subject: tuple[ClientWatch, Registration, int, bool], revision: int) -> None:
        if self.closed:
            return
        watch, registration, size_bytes, is_allowed = subject
        if self._deliveries.auth_enabled and not is_allowed and watch.registration is registration:
            self._remove_watch(watch)
            self._on_rejected((AUTH_CHANGED_REASON, size_bytes), revision)
            return
        if registration.next_revision == 0:
            registration.next_revision = revision + 1
        registration.is_resumed |= registration.next_revision > revision
        self._wire.send(self._deliveries.header(revision) + watch.id_field + CREATED)
        self._on_registered(registration, revision)
        self._complete_pending(size_bytes)

    def _on_rejected(self, subject: tuple[str, int], revision: int) -> None:
        if not self.closed:
            self._wire.send(encode_rejected(self._deliveries.header(revision), subject[0]))
            self._complete_pending(subject[1])

    def _on_canceled(self, subject: tuple[bytes, int], revision: int) -> None:
        if not self.closed:
            self._wire.send(self._deliveries.header(revision) + subject[0] + CANCELED)
            self.check_caught_up()
            self._complete_pending(subject[1])

    def _on_progress(self, subject: tuple[None, int], revision: int) -> None:
        """Reports progress only if all watches are synced up to `revision` (WP6)."""
        if self.closed:
            return
        if self._was_paused:
            self._delayed_progress_requests = min(self._delayed_progress_requests + 1, MAX_PENDING)
            self.check_caught_up()
        else:
            self._send_progress(revision, 1)
        self._complete_pending(subject[1])

    def check_caught_up(self) -> None:
        """Sends the progress replies that a pause has delayed, if all watches are live again."""
        self._resume_next()
        if self._was_paused and not self.parked and self.live_registrations == len(self.registrations):
            self._was_paused, self._order = False, None
            delayed, self._delayed_progress_requests = self._delayed_progress_requests, 0
            self._send_progress(self._deliveries.delivered_revision, delayed)

    def _send_progress(self, revision: int, replies: int) -> None:
        """Also to a full stream: its requests are not read meanwhile, which bounds these replies."""
        if self.watches and self._is_synced(revision):
            for _ in range(replies):
                self._wire.send(self._deliveries.header(revision) + watch_id_field(NO_WATCH))

    # the timer of progress_notify

    def _schedule_tick(self) -> None:
        if not self._ticking:
            self._ticking = True
            self._deliveries.schedule_tick(self)

    def on_tick(self) -> None:
        """Requests progress for the watches that had no event in the last interval (WP3)."""
        self._ticking = False
        if self.closed or not self._progress_notify_watches:
            return
        self._schedule_tick()
        due: list[ClientWatch] = []
        for watch in self._progress_notify_watches:
            registration = watch.registration
            if registration is not None:
                if registration.last_event == watch.event_at_last_tick:
                    due.append(watch)
                watch.event_at_last_tick = registration.last_event
        if due and not self._notifying:
            self._notifying = True
            self._deliveries.request_marker(self._send_progress_notifications, due)

    def _send_progress_notifications(self, due: list[ClientWatch], revision: int) -> None:
        self._notifying = False
        if self.closed:
            return
        header = self._deliveries.header(revision)
        for watch in due:
            registration = watch.registration
            if registration is not None and registration.state is WatchState.LIVE and revision >= watch.start:
                if not self._wire.writable:
                    return  # skipped for a slow client (WP9)
                self._wire.send(header + watch.id_field)

    # closing

    def end(self, code: int, text: str) -> None:
        if not self.closed:
            self._close()
            self._wire.end(code, text)

    def _close(self) -> None:
        if self.closed:
            return
        self.closed = True
        for registration in (*self.registrations, *self.parked):
            self._drop_registration(registration)
            registration.watches.clear()  # break the reference cycle
        if self._ticking:
            self._deliveries.on_tick_cancelled()
        if self._transfer is not None:
            self._transfer.cancel()
        self._deliveries.watches -= len(self.watches)
        self._watch_account.charge(-sum(watch.size_bytes for watch in self.watches.values()), CONNECTIONS)
        if self._waiting is not None:
            self._waiting.close()
            self._waiting = None
        self._deliveries.streams.pop(self, None)
        self.watches.clear()
        self._progress_notify_watches.clear()


class WatchService:
    def __init__(self, deliveries: Deliveries) -> None:
        self.deliveries = deliveries

    def open(self, stream: ReplyStream, head: CallHeaders) -> WatchStream:
        caller = admit_stream(self.deliveries.member, stream, head)
        if caller is not None:
            wire, on_watch = split_watch_stream(stream)
            handler = self.open_admitted(wire, caller)
            if on_watch is not None:
                handler.on_watch = on_watch
            return handler
        handler = WatchStream(self.deliveries, stream, ANONYMOUS)
        handler.closed = True
        return handler

    def open_for_operator(self, stream: ReplyStream, head: CallHeaders) -> WatchStream:
        handler = self.open(stream, head)
        handler.is_operator = True
        return handler

    def open_admitted(self, stream: ReplyStream, caller: Caller) -> WatchStream:
        handler = WatchStream(self.deliveries, stream, caller)
        self.deliveries.streams[handler] = None
        return handler

    def close_leaderless(self) -> None:
        """Closes `hasleader` streams after too long without a leader (WP11)."""
        self._close_all(errors.NO_LEADER, [item for item in self.deliveries.streams if item.needs_leader])

    def close_all(self, status: Status = errors.STOPPED) -> None:
        self._close_all(status, list(self.deliveries.streams))

    @staticmethod
    def _close_all(status: Status, streams: list[Any]) -> None:
        for stream in streams:
            stream.end(Code(status.code), status.message)
