"""Gives one process the exclusive right to write to a replica, and performs its writes.

A *replica* is a copy of a keyspace that applies a source's events and rejects clients. Its *catalog entry* is a
replicated record with a version, which every change of the entry raises. A replicator *claims* the replica by writing
its own name into the entry. Each later write carries the version, so the members reject it once another process has
changed the entry: the replicator is then *fenced*. Safety therefore depends on no timer. Heartbeats only tell other
replicators that this one is alive, so that they do not take over needlessly.

This module deletes and promotes nothing. A write raises Fenced after a takeover, and Diverged if the members find that
its events do not match the replica's keys.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Awaitable, Callable
from typing import Any, Final, NoReturn

from kvorum import errors
from kvorum.base.protocol.limits import MAX_NAME_BYTES
from kvorum.pb.operator_pb2 import CatalogEntry, ChangeRequest, Changes, Description, Progress, ReplicateRequest
from kvorum.tools.replication.checks import CheckedPair
from kvorum.tools.source.etcd import Source
from kvorum.tools.source.interfaces import (
    MAX_ATTEMPTS,
    RETRY_DELAY_S,
    Diverged,
    Fenced,
    Host,
    ReplicationError,
    TransientError,
)
from kvorum.tools.source.operator_client import OperatorClient

FOLLOW: Final = "follow"
CUTOVER: Final = "cutover"
FOLLOW_ALL: Final = f"{FOLLOW} --all-keyspaces"
"""A replicator's name starts with one of these commands, so that other processes can tell what it is doing."""

HEARTBEAT_S: Final = 0.5
TAKEOVER_S: Final = 3.0
"""A replicator counts as dead after this long without a heartbeat. If it is alive, the takeover fences it."""
RELEASE_TIMEOUT_S: Final = 2.0

CHUNK_BYTES: Final = 1 << 20
_ENVELOPE_BYTES: Final = 128
"""An upper bound on the size of a ReplicateRequest without its data."""


async def is_replicator_alive(target: OperatorClient, entry: CatalogEntry) -> bool:
    """Returns whether a replicator is writing to the replica: the one that `entry` names, or its successor.

    It polls the entry for a change for up to TAKEOVER_S, so it need not compare the clocks of two machines.
    """
    for _ in range(round(TAKEOVER_S / RETRY_DELAY_S) if entry.replicator else 0):
        await asyncio.sleep(RETRY_DELAY_S)
        current = (await target.describe()).entry
        if current != entry:
            return bool(current.replicator)
    return False


def replicator_name(command: str, host: Host) -> str:
    return f"{command} on {host.name}, run {host.new_id() & 0xFFFFFFFF:08x}"


def already_running(entry: CatalogEntry) -> ReplicationError:
    return ReplicationError(f"another replicator is running: {entry.replicator}")


