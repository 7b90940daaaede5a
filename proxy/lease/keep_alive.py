"""The proxy's LeaseKeepAlive service. A tenant's clients with the same metadata share one upstream stream.

Clients with different tokens share one too, on which each renewal carries its token (`relayed_renewals.py`). If a
member rejects that stream, as etcd does, each token gets its own.

Clients see a member's behaviour: one response per request, in order (L7), TTL 0 for an unknown lease (L8), OK after a
half-close (L10), and `no leader` if they require one (WP11). While the upstream is down, requests wait and are retried.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from operator import methodcaller
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.backoff import Backoff
from kvorum.base.protocol.identities import FORWARDED_USER
from kvorum.base.protocol.methods import KEEP_ALIVE, LEASE_REVOKE
from kvorum.base.protocol.relayed_renewals import MAX_TOKEN_BYTES, PER_RENEWAL_TOKEN
from kvorum.base.tenancy.time_slices import TimeShare
from kvorum.base.timers import CallLater, CallSoon, Timer
from kvorum.base.upstream.interfaces import Transport
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import ClientStream, Fields, UnaryDone
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.routes import CancelReason, StreamHandler, UnaryHandler
from kvorum.errors import ApiError, Code, Status, unmarshal_error
from kvorum.pb.relay_pb2 import RelayedRenewalResponse
from kvorum.pb.rpc_pb2 import LeaseKeepAliveRequest, LeaseRevokeRequest
from kvorum.proxy.callers.resolver import Caller, Callers
from kvorum.proxy.forward import calls
from kvorum.proxy.forward.pools import Pools
from kvorum.proxy.forward.terms import HEAD_BYTES, TermTracker
from kvorum.proxy.lease.encoding import RenewalEncoder
from kvorum.proxy.lease.hedging import (
    HEDGE_AFTER_S,
    HEDGE_CHECK_S,
    HEDGE_TIMEOUT_S,
    MAX_HEDGED,
    Hedge,
    OpenElsewhere,
)
from kvorum.proxy.lease.renewals import LeaseKey, Renewal, Renewals, UnmatchedResponse
from kvorum.proxy.tenants.tenant import Tenant

MAX_PENDING: Final = 1024
"""Pending keep-alives per client stream. At the limit the proxy stops reading the stream."""

MAX_WAITING: Final = 100_000
"""Pending keep-alives of all streams. A stream that exceeds the limit fails with UNAVAILABLE."""

SEND_LEASES: Final = 1000
"""Renewals per write (16 kB). Writability is checked between writes."""

STALL_TIMEOUT_S: Final = 15.0
"""An upstream stream that is unresponsive for this long is replaced. A member's request timeout is 7 s."""

BACKOFF: Final = Backoff(0.05, 1.0)
"""The backoff between upstream streams that yield no response."""

HOLD_S: Final = 0.4
MIN_HOLD_STREAMS: Final = 100
"""With this many client streams, periodic renewals wait for the next multiple of HOLD_S, so that the proxy and the
member wake up once for all of them. The Go client repeats a request after 0.5 s, so a longer hold is of no use."""

MIN_PERIOD_S: Final = 1.0
MIN_REMAINING_S: Final = 3.0
"""A renewal is held only if it repeats its stream's previous one after at least MIN_PERIOD_S, and that one's TTL has at
least MIN_REMAINING_S left."""

RELAY_RETRY_S: Final = 600.0
"""For this long after a member has rejected relayed renewals, new streams do not try them."""

_TOKEN_FIELDS: Final = (b"token", b"authorization", FORWARDED_USER.encode())

_TRANSPORT_CODES: Final = frozenset((Code.OK, Code.CANCELLED, Code.UNAVAILABLE, Code.INTERNAL, Code.RESOURCE_EXHAUSTED))
"""Status codes that indicate a transport failure, unless the message is an API error."""


