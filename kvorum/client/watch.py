"""The client's watches, which resume at another member without losing or repeating an event.

Each watch has its own stream, so flow control holds back a slow reader without delaying other watches.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from itertools import groupby
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from google.protobuf.message import DecodeError

from kvorum.client import api, values
from kvorum.client.exceptions import (
    NOT_ACTIVE,
    TOKEN_REFUSED,
    Busy,
    Closed,
    Compacted,
    EtcdError,
    RolledBack,
    Timeout,
    Unavailable,
    fault,
)
from kvorum.client.requests import to_text
from kvorum.client.rollback import is_rolled_back
from kvorum.client.settings import log
from kvorum.client.transport.replies import unreadable
from kvorum.client.values import Change, Event
from kvorum.errors import CODE_NAMES, Code
from kvorum.methods import WATCH
from kvorum.pb import rpc_pb2 as rpc
from kvorum.wire.calls import RpcError

if TYPE_CHECKING:
    from kvorum.client.interfaces import OpenCall, StreamingCore

T = TypeVar("T")

PAUSE_S: Final = 0.02
PAUSE_MAX_S: Final = 1.0
"""Before a stream is opened again: none the first time, then doubled, with jitter."""

READY_CHANGES: Final = 1000
"""The most changes decoded in one batch."""

LOGINS: Final = 2
"""Consecutive rejected tokens before the watch fails."""

QUIET_S: Final = 5.0
"""A watch that has received nothing for this long requests progress. The response keeps load balancers from closing the
stream, and advances the revision at which the watch resumes, which compaction would otherwise overtake."""

QUIET_BACKOFF: Final = 3
"""The interval grows up to this factor while the server ignores the requests, as etcd's proxy does."""

_WHOLE_STREAM: Final = -1
"""The watch ID in the response to a progress request."""

_PROGRESS_REQUEST: Final = rpc.WatchRequest(progress_request=rpc.WatchProgressRequest()).SerializeToString()

_CODES: Final = {name: code for code, name in CODE_NAMES.items()}


