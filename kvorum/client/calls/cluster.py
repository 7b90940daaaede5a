"""The client's methods for cluster membership and maintenance."""

from __future__ import annotations

import os
from collections.abc import Sequence

from kvorum.client import api, values
from kvorum.client.exceptions import NotLeader, Unavailable
from kvorum.client.exceptions import Timeout as TimedOut
from kvorum.client.interfaces import Deadline, Timeout, UnaryCore
from kvorum.client.values import Alarm, Member, Snapshot, Status, StoreHash
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc


class ClusterCalls:
    """Membership and maintenance methods. Each raises EtcdError."""

    _core: UnaryCore

    async def members(self, *, serializable: bool = False, timeout: Timeout = ...) -> tuple[Member, ...]:
        """The members of the cluster. `serializable` reads one member's local list, without a quorum."""
        request = rpc.MemberListRequest(linearizable=not serializable)
        reply = await self._core.call(api.MEMBER_LIST, request, timeout=timeout)
        return tuple(values.member_from_proto(member) for member in reply.members)

    async def add_member(
        self, peer_urls: str | Sequence[str], *, learner: bool = False, timeout: Timeout = ...
    ) -> Member:
        """Add a member; start it afterwards. A learner does not vote until it is promoted."""
        urls = [peer_urls] if isinstance(peer_urls, str) else list(peer_urls)
        request = rpc.MemberAddRequest(peerURLs=urls, isLearner=learner)
        return values.member_from_proto((await self._core.call(api.MEMBER_ADD, request, timeout=timeout)).member)

    async def remove_member(self, id: int, *, timeout: Timeout = ...) -> None:
        """Remove a member permanently."""
        await self._core.call(api.MEMBER_REMOVE, rpc.MemberRemoveRequest(ID=id), timeout=timeout)

    async def update_member(self, id: int, peer_urls: str | Sequence[str], *, timeout: Timeout = ...) -> None:
        """Change a member's peer URLs."""
        urls = [peer_urls] if isinstance(peer_urls, str) else list(peer_urls)
        await self._core.call(api.MEMBER_UPDATE, rpc.MemberUpdateRequest(ID=id, peerURLs=urls), timeout=timeout)

    async def promote_member(self, id: int, *, timeout: Timeout = ...) -> None:
        """Promote a learner to a voter, once it has caught up."""
        await self._core.call(api.MEMBER_PROMOTE, rpc.MemberPromoteRequest(ID=id), timeout=timeout)

    async def status(self, endpoint: str | None = None, *, timeout: Timeout = ...) -> Status:
        """The status of the member at `endpoint`, or of the current one."""
        address = endpoint or self._core.current_endpoint
        reply = await self._core.call(api.STATUS, rpc.StatusRequest(), endpoint=address, timeout=timeout)
        return Status(
            endpoint=address,
            member_id=reply.header.member_id,
            version=reply.version,
            leader=reply.leader,
            learner=reply.isLearner,
            revision=reply.header.revision,
            raft_term=reply.raftTerm,
            raft_index=reply.raftIndex,
            raft_applied_index=reply.raftAppliedIndex,
            db_size=reply.dbSize,
            db_size_in_use=reply.dbSizeInUse,
            errors=tuple(reply.errors),
        )

    async def hash_keys(self, endpoint: str | None = None, *, revision: int = 0, timeout: Timeout = ...) -> StoreHash:
        """The hash of a member's keys, at a revision or at its newest."""
        address = endpoint or self._core.current_endpoint
        request = rpc.HashKVRequest(revision=revision)
        reply = await self._core.call(api.HASH_KV, request, endpoint=address, timeout=timeout)
        return StoreHash(reply.hash, reply.compact_revision, reply.hash_revision)

    async def defragment(self, endpoint: str | None = None, *, timeout: Timeout = None) -> None:
        """Defragment a member's database to free disk space. By default there is no timeout."""
        address = endpoint or self._core.current_endpoint
        await self._core.call(api.DEFRAGMENT, rpc.DefragmentRequest(), endpoint=address, timeout=timeout)

    async def snapshot(
        self, path: str | os.PathLike[str], endpoint: str | None = None, *, timeout: Timeout = None
    ) -> Snapshot:
        """Save a snapshot, which `etcdutl` and `kvorumutl` can restore. The file appears once its checksum is
        verified."""
        from kvorum.client.calls.snapshot import save

        replies = self._core.replies(api.SNAPSHOT, rpc.SnapshotRequest(), endpoint=endpoint, timeout=timeout)
        return await save(replies, path)

    async def alarms(self, *, timeout: Timeout = ...) -> tuple[Alarm, ...]:
        """The active alarms."""
        return _alarms(await self._core.call(api.ALARM, rpc.AlarmRequest(), timeout=timeout))

    async def disarm(self, *, timeout: Timeout = ...) -> tuple[Alarm, ...]:
        """Disarm all alarms and return them. Remove their causes first."""
        deadline = Deadline(self._core.resolve_timeout(timeout))
        active = (await self._core.call(api.ALARM, rpc.AlarmRequest(), timeout=deadline.remaining_s)).alarms
        disarmed: tuple[Alarm, ...] = ()
        for alarm in active:  # each request disarms one alarm
            request = rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, memberID=alarm.memberID, alarm=alarm.alarm)
            disarmed += _alarms(await self._core.call(api.ALARM, request, timeout=deadline.remaining_s))
        return disarmed

    async def move_leader(self, to: int, *, timeout: Timeout = ...) -> None:
        """Transfer leadership to the member with this ID. Raises NotLeader if no endpoint is the leader."""
        deadline = Deadline(self._core.resolve_timeout(timeout))
        endpoints = self._core.endpoints
        for number, endpoint in enumerate(endpoints):
            remaining_s = deadline.remaining_s
            share_s = None if remaining_s is None else remaining_s / (len(endpoints) - number + 1)  # one may hang
            try:
                status = await self.status(endpoint, timeout=share_s)
            except Unavailable, TimedOut:
                continue
            if status.is_leader:
                request = rpc.MoveLeaderRequest(targetID=to)
                await self._core.call(api.MOVE_LEADER, request, endpoint=endpoint, timeout=deadline.remaining_s)
                return
        raise NotLeader("none of the endpoints is the leader", Code.FAILED_PRECONDITION)


def _alarms(reply: rpc.AlarmResponse) -> tuple[Alarm, ...]:
    return tuple(
        Alarm(alarm.memberID, "nospace" if alarm.alarm == rpc.NOSPACE else "corrupt") for alarm in reply.alarms
    )
