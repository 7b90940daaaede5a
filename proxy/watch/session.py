"""Runs one of the proxy's upstream Watch streams: reopens it, and requests progress for those who wait.

A member reports progress only while all watches of a stream are synced, so no client may keep a shared stream from
that. A catch-up uses a stream of its client, a busy watch moves to one of its own, and creates pause when a response is
late. A session exists only while it has upstream watches, whose subscribers may have any credentials.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Protocol

from kvorum import errors
from kvorum.base.backoff import Backoff
from kvorum.base.protocol.access_losses import decode_losses
from kvorum.base.protocol.methods import WATCH
from kvorum.base.timers import Timer
from kvorum.base.wire.grpc.calls import CallHandler, ClientStream, Fields, ignore
from kvorum.errors import Code, Status
from kvorum.proxy.callers.checks import REQUIRE_LEADER
from kvorum.proxy.watch.loss_sweep import LossSweep
from kvorum.proxy.watch.oversized import RENEW_PIN_S
from kvorum.proxy.watch.shards import Shards
from kvorum.proxy.watch.states import UpstreamState
from kvorum.proxy.watch.upstream_stream import Purpose, SessionKey, UpstreamWatch, UpstreamWatchStream

if TYPE_CHECKING:
    from kvorum.proxy.watch.hub import WatchHub

RETRY_BACKOFF: Final = Backoff(0.05, 2.0)
"""Bounds of the exponential backoff for failed streams and calls."""

PROGRESS_BACKOFF: Final = Backoff(0.02, 1.0)
"""Bounds of the exponential backoff between progress requests while a client waits."""
PROGRESS_TIMEOUT_S: Final = 1.0
"""A client's progress request is dropped after this time (WP6), if the cause is one of its own watches."""
REFRESH_S: Final = 10.0
"""Interval of background progress requests, which keep the groups' positions ahead of compaction."""

MAX_HOLD_S: Final = 0.3
"""How long creates pause for a late progress response."""

BUSY_BYTES: Final = 2 << 20
"""After so many events, a shared stream requests progress. If as many precede the response, it is not keeping up."""

MAX_MOVED: Final = 128
"""At most this many watches then move, the busiest first. Thousands can be equally busy."""

QUIET_S: Final = 30.0
"""A watch stays busy for this time after that many events, and for a part of it after fewer."""

BUSY_REFRESH_S: Final = 0.5
"""`REFRESH_S` for evicted watches. Those with few events in an oversized revision return after about this time."""

LEADER_SESSION: Final = SessionKey(REQUIRE_LEADER, None, Purpose.SHARED, None)
"""It has no watches. The end of its stream reports the loss of the leader (PX17)."""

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
    def expects_progress(self) -> bool: ...

    def on_progress(self, session: WatchSession, revision: int, header: bytes) -> None:
        """The response to a request that was sent after it began to wait. It waits on until it removes itself."""

    def on_progress_timeout(self) -> None: ...


