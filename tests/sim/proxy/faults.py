"""The faults and the operator's changes that a run goes through."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from math import inf

from tests.sim.proxy.clients import Client, Keyspace
from tests.sim.proxy.members import ServingCluster
from tests.sim.proxy.proxies import SimulatedProxy
from tests.sim.proxy.site import Site, until
from tests.sim.proxy.workloads import write_without_waiting
from tests.sim.proxy.world import World

RECOVERY_S = 3.0
"""Clients must be served again this long after all servers are back."""


class Faults:
    """Runs in the operator's process."""

    def __init__(self, world: World, site: Site) -> None:
        self._world, self._site, self._random = world, site, world.random_of("faults")
        self._outage = ExitStack()

    async def run(self) -> None:
        """Changes that must disturb no other client alternate with outages, and sometimes fall into one."""
        random, site = self._random, self._site
        outages = [self._kill_proxy, self._stop_proxy, self._cut_connections]
        outages += [self._kill_member, self._hang_member, self._start_without_cluster]
        changes = [self._revoke_any, self._revoke_any, self._suspend_client, self._delete_keyspace]
        if len(site.tenant_clusters) > 1:
            outages += [self._move_keyspace] * 2
        if len(site.clusters) > 1:
            changes.append(self._add_unreachable_cluster)
        random.shuffle(changes)
        for _ in range(random.choice((1, 1, 2))):
            await asyncio.sleep(random.uniform(0.5, 2.0))
            await changes.pop()()
            await asyncio.sleep(random.uniform(0.0, 4.0))
            with self._outage:
                for _ in range(random.choice((1, 1, 2))):
                    await random.choice(outages)()
                await until(lambda: site.is_serving)
            await asyncio.sleep(random.uniform(0.0, RECOVERY_S))
            await changes.pop()()
        await asyncio.sleep(RECOVERY_S + 4.0)

    def _disturb(self, keyspaces: Iterable[Keyspace]) -> None:
        """The clients of other keyspaces must not notice the outage."""
        for keyspace in keyspaces:
            self._outage.enter_context(keyspace.outages.during(self._world.scheduler, RECOVERY_S))

    def _pick_proxy(self) -> SimulatedProxy:
        self._disturb(self._site.keyspaces)
        return self._random.choice(self._site.proxies)

    def _pick_cluster(self) -> ServingCluster:
        cluster = self._random.choice(self._site.clusters)
        self._disturb(keyspace for keyspace, home in self._site.operator.homes.items() if home is cluster)
        return cluster

    def _count(self, kind: str, details: object = "") -> None:
        self._world.count("fault", kind, details)

    # Outages.

    async def _kill_proxy(self) -> None:
        proxy = self._pick_proxy()
        self._count("proxy is killed", proxy.name)
        proxy.kill()
        await asyncio.sleep(self._random.uniform(0.0, 1.0))
        proxy.start()

    async def _stop_proxy(self) -> None:
        proxy = self._pick_proxy()
        await until(lambda: proxy.is_serving)
        self._count("proxy is stopped", proxy.name)
        await proxy.stop()
        proxy.start()

    async def _cut_connections(self) -> None:
        proxy = self._pick_proxy()
        self._count("proxy loses its connections", proxy.name)
        proxy.cut_connections()

    async def _random_member(self):
        cluster = self._pick_cluster()
        await until(cluster.live_members)
        return cluster, self._random.choice(cluster.live_members())

    async def _kill_member(self) -> None:
        cluster, member = await self._random_member()
        self._count("member is killed")
        cluster.crash(member, "killed", downtime_s=self._random.uniform(0.1, 2.0))

    async def _hang_member(self) -> None:
        (_, member), seconds = await self._random_member(), self._random.uniform(1.0, 4.0)
        self._count("member hangs", f"{member.id:x} for {seconds:.3f} s")
        member.generation.pause(seconds)
        await asyncio.sleep(seconds)

    async def _start_without_cluster(self) -> None:
        """The proxy cannot know of a revocation that precedes the outage."""
        self._disturb(self._site.keyspaces)
        client = self._pick_unrevoked()
        await self._revoke(client)
        cluster = self._site.operator.homes[client.keyspace]
        self._count("proxy starts while a cluster is down", cluster.name)
        downtime_s = self._random.uniform(2.0, 4.0)
        for member in cluster.live_members():
            cluster.crash(member, "killed", downtime_s=downtime_s)
        for proxy in self._site.proxies:
            self._count("proxy is killed", proxy.name)
            proxy.kill()
            proxy.start()
        client.loop.spawn(write_without_waiting(client, downtime_s))

    async def _move_keyspace(self) -> None:
        operator = self._site.operator
        keyspace = self._random.choice([keyspace for keyspace in operator.homes if keyspace.name])
        self._disturb([keyspace])
        (target,) = (cluster for cluster in self._site.tenant_clusters if cluster is not operator.homes[keyspace])
        self._count("keyspace moves", f"{keyspace.name} to {target.name}")
        await operator.move(keyspace, target)

    # Changes.

    @contextmanager
    def _cutting_off(self, client: Client) -> Iterator[None]:
        client.admission.cutoff.began_s = self._world.now_s
        yield
        client.admission.cutoff.ended_s = self._world.now_s

    def _pick_unrevoked(self) -> Client:
        clients = self._site.agents + self._site.tenants
        return self._random.choice([client for client in clients if client.admission.cutoff.began_s == inf])

    async def _revoke_any(self) -> None:
        """Sometimes the client's files have been renewed before, and it must recover by itself."""
        await self._revoke(self._pick_unrevoked(), is_renewed=self._random.random() < 0.4)

    async def _revoke(self, client: Client, *, is_renewed: bool = False) -> None:
        revoked = client.loop.host.certificate
        self._count("tenant is revoked" if client.keyspace.name else "agent is revoked", client.name)
        if is_renewed:
            self._count("certificate is renewed", client.name)
            client.loop.host.certificate = revoked._replace(serial_number=revoked.serial_number + 100)
            client.admission.renewed_s = self._world.now_s
        with self._cutting_off(client):
            await self._site.operator.revoke(revoked, client.keyspace)

    async def _delete_keyspace(self) -> None:
        """The guest's name is released, so its new connections are denied too."""
        guest = self._site.guest
        await until(lambda: guest.is_assigned)
        self._count("keyspace is deleted")
        with self._cutting_off(guest):
            await self._site.operator.delete(guest.keyspace)

    async def _add_unreachable_cluster(self) -> None:
        """Only a new connection may wait, since the unread catalog might claim it."""
        site, seconds = self._site, 4.0
        self._count("unreachable cluster is added")
        for client in site.clients:
            if not client.is_assigned or client.admission.renewed_s < inf:
                client.excuses.add(self._world.now_s, seconds + RECOVERY_S)
        began_s = self._world.now_s
        suspended = [client for client in site.clients if client.excuses.overlap(began_s, began_s)]
        for proxy in site.proxies:
            proxy.reload({"name": "north", "endpoints": ["192.0.2.100:2379"]})
        for _ in range(8):
            await asyncio.sleep(seconds / 8)
            # A suspended client notices only when it resumes that it had already lost a connection.
            for client in suspended:
                if not client.is_assigned:
                    client.excuses.add(self._world.now_s, began_s + seconds + RECOVERY_S - self._world.now_s)
        for proxy in site.proxies:
            proxy.reload()

    async def _suspend_client(self) -> None:
        """It reads from none of its sockets."""
        client, seconds = self._random.choice(self._site.users), self._random.uniform(1.0, 6.0)
        self._count("client is suspended", f"{client.name} for {seconds:.3f} s")
        client.excuses.add(self._world.now_s, seconds + 0.5)
        client.loop.worker.pause(seconds)