class KeepAliveStream:
    __slots__ = (
        "_caller",
        "_first_token",
        "_half_closed",
        "_is_closed",
        "_last_lease_id",
        "_last_request_at",
        "_last_ttl_s",
        "_lease_ids",
        "_responses",
        "_shared",
        "_stream",
        "_stream_number",
    )

    def __init__(self, shared: _SharedUpstream, caller: Caller, stream: ServerStream, stream_number: int) -> None:
        self._shared = shared
        self._caller = caller
        self._stream = stream
        self._stream_number = stream_number
        self._first_token = 0
        # By token. These are lists because two empty deques would take 1.2 KiB per client.
        self._lease_ids: list[int] = []
        self._responses: list[bytes | None] = []
        self._half_closed = False
        self._is_closed = False
        self._last_lease_id = 0
        self._last_request_at = 0.0
        self._last_ttl_s = 0
        """From the member's response to the last request; 0 if there is none."""
        shared.add_client(self, stream_number)
        if caller.tenant is not None:
            caller.tenant.streams[self] = self._end_for_tenant

    def on_message(self, message: bytes) -> None:
        if (stop_status := self._shared.service.stop_status) is not None:
            self.end(*stop_status)
        if self._is_closed:
            return
        try:
            lease_id = LeaseKeepAliveRequest.FromString(message).ID
        except DecodeError as error:
            self.end(*unmarshal_error(error))
            return
        shared = self._shared
        now = shared.service.now()
        is_periodic = (
            lease_id == self._last_lease_id
            and MIN_PERIOD_S <= now - self._last_request_at <= self._last_ttl_s - MIN_REMAINING_S
        )
        self._last_lease_id, self._last_request_at, self._last_ttl_s = lease_id, now, 0
        token = self._first_token + len(self._lease_ids)
        response = shared.renewals.on_keep_alive(self._stream_number, token, self._key_of(lease_id), now)
        self._lease_ids.append(lease_id)
        self._responses.append(response and shared.service.terms.with_latest_term(response))
        if len(self._responses) == MAX_PENDING:
            self._stream.pause_reading()
        if response is None:
            shared.service.waiting += 1
            if shared.service.waiting > MAX_WAITING:
                self.end(*reject(Reason.SESSION_MEMORY))
            if is_periodic and shared.service.holds_renewals:
                shared.arm_timer(now)
            else:
                shared.schedule_flush()
        else:
            self._send_responses()

    def _key_of(self, lease_id: int) -> LeaseKey:
        return (lease_id, self._caller.relayed_token) if self._shared.key.is_relaying else lease_id

    def _pending(self) -> dict[int, LeaseKey]:
        """The requests without a response, by token."""
        requests = enumerate(zip(self._lease_ids, self._responses, strict=True), self._first_token)
        return {token: self._key_of(lease_id) for token, (lease_id, response) in requests if response is None}

    def change_upstream(self) -> None:
        """Moves to the upstream stream that now serves the caller, and repeats the pending requests there."""
        service = self._shared.service
        shared = self._shared = service.upstream_for(self._caller)
        shared.add_client(self, self._stream_number)
        for token, key in self._pending().items():
            response = shared.renewals.on_keep_alive(self._stream_number, token, key, service.now())
            if response is None:
                shared.schedule_flush()
            elif not self._is_closed:
                self.reply(token, response, 0)

    def on_half_close(self) -> None:
        self._half_closed = True
        if not self._responses:
            self.end(0, "")

    def on_cancel(self, reason: CancelReason | None) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        if self._caller.tenant is not None:
            del self._caller.tenant.streams[self]
        pending_leases = list(self._pending().values())
        self._shared.service.waiting -= len(pending_leases)
        self._shared.service.client_streams -= 1
        self._shared.remove_client(self._stream_number, pending_leases)

    def on_writable(self) -> None:
        self._send_responses()

    def reply(self, token: int, message: bytes, ttl_s: int) -> None:
        self._shared.service.waiting -= 1
        if token - self._first_token == len(self._responses) - 1:
            self._last_ttl_s = ttl_s
        self._responses[token - self._first_token] = message
        self._send_responses()

    def end(self, code: int, text: str) -> None:
        if not self._is_closed:
            self.on_cancel(None)
            self._stream.end(code, text)

    def _end_for_tenant(self, status: Status) -> None:
        self.end(*status)

    def _send_responses(self) -> None:
        responses = self._responses
        full = len(responses) >= MAX_PENDING
        while not self._is_closed and responses and (response := responses[0]) is not None and self._stream.writable:
            del responses[0], self._lease_ids[0]
            self._first_token += 1
            self._shared.service.pools.renewals.record(self._caller.keyspace, self._stream.peer.session, response)
            self._stream.send(response)
        if full and len(responses) < MAX_PENDING and not self._is_closed:
            self._stream.resume_reading()
        if self._half_closed and not responses:
            self.end(0, "")


