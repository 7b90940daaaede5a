"""Replicated cluster membership. Raft and apply both execute the same changes in log order.

A change's validity depends only on the membership at its log index, so all members agree. The learner limit is a flag
that can differ between members, so each change carries the proposer's limit (`MemberChange.max_learners`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from kvorum import errors
from kvorum.errors import Status
from kvorum.node.capabilities import Capability, release_of
from kvorum.node.links.requests import Op
from kvorum.node.raft.core.messages import ConfState
from kvorum.pb.internal_pb2 import (
    Cause,
    ClusterVersion,
    Departure,
    Founding,
    JoinState,
    MemberChange,
    MembershipState,
    Publish,
)
from kvorum.pb.rpc_pb2 import Member

TABLE: Final = b"n"
VERSION: Final = b"v"
"""Rows: TABLE + 8-byte ID (big-endian) -> Member, or empty for a removed member, whose ID is never reused. TABLE + ID +
VERSION -> the member's published API version. TABLE alone -> ClusterVersion."""

JOIN_TABLE: Final = b"j"
"""One row, JOIN_TABLE -> JoinState. Earlier releases ignore it, so the validity of a change never depends on it."""

MAX_REPAIRED: Final = 16

ID_END: Final = len(TABLE) + 8

Row = tuple[bytes, bytes | None]
"""Key and value; None deletes the row."""


