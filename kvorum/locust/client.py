"""Provides the client of a load test's users, which reports each call, retry, login and event to locust.

A *run* is one load test. The client adds the run's random prefix to its keys, so that it stays away from other data,
and tracks the leases that it grants, so that the run can revoke them. A failed call is reported as a failure and raises
its error, which aborts the user's task unless that catches it. This module deletes nothing itself.

All clients of a process run in one asyncio loop, which is a greenlet (`client/blocking/gevent_loop.py`). A user's
greenlet submits a call to it and waits. Calls are timed inside the loop.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict, deque
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from google.protobuf.message import Message
from locust.exception import RescheduleTask

from kvorum.base.protocol import methods
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import CallHandler, ClientStream, Fields
from kvorum.client.aio import client_from_core
from kvorum.client.api import Method
from kvorum.client.blocking.client import Client
from kvorum.client.exceptions import TOKEN_REJECTED, Compacted, EtcdError, LeaseNotFound, error_from_status
from kvorum.client.factory import create_core
from kvorum.client.interfaces import Timeout
from kvorum.client.layers.namespace import PrefixedCore
from kvorum.client.watch import parse_cancel_reason
from kvorum.errors import Code
from kvorum.locust.pace import Pace
from kvorum.locust.report import CALL, CONNECTION, STREAM
from kvorum.pb import rpc_pb2 as rpc

if TYPE_CHECKING:
    from kvorum.locust.run import Run


_DROPPED: Final = "dropped by the load test"


def _method_name(path: str) -> str:
    return path.rpartition("/")[2]


class Connection:
    """One connection with its own login, which several users may share. It is also the `Observer` of that connection.

    It is open until `close`, and reconnects by itself. Once it is closed, its retries, logins and failed calls are no
    longer reported.
    """

    def __init__(self, run: Run, authority: str) -> None:
        self.run = run
        self.authority = authority
        self.is_closed = False
        self._was_lost = False
        settings = run.target.settings.for_new_client()
        settings.observer, settings.authority = self, authority
        settings.first_endpoint = settings.endpoints[next(run.connection_numbers) % len(settings.endpoints)]
        self.core = create_core(settings)

    async def drop(self) -> None:
        """Aborts the connection and discards the token, as after a crash of the server."""
        self.core.invalidate_token(self.core.token)
        self.core.channel().drop(_DROPPED)

    async def close(self) -> None:
        self.is_closed = True
        await self.core.close()

    def on_connected(self, seconds: float) -> None:
        self.run.reporter.record(CONNECTION, "Reconnect" if self._was_lost else "Connect", seconds)

    def on_disconnected(self, reason: str) -> None:
        self._was_lost = True
        self.on_retry("Connection", reason)

    def on_retry(self, path: str, reason: str) -> None:
        if not self.is_closed:
            self.run.reporter.record_retry(_method_name(path), reason, is_expected=_DROPPED in reason)

    def on_login(self, seconds: float, error: Exception | None) -> None:
        if not self.is_closed:
            self.run.reporter.record(CONNECTION, "Login", seconds, error=error)

    def new_stream(self, path: str, fields: Fields, deadline_at: float | None, handler: CallHandler) -> ClientStream:
        stream = _ReportedStream(path, fields, deadline_at, handler)
        stream.owner, stream.method, stream.opened_at = self, path, time.perf_counter()
        stream.sent_at = defaultdict(deque)
        return stream


class _ReportedStream(ClientStream):
    """Reports the latency of watch creates and keep-alives, and how the stream closes."""

    __slots__ = ("method", "opened_at", "owner", "sent_at")

    owner: Connection
    method: str
    """The method's path, without a keyspace's prefix."""
    opened_at: float
    sent_at: defaultdict[int, deque[float]]
    """The send times of pending requests, by lease ID; 0 for watch creates. Responses are in order for each."""

    def send(self, message: bytes) -> None:
        if self.method == methods.KEEP_ALIVE:
            self.sent_at[rpc.LeaseKeepAliveRequest.FromString(message).ID].append(time.perf_counter())
        elif self.method == methods.WATCH and rpc.WatchRequest.FromString(message).HasField("create_request"):
            self.sent_at[0].append(time.perf_counter())
        super().send(message)

    def on_message(self, message: bytes) -> None:
        if self.sent_at and self.method == methods.KEEP_ALIVE:
            renewed = rpc.LeaseKeepAliveResponse.FromString(message)
            # A keep-alive may overtake the response to its lease's revoke.
            is_lost = renewed.TTL <= 0 and renewed.ID in self.owner.run.live_leases
            self._record("LeaseKeepAlive", renewed.ID, LeaseNotFound("the lease has expired") if is_lost else None)
        elif self.sent_at and (reply := rpc.WatchResponse.FromString(message)).created:
            code, text = parse_cancel_reason(reply.cancel_reason)
            if reply.canceled and (text in TOKEN_REJECTED or code == Code.UNAVAILABLE):
                self._pop_sent_at(0)
                self.owner.on_retry("Watch create", text)
            else:
                self._record("Watch create", 0, error_from_status(code, text) if reply.canceled else None)
        super().on_message(message)

    def finish(self, code: int, text: str, trailers: codec.Metadata) -> None:
        owner, name = self.owner, _method_name(self.method)
        if self.handler is not None and code != Code.CANCELLED and not owner.is_closed:
            if not code and self.method not in (methods.WATCH, methods.KEEP_ALIVE):
                owner.run.reporter.record(CALL, name, time.perf_counter() - self.opened_at)
            elif code == Code.UNAVAILABLE and owner.run.streams_move:
                owner.run.reporter.record(STREAM, f"{name} reopened", None)
            elif code in (Code.OK, Code.UNAVAILABLE) or text in TOKEN_REJECTED:
                owner.on_retry(name, text or "the server closed the stream")
            else:
                owner.run.reporter.record(STREAM, name, None, error=error_from_status(code, text))
        super().finish(code, text, trailers)

    def _pop_sent_at(self, key: int) -> float:
        sent_at = self.sent_at[key].popleft()
        if not self.sent_at[key]:
            del self.sent_at[key]
        return sent_at

    def _record(self, name: str, key: int, error: Exception | None) -> None:
        if key in self.sent_at:
            self.owner.run.reporter.record(CALL, name, time.perf_counter() - self._pop_sent_at(key), error=error)


def created_revision(reply: object) -> bool:
    """Returns whether a response shows that its call created the revision in its header."""
    if isinstance(reply, rpc.TxnResponse):
        return any(created_revision(getattr(part, part.WhichOneof("response") or "", None)) for part in reply.responses)
    return isinstance(reply, rpc.PutResponse) or (isinstance(reply, rpc.DeleteRangeResponse) and reply.deleted > 0)


@cache
def _aborting_task(kind: type[EtcdError]) -> type[EtcdError]:
    """Returns a subclass of the error that a task can catch as usual, and that otherwise aborts it without a report.

    The failed call has been reported already.
    """
    return type(kind.__name__, (kind, RescheduleTask), {})


class ReportingCore(PrefixedCore):
    """One user's layer on a connection. It reports calls and events, and tracks the user's leases."""

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection.core, connection.run.prefix)
        self.connection = connection
        self.run = connection.run
        self.event_observer = self.run.on_event_read
        self.pace: Pace | None = None
        """The schedule of the user's tasks, if it requests a rate."""
        self._last_call = ""
        self.calls_begun = self.calls_ended = 0
        self.leases: set[int] = set()
        """The leases that this user may still hold. They are revoked when it stops."""

    async def call[Q: Message, R: Message](
        self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...
    ) -> R:
        is_list = isinstance(request, rpc.RangeRequest) and request.range_end
        name = "Range (list)" if is_list else _method_name(method.path)
        return await self.call_as(name, method, request, endpoint=endpoint, timeout=timeout)

    async def call_as[Q: Message, R: Message](self, name: str, method: Method[Q, R], request: Q, **options: Any) -> R:
        """Makes a call, and reports it under `name`. See `_call` for the options."""
        # A call outlives its stopped user. If cancelled, a write could be applied after the run's cleanup, and a read
        # that hangs would never be reported.
        task = asyncio.get_running_loop().create_task(self._call(name, method, request, **options))
        self.run.track(task)
        return await asyncio.shield(task)

    async def _call[Q: Message, R: Message](
        self,
        name: str,
        method: Method[Q, R],
        request: Q,
        *,
        endpoint: str | None = None,
        timeout: Timeout = ...,
        group: bytes | None = None,
        rejection: Code | None = None,
    ) -> R:
        """Makes, times and reports a call.

        `group` names the key range whose watchers must receive this write. `rejection` is an expected error code, which
        is counted in a row of its own and is not a failure.
        """
        run = self.run
        if isinstance(request, rpc.LeaseRevokeRequest):
            run.live_leases.discard(request.ID)
        pace = self.pace
        late_s = 0.0 if pace is None else pace.late_s
        sent_at = run.clock.now() - late_s
        started_at = time.perf_counter() - late_s
        if pace is not None:
            pace.on_call_begun(time.perf_counter())
        self._last_call = name
        self.calls_begun += 1
        try:
            reply: Any = await super().call(method, request, endpoint=endpoint, timeout=timeout)
        except EtcdError as error:
            seconds = time.perf_counter() - started_at
            if isinstance(request, rpc.LeaseGrantRequest) and request.ID and error.maybe_applied:
                self.leases.add(request.ID)
            if error.code == rejection:
                run.reporter.record(CALL, f"{name} (refused)", seconds)
            elif not self.connection.is_closed:
                run.reporter.record(CALL, name, seconds, error=error)
            if not isinstance(error, RescheduleTask):  # callers that wait for one login share its error
                error.__class__ = _aborting_task(type(error))  # type: ignore[arg-type]  # a class is hashable
            raise
        finally:
            self.calls_ended += 1
            if pace is not None:
                pace.on_call_ended(time.perf_counter())
        seconds = time.perf_counter() - started_at
        if isinstance(reply, rpc.LeaseGrantResponse):
            self.leases.add(reply.ID)
            run.live_leases.add(reply.ID)
        elif isinstance(request, rpc.LeaseRevokeRequest):
            self.leases.discard(request.ID)
        # The response to a revoke does not show whether it deleted keys; a caller that names their range knows.
        if created_revision(reply) or (group is not None and isinstance(reply, rpc.LeaseRevokeResponse)):
            run.on_own_write(reply.header.revision, sent_at, group)
        run.reporter.record(CALL, name, seconds, reply.ByteSize())
        return reply  # type: ignore[no-any-return]

    def report_missed_tasks(self) -> int:
        """Counts each task that still waits for the cluster as a call like the last. Returns their number."""
        waits_s = [] if self.pace is None else self.pace.missed_waits_s(time.perf_counter())
        for wait_s in waits_s:
            self.run.reporter.record_missed(self._last_call, wait_s)
        return len(waits_s)

    def rewrite_watch_response(self, reply: rpc.WatchResponse) -> rpc.WatchResponse:
        if reply.compact_revision:
            self.run.reporter.record(STREAM, "Watch", None, error=Compacted())
        return self.strip_prefix(reply)

    def strip_prefix(self, reply: rpc.WatchResponse) -> rpc.WatchResponse:
        return super().rewrite_watch_response(reply)


class ReportingClient(Client):
    """A `Client` on a `ReportingCore`. It has no fast path, which would open a second connection."""

    def __init__(self, connection: Connection) -> None:
        self.core = self._core = ReportingCore(connection)
        self._inner = self._calls = client_from_core(self.core)
        self._runner = connection.run.runner
        self._owns_runner = False

    async def stop_renewals(self) -> None:
        """Closes this client, so that it stops renewing its leases. Its connection stays open."""
        await self._inner.close()
