"""A scope: the front's services for one keyspace at one epoch, or for its operators."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Final, NamedTuple

from kvorum.base.protocol import methods
from kvorum.base.tenancy.time_slices import TimeSlices
from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.peer import NO_PEER, Peer
from kvorum.errors import Status
from kvorum.node.config import Config
from kvorum.node.front.auth.passwords import PasswordQueue
from kvorum.node.front.auth.tokens import Tokens
from kvorum.node.front.dispatch.notices import Access
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.member import Member, set_revoked_names
from kvorum.node.front.runtime import FrontRuntime
from kvorum.node.front.services.lock_attempts import LockAttempts
from kvorum.node.front.services.locks import LockService
from kvorum.node.front.services.snapshots import SnapshotService
from kvorum.node.front.services.streams import OpenStream
from kvorum.node.front.watch.deliveries import Deliveries
from kvorum.node.front.watch.service import WatchService
from kvorum.node.links.requests import INTERNAL_USER, REJECTIONS
from kvorum.node.links.state import StateQueries

OPERATOR_UNARY: Final = (
    methods.OPERATOR_DESCRIBE,
    methods.OPERATOR_CHANGE,
    methods.OPERATOR_CONFIGURE,
    methods.OPERATOR_REPLICATE,
    methods.OPERATOR_HASH_KV,
    methods.OPERATOR_ENABLE_IDENTITIES,
    methods.OPERATOR_ENABLE_REVOKED_NAMES,
    methods.USER_CHANGE_PASSWORD,
    methods.USAGE,
    methods.RANGE,
)
OPERATOR_STREAMS: Final = (methods.OPERATOR_WATCH, methods.OPERATOR_SNAPSHOT)


class SharedServices(NamedTuple):
    """The parts of a front that all scopes use."""

    config: Config
    runtime: FrontRuntime
    states: StateQueries
    passwords: PasswordQueue
    snapshots: SnapshotService
    new_tokens: Callable[[KeyspaceCalls, str], Tokens]
    time_slices: TimeSlices
    pool: MemoryPool

    def random_lease_id(self) -> int:
        return self.runtime.random.getrandbits(63)


class _OperatorTokens:
    """See TokenResolver. The router has checked the token."""

    epoch = 0

    def cached_user(self, _token: str) -> bytes:
        return INTERNAL_USER

    def resolve(self, _token: str, on_done: Callable[[bytes | Status], None], _is_release: bool = False) -> None:
        on_done(INTERNAL_USER)


class Scope:
    """`number` is never reused in a front. `send` takes the payloads for the watch process."""

    def __init__(self, shared: SharedServices, member: Member, number: int, send: Callable[[bytes], None]) -> None:
        calls, runtime = member.calls, shared.runtime
        self.shared, self.member, self.number = shared, member, number
        self.keyspace_id, self.epoch, self.is_operator = calls.keyspace_id, calls.epoch, calls.is_operator
        self.name = ""
        self.was_used = True
        self.undelivered_bytes = 0
        self.is_paused = False
        """Whether the watch process withholds its events, because so many wait for the keyspace's time."""
        self.tokens = shared.new_tokens(calls, f"{self.keyspace_id:x}.{self.epoch}" if self.keyspace_id else "")
        member.tokens = _OperatorTokens() if self.is_operator else self.tokens
        self.deliveries = Deliveries(
            member,
            shared.pool,
            send=send,
            call_soon=runtime.call_soon,
            call_later=runtime.call_later,
            now=runtime.loop_time,
            random=runtime.random.random,
            progress_interval_s=shared.config.watch_progress_notify_interval_s,
        )
        self.watches = WatchService(self.deliveries)

    @cached_property
    def passwords(self) -> PasswordQueue:
        return self.shared.passwords.for_keyspace() if self.keyspace_id else self.shared.passwords

    @cached_property
    def locks(self) -> LockService:
        return LockService(self.member, self.watches, self.shared.random_lease_id, self.lock_attempts)

    @cached_property
    def lock_attempts(self) -> LockAttempts:
        runtime = self.shared.runtime
        return LockAttempts(self.member, runtime.call_soon, runtime.call_later, runtime.now)

    def set_access(self, access: Access) -> None:
        self.member.calls.auth_enabled = access.auth_enabled or self.is_operator
        self.member.calls.rejection = REJECTIONS.get(access.state)
        if self.keyspace_id:
            set_revoked_names(self.member, access.revoked_names)

    def sync_cluster_state(self, member: Member) -> None:
        scoped = self.member
        scoped.term, scoped.leader, scoped.is_learner = member.term, member.leader, member.is_learner
        scoped.is_joining = member.is_joining
        scoped.is_changing_leader = member.is_changing_leader

    def close_streams(self, status: Status) -> None:
        self.watches.close_all(status)
        for stream in list(self.member.streams):
            stream.stop(status)

    def close_streams_of(self, is_selected: Callable[[Peer], bool], status: Status) -> None:
        """Closes the streams of some clients. The internal watch of a lock belongs to a unary call, and stays."""
        for watch_stream in list(self.deliveries.streams):
            if watch_stream.wire.peer is not NO_PEER and is_selected(watch_stream.wire.peer):
                watch_stream.end(*status)
        for stream in list(self.member.streams):
            if isinstance(stream, OpenStream) and is_selected(stream.client):
                stream.stop(status)
