"""Holds the proxy's upstream watches that were created with the same credentials and namespace.

Groups share the *live* upstream stream. Lagging watches use a second one, so they never delay progress responses. A
session exists only while it has upstream watches, whose subscribers may have any credentials.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Protocol

from kvorum import errors
from kvorum.base.backoff import Backoff
from kvorum.base.protocol.methods import WATCH
from kvorum.base.timers import Timer
from kvorum.base.wire.grpc.calls import Fields
from kvorum.errors import Code, Status
from kvorum.proxy.callers.checks import REQUIRE_LEADER
from kvorum.proxy.watch.upstream_stream import UpstreamStream, UpstreamWatch, UpstreamWatchStream

if TYPE_CHECKING:
    from kvorum.proxy.watch.hub import WatchHub

RETRY_BACKOFF: Final = Backoff(0.05, 2.0)
"""Bounds of the exponential backoff for failed streams and calls."""

PROGRESS_BACKOFF: Final = Backoff(0.02, 1.0)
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


def is_permanent_error(code: int, text: str) -> bool:
    """Whether a retry would fail too. A learner's rejection is retried, because the endpoint will change."""
    if code == Code.RESOURCE_EXHAUSTED:
        return "larger than max" in text
    return code in PERMANENT_CODES and text != errors.NOT_SUPPORTED_FOR_LEARNER.message


class ProgressWaiter(Protocol):
    credentials: Fields

    @property
    def is_catching_up(self) -> bool: ...

    def on_progress(self, session: WatchSession, revision: int, header: bytes) -> None:
        """The response to a request that was sent after it began to wait. It waits on until it removes itself."""

    def on_progress_timeout(self) -> None: ...


