"""The replicated state that belongs to no keyspace, and its requests: members, versions, origin, settings, v2 tree."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from kvorum.base.protocol.bumps import WRONG_CLOCK, is_clock_behind, recovery_revision
from kvorum.errors import ApiError
from kvorum.node.apply.machine import backup_expectation, origin, settings
from kvorum.node.apply.machine.alarms import ALL_KEYSPACES
from kvorum.node.apply.machine.context import ExecutionContext, Handlers
from kvorum.node.apply.machine.downgrade import execute_downgrade
from kvorum.node.apply.machine.named import Keyspaces
from kvorum.node.apply.mvcc.database import POINTERS_FORMAT, SETTINGS_FORMAT, V2_FORMAT
from kvorum.node.capabilities import CLUSTER_NAME, ENABLES_AUTH, ORIGIN, PARKING, VALUE_POINTERS, Capability, release_of
from kvorum.node.links.requests import (
    Op,
)
from kvorum.node.membership import Membership
from kvorum.pb.internal_pb2 import MemberChange, Publish
from kvorum.pb.operator_pb2 import (
    ClusterSettings,
    Description,
    Origin,
    RaiseRevisionRequest,
    RevisionBump,
    UpdateClusterRequest,
    V2Summary,
)
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    AlarmType,
    DowngradeRequest,
    MemberAddResponse,
    MemberListResponse,
)

if TYPE_CHECKING:
    from kvorum.node.apply.v2.machine import V2Machine


class ClusterState:
    """Its rows are in the default keyspace's store, and its requests pass that keyspace's checks."""

    def __init__(self, context: ExecutionContext, membership: Membership, keyspaces: Keyspaces) -> None:
        self._context = context
        self._keyspaces = keyspaces
        self._store, self._add_rows = keyspaces.default.store, keyspaces.default.add_rows
        self.membership = membership
        membership.store_format = self._store.database.format
        membership.bump_index = max((bump.index for bump in self.read_origin().bumps), default=0)
        self.may_park = self._supports_parking()
        self.settings = ClusterSettings.FromString(self._store.database.get(settings.ROW) or b"")
        """A change replaces the message."""
        self.backup = backup_expectation.BackupExpectation(self._store.database.get(backup_expectation.ROW), membership)
        self.v2: V2Machine | None = None
        """None until the store has v2 data or a client requests some."""
        if self._store.database.has_v2_rows:
            self.load_v2()
        handlers: Handlers = {
            Op.PUBLISH: self._publish,
            Op.CLUSTER_VERSION: self._set_cluster_version,
            Op.DOWNGRADE: self._downgrade,
            Op.RETIRE_ALL: keyspaces.retire_all,
            Op.BUMP_REVISION: self._bump_revision,
            Op.RAISE_REVISION: self._raise_revision,
            Op.UPDATE_CLUSTER: self._update_settings,
            Op.KEYSPACE_CREATE: keyspaces.create,
            Op.KEYSPACE_STAGE: partial(keyspaces.create, is_staged=True),
            Op.KEYSPACE_REPLACE: keyspaces.replace,
            Op.KEYSPACE_PROVISION: keyspaces.provision,
            Op.KEYSPACE_CONFIGURE: keyspaces.configure,
            Op.V2_WRITE: self._v2_write,
            Op.V2_OVERWRITE: partial(self._v2_write, may_overwrite=True),
        }
        keyspaces.default.handlers.update(context.with_timers(handlers))
        changes = (Op.MEMBER_ADD, Op.MEMBER_REMOVE, Op.MEMBER_UPDATE, Op.MEMBER_PROMOTE)
        self.change_handlers = context.with_timers({op: partial(self._change_members, op) for op in changes})
        """For the requests in Raft's configuration changes, which were authorized before their proposal."""

    def load_v2(self) -> V2Machine:
        if self.v2 is None:
            from kvorum.node.apply.v2.machine import V2Machine  # most members never need it

            self.v2 = V2Machine(self._store, self._keyspaces.default.alarms, self._keyspaces.default.replica)
            self.v2.tree.on_expiry = self._on_v2_expiry
        return self.v2

    def _on_v2_expiry(self, path: bytes, is_directory: bool, index: int) -> None:
        if self._context.deletion_observer is not None and self._context.has_client:
            self._context.deletion_observer.on_v2_expiry(path, is_directory, index)

    @property
    def v2_cost_bytes(self) -> int:
        """What the last v2 write adds to the size of a slice."""
        return 0 if self.v2 is None else self.v2.cost_bytes

    def v2_summary(self) -> V2Summary:
        """For the tools that must not leave v2 data behind unnoticed."""
        summary = V2Summary() if self.v2 is None else self.v2.summary()
        summary.all_members_stop = True
        return summary

    def _v2_write(self, body: bytes, may_overwrite: bool = False) -> bytes:
        if self._store.database.format < V2_FORMAT:
            self._context.require_format(V2_FORMAT)
        return (self.v2 or self.load_v2()).write(body, self._context.request_index, may_overwrite)

    def read_origin(self) -> Origin:
        return Origin.FromString(self._store.database.get(origin.ROW) or b"")

    def members_enabling_auth(self) -> list[str]:
        """Returns the names of the members that would enable authentication if the default keyspace became active."""
        default = self._keyspaces.default
        if default.replica.rejection is None or default.users.enabled or self.read_origin().restore.lacked_auth:
            return []
        releases = [(member, release_of(self.membership.version_of(member.ID))) for member in self.membership.members()]
        return sorted(member.name for member, release in releases if release and ENABLES_AUTH in release.capabilities)

    def _bump_revision(self, body: bytes) -> bytes:
        """Executes --force-new-cluster with an explicit amount."""
        amount, before = int.from_bytes(body), self._store.revision
        self._skip_to(before + amount, self._v2_index + amount)
        self._record_bump(before)
        return b""

    def _raise_revision(self, body: bytes) -> bytes:
        """Executes --force-new-cluster without an amount, or the raise that is due after a restore.

        The result depends only on the request and the revision. A member that was restored by an earlier release has
        no record of the due raise, and must get the same.
        """
        request, before = RaiseRevisionRequest.FromString(body), self._store.revision
        if not request.HasField("due"):
            self._skip_to_clock(request.clock_revision, before, self._v2_index)
            self._record_bump(before)
        elif request.due.revision == before:
            self._skip_to_clock(request.clock_revision, request.due.source_revision, request.due.source_v2_index)
            self._add_rows([(origin.ROW, origin.without_due_raise(self.read_origin()))])
        return b""

    def _skip_to_clock(self, clock: int, source_revision: int, source_v2_index: int) -> None:
        if is_clock_behind(max(source_revision, source_v2_index), clock):
            self._context.warn(WRONG_CLOCK)
        self._skip_to(recovery_revision(source_revision, clock), recovery_revision(source_v2_index, clock))

    def _skip_to(self, revision: int, v2_index: int) -> None:
        """Skips the revisions and v2 indexes that lost writes may have had, and compacts, so that watchers list again.

        A default keyspace that is not active is left to its promotion.
        """
        store = self._store
        if self._keyspaces.default.replica.rejection is None and revision > store.revision:
            store.mvcc.bump_revision_to(revision)
            store.compact_to(revision, may_hash=False)
        if self.v2 is not None and store.database.format >= V2_FORMAT:
            self.v2.raise_index(v2_index)

    @property
    def _v2_index(self) -> int:
        return 0 if self.v2 is None else self.v2.tree.state.index

    def _record_bump(self, from_revision: int) -> None:
        index = self._context.request_index
        bump = RevisionBump(from_revision=from_revision, to_revision=self._store.revision, index=index)
        self._add_rows([(origin.ROW, origin.with_bump(self.read_origin(), bump))])
        self.membership.bump_index = index
        self.membership.changes += 1

    def _update_settings(self, body: bytes) -> bytes:
        request, before = UpdateClusterRequest.FromString(body), self.settings
        if request.HasField("released"):
            released = self._keyspaces.released
            released.edit(request.released)
            return self._store.header() + Description(released_version=released.list.version).SerializeToString()
        if request.HasField("name"):
            self._context.require_support(CLUSTER_NAME)
        self.settings = settings.updated(before, request)
        if self.settings != before:
            self._context.require_format(SETTINGS_FORMAT)
            self._add_rows([(settings.ROW, self.settings.SerializeToString(deterministic=True))])
        if settings.raises_quota(before, self.settings) and not request.keep_alarms:
            self._disarm_no_space()
        return self._store.header() + Description(cluster_settings=self.settings).SerializeToString()

    def _disarm_no_space(self) -> None:
        """Disarms the default keyspace's NOSPACE alarms, unless one shows that a disk is full.

        A member that is still short of space raises its alarm again.
        """
        alarms = self._keyspaces.default.alarms
        member_ids = [alarm.memberID for alarm in alarms.active(AlarmType.NOSPACE)]
        if ALL_KEYSPACES in member_ids:
            return
        for member_id in member_ids:
            disarm = AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=member_id, alarm=AlarmType.NOSPACE)
            self._add_rows(alarms.execute(disarm)[1])

    def _publish(self, body: bytes) -> bytes:
        # A member of an earlier release may have missed the origin ID, so all take a new one after its upgrade.
        was_mixed = bool(self.membership.lacking(ORIGIN))
        self._add_rows(self.membership.publish(body))
        request = Publish.FromString(body)
        if request.HasField("expects_backup"):
            self._add_rows(self.backup.begin() if request.expects_backup else self.backup.forget())
        before, new_id = self.read_origin(), request.origin_id
        if new_id and (was_mixed or not before.id) and not self.membership.lacking(ORIGIN):
            is_empty = not was_mixed and self._store.revision == 1 and self._store.database.format <= POINTERS_FORMAT
            self._add_rows([(origin.ROW, origin.successor(before, new_id, is_empty=is_empty))])
        self._raise_format_if_supported()
        return b""

    def _raise_format_if_supported(self) -> None:
        """Members send each other their files, so the format rises only when every member has published support."""
        if self._all_members_support(VALUE_POINTERS):
            self._context.require_format(POINTERS_FORMAT)
        self.may_park = self._supports_parking()

    def _supports_parking(self) -> bool:
        """From format 3 on, no row depends on when the format rises. A member that has never started does not count."""
        versions = filter(None, (self.membership.version_of(member.ID) for member in self.membership.members()))
        releases = list(map(release_of, versions))
        is_supported = bool(releases) and all(release and PARKING.name in release.capabilities for release in releases)
        return is_supported and self._store.database.format >= POINTERS_FORMAT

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
        return self._store.header() + reply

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
        return self._store.header(0) + reply
