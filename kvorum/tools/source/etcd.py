"""Reads and freezes an etcd cluster as the source of a replication or a backup, using only etcd's own API.

A *source* is the cluster whose events a replica applies. A kvorum source has an *operator service* with calls for that
purpose (`OperatorClient`). etcd and early kvorum releases lack it, so `EtcdSource` provides the same methods through
the v3 API. `open_source` detects which of the two a connection leads to.

A *cutover* replaces the source with its replica. It *freezes* etcd, so that it rejects writes, by raising a CORRUPT
alarm whose member ID is the random ID of the cutover's *attempt*. A *thaw* disarms exactly that alarm. This module
never writes or deletes etcd's keys. It rejects a cutover if a member is unreachable, if the source is a proxy, if less
than 16 MiB of a member's quota are free, or if users change during the freeze.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Final, Literal

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.base.upstream.endpoints import parse_endpoint
from kvorum.client import api
from kvorum.client.operator_api import DESCRIBE
from kvorum.client.retry_loop import TOOL_STEP, with_retries
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.operator_pb2 import Attempt, CatalogEntry, DescribeRequest, Description, Users
from kvorum.tools.log import Log
from kvorum.tools.source.batches import RawWatchResponse, watch_all
from kvorum.tools.source.interfaces import Connection, Host, ReplicationError, TransientError, listening_endpoints
from kvorum.tools.source.operator_client import OperatorClient
from kvorum.tools.tasks import cancel_and_wait, gather_or_cancel

RESPONSE_REVISIONS: Final = 1000
"""etcd sends a watcher that is behind at most this many revisions per scan of its history."""
SCAN_BYTES: Final = 32 << 20
SCAN_WATCHES: Final = 16
"""SCAN_BYTES and SCAN_WATCHES limit the total response size and the number of the watches that share one scan."""

ETCD_USERS_POLL_S: Final = 10.0
"""etcd's users are polled less often, because each poll adds an entry to its Raft log."""

MAX_LEASE_CALLS: Final = 64
COMPACTED_TIMEOUT_S: Final = 10.0

FREE_QUOTA_BYTES: Final = 16 << 20
"""The quota that must be free for a freeze: eight times the largest request that etcd reads by default.

A request that exceeds the quota raises NOSPACE even during the freeze, and in etcd 3.4 and 3.5 that alarm replaces the
freeze.
"""

USERS_CHANGED: Final = (
    "etcd's users or roles changed during the freeze, when etcd 3.4 and 3.5 let any client change them: "
    "review them before you cut over again"
)


def is_unimplemented(error: ReplicationError) -> bool:
    return error.status is not None and error.status.code == Code.UNIMPLEMENTED