class Claim:
    """The right to write to one replica, or to a copy that this process is importing.

    A claim is *held* from its creation. It is *fenced* once another process changes the entry, which a write or
    `refresh` then reports, and *released* by `release`. A fenced or released claim never becomes valid again.

    Invariants:
    - Every write carries the ID and version of `entry`, and only `change` and `release` replace `entry`.
    - `revision` and `compact_revision` never fall, and never exceed those of the replica.
    """

    def __init__(self, target: OperatorClient, claimed: Description, max_request_bytes: int, host: Host) -> None:
        self.target = target
        self.entry = claimed.entry
        self.revision = claimed.header.revision
        self.compact_revision = claimed.compact_revision
        self.progress = Progress()
        """The report that every heartbeat stores in the entry. The claim's users update it in place."""
        self.progress.CopyFrom(claimed.entry.progress)
        self.max_bytes = max(1, min(CHUNK_BYTES, max_request_bytes - _ENVELOPE_BYTES))
        self.failed_writes = 0
        self._host = host
        self._write_lock = asyncio.Lock()
        """This lock keeps a new write from starting while the version changes or a large write sends its chunks."""

    @classmethod
    async def acquire(
        cls, source: Source, target: OperatorClient, pair: CheckedPair, command: str, host: Host
    ) -> Claim:
        """Claims the replica, which fences the previous replicator.

        A kvorum source that was never replicated is *linked* first: it gets a copy ID and a lineage, the random number
        that all copies of one keyspace share.
        """
        origin = await source.link(pair.source.entry, host)
        return await cls.acquire_as(replicator_name(command, host), origin, target, pair, host)

    @classmethod
    async def acquire_as(
        cls, name: str, origin: CatalogEntry, target: OperatorClient, pair: CheckedPair, host: Host
    ) -> Claim:
        """Claims the replica under the replicator name `name`. `origin` is the entry of a source that is linked
        already."""
        claimed = await target.change(
            pair.replica.entry,
            ChangeRequest.CLAIM,
            lambda current: current.replicator == name and current.version == pair.replica.entry.version + 1,
            replicator=name,
            lineage=origin.lineage,
            epoch=origin.epoch,
        )
        claim = cls(target, claimed, pair.replica.max_request_bytes, host)
        progress = claim.progress
        cluster_id = pair.source.header.cluster_id
        if (progress.source_cluster_id, progress.source_id) != (cluster_id, origin.id):
            progress.source_id = progress.source_fingerprint = progress.source_index = 0
        progress.source_cluster_id = cluster_id
        progress.shared_caught_up_ms = 0
        progress.source_moved = False
        return claim

    async def change(
        self, action: ChangeRequest.Action, is_applied: Callable[[CatalogEntry], bool], **fields: Any
    ) -> None:
        """Changes the entry as `OperatorClient.change` does, and adopts the new version, so that the claim stays
        valid."""
        async with self._write_lock:
            version = self.entry.version + 1
            changed = await self.target.change(
                self.entry, action, lambda current: current.version == version and is_applied(current), **fields
            )
            self.entry = changed.entry

    async def send(self, changes: Changes) -> None:
        """Applies changes that contain no events, such as leases or users. They are idempotent, so retries are safe."""
        names = [*(user.name for user in changes.users.users), *(role.name for role in changes.users.roles)]
        if self.entry.name and any(len(name) > MAX_NAME_BYTES for name in names):
            # A cluster snapshot stores the names as keys, whose size is limited.
            raise ReplicationError(f"the user and role names of a keyspace are limited to {MAX_NAME_BYTES} bytes")
        if changes.users.identities.enabled:
            await self.target.enable_identities()
        if changes.users.identities.revoked_names:
            await self.target.enable_revoked_names()
        await self.write(changes.SerializeToString())

    async def write(self, data: bytes, last: int = 0, previous: Awaitable[None] | None = None) -> None:
        """Applies serialized Changes, whose events end at revision `last`, and retries after temporary failures.

        The write is sent without waiting for the `previous` one, unless it must be sent in chunks. The replica accepts
        revisions only in order, so a retry does wait for `previous`.
        """
        if previous is not None and len(data) > self.max_bytes:
            await previous
        for attempt in range(1, MAX_ATTEMPTS + 1):
            try:
                return self._update_revisions(await self._replicate(data))
            except ReplicationError as error:
                if error.status == errors.DIVERGED:
                    raise Diverged("the source's events do not match the replica's keys") from None
                self.failed_writes += 1
                rejected = error.status in (errors.ENTRY_CHANGED, errors.OUT_OF_SEQUENCE)
                if not rejected and not isinstance(error, TransientError):
                    raise
                if attempt == MAX_ATTEMPTS:
                    raise TransientError(str(error)) from None
            if previous is not None:
                await previous
            await asyncio.sleep(RETRY_DELAY_S * (attempt - 1))
            await self.refresh()
            if 0 < last <= self.revision:  # The write was applied, and only its response was lost.
                break
        return None

    async def refresh(self) -> Description:
        """Returns the replica's current description. Raises Fenced if another process has changed the entry."""
        async with self._write_lock:
            current = await self.target.describe()
            if (current.entry.id, current.entry.version) != (self.entry.id, self.entry.version):
                raise Fenced("another replica command has taken over the replica")
        self._update_revisions(current)
        return current

    async def _replicate(self, data: bytes) -> Description:
        """Sends one write. Data above the request size limit goes in chunks, which the members apply atomically."""
        async with self._write_lock:
            request = ReplicateRequest(id=self.entry.id, version=self.entry.version)
            if len(data) > self.max_bytes:
                request.total_bytes = len(data)
                request.checksum = zlib.crc32(data)
                for offset in range(0, len(data), self.max_bytes):
                    request.offset = offset
                    request.data = data[offset : offset + self.max_bytes]
                    reply = await self.target.replicate(request)
                return reply
        request.data = data
        return await self.target.replicate(request)

    def _update_revisions(self, description: Description) -> None:
        self.revision = max(self.revision, description.header.revision)
        self.compact_revision = max(self.compact_revision, description.compact_revision)

    async def report_progress(self) -> None:
        self.progress.reported_ms = self._host.now_ms()
        self.progress.source_revision = max(self.progress.source_revision, self.revision)
        await self.send(Changes(progress=self.progress))

    async def send_heartbeats(self) -> NoReturn:
        while True:
            try:
                await self.report_progress()
            except TransientError as error:
                self._host.warn(f"Cannot report progress: {error}")
            await asyncio.sleep(HEARTBEAT_S)

    async def release(self, cause: BaseException) -> None:
        """Removes this replicator's name from the entry, so that the next one need not wait for missed heartbeats.

        If `cause` is a divergence, it is stored in the entry first. A failure to release is only logged.
        """
        try:
            async with asyncio.timeout(RELEASE_TIMEOUT_S):
                entry = (await self.target.describe()).entry
                if entry.state != CatalogEntry.REPLICA or entry.replicator != self.entry.replicator:
                    return
                self.entry = entry
                if isinstance(cause, Diverged):
                    self.progress.error = str(cause)
                await self.report_progress()
                await self.change(ChangeRequest.CLAIM, lambda current: not current.replicator)
        except (ReplicationError, TimeoutError) as error:
            self._host.warn(f"Cannot release the replica: {str(error) or 'timed out'}")
