"""The operator, who uses the real tools on the clusters: creates, moves and deletes keyspaces, and revokes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from types import SimpleNamespace

from kvorum.client.operator_api import REVOKE
from kvorum.pb.operator_pb2 import ChangeRequest, RevokeRequest, Settings
from kvorum.tools.replication.importing import Importer
from kvorum.tools.replication.move import Move
from kvorum.tools.source.catalog import CatalogClient
from kvorum.tools.source.interfaces import Host, ReplicationError
from kvorum.tools.source.network import ClusterConnection
from tests.sim.proxy.certificates import Certificate
from tests.sim.proxy.clients import Keyspace
from tests.sim.proxy.members import ServingCluster
from tests.sim.proxy.world import World

NAME = "operator"


class Operator:
    """Its methods run one at a time, and retry until they succeed."""

    def __init__(self, world: World, clusters: Sequence[ServingCluster]) -> None:
        """The first cluster has the default keyspace."""
        self._world = world
        self.loop = world.new_process(NAME)
        self.loop.host.certificate = Certificate("root", 0)
        self._host = Host(
            name=NAME,
            now_ms=lambda: int(world.now_s * 1000),
            new_id=lambda: world.scheduler.random.getrandbits(63),
            write=lambda _kind, text: world.note(NAME, text),
        )
        self._catalogs = {cluster: CatalogClient(_connect(cluster), self._host) for cluster in clusters}
        self._default = self._catalogs[clusters[0]]
        self.homes: dict[Keyspace, ServingCluster] = {}
        """The cluster that serves each keyspace."""

    async def create(self, keyspace: Keyspace, cluster: ServingCluster, common_names: Sequence[str] = ()) -> None:
        self.homes[keyspace] = cluster
        await self._catalogs[cluster].create(keyspace.name, Settings(common_names=common_names), keyspace.lineage)

    async def delete(self, keyspace: Keyspace) -> None:
        catalog = self._catalogs[self.homes.pop(keyspace)]

        async def delete_copies() -> None:
            for copy in (await catalog.catalog(keyspace.name)).keyspaces:
                await catalog.delete(copy.entry)

        await self._retry(delete_copies)

    async def move(self, keyspace: Keyspace, target: ServingCluster) -> None:
        source = self.homes[keyspace]
        self.homes[keyspace] = target
        meter = nullcontext(SimpleNamespace(advance=int))
        importer = Importer(self._catalogs[target], keyspace.name, 1 << 30, lambda *_: meter, self._host)
        await self._retry(lambda: Move(self._catalogs[source], importer, 5.0).run(keep_source=False))

    async def revoke(self, certificate: Certificate, keyspace: Keyspace) -> None:
        async def revoke_in_keyspace() -> None:
            catalog = self._catalogs[self.homes[keyspace]]
            entry = (await catalog.find(keyspace.name)).entry
            settings = Settings()
            if certificate.revocation not in entry.settings.revoked_certificates:
                settings.CopyFrom(entry.settings)
                settings.revoked_certificates.append(certificate.revocation)
                await catalog.open(entry).change(entry, ChangeRequest.UPDATE, lambda _: False, settings=settings)

        request = RevokeRequest(certificates=[certificate.revocation])
        await self._retry(
            revoke_in_keyspace if keyspace.name else lambda: self._default.connection.call(REVOKE, request)
        )

    async def _retry(self, step: Callable[[], Awaitable[object]]) -> None:
        while True:
            try:
                await step()
                return
            except ReplicationError as error:
                self._world.note(NAME, f"retries: {error}")
                await asyncio.sleep(0.5)


def _connect(cluster: ServingCluster) -> ClusterConnection:
    return ClusterConnection(
        cluster.name, 3.0, endpoints=cluster.endpoints, tls=None, user=None, password=None, limits=None
    )