class WatchSession:
    def __init__(self, hub: WatchHub, key: SessionKey, shards: Shards | None) -> None:
        self._hub = hub
        self.key = key
        self.next_shard = key._replace(shard=key.shard + 1)
        self.shards = shards
        """None unless it is a shared stream."""
        if shards is not None:
            shards.sessions[self] = None
        self._closed = False
        self._timers: dict[str, Timer] = {}
        self.stream = UpstreamWatchStream(self, self._open_stream, hub.time_share, hub.prefix_shares.get(key.namespace))
        self._backoff_s = RETRY_BACKOFF.first_s
        self._waiting: dict[ProgressWaiter, tuple[float, int]] = {}
        """Waiters for progress: (deadline, progress requests already sent)."""
        self._progress_revision = 0
        self._progress_backoff_s = PROGRESS_BACKOFF.first_s
        self._is_unanswered = False
        """Whether no progress response has arrived since the last request."""
        self._held_after = 0
        """The progress requests that were sent before creates paused."""
        self._received: Counter[int] = Counter()
        """Recent bytes of events, by watch ID."""
        self._received_bytes = 0
        self._reopenings = 0
        """Those that wait in the time share, as behind a pass over its watches. Only the last opens the stream."""
        self._reopen()

    def _open_stream(self, handler: CallHandler) -> ClientStream:
        stream = self._hub.upstream.open(WATCH, handler, self.key.credentials)
        stream.is_bulk = self.key.purpose is Purpose.CATCH_UP
        return stream

    def close(self) -> None:
        self._closed = True
        self.stream.dispose()
        if self.shards is not None:
            self.shards.remove(self)
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        waiting, self._waiting = self._waiting, {}
        for waiter in waiting:
            waiter.on_progress_timeout()

    # Upstream watches.

    def create(self, watch: UpstreamWatch) -> None:
        self.stream.create(watch)
        if not (self.stream.is_open or self._is_reopening_later):
            self.stream.open()
        if watch.cohort is None:
            if "refresh" not in self._timers:
                self._schedule_refresh()
        elif "progress" not in self._timers or self._progress_backoff_s > PROGRESS_BACKOFF.first_s:
            self._progress_backoff_s = PROGRESS_BACKOFF.first_s
            self._set_timer("progress", PROGRESS_BACKOFF.first_s, self._request_progress)

    def on_upstream_events(self, watch_id: int, size_bytes: int) -> None:
        if self.key.purpose is Purpose.BUSY and (watch := self.stream.by_id[watch_id]).busy_until is not None:
            now = self._hub.now()
            watch.busy_until = min(now + QUIET_S, max(now, watch.busy_until) + QUIET_S * size_bytes / BUSY_BYTES)
        if self.key.purpose is not Purpose.SHARED or len(self.stream.watches) < 2:
            return
        self._received[watch_id] += size_bytes
        self._received_bytes += size_bytes
        if self._received_bytes < BUSY_BYTES:
            return
        if self._is_unanswered:
            busiest = self._received.most_common(MAX_MOVED)
            min_bytes = busiest[0][1] // 4
            for busy_id, received_bytes in busiest:
                if received_bytes >= min_bytes:
                    self.stream.move(busy_id)
        self._refresh()
        self._forget_received()

    def on_upstream_losses(self, encoded: bytes) -> None:
        stream = self.stream
        if stream.losses is None:
            stream.losses = LossSweep(stream.watches, self._hub.access.on_losses, self._hub.call_soon)
        stream.losses.add(*decode_losses(encoded))

    def _return_quiet_watches(self, covered: int) -> None:
        """Moves them back to the shared stream, which frees this one for the next busy watch. It follows a progress
        response, so that they resume at a current revision."""
        now = self._hub.now()
        for watch in list(self.stream.watches):
            is_covered = watch.is_created and watch.created_after < covered
            if is_covered and watch.busy_until is not None and watch.busy_until < now:
                self.stream.move(watch.watch_id)

    def _forget_received(self) -> None:
        self._received.clear()
        self._received_bytes = 0

    def renew_pin(self, revision: int) -> None:
        """Keeps the member from compacting a large revision for a few more seconds. Many relays share one request."""
        if (name := f"pin {revision}") not in self._timers:
            self._set_timer(name, RENEW_PIN_S / 2, ignore)
            self.stream.renew_pin(revision)

    # Progress.

    def await_progress(self, waiter: ProgressWaiter) -> None:
        self._waiting[waiter] = (self._hub.now() + PROGRESS_TIMEOUT_S, self.stream.progress_requests)
        is_retry_soon = "progress" in self._timers and self._progress_backoff_s <= 4 * PROGRESS_BACKOFF.first_s
        if not (self._is_unanswered and is_retry_soon):
            self._restart_progress_requests()

    @property
    def has_open_progress_request(self) -> bool:
        """Whether it is a shared stream whose last progress request has had no response yet."""
        return self._is_unanswered and self.key.purpose is Purpose.SHARED

    @property
    def has_waiters(self) -> bool:
        return bool(self._waiting)

    def remove_waiter(self, waiter: ProgressWaiter) -> None:
        self._waiting.pop(waiter, None)

    def release_messages(self) -> None:
        self.stream.release_messages()
        if self.shards is not None:
            self.shards.on_released()

    def _restart_progress_requests(self) -> None:
        self._progress_backoff_s = PROGRESS_BACKOFF.first_s
        self._request_progress()

    def _retry_progress_request(self) -> None:
        """The member drops a request while a create is in flight, which may be always."""
        if self._waiting and self._is_unanswered and "hold" not in self._timers:
            self._held_after = self.stream.progress_requests
            self.stream.hold_creates()
            self._set_timer("hold", MAX_HOLD_S, self.stream.release_creates)
        self._request_progress()

    def _request_progress(self) -> None:
        """Requests progress until no client is waiting and no watch is catching up."""
        self._cancel_timer("progress")
        now = self._hub.now()
        for waiter, (deadline, sent_before) in list(self._waiting.items()):
            if deadline >= now or waiter not in self._waiting:
                continue
            if waiter.expects_progress:
                self._waiting[waiter] = (now + PROGRESS_TIMEOUT_S + PROGRESS_BACKOFF.max_s, sent_before)
            else:
                del self._waiting[waiter]
                waiter.on_progress_timeout()
        if not self._waiting and not (self.key.purpose is Purpose.CATCH_UP and self.stream.watches):
            return
        if self.shards is not None and len(self.shards.sessions) > 1:
            self.shards.request_progress()
        elif self._waiting or any(watch.is_created for watch in self.stream.watches):
            self.send_progress_request()
        self._set_timer("progress", self._progress_backoff_s, self._retry_progress_request)
        self._progress_backoff_s = PROGRESS_BACKOFF.after(self._progress_backoff_s)

    def send_progress_request(self) -> None:
        """Only to a member whose responses can be trusted. It queries the version if that is not known."""
        version = self._hub.version
        if version.has_ordered_progress is None:
            version.fetch(self.key.credentials, self._on_version)
            if self._waiting:  # the session's own token may have expired
                version.fetch(next(reversed(self._waiting)).credentials, self._on_version)
        elif version.has_ordered_progress:
            if not self._is_unanswered:
                self._is_unanswered = True
                self._forget_received()
            self.stream.request_progress()

    def _on_version(self) -> None:
        if not self._closed and self._hub.version.has_ordered_progress:
            self._restart_progress_requests()

    def _refresh(self) -> None:
        """Advances the groups' positions while there are no events."""
        self.send_progress_request()
        self._schedule_refresh()

    def _schedule_refresh(self) -> None:
        may_return = self.key.purpose is Purpose.BUSY and any(
            watch.busy_until is not None or not watch.is_created for watch in self.stream.watches
        )
        self._set_timer("refresh", BUSY_REFRESH_S if may_return and self.stream.is_open else REFRESH_S, self._refresh)

    def on_upstream_progress(self, covered: int, revision: int, header: bytes) -> None:
        """All watches created before progress request `covered` are complete up to the revision."""
        self._is_unanswered = False
        if self.shards is not None:
            self.shards.on_response(self)
        if covered > self._held_after:
            self._cancel_timer("hold")
            self.stream.release_creates()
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
        if self.key.purpose is Purpose.BUSY:
            self._return_quiet_watches(covered)

    # The upstream stream.

    def on_upstream_message(self) -> None:
        """A message arrived, so the stream is healthy."""
        self._backoff_s = RETRY_BACKOFF.first_s

    def on_upstream_lost(self, code: int, text: str) -> None:
        if self._closed:
            return
        self._set_timer("reopen", self._backoff_s, self._schedule_reopening)
        self._backoff_s = RETRY_BACKOFF.after(self._backoff_s)
        if not is_permanent_error(code, text) and text != errors.NO_LEADER.message:
            self._interrupt()
        elif self.key == LEADER_SESSION:
            self._hub.on_leader_lost(Status(code, text))
        else:
            self._pass_over_watches(lambda watch: watch.group.on_rejected(watch, Status(code, text)))

    def _interrupt(self) -> None:
        self._hub.version.reset()
        self._is_unanswered = False
        self._pass_over_watches(lambda watch: watch.group.on_interrupted(watch))

    def _pass_over_watches(self, action: Callable[[UpstreamWatch], None]) -> None:
        """Runs in steps, because all streams to a member end together. To a group whose turn has not come yet, the
        stream only seems to end a little later."""

        def visit(watch: UpstreamWatch) -> None:
            if watch.state is not UpstreamState.CLOSED:
                action(watch)

        self._reopenings += 1
        self._hub.run_for_each(list(self.stream.watches), visit)
        self._hub.time_share.call(self._reopen_if_due)

    def _schedule_reopening(self) -> None:
        self._reopenings += 1
        self._hub.time_share.call(self._reopen_if_due)

    def _reopen_if_due(self) -> None:
        self._reopenings -= 1
        if not (self._closed or self._is_reopening_later):
            self._reopen()

    @property
    def _is_reopening_later(self) -> bool:
        return self._reopenings > 0 or "reopen" in self._timers or self._hub.stop_status is not None

    def _reopen(self) -> None:
        if (self.stream.watches or self.key == LEADER_SESSION) and not self.stream.is_open:
            for watch in self.stream.watches:
                watch.group.begin_auth_round()
            self.stream.open()  # it counts its progress requests from 0 again
            self._waiting = {waiter: (deadline, 0) for waiter, (deadline, _) in self._waiting.items()}
            self._restart_progress_requests()

    def reconnect(self) -> None:
        """Moves the stream to the new active endpoint."""
        self.stream.close()
        self._interrupt()  # also between retries: the previous endpoint authorized those who joined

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
