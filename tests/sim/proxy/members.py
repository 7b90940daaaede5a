"""Clusters of simulated members, whose fronts serve gRPC to the simulated network."""

from __future__ import annotations

import os
import tempfile
from dataclasses import replace
from functools import partial

from kvorum.base.wire.grpc.tenant_input import TenantInput
from kvorum.node.front.listeners import Listeners
from kvorum.node.front.revocations import Revocations
from kvorum.node.links.frames import BACKUP
from kvorum.node.processes.child import Listener, ListenerKind
from kvorum.server.clients.denials import DenialLog
from tests.sim.cluster import Cluster
from tests.sim.front import SimulatedFront
from tests.sim.member import Settings, SimulatedMember, base_config
from tests.sim.proxy.world import World

PORT = 2379

SETTINGS = Settings(
    election_timeout_s=1.0,
    heartbeat_interval_s=0.2,
    snapshot_count=10_000,
    snapshot_catchup_entries=5_000,
    max_wals=5,
    segment_bytes=1 << 20,
    pre_vote=True,
    strict_reconfig_check=True,
    auto_compaction_revisions=0,
    quota_bytes=None,
    window_bytes=512 << 10,
    slow_delete_s=0.0,
)

_URL = f"https://0.0.0.0:{PORT}"
_MTLS = ("--cert-file=member.pem", "--key-file=member.key", "--trusted-ca-file=ca.pem", "--client-cert-auth")


class ServingCluster(Cluster):
    """A member's address ends with its ID."""

    def __init__(self, world: World, name: str, cluster_id: int, size: int) -> None:
        config = base_config(f"--listen-client-urls={_URL}", f"--advertise-client-urls={_URL}", *_MTLS)
        super().__init__(world.scheduler, SETTINGS, config, size, traced=world.traced, first_member=16 * cluster_id + 1)
        self.world, self.name, self.cluster_id = world, name, cluster_id
        self.new_front = partial(_ServingFront, self)
        self.addresses = [f"192.0.2.{member_id}" for member_id in self.members]
        self.endpoints = [f"{address}:{PORT}" for address in self.addresses]
        # Frequent notifications would hide a progress request that gets no response.
        notify_s = world.random_of("notifications").choice((2.0, 600.0, 600.0, 600.0))
        for member, endpoint in zip(self.members.values(), self.endpoints, strict=True):
            urls = base_config(f"--advertise-client-urls=https://{endpoint}").advertise_client_urls
            member.config = replace(
                member.config, advertise_client_urls=urls, watch_progress_notify_interval_s=notify_s
            )

    @property
    def is_serving(self) -> bool:
        generations = [member.generation for member in self.members.values()]
        return all(
            generation is not None and generation.serving and generation.has_leader for generation in generations
        )

    def note(self, member: int, text: str) -> None:
        self.world.note(f"{self.name}-{member:x}", text)

    def on_revisions(self, member: int, keyspace_id: int, revisions) -> None:
        """All copies of a keyspace must agree with one history."""
        if keyspace_id not in self.histories:
            keyspace = self.members[member].generation.machine.keyspaces.named[keyspace_id]
            self.histories[keyspace_id] = self.world.histories[keyspace.replica.entry.lineage]
        super().on_revisions(member, keyspace_id, revisions)


class _ServingFront(SimulatedFront):
    """Does for the `Front` core what `FrontProcess` does."""

    def __init__(self, cluster: ServingCluster, child, links, worker, *others) -> None:
        member = cluster.members[child.member_id]
        self._address = f"192.0.2.{member.id}"
        self._loop = cluster.world.new_loop(f"{cluster.name}-{member.id:x}", worker, member.clock)
        self._servers = []
        listener = Listener(child.config.advertise_client_urls[0], ListenerKind.ALL, -1)
        super().__init__(replace(child, listeners=(listener,)), links, worker, *others)
        self._servers = self._loop.run(Listeners, self.core, self.features.http_for).servers
        denials = DenialLog(self.core.runtime.logger, worker.now, None)
        self._revocations = Revocations(self.core, self._servers, denials)
        self._serve_snapshots(member, cluster.world)
        member.generation.calls[self] = None

    def _serve_snapshots(self, member: SimulatedMember, world: World) -> None:
        """The front streams a real file, so it gets a copy of the one on the simulated disk."""
        service = self.core.shared.snapshots
        on_result = service.on_backup_result

        def with_real_file(data: bytes, offset: int) -> None:
            path_offset = offset + BACKUP.size
            with tempfile.NamedTemporaryFile(dir=world.directory, delete=False) as file:
                file.write(member.disk.databases.read_and_remove(data[path_offset:].decode()))
            on_result(data[:path_offset] + file.name.encode(), offset)

        service.on_backup_result, service.close_file = with_real_file, os.close

    def lost(self) -> None:
        """See Call."""
        self._loop.kill()

    # Transport

    def start_serving(self) -> None:
        self._revocations.start(self._listen)

    def _listen(self) -> None:
        self.serving = True
        self._loop.host.listen(self._address, self._servers[0].protocol_factory, self.core.pool)

    def flush(self) -> None:
        for server in self._servers:
            server.flush()

    def share_input(self, time_slices, has_tenants) -> None:
        for server in self._servers:
            server.tenant_input = TenantInput.at_member(time_slices, has_tenants)
