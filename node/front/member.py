"""State shared by a front's services, and the admission checks for every call: metadata, leader, learner, caller."""

from __future__ import annotations

import operator
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Final, NamedTuple, Protocol

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.base.protocol.identities import FORWARDED_USER, OWN_CALL, strip_bearer
from kvorum.base.protocol.keyspaces import ROUTES, route_of
from kvorum.base.protocol.limits import PROPOSAL_OVERHEAD_BYTES, V2_PROXY_HEADER
from kvorum.base.protocol.relayed_renewals import PER_RENEWAL_TOKEN
from kvorum.base.protocol.request_kinds import is_release
from kvorum.base.tenancy.time_slices import TimeShare
from kvorum.base.wire.call import CallbackCall, ServerCall
from kvorum.base.wire.exchange import Request
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.routes import CancelReason, ReplyStream
from kvorum.node.front.auth.tokens import RejectAllTokens, TokenResolver
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.join import rejections
from kvorum.node.links.requests import (
    INTERNAL_USER,
    MAX_NAME_BYTES,
    USER,
    AuthMethod,
    Op,
    pack_rejected_user,
    pack_user,
)
from kvorum.server.clients.renewals import Renewals


class CallHeaders(Protocol):
    """A call's decoded headers, from gRPC or the JSON gateway."""

    @property
    def path(self) -> str: ...

    @property
    def metadata(self) -> Mapping[str, tuple[str | bytes, ...]]: ...


class Caller(NamedTuple):
    """The caller's identity and options, determined once at admission."""

    needs_leader: bool = False
    """The client requires a member with a leader (`hasleader`, WP13)."""
    user: bytes = b""
    """The user and auth revision (`pack_user`), or empty. Apply checks permissions."""
    token: str | None = None
    common_name: str | None = None
    """The client certificate's CN. Streams resolve these credentials for each message: see `resolve_user`."""
    forwarded_name: bytes = b""
    """The CN of the certificate that a proxy's client has presented."""


ANONYMOUS: Final = Caller()

MAX_CALLERS: Final = 10_000


@lru_cache(MAX_CALLERS)
def cached_caller(user: bytes, needs_leader: bool) -> Caller:
    """A cached Caller for this user; creating one per call would cost 2% of a get."""
    return Caller(needs_leader, user)


class CachedMetadata(NamedTuple):
    """Metadata of an authenticated call. The wire has one object for all calls of a connection with equal metadata."""

    metadata: Mapping[str, tuple[str | bytes, ...]]
    """Referenced so that its `id` is not reused."""
    epoch: int
    """The token provider's epoch at lookup; the entry is stale in any other."""
    caller: Caller
    label: tuple[str, str]
    """The key in `requests_by_version`."""


MAX_CACHED_METADATA: Final = 1000
"""Size of the metadata cache; each entry has at most 64 KiB."""


Handler = Callable[[ServerCall, Caller, bytes], None]
"""(call, caller, request)."""

RejectionCallback = Callable[[int, str], object]
"""Receives the gRPC code and text of a rejection."""

UnaryHandler = Callable[[ServerCall, CallHeaders, bytes], None]
"""The handler that gRPC and the JSON gateway call; `with_admission` derives a Caller from the headers."""


@dataclass(slots=True)
class Limits:
    max_request_bytes: int
    max_txn_ops: int
    min_lease_ttl_s: int
    request_timeout_s: float
    max_key_bytes: int = sys.maxsize


class Stoppable(Protocol):
    def stop(self, status: errors.Status) -> None: ...


WATCH: Final = "watch"
KEEP_ALIVE: Final = "lease-keepalive"
RECEIVE: Final = "receive"
SEND: Final = "send"
"""Labels of etcd_network_server_stream_failures_total."""


