"""The replicated state of a member, and the requests that change the cluster: members, versions and the catalog."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING

from kvorum.errors import ApiError
from kvorum.node.apply.machine import origin
from kvorum.node.apply.machine.alarms import Alarms
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.apply.machine.downgrade import execute_downgrade
from kvorum.node.apply.machine.keyspace_machine import DeletionObserver, Handler, Handlers, KeyspaceMachine
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.machine.named import NamedKeyspaces
from kvorum.node.apply.machine.parking import NO_CLIENT, LoggedRequest, Parking
from kvorum.node.apply.mvcc.database import POINTERS_FORMAT, V2_FORMAT
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.capabilities import ORIGIN, PARKING, V2_STATES, VALUE_POINTERS, Capability, release_of
from kvorum.node.links.requests import (
    ACCESS_SEQUENCE,
    MORE,
    REPLY,
    Op,
)
from kvorum.node.links.stats import Histogram, histogram
from kvorum.node.membership import Membership
from kvorum.pb.internal_pb2 import MemberChange, Publish
from kvorum.pb.operator_pb2 import Origin, V2Summary
from kvorum.pb.rpc_pb2 import (
    DowngradeRequest,
    MemberAddResponse,
    MemberListResponse,
)

if TYPE_CHECKING:
    from kvorum.node.apply.v2.machine import V2Machine

Replies = dict[int, list[bytes]]
"""Packed replies by originating process."""


class ClusterState(KeyspaceMachine):
    """The default keyspace, with the members, the named keyspaces, the v2 tree and the parked requests."""

    def __init__(
        self,
        store: Store,
        lessor: Lessor,
        membership: Membership,
        alarms: Alarms,
        users: AuthStore,
        on_login: Callable[[str, bytes, bytes], None],
        timed: Callable[[int, Handler], Handler],
        fronts: Iterable[int],
    ) -> None:
        """`on_login` receives each new token's key, packed user and keyspace address. `timed` can wrap all handlers
        except put's to time them. `fronts` are notified when `access` changes."""
        super().__init__(self, store, lessor, alarms, users)
        self.membership = membership
        membership.store_format = store.database.format
        self.dispatched_index = store.cursor.index
        """Every request up to this entry is executed or parked."""
        self.dispatched_term = store.cursor.term
        self.replies: Replies = {}
        self.leases_granted = 0
        self.granted_ttl_s: Histogram = histogram("etcd_debugging_lease_ttl_total")
        self.leases_revoked = 0
        self.txns = 0
        self.on_login = on_login
        self.timed = timed
        self._fronts = tuple(fronts)
        self.parking: Parking[KeyspaceMachine] = Parking(store.database)
        self._may_park = self._supports_parking()
        self._current: LoggedRequest | None = None  # outside the fast path
        self._batch_origin = NO_CLIENT
        self.deletion_observer: DeletionObserver | None = None
        self.named = NamedKeyspaces(self, self)
        self.v2: V2Machine | None = None
        """None until the store has v2 data or a client requests some."""
        if store.database.format >= V2_FORMAT:
            self.load_v2()
        self._handlers = self._make_handlers(
            {
                Op.PUBLISH: self._publish,
                Op.CLUSTER_VERSION: self._set_cluster_version,
                Op.DOWNGRADE: self._downgrade,
                Op.RETIRE_ALL: self._retire_all,
                Op.KEYSPACE_CREATE: self.named.create,
                Op.KEYSPACE_STAGE: partial(self.named.create, is_staged=True),
                Op.KEYSPACE_REPLACE: self.named.replace,
                Op.KEYSPACE_PROVISION: self.named.provision,
                Op.KEYSPACE_CONFIGURE: self.named.configure,
                Op.V2_WRITE: self._v2_write,
                Op.V2_OVERWRITE: partial(self._v2_write, may_overwrite=True),
            }
        )
        self._change_handlers: Handlers = {
            op: timed(op, partial(self._change_members, op))
            for op in (Op.MEMBER_ADD, Op.MEMBER_REMOVE, Op.MEMBER_UPDATE, Op.MEMBER_PROMOTE)
        }

    @property
    def request_index(self) -> int:
        return self.dispatched_index + 1 if self._current is None else self._current.index

    @property
    def applied_index(self) -> int:
        """Every request up to this entry is executed."""
        return min([self.dispatched_index, *(queue.requests[0].index - 1 for queue in self.parking.queues.values())])

    @property
    def request_origin(self) -> int:
        return self._batch_origin if self._current is None else self._current.origin

    @property
    def has_client(self) -> bool:
        return (self._batch_origin if self._current is None else self._current.origin) != NO_CLIENT

    def uncommitted_rows(self) -> dict[KeyspaceMachine, int]:
        return {self: len(self.store.database.pending), **self.named.uncommitted_rows()}

    def require_format(self, number: int) -> None:
        database = self.store.database
        if database.format < POINTERS_FORMAT <= number:
            self.store.migration.begin(has_keys=self.store.revision > 1)
        database.require_format(number)
        self.membership.set_store_format(database.format)

    def notify_fronts(self, notice: bytes) -> None:
        for front in self._fronts:
            self.replies.setdefault(front, []).append(REPLY.pack(ACCESS_SEQUENCE, len(notice), MORE) + notice)

    def load_v2(self) -> V2Machine:
        if self.v2 is None:
            from kvorum.node.apply.v2.machine import V2Machine  # most members never need it

            self.v2 = V2Machine(self.store, self.alarms, self.replica)
            self.v2.tree.on_expiry = self._on_v2_expiry
        return self.v2

    def _on_v2_expiry(self, path: bytes, is_directory: bool, index: int) -> None:
        if self.deletion_observer is not None and self.has_client:
            self.deletion_observer.on_v2_expiry(path, is_directory, index)

    def v2_summary(self) -> V2Summary:
        """For the tools that must not leave v2 data behind unnoticed."""
        summary = V2Summary() if self.v2 is None else self.v2.summary()
        summary.all_members_stop = self._all_members_support(V2_STATES)
        return summary

    def _v2_write(self, body: bytes, may_overwrite: bool = False) -> bytes:
        if self.store.database.format < V2_FORMAT:
            self.require_format(V2_FORMAT)
        return (self.v2 or self.load_v2()).write(body, self.request_index, may_overwrite)

    def _retire_all(self, body: bytes) -> bytes:
        self.named.retire_all()
        return self._execute_replication(self.replica.retire, body)

    def read_origin(self) -> Origin:
        return Origin.FromString(self.store.database.get(origin.ROW) or b"")

    def _publish(self, body: bytes) -> bytes:
        # A member of an earlier release may have missed the origin ID, so all take a new one after its upgrade.
        was_mixed = bool(self.membership.lacking(ORIGIN))
        self._add_rows(self.membership.publish(body))
        before, new_id = self.read_origin(), Publish.FromString(body).origin_id
        if new_id and (was_mixed or not before.id) and not self.membership.lacking(ORIGIN):
            is_empty = not was_mixed and self.store.revision == 1 and self.store.database.format <= POINTERS_FORMAT
            self._add_rows([(origin.ROW, origin.successor(before, new_id, is_empty=is_empty))])
        self._raise_format_if_supported()
        return b""

    def _raise_format_if_supported(self) -> None:
        """Members send each other their files, so the format rises only when every member has published support."""
        if self._all_members_support(VALUE_POINTERS):
            self.require_format(POINTERS_FORMAT)
        self._may_park = self._supports_parking()

    def _supports_parking(self) -> bool:
        """From format 3 on, no row depends on when the format rises. A member that has never started does not count."""
        versions = filter(None, (self.membership.version_of(member.ID) for member in self.membership.members()))
        releases = list(map(release_of, versions))
        is_supported = bool(releases) and all(release and PARKING.name in release.capabilities for release in releases)
        return is_supported and self.store.database.format >= POINTERS_FORMAT

    def _all_members_support(self, capability: Capability) -> bool:
        membership = self.membership
        releases = [release_of(membership.version_of(member.ID)) for member in membership.members()]
        return bool(releases) and all(release and capability.name in release.capabilities for release in releases)

    def _set_cluster_version(self, body: bytes) -> bytes:
        self._add_rows(self.membership.set_cluster_version(body))
        return b""

    def _downgrade(self, body: bytes) -> bytes:
        reply, rows = execute_downgrade(self.membership, DowngradeRequest.FromString(body))
        self._add_rows(rows)
        return self.store.header() + reply

    def _change_members(self, op: Op, body: bytes) -> bytes:
        """The four membership changes share a response format (M2); MemberAdd also returns the new member."""
        change = MemberChange.FromString(body)
        status = self.membership.check_change(op, change)
        if status is not None:
            raise ApiError(status)
        self._add_rows(self.membership.apply_change(op, change))
        self._raise_format_if_supported()
        members = self.membership.members()
        if op == Op.MEMBER_ADD:
            reply = MemberAddResponse(member=self.membership.get(change.ID), members=members).SerializeToString()
        else:  # same wire format as MemberListResponse
            reply = MemberListResponse(members=members).SerializeToString()
        return self.store.header(0) + reply
