"""What a front knows of its member, and the checks that every call passes first."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple, Protocol

from kvorum import errors
from kvorum.node.front.dispatch.calls import PendingCalls, Sink
from kvorum.node.links.requests import MAX_NAME_BYTES, AuthMethod, Op, pack_refused, pack_user
from kvorum.wire.routes import CancelReason


class AnyHead(Protocol):
    """A call's decoded headers, from the wire or from the JSON gateway."""

    @property
    def metadata(self) -> Mapping[str, tuple[str | bytes, ...]]:
        """Lower-case names and their values."""


class Caller(NamedTuple):
    """Who calls, found out once by what guards the call."""

    needs_leader: bool = False
    """The client wants no answer, and no stream, from a member without a leader (WP13)."""
    user: bytes = b""
    """Who it is and at which revision of the users (`pack_user`), or empty. Apply judges what he may do."""
    token: str | None = None
    common_name: str | None = None
    """Of the client's certificate. A stream asks by these for each of its messages: see `identify`."""


ANYONE: Final = Caller()

MAX_CALLERS: Final = 10_000


@lru_cache(MAX_CALLERS)
def caller_of(user: bytes, needs_leader: bool) -> Caller:
    """The caller who is that user: to make one for each call would take 2% of a get."""
    return Caller(needs_leader, user)


class CachedMetadata(NamedTuple):
    """Metadata of an authenticated call. The wire has one object for all calls of a connection with equal metadata."""

    metadata: Mapping[str, tuple[str | bytes, ...]]
    """Kept, so that no others get their `id`."""
    epoch: int
    """Of the tokens, when that one was found: in another it must be looked for again."""
    caller: Caller
    label: tuple[str, str]
    """What such calls count as, in `requests_by_version`."""


MAX_SEEN: Final = 1000
"""Of 64 KiB each at most."""


class TokenOwners(Protocol):
    """Whose tokens are: see `kvorum.node.front.auth.tokens`."""

    epoch: int

    def find(self, text: str) -> bytes | None:
        """Whose a token is, packed, if that is known."""

    def ask(self, text: str, done: Callable[[bytes | errors.Status], None]) -> None:
        """Finds it out; may call `done` at once."""


class NoTokenOwners:
    """No token is good."""

    epoch = 0

    def find(self, _text: str) -> bytes | None:
        """See TokenOwners."""
        return None

    def ask(self, _text: str, done: Callable[[bytes | errors.Status], None]) -> None:
        """See TokenOwners."""
        done(errors.INVALID_AUTH_TOKEN)


Handler = Callable[[Sink, int, Caller, bytes], None]
"""(sink, token, caller, message): answers `token` at the sink once, now or later."""

Refused = Callable[[int, str], object]
"""Gets the gRPC code and text of a refusal."""

GuardedHandler = Callable[[Sink, int, AnyHead, bytes], None]
"""What the wire and the JSON gateway call; the guard makes a Caller of the headers."""


@dataclass(slots=True)
class Limits:
    """The limits of requests, from the member's flags."""

    max_request_bytes: int
    max_txn_ops: int
    min_lease_ttl_s: int
    request_timeout_s: float


class Stoppable(Protocol):
    """A stream that this member may end."""

    def stop(self, status: errors.Status) -> None:
        """Ends the stream with `status`."""


WATCH: Final = "watch"
KEEP_ALIVE: Final = "lease-keepalive"
RECEIVE: Final = "receive"
SEND: Final = "send"
"""Labels of etcd_network_server_stream_failures_total."""


@dataclass(slots=True)
class Member:
    """Shared by all services of a front. `leader` is 0 while the member knows none."""

    member_id: int
    cluster_id: int
    limits: Limits
    calls: PendingCalls
    term: int = 0
    leader: int = 0
    is_changing_leader: bool = False
    """An election has just displaced a working leader, as in a transfer: `hasleader` calls are not rejected yet."""
    cluster_version: str = ""
    is_learner: bool = False
    members: frozenset[int] = frozenset()
    """The ids of all members, as far as this one has executed the log."""
    tokens: TokenOwners = field(default_factory=NoTokenOwners)
    knows_certificates: bool = False
    """Whether a certificate's common name is its user (A55)."""
    streams: dict[Stoppable, None] = field(default_factory=dict)
    """Open streams that a stopping member ends at once (watches are kept by their own service)."""
    leader_streams: dict[Stoppable, None] = field(default_factory=dict)
    """Open streams whose clients asked for a leader with `hasleader` (likewise)."""
    requests_by_version: dict[tuple[str, str], int] = field(default_factory=dict)
    """Counts for etcd_server_client_requests_total: (client API version, kind of call) -> calls."""
    seen: dict[tuple[int, str | None], CachedMetadata] = field(default_factory=dict)
    """By the `id` of the metadata and the certificate's common name, so that a caller is identified only once."""
    stream_failures: dict[tuple[str, str], int] = field(
        default_factory=lambda: {(api, way): 0 for api in (WATCH, KEEP_ALIVE) for way in (RECEIVE, SEND)}
    )
    """Counts for etcd_network_server_stream_failures_total: (service, way) -> streams."""

    def count_stream_end(self, api: str, reason: CancelReason | None) -> None:
        """A stream of `api` ended before its handler ended it: the client's leaving is no failure."""
        if reason is CancelReason.FAULT:
            self.stream_failures[api, RECEIVE] += 1
        elif reason is CancelReason.OVERFLOW:
            self.stream_failures[api, SEND] += 1


