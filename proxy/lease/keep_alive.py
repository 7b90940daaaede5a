"""The proxy's LeaseKeepAlive service. Clients with the same metadata share one upstream stream.

Clients see a member's behaviour: one response per request, in order (L7), TTL 0 for an unknown lease (L8), OK after a
half-close (L10), and `no leader` if they require one (WP11). While the upstream is down, requests wait and are retried.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.client.transport.interfaces import Transport
from kvorum.errors import ApiError, Code, Status, unmarshal_error
from kvorum.methods import KEEP_ALIVE, LEASE_REVOKE
from kvorum.pb.rpc_pb2 import LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest
from kvorum.proxy import calls
from kvorum.proxy.callers import Caller, Callers
from kvorum.proxy.lease.renewals import Renewals
from kvorum.proxy.terms import HEAD_BYTES, Terms
from kvorum.timers import CallLater, CallSoon, Timer
from kvorum.wire import grpc
from kvorum.wire.calls import ClientStream, Fields, UnaryDone
from kvorum.wire.head import Head
from kvorum.wire.routes import CancelReason, StreamHandler, StreamOpen, UnaryHandler
from kvorum.wire.server_calls import ServerStream

MAX_PENDING: Final = 1024
"""Pending keep-alives per client stream. At the limit the proxy stops reading the stream."""

MAX_WAITING: Final = 100_000
"""Pending keep-alives of all streams. A stream that exceeds the limit fails with `too many requests`."""

SEND_LEASES: Final = 1000
"""Renewals per write (16 kB). Writability is checked between writes."""

STALLED_S: Final = 15.0
"""An upstream stream that is unresponsive for this long is replaced. A member's request timeout is 7 s."""

FIRST_PAUSE_S: Final = 0.05
LAST_PAUSE_S: Final = 1.0
"""Bounds of the exponential backoff between upstream streams that yield no response."""

_TRANSPORT: Final = frozenset((Code.OK, Code.CANCELLED, Code.UNAVAILABLE, Code.INTERNAL, Code.RESOURCE_EXHAUSTED))
"""Status codes that indicate a transport failure, unless the message is an API error."""


class KeepAliveStream:
    """One client's LeaseKeepAlive stream."""

    def __init__(self, source: _Source, stream: ServerStream, number: int) -> None:
        self._source = source
        self._stream = stream
        self._number = number
        self._first_token = 0
        self._asks: deque[int] = deque()  # the leases, by token
        self._answers: deque[bytes | None] = deque()
        self._half_closed = False
        self._ended = False

    def on_message(self, message: bytes) -> None:
        if self._ended:
            return
        try:
            lease_id = LeaseKeepAliveRequest.FromString(message).ID
        except DecodeError as error:
            self.end(*unmarshal_error(error))
            return
        source = self._source
        answer = source.renewals.ask(self._number, self._first_token + len(self._asks), lease_id, source.service.now())
        self._asks.append(lease_id)
        self._answers.append(answer and source.service.terms.raised(answer))
        if len(self._answers) == MAX_PENDING:
            self._stream.pause_reading()
        if answer is None:
            source.service.waiting += 1
            if source.service.waiting > MAX_WAITING:
                self.end(*errors.REQUEST_TOO_MANY_REQUESTS)
            source.wake()
        else:
            self._send()

    def on_half_close(self) -> None:
        self._half_closed = True
        if not self._answers:
            self.end(0, "")

    def on_cancel(self, reason: CancelReason | None) -> None:
        self._ended = True
        unanswered = [lease_id for lease_id, answer in zip(self._asks, self._answers, strict=True) if answer is None]
        self._source.service.waiting -= len(unanswered)
        self._source.leave(self._number, unanswered)

    def on_writable(self) -> None:
        self._send()

    def reply(self, token: int, message: bytes) -> None:
        """Delivers the response to request `token`."""
        self._source.service.waiting -= 1
        self._answers[token - self._first_token] = message
        self._send()

    def end(self, code: int, text: str) -> None:
        """Closes the stream."""
        if not self._ended:
            self.on_cancel(None)
            self._stream.end(code, text)

    def _send(self) -> None:
        answers = self._answers
        full = len(answers) >= MAX_PENDING
        while not self._ended and answers and (answer := answers[0]) is not None and self._stream.writable:
            self._stream.send(answer)
            answers.popleft()
            self._asks.popleft()
            self._first_token += 1
        if full and len(answers) < MAX_PENDING and not self._ended:
            self._stream.resume_reading()
        if self._half_closed and not answers:
            self.end(0, "")