@dataclass(slots=True)
class Member:
    """The member state shared by all services of a front. `leader` is 0 if unknown."""

    member_id: int
    cluster_id: int
    limits: Limits
    calls: KeyspaceCalls
    term: int = 0
    leader: int = 0
    is_changing_leader: bool = False
    """An election has just displaced a working leader, as in a transfer: `hasleader` calls are not rejected yet."""
    cluster_version: str = ""
    is_learner: bool = False
    is_joining: bool = False
    """It is a learner that the leader will promote. Clients may list it, since it replaces a voter."""
    members: frozenset[int] = frozenset()
    """The IDs of all members, as of the applied index."""
    voters: frozenset[int] = frozenset()
    revoked_names: frozenset[bytes] = frozenset()
    """A proxy that is outdated, or has not read them yet, may still forward these."""
    lacking_join: frozenset[int] = frozenset()
    """The members whose release cannot record the cause of a membership change."""
    tokens: TokenResolver = field(default_factory=RejectAllTokens)
    client_cert_auth: bool = False
    """Whether a client certificate's CN authenticates a user (A55)."""
    accepts_proxies: bool = False
    """Whether a certificate's mark makes it a proxy's. Unlike the above, it also holds in named keyspaces."""
    prioritises_revokes: bool = False
    hold_renewal: Callable[[Callable[[], None]], None] = operator.call
    """Runs a lease renewal shortly, together with others: see `RenewalBatch`."""
    had_outage: Callable[[], bool] = bool
    """See `Outages`."""
    time_share: TimeShare | None = None
    """The keyspace's share of the front's time for long work; None while it is the only keyspace."""
    renewals: Renewals = field(default_factory=Renewals)
    """Shared by all keyspaces."""
    streams: dict[Stoppable, None] = field(default_factory=dict)
    """Open streams to close at shutdown. The Watch service tracks its own."""
    leader_streams: dict[Stoppable, None] = field(default_factory=dict)
    """Open `hasleader` streams, again without watches."""
    requests_by_version: dict[tuple[str, str], int] = field(default_factory=dict)
    """Counts for etcd_server_client_requests_total: (client API version, kind of call) -> calls."""
    metadata_cache: dict[tuple[int, str | None], CachedMetadata] = field(default_factory=dict)
    """By the `id` of the metadata and the certificate's common name, so that a caller is identified only once."""
    stream_failures: dict[tuple[str, str], int] = field(
        default_factory=lambda: {(api, direction): 0 for api in (WATCH, KEEP_ALIVE) for direction in (RECEIVE, SEND)}
    )
    """Counts for etcd_network_server_stream_failures_total: (service, direction) -> streams."""

    def count_stream_failure(self, api: str, reason: CancelReason | None) -> None:
        """Counts a stream that closed before its handler closed it. A client leaving is not a failure."""
        if reason is CancelReason.BAD_MESSAGE:
            self.stream_failures[api, RECEIVE] += 1
        elif reason is CancelReason.OVERFLOW:
            self.stream_failures[api, SEND] += 1


def is_too_large(limits: Limits, body: bytes) -> bool:
    return len(body) + PROPOSAL_OVERHEAD_BYTES > limits.max_request_bytes


def check_metadata(member: Member, head: CallHeaders, kind: str) -> Caller | errors.Status:
    """The metadata checks that precede most others (P1). Returns the caller or an error."""
    metadata = head.metadata
    caller = ANONYMOUS
    version = "unknown"
    if metadata:
        values = metadata.get("client-api-version")
        if values:
            first = values[0]
            try:
                version = first.decode() if isinstance(first, bytes) else first.encode().decode()
            except UnicodeError:  # invalid UTF-8 arrives as surrogates
                return errors.INVALID_CLIENT_API_VERSION
        has_leader = metadata.get("hasleader")
        if has_leader is not None and has_leader[0] == "true":
            if not member.leader and not member.is_changing_leader:
                return errors.NO_LEADER
            caller = _WITH_LEADER
    counts, label = member.requests_by_version, (version, kind)
    try:
        counts[label] += 1
    except KeyError:
        label = label if len(counts) < MAX_CLIENT_VERSIONS else ("other", kind)
        counts[label] = counts.get(label, 0) + 1
    return caller


_WITH_LEADER: Final = Caller(needs_leader=True)

MAX_CLIENT_VERSIONS: Final = 100
"""Clients control this label, so its cardinality needs a limit."""