class WatchSession:
    """With REQUIRE_LEADER as its credentials, a session has no watches but keeps its live stream open: the end of that
    stream reports the loss of the leader (PX17)."""

    def __init__(self, hub: WatchHub, key: tuple[Fields, object]) -> None:
        self._hub = hub
        self.key, self.credentials = key, key[0]
        self._closed = False
        self._timers: dict[str, Timer] = {}
        self._live = UpstreamWatchStream(self, self._open_stream)
        self._behind = UpstreamWatchStream(self, self._open_stream)
        self._backoffs_s = {self._live: RETRY_BACKOFF.first_s, self._behind: RETRY_BACKOFF.first_s}
        self._waiting: dict[ProgressWaiter, tuple[float, int]] = {}
        """Waiters for progress: (deadline, progress requests already sent on the live stream)."""
        self._progress_revision = 0
        self._progress_backoff_s = PROGRESS_BACKOFF.first_s
        self._reopen(self._live)

    def close(self) -> None:
        self._closed = True
        self._live.dispose()
        self._behind.dispose()
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        waiting, self._waiting = self._waiting, {}
        for waiter in waiting:
            waiter.on_progress_timeout()

    @property
    def upstream_watches(self) -> int:
        return len(self._live.watches) + len(self._behind.watches)

    # Upstream watches.

    def create(self, watch: UpstreamWatch) -> None:
        upstream_stream = self._live if watch.cohort is None else self._behind
        upstream_stream.create(watch)
        if not upstream_stream.is_open and f"line {id(upstream_stream)}" not in self._timers:
            upstream_stream.open()
        if "refresh" not in self._timers:
            self._set_timer("refresh", REFRESH_S, self._refresh)
        is_backing_off = self._progress_backoff_s > PROGRESS_BACKOFF.first_s
        if watch.cohort is not None and ("progress" not in self._timers or is_backing_off):
            self._progress_backoff_s = PROGRESS_BACKOFF.first_s
            self._set_timer("progress", PROGRESS_BACKOFF.first_s, self._request_progress)

    def cancel(self, watch: UpstreamWatch) -> None:
        (self._live if watch.cohort is None else self._behind).cancel(watch)

    # Progress.

    def await_progress(self, waiter: ProgressWaiter) -> None:
        self._waiting[waiter] = (self._hub.now() + PROGRESS_TIMEOUT_S, self._live.progress_requests)
        if not self._live.is_progress_pending or "progress" not in self._timers:
            self._restart_progress_requests()

    def remove_waiter(self, waiter: ProgressWaiter) -> None:
        self._waiting.pop(waiter, None)

    def _restart_progress_requests(self) -> None:
        self._progress_backoff_s = PROGRESS_BACKOFF.first_s
        self._request_progress()

    def _request_progress(self) -> None:
        """Requests progress on the upstream streams that need it, until no client is waiting."""
        self._cancel_timer("progress")
        now = self._hub.now()
        for waiter, (deadline, sent_before) in list(self._waiting.items()):
            if deadline >= now or waiter not in self._waiting:
                continue
            if waiter.is_catching_up:
                self._waiting[waiter] = (now + PROGRESS_TIMEOUT_S + PROGRESS_BACKOFF.max_s, sent_before)
            else:
                del self._waiting[waiter]
                waiter.on_progress_timeout()
        if not self._waiting and not self._behind.watches:
            return
        if self._has_ordered_progress():
            if self._waiting:
                self._live.request_progress()
            if any(watch.created_after >= 0 for watch in self._behind.watches):
                self._behind.request_progress()
        self._set_timer("progress", self._progress_backoff_s, self._request_progress)
        self._progress_backoff_s = PROGRESS_BACKOFF.after(self._progress_backoff_s)

    def _has_ordered_progress(self) -> bool:
        """Queries the version if it is not known."""
        version = self._hub.version
        if version.has_ordered_progress is None:
            version.fetch(self.credentials, self._on_version)
            if self._waiting:  # the session's own token may have expired
                version.fetch(next(reversed(self._waiting)).credentials, self._on_version)
        return bool(version.has_ordered_progress)

    def _on_version(self) -> None:
        if not self._closed and self._hub.version.has_ordered_progress:
            self._restart_progress_requests()

    def _refresh(self) -> None:
        """Advances the groups' positions while there are no events."""
        if self._has_ordered_progress():
            self._live.request_progress()
        self._set_timer("refresh", REFRESH_S, self._refresh)

    def on_upstream_progress(
        self, upstream_stream: UpstreamWatchStream, covered: int, revision: int, header: bytes
    ) -> None:
        """All watches created before progress request `covered` are complete up to the revision."""
        if upstream_stream is not self._live:
            return
        if revision < self._progress_revision:
            return  # this member lags behind the previous one; another response will follow
        self._progress_revision = revision
        self._hub.progress_revision = max(self._hub.progress_revision, revision)
        has_newer_waiter = False
        for waiter, (_, sent_before) in list(self._waiting.items()):
            if sent_before >= covered:
                has_newer_waiter = True
            elif waiter in self._waiting:
                waiter.on_progress(self, revision, header)
        if has_newer_waiter:
            self._restart_progress_requests()  # the others wait for the timer: they are behind

    # Upstream streams.

    def _open_stream(self, upstream_stream: UpstreamWatchStream) -> UpstreamStream:
        return self._hub.upstream.open(WATCH, upstream_stream, self.credentials)

    def on_upstream_message(self, upstream_stream: UpstreamWatchStream) -> None:
        """A message arrived, so the stream is healthy."""
        self._backoffs_s[upstream_stream] = RETRY_BACKOFF.first_s

    def on_upstream_lost(self, upstream_stream: UpstreamWatchStream, code: int, text: str) -> None:
        if self._closed:
            return
        backoff_s = self._backoffs_s[upstream_stream]
        self._set_timer(f"line {id(upstream_stream)}", backoff_s, lambda: self._reopen(upstream_stream))
        self._backoffs_s[upstream_stream] = RETRY_BACKOFF.after(backoff_s)
        if not is_permanent_error(code, text) and text != errors.NO_LEADER.message:
            self._interrupt(upstream_stream)
        elif self.credentials == REQUIRE_LEADER:
            self._hub.on_leader_lost(Status(code, text))
        else:
            for watch in list(upstream_stream.watches):
                if not watch.closed:
                    watch.group.on_rejected(watch, Status(code, text))

    def _interrupt(self, upstream_stream: UpstreamWatchStream) -> None:
        self._hub.version.reset()
        if upstream_stream is self._live:
            self._waiting = {waiter: (deadline, 0) for waiter, (deadline, _) in self._waiting.items()}
        for watch in list(upstream_stream.watches):
            if not watch.closed:
                watch.group.on_interrupted(watch)

    def _reopen(self, upstream_stream: UpstreamWatchStream) -> None:
        is_needed = upstream_stream.watches or (self.credentials == REQUIRE_LEADER and upstream_stream is self._live)
        if is_needed and not upstream_stream.is_open:
            for watch in upstream_stream.watches:
                watch.group.auth_round += 1
            upstream_stream.open()
            if upstream_stream is self._behind or self._waiting:
                self._restart_progress_requests()

    def reconnect(self) -> None:
        """Moves the upstream streams to the new active endpoint."""
        for upstream_stream in (self._live, self._behind):
            was_open = upstream_stream.is_open
            upstream_stream.close()
            self._interrupt(upstream_stream)  # also between retries: the previous endpoint authorized those who joined
            if was_open:
                self._reopen(upstream_stream)

    def _set_timer(self, name: str, delay_s: float, callback: Callable[[], None]) -> None:
        self._cancel_timer(name)

        def fire() -> None:
            self._timers.pop(name, None)
            callback()

        self._timers[name] = self._hub.call_later(delay_s, fire)

    def _cancel_timer(self, name: str) -> None:
        timer = self._timers.pop(name, None)
        if timer is not None:
            timer.cancel()
