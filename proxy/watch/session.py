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
from kvorum.client.transport.replies import read_as
from kvorum.client.transport.upstream import PATIENCE_S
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
from kvorum.proxy.terms import Terms
from kvorum.proxy.watch.batch import header_field
from kvorum.proxy.watch.cohort import Cohort
from kvorum.proxy.watch.group import ALL_KEPT_BYTES, Group
from kvorum.proxy.watch.spec import Spec, refusal_text
from kvorum.proxy.watch.upstream_stream import UpstreamStream, UpstreamWatch, UpstreamWatchStream
from kvorum.proxy.watch.versions import keeps_progress_promise, version_of
from kvorum.timers import CallLater, CallSoon, Timer
from kvorum.wire.calls import CallHandler, Fields

if TYPE_CHECKING:
    from kvorum.proxy.watch.stream import WatchStream


MOST_ASKS: Final = 2000
"""Creates and cancels handled per event loop iteration (5 ms)."""
MOST_RANGES: Final = 1000
RANGES_OF_TXN: Final = 100
"""Below the 128 operations that a member allows by default."""

RETRY_FIRST_S: Final = 0.05
RETRY_MOST_S: Final = 2.0
"""Bounds of the exponential backoff for failed streams and calls."""

PROGRESS_FIRST_S: Final = 0.02
PROGRESS_MOST_S: Final = 1.0
"""Bounds of the exponential backoff between progress requests while a client waits."""
PROGRESS_TIMEOUT_S: Final = 1.0
"""A client's progress request is dropped after this time (WP6), unless its stream is behind."""
REFRESH_S: Final = 10.0
"""Interval of background progress requests, which keep the groups' positions ahead of compaction."""

