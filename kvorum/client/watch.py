"""The client's watches, which resume at another member without losing or repeating an event.

Each watch has its own stream, so flow control holds back a slow reader without delaying other watches.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from itertools import groupby
from math import inf
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self

from google.protobuf.message import DecodeError

from kvorum.base.backoff import Backoff
from kvorum.base.protocol.methods import WATCH
from kvorum.base.upstream.replies import unmarshal_error_status
from kvorum.base.wire.grpc.calls import RpcError
from kvorum.client import api, forks, values
from kvorum.client.exceptions import (
    TOKEN_REJECTED,
    Busy,
    Closed,
    Compacted,
    EtcdError,
    RolledBack,
    Timeout,
    Unavailable,
    error_from_status,
)
from kvorum.client.interrupts import reraise_from_signal
from kvorum.client.requests import format_range
from kvorum.client.retry import MAX_LOGINS
from kvorum.client.rollback import is_rolled_back
from kvorum.client.settings import log
from kvorum.client.values import Change, Event
from kvorum.errors import CODE_NAMES, NOT_ACTIVE_MESSAGES, Code
from kvorum.pb import rpc_pb2 as rpc

if TYPE_CHECKING:
    from kvorum.client.interfaces import EventObserver, OpenCall, StreamingCore


BACKOFF: Final = Backoff(0.02, 1.0)
"""The backoff before a stream is reopened: none the first time, then doubled, with jitter."""

MAX_BATCH_CHANGES: Final = 1000
"""The most changes decoded in one batch."""


IDLE_PROBE_S: Final = 5.0
"""A watch that has received nothing for this long requests progress. The response keeps load balancers from closing the
stream, and advances the revision at which the watch resumes, which compaction would otherwise overtake."""

IDLE_PROBE_MAX_FACTOR: Final = 3
"""The interval grows up to this factor while the server ignores the requests, as etcd's proxy does."""

MAX_BUSY_RETRIES: Final = 20
"""How often a watch that resumes is retried at a limit. The server may still count its old stream for some seconds."""

_BROADCAST_WATCH_ID: Final = -1
"""The watch ID in the response to a progress request."""

_PROGRESS_REQUEST: Final = rpc.WatchRequest(progress_request=rpc.WatchProgressRequest()).SerializeToString()

_CODES: Final = {name: code for code, name in CODE_NAMES.items()}


