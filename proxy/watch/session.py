"""Manages the watch groups and upstream streams of proxy clients that have the same credentials.

Groups share the *live* upstream stream. Lagging watches use a second one, so they never delay progress responses.

Each create first gets the member's revision through a transaction that checks permissions and reads nothing. Creates
are batched, with one check in flight. The `created` response reuses its header, so it carries a revision from after the
request, and all later events are delivered. Cancels are acknowledged in order with the creates, with the same header.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol

from kvorum import errors
from kvorum.client.transport.interfaces import UnaryTransport
from kvorum.client.transport.replies import parsing_callback
from kvorum.client.transport.upstream import RETRY_TIMEOUT_S
from kvorum.errors import Code, Status
from kvorum.methods import RANGE, STATUS, TXN, WATCH
from kvorum.pb.rpc_pb2 import (
    Compare,
    RangeRequest,
    RangeResponse,
    RequestOp,
    StatusResponse,
    TxnRequest,
    TxnResponse,
)
from kvorum.proxy.terms import TermTracker
from kvorum.proxy.watch.batch import header_field
from kvorum.proxy.watch.cohort import Cohort
from kvorum.proxy.watch.group import MAX_TOTAL_BUFFER_BYTES, Group
from kvorum.proxy.watch.spec import Spec, rejection_text
from kvorum.proxy.watch.upstream_stream import UpstreamStream, UpstreamWatch, UpstreamWatchStream
from kvorum.proxy.watch.versions import has_ordered_progress, version_of
from kvorum.timers import CallLater, CallSoon, Timer
from kvorum.wire.calls import CallHandler, Fields

if TYPE_CHECKING:
    from kvorum.proxy.watch.stream import WatchStream


MAX_BATCH_REQUESTS: Final = 2000
"""Creates and cancels handled per event loop iteration (5 ms)."""
MAX_RANGES: Final = 1000
RANGES_PER_TXN: Final = 100
"""Below the 128 operations that a member allows by default."""

RETRY_MIN_S: Final = 0.05
RETRY_MAX_S: Final = 2.0
"""Bounds of the exponential backoff for failed streams and calls."""

PROGRESS_MIN_S: Final = 0.02
PROGRESS_MAX_S: Final = 1.0
"""Bounds of the exponential backoff between progress requests while a client waits."""
PROGRESS_TIMEOUT_S: Final = 1.0
"""A client's progress request is dropped after this time (WP6), unless its stream is behind."""
REFRESH_S: Final = 10.0
"""Interval of background progress requests, which keep the groups' positions ahead of compaction."""

PERMANENT_CODES: Final = frozenset(
    {
        Code.INVALID_ARGUMENT,
        Code.NOT_FOUND,
        Code.PERMISSION_DENIED,
        Code.FAILED_PRECONDITION,
        Code.OUT_OF_RANGE,
        Code.UNIMPLEMENTED,
        Code.UNAUTHENTICATED,
    }
)
"""Codes with which a call would fail at any member. Other failures are retried."""

LOGIN_NEEDED: Final = Status(Code.UNAVAILABLE, "the credentials of this watch stream have expired; open a new stream")
"""Clients resume a watch after UNAVAILABLE, with a new token. They give up one that is cancelled (G19)."""

RESTORED: Final = Status(Code.UNAVAILABLE, "the cluster was restored to an earlier revision; open a new stream")

Range = tuple[bytes, bytes]


class WatchUpstream(UnaryTransport, Protocol):
    def open(self, path: str, handler: CallHandler, metadata: Fields, /) -> UpstreamStream: ...


class SessionContext:
    def __init__(
        self,
        upstream: WatchUpstream,
        call_soon: CallSoon,
        call_later: CallLater,
        now: Callable[[], float],
    ) -> None:
        self.upstream = upstream
        self.call_soon = call_soon
        self.call_later = call_later
        self.now = now
        self.terms = TermTracker()
        self.buffered_bytes = 0
        self.max_buffered_bytes = MAX_TOTAL_BUFFER_BYTES
        self.watches = 0
        self.events_coalesced = 0
        """Events delivered to clients without another copy from the member."""