REFUSALS: Final = frozenset(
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
    """The upstream interface that watch sessions need."""

    def open(self, path: str, handler: CallHandler, metadata: Fields, /) -> UpstreamStream: ...


class SessionContext:
    """State shared by all watch sessions of a worker."""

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
        self.terms = Terms()
        self.kept_bytes = 0
        self.max_kept_bytes = ALL_KEPT_BYTES
        self.watches = 0
        """The number of client watches."""
        self.events_coalesced = 0
        """Events delivered to clients without another copy from the member."""


class RequestKind(Enum):
    """The kind of a queued watch request."""

    CREATE = auto()
    CANCEL = auto()
    REFUSE = auto()
    PROGRESS = auto()


class QueuedRequest:
    """A client's watch request, queued to be handled in order."""

    __slots__ = ("given_up", "group", "id_field", "key_range", "kind", "reason", "size_bytes", "start", "stream")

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
        self.given_up = False
        """Whether the create was canceled before its response."""


Checked = tuple[bytes, int] | Status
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
        self._asks: deque[QueuedRequest] = deque()
        self._batch: list[QueuedRequest] = []
        self._checked: dict[Range, Checked] = {}
        self._open_checks = 0
        self._armed = False
        self._closed = False
        self._timers: dict[str, Timer] = {}
        self._live = UpstreamWatchStream(self, self._open_stream)
        self._behind = UpstreamWatchStream(self, self._open_stream)
        self._pauses = {self._live: RETRY_FIRST_S, self._behind: RETRY_FIRST_S}
        self._check_pause_s = RETRY_FIRST_S
        self._waiting: dict[WatchStream, tuple[float, int]] = {}
        """Streams that await progress: (deadline, progress requests already sent on the live stream)."""
        self._told = 0
        """The greatest revision of a progress reply."""
        self._reached = 0
        """A revision that the cluster had reached before the current checks were sent."""
        self._progress_pause_s = PROGRESS_FIRST_S
        self._answers_progress: bool | None = None
        """Whether the member orders progress responses after events; None if not known yet."""
        self._learning = False
        self._needs_leader = False

    # Client streams.

    def group(self, spec: Spec) -> Group:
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

    def ask(self, ask: QueuedRequest) -> None:
        """Queues a request."""
        self._asks.append(ask)
        if not self._armed and not self._batch:
            self._armed = True
            self._shared.call_soon(self._next_batch)

    def remove(self, stream: WatchStream) -> None:
        """Removes a closed stream."""
        self.streams.pop(stream, None)
        self._waiting.pop(stream, None)

    def close(self) -> None:
        """Closes the session after its last stream."""
        self._closed = True
        self._live.dispose()
        self._behind.dispose()
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        for group in list(self.groups.values()):
            self.drop(group)
        self._asks.clear()
        self._batch.clear()

    @property
    def upstream_watches(self) -> int:
        """The number of upstream watches."""
        return len(self._live.watches) + len(self._behind.watches)

    # Batched creates and cancels.

    def _next_batch(self) -> None:
        self._armed = False
        if self._closed or self._batch or not self._asks:
            return
        asks, batch = self._asks, self._batch
        ranges: dict[Range, None] = {}
        spare: Range | None = None
        while asks and len(batch) < MOST_ASKS and len(ranges) < MOST_RANGES:
            ask = asks.popleft()
            batch.append(ask)
            if ask.kind in (RequestKind.CREATE, RequestKind.REFUSE):
                assert ask.key_range is not None
                ranges[ask.key_range] = None
            elif ask.key_range is not None:
                spare = ask.key_range
        if not ranges and spare is not None:
            ranges[spare] = None
        self._checked.clear()
        self._reached = max([self._told, *(ask.group.position for ask in batch if ask.group is not None)])
        wanted = list(ranges)
        if not wanted:
            self._answer_batch()
        for at in range(0, len(wanted), RANGES_OF_TXN):
            self._check(wanted[at : at + RANGES_OF_TXN])

    def _check(self, ranges: list[Range]) -> None:
        """Queries the revision and the caller's read permission for the ranges."""
        self._open_checks += 1
        self._send_check(ranges)

    def _send_check(self, ranges: list[Range]) -> None:
        done = read_as(TxnResponse, partial(self._on_checked, ranges))
        self._shared.upstream.call(TXN, check_message(ranges), done, self.metadata, PATIENCE_S)

    def _on_checked(self, ranges: list[Range], code: int, text: str, reply: TxnResponse) -> None:
        if self._closed:
            return
        refused = is_refusal(code, text)
        if code and not refused:
            if text == errors.NO_LEADER.message or (code, text) in errors.NOT_ACTIVE:
                self._end_streams(code, text)
                return
            self._later(f"check {id(ranges)}", self._check_pause_s, lambda: self._send_check(ranges))
            self._check_pause_s = min(self._check_pause_s * 2, RETRY_MOST_S)
            return
        self._check_pause_s = RETRY_FIRST_S
        if code and len(ranges) > 1:
            for one in ranges:  # one is denied, or there are too many for a transaction
                self._check([one])
        elif code:
            self._checked[ranges[0]] = Status(code, text)
        else:
            checked = (header_field(reply.header), reply.header.revision)
            self.header = checked[0]
            self._checked.update(dict.fromkeys(ranges, checked))
            if reply.header.revision < self._reached:
                self._check_restored(ranges[0][0], self._reached)
        self._open_checks -= 1
        if not self._open_checks:
            self._answer_batch()

    def _check_restored(self, key: bytes, reached: int) -> None:
        """The member is behind what this session has seen. A linearizable read tells lag from a restore, after which
        the groups' positions would hide new events."""

        def done(code: int, _text: str, reply: RangeResponse) -> None:
            if not code and reply.header.revision < reached:
                self._end_streams(*RESTORED)

        request = RangeRequest(key=key, count_only=True).SerializeToString()
        self._shared.upstream.call(RANGE, request, read_as(RangeResponse, done), self.metadata, PATIENCE_S)

    def _learn_header(self) -> None:
        """Fetches a header before any check has succeeded: the Go client requires one even in a rejection."""

        def done(_code: int, _text: str, status: StatusResponse) -> None:
            if not self._closed:
                self.header = header_field(status.header)
                self._answer_batch()

        self._shared.upstream.call(STATUS, b"", read_as(StatusResponse, done), self.metadata, PATIENCE_S)

    def _answer_batch(self) -> None:
        if not self.header:
            self._learn_header()
            return
        self.header = self._shared.terms.raised(self.header)
        for ask in self._batch:
            stream = ask.stream
            if ask.kind is RequestKind.CREATE:
                self._answer_create(ask)
            elif not stream.ended:
                if ask.kind is RequestKind.CANCEL:
                    stream.answer_cancel(self.header, ask.id_field)
                elif ask.kind is RequestKind.REFUSE:
                    assert ask.key_range is not None
                    checked = self._checked[ask.key_range]  # a permission error takes precedence (W25)
                    reason = refusal_text(*checked) if isinstance(checked, Status) else ask.reason
                    stream.answer_refused(self.header, reason)
                else:
                    self._want_progress(stream)
            stream.settle(ask.size_bytes)
        self._batch.clear()
        if self._asks and not self._armed:
            self._armed = True
            self._shared.call_soon(self._next_batch)

    def _answer_create(self, ask: QueuedRequest) -> None:
        stream, group = ask.stream, ask.group
        assert group is not None and ask.key_range is not None
        checked = self._checked[ask.key_range]
        if stream.ended:
            group.release_users(1)
        elif isinstance(checked, Status):
            stream.answer_denied(ask, self.header, checked)
            group.release_users(1)
        else:
            header, revision = checked
            stream.answer_created(ask, header)
            if ask.given_up or stream.ended:
                group.release_users(1)
            else:
                if not group.position:
                    group.begin(revision)
                group.join(stream, ask.id_field, ask.start or revision + 1)
        group.release()

    # Progress.

    def _want_progress(self, stream: WatchStream) -> None:
        """Handles a client's progress request."""
        if len(stream.watches) > len(stream.asked):  # no response without an established watch (WP7)
            self._waiting[stream] = (self._shared.now() + PROGRESS_TIMEOUT_S, self._live.requests)
            if not self._live.is_asking or "progress" not in self._timers:
                self._ask_progress_soon()

    def _ask_progress_soon(self) -> None:
        self._progress_pause_s = PROGRESS_FIRST_S
        self._ask_progress()

    def _ask_progress(self) -> None:
        """Requests progress on the upstream streams that need it, until no client is waiting."""
        self._drop_timer("progress")
        if self._waiting:
            now = self._shared.now()
            for stream in [one for one, (until, _) in self._waiting.items() if until < now]:
                _, asked_after = self._waiting.pop(stream)
                if stream.is_catching_up:
                    self._waiting[stream] = (now + PROGRESS_TIMEOUT_S + PROGRESS_MOST_S, asked_after)
                else:
                    stream.on_progress_timeout()
        behind = any(watch.created_after >= 0 for watch in self._behind.watches)
        if not self._waiting and not self._behind.watches:
            return
        if self._answers_progress is None:
            self._learn_version()
        elif self._answers_progress:
            if self._waiting:
                self._live.ask_progress()
            if behind:
                self._behind.ask_progress()
        self._later("progress", self._progress_pause_s, self._ask_progress)
        self._progress_pause_s = min(self._progress_pause_s * 2, PROGRESS_MOST_S)

    def _learn_version(self) -> None:
        if self._learning:
            return
        self._learning = True

        def done(code: int, _text: str, status: StatusResponse) -> None:
            self._learning = False
            if not self._closed and not code:
                self._answers_progress = keeps_progress_promise(version_of(status))
                self._ask_progress_soon()

        self._shared.upstream.call(STATUS, b"", read_as(StatusResponse, done), self.metadata, PATIENCE_S)

    def _refresh(self) -> None:
        """Advances the groups' positions while there are no events."""
        if self._answers_progress:
            self._live.ask_progress()
        elif self._answers_progress is None:
            self._learn_version()
        self._later("refresh", REFRESH_S, self._refresh)

    def on_upstream_progress(self, line: UpstreamWatchStream, covered: int, revision: int, header: bytes) -> None:
        if line is not self._live:
            return
        if revision < self._told:
            return  # this member lags behind the previous one; another response will follow
        self._told = revision
        asked_since = False
        for stream, (_, asked_after) in list(self._waiting.items()):
            if asked_after >= covered:
                asked_since = True
            elif stream.is_complete(revision):
                del self._waiting[stream]
                stream.answer_progress(header)
        if asked_since:
            self._ask_progress_soon()  # the others wait for the timer: they are behind

    # Upstream streams.

    def _open_stream(self, line: UpstreamWatchStream) -> UpstreamStream:
        return self._shared.upstream.open(WATCH, line, self.metadata)

    def on_upstream_message(self, line: UpstreamWatchStream) -> None:
        self._pauses[line] = RETRY_FIRST_S

    def on_upstream_lost(self, line: UpstreamWatchStream, code: int, text: str) -> None:
        if self._closed:
            return
        if is_refusal(code, text) or text == errors.NO_LEADER.message:
            self._end_streams(code, text)
            return
        self._answers_progress = None
        if line is self._live:
            self._waiting = {stream: (until, 0) for stream, (until, _) in self._waiting.items()}
        self._later(f"line {id(line)}", self._pauses[line], lambda: self._reopen(line))
        self._pauses[line] = min(self._pauses[line] * 2, RETRY_MOST_S)

    def on_login_needed(self) -> None:
        self._end_streams(*LOGIN_NEEDED)

    def _reopen(self, line: UpstreamWatchStream) -> None:
        if (line.watches or (self._needs_leader and line is self._live)) and not line.is_open:
            line.open()
            if line is self._behind or self._waiting:
                self._ask_progress_soon()

    def move(self) -> None:
        """Moves the upstream streams to the new active endpoint."""
        self._answers_progress = None
        for line in (self._live, self._behind):
            if line.is_open:
                line.close()
                self._reopen(line)

    def _end_streams(self, code: int, text: str) -> None:
        """Closes client streams when the member rejects their credentials or lacks a required leader."""
        for stream in list(self.streams):
            stream.end(code, text)

    def _later(self, name: str, delay_s: float, callback: Callable[[], None]) -> None:
        """Sets or replaces a named timer."""
        self._drop_timer(name)

        def fire() -> None:
            self._timers.pop(name, None)
            callback()

        self._timers[name] = self._shared.call_later(delay_s, fire)

    def _drop_timer(self, name: str) -> None:
        timer = self._timers.pop(name, None)
        if timer is not None:
            timer.cancel()

    # The `GroupOwner` interface.

    def open_live(self, group: Group, *, exact: bool) -> UpstreamWatch:
        return self._open(self._live, UpstreamWatch(group, None, exact=exact))

    def open_behind(self, cohort: Cohort) -> UpstreamWatch:
        watch = self._open(self._behind, UpstreamWatch(cohort.group, cohort, exact=True))
        if "progress" not in self._timers or self._progress_pause_s > PROGRESS_FIRST_S:
            self._progress_pause_s = PROGRESS_FIRST_S
            self._later("progress", PROGRESS_FIRST_S, self._ask_progress)
        return watch

    def _open(self, line: UpstreamWatchStream, watch: UpstreamWatch) -> UpstreamWatch:
        line.create(watch)
        if not line.is_open and f"line {id(line)}" not in self._timers:
            line.open()
        if "refresh" not in self._timers:
            self._later("refresh", REFRESH_S, self._refresh)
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

    def keep(self, size_bytes: int) -> bool:
        shared = self._shared
        if size_bytes > 0 and shared.kept_bytes + size_bytes > shared.max_kept_bytes:
            return False
        shared.kept_bytes += size_bytes
        return True


def is_refusal(code: int, text: str) -> bool:
    """Whether a retry would fail too. A learner's rejection is retried, because the endpoint will change."""
    return code in REFUSALS and text != errors.NOT_SUPPORTED_FOR_LEARNER.message


def check_message(ranges: list[Range]) -> bytes:
    """A transaction that requires read permission on the ranges but reads nothing, since no version is below 0. Its
    ranges are serializable, so the member serves it locally."""
    operations = [
        RequestOp(request_range=RangeRequest(key=key, range_end=range_end, limit=1, serializable=True))
        for key, range_end in ranges
    ]
    never: Any = Compare(result=Compare.LESS, target=Compare.VERSION, key=ranges[0][0], version=0)
    return TxnRequest(compare=[never], success=operations).SerializeToString()