class Membership:
    """The members by ID, the IDs of removed members, and the cluster version.

    Mutating methods return the rows to persist. A returned Member is never modified. `changes` counts updates, so that
    the owner knows when to notify other processes.
    """

    def __init__(self, rows: Iterable[tuple[bytes, bytes]] = ()) -> None:
        self._members: dict[int, Member] = {}
        self._versions: dict[int, str] = {}
        self._removed: set[int] = set()
        self.cluster_version = ""
        self.downgrade_target = ""
        """The target version of the downgrade in progress, or empty."""
        self.store_format = 0
        """The store format that every member must support; 0 if unknown. The database persists it."""
        self.join = JoinState()
        """It is replaced, never modified."""
        self.bump_index = 0
        """The last entry with which --force-new-cluster raised the revision, or 0. The origin persists it."""
        self.changes = 0
        for key, value in rows:
            member_id = int.from_bytes(key[len(TABLE) : ID_END], "big")
            if key == JOIN_TABLE:
                self.join = JoinState.FromString(value)
            elif key == TABLE:
                self._load_cluster_version(value)
            elif key.endswith(VERSION) and len(key) > ID_END:
                self._versions[member_id] = value.decode()
            elif value:
                self._members[member_id] = Member.FromString(value)
            else:
                self._removed.add(member_id)

    @classmethod
    def load(cls, scan_table: Callable[[bytes], Iterable[tuple[bytes, bytes]]]) -> Membership:
        """The membership in a store."""
        return cls([*scan_table(TABLE), *scan_table(JOIN_TABLE)])

    @classmethod
    def restore(cls, state: MembershipState) -> Membership:
        """The inverse of `state`."""
        restored = cls()
        restored._members = {member.ID: member for member in state.members}
        restored._removed = set(state.removed)
        restored.join = state.join
        restored._copy_versions(state)
        return restored

    def state(self) -> MembershipState:
        """The whole membership in canonical form."""
        return MembershipState(
            members=self.members(),
            removed=sorted(self._removed),
            cluster_version=self.cluster_version,
            versions=[Publish(member_id=member, version=version) for member, version in sorted(self._versions.items())],
            store_format=self.store_format,
            bump_index=self.bump_index,
            join=self.join if self.join.ByteSize() else None,
        )

    def conf_state(self) -> ConfState:
        members = self.members()
        return ConfState(
            voters=tuple(member.ID for member in members if not member.isLearner),
            learners=tuple(member.ID for member in members if member.isLearner),
        )

    def members(self) -> list[Member]:
        """All members, by id ascending (M6)."""
        return [self._members[member_id] for member_id in sorted(self._members)]

    def get(self, member_id: int) -> Member | None:
        return self._members.get(member_id)

    def is_removed(self, member_id: int) -> bool:
        """Whether the ID belongs to a removed member and cannot be reused (M17)."""
        return member_id in self._removed

    def voters(self) -> Iterator[Member]:
        return (member for member in self._members.values() if not member.isLearner)

    def joining(self) -> list[Member]:
        """The learners that have joined with --join, and that the leader will promote."""
        return [member for member in self.members() if member.isLearner and member.ID in self.join.joining]

    def lacking(self, capability: Capability) -> list[Member]:
        """The members that have started, and have not published the capability."""
        releases = {member: release_of(version) for member, version in sorted(self._versions.items())}
        return [
            self._members[member]
            for member, release in releases.items()
            if member in self._members and (release is None or capability.name not in release.capabilities)
        ]

    def bootstrap(self, data: bytes) -> list[Row]:
        """Applies the first log entry, which lists the bootstrap members."""
        return [self._put_member(member) for member in Founding.FromString(data).members]

    def publish(self, body: bytes) -> list[Row]:
        """Records a member's name, client URLs and API version. Ignored for a removed member."""
        request = Publish.FromString(body)
        member = self._members.get(request.member_id)
        if member is None:
            return []
        published = _copy(member)
        published.name = request.name
        published.clientURLs[:] = request.client_urls
        rows: list[Row] = [self._put_member(published)]
        if request.version:
            self._versions[member.ID] = request.version
            rows.append((_row_key(member.ID) + VERSION, request.version.encode()))
            rows += self._update_cluster_version()
        return rows

    def copy_published(self, state: MembershipState) -> None:
        """Copies the published attributes and the cluster version from a process that applies them."""
        self._copy_versions(state)
        for other in state.members:
            member = self._members.get(other.ID)
            if member is not None:
                updated = _copy(member)
                updated.name = other.name
                updated.clientURLs[:] = other.clientURLs
                self._members[other.ID] = updated

    def _copy_versions(self, state: MembershipState) -> None:
        self.cluster_version = state.cluster_version
        self.store_format = state.store_format
        self.bump_index = state.bump_index
        self._versions = {published.member_id: published.version for published in state.versions}

    def version_of(self, member_id: int) -> str:
        """The version that a member published last; empty if it has never started."""
        return self._versions.get(member_id, "")

    def set_store_format(self, store_format: int) -> None:
        """Counts a new store format as a change, so that the other processes learn of it."""
        if store_format != self.store_format:
            self.store_format = store_format
            self.changes += 1

    def set_cluster_version(self, body: bytes) -> list[Row]:
        self._load_cluster_version(body)
        self.changes += 1
        return [(TABLE, body)]

    def _load_cluster_version(self, body: bytes) -> None:
        decoded = ClusterVersion.FromString(body)
        self.cluster_version = decoded.version
        self.downgrade_target = decoded.downgrade

    def _set_version(self, version: str, downgrade: str = "") -> list[Row]:
        return self.set_cluster_version(ClusterVersion(version=version, downgrade=downgrade).SerializeToString())

    def _update_cluster_version(self) -> list[Row]:
        """Sets the cluster version to the members' lowest MAJOR.MINOR, but never lowers it (M29).

        A member that has never started is ignored and must match the cluster when it joins. A downgrade pins the
        version to its target until all members run that version (MA32).
        """
        member_versions = {_major_minor(version) for version in self._versions.values()}
        if not member_versions:
            return []
        if self.downgrade_target:
            is_complete = member_versions == {_major_minor(self.downgrade_target)}
            return self._set_version(self.cluster_version) if is_complete else []
        lowest = min(member_versions)
        if self.cluster_version and lowest <= _major_minor(self.cluster_version):
            return []
        return self._set_version(f"{lowest[0]}.{lowest[1]}.0")

    def check_downgrade(self, target: str) -> Status | None:
        """The error for a downgrade to `target` (MAJOR.MINOR.0), or None if it is valid (MA27, MA29).

        During a downgrade, the valid target is still derived from the original cluster version.
        """
        if not self.cluster_version:
            return errors.CLUSTER_VERSION_UNAVAILABLE
        major, minor = _major_minor(self.cluster_version)
        if _major_minor(target) != (major, minor if self.downgrade_target else minor - 1):
            return errors.INVALID_DOWNGRADE_TARGET_VERSION
        return errors.DOWNGRADE_IN_PROCESS if self.downgrade_target else None

    def downgrade(self, target: str) -> list[Row]:
        """Starts a downgrade to a `target` that passed `check_downgrade`. An empty target cancels it, and the cluster
        version follows the members again."""
        if target:
            return self._set_version(target, downgrade=target)
        return (
            [*self._set_version(self.cluster_version), *self._update_cluster_version()] if self.downgrade_target else []
        )

    def check_change(self, op: int, change: MemberChange) -> Status | None:
        """The first error of a change in etcd's order (M4, M16, M17, M20, M24), or None if it is valid.

        The last voter cannot be removed even without strict checks, since nothing could be committed afterwards.
        """
        member = self._members.get(change.ID)
        if change.ID in self._removed:
            return errors.MEMBER_NOT_FOUND
        if op == Op.MEMBER_ADD:
            return self._check_add(change)
        if member is None:
            return errors.MEMBER_NOT_FOUND
        if op == Op.MEMBER_UPDATE:
            return errors.PEER_URL_EXIST if self._has_url_conflict(change) else None
        if op == Op.MEMBER_PROMOTE:
            return None if member.isLearner else errors.MEMBER_NOT_LEARNER
        assert op == Op.MEMBER_REMOVE, f"op {op} changes no members"
        if [voter.ID for voter in self.voters()] == [change.ID]:
            return errors.MEMBER_NOT_ENOUGH_STARTED
        return None

    def _check_add(self, change: MemberChange) -> Status | None:
        if change.ID in self._members:
            return errors.MEMBER_EXIST
        if self._has_url_conflict(change):
            return errors.PEER_URL_EXIST
        if change.isLearner and change.HasField("max_learners"):
            learners = sum(member.isLearner for member in self._members.values())
            if learners + 1 > change.max_learners:
                return errors.TOO_MANY_LEARNERS
        return None

    def _has_url_conflict(self, change: MemberChange) -> bool:
        urls = set(change.peerURLs)
        others = (member for member in self._members.values() if member.ID != change.ID)
        return any(not urls.isdisjoint(other.peerURLs) for other in others)

    def apply_change(self, op: int, change: MemberChange) -> list[Row]:
        """Applies a change that passed `check_change`."""
        return [*self._record_cause(op, change), *self._change_member(op, change)]

    def _record_cause(self, op: int, change: MemberChange) -> list[Row]:
        """Updates `join`. A cluster in which no change has a cause never has that row."""
        join = JoinState(last_damage_unix_s=self.join.last_damage_unix_s, repaired=self.join.repaired)
        join.joining.extend(member for member in self.join.joining if member != change.ID or op == Op.MEMBER_UPDATE)
        stays_learner = False
        for departure in self.join.departures:
            if set(change.peerURLs).isdisjoint(departure.peer_urls):
                join.departures.append(departure)
            else:
                stays_learner |= departure.stays_learner
        if op == Op.MEMBER_ADD and change.cause == Cause.JOINED and not stays_learner:
            join.joining.append(change.ID)
        elif op == Op.MEMBER_REMOVE and change.cause:
            member = self._members[change.ID]
            stays_learner = member.isLearner and member.ID not in self.join.joining
            join.departures.append(
                Departure(id=member.ID, peer_urls=member.peerURLs, cause=change.cause, stays_learner=stays_learner)
            )
            if change.cause in (Cause.REPLACED, Cause.DAMAGED):
                join.repaired[:] = [*join.repaired, member.ID][-MAX_REPAIRED:]
            if change.cause == Cause.DAMAGED:
                join.last_damage_unix_s = change.unix_s
        if join == self.join:
            return []
        self.join = join
        return [(JOIN_TABLE, join.SerializeToString(deterministic=True) or None)]

    def _change_member(self, op: int, change: MemberChange) -> list[Row]:
        member_id = change.ID
        if op == Op.MEMBER_ADD:
            return [self._put_member(Member(ID=member_id, peerURLs=change.peerURLs, isLearner=change.isLearner))]
        if op == Op.MEMBER_REMOVE:
            del self._members[member_id]
            self._removed.add(member_id)
            self.changes += 1
            rows: list[Row] = [(_row_key(member_id), b"")]
            if self._versions.pop(member_id, None) is not None:
                rows.append((_row_key(member_id) + VERSION, None))
                rows += self._update_cluster_version()
            return rows
        member = _copy(self._members[member_id])
        if op == Op.MEMBER_UPDATE:
            member.peerURLs[:] = change.peerURLs
        else:
            assert op == Op.MEMBER_PROMOTE, f"op {op} changes no members"
            member.isLearner = False
        return [self._put_member(member)]

    def _put_member(self, member: Member) -> Row:
        self._members[member.ID] = member
        self.changes += 1
        return _row_key(member.ID), member.SerializeToString(deterministic=True)


def _row_key(member_id: int) -> bytes:
    return TABLE + member_id.to_bytes(8, "big")


def _major_minor(version: str) -> tuple[int, int]:
    major, minor = version.split(".")[:2]
    return int(major), int(minor)


def _copy(member: Member) -> Member:
    """Copy on write: returned members are never modified."""
    copied = Member()
    copied.CopyFrom(member)
    return copied