class RequestKind(Enum):
    CREATE = auto()
    CANCEL = auto()
    REJECT = auto()
    PROGRESS = auto()


class QueuedRequest:
    __slots__ = ("group", "id_field", "is_canceled", "key_range", "kind", "reason", "size_bytes", "start", "stream")

    def __init__(self, kind: RequestKind, stream: WatchStream, key_range: Range | None, size_bytes: int) -> None:
        self.kind = kind
        self.stream = stream
        self.key_range = key_range
        """The range to check read permission for; None if only a header is needed."""
        self.size_bytes = size_bytes
        self.id_field = b""
        self.group: Group | None = None
        self.start = 0
        self.reason = ""
        self.is_canceled = False
        """Whether the create was canceled before its response."""


CheckResult = tuple[bytes, int] | Status
"""The encoded header and its revision, or the status that denies the read."""


class WatchSession:
    """The watches of callers with the same credentials."""

    def __init__(self, shared: SessionContext, metadata: Fields) -> None:
        self._shared = shared
        self.metadata = metadata
        self.streams: dict[WatchStream, None] = {}
        self.groups: dict[Spec, Group] = {}
        self.header = b""
        """The header from the last successful check; empty before the first."""
        self._requests: deque[QueuedRequest] = deque()
        self._batch: list[QueuedRequest] = []
        self._checked: dict[Range, CheckResult] = {}
        self._open_checks = 0
        self._is_scheduled = False
        self._closed = False
        self._timers: dict[str, Timer] = {}
        self._live = UpstreamWatchStream(self, self._open_stream)
        self._behind = UpstreamWatchStream(self, self._open_stream)
        self._backoffs_s = {self._live: RETRY_MIN_S, self._behind: RETRY_MIN_S}
        self._check_backoff_s = RETRY_MIN_S
        self._waiting: dict[WatchStream, tuple[float, int]] = {}
        """Streams that await progress: (deadline, progress requests already sent on the live stream)."""
        self._progress_revision = 0
        self._min_revision = 0
        """A revision that the cluster had reached before the current checks were sent."""
        self._progress_backoff_s = PROGRESS_MIN_S
        self._has_ordered_progress: bool | None = None
        """Whether the member orders progress responses after events; None if not known yet."""
        self._is_querying_version = False
        self._needs_leader = False

    # Client streams.

    def acquire_group(self, spec: Spec) -> Group:
        """Finds or creates the group for a spec, and counts the caller as a user."""
        group = self.groups.get(spec)
        if group is None:
            group = self.groups[spec] = Group(self, spec)
        group.users += 1
        group.hold()
        return group

    def require_leader(self) -> None:
        """Keeps the live stream open even without watches, because its end reports the loss of the leader (PX17)."""
        self._needs_leader = True
        self._reopen(self._live)

    def enqueue(self, request: QueuedRequest) -> None:
        self._requests.append(request)
        if not self._is_scheduled and not self._batch:
            self._is_scheduled = True
            self._shared.call_soon(self._next_batch)

    def remove(self, stream: WatchStream) -> None:
        self.streams.pop(stream, None)
        self._waiting.pop(stream, None)

    def close(self) -> None:
        self._closed = True
        self._live.dispose()
        self._behind.dispose()
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        for group in list(self.groups.values()):
            self.drop(group)
        self._requests.clear()
        self._batch.clear()

    @property
    def upstream_watches(self) -> int:
        return len(self._live.watches) + len(self._behind.watches)

    # Batched creates and cancels.

    def _next_batch(self) -> None:
        self._is_scheduled = False
        if self._closed or self._batch or not self._requests:
            return
        requests, batch = self._requests, self._batch
        ranges: dict[Range, None] = {}
        fallback_range: Range | None = None
        while requests and len(batch) < MAX_BATCH_REQUESTS and len(ranges) < MAX_RANGES:
            request = requests.popleft()
            batch.append(request)
            if request.kind in (RequestKind.CREATE, RequestKind.REJECT):
                assert request.key_range is not None
                ranges[request.key_range] = None
            elif request.key_range is not None:
                fallback_range = request.key_range
        if not ranges and fallback_range is not None:
            ranges[fallback_range] = None
        self._checked.clear()
        self._min_revision = max(
            [self._progress_revision, *(request.group.position for request in batch if request.group is not None)]
        )
        to_check = list(ranges)
        if not to_check:
            self._respond_to_batch()
        for offset in range(0, len(to_check), RANGES_PER_TXN):
            self._check(to_check[offset : offset + RANGES_PER_TXN])

    def _check(self, ranges: list[Range]) -> None:
        """Queries the revision and the caller's read permission for the ranges."""
        self._open_checks += 1
        self._send_check(ranges)

    def _send_check(self, ranges: list[Range]) -> None:
        done = parsing_callback(TxnResponse, partial(self._on_checked, ranges))
        self._shared.upstream.call(TXN, permission_check_txn(ranges), done, self.metadata, RETRY_TIMEOUT_S)

    def _on_checked(self, ranges: list[Range], code: int, text: str, reply: TxnResponse) -> None:
        if self._closed:
            return
        is_permanent = is_permanent_error(code, text)
        if code and not is_permanent:
            if text == errors.NO_LEADER.message or (code, text) in errors.NOT_ACTIVE:
                self._end_streams(code, text)
                return
            self._set_timer(f"check {id(ranges)}", self._check_backoff_s, lambda: self._send_check(ranges))
            self._check_backoff_s = min(self._check_backoff_s * 2, RETRY_MAX_S)
            return
        self._check_backoff_s = RETRY_MIN_S
        if code and len(ranges) > 1:
            for item in ranges:  # one is denied, or there are too many for a transaction
                self._check([item])
        elif code:
            self._checked[ranges[0]] = Status(code, text)
        else:
            checked = (header_field(reply.header), reply.header.revision)
            self.header = checked[0]
            self._checked.update(dict.fromkeys(ranges, checked))
            if reply.header.revision < self._min_revision:
                self._check_restored(ranges[0][0], self._min_revision)
        self._open_checks -= 1
        if not self._open_checks:
            self._respond_to_batch()

    def _check_restored(self, key: bytes, min_revision: int) -> None:
        """The member is behind what this session has seen. A linearizable read tells lag from a restore, after which
        the groups' positions would hide new events."""

        def done(code: int, _text: str, reply: RangeResponse) -> None:
            if not code and reply.header.revision < min_revision:
                self._end_streams(*RESTORED)

        range_request = RangeRequest(key=key, count_only=True).SerializeToString()
        self._shared.upstream.call(
            RANGE, range_request, parsing_callback(RangeResponse, done), self.metadata, RETRY_TIMEOUT_S
        )

    def _fetch_header(self) -> None:
        """Fetches a header before any check has succeeded: the Go client requires one even in a rejection."""

        def done(_code: int, _text: str, status: StatusResponse) -> None:
            if not self._closed:
                self.header = header_field(status.header)
                self._respond_to_batch()

        self._shared.upstream.call(STATUS, b"", parsing_callback(StatusResponse, done), self.metadata, RETRY_TIMEOUT_S)

    def _respond_to_batch(self) -> None:
        if not self.header:
            self._fetch_header()
            return
        self.header = self._shared.terms.with_latest_term(self.header)
        for request in self._batch:
            stream = request.stream
            if request.kind is RequestKind.CREATE:
                self._respond_to_create(request)
            elif not stream.is_closed:
                if request.kind is RequestKind.CANCEL:
                    stream.send_canceled(self.header, request.id_field)
                elif request.kind is RequestKind.REJECT:
                    assert request.key_range is not None
                    checked = self._checked[request.key_range]  # a permission error takes precedence (W25)
                    reason = rejection_text(*checked) if isinstance(checked, Status) else request.reason
                    stream.send_rejected(self.header, reason)
                else:
                    self._await_progress(stream)
            stream.complete_request(request.size_bytes)
        self._batch.clear()
        if self._requests and not self._is_scheduled:
            self._is_scheduled = True
            self._shared.call_soon(self._next_batch)

    def _respond_to_create(self, request: QueuedRequest) -> None:
        stream, group = request.stream, request.group
        assert group is not None and request.key_range is not None
        checked = self._checked[request.key_range]
        if stream.is_closed:
            group.release_users(1)
        elif isinstance(checked, Status):
            stream.send_denied(request, self.header, checked)
            group.release_users(1)
        else:
            header, revision = checked
            stream.send_created(request, header)
            if request.is_canceled or stream.is_closed:
                group.release_users(1)
            else:
                if not group.position:
                    group.begin(revision)
                group.join(stream, request.id_field, request.start or revision + 1)
        group.release()

    # Progress.

    def _await_progress(self, stream: WatchStream) -> None:
        if len(stream.watches) > len(stream.pending_creates):  # no response without an established watch (WP7)
            self._waiting[stream] = (self._shared.now() + PROGRESS_TIMEOUT_S, self._live.progress_requests)
            if not self._live.is_progress_pending or "progress" not in self._timers:
                self._restart_progress_requests()

    def _restart_progress_requests(self) -> None:
        self._progress_backoff_s = PROGRESS_MIN_S
        self._request_progress()

    def _request_progress(self) -> None:
        """Requests progress on the upstream streams that need it, until no client is waiting."""
        self._cancel_timer("progress")
        if self._waiting:
            now = self._shared.now()
            for stream in [item for item, (deadline, _) in self._waiting.items() if deadline < now]:
                _, sent_before = self._waiting.pop(stream)
                if stream.is_catching_up:
                    self._waiting[stream] = (now + PROGRESS_TIMEOUT_S + PROGRESS_MAX_S, sent_before)
                else:
                    stream.on_progress_timeout()
        behind = any(watch.created_after >= 0 for watch in self._behind.watches)
        if not self._waiting and not self._behind.watches:
            return
        if self._has_ordered_progress is None:
            self._fetch_version()
        elif self._has_ordered_progress:
            if self._waiting:
                self._live.request_progress()
            if behind:
                self._behind.request_progress()
        self._set_timer("progress", self._progress_backoff_s, self._request_progress)
        self._progress_backoff_s = min(self._progress_backoff_s * 2, PROGRESS_MAX_S)

    def _fetch_version(self) -> None:
        if self._is_querying_version:
            return
        self._is_querying_version = True

        def done(code: int, _text: str, status: StatusResponse) -> None:
            self._is_querying_version = False
            if not self._closed and not code:
                self._has_ordered_progress = has_ordered_progress(version_of(status))
                self._restart_progress_requests()

        self._shared.upstream.call(STATUS, b"", parsing_callback(StatusResponse, done), self.metadata, RETRY_TIMEOUT_S)

    def _refresh(self) -> None:
        """Advances the groups' positions while there are no events."""
        if self._has_ordered_progress:
            self._live.request_progress()
        elif self._has_ordered_progress is None:
            self._fetch_version()
        self._set_timer("refresh", REFRESH_S, self._refresh)

    def on_upstream_progress(
        self, upstream_stream: UpstreamWatchStream, covered: int, revision: int, header: bytes
    ) -> None:
        if upstream_stream is not self._live:
            return
        if revision < self._progress_revision:
            return  # this member lags behind the previous one; another response will follow
        self._progress_revision = revision
        has_newer_waiter = False
        for stream, (_, sent_before) in list(self._waiting.items()):
            if sent_before >= covered:
                has_newer_waiter = True
            elif stream.is_complete(revision):
                del self._waiting[stream]
                stream.send_progress(header)
        if has_newer_waiter:
            self._restart_progress_requests()  # the others wait for the timer: they are behind

    # Upstream streams.

    def _open_stream(self, upstream_stream: UpstreamWatchStream) -> UpstreamStream:
        return self._shared.upstream.open(WATCH, upstream_stream, self.metadata)

    def on_upstream_message(self, upstream_stream: UpstreamWatchStream) -> None:
        self._backoffs_s[upstream_stream] = RETRY_MIN_S

    def on_upstream_lost(self, upstream_stream: UpstreamWatchStream, code: int, text: str) -> None:
        if self._closed:
            return
        if is_permanent_error(code, text) or text == errors.NO_LEADER.message:
            self._end_streams(code, text)
            return
        self._has_ordered_progress = None
        if upstream_stream is self._live:
            self._waiting = {stream: (deadline, 0) for stream, (deadline, _) in self._waiting.items()}
        self._set_timer(
            f"line {id(upstream_stream)}", self._backoffs_s[upstream_stream], lambda: self._reopen(upstream_stream)
        )
        self._backoffs_s[upstream_stream] = min(self._backoffs_s[upstream_stream] * 2, RETRY_MAX_S)

    def on_login_needed(self) -> None:
        self._end_streams(*LOGIN_NEEDED)

    def _reopen(self, upstream_stream: UpstreamWatchStream) -> None:
        if (
            upstream_stream.watches or (self._needs_leader and upstream_stream is self._live)
        ) and not upstream_stream.is_open:
            upstream_stream.open()
            if upstream_stream is self._behind or self._waiting:
                self._restart_progress_requests()

    def reconnect(self) -> None:
        """Moves the upstream streams to the new active endpoint."""
        self._has_ordered_progress = None
        for upstream_stream in (self._live, self._behind):
            if upstream_stream.is_open:
                upstream_stream.close()
                self._reopen(upstream_stream)

    def _end_streams(self, code: int, text: str) -> None:
        """Closes client streams when the member rejects their credentials or lacks a required leader."""
        for stream in list(self.streams):
            stream.end(code, text)

    def _set_timer(self, name: str, delay_s: float, callback: Callable[[], None]) -> None:
        self._cancel_timer(name)

        def fire() -> None:
            self._timers.pop(name, None)
            callback()

        self._timers[name] = self._shared.call_later(delay_s, fire)

    def _cancel_timer(self, name: str) -> None:
        timer = self._timers.pop(name, None)
        if timer is not None:
            timer.cancel()

    # The `GroupOwner` interface.

    def open_live(self, group: Group, *, exact: bool) -> UpstreamWatch:
        return self._open(self._live, UpstreamWatch(group, None, exact=exact))

    def open_behind(self, cohort: Cohort) -> UpstreamWatch:
        watch = self._open(self._behind, UpstreamWatch(cohort.group, cohort, exact=True))
        if "progress" not in self._timers or self._progress_backoff_s > PROGRESS_MIN_S:
            self._progress_backoff_s = PROGRESS_MIN_S
            self._set_timer("progress", PROGRESS_MIN_S, self._request_progress)
        return watch

    def _open(self, upstream_stream: UpstreamWatchStream, watch: UpstreamWatch) -> UpstreamWatch:
        upstream_stream.create(watch)
        if not upstream_stream.is_open and f"line {id(upstream_stream)}" not in self._timers:
            upstream_stream.open()
        if "refresh" not in self._timers:
            self._set_timer("refresh", REFRESH_S, self._refresh)
        return watch

    def close_upstream(self, watch: UpstreamWatch) -> None:
        (self._live if watch.cohort is None else self._behind).cancel(watch)

    def drop(self, group: Group) -> None:
        if self.groups.get(group.spec) is not group:
            return
        del self.groups[group.spec]
        upstream, group.upstream = group.upstream, None
        if upstream is not None:
            self.close_upstream(upstream)
        group.dispose()

    def count_events(self, events: int, watches: int) -> None:
        if watches > 1:
            self._shared.events_coalesced += events * (watches - 1)

    def reserve_buffer(self, size_bytes: int) -> bool:
        shared = self._shared
        if size_bytes > 0 and shared.buffered_bytes + size_bytes > shared.max_buffered_bytes:
            return False
        shared.buffered_bytes += size_bytes
        return True


def is_permanent_error(code: int, text: str) -> bool:
    """Whether a retry would fail too. A learner's rejection is retried, because the endpoint will change."""
    return code in PERMANENT_CODES and text != errors.NOT_SUPPORTED_FOR_LEARNER.message


def permission_check_txn(ranges: list[Range]) -> bytes:
    """A transaction that requires read permission on the ranges but reads nothing, since no version is below 0. Its
    ranges are serializable, so the member serves it locally."""
    operations = [
        RequestOp(request_range=RangeRequest(key=key, range_end=range_end, limit=1, serializable=True))
        for key, range_end in ranges
    ]
    never: Any = Compare(result=Compare.LESS, target=Compare.VERSION, key=ranges[0][0], version=0)
    return TxnRequest(compare=[never], success=operations).SerializeToString()
