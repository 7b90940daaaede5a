"""Finds the clusters behind --endpoints, polls their keyspaces, and chooses which copy of a keyspace to back up.

A *copy* is a keyspace in one cluster. During a move or with a standby there are several, which share a random
*lineage*; the *epoch* rises each time another copy takes over. A copy is *serving* if it is active or frozen, and
*retired* once it has handed over. A *timeline* is the backup's run of consecutive revisions of one keyspace.

Nothing here changes a source or deletes anything. An endpoint that is a proxy is rejected with BackupError, and the
start fails if every endpoint rejects the first call, as for a wrong password. A copy in another cluster whose epoch is
below the timeline's is ignored, since it has missed a failover.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Final, NamedTuple, NoReturn

from kvorum.client import api
from kvorum.client.copies import SERVING
from kvorum.pb.backup_pb2 import Timeline
from kvorum.pb.operator_pb2 import CatalogEntry, Description
from kvorum.pb.rpc_pb2 import MemberListRequest, StatusRequest
from kvorum.tools.backup.interfaces import BackupError
from kvorum.tools.source.catalog import CatalogClient
from kvorum.tools.source.etcd import EtcdSource, Source, open_source
from kvorum.tools.source.interfaces import Connection, Host, KeyspacesUnsupported, ReplicationError, TransientError
from kvorum.tools.source.operator_client import OperatorClient
from kvorum.tools.source.view import CatalogView

POLL_S: Final = 0.2
"""The interval between polls of a cluster, which limits how precisely a time can be mapped to a revision."""
SURVEY_S: Final = 1.0

Connect = Callable[[Sequence[str]], AbstractAsyncContextManager[Connection]]


class Poll(NamedTuple):
    """The backup times at which one linearizable read of a cluster's revisions started and finished."""

    started_ms: int
    finished_ms: int
    started_at: float
    """The start again, on the event loop's clock."""


class Cluster:
    """One source cluster, as of its last poll.

    `open` must precede `poll`. A server without named keyspaces, such as etcd, has no `_view`. A poll fails if another
    cluster responds. A copy's ID is that of its catalog entry, except that the default keyspace has 0.
    """

    def __init__(self, cluster_id: int, connection: Connection, host: Host) -> None:
        self.id = cluster_id
        self.connection = connection
        self._host = host
        self.default_source: Source = EtcdSource(connection)
        self.default = Description()
        self._view: CatalogView | None = None
        self.is_responding = False
        """Whether the last poll has succeeded, and the cluster is admitted as a source of the backup."""
        self.changed_names: set[str] = set()
        """The keyspaces whose catalog entries the last poll found changed."""
        self.is_descendant = False
        """Whether the cluster has a new ID, but was restored from a snapshot of the backup's default keyspace."""

    async def open(self) -> Poll:
        """Detects the kind of server, which an upgrade can change, and polls."""
        source = self.default_source = await open_source(self.connection)
        self._view = None
        if source.has_catalog:
            self._view = CatalogView(CatalogClient(self.connection, self._host), self._host, self._on_change)
            try:
                return await self.poll()
            except KeyspacesUnsupported:
                self._view = None
        return await self.poll()

    def _on_change(self, old: Description | None, new: Description | None) -> None:
        if old is None or new is None or old.entry.version != new.entry.version:
            self.changed_names.update(copy.entry.name for copy in (old, new) if copy is not None)

    async def poll(self) -> Poll:
        started_ms = self._host.now_ms()
        started_at = asyncio.get_running_loop().time()
        self.changed_names = {""}
        if self._view is not None:
            await self._view.poll("source")
        default = await self.default_source.position() if self._view is None else self._view.default
        if default.header.cluster_id != self.id:
            raise TransientError(f"another cluster now responds at {','.join(self.connection.endpoints)}")
        self.default = default
        return Poll(started_ms, self._host.now_ms() + 1, started_at)

    @property
    def named(self) -> list[Description]:
        return list(self._view.by_id.values()) if self._view is not None else []

    @property
    def tombstones(self) -> list[CatalogEntry]:
        by_id = self._view.tombstones if self._view is not None else {}
        return [by_id[copy_id] for copy_id in sorted(by_id)]

    def describe(self, copy_id: int) -> Description | None:
        """Returns a copy's description as of the last poll, or None if the cluster does not have it."""
        if not copy_id:
            return self.default
        return self._view.by_id.get(copy_id) if self._view is not None else None

    def copies(self, name: str) -> list[Copy]:
        if not name:
            return [Copy(self, 0, self.default_source, self.default)]
        described = self._view.copies(name) if self._view is not None else []
        return [
            Copy(self, one.entry.id, OperatorClient(self.connection.in_keyspace(one.entry.id)), one)
            for one in described
        ]


