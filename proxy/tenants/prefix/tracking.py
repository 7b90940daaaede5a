"""Tracks the storage usage of proxy tenants that have a key or byte limit, by list and watch.

Each namespace is listed in pages at one revision, then watched; all watches share one stream. After a failover a watch
resumes. The namespace is re-listed after a compaction, or after a restore, since a watch on a future revision would
miss events.

A call that exceeds a limit waits for a *refresh*: a linearizable read gets the current revision, and the refresh
completes when all events up to it are counted. So no call is rejected because of keys that were already deleted through
any proxy. A refresh costs one read and one progress request, and serves all earlier calls.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.protocol.methods import RANGE, WATCH
from kvorum.base.protocol.ranges import FROM_KEY
from kvorum.base.telemetry.log import Logger
from kvorum.base.timers import CallLater, Timer
from kvorum.base.upstream.interfaces import BasicTransport, Stream
from kvorum.base.upstream.login import Login, is_login_error
from kvorum.base.upstream.replies import parsing_callback
from kvorum.base.wire.admission.wait_queue import Resume
from kvorum.pb.rpc_pb2 import (
    RangeRequest,
    RangeResponse,
    WatchCancelRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)
from kvorum.proxy.namespaces_file import Account
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from kvorum.proxy.tenants.prefix.usage import Usage

FIRST_PAGE_KEYS: Final = 16
MAX_PAGE_KEYS: Final = 4096
PAGE_BYTES: Final = 512 << 10
"""The page limit grows while pages are smaller than this, which suits both many keys and large values."""

CALL_TIMEOUT_S: Final = 10.0
RETRY_S: Final = 0.5
TICK_S: Final = 1.0
PROGRESS_S: Final = 0.05
REFRESH_PAUSE_S: Final = 0.02
REFRESH_TIMEOUT_S: Final = 5.0
"""Timeout of a refresh, after which the current counts are used."""


class UsageTracker:
    def __init__(
        self, upstream: BasicTransport, *, call_later: CallLater, now: Callable[[], float], logger: Logger
    ) -> None:
        self._upstream = upstream
        self.call_later = call_later
        self.now = now
        self.logger = logger
        self._by_watch_id: dict[int, UsageWatch] = {}
        self._by_tenant: dict[PrefixTenant, UsageWatch] = {}
        self._next_id = 1
        self.reader = Login(upstream, CALL_TIMEOUT_S, self._on_login_failure)
        """Makes calls with the reader account of the namespaces file."""
        self._stream: Stream | None = None
        self._timer: Timer | None = None
        self._reopening: Timer | None = None
        self._resuming: list[UsageWatch] | None = None
        """Watches that resume once the cluster's revision is known."""
        self._closed = False
        self._login_failure: tuple[str, str] | None = None

    def track(self, tenants: Iterable[PrefixTenant], reader: Account | None) -> None:
        """Track exactly those of these tenants that have limits."""
        self.reader.set_user(*(("", "") if reader is None else (reader.user, reader.password)))
        self._login_failure = None
        limited = {tenant: tenant.usage for tenant in tenants if tenant.usage is not None}
        waiting: list[Resume] = []
        for tenant, usage_watch in list(self._by_tenant.items()):
            if limited.get(tenant) is not usage_watch.usage:
                waiting += usage_watch.stop()
                del self._by_tenant[tenant], self._by_watch_id[usage_watch.watch_id]
        for tenant, usage in limited.items():
            if tenant not in self._by_tenant:
                usage_watch = UsageWatch(self, tenant, usage, self._next_id)
                self._next_id += 1
                self._by_tenant[tenant] = self._by_watch_id[usage_watch.watch_id] = usage_watch
                tenant.on_waiting = self._on_waiting
                usage_watch.start_listing()
        if self._timer is None and self._by_watch_id:
            self._timer = self.call_later(TICK_S, self._tick)
        for retry in waiting:
            retry(None)

    def close(self) -> None:
        self._closed = True
        self.reader.close()
        for usage_watch in self._by_tenant.values():
            for retry in usage_watch.stop():
                retry(errors.STOPPED)
        self._by_tenant.clear()
        self._by_watch_id.clear()
        for timer in (self._timer, self._reopening):
            if timer is not None:
                timer.cancel()
        if self._stream is not None:
            self._stream.cancel()

    def reconnect(self) -> None:
        """Move the stream to the new active endpoint, since the old one may hang."""
        if self._stream is not None:
            self._stream.cancel()

    @property
    def ready(self) -> bool:
        return all(usage_watch.usage.revision is not None for usage_watch in self._by_tenant.values())

    # Used by `UsageWatch`.

    def send(self, request: WatchRequest) -> None:
        if self._closed or self._reopening is not None:
            return
        if self._stream is None:
            self._stream = self._upstream.open(WATCH, _StreamHandler(self), self.reader.token or ())
        self._stream.send(request.SerializeToString())

    def request_progress(self) -> None:
        if self._stream is not None:
            self._stream.send(WatchRequest(progress_request=WatchProgressRequest()).SerializeToString())

    def restart_stream(self) -> None:
        """Replace the stream, for a new token or member."""
        if self._stream is not None:
            stream, self._stream = self._stream, None
            stream.cancel()
        self.reader.token = None
        self.on_stream_end()

    # Responses.

    def on_reply(self, message: bytes) -> None:
        try:
            response = WatchResponse.FromString(message)
        except DecodeError as error:
            self.logger.warn("malformed watch response", error=str(error))
            self.restart_stream()
            return
        if response.watch_id == -1 and not response.created and not response.canceled:
            for usage_watch in self._by_watch_id.values():
                usage_watch.on_progress(response.header.revision)
            return
        target = self._by_watch_id.get(response.watch_id)
        if target is not None:
            target.on_reply(response)
        elif response.watch_id == -1:
            # A create was rejected, and the response does not identify it.
            self.logger.warn("cannot watch the storage usage of tenants", reason=response.cancel_reason)
            self.restart_stream()
        elif not response.canceled:
            self.send(WatchRequest(cancel_request=WatchCancelRequest(watch_id=response.watch_id)))

    def on_stream_end(self) -> None:
        self._stream = self._resuming = None
        for usage_watch in self._by_watch_id.values():
            usage_watch.usage.is_watched = False
        if not self._closed and self._reopening is None:
            self._reopening = self.call_later(RETRY_S, self._reopen)

    def _reopen(self) -> None:
        self._reopening = None
        listed = [usage_watch for usage_watch in self._by_watch_id.values() if usage_watch.usage.revision is not None]
        if listed:
            self._resuming = listed
            listed[0].query_revision(partial(self._resume, listed))

    def _resume(self, usage_watches: list[UsageWatch], code: int, _text: str, reply: RangeResponse) -> None:
        """Resume watches with the cluster's current revision, or retry the query."""
        if self._resuming is not usage_watches:
            return
        self._resuming = None
        if code:
            self.on_stream_end()
            return
        revision = reply.header.revision
        for usage_watch in usage_watches:
            usage_watch.resume(revision)

    def _on_waiting(self, tenant: PrefixTenant) -> None:
        usage_watch = self._by_tenant.get(tenant)
        if usage_watch is not None:
            usage_watch.refresh()

    def _tick(self) -> None:
        self._timer = self.call_later(TICK_S, self._tick)
        now = self.now()
        behind = False
        for usage_watch in self._by_watch_id.values():
            usage_watch.usage.expire(now)
            behind = behind or usage_watch.usage.awaited_revision is not None
        if behind:
            self.request_progress()

    def _on_login_failure(self, user: str, text: str) -> None:
        if (user, text) != self._login_failure:
            self._login_failure = user, text
            self.logger.warn("the reader account of the namespaces file cannot authenticate", user=user, error=text)