def with_admission(
    member: Member, handler: Handler, learner_serves: Callable[[bytes], bool] = lambda _message: False
) -> UnaryHandler:
    """Wraps a unary handler in the admission checks. `learner_serves` selects what a learner serves (M25)."""
    new_handler = partial(with_admission, member, handler, learner_serves)  # `handle` naming itself would be a cycle

    def handle(call: ServerCall, head: CallHeaders, message: bytes) -> None:
        if member.is_learner and not learner_serves(message):
            call.fail(*(rejections.joining_status(head) if member.is_joining else errors.NOT_SUPPORTED_FOR_LEARNER))
            return
        if member.calls.auth_enabled:
            cached = member.metadata_cache.get((id(head.metadata), call.peer.auth_name))
            if (
                cached is not None
                and cached.epoch == member.tokens.epoch
                and (member.leader or not cached.caller.needs_leader)
            ):
                member.requests_by_version[cached.label] += 1
                handler(call, cached.caller, message)
                return
        caller = check_metadata(member, head, "unary")
        if type(caller) is not Caller:
            call.fail(*caller)
        elif member.calls.auth_enabled:
            caller = with_credentials(member, caller, head, call.peer)
            user = cached_user_of(member, caller)
            if user is None:
                _look_up_token(member, handler, call, caller, head.path, message)
            else:
                authenticated = cached_caller(user, caller.needs_leader)
                if user and not caller.user:
                    _cache_caller(member, head, call, authenticated)
                    _note_user(call.peer, caller, user)
                handler(call, authenticated, message)
        else:
            metadata = head.metadata
            has_certificate = (member.client_cert_auth and call.peer.auth_name) or call.peer.proxy_name
            if has_certificate or "token" in metadata or "authorization" in metadata:
                retry = partial(_retry_with_credentials, member, new_handler, head, message)
                call.recover = retry  # type: ignore[misc]  # a call with credentials has this slot
            handler(call, caller, message)

    return handle


def _note_user(peer: Peer, caller: Caller, user: bytes) -> None:
    """Remembers the user of a token, for the list of clients."""
    if caller.token is not None and user and user[0] != AuthMethod.REJECTED:
        peer.session.user = user[USER.size :].decode()


def _cache_caller(member: Member, head: CallHeaders, call: ServerCall, caller: Caller) -> None:
    version = head.metadata.get("client-api-version", ("unknown",))[0]
    if isinstance(version, str):
        label = (version, "unary")
        if label not in member.requests_by_version:
            label = ("other", "unary")
        if len(member.metadata_cache) >= MAX_CACHED_METADATA:
            member.metadata_cache.clear()
        key = (id(head.metadata), call.peer.auth_name)
        member.metadata_cache[key] = CachedMetadata(head.metadata, member.tokens.epoch, caller, label)


def admit_stream(member: Member, stream: ReplyStream, head: CallHeaders) -> Caller | None:
    """The admission checks for a stream; learners serve none. Returns None after rejecting the stream."""
    if member.is_joining:
        rejections.reject_stream(stream, head, rejections.CATCHING_UP)
        return None
    caller = errors.NOT_SUPPORTED_FOR_LEARNER if member.is_learner else check_metadata(member, head, "stream")
    if isinstance(caller, Caller):
        caller = with_credentials(member, caller, head, stream.peer)
        if caller.token not in (None, PER_RENEWAL_TOKEN) and stream.peer.session.user is None:
            resolve_user(member, caller, partial(_note_user, stream.peer, caller))
        return caller
    stream.end(*caller)
    return None


class StreamHandler(Stoppable, Protocol):
    def on_cancel(self, reason: CancelReason | None) -> None: ...


def register_stream(member: Member, handler: StreamHandler, stream: ReplyStream, head: CallHeaders) -> Caller:
    """Admits a stream and returns its caller. Cancels the handler on rejection; registers a `hasleader` stream."""
    caller = admit_stream(member, stream, head)
    if caller is None:
        handler.on_cancel(None)
        return ANONYMOUS
    if caller.needs_leader:
        member.leader_streams[handler] = None
    return caller


_OWN_CALLS: Final = (methods.OPERATOR_LIST, methods.OPERATOR_SHARE_RATES, methods.MEMBER_LIST)
"""The unary methods that a proxy may call as itself."""


def set_revoked_names(member: Member, names: frozenset[bytes]) -> None:
    member.revoked_names = names
    member.metadata_cache.clear()


def is_proxy(member: Member, peer: Peer) -> bool:
    return bool(peer.proxy_name) and member.accepts_proxies


def with_credentials(member: Member, caller: Caller, head: CallHeaders, peer: Peer) -> Caller:
    """Adds the caller's credentials (A15)."""
    values = head.metadata.get("token") or head.metadata.get("authorization")
    if values:
        text = values[0] if isinstance(values[0], str) else values[0].decode("latin-1")
        return Caller(caller.needs_leader, b"", strip_bearer(text))
    if is_proxy(member, peer):
        if OWN_CALL in head.metadata and head.path in _OWN_CALLS:
            return Caller(caller.needs_leader, INTERNAL_USER)
        forwarded = head.metadata.get(FORWARDED_USER, ("",))[0]
        return Caller(caller.needs_leader, b"", None, None, forwarded) if isinstance(forwarded, bytes) else caller
    name = peer.auth_name
    return Caller(caller.needs_leader, b"", None, name) if name else caller


