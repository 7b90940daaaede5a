"""A scope: the front's services for one keyspace at one epoch, or for its operators."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvorum.base.protocol import keyspaces, methods
from kvorum.base.tenancy.time_slices import TimeShare, TimeSlices
from kvorum.errors import Status
from kvorum.node.front.auth.passwords import PasswordQueue
from kvorum.node.front.auth.tokens import Tokens
from kvorum.node.front.dispatch.calls import PendingCalls
from kvorum.node.front.dispatch.interfaces import Calls
from kvorum.node.front.keyspaces.audit import OperatorLog
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.member import Member
from kvorum.node.front.services.snapshots import SnapshotService
from kvorum.node.front.services.table import KeyspaceServices
from kvorum.node.front.watch.deliveries import Deliveries
from kvorum.node.front.watch.service import WatchService
from kvorum.node.links.requests import INTERNAL_USER, REJECTIONS
from kvorum.node.links.state import StateQueries

if TYPE_CHECKING:
    from kvorum.node.front.audit import MemberAuditor

OPERATOR_UNARY: Final = (
    methods.OPERATOR_DESCRIBE,
    methods.OPERATOR_CHANGE,
    methods.OPERATOR_CONFIGURE,
    methods.OPERATOR_REPLICATE,
    methods.OPERATOR_HASH_KV,
    methods.USER_CHANGE_PASSWORD,
)
OPERATOR_STREAMS: Final = (methods.OPERATOR_WATCH, methods.OPERATOR_SNAPSHOT)


class SharedServices(NamedTuple):
    """The parts of a front that all scopes use. `new_deliveries` takes a Member and `send`."""

    member: Member
    calls: PendingCalls
    states: StateQueries
    passwords: PasswordQueue
    snapshots: SnapshotService
    new_tokens: Callable[[Calls, str], Tokens]
    new_deliveries: Callable[..., Deliveries]
    random_id: Callable[[], int]
    time_slices: TimeSlices
    audit: OperatorLog | None = None
    auditor: MemberAuditor | None = None


class _OperatorTokens:
    """See TokenResolver. The router has checked the token."""

    epoch = 0

    def cached_user(self, _token: str) -> bytes:
        return INTERNAL_USER

    def resolve(self, _token: str, on_done: Callable[[bytes | Status], None]) -> None:
        on_done(INTERNAL_USER)


class Scope:
    """`number` is never reused in a front. `send` takes the payloads for the watch process."""

    def __init__(
        self, shared: SharedServices, keyspace_id: int, epoch: int, number: int, send: Callable[[bytes], None]
    ) -> None:
        self.keyspace_id, self.epoch, self.number = keyspace_id, epoch, number
        self.is_operator = epoch == keyspaces.ANY_EPOCH
        self.name = ""
        self.was_used = True
        self.undelivered_bytes = 0
        self.is_paused = False
        """Whether the watch process withholds its events, because so many wait for the keyspace's time."""
        self._shared = shared
        calls = KeyspaceCalls(shared.calls, keyspace_id, epoch)
        tokens = shared.new_tokens(calls, f"{keyspace_id:x}.{epoch}")
        resolver = _OperatorTokens() if self.is_operator else tokens
        self.member = replace(
            shared.member, calls=calls, tokens=resolver, client_cert_auth=False, streams={}, metadata_cache={}
        )
        self.member.time_share = TimeShare(shared.time_slices)
        self.deliveries = shared.new_deliveries(self.member, send=lambda _to, _kind, payload: send(payload))
        self.watches = WatchService(self.deliveries)
        self._services = KeyspaceServices(
            self.member,
            tokens,
            self.watches,
            shared.states,
            shared.snapshots,
            shared.passwords.for_keyspace,
            shared.random_id,
            keyspace_id=keyspace_id,
            propose_addressed=calls.propose_addressed,
        )

    def set_access(self, auth_enabled: bool, state: int) -> None:
        self.member.calls.auth_enabled = auth_enabled or self.is_operator
        self.member.calls.rejection = REJECTIONS.get(state)

    def sync_cluster_state(self, member: Member) -> None:
        scoped = self.member
        scoped.term, scoped.leader, scoped.is_learner = member.term, member.leader, member.is_learner
        scoped.is_changing_leader = member.is_changing_leader

    def handler(self, method: str) -> Callable[..., Any]:
        """Builds the handler of a method that the router's allow-lists have admitted."""
        handler, audit = self._services.handler(method), self._shared.audit
        if audit and self.is_operator:
            handler = audit.wrap(self.member.calls, self.keyspace_id, method, handler)
        if (auditor := self._shared.auditor) is not None:
            handler = auditor.wrap_scoped(self, handler, is_stream=method in (*methods.STREAMING, *OPERATOR_STREAMS))
        return handler

    def close_streams(self, status: Status) -> None:
        self.watches.close_all(status)
        for stream in list(self.member.streams):
            stream.stop(status)
