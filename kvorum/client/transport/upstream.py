"""The transport of clients and proxies to a cluster: sends calls to the current endpoint, and fails over.

Reads, and calls that were certainly not sent, are retried at the next endpoint. Other calls in flight at a lost
endpoint fail with UNAVAILABLE, since only the caller knows whether they are idempotent (PX28).
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Callable, Generator, Sequence
from contextvars import Context
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError

from kvorum.client.exceptions import NOT_ACTIVE
from kvorum.client.transport.endpoints import Endpoint, Endpoints, Health, Service
from kvorum.client.transport.replies import unreadable
from kvorum.client.transport.standby import ActiveSearch
from kvorum.errors import NOT_SUPPORTED_FOR_LEARNER, Code
from kvorum.methods import IDEMPOTENT as IDEMPOTENT
from kvorum.wire import grpc
from kvorum.wire.calls import NO_MESSAGE_TEXT, CallHandler, ClientStream, Fields, UnaryClientCall, UnaryDone
from kvorum.wire.client import Channel, MetadataInput
from kvorum.wire.limits import ClientLimits
from kvorum.wire.log import Log

PATIENCE_S: Final = 7.0
"""How long a call is retried: a member's request timeout (P12)."""

LOG_AGAIN_S: Final = 10.0
"""The minimum interval between identical warnings about an unreachable endpoint."""

RETIRE_S: Final = 5.0
"""How long calls may go on at an endpoint that has left the cluster."""


class DialOptions(NamedTuple):
    """How connections to members are made."""

    limits: ClientLimits
    tls: ssl.SSLContext | None = None
    """For endpoints whose URL does not say http."""
    tls_by_scheme: ssl.SSLContext | None = None
    """For https endpoints, where `tls` is None."""
    server_name: str | None = None


class PendingCall(UnaryClientCall):
    """A unary call in flight."""

    __slots__ = ("answers", "channel", "give_up_at", "pinned", "upstream")

    channel: Channel
    upstream: Upstream
    give_up_at: float
    answers: int
    pinned: bool
    """Whether it is meant for one endpoint alone."""

    def finish(self, code: int, text: str, trailers: grpc.Metadata) -> None:
        if code and text == NOT_SUPPORTED_FOR_LEARNER.message and self.upstream.try_voter(self):
            return
        if code != Code.UNAVAILABLE or self.done is None or not self.upstream.try_again(self, text):
            super().finish(code, text, trailers)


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
    _cancelled: bool

    @property
    def sent(self) -> bool:
        """Whether a server may have acted on it."""
        return self.connection is not None

    @property
    def answer(self) -> bytes:
        """The message, if the code is OK."""
        return self.reply or b""

    def finish(self, code: int, text: str, trailers: grpc.Metadata) -> None:
        if self.done is None or (code == Code.UNAVAILABLE and self.upstream.try_again(self, text)):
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
            self.upstream.loop.call_soon(self.go_on)

    def go_on(self) -> None:
        """Resume the waiting task. Must not be called from another task."""
        self._context.run(self._wake, self)

    # The future protocol.

    def __await__(self) -> Generator[AwaitableCall, None, None]:
        self._asyncio_future_blocking = True
        self._cancelled = False
        return iter((self,))  # type: ignore[return-value]  # as good here as a generator, and faster

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return self.upstream.loop

    def add_done_callback(self, wake: Callable[[AwaitableCall], object], *, context: Context) -> None:
        self._wake = wake
        self._context = context

    def result(self) -> None:
        if self._cancelled:
            raise asyncio.CancelledError

    def cancel(self, msg: object = None) -> bool:
        """The task that waits was cancelled: end the call."""
        if self.done is None:
            return False
        self._cancelled = True
        self.channel.cancel(self)
        return True


class UpstreamStream(ClientStream):
    """A stream to a member. A message that its handler cannot read ends it: what follows could not be trusted."""

    __slots__ = ("endpoint", "upstream")

    endpoint: Endpoint
    upstream: Upstream

    def finish(self, code: int, text: str, trailers: grpc.Metadata) -> None:
        if text in NOT_ACTIVE:
            self.upstream.on_rejection(self.endpoint)
        super().finish(code, text, trailers)

    def on_message(self, message: bytes) -> None:
        handler = self.handler
        if handler is not None:
            try:
                handler.on_message(message)
            except DecodeError as error:
                if self.connection is not None:
                    self.connection.abort_call(self, *unreadable(error))