class _UpstreamKey(NamedTuple):
    tenant: Tenant | None
    """etcd responds in order, so on a common stream one tenant's backlog would let the leases of others expire."""
    metadata: Fields
    is_relaying: bool


class _SharedUpstream:
    """The upstream stream shared by callers with the same metadata, except for their tokens if it relays them."""

    def __init__(self, service: KeepAliveService, key: _UpstreamKey, *, requires_leader: bool) -> None:
        self.key = key
        self.service = service
        self.renewals = Renewals()
        self.clients: dict[int, KeepAliveStream] = {}
        self._requires_leader = requires_leader
        self._stream: ClientStream | None = None
        self._encoder = RenewalEncoder()
        self._flush_armed = False
        self._backoff_s = 0.0
        self._backoff_timer: Timer | None = None
        self._timer: Timer | None = None
        self._timer_at = 0.0
        self._hedge_timer: Timer | None = None
        self._is_hedging = False
        self._last_response = b""

    @property
    def is_idle(self) -> bool:
        return not self.clients and self.renewals.is_idle

    def add_client(self, client: KeepAliveStream, stream_number: int) -> None:
        self.clients[stream_number] = client
        if self._requires_leader and self._stream is None:
            self.schedule_flush()

    def remove_client(self, stream_number: int, pending_leases: list[LeaseKey]) -> None:
        self.clients.pop(stream_number, None)
        self.renewals.remove_stream(stream_number, pending_leases)
        if self.is_idle:
            self.close()

    def schedule_flush(self) -> None:
        """Schedules a send. The renewals of one event loop iteration share a write."""
        if not self._flush_armed and self._backoff_timer is None:
            self._flush_armed = True
            self.service.call_soon(self._flush)

    def close(self) -> None:
        self.service.remove_upstream(self)
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.cancel()
        for timer in (self._timer, self._backoff_timer, self._hedge_timer):
            if timer is not None:
                timer.cancel()
        self._timer = self._backoff_timer = self._hedge_timer = None

    def _flush(self) -> None:
        self._flush_armed = False
        renewals = self.renewals
        if self._backoff_timer is not None or self.is_idle or self.service.stop_status is not None:
            return
        if self._stream is None:
            if not renewals.needs_stream and not (self._requires_leader and self.clients):
                return
            handler = calls.StreamCallbacks(self._on_response, self._on_stream_end, self.schedule_flush)
            self._stream = self.service.upstream.open(KEEP_ALIVE, handler, self.key.metadata)
            self._encoder = RenewalEncoder()
        stream = self._stream
        while renewals.has_queued and stream is self._stream and stream.writable:
            now = self.service.now()
            leases = renewals.take_due(now, SEND_LEASES)
            self.service.pools.upstream_renewals += len(leases)
            self.service.pools.renewal_batches += 1
            first_number = renewals.renewals - len(leases) + 1
            stream.send_framed(self._encoder.encode(leases, first_number))
        self.arm_timer()
        if self._hedge_timer is None and renewals.needs_stream:
            self._hedge_timer = self.service.call_later(HEDGE_AFTER_S, self._hedge)

    def _hedge(self) -> None:
        service, now = self.service, self.service.now()
        self._hedge_timer = service.call_later(HEDGE_CHECK_S, self._hedge) if self.renewals.needs_stream else None
        if self._is_hedging:
            return
        is_blocked = self._stream is None or not self._stream.writable
        if overdue := self.renewals.overdue(now - HEDGE_AFTER_S, MAX_HEDGED, is_blocked=is_blocked):
            hedge = Hedge(overdue, partial(self._on_hedged, now))
            handler = calls.StreamCallbacks(hedge.on_message, self._on_hedge_done)
            stream = service.open_elsewhere(KEEP_ALIVE, handler, self.key.metadata, HEDGE_TIMEOUT_S)
            if stream is not None:
                self._is_hedging = True
                service.pools.hedged_renewals += len(overdue)
                hedge.send(stream)

    def _on_hedged(self, sent_at: float, renewal: Renewal, response: RelayedRenewalResponse) -> None:
        if self._last_response:
            header = RelayedRenewalResponse.FromString(self._last_response).header
            if header.cluster_id != response.header.cluster_id:
                return  # the endpoints may include a former source that is still active, with the same lease IDs
            response.header.CopyFrom(header)  # the other member may be in a later term than this one's next response
        message = self.service.terms.with_latest_term(response.SerializeToString())
        for stream_number, token in self.renewals.on_hedged(renewal, response, sent_at):
            if (client := self.clients.get(stream_number)) is not None:
                client.reply(token, message, response.TTL)

    def _on_hedge_done(self, *_status: object) -> None:
        self._is_hedging = False

    def arm_timer(self, flush_at: float = math.inf) -> None:
        """Schedules the next tick, which also sends the queued renewals."""
        sent_at = self.renewals.oldest_sent_at
        due_at = min(
            flush_at, self.renewals.due_at or math.inf, math.inf if sent_at is None else sent_at + STALL_TIMEOUT_S
        )
        if due_at < math.inf and self.service.holds_renewals:
            due_at = math.ceil(due_at / HOLD_S) * HOLD_S
        if due_at == math.inf or (self._timer is not None and self._timer_at <= due_at):
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = due_at
        self._timer = self.service.call_later(max(0.0, due_at - self.service.now()), self._tick)

    def _tick(self) -> None:
        self._timer = None
        now = self.service.now()
        self.renewals.tick(now)
        sent_at = self.renewals.oldest_sent_at
        if sent_at is not None and now >= sent_at + STALL_TIMEOUT_S and self._stream is not None:
            self._stream.cancel()
        if self.is_idle:
            self.close()
            return
        self.arm_timer()
        if self.renewals.has_queued:
            self.schedule_flush()

    # Upstream stream callbacks.

    def _on_response(self, message: bytes) -> None:
        if (stream := self._stream) is None:
            return
        try:
            response = RelayedRenewalResponse.FromString(message)
            if response.accepts_batches:
                self._encoder.on_accepted()
            elif response.batch_numbers:
                self._complete_batch(response)
            else:
                number = response.number
                response.ClearField("number")  # a client that is itself a proxy would take it for one of its own
                self._complete(response, number)
        except DecodeError, UnmatchedResponse:  # later responses cannot be matched to their requests
            stream.cancel()
            return
        if self.renewals.has_queued:
            self.schedule_flush()
        self.arm_timer()

    def _complete_batch(self, batch: RelayedRenewalResponse) -> None:
        """Completes each renewal as if it had its own response. Raises UnmatchedResponse."""
        if len(batch.batch_numbers) != len(batch.batch_ttls):
            raise UnmatchedResponse("a batch needs one TTL for each renewal")
        response = RelayedRenewalResponse(header=batch.header)
        for number, ttl_s in zip(batch.batch_numbers, batch.batch_ttls, strict=True):
            response.ID = self.renewals.lease_id_of(number)
            response.TTL = ttl_s
            self._complete(response, number)

    def _complete(self, response: RelayedRenewalResponse, number: int) -> None:
        """Gives a renewal's response to the clients that wait for it. Raises UnmatchedResponse."""
        requests = self.renewals.on_response(response, number)
        self._backoff_s = 0.0
        message = response.SerializeToString()
        if not response.error_code:
            self.service.terms.head = message[:HEAD_BYTES]
            self._last_response = message
        clients = self.clients
        for stream_number, token in requests:
            client = clients.get(stream_number)
            if client is not None and response.error_code:
                client.end(response.error_code, response.error_message)
            elif client is not None:
                client.reply(token, message, response.TTL)

    def _on_stream_end(self, code: int, text: str, _trailers: codec.Metadata) -> None:
        if self._stream is None:  # `close` has cancelled it
            return
        self._stream = None
        if self.key.is_relaying and code == Code.UNAUTHENTICATED:
            self._stop_relaying()
            return
        renewals = self.renewals
        if code == Code.UNAUTHENTICATED or (
            code == Code.UNAVAILABLE and text.startswith("etcdserver: ") and text != errors.STOPPED.message
        ):
            failed = renewals.fail_waiting()
        elif code in _TRANSPORT_CODES:
            failed = []
            renewals.on_stream_lost()
        else:
            failed = renewals.on_rejected()
        leaderless = self._requires_leader and (code, text) == errors.NO_LEADER
        stream_numbers = list(self.clients) if leaderless else [stream_number for stream_number, _ in failed]
        backoff_s, self._backoff_s = self._backoff_s, BACKOFF.after(self._backoff_s)
        self._backoff_timer = self.service.call_later(backoff_s, self._resume)
        clients = [self.clients[number] for number in stream_numbers if number in self.clients]
        self.service.end_streams(clients, Status(code, text))

    def _stop_relaying(self) -> None:
        self.service.relay_again_at = self.service.now() + RELAY_RETRY_S
        clients, self.clients, self.renewals = self.clients, {}, Renewals()
        self.close()
        for client in clients.values():
            client.change_upstream()

    def _resume(self) -> None:
        self._backoff_timer = None
        self.schedule_flush()


