"""Forwards unary and server-streaming calls through the proxy as raw bytes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvorum.base.protocol.methods import CAMPAIGN, HASH, HASH_KV, HEALTH_WATCH, LOCK, OBSERVE, RANGE_STREAM, SNAPSHOT
from kvorum.base.protocol.request_kinds import is_release
from kvorum.base.upstream.interfaces import Call, Transport
from kvorum.base.upstream.standby import DEADLINE_MARGIN_S
from kvorum.base.upstream.upstream import RETRY_TIMEOUT_S, is_not_serving
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import ClientStream
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.reply_budget import ReplyBudget
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.routes import CancelReason, StreamHandler, StreamOpen, UnaryHandler
from kvorum.errors import NOT_ACTIVE_MESSAGES, ApiError, Code, Status
from kvorum.pb.election_pb2 import CampaignRequest
from kvorum.pb.lock_pb2 import LockRequest
from kvorum.proxy.callers.resolver import Caller, Callers
from kvorum.proxy.forward.lock_limits import LockLimits, OnEnd
from kvorum.proxy.namespaces.response_filter import AdmissionPending, ResponseFilter
from kvorum.proxy.tenants.tenants import REASSIGNED
from kvorum.proxy.tenants.tokens import NOT_CHECKED

UNBOUNDED_CALLS: Final = frozenset({LOCK, CAMPAIGN, OBSERVE, HEALTH_WATCH})
"""Calls that may run indefinitely."""

IDEMPOTENT_STREAMS: Final = frozenset({RANGE_STREAM, SNAPSHOT, OBSERVE, HEALTH_WATCH})
"""Streaming calls that are safe to retry."""

RANGE_STREAM_BYTES: Final = 4 << 20
"""Reserved for the messages of a RangeStream that the proxy has received, and not yet forwarded."""

ACCEPTED_S: Final = 1.0
"""A call that is rejected after this long had been accepted before."""

RETRY_PAUSE_S: Final = 0.02
"""Avoids a tight retry loop when a member rejects streams."""


def respond_filtered(
    call: ServerCall, response_filter: ResponseFilter | None, code: int, text: str, reply: bytes
) -> bytes | None:
    """Responds to the client. Returns the response sent, or None after an error."""
    if response_filter is not None:
        code, text, reply = response_filter.filter_unary(code, text, reply)
    if code:
        call.fail(code, text)
        return None
    call.reply(reply)
    return reply


Admit = Callable[[Caller, str, bytes], tuple[bytes, ResponseFilter | None]]
Serve = Callable[[ServerCall, Head, bytes, Caller, bytes, ResponseFilter | None], None]
"""Takes the arguments of a handler, the caller, and the results of an `Admit`."""


def with_admission(callers: Callers, path: str, serve: Serve, admit: Admit = Caller.admit) -> UnaryHandler:
    """A handler that identifies the caller, and then serves the call, fails it or lets it wait."""
    resolve = callers.resolve_or_wait

    def handle(call: ServerCall, head: Head, message: bytes) -> None:
        try:
            caller = resolve(call.peer, head)
            request, response_filter = (message, None) if caller.is_unscoped else admit(caller, path, message)
        except ApiError as error:
            call.fail(*error.status)
        except AdmissionPending as pending:
            again = with_admission(callers, path, serve, admit)  # naming `handle` here would be a cycle
            release = call if is_release(path, message) else None
            pending.enqueue(partial(resume_call, again, call, head, message), release)
        else:
            serve(call, head, message, caller, request, response_filter)

    return handle


def pass_through(send: Call, callers: Callers, paths: Iterable[str]) -> dict[str, UnaryHandler]:
    """Unary handlers that forward through `send`. Messages are parsed only if the namespace requires it."""
    return {path: with_admission(callers, path, _forwarder(send, path)) for path in paths}


def _forwarder(send: Call, path: str) -> Serve:
    is_long_read = path in (HASH, HASH_KV)

    def forward(
        call: ServerCall,
        head: Head,
        _message: bytes,
        caller: Caller,
        request: bytes,
        response_filter: ResponseFilter | None,
    ) -> None:
        done: Any = call.respond if response_filter is None else partial(respond_filtered, call, response_filter)
        sent = send(path, request, done, caller.metadata, head.timeout_s)
        if is_long_read and sent is not None:
            call.on_abandon(sent.abandon)

    return forward


def resume_call(handler: UnaryHandler, call: ServerCall, head: Head, message: bytes, error: Status | None) -> None:
    """Ends the wait of a unary call: fails it, or starts it again unless its client has left and it is no release."""
    if error is not None:
        call.fail(*error)
    elif not call.is_closed or is_release(head.path, message):
        handler(call, head, message)


class Relays:
    """The handlers for server-streaming and blocking calls.

    Lock and Campaign are unary but block. Their cancellation must reach the member, so that the client leaves the
    queue.
    """

    def __init__(self, upstream: Transport, callers: Callers, budget: ReplyBudget | None = None) -> None:
        """RangeStream calls wait for `budget`."""
        self.lock_limits = LockLimits(time.monotonic)
        self.budget = budget
        self.upstream = upstream
        self.callers = callers
        self.open: set[Relay] = set()

    def handlers_for(self, paths: Iterable[str]) -> dict[str, StreamOpen]:
        return {path: partial(self._open, path) for path in paths}

    def stop(self, status: Status) -> None:
        for relay in list(self.open):
            if relay.path in UNBOUNDED_CALLS:
                relay.end(status)

    def _open(self, path: str, stream: ServerStream, head: Head) -> StreamHandler:
        relay = Relay(self, stream, head, path)
        self.open.add(relay)
        return relay


class Relay:
    """The client side of a relayed call: one request, then responses at the client's pace."""

    def __init__(self, relays: Relays, stream: ServerStream, head: Head, path: str) -> None:
        self.stream = stream
        self.path = path
        self._relays = relays
        self._budget = relays.budget if path == RANGE_STREAM else None
        self._head = head
        self._caller: Caller | None = None
        self._loop = asyncio.get_running_loop()
        self._deadline_at = None if head.timeout_s is None else time.monotonic() + head.timeout_s
        self._retry_deadline = self._sent_at = 0.0
        self._message: bytes | None = None
        self._response_filter: ResponseFilter | None = None
        self._cancelled = False
        self._replied = False
        self._call: ClientStream | None = None
        self._on_attempt_end: OnEnd | None = None

    def on_message(self, message: bytes) -> None:
        if self._message is not None:
            self.end(Status(Code.INTERNAL, "grpc: more than one message in a unary request"))
            return
        self._message = message
        self._admit(message)

    def _admit(self, message: bytes) -> None:
        try:
            self._caller = self._relays.callers.resolve_or_wait(self.stream.peer, self._head)
            if not self._start_attempt(self._caller):
                self.end(reject(Reason.MISSED_DEADLINES))
                return
            self._message, self._response_filter = self._caller.admit(self.path, message)
        except ApiError as error:
            self.end(error.status)
        except AdmissionPending as pending:
            pending.enqueue(partial(self._retry_admission, message), None)
        else:
            if self._caller.tenant is not None:
                self._caller.tenant.streams[self] = self._end_for_tenant
            if self._budget is None:
                self._open_upstream()
            elif not self._budget.add_waiter(self._caller.budget_client(self.stream), self.stream, self._start):
                self.end(reject(Reason.CALL_LIMIT))

    def _start_attempt(self, caller: Caller) -> bool:
        """Returns False if the call is a lock attempt that must be rejected. It counts each only once."""
        if self.path not in (LOCK, CAMPAIGN) or self._head.timeout_s is None or self._on_attempt_end is not None:
            return True
        self._on_attempt_end = self._relays.lock_limits.try_start(caller.tenant, self._head.timeout_s)
        return self._on_attempt_end is not None

    def _end_attempt(self, code: int, text: str) -> None:
        if self._on_attempt_end is not None:
            self._on_attempt_end(code, text)
            self._on_attempt_end = None

    def _start(self) -> bool:
        """A stream lasts as long as its client likes, so it reserves bytes instead of holding a slot."""
        assert self._caller is not None
        if self._cancelled:
            return False
        if self._caller.tenant is not None and (error := self._caller.tenant.read_rate_error(self.path)):
            self.end(error)
        else:
            self._charge_budget(RANGE_STREAM_BYTES)
            self._open_upstream()
        return False

    def _charge_budget(self, size_bytes: int) -> None:
        if self._budget is not None:
            assert self._caller is not None
            client = self._caller.budget_client(self.stream)
            self._budget.track_reply(client, self.stream, size_bytes, RANGE_STREAM_BYTES)

    def _retry_admission(self, message: bytes, status: Status | None) -> None:
        if status is not None:
            self.end(status)
        elif not self._cancelled:
            self._admit(message)

    def on_half_close(self) -> None:
        if self._message is None:
            self.end(Status(Code.INTERNAL, "grpc: no message in a unary request"))

    def on_cancel(self, reason: CancelReason) -> None:
        self.cancel()

    def on_writable(self) -> None:
        if self._call is not None:
            self._call.resume_reading()

    def on_reply(self, message: bytes) -> None:
        self._replied = True
        if self._response_filter is not None:
            try:
                message = self._response_filter.reply(message)
            except ApiError as error:
                self.end(error.status)
                return
        self.stream.send(message)
        self._charge_budget(len(message))
        if not self.stream.writable and self._call is not None:
            self._call.pause_reading()

    def on_reply_end(self, code: int, text: str, _trailers: codec.Metadata) -> None:
        call, self._call = self._call, None
        if call is None:
            return
        unsent = call.connection is None
        got_no_response = call.head is None and self.path in IDEMPOTENT_STREAMS
        rejected = text in NOT_ACTIVE_MESSAGES and self._can_fail_over()
        if rejected and time.monotonic() > self._sent_at + ACCEPTED_S:
            self._retry_deadline = 0.0  # a waiting call may outlast several moves
        is_temporary = code == Code.UNAVAILABLE and (unsent or got_no_response or rejected)
        if (is_temporary or (is_not_serving(text) and self._has_time_left())) and self._may_retry():
            self._loop.call_later(RETRY_PAUSE_S, self._retry)
        else:
            if self._response_filter is not None:
                self._response_filter.end(code)
            self.end(Status(code, text))

    def _end_for_tenant(self, status: Status) -> None:
        """Clients do not retry a Lock or Campaign, so it ends only if its own caller is known to be reassigned."""
        assert self._caller is not None
        tenant = self._relays.callers.tenant_at(self.stream.peer, self._head)
        if status != REASSIGNED or tenant not in (self._caller.tenant, NOT_CHECKED):
            self.end(status)

    def end(self, status: Status) -> None:
        self._end_attempt(*status)
        self.cancel()
        self.stream.end(*status)

    def cancel(self) -> None:
        self._cancelled = True
        self._end_attempt(Code.CANCELLED, "")
        self._relays.open.discard(self)
        if self._caller is not None and self._caller.tenant is not None:
            self._caller.tenant.streams.pop(self, None)
        call, self._call = self._call, None
        if call is not None:
            if self._response_filter is not None:
                self._response_filter.end(Code.CANCELLED)
            call.cancel()

    def _open_upstream(self) -> None:
        assert self._message is not None
        assert self._caller is not None
        self._sent_at = time.monotonic()
        timeout_s = None if self._deadline_at is None else self._deadline_at - self._sent_at
        handler = StreamCallbacks(self.on_reply, self.on_reply_end)
        call = self._call = self._relays.upstream.open(self.path, handler, self._caller.metadata, timeout_s)
        call.send(self._message)
        call.half_close()

    def _retry(self) -> None:
        if not self._cancelled:
            self._open_upstream()
        elif self._response_filter is not None:
            self._response_filter.end(Code.CANCELLED)

    def _has_time_left(self) -> bool:
        return self._deadline_at is None or time.monotonic() + DEADLINE_MARGIN_S < self._deadline_at

    def _can_fail_over(self) -> bool:
        """Whether the call can start again at the active cluster."""
        if self._replied or not self._has_time_left():
            return False
        if self.path not in (LOCK, CAMPAIGN):
            return self.path in IDEMPOTENT_STREAMS
        # It may have written its key. With the same lease a retry finds that key; with a new one it queues behind it.
        try:
            return bool((LockRequest if self.path == LOCK else CampaignRequest).FromString(self._message or b"").lease)
        except DecodeError:
            return False

    def _may_retry(self) -> bool:
        now = time.monotonic()
        if not self._retry_deadline:
            self._retry_deadline = now + RETRY_TIMEOUT_S
        return now < self._retry_deadline


@dataclass(slots=True, eq=False)
class StreamCallbacks:
    """The CallHandler of an upstream stream. By default, its requests are too few to need flow control."""

    on_message: Callable[[bytes], None]
    on_end: Callable[[int, str, codec.Metadata], None]
    on_writable: Callable[[], None] = lambda: None
