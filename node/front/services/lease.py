"""The front's Lease service. Grant and revoke go through the Raft log, other requests to the apply process."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError, Message

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.base.protocol.identities import strip_bearer
from kvorum.base.protocol.relayed_renewals import (
    ACCEPTS_BATCHES,
    FORWARDED_NAME,
    MAX_BATCH_RENEWALS,
    MAX_TOKEN_BYTES,
    PER_RENEWAL_TOKEN,
    check_batch,
    encode_error,
    with_number,
)
from kvorum.base.timers import CallLater
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.routes import CancelReason, ReplyStream
from kvorum.errors import Code, unmarshal_error
from kvorum.node.front.member import (
    KEEP_ALIVE,
    Caller,
    Handler,
    Member,
    UnaryHandler,
    is_proxy,
    resolve_user,
    with_admission,
)
from kvorum.node.front.services.kv import parsing, read_handler
from kvorum.node.front.services.streams import OpenStream
from kvorum.node.links.requests import BATCHED, INTERNAL_USER, LINEARIZABLE, Op
from kvorum.pb.relay_pb2 import BatchedRenewals, RelayedRenewalRequest, RelayedRenewalResponse
from kvorum.pb.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    ResponseHeader,
)
from kvorum.server.clients.renewals import note_grant

MAX_TTL_S: Final = 9_000_000_000

QUERY_BYTES: Final = 16
"""Upper bound on the size of a lease ID and a flag."""

MAX_PENDING_KEEP_ALIVES: Final = 1024
"""Pending keep-alives per stream; at this limit the stream is no longer read."""

HOLD_S: Final = 0.1
MIN_HOLD_STREAMS: Final = 200
"""With this many streams, periodic renewals are held for up to `HOLD_S`. Sent singly, each would wake two processes
with cold caches, which triples its cost."""

CALLER_ERROR_CODES: Final = frozenset((Code.INVALID_ARGUMENT, Code.UNAUTHENTICATED, Code.PERMISSION_DENIED))
"""Errors that fail only one relayed renewal, and not the stream that other callers share."""

MIN_PERIOD_S: Final = 1.0
"""A client that renews more often is not periodic, and may be waiting for the response."""


def handlers(member: Member, random_lease_id: Callable[[], int]) -> dict[str, Handler]:
    """The unary methods of etcdserverpb.Lease by path, for admitted calls. `random_lease_id` returns 63 random bits."""
    calls = member.calls
    # A tenant's revocations get no priority, because it would exempt them from the tenant's share.
    propose_revoke = calls.propose_urgently if member.prioritises_revokes and not calls.keyspace_id else calls.propose

    def grant(call: ServerCall, caller: Caller, _message: bytes, request: LeaseGrantRequest) -> None:
        if request.TTL > MAX_TTL_S:
            call.fail(*errors.LEASE_TTL_TOO_LARGE)
            return
        # The ID and TTL are settled here and logged, so that applying the entry is deterministic.
        while request.ID == 0:
            request.ID = random_lease_id()
        if request.TTL < member.limits.min_lease_ttl_s:
            request.TTL = member.limits.min_lease_ttl_s
        note_grant(call)
        calls.propose(call, Op.LEASE_GRANT, request.SerializeToString(), caller.user)

    def revoke(call: ServerCall, caller: Caller, message: bytes, _request: object) -> None:
        propose_revoke(call, Op.LEASE_REVOKE, message, caller.user)

    def time_to_live(call: ServerCall, caller: Caller, message: bytes, _request: object) -> None:
        request = strip_unknown_fields(LeaseTimeToLiveRequest, message)
        calls.query_leader(call, Op.LEASE_TIME_TO_LIVE, request, LINEARIZABLE, caller.user)

    return {
        methods.LEASE_GRANT: parsing(LeaseGrantRequest, grant),
        methods.LEASE_REVOKE: parsing(LeaseRevokeRequest, revoke),
        methods.TIME_TO_LIVE: parsing(LeaseTimeToLiveRequest, time_to_live),
        methods.LEASE_LEASES: read_handler(member, LeaseLeasesRequest, Op.LEASE_LEASES),
    }


def unary_handlers(member: Member, random_lease_id: Callable[[], int]) -> dict[str, UnaryHandler]:
    return {path: with_admission(member, handler) for path, handler in handlers(member, random_lease_id).items()}


def strip_unknown_fields(message_type: type[Message], message: bytes) -> bytes:
    """Strips unknown fields, of any size, before a request is forwarded to the leader."""
    if len(message) <= QUERY_BYTES:
        return message
    request = message_type.FromString(message)
    request.DiscardUnknownFields()
    return request.SerializeToString()


def _encode_request(lease_id: int) -> bytes:
    return LeaseKeepAliveRequest(ID=lease_id).SerializeToString()


class RenewalBatch:
    """Runs the callbacks together, `HOLD_S` after the first was added."""

    def __init__(self, call_later: CallLater) -> None:
        self._call_later = call_later
        self._renewals: list[Callable[[], None]] = []

    def add(self, renew: Callable[[], None]) -> None:
        if not self._renewals:
            self._call_later(HOLD_S, self._release)
        self._renewals.append(renew)

    def _release(self) -> None:
        renewals, self._renewals = self._renewals, []
        for renew in renewals:
            renew()


class _Renewal(ServerCall):
    __slots__ = ("_stream", "_token")

    def __init__(self, stream: KeepAliveStream, token: int) -> None:
        self._stream, self._token = stream, token

    def reply(self, message: bytes) -> None:
        self._stream.on_renewed(self._token, message)

    def fail(self, code: int, text: str) -> None:
        self._stream.on_failed(self._token, code, text)


class _BatchedRenewals(ServerCall):
    """Renewals that share one query to the leader. `users` has the packed user of each, by token."""

    __slots__ = ("_stream", "_users")

    def __init__(self, stream: KeepAliveStream, users: dict[int, bytes]) -> None:
        self._stream = stream
        self._users = users

    def reply(self, message: bytes) -> None:
        self._stream.on_batch_served(self._users, RelayedRenewalResponse.FromString(message))

    def fail(self, code: int, text: str) -> None:
        for token in self._users:
            self._stream.on_failed(token, code, text)


class KeepAliveStream(OpenStream):
    """One LeaseKeepAlive stream: one response per request, in request order (L7).

    Apply may delay a response while a revocation is in flight, so later ones are buffered here.

    On a proxy's stream, each request carries the token of its caller and a number (`relayed_renewals.py`). A numbered
    request joins the order of responses only when its response is ready.

    The renewals of a batch are pending like numbered ones, but those whose users are known at the same time share a
    query. The leader serves only the ones that succeed immediately, and the others are repeated singly.
    """

    def __init__(self, member: Member, stream: ReplyStream) -> None:
        super().__init__(member, stream)
        self._first_token = 0
        self._responses: deque[bytes | None] = deque()
        self._half_closed = False
        self._last_response = b""
        self._last_request_at = 0.0
        self._relayed: dict[int, int] = {}
        """The lease IDs of pending renewals that are relayed or numbered."""
        self._numbers: dict[int, int] = {}
        """The numbers of pending numbered requests. Their tokens are negative."""
        self._last_numbered_token = 0
        self._newest_served_token = 0
        self._gathered: dict[int, bytes] = {}
        """The users of batched renewals for the next query, by token."""
        self._batch_responses: list[bytes] = []
        self._is_paused = False
        member.streams[self] = None

    def on_message(self, message: bytes) -> None:
        if self._closed:
            return
        try:
            parsed = RelayedRenewalRequest.FromString(message)
        except DecodeError as error:
            self._member.count_stream_failure(KEEP_ALIVE, CancelReason.BAD_MESSAGE)
            self._close(*unmarshal_error(error))
            return
        if parsed.offers_batches:
            self._batch_responses.append(ACCEPTS_BATCHES)
            self.on_writable()
        if parsed.batch_ids:
            self._on_batch(parsed, len(message))
            return
        if parsed.number:
            token = self._last_numbered_token = self._last_numbered_token - 1
            self._numbers[token], self._relayed[token] = parsed.number, parsed.ID
        else:
            token = self._first_token + len(self._responses)
            self._responses.append(None)
        self._pause_if_full()
        lease_id = parsed.ID
        if self.caller.token == PER_RENEWAL_TOKEN:
            self._relayed[token] = lease_id
            self._resolve_relayed(token, parsed.token, partial(self._query, token, _encode_request(lease_id)))
            return
        request = strip_unknown_fields(LeaseKeepAliveRequest, message)
        if len(self._member.streams) >= MIN_HOLD_STREAMS and self._may_hold(lease_id):
            self._member.hold_renewal(partial(self._renew, self.caller, token, request))
        else:
            self._renew(self.caller, token, request)

    @property
    def _pending_count(self) -> int:
        return len(self._responses) + len(self._numbers) + len(self._batch_responses) * MAX_BATCH_RENEWALS

    def _pause_if_full(self) -> None:
        if self._pending_count >= MAX_PENDING_KEEP_ALIVES and not self._is_paused:
            self._is_paused = True
            self._stream.pause_reading()

    def _resolve_relayed(self, token: int, auth_token: bytes, on_user: Callable[[bytes], None]) -> None:
        """Finds the user of a relayed renewal, or fails the renewal."""
        if len(auth_token) > MAX_TOKEN_BYTES:  # no header limit applies, and a lookup would retain it
            self.on_failed(token, *errors.INVALID_AUTH_TOKEN)
            return
        text = auth_token.decode("latin-1")
        if text.startswith(FORWARDED_NAME) and is_proxy(self._member, self._stream.peer):
            caller = Caller(self.caller.needs_leader, forwarded_name=auth_token[len(FORWARDED_NAME) :])
        else:
            caller = Caller(self.caller.needs_leader, token=strip_bearer(text))
        self._resolve(caller, on_user)

    def _resolve(self, caller: Caller, on_user: Callable[[bytes], None]) -> None:
        # As a release, because other calls that wait for their tokens must not get it rejected.
        resolve_user(self._member, caller, on_user, is_release=True)

    def _may_hold(self, lease_id: int) -> bool:
        """Whether this request repeats the previous one, whose renewal has at least half its TTL left."""
        now = self._member.calls.now()
        period_s, self._last_request_at = now - self._last_request_at, now
        if period_s < MIN_PERIOD_S or self._pending_count > 1:
            return False
        last = LeaseKeepAliveResponse.FromString(self._last_response)
        return last.ID == lease_id and period_s <= last.TTL / 2

    def _renew(self, caller: Caller, token: int, request: bytes) -> None:
        self._resolve(caller, partial(self._query, token, request))

    def _query(self, token: int, request: bytes, user: bytes) -> None:
        self._member.calls.query_leader(_Renewal(self, token), Op.LEASE_KEEP_ALIVE, request, 0, user)

    def _on_batch(self, batch: RelayedRenewalRequest, size_bytes: int) -> None:
        is_relaying = self.caller.token == PER_RENEWAL_TOKEN
        try:
            check_batch(batch, size_bytes, is_relaying=is_relaying)
        except ValueError as error:
            self._member.count_stream_failure(KEEP_ALIVE, CancelReason.BAD_MESSAGE)
            self._close(Code.INVALID_ARGUMENT, f"invalid batch of renewals: {error}")
            return
        count = len(batch.batch_ids)
        first_token = self._last_numbered_token - 1
        tokens = range(first_token, first_token - count, -1)
        self._last_numbered_token = tokens[-1]
        self._numbers.update(zip(tokens, range(batch.number, batch.number + count), strict=True))
        self._relayed.update(zip(tokens, batch.batch_ids, strict=True))
        self._pause_if_full()
        if is_relaying:
            for token, auth_token in zip(tokens, batch.batch_tokens, strict=True):
                self._resolve_relayed(token, auth_token, partial(self._gather, (token,)))
        else:
            self._resolve(self.caller, partial(self._gather, tokens))

    def _gather(self, tokens: Iterable[int], user: bytes) -> None:
        """Adds renewals to the next query. It does not wait for the whole batch, because a token's lookup may wait."""
        if not self._gathered:
            self._member.calls.call_soon(self._query_gathered)
        self._gathered.update(dict.fromkeys(tokens, user))

    def _query_gathered(self) -> None:
        gathered = list(self._gathered.items())
        self._gathered.clear()
        for start in range(0, len(gathered), MAX_BATCH_RENEWALS):
            users = dict(gathered[start : start + MAX_BATCH_RENEWALS])
            query = BatchedRenewals(ids=[self._relayed[token] for token in users])
            if any(users.values()):
                query.users.extend(users.values())
            call = _BatchedRenewals(self, users)
            # The query as a whole is the member's own. The leader authorizes each renewal for its user.
            self._member.calls.query_leader(
                call, Op.LEASE_KEEP_ALIVE, query.SerializeToString(), BATCHED, INTERNAL_USER, len(users)
            )

    def on_batch_served(self, users: dict[int, bytes], reply: RelayedRenewalResponse) -> None:
        """Responds to the renewals that have succeeded, and repeats the others singly."""
        if self._closed:
            return
        ttls_s = reply.batch_ttls or [0] * len(users)  # an earlier release has renewed none
        renewed = {token: ttl_s for token, ttl_s in zip(users, ttls_s, strict=True) if ttl_s}
        if renewed:
            self._respond_together(renewed, reply.header)
        for token in sorted(users.keys() - renewed.keys(), reverse=True):
            self._query(token, _encode_request(self._relayed[token]), users[token])

    def _respond_together(self, ttls_s: dict[int, int], header: ResponseHeader) -> None:
        """Takes the TTLs of renewed leases, by token."""
        self._newest_served_token = min(self._newest_served_token, *ttls_s)
        lease_ids = list(map(self._relayed.pop, ttls_s))
        numbers = list(map(self._numbers.pop, ttls_s))
        self._record(zip(lease_ids, ttls_s.values(), strict=True))
        response = RelayedRenewalResponse(header=header, batch_numbers=numbers, batch_ttls=ttls_s.values())
        self._batch_responses.append(response.SerializeToString())
        self.on_writable()

    def _record(self, renewals: Iterable[tuple[int, int]]) -> None:
        """Notes lease IDs with their TTLs for the list of clients."""
        peer = self._stream.peer
        if not peer.proxy_name:  # such a proxy lists its own clients
            self._member.renewals.record_all(self._member.calls.keyspace_id, peer.session, renewals)

    def on_half_close(self) -> None:
        self._half_closed = True
        if not self._pending_count:
            self._close(0, "")

    def on_cancel(self, reason: CancelReason | None) -> None:
        self._member.count_stream_failure(KEEP_ALIVE, reason)
        super().on_cancel(reason)

    def on_renewed(self, token: int, message: bytes) -> None:
        if token < self._newest_served_token:
            self._newest_served_token = token
        response = LeaseKeepAliveResponse.FromString(message)
        self._record(((response.ID, response.TTL),))
        self._respond(token, message)

    def on_failed(self, token: int, code: int, text: str) -> None:
        is_callers_error = code in CALLER_ERROR_CODES and self.caller.token == PER_RENEWAL_TOKEN
        # A later renewal has reached the leader, so only this one waits, for a parked change of its lease.
        is_overtaken = self._newest_served_token < token < 0 and (code, text) == errors.TIMEOUT
        if token in self._relayed and (is_callers_error or is_overtaken):
            self._respond(token, encode_error(self._relayed[token], code, text))
        else:
            self._close(code, text)

    def _respond(self, token: int, message: bytes) -> None:
        if self._closed:
            return
        self._relayed.pop(token, None)
        if token < 0:
            self._responses.append(with_number(message, self._numbers.pop(token)))
        else:
            self._responses[token - self._first_token] = message
        self.on_writable()

    def on_writable(self) -> None:
        """Sends the responses that are ready."""
        while not self._closed and self._batch_responses and self._stream.writable:
            self._stream.send(self._batch_responses.pop(0))
        responses = self._responses
        while not self._closed and responses and (response := responses[0]) is not None and self._stream.writable:
            responses.popleft()
            self._stream.send(response)
            self._last_response = response
            self._first_token += 1
        if self._is_paused and self._pending_count < MAX_PENDING_KEEP_ALIVES and not self._closed:
            self._is_paused = False
            self._stream.resume_reading()
        if self._half_closed and not self._pending_count:
            self._close(0, "")