class KeepAliveService:
    """One worker's LeaseKeepAlive service. It also intercepts LeaseRevoke to drop the lease's cached state.

    `now` is the clock of `call_later`, in seconds. Many streams end in steps of `time_share`.
    """

    def __init__(
        self,
        upstream: Transport,
        callers: Callers,
        pools: Pools,
        time_share: TimeShare,
        *,
        now: Callable[[], float],
        call_soon: CallSoon,
        call_later: CallLater,
        open_elsewhere: OpenElsewhere = lambda *_: None,
    ) -> None:
        self.open_elsewhere = open_elsewhere
        self.upstream = upstream
        self.now = now
        self.call_soon = call_soon
        self.call_later = call_later
        self.terms = TermTracker()
        self.pools = pools
        self.waiting = 0
        self.client_streams = 0
        self.relay_again_at = -math.inf
        self.stop_status: Status | None = None
        """Set by `stop`. No renewal is sent afterwards, because the transport may lead to another keyspace by then."""
        self._time_share = time_share
        self._callers = callers
        self._upstreams: dict[_UpstreamKey, _SharedUpstream] = {}
        self._last_stream_number = 0

    @property
    def holds_renewals(self) -> bool:
        """Whether periodic renewals wait for each other. Not during a drain, because the stop would drop them."""
        return self.client_streams >= MIN_HOLD_STREAMS and not self.pools.is_draining

    def unary(self) -> dict[str, UnaryHandler]:
        return calls.pass_through(self._revoke, self._callers, (LEASE_REVOKE,))

    def discard_lease(self, lease_id: int) -> None:
        for shared in self._upstreams.values():
            shared.renewals.discard(lease_id)
            if shared.renewals.has_queued:
                shared.schedule_flush()

    def stop(self, status: Status) -> None:
        """Closes the upstream streams at once, and the clients' streams in steps."""
        self.stop_status = status
        for shared in list(self._upstreams.values()):
            shared.close()
            self.end_streams(list(shared.clients.values()), status)

    def end_streams(self, clients: list[KeepAliveStream], status: Status) -> None:
        """Ends one stream in each step, because a fleet has thousands."""
        self._time_share.run(map(methodcaller("end", *status), clients))

    def remove_upstream(self, shared: _SharedUpstream) -> None:
        if self._upstreams.get(shared.key) is shared:
            del self._upstreams[shared.key]

    def upstream_for(self, caller: Caller) -> _SharedUpstream:
        metadata, token = caller.metadata, caller.relayed_token
        is_relaying = 0 < len(token) <= MAX_TOKEN_BYTES and token.isascii() and self.now() >= self.relay_again_at
        if is_relaying:
            others = (field for field in metadata if field[0] not in _TOKEN_FIELDS)
            metadata = ((b"token", PER_RENEWAL_TOKEN.encode()), *others)
        key = _UpstreamKey(caller.tenant, metadata, is_relaying)
        shared = self._upstreams.get(key)
        if shared is None:
            shared = self._upstreams[key] = _SharedUpstream(self, key, requires_leader=caller.hasleader)
        return shared

    def open(self, stream: ServerStream, head: Head) -> StreamHandler | None:
        if self.stop_status is not None:
            stream.end(*self.stop_status)
            return None
        try:
            caller = self._callers.resolve(stream.peer, head)
        except ApiError as error:
            stream.end(*error.status)
            return None
        self._last_stream_number += 1
        self.client_streams += 1
        return KeepAliveStream(self.upstream_for(caller), caller, stream, self._last_stream_number)

    def _revoke(self, path: str, message: bytes, done: UnaryDone, metadata: Fields, timeout_s: float | None) -> None:
        self.upstream.call(path, message, partial(self._on_revoked, message, done), metadata, timeout_s)

    def _on_revoked(self, message: bytes, done: UnaryDone, code: int, text: str, reply: bytes) -> None:
        # Also after an error: the revoke may have been done, or the lease may be unknown.
        try:
            self.discard_lease(LeaseRevokeRequest.FromString(message).ID)
        except DecodeError:
            assert code, "a member cannot read more than the proxy"
        done(code, text, reply)