LOGGED_OVERHEAD_BYTES: Final = 18
"""What the reference's internal request adds to a request's own bytes: its limit holds for the sum (P3)."""


def too_large(limits: Limits, body: bytes) -> bool:
    """Whether a request to be logged is over the request limit."""
    return len(body) + LOGGED_OVERHEAD_BYTES > limits.max_request_bytes


def admit(member: Member, head: AnyHead, kind: str) -> Caller | errors.Status:
    """The checks of metadata that come before most others (P1): who calls, or what the call is refused with."""
    metadata = head.metadata
    caller = ANYONE
    version = "unknown"
    if metadata:
        given = metadata.get("client-api-version")
        if given:
            first = given[0]
            try:
                version = first.decode() if isinstance(first, bytes) else first.encode().decode()
            except UnicodeError:  # bytes that are no UTF-8 come as surrogates
                return errors.INVALID_CLIENT_API_VERSION
        wanted = metadata.get("hasleader")
        if wanted is not None and wanted[0] == "true":
            if not member.leader and not member.is_changing_leader:
                return errors.NO_LEADER
            caller = _WITH_LEADER
    counts = member.requests_by_version
    if len(counts) >= MAX_CLIENT_VERSIONS and (version, kind) not in counts:
        version = "other"
    counts[version, kind] = counts.get((version, kind), 0) + 1
    return caller


_WITH_LEADER: Final = Caller(needs_leader=True)

MAX_CLIENT_VERSIONS: Final = 100
"""Clients choose the label, so the number of them needs a bound."""


def guarded(
    member: Member, handler: Handler, learner_serves: Callable[[bytes], bool] = lambda _message: False
) -> GuardedHandler:
    """A unary handler behind the checks of metadata; `learner_serves` tells which requests a learner answers (M25)."""

    def handle(sink: Sink, token: int, head: AnyHead, message: bytes) -> None:
        if member.is_learner and not learner_serves(message):
            sink.fail(token, *errors.NOT_SUPPORTED_FOR_LEARNER)
            return
        if member.calls.with_users:
            said = member.seen.get((id(head.metadata), getattr(sink, "peer_common_name", None)))
            if (
                said is not None
                and said.epoch == member.tokens.epoch
                and (member.leader or not said.caller.needs_leader)
            ):
                member.requests_by_version[said.label] += 1
                handler(sink, token, said.caller, message)
                return
        caller = admit(member, head, "unary")
        if type(caller) is not Caller:
            sink.fail(token, *caller)
        elif member.calls.with_users:
            caller = identified(caller, head, sink)
            user = known_user(member, caller)
            if user is None:
                HeldCall(member, handler, sink, token, caller, message)
            else:
                known = caller_of(user, caller.needs_leader)
                if user:
                    _remember(member, head, sink, known)
                handler(sink, token, known, message)
        else:
            metadata = head.metadata
            if (
                (member.knows_certificates and getattr(sink, "peer_common_name", None))
                or "token" in metadata
                or "authorization" in metadata
            ):
                sink = AuthRetrySink(member, sink, handle, head, message)
            handler(sink, token, caller, message)

    return handle


def _remember(member: Member, head: AnyHead, sink: Sink, caller: Caller) -> None:
    """So that the next call with the same metadata need not be looked at."""
    version = head.metadata.get("client-api-version", ("unknown",))[0]
    if isinstance(version, str):
        label = (version, "unary")
        if label not in member.requests_by_version:
            label = ("other", "unary")
        if len(member.seen) >= MAX_SEEN:
            member.seen.clear()
        key = (id(head.metadata), getattr(sink, "peer_common_name", None))
        member.seen[key] = CachedMetadata(head.metadata, member.tokens.epoch, caller, label)


def admitted(member: Member, stream: Any, head: AnyHead) -> Caller | None:
    """The same checks for a stream, none of which a learner serves; None: it was refused, and has been ended."""
    caller = errors.NOT_SUPPORTED_FOR_LEARNER if member.is_learner else admit(member, head, "stream")
    if isinstance(caller, Caller):
        return identified(caller, head, stream)
    stream.end(*caller)
    return None