PROXY_HEADER: Final = V2_PROXY_HEADER.lower().encode()


def http_caller(request: Request, common_name: str | None = None) -> Caller:
    """The caller of a plain HTTP request. A browser presents its certificate for any page, so a route opts in to it."""
    token = request.header(b"authorization")
    if request.header(PROXY_HEADER) is not None:
        common_name = None
    return Caller(token=strip_bearer(token)) if token else Caller(common_name=common_name)


def cached_user_of(member: Member, caller: Caller) -> bytes | None:
    """The caller's packed user, or None if the token must be looked up."""
    if caller.token is not None:
        return member.tokens.cached_user(caller.token)
    name = caller.common_name
    if name and member.client_cert_auth and len(name.encode()) <= MAX_NAME_BYTES:
        return pack_user(name, 0, AuthMethod.CERTIFICATE)
    if 0 < len(caller.forwarded_name) <= MAX_NAME_BYTES:
        if caller.forwarded_name in member.revoked_names:
            # Proxies of all releases take this error to concern one client, as when its user is deleted.
            return pack_rejected_user(*errors.PERMISSION_DENIED)
        # A tenant's root is a user like any other there: a proxy can reach its keyspace anyway.
        method = AuthMethod.CERTIFICATE if member.calls.keyspace_id else AuthMethod.FORWARDED
        with suppress(UnicodeDecodeError):
            return pack_user(caller.forwarded_name.decode(), 0, method)
    return caller.user


def resolve_user(member: Member, caller: Caller, on_done: Callable[[bytes], None], is_release: bool = False) -> None:
    """Resolves the caller for `on_done`, synchronously if cached or not needed. Streams call this for every message,
    which keeps their token from expiring."""
    user = cached_user_of(member, caller) if member.calls.auth_enabled and not caller.user else caller.user
    if user is not None:
        on_done(user)
    else:
        assert caller.token is not None
        member.tokens.resolve(
            caller.token, lambda got: on_done(got if isinstance(got, bytes) else pack_rejected_user(*got)), is_release
        )


def _retry_with_credentials(
    member: Member,
    new_handler: Callable[[], UnaryHandler],
    head: CallHeaders,
    message: bytes,
    call: ServerCall,
    code: int,
    text: str,
) -> bool:
    """This possibly lagging member has seen authentication as disabled. If it was enabled by the time the call
    executed, the call has failed for lack of a user."""
    if (code, text) != errors.USER_EMPTY or not member.calls.auth_enabled:
        return False
    new_handler()(call, head, message)
    return True


def _look_up_token(member: Member, handler: Handler, call: ServerCall, caller: Caller, path: str, body: bytes) -> None:
    releases = is_release(route_of(path).removeprefix(ROUTES), body)

    def resume(user: bytes) -> None:
        if releases or not call.is_closed:
            _note_user(call.peer, caller, user)
            handler(call, Caller(caller.needs_leader, user), body)

    resolve_user(member, caller, resume, releases)


def authorize(
    member: Member, user: bytes, op: Op, body: bytes, on_allowed: Callable[[], None], on_rejected: RejectionCallback
) -> None:
    """Authorizes work that apply does not execute: calls `on_allowed` if apply confirms IS_ROOT, IS_USER or MAY_READ.

    IS_ROOT is checked even while authentication appears disabled, because this front's view may be stale.
    """
    if member.calls.auth_enabled or op == Op.IS_ROOT:
        call = CallbackCall(lambda _reply: on_allowed(), lambda status: on_rejected(*status))
        member.calls.read(call, op, body, user=user)
    else:
        on_allowed()


def check_root(member: Member, user: bytes, on_done: Callable[[bool], None]) -> None:
    authorize(member, user, Op.IS_ROOT, b"", partial(on_done, True), lambda *_status: on_done(False))


def authorize_unary(member: Member, caller: Caller, op: Op, call: ServerCall, on_allowed: Callable[[], None]) -> None:
    authorize(member, caller.user, op, b"", on_allowed, call.fail)
