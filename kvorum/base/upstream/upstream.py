"""The transport of clients and proxies to a cluster: sends calls to the current endpoint, and fails over.

Reads, and calls that were certainly not sent, are retried at the next endpoint. Other calls in flight at a lost
endpoint fail with UNAVAILABLE, since only the caller knows whether they are idempotent (PX28).
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Callable, Generator, Iterable, Sequence
from contextvars import Context
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError

from kvorum.base.protocol.epochs import SUPERSEDED
from kvorum.base.protocol.methods import IDEMPOTENT as IDEMPOTENT
from kvorum.base.telemetry.log_interface import Log
from kvorum.base.upstream.endpoints import Endpoint, Endpoints, Health, ServiceLevel
from kvorum.base.upstream.interfaces import is_denied
from kvorum.base.upstream.replies import unmarshal_error_status
from kvorum.base.upstream.standby import ActiveClusterSearch, HoldableCall
from kvorum.base.wire.client import Channel
from kvorum.base.wire.client import encode_metadata as encode_metadata
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import NO_MESSAGE_TEXT, CallHandler, ClientStream, Fields, Observer, UnaryDone, ignore
from kvorum.base.wire.limits import ClientLimits
from kvorum.errors import MEMBER_WAITING, NOT_ACTIVE_MESSAGES, NOT_SUPPORTED_FOR_LEARNER, Code

RETRY_TIMEOUT_S: Final = 7.0
"""How long a call is retried: a member's request timeout (P10)."""

LOG_REPEAT_INTERVAL_S: Final = 10.0
"""The minimum interval between identical warnings about an unreachable endpoint."""

RETIRE_GRACE_S: Final = 5.0
"""How long calls may go on at an endpoint that has left the cluster."""

RESET_INTERVAL_S: Final = 0.01
RESET_BURST_S: Final = 5.0
AGED_CALL_S: Final = 2.0
"""A member closes a connection that resets too many young calls. Abandoned calls are reset at this pace, with bursts of
so many seconds' worth, and beyond that only once they are old enough not to count."""


def is_not_serving(text: str) -> bool:
    """Whether the error is from a learner or a waiting member. It has applied nothing, and a voter would serve."""
    return text == NOT_SUPPORTED_FOR_LEARNER.message or text.startswith(MEMBER_WAITING)


class DialOptions(NamedTuple):
    limits: ClientLimits
    tls: ssl.SSLContext | None = None
    """For endpoints whose scheme is not http."""
    tls_by_scheme: ssl.SSLContext | None = None
    """For https endpoints, where `tls` is None."""
    server_name: str | None = None
    authority: str = ""
    observer: Observer | None = None


class PendingCall(HoldableCall):
    __slots__ = ("error_responses", "retry_until", "upstream")

    upstream: Upstream
    retry_until: float
    error_responses: int

    def finish(self, code: int, text: str, trailers: codec.Metadata) -> None:
        if code and text == NOT_SUPPORTED_FOR_LEARNER.message and self.upstream.retry_at_voter(self):
            return
        if code != Code.UNAVAILABLE or self.done is None or not self.upstream.retry_if_safe(self, text):
            super().finish(code, text, trailers)
            self.reply = None  # the timer of `abandon` may retain this call, and no pool counts its response

    def forbid_retry(self) -> None:
        self.pinned = True

    def abandon(self) -> None:
        """The caller needs no response: cancels the call at the member, so that it stops working on it."""
        upstream = self.upstream
        now = upstream.now()
        paid_at = max(upstream.resets_paid_at, now) + RESET_INTERVAL_S
        if paid_at <= now + RESET_BURST_S:
            upstream.resets_paid_at = paid_at
            self._cancel_if_sent()
        else:
            upstream.loop.call_later(AGED_CALL_S, self._cancel_if_sent)

    def _cancel_if_sent(self) -> None:
        if self.connection is not None and self.connection.streams.get(self.id) is self:
            self.channel.cancel(self)


