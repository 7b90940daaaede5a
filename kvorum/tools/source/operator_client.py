"""A client for one copy of a keyspace in a kvorum cluster, whether that copy is a source or a replica.

A *copy* is one instance of a keyspace (keys, history, leases and users) in one cluster. The *source* serves clients,
and a *replica* applies its events. All calls go to the *operator service*, kvorum's own gRPC service for root users,
which works in every state of a copy.

The copy's *catalog entry* is a replicated record of its state, with a version. Every change is conditional on that
version and raises it. A change from an outdated entry is therefore rejected, and raises Fenced. A cutover's *attempt*
to replace the source *freezes* it, so that it rejects clients, and an abort *thaws* it. This module sends such changes;
its callers decide when to freeze, promote or delete.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import batched
from typing import Any, Final, Literal

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.base.protocol.released_names import PAGE_NAMES, ReleasedList, read_released
from kvorum.base.tenancy.tenant_settings import UNSUPPORTED
from kvorum.client.api import Method
from kvorum.client.copies import change_method
from kvorum.client.operator_api import (
    CONFIGURE,
    DESCRIBE,
    EDIT_REVOCATIONS,
    ENABLE_IDENTITIES,
    ENABLE_NAMES,
    HASH_KV,
    LIST,
    REPLICATE,
    UPDATE_CLUSTER,
)
from kvorum.client.retry_loop import TOOL_STEP, with_retries
from kvorum.pb.operator_pb2 import (
    Attempt,
    CatalogEntry,
    ChangeRequest,
    ClusterSettings,
    DescribeRequest,
    Description,
    EditReleasedNames,
    EditRevocationsRequest,
    EnableIdentitiesRequest,
    EnableRevokedNamesRequest,
    ReleasedName,
    ReplicateRequest,
    UpdateClusterRequest,
    Users,
)
from kvorum.pb.rpc_pb2 import HashKVRequest, HashKVResponse
from kvorum.tools.source.batches import RawWatchResponse, watch_all
from kvorum.tools.source.interfaces import Connection, Fenced, Host, ReplicationError, TransientError

QUEUE_TIMEOUT_S: Final = 120.0
"""This timeout replaces the command's for a description that is known to wait behind a keyspace's queued writes."""


def state_name(entry: CatalogEntry) -> str:
    return CatalogEntry.State.Name(entry.state).lower()


def auth_version(users: Users) -> tuple[int, bool]:
    """Returns a value that rises with every change of users or roles. An unchanged store reports revision 0 or 1."""
    return max(1, users.revision), users.enabled


def is_frozen_by(entry: CatalogEntry, attempt: Attempt) -> bool:
    return entry.state == CatalogEntry.FROZEN and entry.attempt.id == attempt.id


class OperatorClient:
    """Calls the operator service for the copy that `connection` addresses. It keeps no state of its own."""

    # `EtcdSource` has the same capabilities, with the opposite values. Callers test these, never the source's type.
    # They are literal types, so that mypy knows which source's methods a test makes available.
    has_catalog: Final[Literal[True]] = True
    """Whether the source's descriptions have a catalog entry."""
    describes_users: Final[Literal[True]] = True
    """Whether `position` has the auth revision, and `describe` can add the users. Otherwise `auth_status` has the
    revision, and only a snapshot has the users."""
    describes_v2: Final[Literal[True]] = True
    """Whether `describe` can add a summary of the v2 keys."""
    has_linearizable_snapshots: Final[Literal[True]] = True
    """Whether a snapshot has all writes that were acknowledged before its request."""
    may_omit_deletions: Final[Literal[False]] = False
    """Whether a watch that is behind can omit the deletions of the compact revision, which `count_keys` detects."""
    freezes_with_alarm: Final[Literal[False]] = False
    """Whether the freeze is an alarm. Another alarm can replace it, and it stops neither reads nor changes of users, so
    the source must be stopped before the promotion."""
    hash_stalls_writes: Final[Literal[False]] = False
    """Whether HashKV blocks the writes of the member that computes it."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def describe(
        self, *, leases: bool = False, users: bool = False, v2: bool = False, lease_ids: Iterable[int] = ()
    ) -> Description:
        """Returns the copy's entry, revisions and sizes from a linearizable read. The arguments request further
        parts."""
        request = DescribeRequest(leases=leases, users=users, v2=v2, lease_ids=lease_ids)

        async def attempt() -> Description:
            try:
                return await self._connection.call(DESCRIBE, request)
            except TransientError as error:
                timed_out = error.status is not None and error.status.code == errors.Code.DEADLINE_EXCEEDED
                if not timed_out or not (await self._describe_immediately()).queued_writes:
                    raise
            # A retry joins the end of the queue, so with the same timeout it might never succeed.
            return await self._connection.call(DESCRIBE, request, timeout=QUEUE_TIMEOUT_S)

        return await with_retries(attempt, TOOL_STEP)

    async def peek(self) -> Description:
        """Returns a description without waiting for the copy's `queued_writes`, whose effects it therefore lacks."""
        return await with_retries(self._describe_immediately, TOOL_STEP)

    async def _describe_immediately(self) -> Description:
        return await self._connection.call(DESCRIBE, DescribeRequest(immediate=True))

    async def change(
        self,
        entry: CatalogEntry,
        action: ChangeRequest.Action,
        is_applied: Callable[[CatalogEntry], bool],
        **fields: Any,
    ) -> Description:
        """Applies `action` to the entry, and returns the new description. Raises Fenced if `entry` is out of date.

        A retry after a lost response also finds the entry out of date. So `is_applied` gets the current entry, and must
        return whether that shows the result of this change.
        """
        request = ChangeRequest(action=action, id=entry.id, version=entry.version, **fields)
        method = change_method(request.settings)
        if request.settings.revoked_names and not entry.settings.revoked_names:
            await self.enable_revoked_names()
        try:
            return await with_retries(lambda: self._connection.call(method, request), TOOL_STEP)
        except ReplicationError as error:
            if method is CONFIGURE and error.status and error.status.code == errors.Code.UNIMPLEMENTED:
                raise ReplicationError(f"{UNSUPPORTED}; {error}", error.status) from None
            if error.status != errors.ENTRY_CHANGED:
                raise
        current = await self.describe()
        if not is_applied(current.entry):
            raise Fenced("another replica command has changed the cluster's state")
        return current

    async def enable_identities(self) -> None:
        """Fails unless every member supports user patterns, per-user permissions and revocations."""
        text = "user patterns, per-user permissions and revoked certificates require kvorum's members at the target"
        await self._call_if_supported(ENABLE_IDENTITIES, EnableIdentitiesRequest(), text)

    async def enable_revoked_names(self) -> None:
        """Fails unless every member enforces revoked names."""
        text = "revoked names require kvorum's members, reached without a proxy"
        await self._call_if_supported(ENABLE_NAMES, EnableRevokedNamesRequest(), text)

    async def edit_revocations(self, request: EditRevocationsRequest) -> None:
        text = "revoking names and lifting revocations require kvorum's members, reached without a proxy"
        await self._call_if_supported(EDIT_REVOCATIONS, request, text)

    async def update_cluster(self, settings: ClusterSettings, *, keep_alarms: bool = False) -> ClusterSettings:
        """Changes those of the cluster's settings that are present, and returns all of them."""
        if settings.HasField("name"):
            await self._rename_cluster(settings.name)
        request = UpdateClusterRequest(settings=settings, keep_alarms=keep_alarms)
        request.settings.ClearField("name")
        text = "the cluster's settings require kvorum members of release 0.33.0 or later, reached without a proxy"
        updated: Description = await self._call_if_supported(UPDATE_CLUSTER, request, text)
        return updated.cluster_settings

    async def _rename_cluster(self, name: str) -> None:
        """The name has a request of its own, which members of earlier releases ignore."""
        text = "a cluster's name requires kvorum members of release 0.39.0 or later, reached without a proxy"
        updated: Description = await self._call_if_supported(UPDATE_CLUSTER, UpdateClusterRequest(name=name), text)
        if updated.cluster_settings.name != name:
            raise ReplicationError(text, errors.Status(errors.Code.UNIMPLEMENTED, text))

    async def released_names(self) -> ReleasedList:
        """Returns the cluster's released names. Only the default keyspace has this method and the next."""
        try:
            return await read_released(
                lambda request: with_retries(partial(self._connection.call, LIST, request), TOOL_STEP), ReleasedList()
            )
        except ValueError as error:
            raise TransientError(str(error)) from None

    async def edit_released_names(self, *, add: Sequence[ReleasedName] = (), lift: Sequence[str] = ()) -> None:
        """Lifts and then adds released names, in as many requests as that takes."""
        text = "released names require kvorum members of release 0.37.0 or later, reached without a proxy"
        edits = [EditReleasedNames(lift=names) for names in batched(lift, PAGE_NAMES, strict=False)]
        edits += [EditReleasedNames(add=entries) for entries in batched(add, PAGE_NAMES, strict=False)]
        for edit in edits:
            updated = await self._call_if_supported(UPDATE_CLUSTER, UpdateClusterRequest(released=edit), text)
            if not updated.HasField("released_version"):
                raise ReplicationError(text, errors.Status(errors.Code.UNIMPLEMENTED, text))

    async def _call_if_supported(self, method: Method[Any, Any], request: Any, unsupported_text: str) -> Any:
        try:
            return await with_retries(lambda: self._connection.call(method, request), TOOL_STEP)
        except ReplicationError as error:
            if error.status is None or error.status.code != errors.Code.UNIMPLEMENTED:
                raise
            raise ReplicationError(unsupported_text, error.status) from None

    async def replicate(self, request: ReplicateRequest) -> Description:
        return await self._connection.call(REPLICATE, request)

    async def hash(self, revision: int) -> HashKVResponse:
        """Returns HashKV. That scans the store, so the call has no timeout."""
        return await self._connection.call(HASH_KV, HashKVRequest(revision=revision), timeout=None)

    def watch(self, start: int) -> AsyncGenerator[RawWatchResponse]:
        return watch_all(self._connection, methods.OPERATOR_WATCH, start)

    # The remaining methods are for a source. `EtcdSource` has the same ones.

    async def position(self) -> Description:
        """Returns a description with at least the header, the entry and the compact revision."""
        return await self.describe()

    async def describe_with_keys(self) -> Description:
        """Returns a description with at least the revision, and the number of keys at that revision."""
        return await self.describe()

    async def users(self) -> Users:
        return (await self.describe(users=True)).users

    async def lease_ttls(self, ids: Iterable[int]) -> dict[int, int]:
        """Returns the granted TTLs of those of these leases that exist."""
        return {lease.ID: lease.TTL for lease in (await self.describe(leases=True, lease_ids=ids)).leases}

    async def list_leases(self, known_ttls: Mapping[int, int]) -> tuple[dict[int, int], int]:
        """Returns the granted TTLs of all leases by ID, and the revision. One call has them all, known or not."""
        described = await self.describe(leases=True)
        return {lease.ID: lease.TTL for lease in described.leases}, described.header.revision

    async def link(self, entry: CatalogEntry, host: Host) -> CatalogEntry:
        """Gives a source that was never replicated a copy ID and a lineage, and returns its entry.

        The lineage is the random number that all copies of one keyspace share.
        """
        if entry.lineage:
            return entry
        ids = {"new_id": host.new_id(), "lineage": host.new_id()}
        return (await self.change(entry, ChangeRequest.LINK, lambda current: bool(current.lineage), **ids)).entry

    async def freeze(self, attempt: Attempt) -> Description:
        """Stops all changes, and returns the final description with the leases."""
        entry = CatalogEntry(id=attempt.source_id, version=attempt.source_version)
        await self.change(entry, ChangeRequest.FREEZE, lambda latest: is_frozen_by(latest, attempt), attempt=attempt)
        return await self.describe(leases=True)

    def is_frozen(self, description: Description, attempt: Attempt) -> bool:
        return is_frozen_by(description.entry, attempt)

    async def freezing_attempts(self) -> list[Attempt]:
        """Returns the attempts that hold the source frozen, so that it can be thawed without their replicas."""
        entry = (await self.describe()).entry
        return [entry.attempt] if entry.state == CatalogEntry.FROZEN else []

    async def thaw(self, attempt: Attempt) -> None:
        """Undoes the attempt's freeze, or makes it fail if it is still in flight."""
        entry = (await self.describe()).entry
        while is_frozen_by(entry, attempt) or (entry.id, entry.version) == (attempt.source_id, attempt.source_version):
            entry = (await self.change(entry, ChangeRequest.THAW, lambda _: True, attempt=attempt)).entry