class _Source:
    """The upstream stream shared by callers with the same token and require-leader setting."""

    def __init__(self, service: KeepAliveService, caller: Caller) -> None:
        self.service = service
        self.renewals = Renewals()
        self.clients: dict[int, KeepAliveStream] = {}
        self.metadata = caller.metadata
        self._wants_leader = caller.hasleader
        self._stream: ClientStream | None = None
        self._flush_armed = False
        self._pause_s = 0.0
        self._pause: Timer | None = None
        self._timer: Timer | None = None
        self._timer_at = 0.0

    @property
    def idle(self) -> bool:
        return not self.clients and self.renewals.idle

    def join(self, client: KeepAliveStream, number: int) -> None:
        """A client's stream was opened."""
        self.clients[number] = client
        if self._wants_leader:
            self.wake()

    def leave(self, number: int, unanswered: list[int]) -> None:
        """A client's stream was closed."""
        self.clients.pop(number, None)
        self.renewals.leave(number, unanswered)
        if self.idle:
            self.close()

    def wake(self) -> None:
        """Schedules a send. The renewals of one event loop iteration share a write."""
        if not self._flush_armed and self._pause is None:
            self._flush_armed = True
            self.service.call_soon(self._flush)

    def close(self) -> None:
        """Closes the upstream stream and cancels the timers."""
        self.service.drop(self)
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.cancel()
        for timer in (self._timer, self._pause):
            if timer is not None:
                timer.cancel()
        self._timer = self._pause = None

    def _flush(self) -> None:
        self._flush_armed = False
        renewals = self.renewals
        if self._pause is not None or self.idle:
            return
        if self._stream is None:
            if not renewals.wanted and not (self._wants_leader and self.clients):
                return
            handler = _Answers(self)
            handler.stream = self._stream = self.service.upstream.open(KEEP_ALIVE, handler, self.metadata)
        stream = self._stream
        while renewals.queued and stream is self._stream and stream.writable:
            now = self.service.now()
            leases = renewals.take(now, SEND_LEASES)
            stream.send_framed(
                b"".join([grpc.frame(LeaseKeepAliveRequest(ID=lease_id).SerializeToString()) for lease_id in leases])
            )
        self._arm()

    def _arm(self) -> None:
        """Schedules `_tick` for the next deadline."""
        at = self.renewals.due_at
        sent_at = self.renewals.oldest_sent_at
        if sent_at is not None and (at is None or sent_at + STALLED_S < at):
            at = sent_at + STALLED_S
        if at is None or (self._timer is not None and self._timer_at <= at):
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = at
        self._timer = self.service.call_later(max(0.0, at - self.service.now()), self._tick)

    def _tick(self) -> None:
        self._timer = None
        now = self.service.now()
        self.renewals.tick(now)
        sent_at = self.renewals.oldest_sent_at
        if sent_at is not None and now >= sent_at + STALLED_S and self._stream is not None:
            self._stream.cancel()
        if self.idle:
            self.close()
            return
        self._arm()
        if self.renewals.queued:
            self.wake()

    # Upstream stream callbacks.

    def answer(self, stream: ClientStream | None, message: bytes) -> None:
        if stream is None or stream is not self._stream:
            return
        try:
            asks = self.renewals.answered(LeaseKeepAliveResponse.FromString(message))
        except (DecodeError, ValueError):  # later responses cannot be matched to their requests
            stream.cancel()
            return
        self._pause_s = 0.0
        self.service.terms.head = message[:HEAD_BYTES]
        clients = self.clients
        for number, token in asks:
            client = clients.get(number)
            if client is not None:
                client.reply(token, message)
        if self.renewals.queued:
            self.wake()
        self._arm()

    def ended(self, stream: ClientStream | None, code: int, text: str) -> None:
        if stream is not self._stream:
            return
        self._stream = None
        renewals = self.renewals
        if code == Code.UNAUTHENTICATED or (
            code == Code.UNAVAILABLE and text.startswith("etcdserver: ") and text != errors.STOPPED.message
        ):
            failed = renewals.fail()
        elif code in _TRANSPORT:
            failed = []
            renewals.lost()
        else:
            failed = renewals.refused()
        leaderless = self._wants_leader and (code, text) == errors.NO_LEADER
        numbers = list(self.clients) if leaderless else [number for number, _ in failed]
        pause_s, self._pause_s = self._pause_s, min(max(FIRST_PAUSE_S, 2 * self._pause_s), LAST_PAUSE_S)
        self._pause = self.service.call_later(pause_s, self._resume)
        for number in numbers:
            client = self.clients.get(number)
            if client is not None:
                client.end(code, text)

    def _resume(self) -> None:
        self._pause = None
        self.wake()