class AwaitableCall(PendingCall):
    """An awaitable unary call. Afterwards `code` and `text` hold its status.

    It acts as a future. An asyncio.Future would cost another event loop iteration and two more objects: a fifth of a
    call's CPU, and a third of a single call's latency.
    """

    __slots__ = ("_asyncio_future_blocking", "_cancelled", "_context", "_wake", "code", "text")

    code: int
    text: str
    _wake: Callable[[AwaitableCall], object]
    _context: Context
    _cancelled: tuple[object, ...] | None
    """The arguments of the CancelledError. anyio recognizes its own cancellations by their message."""

    @property
    def sent(self) -> bool:
        """Whether a server may have acted on it."""
        return self.connection is not None

    @property
    def reply_bytes(self) -> bytes:
        return self.reply or b""

    def finish(self, code: int, text: str, trailers: codec.Metadata) -> None:
        if self.done is None:
            return
        if code == Code.UNAVAILABLE and self.upstream.retry_if_safe(self, text):
            self.upstream.notify_retry(self.path, text)
            return
        self.done = None
        if not code and self.reply is None:
            code, text = Code.INTERNAL, NO_MESSAGE_TEXT
        self.code = code
        self.text = text
        connection = self.connection
        if connection is not None and connection.finished_calls is not None:
            connection.finished_calls.append(self)
        else:
            self.upstream.loop.call_soon(self.resume)

    def resume(self) -> None:
        """Resume the waiting task. Must not be called from another task."""
        self._context.run(self._wake, self)

    # The future protocol.

    def __await__(self) -> Generator[AwaitableCall]:
        self._asyncio_future_blocking = True
        self._cancelled = None
        return iter((self,))  # type: ignore[return-value]  # as good here as a generator, and faster

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return self.upstream.loop

    def add_done_callback(self, wake: Callable[[AwaitableCall], object], *, context: Context) -> None:
        self._wake = wake
        self._context = context

    def result(self) -> None:
        if self._cancelled is not None:
            raise asyncio.CancelledError(*self._cancelled)

    def cancel(self, msg: object = None) -> bool:
        """The task that waits was cancelled: end the call."""
        if self.done is None:
            return False
        self._cancelled = () if msg is None else (msg,)
        self.channel.cancel(self)
        return True


class UpstreamStream(ClientStream):
    """A stream to a member. A message that its handler cannot parse aborts it, since later ones could not be
    trusted."""

    __slots__ = ("endpoint", "upstream")

    endpoint: Endpoint
    upstream: Upstream

    def finish(self, code: int, text: str, trailers: codec.Metadata) -> None:
        if text in NOT_ACTIVE_MESSAGES:
            self.upstream.on_rejection(self.endpoint)
        elif is_not_serving(text):
            self.upstream.avoid(self.endpoint)
        super().finish(code, text, trailers)

    def on_message(self, message: bytes) -> None:
        handler = self.handler
        if handler is not None:
            try:
                handler.on_message(message)
            except DecodeError as error:
                if self.connection is not None:
                    self.connection.abort_call(self, *unmarshal_error_status(error))