class EtcdSource:
    """An etcd cluster with the source methods of `OperatorClient`. Its descriptions have an empty catalog entry.

    The object only caches what it has learned: the compact revision, the auth status, the leader and the quotas.
    Whether etcd is frozen is recorded in etcd's alarms alone, so another process can continue or abort a cutover.
    """

    # `OperatorClient` explains these capabilities.
    has_catalog: Final[Literal[False]] = False
    describes_users: Final[Literal[False]] = False
    describes_v2: Final[Literal[False]] = False
    has_linearizable_snapshots: Final[Literal[False]] = False
    may_omit_deletions: Final[Literal[True]] = True
    freezes_with_alarm: Final[Literal[True]] = True
    hash_stalls_writes: Final[Literal[True]] = True

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._known_compact_revision = -1
        self._auth = Users()
        self._leader: str | None = None
        self._quotas: dict[str, int] = {}
        """The quota of each member that has reported one, by endpoint."""

    async def position(self) -> Description:
        """Returns a description with only the header and the compact revision, from a linearizable read."""
        return await with_retries(self._position, TOOL_STEP)

    async def _position(self) -> Description:
        request = rpc.RangeRequest(key=b"\0", revision=max(1, self._known_compact_revision), count_only=True)
        try:
            reply = await self._connection.call(api.RANGE, request)
        except ReplicationError as error:
            if error.status not in (errors.COMPACTED, errors.FUTURE_REV):
                raise
            self._known_compact_revision = await self._compact_revision() if error.status == errors.COMPACTED else -1
            request.revision = 0
            reply = await self._connection.call(api.RANGE, request)
        return Description(header=reply.header, compact_revision=self._known_compact_revision)

    async def _compact_revision(self) -> int:
        """Returns the compact revision. Only the cancellation of a watch reports it without a scan of the store."""
        request = rpc.WatchCreateRequest(key=b"\0", start_revision=max(1, self._known_compact_revision))
        try:
            async with (
                asyncio.timeout(COMPACTED_TIMEOUT_S),
                aclosing(self._connection.watch(methods.WATCH, request)) as responses,
            ):
                while not (revision := rpc.WatchResponse.FromString(await anext(responses)).compact_revision):
                    pass
                return revision
        except TimeoutError:
            raise TransientError("the source did not report its compact revision") from None

    async def describe(self) -> Description:
        return await with_retries(self._describe, TOOL_STEP)

    async def _describe(self) -> Description:
        alarms = await self._connection.call(api.ALARM, rpc.AlarmRequest(action=rpc.AlarmRequest.GET))
        description = await self._position()
        description.alarms.extend(alarms.alarms)
        description.used_bytes = (await self._connection.call(api.STATUS, rpc.StatusRequest())).dbSizeInUse
        description.users.CopyFrom(await self._auth_status())
        return description

    async def describe_with_keys(self) -> Description:
        """Returns a description with only the header, and the number of keys at its revision."""
        counted = await self.count_keys()
        return Description(header=counted.header, keys=counted.count)

    async def auth_status(self) -> Users:
        """Returns the auth revision, and whether authentication is enabled. The call adds an entry to etcd's Raft
        log."""
        return await with_retries(self._auth_status, TOOL_STEP)

    async def _auth_status(self) -> Users:
        try:
            status = await self._connection.call(api.AUTH_STATUS, rpc.AuthStatusRequest())
            return Users(revision=status.authRevision, enabled=status.enabled)
        except ReplicationError as error:
            if not is_unimplemented(error):
                raise
        # etcd 3.4 lacks AuthStatus. A metric has the revision, which rises when authentication is disabled but not when
        # it is enabled. The error of an empty login shows whether it is enabled.
        revision = int(await self._connection.metric("etcd_debugging_auth_revision"))
        if revision != self._auth.revision or not self._auth.enabled:
            try:
                await self._connection.call(api.AUTHENTICATE, rpc.AuthenticateRequest())
            except ReplicationError as error:
                if error.status not in (errors.AUTH_FAILED, errors.AUTH_NOT_ENABLED):
                    raise
                self._auth = Users(revision=revision, enabled=error.status == errors.AUTH_FAILED)
        return self._auth

    async def users(self) -> Users:
        """Returns all users and roles. It downloads a snapshot, because no other call returns the password hashes."""
        return await self._connection.snapshot_users()

    async def hash(self, revision: int) -> rpc.HashKVResponse:
        """Returns HashKV. That scans the store and stalls the member's writes, so a follower computes it if
        possible."""
        call = self._connection.call
        member = await self._follower_endpoint()
        reply = await call(api.HASH_KV, rpc.HashKVRequest(revision=revision), endpoint=member, timeout=None)
        # `_position` cannot detect a compaction at revision 0 or 1 with its Range, but HashKV reports it.
        self._known_compact_revision = max(self._known_compact_revision, reply.compact_revision)
        return reply

    async def _follower_endpoint(self) -> str | None:
        """Returns a configured endpoint of a voting follower that has applied all earlier writes, if there is one."""
        endpoints = self._connection.endpoints
        if len(endpoints) == 1:
            return None
        for endpoint, status in zip(endpoints, await gather_or_cancel(*map(self._status, endpoints)), strict=True):
            if status is not None and not status.isLearner and status.leader not in (0, status.header.member_id):
                with suppress(TransientError):  # Another follower may respond.
                    request = rpc.RangeRequest(key=b"\0", count_only=True)
                    await self._connection.call(api.RANGE, request, endpoint=endpoint)
                    return endpoint
        return None

    async def watch(self, start: int) -> AsyncGenerator[RawWatchResponse]:
        """Yields all events from revision `start` on. Successive responses may overlap.

        etcd scans the whole backlog for each response, at most every 100 ms. All watchers share that scan, so a large
        backlog is read by several short watches whose start revisions are one full response apart.
        """
        while True:
            async with aclosing(watch_all(self._connection, methods.WATCH, start)) as responses:
                async for events in responses:
                    yield events
                    if len(_next_watch_starts(events)) > 1:
                        break
            while len(starts := _next_watch_starts(events)) > 1:
                reads = deque(asyncio.create_task(self._first_response(watch_start)) for watch_start in starts)
                try:
                    for watch_start in starts:
                        if watch_start > events.last + 1:
                            break
                        events = await reads.popleft()
                        yield events
                finally:
                    await cancel_and_wait(reads)
            start = events.last + 1

    async def _first_response(self, start: int) -> RawWatchResponse:
        async with aclosing(watch_all(self._connection, methods.WATCH, start)) as responses:
            return await anext(responses)

    async def may_have_v2(self) -> bool:
        """Returns whether this release has the v2 API, which etcd 3.6 removed."""
        status = await with_retries(lambda: self._connection.call(api.STATUS, rpc.StatusRequest()), TOOL_STEP)
        return status.version.startswith(("3.4.", "3.5."))

    async def _members(self) -> rpc.MemberListResponse:
        return await with_retries(lambda: self._connection.call(api.MEMBER_LIST, rpc.MemberListRequest()), TOOL_STEP)

    async def member_ids(self) -> set[int]:
        return {member.ID for member in (await self._members()).members}

    async def member_endpoints(self) -> list[str]:
        """Returns a working endpoint of every member, and raises if one has none or if the source is a proxy.

        The cutover later checks that these endpoints are closed. One that never worked could not show that its member
        has stopped.
        """
        listed = await self._members()
        candidates = [url for member in listed.members for url in member.clientURLs] + list(self._connection.endpoints)
        endpoint_by_member: dict[int, str] = {}
        leader = 0
        for endpoint, status in zip(candidates, await gather_or_cancel(*map(self._status, candidates)), strict=True):
            if status is not None and status.header.cluster_id == listed.header.cluster_id:
                endpoint_by_member.setdefault(status.header.member_id, endpoint)
                leader = status.leader or leader
        if not listed.members or not all(member.ID for member in listed.members):
            raise ReplicationError("the source is a proxy: --source must name the members")
        for member in listed.members:
            if member.ID not in endpoint_by_member:
                raise ReplicationError(
                    f"the source's member {member.name or format(member.ID, 'x')} is unreachable, so the cutover could "
                    "not verify that it stops: start it, remove it, or add its address to --source"
                )
            if not member.isLearner and await _has_operator_service(self._connection, endpoint_by_member[member.ID]):
                raise ReplicationError(
                    "the source is a kvorum cluster behind a proxy or in a rolling upgrade: "
                    "name its members in --source, and finish the upgrade"
                )
        self._leader = endpoint_by_member.get(leader)
        return list(endpoint_by_member.values())

    async def peer_endpoints(self, endpoints: Sequence[str]) -> list[str]:
        """Returns one open peer URL of each member that has one on the hosts of these client endpoints.

        URLs on other hosts, such as `localhost`, are ignored, because from here their ports may belong to another
        program.
        """
        hosts = set(map(_host, endpoints))
        peers = {}
        for member in (await self._members()).members:
            for url in member.peerURLs:
                with suppress(ValueError):  # The URL is not an address that can be checked from here.
                    if _host(url) in hosts:
                        peers[url] = member.ID
        return list({peers[url]: url for url in await listening_endpoints(self._connection, list(peers))}.values())

    async def read_quotas(self, endpoints: Sequence[str], log: Log) -> None:
        """Reads the members' quotas, and raises unless each member has FREE_QUOTA_BYTES of its quota free."""
        for endpoint, status in zip(endpoints, await self._statuses(endpoints), strict=True):
            try:  # Only etcd 3.6 and later report the quota in their status.
                quota = status.dbSizeQuota or await self._connection.metric("etcd_server_quota_backend_bytes", endpoint)
            except ReplicationError as error:
                log.warn(f"Cannot check the quota: make sure that {FREE_QUOTA_BYTES >> 20} MiB of it are free. {error}")
            else:
                self._quotas[endpoint] = int(quota)
        await self._require_free_quota()

    async def _require_free_quota(self) -> None:
        for (endpoint, quota), status in zip(self._quotas.items(), await self._statuses(self._quotas), strict=True):
            if 0 < quota < status.dbSize + FREE_QUOTA_BYTES:
                raise ReplicationError(
                    f"etcd at {endpoint} has {max(0, quota - status.dbSize)} bytes of its quota free, and needs "
                    f"{FREE_QUOTA_BYTES}, since a NOSPACE alarm would end the freeze: "
                    "compact and defragment it, or raise its --quota-backend-bytes"
                )

    async def _statuses(self, endpoints: Iterable[str]) -> list[rpc.StatusResponse]:
        call = partial(self._connection.call, api.STATUS, rpc.StatusRequest())
        return await gather_or_cancel(
            *(with_retries(partial(call, endpoint=endpoint), TOOL_STEP) for endpoint in endpoints)
        )

    async def _status(self, endpoint: str) -> rpc.StatusResponse | None:
        try:
            return await self._connection.call(api.STATUS, rpc.StatusRequest(), endpoint=endpoint)
        except TransientError:
            return None

    async def link(self, entry: CatalogEntry, host: Host) -> CatalogEntry:
        """Returns the empty entry unchanged, because etcd has no catalog in which to store a lineage."""
        return entry

    async def freeze(self, attempt: Attempt) -> Description:
        """Stops writes with a CORRUPT alarm, and returns the final description with the leases."""
        users = await self.auth_status()
        await self._alarm(rpc.AlarmRequest.ACTIVATE, attempt)
        final = await self.describe()
        if final.users != users:
            raise ReplicationError(USERS_CHANGED)
        await self._require_free_quota()
        final.leases.extend(await with_retries(self._leases, TOOL_STEP))
        return final

    async def _leases(self) -> list[rpc.LeaseGrantRequest]:
        member = self._leader or self._connection.endpoints[0]  # A follower would forward each TTL request.
        ids = await self._lease_ids(member)
        ttls = await self.lease_ttls(ids, member)
        if missing := ids - ttls.keys():
            raise TransientError(f"the source did not report the TTL of lease {min(missing):x}")
        return [rpc.LeaseGrantRequest(ID=lease_id, TTL=ttl_s) for lease_id, ttl_s in ttls.items()]

    async def list_leases(self, known_ttls: Mapping[int, int]) -> tuple[dict[int, int], int]:
        """Returns the granted TTLs of all leases by ID, and the revision after the list.

        Each TTL costs a call, so it looks up only those for which `known_ttls` has no positive value.
        """
        ids = await self._lease_ids()
        ttls = {lease_id: ttl_s for lease_id in ids if (ttl_s := known_ttls.get(lease_id))}
        ttls |= await self.lease_ttls(ids - ttls.keys())
        return ttls, (await self.position()).header.revision

    async def _lease_ids(self, member: str | None = None) -> set[int]:
        # The list is local, so it follows a linearizable read on the same member.
        await self._connection.call(api.RANGE, rpc.RangeRequest(key=b"\0", count_only=True), endpoint=member)
        listed = await self._connection.call(api.LEASE_LEASES, rpc.LeaseLeasesRequest(), endpoint=member)
        return {lease.ID for lease in listed.leases}

    async def lease_ttls(self, ids: Collection[int], member: str | None = None) -> dict[int, int]:
        """Returns the granted TTLs by lease ID. Leases that do not exist are left out."""
        remaining = iter(ids)
        ttls = {}

        async def look_up() -> None:
            for lease_id in remaining:
                request = rpc.LeaseTimeToLiveRequest(ID=lease_id)
                if (ttl_s := (await self._connection.call(api.TIME_TO_LIVE, request, endpoint=member)).grantedTTL) > 0:
                    ttls[lease_id] = ttl_s

        await gather_or_cancel(*(look_up() for _ in range(min(len(ids), MAX_LEASE_CALLS))))
        return ttls

    async def count_keys(self, revision: int = 0) -> rpc.RangeResponse:
        """Returns a response with the number of keys at a revision. etcd scans its whole index for that."""
        request = rpc.RangeRequest(key=b"\0", range_end=b"\0", revision=revision, count_only=True)
        return await self._connection.call(api.RANGE, request)

    def is_frozen(self, description: Description, attempt: Attempt) -> bool:
        """Returns whether this attempt's alarm is etcd's only one. Any other alarm may have replaced the freeze."""
        return len(description.alarms) == 1 and corrupt_alarms(description) == [attempt.id]

    async def freezing_attempts(self) -> list[Attempt]:
        """Returns the attempts whose alarms hold etcd frozen. An alarm for a member or for 0 is real corruption."""
        alarms = corrupt_alarms(await self.describe())
        members = await self.member_ids()
        return [Attempt(id=alarm) for alarm in alarms if alarm and alarm not in members]

    async def thaw(self, attempt: Attempt) -> None:
        """Disarms the attempt's alarm, and no other."""
        await self._alarm(rpc.AlarmRequest.DEACTIVATE, attempt)

    async def _alarm(self, action: rpc.AlarmRequest.AlarmAction, attempt: Attempt) -> None:
        request = rpc.AlarmRequest(action=action, memberID=attempt.id, alarm=rpc.CORRUPT)
        await with_retries(lambda: self._connection.call(api.ALARM, request), TOOL_STEP)