class StreamHandler(Stoppable, Protocol):
    """What hears of a stream; the member knows it already."""

    def on_cancel(self, reason: CancelReason | None) -> None:
        """It is over, and nothing more is said there."""


def enter(member: Member, handler: StreamHandler, stream: Any, head: AnyHead) -> Caller:
    """Whose stream it is. One that is refused is over for its handler at once; one that wants a leader ends with it."""
    caller = admitted(member, stream, head)
    if caller is None:
        handler.on_cancel(None)
        return ANYONE
    if caller.needs_leader:
        member.leader_streams[handler] = None
    return caller


BEARER: Final = "Bearer "


def identified(caller: Caller, head: AnyHead, sink: object) -> Caller:
    """With what tells who calls (A15)."""
    given = head.metadata.get("token") or head.metadata.get("authorization")
    if given:
        text = given[0] if isinstance(given[0], str) else given[0].decode("latin-1")
        return Caller(caller.needs_leader, b"", text.removeprefix(BEARER))
    name = getattr(sink, "peer_common_name", None)  # the JSON gateway's sinks have none: its calls go by tokens (A55)
    return Caller(caller.needs_leader, b"", None, name) if name else caller


def known_user(member: Member, caller: Caller) -> bytes | None:
    """Who calls, as requests carry it (`pack_user`); None: his token must be asked for."""
    if caller.token is not None:
        return member.tokens.find(caller.token)
    name = caller.common_name
    if name and member.knows_certificates and len(name.encode()) <= MAX_NAME_BYTES:
        return pack_user(name, 0, AuthMethod.CERTIFICATE)
    return b""


def identify(member: Member, caller: Caller, done: Callable[[bytes], None]) -> None:
    """Gives `done` who calls, at once if it is known or does not matter. For streams: each of their messages asks
    anew, so a token that is used for nothing else lives on."""
    user = known_user(member, caller) if member.calls.with_users and not caller.user else caller.user
    if user is not None:
        done(user)
    else:
        assert caller.token is not None
        member.tokens.ask(caller.token, lambda found: done(found if isinstance(found, bytes) else pack_refused(*found)))


class AuthRetrySink:
    """The sink of a unary call that names a user while users seem to be off, since this member lags behind.

    When it is executed they may be on: then it is refused for want of a user, and made again with the one it names.
    """

    __slots__ = ("_call", "_sink", "reply")

    def __init__(self, member: Member, sink: Any, handle: GuardedHandler, head: AnyHead, message: bytes) -> None:
        self._sink = sink
        self._call = (member, handle, head, message)
        self.reply = sink.reply  # every mTLS call passes here while authentication is disabled

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sink, name)

    def fail(self, token: int, code: int, text: str) -> None:
        """See Sink."""
        member, handle, head, message = self._call
        if (code, text) == errors.USER_EMPTY and member.calls.with_users:
            handle(self._sink, token, head, message)
        else:
            self._sink.fail(token, code, text)


class HeldCall:
    """A unary call that goes on when it is known whose token it has, unless its client has gone by then."""

    def __init__(self, member: Member, handler: Handler, sink: Any, token: int, caller: Caller, message: bytes) -> None:
        self._handler: Handler | None = handler
        self._sink = sink
        self._token = token
        self._caller = caller
        self._message = message
        sink.when_gone(token, self._give_up)
        identify(member, caller, self._go_on)

    def _give_up(self) -> None:
        self._handler = None

    def _go_on(self, user: bytes) -> None:
        if self._handler is not None:
            self._handler(self._sink, self._token, Caller(self._caller.needs_leader, user), self._message)


class _Permission:
    """The sink of a question to apply: whether whoever calls may go on."""

    def __init__(self, allowed: Callable[[], None], refused: Refused) -> None:
        self._allowed = allowed
        self._refused = refused

    def reply(self, _token: int, _message: bytes) -> None:
        """Whoever calls may."""
        self._allowed()

    def fail(self, _token: int, code: int, text: str) -> None:
        """Or may not, or nobody can tell."""
        self._refused(code, text)


def permit(member: Member, user: bytes, op: Op, body: bytes, allowed: Callable[[], None], refused: Refused) -> None:
    """For what apply has no part in: calls `allowed` if apply says that IS_ROOT, IS_USER or MAY_READ holds.

    What root alone may do is asked for also while users seem to be off: they may be on, and this front not know yet.
    """
    if member.calls.with_users or op == Op.IS_ROOT:
        member.calls.read(_Permission(allowed, refused), 0, op, body, user=user)
    else:
        allowed()


def if_allowed(member: Member, caller: Caller, op: Op, sink: Sink, token: int, then: Callable[[], None]) -> None:
    """The same for a unary call, which fails if its caller may not."""
    permit(member, caller.user, op, b"", then, partial(sink.fail, token))
