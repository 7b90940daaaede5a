"""One keyspace's share of the proxy's connection to a cluster, which all keyspaces use.

Its calls in flight are bounded, so that its requests cannot fill the connection, nor its responses the event loop. As
at a member, reads never wait behind writes, nor health probes and logins behind either. Its streams deliver their
messages in time slices.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from math import frexp
from typing import Final

from kvorum.base.protocol.keyspaces import ROUTES, route_of
from kvorum.base.protocol.methods import AUTHENTICATE, HEALTH_CHECK, IDEMPOTENT, TXN
from kvorum.base.protocol.ranges import HEALTH_GETS
from kvorum.base.protocol.request_kinds import is_lock_txn, is_probe, is_read_only_txn, is_release
from kvorum.base.tenancy.time_slices import TimeShare, TimeSlices
from kvorum.base.upstream.interfaces import CLIENT_DENIED, is_denied
from kvorum.base.upstream.upstream import RETRY_TIMEOUT_S, PendingCall, Upstream
from kvorum.base.wire.admission.call_window import CallWindow
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.admission.shedding import AttemptShedder
from kvorum.base.wire.admission.wait_queue import ReadWaitQueue
from kvorum.base.wire.grpc.calls import (
    ClientCall,
    ClientStream,
    Fields,
    PieceConsumer,
    PieceReceiver,
    UnaryDone,
    ignore,
    piece_consumer,
)
from kvorum.errors import CANCELLED_TEXT, Code, Status

WINDOW_CALLS: Final = 384
WINDOW_BYTES: Final = 2 << 20
"""Above a member's windows at weight 1, so that the member always has the next request."""

MAX_BLOCKING_STREAMS: Final = 10_000
MAX_STREAMS: Final = 25_000
"""Of one keyspace; a member accepts 100,000 on the connection. The first limit applies to locks, elections, snapshots
and range streams, and so leaves the rest to watches and keep-alives."""

MAX_SESSION_WAIT_S: Final = 60.0

SWEEP_INTERVAL_S: Final = 0.5

_READS: Final = tuple(sorted(IDEMPOTENT))
_URGENT: Final = (AUTHENTICATE, HEALTH_CHECK)
_PROBE_REQUESTS: Final = (*HEALTH_GETS, b"")
"""Ruling these out is cheaper than finding a path's method."""


def _method_of(path: str) -> str:
    return route_of(path).removeprefix(ROUTES)


def deliver_in_slices(
    share: TimeShare, stream: ClientStream, on_message: Callable[[bytes], None], message: bytes
) -> None:
    """Handles a stream's message. Once the tenant has used its slice, the next ones wait in the stream's window.

    It may resume a stream that the handler has paused, so the handler must expect a further message.
    """
    share.call_now(partial(on_message, message))
    if share.is_exhausted:
        stream.pause_reading()
        share.defer(stream.resume_reading)