class AsyncWatchReplies:
    """A watch that yields raw responses, and resumes after a lost connection.

    Raises Compacted if its next revision was compacted, RolledBack if the cluster returns at a lower revision, and
    EtcdError if the server rejects it.
    """

    def __init__(
        self,
        core: StreamingCore,
        request: rpc.WatchCreateRequest,
        *,
        progress: bool = False,
        seen: int = 0,
        can_poll: bool = False,
    ) -> None:
        """`progress` includes progress notifications. `seen` is a revision that the cluster is known to have
        reached. With `can_poll`, a watch that resumes raises Busy at once instead of waiting for a limit to pass."""
        self._core = core
        self._can_poll = can_poll
        self._yields_progress = progress
        self._request = rpc.WatchCreateRequest()
        self._request.CopyFrom(request)
        self.tells_previous = request.prev_kv
        """Whether events include previous values."""
        self._request.progress_notify = True  # a quiet watch must know how far it is, or compaction overtakes it
        self.next_revision = request.start_revision
        """The next revision to deliver. A caller of `step` advances it and drops earlier events, which a lagging member
        of some etcd releases sends."""
        self.seen = seen
        self._first_revision = request.start_revision
        self._progress_revision = 0
        """The revision of the last progress notification since the last event."""
        self._confirmed_revision = 0
        """The revision of the notification before that one."""
        self._probe_at = 0.0
        """When to request progress, by the monotonic clock; 0 until the reader waits for the next message."""
        self._probes_without_response = 0
        """Such requests since the last message."""
        self._pending_progress_requests = 0
        self._progress_at = -inf
        """When a progress notification, or the read that replaces one, last arrived, by the monotonic clock."""
        self._call: OpenCall | None = None
        self._backoff_s = 0.0
        self._token_rejections = 0
        self._inactive_error = ""
        """The error of an inactive cluster, if one has rejected the watch since it was last established."""
        self._token: str | None = None
        self._fragments: rpc.WatchResponse | None = None
        """The fragments of a response received so far."""
        self._unbatchable_count = 0
        """This many pending messages must be parsed one by one, since some hold more than events."""
        self._final_error: EtcdError | None = None
        """The error that has closed the watch."""
        self._busy_retries_left = 0
        self._opened_at_revision = 0
        forks.register(self)

    @property
    def revision(self) -> int:
        """All changes up to this revision were delivered."""
        return (
            max(self.next_revision - 1, self._confirmed_revision)
            if self._confirmed_revision
            else self.next_revision - 1
        )

    @property
    def has_more(self) -> bool:
        """Whether another message has already arrived."""
        forks.check()
        call = self._call
        return call is not None and bool(call.pending)

    async def open(self) -> None:
        """Wait until the watch is established: no later change will be missed."""
        forks.check()
        try:
            async with self._core.timeout_after(self._core.timeout_s):
                if not self.next_revision:
                    self.next_revision = self._opened_at_revision = await self._read_revision() + 1
                if self._call is None:
                    await self._reopen()
        except TimeoutError as error:
            reraise_from_signal(error)
            if isinstance(error, EtcdError):
                raise
            raise Unavailable(self._inactive_error or "timed out establishing the watch", Code.UNAVAILABLE) from None

    @property
    def _first_key(self) -> bytes:
        return self._request.key or (b"\0" if self._request.range_end else b"")

    async def _read_revision(self) -> int:
        request = rpc.RangeRequest(key=self._first_key, limit=1, keys_only=True)
        return (await self._core.call(api.RANGE, request)).header.revision

    async def next(self) -> rpc.WatchResponse:
        """The next response, with complete revisions. Raises Closed after `close`. Cancelling it loses nothing."""
        while True:
            reply = await self.step()
            if reply is None:
                continue
            events = reply.events
            if events:
                while events and events[0].kv.mod_revision < self.next_revision:
                    del events[0]
                if not events:
                    continue
                self.next_revision = events[-1].kv.mod_revision + 1
                if (observe := self._core.event_observer) is not None:
                    for event in events:
                        observe(event.kv.mod_revision, len(event.kv.value))
            return reply

    async def within[T](self, wanted: Callable[[], Coroutine[Any, Any, T]], timeout: float | None) -> T:
        """Await it with a timeout. Raises Timeout."""
        try:
            async with self._core.timeout_after(timeout):
                return await wanted()
        except TimeoutError as error:
            reraise_from_signal(error)
            if isinstance(error, EtcdError):
                raise
            raise Timeout("timed out waiting for a watch response", Code.DEADLINE_EXCEEDED) from None

    async def step(self) -> rpc.WatchResponse | None:
        """The next message, or None for an internal one. It may start with delivered events; see `next_revision`."""
        forks.check()
        if self._final_error is not None:
            raise self._final_error
        if self._call is None:
            self._fragments = None
            await self._reopen()
        if not self._probe_at:
            factor = min(self._probes_without_response, IDLE_PROBE_MAX_FACTOR) if self._probes_without_response else 1
            self._probe_at = time.monotonic() + IDLE_PROBE_S * factor
        reply = await self._read(self._probe_at)
        return None if reply is None else self._filter_response(reply)

    async def _probe_idle_stream(self, call: OpenCall) -> None:
        self._probe_at = 0.0
        self._probes_without_response += 1
        try:
            async with self._core.timeout_after(IDLE_PROBE_S):
                await call.send(_PROGRESS_REQUEST)
                # A server ignores progress requests while it is below the watch's start. Behind a proxy, which keeps
                # the stream open while the members restart, that is the only sign of a rollback.
                if self._probes_without_response > 1 and not await self._restart_without_revision(call):
                    await self._check_rollback()
                    self._progress_at = time.monotonic()
        except RolledBack:
            raise
        except (RpcError, EtcdError, TimeoutError) as error:
            reraise_from_signal(error)
            # The next read reports a broken stream. An intact one stays valid, even after its token has expired.
            log().info("probing the quiet watch of %s failed: %r", format_range(self._request), error)

    async def _restart_without_revision(self, call: OpenCall, *, may_log_in: bool = True) -> bool:
        """Replaces a stream that starts just above the cluster's revision with one that starts now. Returns whether it
        has. In a cluster without writes, only the latter gets progress responses, which spare it the periodic reads."""
        if not self._request.start_revision or self.seen != self.revision:
            return False
        request = rpc.WatchCreateRequest()
        request.CopyFrom(self._request)
        request.start_revision = 0
        unused = new_call = await self._core.stream(WATCH)
        token, rejection = self._core.token, ""
        try:
            create = rpc.WatchRequest(create_request=self._core.rewrite_watch_request(request))
            await new_call.send(create.SerializeToString())
            reply = rpc.WatchResponse.FromString(await new_call.read() or b"")
            self.seen = max(self.seen, reply.header.revision)
            _, rejection = parse_cancel_reason(reply.cancel_reason)
            if reply.created and not reply.canceled and reply.header.revision == self.revision and self._call is call:
                self._request, self._probes_without_response = request, 0
                self._call, unused = new_call, call
        except (RpcError, DecodeError) as error:
            rejection = error.text if isinstance(error, RpcError) else ""
            log().info("the quiet watch of %s keeps its stream: %r", format_range(self._request), error)
        finally:
            unused.cancel()
        if rejection in TOKEN_REJECTED and may_log_in and self._core.invalidate_token(token):
            return await self._restart_without_revision(call, may_log_in=False)
        return unused is call

    @property
    def _highest_seen(self) -> int:
        """The highest revision that the cluster is known to have reached. A start revision may be in the future."""
        return max(self.seen, self.revision) if self.next_revision > self._first_revision else self.seen

    async def _check_rollback(self) -> None:
        seen = self._highest_seen
        if await is_rolled_back(partial(self._core.call, api.RANGE), self._request.key, seen):
            raise self._fail(RolledBack.below(seen, format_range(self._request))) from None

    def step_now(self) -> rpc.WatchResponse | None:
        """Like `step`, for messages that have already arrived. Plain responses are concatenated and parsed as one,
        which takes a third of the time."""
        call = self._call
        if call is None:
            return None  # it has just been closed
        if self._unbatchable_count:
            self._unbatchable_count -= 1
        elif len(call.pending) > 1 and self._fragments is None:
            try:
                joined = rpc.WatchResponse.FromString(b"".join(call.pending))
            except DecodeError:
                joined = None
            if joined is not None and not (joined.created or joined.canceled or joined.fragment):
                call.clear_pending()
                return self._filter_response(self._core.rewrite_watch_response(joined))
            self._unbatchable_count = len(call.pending) - 1
        reply = self._parse(call, call.pop())
        return None if reply is None else self._filter_response(reply)

    def _filter_response(self, reply: rpc.WatchResponse) -> rpc.WatchResponse | None:
        """The response to deliver to the caller, if any. Reassembles fragments."""
        self._probe_at = 0.0
        self._probes_without_response = 0
        if not reply.events:
            return None if reply.created else self._on_progress(reply)
        self._progress_revision = self._confirmed_revision = 0
        if self._fragments is not None:
            self._fragments.events.extend(reply.events)
            self._fragments.fragment = reply.fragment
            reply = self._fragments
        self._fragments = reply if reply.fragment else None
        self._backoff_s = 0.0
        return None if reply.fragment else reply

    async def request_progress(self) -> None:
        """Request a progress notification. The server sends it only if the watch has caught up."""
        forks.check()
        call = self._call
        if call is not None:
            self._pending_progress_requests += 1
            await call.send(_PROGRESS_REQUEST)

    def close(self) -> None:
        """End the watch."""
        self._final_error = self._final_error or Closed("the watch is closed", Code.CANCELLED)
        self._core.on_watch_closed()
        self._cancel_stream()

    def go_back(self, revision: int) -> None:
        """Deliver the events from this revision again."""
        self.next_revision = revision or self._opened_at_revision
        self._progress_revision = self._confirmed_revision = 0
        self._cancel_stream()

    @property
    def _may_move(self) -> bool:
        """Whether its stream has nothing left to deliver that a new stream might lack."""
        return not (self.has_more or self._pending_progress_requests or self._final_error)

    def _resume_check(self) -> rpc.RangeRequest:
        """A read that fails if the watch could not resume, because of a compaction or the caller's credentials."""
        return rpc.RangeRequest(key=self._first_key, revision=max(1, self.revision), count_only=True)

    def _move_to(self, core: StreamingCore) -> None:
        """Closes the stream. The next read resumes through another core."""
        self._cancel_stream()
        previous, self._core = self._core, core
        previous.on_watch_closed()

    def forget(self) -> object:
        """Reset in a forked child. Returns the parent's objects, which must not be closed here."""
        call, self._call = self._call, None
        self._unbatchable_count = 0
        return call

    _after_fork = forget

    def _fail_unless_busy(self, error: EtcdError) -> None:
        if not isinstance(error, Busy) or self._can_poll or not self._busy_retries_left:
            raise self._fail(error)
        self._busy_retries_left -= 1

    def _fail(self, error: EtcdError) -> EtcdError:
        self._final_error = self._final_error or error
        self._cancel_stream()
        return self._final_error

    def _cancel_stream(self) -> None:
        forks.check()
        call, self._call = self._call, None
        self._unbatchable_count = 0
        if call is not None:
            call.cancel()

    async def _reopen(self) -> None:
        """Retry until the watch is established or has failed permanently."""
        if not self.next_revision:
            await self.open()
        while self._call is None and self._final_error is None:
            if self._backoff_s:
                await self._core.sleep_with_jitter(self._backoff_s)
            self._backoff_s = BACKOFF.after(self._backoff_s)
            try:
                await self._try_open()
            except Unavailable, Timeout, Busy:
                self._cancel_stream()
                if self._final_error is not None:
                    raise self._final_error from None
            except BaseException:
                self._cancel_stream()  # the create request may not have been sent yet
                raise

    async def _try_open(self) -> None:
        """Makes one attempt; returns without a stream if it should be retried."""
        self._request.start_revision = self.next_revision = self.revision + 1
        self._probe_at = 0.0
        if self._token_rejections > 1:
            # The new token may be from an inactive cluster. A read finds the active one and logs in there.
            await self._read_revision()
        call = self._call = await self._core.stream(WATCH)
        if self._final_error is not None:  # it was closed meanwhile
            self._cancel_stream()
            return
        self._token = self._core.token
        message = rpc.WatchRequest(create_request=self._core.rewrite_watch_request(self._request)).SerializeToString()
        with self._core.expect_response():
            try:
                await call.send(message)
            except RpcError as error:
                self._on_stream_error(error)
                return
            created = await self._read()
        if created is not None:
            if created.header.revision < self._highest_seen:
                await self._check_rollback()
            self.seen = max(self.seen, created.header.revision)

    async def _read(self, probe_at: float | None = None) -> rpc.WatchResponse | None:
        """The next response; None if the stream has closed and must be reopened, or was idle until `probe_at`."""
        call = self._call
        if call is None:
            return None  # it has just been closed
        try:
            message = await call.read(probe_at)
        except TimeoutError as error:
            reraise_from_signal(error)
            await self._probe_idle_stream(call)
            return None
        except RpcError as error:
            self._on_stream_error(error)
            return None
        if message is None:
            self._cancel_stream()
            return None
        return self._parse(call, message)

    def _parse(self, call: OpenCall, message: bytes) -> rpc.WatchResponse | None:
        """Returns None if the response cancels the watch, which must then be reopened."""
        try:
            reply = self._core.rewrite_watch_response(rpc.WatchResponse.FromString(message))
        except DecodeError as error:
            raise self._fail(error_from_status(*unmarshal_error_status(error), call.address)) from None
        if reply.canceled:
            self._on_cancel(reply)
            return None
        if reply.created:
            self._busy_retries_left = MAX_BUSY_RETRIES
            self._token_rejections = 0
            self._inactive_error = ""
        return reply

    def _on_stream_error(self, error: RpcError) -> None:
        """Raise the stream's error unless a new stream could succeed."""
        call = self._call
        self._cancel_stream()
        if self._final_error is not None:
            return
        if error.text in NOT_ACTIVE_MESSAGES:
            self._inactive_error = error.text
        if error.text in TOKEN_REJECTED:
            self._on_token_rejected(error.code, error.text)
        elif self._core.should_fail_over(error.code, error.text):
            if call is not None:
                self._core.avoid(call.address)
        elif error.code not in (Code.INTERNAL, Code.UNKNOWN):
            self._fail_unless_busy(error_from_status(error.code, error.text, call.address if call is not None else ""))

    def _on_cancel(self, reply: rpc.WatchResponse) -> None:
        """The server has canceled the watch, or rejected its creation."""
        self._cancel_stream()
        if reply.compact_revision:
            raise self._fail(Compacted(revision=reply.compact_revision, watched=format_range(self._request)))
        code, text = parse_cancel_reason(reply.cancel_reason)
        if text in TOKEN_REJECTED:
            self._on_token_rejected(code, text)
        elif code != Code.UNAVAILABLE:
            self._fail_unless_busy(error_from_status(code, text or "the server has canceled the watch"))

    def _on_token_rejected(self, code: int, text: str) -> None:
        """A new stream with a new token may help; the old stream keeps its own."""
        self._token_rejections += 1
        if self._token_rejections > MAX_LOGINS or not self._core.invalidate_token(self._token):
            raise self._fail(error_from_status(code, text))

    def _on_progress(self, reply: rpc.WatchResponse) -> rpc.WatchResponse | None:
        """Record a progress notification, and return it if the caller wants it. etcd before 3.5.8 may send one ahead of
        events that it covers, so it counts only when the next one follows with no event between them."""
        self._confirmed_revision = max(self._confirmed_revision, self._progress_revision)
        self._progress_revision = reply.header.revision
        self.seen = max(self.seen, self._progress_revision)
        self._progress_at = time.monotonic()
        self._backoff_s = 0.0
        if reply.watch_id == _BROADCAST_WATCH_ID:
            if not self._pending_progress_requests:
                return None
            self._pending_progress_requests -= 1
        return reply if self._yields_progress else None


