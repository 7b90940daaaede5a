"""What the handlers of all keyspaces and of the cluster know about the executor, and may do through it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any, Protocol

from kvorum.errors import NEEDS_UPGRADE, ApiError, Code, Status
from kvorum.node.apply.machine.parking import NO_CLIENT, Parking
from kvorum.node.apply.mvcc.database import POINTERS_FORMAT
from kvorum.node.apply.mvcc.steps import Reply
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.capabilities import Capability
from kvorum.node.links.requests import ACCESS_SEQUENCE, MORE, REPLY
from kvorum.node.links.stats import histogram
from kvorum.node.membership import Membership
from kvorum.pb.rpc_pb2 import Member

Handler = Callable[[bytes], Reply]
"""Takes a record's body, returns the reply or the steps that remain; raises ApiError, as they may."""

Handlers = dict[int, Handler]

Replies = dict[int, list[bytes]]
"""Packed replies by originating process."""


class DeletionObserver(Protocol):
    """Is notified of the keys that this member's own requests delete without naming them."""

    def on_revoke(self, keyspace: str, lease_id: int, keys: Collection[bytes], revision: int, is_expiry: bool) -> None:
        """The keys are about to be deleted, at that revision."""

    def on_v2_expiry(self, path: bytes, is_directory: bool, index: int) -> None: ...


class ExecutionContext:
    """`StateMachine` sets the position in the log and the current request. Handlers only read those."""

    def __init__(
        self,
        store: Store,
        membership: Membership,
        on_login: Callable[[str, bytes, bytes], None],
        timed: Callable[[int, Handler], Handler],
        fronts: Iterable[int],
    ) -> None:
        self._store = store
        self._membership = membership
        self.on_login = on_login
        self.timed = timed
        self._fronts = tuple(fronts)
        self.dispatched_index = store.cursor.index
        self.request_index = 0
        """The log entry of the current request."""
        self.request_origin = NO_CLIENT
        """The process that has proposed the current request; NO_CLIENT unless it belongs to this generation."""
        self.replies: Replies = {}
        self.parking: Parking[Any] = Parking(store.database)
        self.deletion_observer: DeletionObserver | None = None
        self.warn: Callable[[str], object] = lambda _message: None
        """Logs a warning about the current request."""
        self.txns = self.leases_granted = self.leases_revoked = 0
        self.granted_ttl_s = histogram("etcd_debugging_lease_ttl_total")

    @property
    def has_client(self) -> bool:
        """Whether this member responds to the current request."""
        return self.request_origin != NO_CLIENT

    def with_timers(self, handlers: Handlers) -> Handlers:
        return {op: self.timed(op, handler) for op, handler in handlers.items()}

    def members_lacking(self, capability: Capability) -> list[Member]:
        return self._membership.lacking(capability)

    def require_support(self, capability: Capability) -> None:
        """Raises ApiError unless every member has the capability. Members that lack it must ignore the request."""
        if lacking := ", ".join(f"member {member.ID:x} ({member.name})" for member in self.members_lacking(capability)):
            text = f'kvorum: capability "{capability.name}" {NEEDS_UPGRADE} {lacking}'
            raise ApiError(Status(Code.FAILED_PRECONDITION, text))

    def require_format(self, number: int) -> None:
        """Raises the store format with the current request."""
        database = self._store.database
        if database.format < POINTERS_FORMAT <= number:
            self._store.migration.begin(has_keys=self._store.revision > 1)
        database.require_format(number)
        self._membership.set_store_format(database.format)

    def notify_fronts(self, notice: bytes, sequence: int = ACCESS_SEQUENCE) -> None:
        """Sends a notice, ahead of the current request's reply and all later ones."""
        for front in self._fronts:
            self.replies.setdefault(front, []).append(REPLY.pack(sequence, len(notice), MORE) + notice)