class _Answers:
    """The response handler of one upstream stream."""

    def __init__(self, source: _Source) -> None:
        self._source = source
        self.stream: ClientStream | None = None

    def on_message(self, message: bytes) -> None:
        self._source.answer(self.stream, message)

    def on_end(self, code: int, text: str, _trailers: grpc.Metadata) -> None:
        stream, self.stream = self.stream, None
        self._source.ended(stream, code, text)

    def on_writable(self) -> None:
        self._source.wake()


class KeepAliveService:
    """One worker's LeaseKeepAlive service. It also intercepts LeaseRevoke to drop the lease's cached state.

    `now` is the clock of `call_later`, in seconds.
    """

    def __init__(
        self,
        upstream: Transport,
        callers: Callers,
        *,
        now: Callable[[], float],
        call_soon: CallSoon,
        call_later: CallLater,
    ) -> None:
        self.upstream = upstream
        self.now = now
        self.call_soon = call_soon
        self.call_later = call_later
        self.terms = Terms()
        self.waiting = 0
        """The number of pending keep-alives."""
        self._callers = callers
        self._sources: dict[Fields, _Source] = {}
        self._numbers = 0

    def unary(self) -> dict[str, UnaryHandler]:
        """The LeaseRevoke handler."""
        return calls.pass_through(self._revoke, self._callers, (LEASE_REVOKE,))

    def streams(self) -> dict[str, StreamOpen]:
        """The LeaseKeepAlive handler."""
        return {KEEP_ALIVE: self._open}

    def forget(self, lease_id: int) -> None:
        """The lease has been revoked."""
        for source in self._sources.values():
            source.renewals.forget(lease_id)
            if source.renewals.queued:
                source.wake()

    def stop(self, status: Status) -> None:
        """Closes all streams with this status."""
        for source in list(self._sources.values()):
            for client in list(source.clients.values()):
                client.end(*status)
            source.close()

    def drop(self, source: _Source) -> None:
        """The source is closed."""
        if self._sources.get(source.metadata) is source:
            del self._sources[source.metadata]

    def _open(self, stream: ServerStream, head: Head) -> StreamHandler | None:
        try:
            caller = self._callers.resolve(stream.connection, head)
        except ApiError as error:
            stream.end(*error.status)
            return None
        source = self._sources.get(caller.metadata)
        if source is None:
            source = self._sources[caller.metadata] = _Source(self, caller)
        self._numbers += 1
        client = KeepAliveStream(source, stream, self._numbers)
        source.join(client, self._numbers)
        return client

    def _revoke(self, path: str, message: bytes, done: UnaryDone, metadata: Fields, timeout_s: float | None) -> None:
        self.upstream.call(path, message, partial(self._revoked, message, done), metadata, timeout_s)

    def _revoked(self, message: bytes, done: UnaryDone, code: int, text: str, reply: bytes) -> None:
        # Also after an error: the revoke may have been done, or the lease may be unknown.
        try:
            self.forget(LeaseRevokeRequest.FromString(message).ID)
        except DecodeError:
            assert code, "a member cannot read more than the proxy"
        done(code, text, reply)