def parse_cancel_reason(reason: str) -> tuple[int, str]:
    """(code, text) from the reason for a canceled watch: `rpc error: code = Unauthenticated desc = etcdserver: …`."""
    head, separator, text = reason.partition(" desc = ")
    if not separator:
        return Code.UNKNOWN, reason
    return _CODES.get(head.rpartition(" ")[2], Code.UNKNOWN), text


class _ObservedChanges(deque[Change]):
    """Reports each change when it is taken, which for a slow reader is long after its batch was decoded."""

    def __init__(self, observe: EventObserver) -> None:
        super().__init__()
        self._observe = observe

    def popleft(self) -> Change:
        change = super().popleft()
        for event in change.events:
            self._observe(change.revision, len(event.item.value))
        return change


class AsyncWatch:
    """A watch that yields one revision at a time: `async for change in watch`.

    It is established on entering `async with`, or else at the first iteration.
    """

    def __init__(self, core: StreamingCore, request: rpc.WatchCreateRequest, *, seen: int = 0) -> None:
        self.replies = AsyncWatchReplies(core, request, seen=seen)
        self.ready: deque[Change] = deque() if core.event_observer is None else _ObservedChanges(core.event_observer)
        """Changes that have arrived but were not yet delivered."""

    @property
    def revision(self) -> int:
        """All changes up to this revision were delivered. Another watch can resume with `after=watch.revision`."""
        return self.ready[0].revision - 1 if self.ready else self.replies.revision

    async def __aenter__(self) -> Self:
        await self.replies.open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        """Raises Compacted if undelivered history was compacted: list again, then watch after the list's revision."""
        if not self.ready and not await self.fill():
            raise StopAsyncIteration
        return self.ready.popleft()

    async def fill(self) -> bool:
        """Wait until `ready` has a change. Returns False if the watch is closed."""
        ready, replies = self.ready, self.replies
        try:
            while not ready or (replies.has_more and len(ready) < MAX_BATCH_CHANGES):
                reply = replies.step_now() if replies.has_more else await replies.step()
                if reply is not None:
                    replies.next_revision = append_changes(reply, replies.next_revision, ready, replies.tells_previous)
        except EtcdError as error:  # raised again after the earlier changes are delivered
            if not ready and not isinstance(error, Closed):
                raise
        return bool(ready)

    async def close(self) -> None:
        """Cancel the watch. A waiting iteration stops."""
        self.replies.close()


def append_changes(reply: rpc.WatchResponse, first_revision: int, changes: deque[Change], previous: bool = True) -> int:
    """Groups the events from `first_revision` on by revision, and returns the next revision. `previous`: the events may
    include previous values."""
    events = values.events(reply.events, previous)
    revisions = [event.item.mod_revision for event in events]
    if not revisions:
        return first_revision
    if revisions[0] < first_revision:
        events = [event for event in events if event.item.mod_revision >= first_revision]
        revisions = [event.item.mod_revision for event in events]
    if len(set(revisions)) == len(revisions):  # nearly always: most writes are of one key
        changes.extend(map(Change, revisions, zip(events, strict=False), strict=True))
    else:
        for revision, changed in groupby(events, _revision_of):
            changes.append(Change(revision, tuple(changed)))
    return max(first_revision, revisions[-1] + 1) if revisions else first_revision


def _revision_of(event: Event) -> int:
    return event.item.mod_revision