Source = OperatorClient | EtcdSource


def corrupt_alarms(description: Description) -> list[int]:
    """Returns the member IDs of the CORRUPT alarms. The ID of an alarm that freezes etcd is that of an attempt."""
    return [alarm.memberID for alarm in description.alarms if alarm.alarm == rpc.CORRUPT]


async def open_source(connection: Connection) -> Source:
    """Returns the client that suits the source, etcd or kvorum. Raises unless the user has the root role."""
    if await _has_operator_service(connection):
        return OperatorClient(connection)
    await with_retries(lambda: connection.call(api.ROLE_LIST, rpc.AuthRoleListRequest()), TOOL_STEP)
    return EtcdSource(connection)


async def _has_operator_service(connection: Connection, endpoint: str | None = None) -> bool:
    try:
        await connection.call(DESCRIBE, DescribeRequest(immediate=True), endpoint=endpoint)
    except ReplicationError as error:
        if not is_unimplemented(error):
            raise
        return False
    return True


def _host(endpoint: str) -> str:
    return parse_endpoint(endpoint).address.rpartition(":")[0]


def _next_watch_starts(events: RawWatchResponse) -> range:
    """Returns the start revisions of the watches that can share the next scan, or none unless this response was
    full."""
    if events.last - events.first + 1 != RESPONSE_REVISIONS:
        return range(0)
    starts = range(events.last + 1, events.head.header.revision + 1, RESPONSE_REVISIONS)
    return starts[: min(SCAN_WATCHES, SCAN_BYTES // events.size)]