class UsageWatch:
    """The list-and-watch loop for one tenant's namespace."""

    def __init__(self, tracker: UsageTracker, tenant: PrefixTenant, usage: Usage, watch_id: int) -> None:
        self._tracker = tracker
        self._tenant = tenant
        self._range = tenant.namespace.interval(FROM_KEY, FROM_KEY)
        self.usage = usage
        self.watch_id = watch_id
        self._stopped = False
        self._refreshing: list[Resume] | None = None  # the calls that wait for this refresh
        self._pausing = False
        self._target: int | None = None
        self._last_error = ""

    def stop(self) -> list[Resume]:
        self._stopped = True
        if self.usage.is_watched:
            self._tracker.send(WatchRequest(cancel_request=WatchCancelRequest(watch_id=self.watch_id)))
        waiting = [*(self._refreshing or ()), *self._tenant.take_waiting()]
        self._refreshing = None
        return waiting

    # Reading.

    def start_listing(self) -> None:
        if not self._stopped:
            self.usage.begin_listing()
            self._request_page(self._range[0], 0, FIRST_PAGE_KEYS)

    def _request_page(self, key: bytes, revision: int, max_keys: int) -> None:
        def done(code: int, text: str, page: RangeResponse) -> None:
            if self._stopped:
                return
            if code:
                self._fail(text)
            else:
                self._on_page(page, revision, max_keys)

        request = RangeRequest(key=key, range_end=self._range[1], limit=max_keys, revision=revision)
        self._tracker.reader.call(RANGE, request.SerializeToString(), parsing_callback(RangeResponse, done))

    def _on_page(self, page: RangeResponse, revision: int, max_keys: int) -> None:
        self.usage.on_page(page.kvs)
        revision = revision or page.header.revision
        if page.more and page.kvs:
            size = page.ByteSize()
            if size < PAGE_BYTES:
                max_keys = min(max_keys * 2, MAX_PAGE_KEYS)
            elif size > 4 * PAGE_BYTES:
                max_keys = max(max_keys // 2, 1)
            self._request_page(page.kvs[-1].key + b"\0", revision, max_keys)
        else:
            self._last_error = ""
            self.usage.end_listing(revision)
            self.watch()
            self._check_refresh()

    def _fail(self, text: str) -> None:
        tracker = self._tracker
        if text != self._last_error:
            self._last_error = text
            if is_login_error(text):
                text += "; the namespaces file's reader, or else --operator-user, must be able to read the namespace"
            tracker.logger.warn("cannot measure a tenant's storage usage", tenant=self._tenant.name, error=text)
        self.usage.mark_unknown()
        tracker.call_later(RETRY_S, self.start_listing)

    # Watching.

    def watch(self) -> None:
        if self._stopped or self.usage.revision is None:
            return
        create = WatchCreateRequest(
            key=self._range[0],
            range_end=self._range[1],
            start_revision=self.usage.revision + 1,
            watch_id=self.watch_id,
            fragment=True,
        )
        self._tracker.send(WatchRequest(create_request=create))

    def query_revision(self, done: Callable[[int, str, RangeResponse], None]) -> None:
        """Query a lower bound of the cluster's revision."""
        request = RangeRequest(key=self._range[0], range_end=self._range[1], count_only=True, limit=1)
        self._tracker.reader.call(RANGE, request.SerializeToString(), parsing_callback(RangeResponse, done))

    def resume(self, revision: int) -> None:
        """Resume after a lost stream, given a recent revision of the cluster."""
        if self._stopped or self.usage.revision is None:
            return
        if revision < self.usage.revision:
            self._tracker.logger.warn("the cluster was restored to an earlier revision", tenant=self._tenant.name)
            self.usage.reset()
            self.start_listing()
        else:
            self.watch()

    def on_reply(self, response: WatchResponse) -> None:
        if response.canceled:
            self.usage.is_watched = False
            if response.compact_revision:
                self.usage.mark_unknown()
                self.start_listing()
            else:
                reason = response.cancel_reason
                self._tracker.logger.warn(
                    "cannot watch a tenant's storage usage", tenant=self._tenant.name, reason=reason
                )
                self._tracker.restart_stream()
            return
        if response.created:
            self.usage.is_watched = True
        events = response.events
        if events:
            # In a historical response the header is ahead of the events; a fragment's last revision is incomplete.
            revision = 0 if response.fragment else events[-1].kv.mod_revision
            self.usage.on_events(events, revision)
            self._check_refresh()
        elif not response.created:
            self.on_progress(response.header.revision)

    def on_progress(self, revision: int) -> None:
        """Handle a progress response, which applies only if the watch existed when it was sent."""
        if self.usage.is_watched:
            self.usage.on_progress(revision)
            self._check_refresh()

    # Refreshes.

    def refresh(self) -> None:
        """Start a refresh for the waiting calls. If one is in progress, they wait for the next."""
        if self._refreshing is not None or self._pausing or self._stopped:
            return
        refreshing = self._tenant.take_waiting()
        if not refreshing:
            return
        self._refreshing = refreshing
        self._target = None
        tracker = self._tracker

        def done(code: int, _text: str, reply: RangeResponse) -> None:
            if self._refreshing is not refreshing:
                return
            if code:
                self._end_refresh(is_current=False)
                return
            self._target = reply.header.revision
            self._await_target()

        def on_timeout() -> None:
            if self._refreshing is refreshing:
                self._end_refresh(is_current=False)

        tracker.call_later(REFRESH_TIMEOUT_S, on_timeout)
        self.query_revision(done)

    def _check_refresh(self) -> None:
        if self._refreshing is not None and self._target is not None and (self.usage.revision or 0) >= self._target:
            self._end_refresh(is_current=True)

    def _await_target(self) -> None:
        refreshing = self._refreshing
        self._check_refresh()
        if self._refreshing is not None and self._refreshing is refreshing:
            self._tracker.request_progress()
            self._tracker.call_later(
                PROGRESS_S, lambda: self._await_target() if self._refreshing is refreshing else None
            )

    def _end_refresh(self, *, is_current: bool) -> None:
        refreshing, self._refreshing = self._refreshing, None
        self._pausing = True  # limits the refreshes that a retrying tenant can cause
        self._tracker.call_later(REFRESH_PAUSE_S, self._end_pause)
        if refreshing:
            self._tenant.resume(refreshing, is_current=is_current)

    def _end_pause(self) -> None:
        self._pausing = False
        self.refresh()


class _StreamHandler:
    def __init__(self, tracker: UsageTracker) -> None:
        self._tracker: UsageTracker | None = tracker

    def on_message(self, message: bytes) -> None:
        if self._tracker is not None:
            self._tracker.on_reply(message)

    def on_end(self, code: int, text: str, trailers: object) -> None:
        tracker, self._tracker = self._tracker, None
        if tracker is not None:
            tracker.on_stream_end()

    def on_writable(self) -> None:
        """The requests are too small to need flow control."""
