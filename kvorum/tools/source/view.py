"""Keeps an in-memory view of a cluster's catalog, from polls that return only the keyspaces that have changed.

The *catalog* is a kvorum cluster's list of its named keyspaces. It has an entry for each *copy* of a keyspace, such as
the active one or a replica, and a poll also returns each copy's revisions. One poll thus serves a process that follows
thousands of keyspaces. The view also has the cluster's *fingerprint* and applied index, by which its users tell a
deleted keyspace from one that the cluster has lost in a restore.

The view changes nothing in the cluster. It drops a copy only when a complete list lacks it. It retries failed polls,
but raises WrongRole if another cluster starts to respond, or if the cluster does not support named keyspaces.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from hashlib import blake2b
from math import inf
from typing import Final, NoReturn

from kvorum.base.protocol.tombstones import bare_tombstone, is_tombstone
from kvorum.pb.operator_pb2 import Catalog, CatalogEntry, Description, ListRequest
from kvorum.tools.source.catalog import CatalogClient, explain_unsupported
from kvorum.tools.source.interfaces import Host, ReplicationError, WrongRole
from kvorum.tools.source.operator_client import OperatorClient

FULL_POLL_S: Final = 30.0
"""The interval between complete lists. They are needed because a member that has restarted between two polls may number
its changes differently."""
RETRY_S: Final = 1.0


def fingerprint(default: CatalogEntry) -> int:
    """Returns a digest of the default keyspace's entry, which identifies the cluster's history.

    A restore changes the digest, because it retires a default keyspace that is *linked*: one to which a replicator has
    given a lineage. The result is 0, for unknown, if the keyspace is not linked.
    """
    fields = (default.id, default.lineage, default.state, default.epoch, default.version, default.attempt.phase)
    digest = blake2b(b"%d %d %d %d %d %d" % fields, digest_size=8).digest()
    return int.from_bytes(digest) if default.lineage else 0


async def describe_default(cluster: CatalogClient) -> Description:
    """Describes the default keyspace without waiting for its queued writes, which would delay all other keyspaces."""
    try:
        return await OperatorClient(cluster.connection).peek()
    except ReplicationError as error:
        raise explain_unsupported(error) from None


def require_two_clusters(source: Description, target: Description, flags: str) -> None:
    """Raises if two default keyspaces are the same. The cluster ID alone is equal wherever the peer URLs are."""
    if (source.header.cluster_id, source.entry.id) == (target.header.cluster_id, target.entry.id):
        raise ReplicationError(f"{flags} name the same cluster")


class CatalogView:
    """The copies in one cluster as of the last successful poll.

    The view is *empty* until its first poll, and afterwards belongs to that one cluster. `on_change` gets the old and
    the new description of each changed copy; None stands for a copy that is new or deleted.

    Invariants:
    - A poll updates all fields together, before it calls `on_change`. A failed poll leaves the view as it was.
    - `by_id` and `_ids_by_name` hold the same copies. A tombstone is no copy, and only `tombstones` has it.
    - A stored description is replaced, never modified, so a caller may keep it.
    """

    def __init__(
        self,
        cluster: CatalogClient,
        host: Host,
        on_change: Callable[[Description | None, Description | None], None],
    ) -> None:
        self.cluster = cluster
        self._host = host
        self._on_change = on_change
        self._now = asyncio.get_running_loop().time
        self.by_id: dict[int, Description] = {}
        self._ids_by_name: dict[str, set[int]] = {}
        self.tombstones: dict[int, CatalogEntry] = {}
        """By ID. A change replaces the dictionary."""
        self.default = Description()
        """The description of the default keyspace, which each poll reads before the catalog."""
        self.fingerprint = self.index = 0
        self.polled_ms = 0
        self.polled_at = -inf
        """The start of the last successful poll, as Unix time and on the event loop's clock."""
        self.failures = 0
        self._member_id = 0
        self._full_poll_at = -inf
        self._next_poll = asyncio.Event()

    @property
    def cluster_id(self) -> int:
        return self.default.header.cluster_id

    @property
    def names(self) -> list[str]:
        return list(self._ids_by_name)

    def copies(self, name: str) -> list[Description]:
        return [self.by_id[copy_id] for copy_id in sorted(self._ids_by_name.get(name, ()))]

    async def refreshed(self) -> None:
        """Waits for a successful poll that starts after this call."""
        called_at = self._now()
        while self.polled_at <= called_at:
            await self._next_poll.wait()

    async def run(self, role: str, interval_s: float) -> NoReturn:
        """Polls forever. `role` names the cluster in messages. Raises WrongRole if another cluster responds."""
        logged = ""
        while True:
            await asyncio.sleep(RETRY_S if logged else interval_s)
            try:
                await self.poll(role)
            except WrongRole:
                raise
            except ReplicationError as error:
                self.failures += 1
                self._full_poll_at = -inf
                if not logged:
                    self._host.retrying(error)
                logged = str(error)
            else:
                if logged:
                    self._host.info(f"The {role} responds again")
                logged = ""

    async def poll(self, role: str) -> None:
        """Updates the view once. It lists all copies if a partial list is from another member or hides a deletion."""
        started_ms = self._host.now_ms()
        started_at = self._now()
        default = await describe_default(self.cluster)
        is_known = self.polled_ms > 0
        if default.queued_writes and default.entry.version < self.default.entry.version:  # This member may be behind.
            default = await OperatorClient(self.cluster.connection).describe()
        if is_known and (
            default.header.cluster_id != self.cluster_id or self.default.entry.lineage not in (0, default.entry.lineage)
        ):
            raise WrongRole(f"another cluster now responds as the {role}")
        catalog = await self._list(self.index if started_at < self._full_poll_at else 0)
        listed = {copy.entry.id: copy for copy in catalog.keyspaces}
        added = sum(copy_id not in self.by_id and copy_id not in self.tombstones for copy_id in listed)
        hides_deletion = len(self.by_id) + len(self.tombstones) + added != catalog.total
        if catalog.partial and (catalog.header.member_id != self._member_id or hides_deletion):
            catalog = await self._list(0)
            listed = {copy.entry.id: copy for copy in catalog.keyspaces}
        if catalog.header.cluster_id != default.header.cluster_id:
            raise WrongRole(f"the endpoints of the {role} belong to several clusters")
        if not catalog.partial:
            self._full_poll_at = started_at + FULL_POLL_S
        self.default = default
        self.fingerprint = fingerprint(default.entry)
        self.index = catalog.index
        self._member_id = catalog.header.member_id
        self.polled_ms = started_ms
        self.polled_at = started_at
        self._merge_tombstones(listed, is_complete=not catalog.partial)
        for old, new in self._merge(listed, is_complete=not catalog.partial):
            self._on_change(old, new)
        self._next_poll.set()
        self._next_poll.clear()

    async def _list(self, since: int) -> Catalog:
        """Returns the copies that have changed after the applied index `since`, or all copies if that is 0.

        The result has the keyspaces of all pages, and the other fields of the first page.
        """
        request = ListRequest(usage=True, changed_since=since, tombstones=True)
        catalog, *later_pages = await self.cluster.list_pages(request, retry=False)
        for page in later_pages:
            catalog.keyspaces.extend(page.keyspaces)
        return catalog

    def _merge_tombstones(self, listed: dict[int, Description], *, is_complete: bool) -> None:
        found = {copy_id: copy.entry for copy_id, copy in listed.items() if is_tombstone(copy.entry)}
        if not is_complete:
            found |= {copy_id: entry for copy_id, entry in self.tombstones.items() if copy_id not in listed}
        if found.keys() != self.tombstones.keys():
            self.tombstones = {copy_id: bare_tombstone(entry) for copy_id, entry in found.items()}

    def _merge(
        self, listed: dict[int, Description], *, is_complete: bool
    ) -> list[tuple[Description | None, Description | None]]:
        """Stores the listed copies, and returns the old and new description of each one that has changed."""
        changes: list[tuple[Description | None, Description | None]] = []
        missing = self.by_id.keys() - listed.keys() if is_complete else set()
        for copy_id in missing | (self.by_id.keys() & self.tombstones.keys()):
            removed = self.by_id.pop(copy_id)
            ids = self._ids_by_name[removed.entry.name]
            ids.remove(copy_id)
            if not ids:
                del self._ids_by_name[removed.entry.name]
            changes.append((removed, None))
        for copy_id, copy in listed.items():
            if copy_id not in self.tombstones and (old := self.by_id.get(copy_id)) != copy:
                new = self.by_id[copy_id] = Description()
                new.CopyFrom(copy)  # A part of a protobuf message would retain the memory of the whole.
                self._ids_by_name.setdefault(new.entry.name, set()).add(copy_id)
                changes.append((old, new))
        return changes