class Copy(NamedTuple):
    """One keyspace in one cluster, with the client that reads it."""

    cluster: Cluster
    id: int
    source: Source
    description: Description

    @property
    def identity(self) -> tuple[object, ...]:
        """A value that changes whenever the backup must check again that the copy continues its timeline."""
        return self.cluster, self.id, type(self.source), self.description.entry.epoch, self.description.origin.id

    @property
    def is_serving(self) -> bool:
        return self.description.entry.state in SERVING

    def continues(self, timeline: Timeline) -> bool:
        """Returns whether this is a copy of the timeline's keyspace, at any epoch. It does not compare revisions."""
        entry = self.description.entry
        cluster_id = timeline.cluster_ids[-1]
        if entry.lineage and entry.lineage == timeline.lineage:
            return True
        if timeline.name:
            return False
        return cluster_id in (self.cluster.id, entry.attempt.source_cluster_id, entry.progress.source_cluster_id)


def choose(copies: Sequence[Copy], timeline: Timeline | None, is_outside_endpoints: bool) -> Copy | None:
    """Returns the copy of a name to watch, if any. In order of preference, that is:

    - the serving copy of the timeline's keyspace with the highest epoch;
    - its retired copy in the timeline's cluster, while that has unread revisions; after those, none;
    - a serving keyspace that has replaced it under the same name.

    `is_outside_endpoints` means that no endpoint belongs to the timeline's cluster.
    """
    serving = [copy for copy in copies if copy.is_serving]
    if timeline is None:
        return _newest_of_first_lineage(serving)

    def is_home(copy: Copy) -> bool:
        return copy.cluster.id == timeline.cluster_ids[-1]

    # Only a restore lowers the epoch. In another cluster, a lower one is a source that missed its failover.
    related = [
        copy
        for copy in serving
        if copy.continues(timeline) and (is_home(copy) or copy.description.entry.epoch >= timeline.epoch)
    ]
    if related:
        return max(related, key=lambda copy: (copy.description.entry.epoch, is_home(copy)))
    for copy in filter(is_home, copies):
        entry = copy.description.entry
        revision = copy.description.header.revision
        if entry.state == CatalogEntry.RETIRED and copy.continues(timeline) and not timeline.ended_ms:
            return copy if revision > timeline.head.revision else None  # its last revisions remain to be read
    for copy in serving:
        is_replacement = is_home(copy) or is_outside_endpoints or copy.cluster.is_descendant or timeline.is_removed
        if is_replacement and not copy.continues(timeline):
            return copy
    return None


def _newest_of_first_lineage(serving: Sequence[Copy]) -> Copy | None:
    if not serving:
        return None
    lineage = serving[0].description.entry.lineage
    related = [copy for copy in serving if copy.description.entry.lineage == lineage]
    return max(related, key=lambda copy: copy.description.entry.epoch)


async def _reject_proxy(connection: Connection, endpoint: str) -> None:
    """Raises BackupError if the endpoint is a proxy.

    A proxy hides the named keyspaces, which would look deleted, and may show only a prefix of the default one.
    """
    if not all(member.ID for member in (await connection.call(api.MEMBER_LIST, MemberListRequest())).members):
        raise BackupError(f"{endpoint} is a proxy: --endpoints must name the members")


class Survey:
    """Groups the endpoints by the ID of their cluster, which it requests every SURVEY_S.

    An endpoint is untried, has only failed so far, or belongs to a cluster. It then stays in that group, even while it
    is unreachable, until it responds with another ID.
    """

    def __init__(self, endpoints: Sequence[str], connect: Connect, on_change: Callable[[], None], host: Host) -> None:
        self._endpoints = tuple(dict.fromkeys(endpoints))
        self._connect = connect
        self._on_change = on_change
        self._host = host
        self._ids: dict[str, int] = {}
        self._errors: dict[str, ReplicationError] = {}

    @property
    def groups(self) -> dict[int, tuple[str, ...]]:
        """The endpoints of each cluster ID, in the order of --endpoints. It is empty until each has been tried."""
        groups: dict[int, tuple[str, ...]] = {}
        if all(endpoint in self._ids or endpoint in self._errors for endpoint in self._endpoints):
            for endpoint in filter(self._ids.__contains__, self._endpoints):
                groups[self._ids[endpoint]] = (*groups.get(self._ids[endpoint], ()), endpoint)
        return groups

    @property
    def is_complete(self) -> bool:
        """Whether every endpoint has responded at least once."""
        return len(self._ids) == len(self._endpoints)

    async def run(self, endpoint: str) -> NoReturn:
        """Polls one endpoint. Raises ReplicationError if all reject the first call, as for a wrong password."""
        async with self._connect([endpoint]) as connection:
            while True:
                try:
                    cluster_id = (await connection.call(api.STATUS, StatusRequest())).header.cluster_id
                    if self._ids.get(endpoint) != cluster_id:
                        await _reject_proxy(connection, endpoint)
                except ReplicationError as error:
                    self._on_error(endpoint, error)
                else:
                    self._errors.pop(endpoint, None)
                    if self._ids.get(endpoint) != cluster_id:
                        self._ids[endpoint] = cluster_id
                        self._on_change()
                await asyncio.sleep(SURVEY_S)

    def _on_error(self, endpoint: str, error: ReplicationError) -> None:
        is_new = endpoint not in self._errors
        self._errors[endpoint] = error
        rejections = [one for one in self._errors.values() if not isinstance(one, TransientError)]
        if not self._ids and len(rejections) == len(self._endpoints):
            raise error
        if is_new and endpoint not in self._ids:
            self._host.retrying(error)
            self._on_change()