class AsyncWatchReplies:
    """A watch that yields raw responses, and resumes after a lost connection.

    Raises Compacted if its next revision was compacted, RolledBack if the cluster returns at a lower revision, and
    EtcdError if the server rejects it.
    """

    def __init__(
        self, core: StreamingCore, request: rpc.WatchCreateRequest, *, progress: bool = False, seen: int = 0
    ) -> None:
        """`progress` includes progress notifications. `seen` is a revision that the cluster is known to have
        reached."""
        self._core = core
        self._tells_progress = progress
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
        self._reached = 0
        """The revision of the last progress notification since the last event."""
        self._confirmed = 0
        """The revision of the notification before that one."""
        self._quiet_at = 0.0
        """When to request progress, by the monotonic clock; 0 until the reader waits for the next message."""
        self._unanswered = 0
        """Such requests since the last message."""
        self._requested = 0
        """The caller's own progress requests that have no response yet."""
        self._call: OpenCall | None = None
        self._pause_s = 0.0
        self._refusals = 0
        self._rejection = ""
        """The error of an inactive cluster, if one has rejected the watch since it was last established."""
        self._token: str | None = None
        self._held: rpc.WatchResponse | None = None
        """The fragments of a response received so far."""
        self._singly = 0
        """This many pending messages must be parsed one by one, since some hold more than events."""
        self._end: EtcdError | None = None
        """Why there will be no more replies."""

    @property
    def revision(self) -> int:
        """All changes up to this revision were delivered."""
        return max(self.next_revision - 1, self._confirmed) if self._confirmed else self.next_revision - 1

    @property
    def has_more(self) -> bool:
        """Whether another message has already arrived."""
        call = self._call
        return call is not None and bool(call.pending)

    async def open(self) -> None:
        """Wait until the watch is established: no later change will be missed."""
        try:
            async with self._core.within(self._core.timeout_s):
                if not self.next_revision:
                    self.next_revision = await self._read_revision() + 1
                if self._call is None:
                    await self._reopen()
        except TimeoutError as error:
            if isinstance(error, EtcdError):
                raise
            raise Unavailable(self._rejection or "timed out establishing the watch", Code.UNAVAILABLE) from None

    async def _read_revision(self) -> int:
        key = self._request.key or (b"\0" if self._request.range_end else b"")
        return (await self._core.ask(api.RANGE, rpc.RangeRequest(key=key, limit=1, keys_only=True))).header.revision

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
            return reply

    async def within(self, wanted: Callable[[], Coroutine[Any, Any, T]], timeout: float | None) -> T:
        """Await it with a timeout. Raises Timeout."""
        try:
            async with self._core.within(timeout):
                return await wanted()
        except TimeoutError as error:
            if isinstance(error, EtcdError):
                raise
            raise Timeout("timed out waiting for a watch response", Code.DEADLINE_EXCEEDED) from None

    async def step(self) -> rpc.WatchResponse | None:
        """The next message, or None for an internal one. It may start with delivered events; see `next_revision`."""
        if self._end is not None:
            raise self._end
        if self._call is None:
            self._held = None
            await self._reopen()
        if not self._quiet_at:
            factor = min(self._unanswered, QUIET_BACKOFF) if self._unanswered else 1
            self._quiet_at = time.monotonic() + QUIET_S * factor
        reply = await self._read(self._quiet_at)
        return None if reply is None else self._told(reply)

    async def _probe(self, call: OpenCall) -> None:
        """Request progress on a quiet stream."""
        self._quiet_at = 0.0
        self._unanswered += 1
        try:
            async with self._core.within(QUIET_S):
                await call.send(_PROGRESS_REQUEST)
                # A server ignores progress requests while it is below the watch's start. Behind a proxy, which keeps
                # the stream open while the members restart, that is the only sign of a rollback.
                if self._unanswered > 1:
                    await self._check_rollback()
        except RolledBack:
            raise
        except (RpcError, EtcdError, TimeoutError) as error:
            # The next read reports a broken stream. An intact one stays valid, even after its token has expired.
            log().info("probing the quiet watch of %s failed: %r", to_text(self._request), error)

    @property
    def _highest_seen(self) -> int:
        """The highest revision that the cluster is known to have reached. A start revision may be in the future."""
        return max(self.seen, self.revision) if self.next_revision > self._first_revision else self.seen

    async def _check_rollback(self) -> None:
        seen = self._highest_seen
        if await is_rolled_back(partial(self._core.ask, api.RANGE), self._request.key, seen):
            raise self._fail(RolledBack.below(seen, to_text(self._request))) from None

    def step_now(self) -> rpc.WatchResponse | None:
        """Like `step`, for messages that have already arrived. Plain responses are concatenated and parsed as one,
        which takes a third of the time."""
        call = self._call
        if call is None:
            return None  # it has just been closed
        if self._singly:
            self._singly -= 1
        elif len(call.pending) > 1 and self._held is None:
            try:
                joined = rpc.WatchResponse.FromString(b"".join(call.pending))
            except DecodeError:
                joined = None
            if joined is not None and not (joined.created or joined.canceled or joined.fragment):
                call.clear_pending()
                return self._told(self._core.from_watch(joined))
            self._singly = len(call.pending) - 1
        reply = self._parse(call, call.pop())
        return None if reply is None else self._told(reply)

    def _told(self, reply: rpc.WatchResponse) -> rpc.WatchResponse | None:
        """What the caller gets of a reply, if anything."""
        self._quiet_at = 0.0
        self._unanswered = 0
        if not reply.events:
            return None if reply.created else self._progress(reply)
        self._reached = self._confirmed = 0
        if self._held is not None:
            self._held.events.extend(reply.events)
            self._held.fragment = reply.fragment
            reply = self._held
        self._held = reply if reply.fragment else None
        self._pause_s = 0.0
        return None if reply.fragment else reply

    async def request_progress(self) -> None:
        """Request a progress notification. The server sends it only if the watch has caught up."""
        call = self._call
        if call is not None:
            self._requested += 1
            await call.send(_PROGRESS_REQUEST)

    def close(self) -> None:
        """End the watch."""
        self._end = self._end or Closed("the watch is closed", Code.CANCELLED)
        self._core.end()
        self._leave()

    def go_back(self, revision: int) -> None:
        """Deliver the events from this revision again."""
        self.next_revision = revision
        self._reached = self._confirmed = 0
        self._leave()

    def forget(self) -> object:
        """Reset in a forked child. Returns the parent's objects, which must not be closed here."""
        call, self._call = self._call, None
        return call

    def _fail(self, error: EtcdError) -> EtcdError:
        """Fail the watch permanently with this error."""
        self._end = self._end or error
        self._leave()
        return self._end

    def _leave(self) -> None:
        call, self._call = self._call, None
        self._singly = 0
        if call is not None:
            call.cancel()

    async def _reopen(self) -> None:
        """Retry until the watch is established or has failed permanently."""
        if not self.next_revision:
            await self.open()
        while self._call is None and self._end is None:
            if self._pause_s:
                await self._core.pause(self._pause_s)
            self._pause_s = min(max(2 * self._pause_s, PAUSE_S), PAUSE_MAX_S)
            try:
                await self._try_open()
            except (Unavailable, Timeout, Busy):
                self._leave()
                if self._end is not None:
                    raise self._end from None
            except BaseException:
                self._leave()  # it may not have been asked for yet
                raise

    async def _try_open(self) -> None:
        """One try; returns without a stream when it is worth another."""
        self._request.start_revision = self.next_revision = self.revision + 1
        self._quiet_at = 0.0
        if self._refusals > 1:
            # The new token may be from an inactive cluster. A read finds the active one and logs in there.
            await self._read_revision()
        call = self._call = await self._core.stream(WATCH)
        if self._end is not None:  # it was closed meanwhile
            self._leave()
            return
        self._token = self._core.token
        message = rpc.WatchRequest(create_request=self._core.to_watch(self._request)).SerializeToString()
        with self._core.expecting():
            try:
                await call.send(message)
            except RpcError as error:
                self._on_end(error)
                return
            created = await self._read()
        if created is not None:
            if created.header.revision < self._highest_seen:
                await self._check_rollback()
            self.seen = max(self.seen, created.header.revision)

    async def _read(self, probe_at: float | None = None) -> rpc.WatchResponse | None:
        """What comes next; None when the stream has ended and is to be opened again, or was quiet until `probe_at`."""
        call = self._call
        if call is None:
            return None  # it has just been closed
        try:
            message = await call.read(probe_at)
        except TimeoutError:
            await self._probe(call)
            return None
        except RpcError as error:
            self._on_end(error)
            return None
        if message is None:
            self._leave()
            return None
        return self._parse(call, message)

    def _parse(self, call: OpenCall, message: bytes) -> rpc.WatchResponse | None:
        """The reply; None when it ends the stream, which is to be opened again."""
        try:
            reply = self._core.from_watch(rpc.WatchResponse.FromString(message))
        except DecodeError as error:
            raise self._fail(fault(*unreadable(error), call.address)) from None
        if reply.canceled:
            self._on_cancel(reply)
            return None
        if reply.created:
            self._refusals = 0
            self._rejection = ""
        return reply

    def _on_end(self, error: RpcError) -> None:
        """Raise the stream's error unless a new stream could succeed."""
        call = self._call
        self._leave()
        if self._end is not None:
            return
        if error.text in NOT_ACTIVE:
            self._rejection = error.text
        if error.text in TOKEN_REFUSED:
            self._refused(error.code, error.text)
        elif self._core.fails_over(error.code, error.text):
            if call is not None:
                self._core.avoid(call.address)
        elif error.code not in (Code.INTERNAL, Code.UNKNOWN):
            raise self._fail(fault(error.code, error.text, call.address if call is not None else ""))

    def _on_cancel(self, reply: rpc.WatchResponse) -> None:
        """The server has ended the watch, or never began it."""
        self._leave()
        if reply.compact_revision:
            raise self._fail(Compacted(revision=reply.compact_revision, watched=to_text(self._request)))
        code, text = read_reason(reply.cancel_reason)
        if text in TOKEN_REFUSED:
            self._refused(code, text)
        elif code != Code.UNAVAILABLE:
            raise self._fail(fault(code, text or "the server has canceled the watch"))

    def _refused(self, code: int, text: str) -> None:
        """A new stream with a new token may help; the old stream keeps its own."""
        self._refusals += 1
        if self._refusals > LOGINS or not self._core.log_in_again(self._token):
            raise self._fail(fault(code, text))

    def _progress(self, reply: rpc.WatchResponse) -> rpc.WatchResponse | None:
        """Record a progress notification, and return it if the caller wants it. etcd before 3.5.8 may send one ahead of
        events that it covers, so it counts only when the next one follows with no event between them."""
        self._confirmed = max(self._confirmed, self._reached)
        self._reached = reply.header.revision
        self.seen = max(self.seen, self._reached)
        self._pause_s = 0.0
        if reply.watch_id == _WHOLE_STREAM:
            if not self._requested:
                return None
            self._requested -= 1
        return reply if self._tells_progress else None