class Upstream:
    """Calls to the cluster. Metadata arguments come from `encode_metadata`."""

    serves_any_keyspace = False
    """Whether the state of the default keyspace is irrelevant to the choice of an endpoint."""

    def __init__(
        self,
        endpoints: Endpoints,
        dial_options: DialOptions,
        logger: Log,
    ) -> None:
        self.endpoints = endpoints
        self.dial_options = dial_options
        self.logger = logger
        self.loop = asyncio.get_running_loop()
        self.now: Callable[[], float] = time.monotonic
        """The clock of deadlines. Counted from uvloop's clock, which lags behind this one, they would be early."""
        self._channels: dict[Endpoint, Channel] = {}
        self._endpoint_of: dict[Channel, Endpoint] = {}
        self._listeners: list[Callable[[], None]] = []
        self._retiring: dict[Channel, asyncio.TimerHandle] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._last_errors: dict[Endpoint, tuple[str, float]] = {}
        """Each unreachable endpoint's error, and when it was logged."""
        self._closed = False
        self.alternative: Channel | None = None
        """A connection that serves while the one in use stalls."""
        self.endpoint_changes = 0
        self.interruptions = 0
        """Rises whenever the connection in use is lost or replaced."""
        self.resets_paid_at = 0.0
        self._channel = self.channel(endpoints.current)
        self.search = ActiveClusterSearch(self)

    @property
    def connected(self) -> bool:
        return self._channel.connected

    @property
    def serving(self) -> bool:
        """Whether the current endpoint has no known problem. One that has reconnected counts as healthy."""
        return self.endpoints.serving or (
            self.connected and self.endpoints.health(self.endpoints.current) is Health.DOWN
        )

    def call(
        self,
        path: str,
        message: bytes,
        done: UnaryDone,
        metadata: Fields | None = None,
        timeout_s: float | None = None,
        endpoint: Endpoint | None = None,
    ) -> PendingCall:
        """A unary call; `done` gets (code, text, message), never within this call. With an endpoint it goes only
        there."""
        now = self.now()
        fields = () if metadata is None else metadata
        pending_call = PendingCall(path, fields, None if timeout_s is None else now + timeout_s, message, done)
        self._launch(pending_call, endpoint, now)
        return pending_call

    def call_awaitable(
        self,
        path: str,
        message: bytes,
        metadata: Fields,
        now: float,
        deadline_at: float | None,
        endpoint: Endpoint | None = None,
    ) -> AwaitableCall:
        """The same for a coroutine, which must await it at once. Times are from `now`."""
        pending_call = AwaitableCall(path, metadata, deadline_at, message, ignore)
        self._launch(pending_call, endpoint, now)
        return pending_call

    def open(
        self,
        path: str,
        handler: CallHandler,
        metadata: Fields | None = None,
        timeout_s: float | None = None,
    ) -> ClientStream:
        now = self.now()
        stream = UpstreamStream(path, metadata or (), None if timeout_s is None else now + timeout_s, handler)
        stream.endpoint, stream.upstream = self.endpoints.current, self
        self._channel.launch(stream, now)
        return stream

    def open_elsewhere(
        self, path: str, handler: CallHandler, metadata: Fields, timeout_s: float
    ) -> ClientStream | None:
        """A stream to a member that has passed its last probe and is not in use; None if there is none."""
        channel = self.alternative
        if channel is None:
            healthy = (other for endpoint, other in self._channels.items() if self._is_up(endpoint))
            channel = next((other for other in healthy if other is not self._channel and other.connected), None)
        if channel is None:
            return None
        now = self.now()
        stream = ClientStream(path, metadata, now + timeout_s, handler)
        channel.launch(stream, now)
        return stream

    def flush(self) -> None:
        """Writes pending output now. Optional: it happens in the next event loop iteration anyway."""
        self._channel.flush()

    def add_change_listener(self, listener: Callable[[], None]) -> None:
        self._listeners.append(listener)

    async def close(self) -> None:
        self._closed = True
        self.search.close()
        for timer in self._retiring.values():
            timer.cancel()
        for channel in [*self._channels.values(), *self._retiring]:
            self.close_channel(channel)
        self._retiring.clear()
        self._channels.clear()
        if self._closing:
            await asyncio.wait(self._closing)

    # For health checks and endpoint sync.

    @property
    def channels(self) -> Iterable[Channel]:
        return self._channels.values()

    def channel(self, endpoint: Endpoint) -> Channel:
        channel = self._channels.get(endpoint)
        if channel is None:
            channel = self._channels[endpoint] = self.new_channel(endpoint)
            self._endpoint_of[channel] = endpoint
        return channel

    def descriptors(self) -> list[int]:
        """The file descriptors of all open connections."""
        return [descriptor for channel in {*self._endpoint_of, *self._retiring} for descriptor in channel.descriptors()]

    def new_channel(self, endpoint: Endpoint) -> Channel:
        """A further connection, which the caller passes to `fail_over` or `close_channel`."""
        dial_options = self.dial_options
        tls = dial_options.tls
        if endpoint.secure is False:
            tls = None
        elif endpoint.secure and tls is None:
            tls = dial_options.tls_by_scheme
        return self._new_channel(
            endpoint.address,
            tls=tls,
            server_name=dial_options.server_name,
            limits=dial_options.limits,
            on_lost=self._on_lost,
            authority=dial_options.authority,
            observer=dial_options.observer,
        )

    def fail_over(self, endpoint: Endpoint, channel: Channel) -> None:
        """Replaces the connection in use with one that serves, which may lead to the same endpoint."""
        failed = self._channel
        self.endpoints.on_unhealthy(self.endpoints.current)
        self.endpoints.use(endpoint)
        self.endpoints.on_up(endpoint)
        if self._channels[endpoint] is failed:
            self._channels[endpoint], self._endpoint_of[channel] = channel, endpoint
            del self._endpoint_of[failed]  # its loss says nothing about the new connection
            self._retiring[failed] = self.loop.call_later(RETIRE_GRACE_S, self._close_retired, failed)
        self._on_endpoint_changed()
        failed.drop("the endpoint is unhealthy")

    def _new_channel(self, address: str, **options: Any) -> Channel:
        return Channel(address, **options)

    def on_probe(self, endpoint: Endpoint, ok: bool) -> None:
        self.on_service(endpoint, ServiceLevel.FULL if ok else ServiceLevel.NONE)

    def on_service(self, endpoint: Endpoint, service: ServiceLevel) -> None:
        if self._closed:
            return
        previous, ok = self.endpoints.current, service is ServiceLevel.FULL
        if ok:
            self.search.inactive.discard(endpoint)
        if self.endpoints.on_up(endpoint) if ok else self.endpoints.on_degraded(endpoint, service):
            self._on_endpoint_changed()
            if ok and previous in self.search.inactive:
                self.search.drain_and_disconnect(previous)
            else:
                # Its calls and streams would hang, so they restart at the new endpoint.
                self.channel(previous).drop("the endpoint is unhealthy")

    def avoid(self, endpoint: Endpoint) -> None:
        """Send new calls to another endpoint, if there is one. Calls in flight continue."""
        if not self._closed and self.endpoints.on_down(endpoint):
            self._on_endpoint_changed()

    def prefer(self, endpoint: Endpoint) -> None:
        """Send new calls to this endpoint. Calls in flight continue."""
        if not self._closed and self.endpoints.use(endpoint):
            self._on_endpoint_changed()

    def exclude(self, superseded: frozenset[Endpoint]) -> None:
        """Stop using the members of an old source. The calls and streams at one of them restart elsewhere."""
        if self._closed:
            return
        previous = self.endpoints.current
        for endpoint in sorted(superseded.intersection(self.endpoints.usable), key=lambda one: one.address):
            self.logger.warn(SUPERSEDED, address=endpoint.address)
        if self.endpoints.exclude(superseded):
            self._on_endpoint_changed()
            self.channel(previous).drop("another cluster is active")

    def last_error(self, endpoint: Endpoint) -> str:
        return self._last_errors.get(endpoint, ("", 0.0))[0]

    def replace(self, endpoints: Sequence[Endpoint]) -> None:
        """Replace the endpoints. After a grace period, calls and streams at removed ones fail with UNAVAILABLE."""
        if self._closed:
            return
        if self.endpoints.replace(endpoints):
            self._on_endpoint_changed()
        known = set(self.endpoints.all)
        for endpoint in [other for other in self._channels if other not in known]:
            channel = self._channels.pop(endpoint)
            self._last_errors.pop(endpoint, None)
            self._retiring[channel] = self.loop.call_later(RETIRE_GRACE_S, self._close_retired, channel)

    # Internals.

    def _is_up(self, endpoint: Endpoint) -> bool:
        return endpoint in self.endpoints.usable and self.endpoints.health(endpoint) is Health.UP

    def _launch(self, pending_call: PendingCall, endpoint: Endpoint | None, now: float) -> None:
        pending_call.upstream = self
        pending_call.retry_until = 0.0
        pending_call.error_responses = 0
        pending_call.pinned = endpoint is not None
        pending_call.channel = channel = self._channel if endpoint is None else self.channel(endpoint)
        channel.launch(pending_call, now)

    def retry_if_safe(self, pending_call: PendingCall, text: str = "") -> bool:
        """Retries a call that failed with UNAVAILABLE, if that is safe. Returns whether it will be retried."""
        if self._closed or pending_call.pinned or is_denied(pending_call.fields):
            return False
        if text in NOT_ACTIVE_MESSAGES:
            self.search.on_rejection(self._endpoint_of.get(pending_call.channel))
            pending_call.retry_until = pending_call.retry_until or self.now() + RETRY_TIMEOUT_S
            return self.search.hold(pending_call, text, pending_call.retry_until)
        if text.startswith(MEMBER_WAITING):
            return self.retry_at_voter(pending_call)
        if pending_call.head is not None:
            # The member returned this error. Each other member is tried once.
            pending_call.error_responses += 1
            if not self._is_idempotent(pending_call.path) or pending_call.error_responses >= len(self.endpoints.usable):
                return False
            endpoint = self._endpoint_of.get(pending_call.channel)
            others = [other for other in self.endpoints.usable if other != endpoint]
            channel = self.channel(others[(pending_call.error_responses - 1) % len(others)])
        elif pending_call.connection is not None and not self._is_idempotent(pending_call.path):
            return False  # it may have been acted on
        else:
            channel = self._channel
        now = self.now()
        if not pending_call.retry_until:
            pending_call.retry_until = now + RETRY_TIMEOUT_S
        if now >= pending_call.retry_until:
            return False  # a call whose own deadline has passed goes on, and ends by that at once
        pending_call.reset_for_retry()
        pending_call.channel = channel
        channel.launch(pending_call, now)
        return True

    def notify_retry(self, path: str, reason: str) -> None:
        if self.dial_options.observer is not None:
            self.dial_options.observer.on_retry(path, reason)

    def on_rejection(self, endpoint: Endpoint) -> None:
        """The endpoint has rejected a stream, because it is not active."""
        self.search.on_rejection(endpoint)

    def _is_idempotent(self, path: str) -> bool:
        return path in IDEMPOTENT

    def retry_at_voter(self, pending_call: PendingCall) -> bool:
        """Resends a call that a learner or a waiting member has rejected unexecuted. Returns whether it was resent."""
        endpoint = self._endpoint_of.get(pending_call.channel)
        pending_call.error_responses += 1
        if (
            self._closed
            or pending_call.pinned
            or endpoint is None
            or pending_call.error_responses >= len(self.endpoints.all)
        ):
            return False
        self.avoid(endpoint)
        pending_call.reset_for_retry()
        pending_call.channel = self._channel
        self._channel.launch(pending_call, self.now())
        return True

    def _on_lost(self, channel: Channel, reason: str) -> None:
        endpoint = self._endpoint_of.get(channel)
        if endpoint is None or self._closed:
            return
        self.interruptions += channel is self._channel
        if self.dial_options.observer is not None:
            self.dial_options.observer.on_disconnected(reason)
        if endpoint in self._channels:
            self._log_unreachable(endpoint, reason)
        if self.endpoints.on_down(endpoint):
            self._on_endpoint_changed()

    def _log_unreachable(self, endpoint: Endpoint, reason: str) -> None:
        now = self.loop.time()
        last_error = self._last_errors.get(endpoint)
        if last_error is None or last_error[0] != reason or now >= last_error[1] + LOG_REPEAT_INTERVAL_S:
            self._last_errors[endpoint] = (reason, now)
            self.logger.warn("an endpoint cannot be reached", endpoint=endpoint.address, error=reason)

    def _on_endpoint_changed(self) -> None:
        endpoint = self.endpoints.current
        self._channel = self.channel(endpoint)
        self.endpoint_changes += 1
        self.interruptions += 1
        self.logger.info("endpoint in use changed", endpoint=endpoint.address)
        for listener in self._listeners:
            self.loop.call_soon(listener)

    def _close_retired(self, channel: Channel) -> None:
        del self._retiring[channel]
        channel.drop("the member has left the cluster")
        self.close_channel(channel)

    def close_channel(self, channel: Channel) -> None:
        self._endpoint_of.pop(channel, None)
        task = self.loop.create_task(channel.close())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)