class UpstreamShare:
    """`on_rejected` is called for each call that waits in the queue for too long."""

    def __init__(self, upstream: Upstream, slices: TimeSlices, on_rejected: Callable[[], None]) -> None:
        self._upstream = upstream
        self._reads = CallWindow(WINDOW_CALLS, WINDOW_BYTES, ReadWaitQueue)
        self._writes = CallWindow(WINDOW_CALLS, WINDOW_BYTES)
        self._urgent = CallWindow(WINDOW_CALLS, WINDOW_BYTES)
        self._windows = (self._reads, self._writes, self._urgent)
        self._shedders = defaultdict[int, AttemptShedder](AttemptShedder)
        self.on_rejected = on_rejected
        self._loop = asyncio.get_running_loop()
        self._time = TimeShare(slices)
        self._is_sweeping = False

    def call(self, path: str, message: bytes, done: UnaryDone, metadata: Fields, timeout_s: float | None) -> WindowCall:
        """See `Upstream.call`."""
        window = self._window_for(path, message)
        call = WindowCall(self._upstream, window, done, len(message))
        if not window.queue and window.has_capacity():
            call.send(path, message, metadata, timeout_s)
            return call
        queued_at = time.monotonic()

        def resume(error: Status | None) -> None:
            remaining_s = None if timeout_s is None else timeout_s - (time.monotonic() - queued_at)
            if call.is_closed:
                call.finish(Code.CANCELLED, CANCELLED_TEXT, b"")
            elif is_denied(metadata):
                call.finish(*CLIENT_DENIED, b"")
            elif error is None and self._is_shed(path, message, timeout_s, queued_at):
                self.on_rejected()
                call.finish(*reject(Reason.MISSED_DEADLINES), b"")
            elif error is None and (remaining_s is None or remaining_s > 0):
                call.send(path, message, metadata, remaining_s)
            else:
                self.on_rejected()
                call.finish(*(error or reject(Reason.QUEUE_TIMEOUT)), b"")

        # A release, login or health check waits for as long as its client does.
        keeps_session = window is self._urgent or is_release(_method_of(path), message)
        max_wait_s = (timeout_s or MAX_SESSION_WAIT_S) if keeps_session else RETRY_TIMEOUT_S
        window.queue.add(resume, queued_at + max_wait_s, call)
        if not self._is_sweeping:
            self._is_sweeping = True
            self._loop.call_later(SWEEP_INTERVAL_S, self._sweep)
        return call

    def _is_shed(self, path: str, message: bytes, timeout_s: float | None, queued_at: float) -> bool:
        """Whether a call is a lock attempt that has waited for too long. The member cannot see this backlog."""
        if timeout_s is None or not (path.endswith(TXN) and is_lock_txn(message)):
            return False
        now = time.monotonic()
        return not self._shedders[frexp(timeout_s)[1]].admits(timeout_s, now - queued_at, now)

    def _window_for(self, path: str, message: bytes) -> CallWindow:
        if path.endswith(_URGENT) or (message in _PROBE_REQUESTS and is_probe(_method_of(path), message)):
            return self._urgent
        if path.endswith(_READS):
            return self._reads
        # Parsing is left until it matters. The proxy's own permission checks are such transactions.
        is_full = self._writes.queue or not self._writes.has_capacity()
        return self._reads if is_full and is_read_only_txn(path, message) else self._writes

    def _sweep(self) -> None:
        for window in self._windows:
            window.queue.expire(time.monotonic())
        self._is_sweeping = any(window.queue for window in self._windows)
        if self._is_sweeping:
            self._loop.call_later(SWEEP_INTERVAL_S, self._sweep)

    def deliver(self, stream: ClientStream, on_message: Callable[[bytes], None], message: bytes) -> None:
        """`deliver_in_slices`, in the keyspace's time."""
        deliver_in_slices(self._time, stream, on_message, message)


class WindowCall(PieceReceiver):
    """A unary call; the upstream calls it with the outcome."""

    __slots__ = ("_done", "_sent", "_size_bytes", "_upstream", "_window", "is_closed")

    def __init__(self, upstream: Upstream, window: CallWindow, done: UnaryDone, size_bytes: int) -> None:
        self._upstream, self._window = upstream, window
        self._done: UnaryDone = done
        self._size_bytes = size_bytes
        self._sent: PendingCall | None = None
        self.is_closed = False

    def receive_pieces(self, call: ClientCall, size_bytes: int) -> PieceConsumer | None:
        return piece_consumer(self._done, call, size_bytes)

    def send(self, path: str, message: bytes, metadata: Fields, timeout_s: float | None) -> None:
        self._window.enter(self._size_bytes)
        self._sent = self._upstream.call(path, message, self, metadata, timeout_s)

    def abandon(self) -> None:
        self.is_closed = True
        if self._sent is not None:
            self._sent.abandon()

    def finish(self, code: int, text: str, reply: bytes) -> None:
        done, self._done = self._done, ignore  # it may refer to this call, which would be a cycle
        done(code, text, reply)

    def __call__(self, code: int, text: str, reply: bytes) -> None:
        window = self._window
        window.leave(self._size_bytes)
        self.finish(code, text, reply)
        if window.queue:
            window.resume_queued()