def read_reason(reason: str) -> tuple[int, str]:
    """(code, text) from the reason for a canceled watch: `rpc error: code = Unauthenticated desc = etcdserver: …`."""
    head, mark, text = reason.partition(" desc = ")
    if not mark:
        return Code.UNKNOWN, reason
    return _CODES.get(head.rpartition(" ")[2], Code.UNKNOWN), text


class AsyncWatch:
    """A watch that yields one revision at a time: `async for change in watch`.

    It is established on entering `async with`, or else at the first iteration.
    """

    def __init__(self, core: StreamingCore, request: rpc.WatchCreateRequest, *, seen: int = 0) -> None:
        self.replies = AsyncWatchReplies(core, request, seen=seen)
        self.ready: deque[Change] = deque()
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
            while not ready or (replies.has_more and len(ready) < READY_CHANGES):
                reply = replies.step_now() if replies.has_more else await replies.step()
                if reply is not None:
                    replies.next_revision = changes_of(reply, replies.next_revision, ready, replies.tells_previous)
        except EtcdError as end:  # raised again after the earlier changes are delivered
            if not ready and not isinstance(end, Closed):
                raise
        return bool(ready)

    async def close(self) -> None:
        """Cancel the watch. A waiting iteration stops."""
        self.replies.close()


def changes_of(reply: rpc.WatchResponse, first: int, into: deque[Change], previous: bool = True) -> int:
    """The events of a reply by revision, from `first` on; gives the revision after them. `previous`: they may say what
    was there before."""
    events = values.events(reply.events, previous)
    revisions = [event.item.mod_revision for event in events]
    if not revisions:
        return first
    if revisions[0] < first:
        events = [event for event in events if event.item.mod_revision >= first]
        revisions = [event.item.mod_revision for event in events]
    if len(set(revisions)) == len(revisions):  # nearly always: most writes are of one key
        into.extend(map(Change, revisions, zip(events, strict=False)))
    else:
        for revision, changed in groupby(events, _revision_of):
            into.append(Change(revision, tuple(changed)))
    return max(first, revisions[-1] + 1) if revisions else first


def _revision_of(event: Event) -> int:
    return event.item.mod_revision