class Upstream:
    """Calls to the cluster. Metadata is given as `encode` makes it."""

    serves_any_keyspace = False
    """Whether the state of the default keyspace is irrelevant to the choice of an endpoint."""

    def __init__(
        self,
        endpoints: Endpoints,
        dialing: DialOptions,
        logger: Log,
    ) -> None:
        self.endpoints = endpoints
        self._dialing = dialing
        self._logger = logger
        self.loop = asyncio.get_running_loop()
        self.now: Callable[[], float] = time.monotonic
        """The clock of deadlines. Counted from uvloop's clock, which lags behind this one, they would be early."""
        self._channels: dict[Endpoint, Channel] = {}
        self._endpoint_of: dict[Channel, Endpoint] = {}
        self._listeners: list[Callable[[], None]] = []
        self._retiring: dict[Channel, asyncio.TimerHandle] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._said: dict[Endpoint, tuple[str, float]] = {}
        """Why endpoints could not be reached, and when that was logged."""
        self._closed = False
        self.changes = 0
        """How often another endpoint has come into use."""
        self._channel = self.channel(endpoints.current)
        self.search = ActiveSearch(self)

    @property
    def connected(self) -> bool:
        """Whether calls can be sent immediately."""
        return self._channel.connected

    @property
    def serving(self) -> bool:
        """Whether the current endpoint has no known problem. One that has reconnected counts as healthy, since a single
        endpoint is not probed."""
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
        ticket = PendingCall(path, metadata or (), None if timeout_s is None else now + timeout_s, message, done)
        self._launch(ticket, endpoint, now)
        return ticket

    def ask(
        self,
        path: str,
        message: bytes,
        metadata: Fields,
        now: float,
        deadline_at: float | None,
        endpoint: Endpoint | None = None,
    ) -> AwaitableCall:
        """The same for a coroutine, which must await it at once. Times are from `now`."""
        ticket = AwaitableCall(path, metadata, deadline_at, message, _untold)
        self._launch(ticket, endpoint, now)
        return ticket

    def open(
        self,
        path: str,
        handler: CallHandler,
        metadata: Fields | None = None,
        timeout_s: float | None = None,
    ) -> ClientStream:
        """A stream to the endpoint in use. When that is lost the handler gets UNAVAILABLE, and opens it again."""
        now = self.now()
        stream = UpstreamStream(path, metadata or (), None if timeout_s is None else now + timeout_s, handler)
        stream.endpoint, stream.upstream = self.endpoints.current, self
        self._channel.launch(stream, now)
        return stream

    def flush(self) -> None:
        """Write what calls have produced. Optional: it happens in the next turn of the loop anyway."""
        self._channel.flush()

    def on_change(self, listener: Callable[[], None]) -> None:
        """`listener` is called whenever another endpoint has come into use."""
        self._listeners.append(listener)

    async def close(self) -> None:
        """End all calls with CANCELLED, and all connections."""
        self._closed = True
        self.search.close()
        for timer in self._retiring.values():
            timer.cancel()
        for channel in [*self._channels.values(), *self._retiring]:
            self._close_channel(channel)
        self._retiring.clear()
        self._channels.clear()
        if self._closing:
            await asyncio.wait(self._closing)

    # For health checks and endpoint sync.

    def channel(self, endpoint: Endpoint) -> Channel:
        """The channel to an endpoint; made when first asked for."""
        channel = self._channels.get(endpoint)
        if channel is None:
            dialing = self._dialing
            tls = dialing.tls
            if endpoint.secure is False:
                tls = None
            elif endpoint.secure and tls is None:
                tls = dialing.tls_by_scheme
            channel = self._new_channel(
                endpoint.address,
                tls=tls,
                server_name=dialing.server_name,
                limits=dialing.limits,
                on_lost=self._on_lost,
            )
            self._channels[endpoint] = channel
            self._endpoint_of[channel] = endpoint
        return channel

    def _new_channel(self, address: str, **options: Any) -> Channel:
        return Channel(address, **options)

    def on_probe(self, endpoint: Endpoint, ok: bool) -> None:
        """A probe of an endpoint has ended."""
        self.on_service(endpoint, Service.FULL if ok else Service.NONE)

    def on_service(self, endpoint: Endpoint, service: Service) -> None:
        """A probe has shown what an endpoint serves."""
        if self._closed:
            return
        before, ok = self.endpoints.current, service is Service.FULL
        if ok:
            self.search.inactive.discard(endpoint)
        if self.endpoints.on_up(endpoint) if ok else self.endpoints.on_degraded(endpoint, service):
            self._moved()
            if ok and before in self.search.inactive:
                self.search.leave(before)
            else:
                # Its calls and streams would hang, so they restart at the new endpoint.
                self.channel(before).drop("the endpoint is unhealthy")

    def avoid(self, endpoint: Endpoint) -> None:
        """Send new calls to another endpoint, if there is one. Calls in flight continue."""
        if not self._closed and self.endpoints.on_down(endpoint):
            self._moved()

    def prefer(self, endpoint: Endpoint) -> None:
        """Send new calls to this endpoint. Calls in flight continue."""
        if not self._closed and self.endpoints.use(endpoint):
            self._moved()

    def trouble(self, endpoint: Endpoint) -> str:
        """The endpoint's last connection error, or an empty string."""
        return self._said.get(endpoint, ("", 0.0))[0]

    def endpoint_of(self, channel: Channel) -> Endpoint | None:
        """Where a channel leads; None for one that has been closed."""
        return self._endpoint_of.get(channel)

    def replace(self, endpoints: Sequence[Endpoint]) -> None:
        """Replace the endpoints. After a grace period, calls and streams at removed ones fail with UNAVAILABLE."""
        if self._closed:
            return
        if self.endpoints.replace(endpoints):
            self._moved()
        known = set(self.endpoints.all)
        for endpoint in [one for one in self._channels if one not in known]:
            channel = self._channels.pop(endpoint)
            self._said.pop(endpoint, None)
            self._retiring[channel] = self.loop.call_later(RETIRE_S, self._retired, channel)

    # Internals.

    def _launch(self, ticket: PendingCall, endpoint: Endpoint | None, now: float) -> None:
        ticket.upstream = self
        ticket.give_up_at = 0.0
        ticket.answers = 0
        ticket.pinned = endpoint is not None
        ticket.channel = channel = self._channel if endpoint is None else self.channel(endpoint)
        channel.launch(ticket, now)

    def try_again(self, pending_call: PendingCall, text: str = "") -> bool:
        """A call ended with UNAVAILABLE: whether it will be retried."""
        if self._closed or pending_call.pinned:
            return False
        if text in NOT_ACTIVE:
            self.search.on_rejection(self._endpoint_of.get(pending_call.channel))
            pending_call.give_up_at = pending_call.give_up_at or self.loop.time() + PATIENCE_S
            return self.search.hold(pending_call, text, pending_call.give_up_at)
        if pending_call.head is not None:
            # The member returned this error. Each other member is tried once.
            pending_call.answers += 1
            if not self._is_idempotent(pending_call.path) or pending_call.answers >= len(self.endpoints.all):
                return False
            endpoint = self._endpoint_of.get(pending_call.channel)
            others = [one for one in self.endpoints.all if one != endpoint]
            channel = self.channel(others[(pending_call.answers - 1) % len(others)])
        elif pending_call.connection is not None and not self._is_idempotent(pending_call.path):
            return False  # it may have been acted on
        else:
            channel = self._channel
        now = self.loop.time()
        if not pending_call.give_up_at:
            pending_call.give_up_at = now + PATIENCE_S
        if now >= pending_call.give_up_at:
            return False  # a call whose own deadline has passed goes on, and ends by that at once
        pending_call.reset_for_retry()
        pending_call.channel = channel
        channel.launch(pending_call, now)
        return True

    def on_rejection(self, endpoint: Endpoint) -> None:
        """The endpoint has rejected a stream, because it is not active."""
        self.search.on_rejection(endpoint)

    def _is_idempotent(self, path: str) -> bool:
        return path in IDEMPOTENT

    def try_voter(self, ticket: PendingCall) -> bool:
        """A learner has rejected a call, without executing it: whether it has been sent to another endpoint."""
        endpoint = self._endpoint_of.get(ticket.channel)
        ticket.answers += 1
        if self._closed or ticket.pinned or endpoint is None or ticket.answers >= len(self.endpoints.all):
            return False
        self.avoid(endpoint)
        ticket.reset_for_retry()
        ticket.channel = self._channel
        self._channel.launch(ticket, self.loop.time())
        return True

    def _on_lost(self, channel: Channel, reason: str) -> None:
        endpoint = self._endpoint_of.get(channel)
        if endpoint is None or self._closed:
            return
        if endpoint in self._channels:
            self._say(endpoint, reason)
        if self.endpoints.on_down(endpoint):
            self._moved()

    def _say(self, endpoint: Endpoint, reason: str) -> None:
        now = self.loop.time()
        said = self._said.get(endpoint)
        if said is None or said[0] != reason or now >= said[1] + LOG_AGAIN_S:
            self._said[endpoint] = (reason, now)
            self._logger.warn("an endpoint cannot be reached", endpoint=endpoint.address, error=reason)

    def _moved(self) -> None:
        endpoint = self.endpoints.current
        self._channel = self.channel(endpoint)
        self.changes += 1
        self._logger.info("endpoint in use changed", endpoint=endpoint.address)
        for listener in self._listeners:
            self.loop.call_soon(listener)

    def _retired(self, channel: Channel) -> None:
        del self._retiring[channel]
        channel.drop("the member has left the cluster")
        self._close_channel(channel)

    def _close_channel(self, channel: Channel) -> None:
        del self._endpoint_of[channel]
        task = self.loop.create_task(channel.close())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)


def encode(metadata: MetadataInput | None) -> Fields:
    """Metadata as it travels: encode it once for many calls. Raises ValueError for what HTTP/2 cannot carry."""
    return tuple(grpc.encode_metadata(metadata)) if metadata else ()


def _untold(_code: int, _text: str, _message: bytes) -> None:
    """The waiter reads the result from the call."""
