"""The servers, keyspaces and clients of a run, as its seed arranges them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvorum.base.protocol.identities import TenantMark
from tests.sim.proxy import administrators, workloads
from tests.sim.proxy.certificates import Certificate
from tests.sim.proxy.clients import SECRET, Client, Keyspace, Member
from tests.sim.proxy.expectations import LAG_S, Role
from tests.sim.proxy.members import ServingCluster
from tests.sim.proxy.operators import Operator
from tests.sim.proxy.proxies import SimulatedProxy
from tests.sim.proxy.watchers import WatchedRange, Watcher
from tests.sim.proxy.workloads import BULK, BUSY, QUIET
from tests.sim.proxy.world import World

GUEST = "agent-1"
"""The common name that selects the temporary keyspace. It is also a user of the default keyspace."""


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.1)


class Site:
    """Agents use the default keyspace, in `east`. Tenants use `shop`, which has users, and `temporary`."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = random = world.random_of("site")
        self.east = ServingCluster(world, "east", 1, random.choice((1, 1, 3)))
        self.east.histories[0] = world.histories[0]
        layout = random.choice(("east", "west", "east and west", "east and west"))
        world.count("site", f"tenants are in {layout}")
        self.clusters = [self.east] if layout == "east" else [self.east, ServingCluster(world, "west", 2, 1)]
        self.tenant_clusters = [cluster for cluster in self.clusters if cluster.name in layout]
        listed = () if layout == "east" else self.tenant_clusters
        self.proxies = [SimulatedProxy(world, number, self.east, listed) for number in range(random.choice((1, 2)))]
        self.operator = Operator(world, self.clusters)
        self.keyspaces = self.default, self.shop, self.temporary = [
            Keyspace(name, lineage, world.histories[lineage], has_auth=name != "temporary")
            for lineage, name in enumerate(("", "shop", "temporary"))
        ]
        self.clients: list[Client] = []
        members = [Member(endpoint) for endpoint in self.east.endpoints]
        self._roots = [
            self._new_client("root", self.default, members),
            self._new_client("root", self.shop, self.proxies),
        ]
        # Clients of one name share upstream streams. A client at the members shows that the checker is not too strict.
        self.agents = [self._new_client(name, self.default, self.proxies) for name in ("agent-2", "agent-2", "agent-3")]
        self.agents.append(self._new_client("agent-4", self.default, members))
        self.tenants = [self._new_client(name, self.shop, self.proxies) for name in ("app-1", "app-2")]
        self.guest = self._new_client(GUEST, self.temporary, self.proxies[:1], is_marked=False)
        self.default.roles[GUEST] = Role()
        self.operator.homes[self.default] = self.east
        self.users = [*self.agents, *self.tenants, self.guest]

    @property
    def is_serving(self) -> bool:
        return all(server.is_serving for server in (*self.clusters, *self.proxies))

    def _new_client(self, user: str, keyspace: Keyspace, servers, *, is_marked: bool = True) -> Client:
        number = len(self.clients) + 1
        mark = TenantMark(keyspace.name, keyspace.lineage).uri if keyspace.name and is_marked else ""
        self.clients.append(Client(self._world, f"{user}#{number}", Certificate(user, number, mark), keyspace, servers))
        return self.clients[-1]

    async def start(self) -> None:
        """Runs in the operator's process."""
        random = self._random
        for cluster in self.clusters:
            self._world.scheduler.call_after(0.0, cluster.start_all)
        await until(lambda: all(cluster.is_serving for cluster in self.clusters))
        await self.operator.create(self.shop, random.choice(self.tenant_clusters))
        await self.operator.create(self.temporary, random.choice(self.tenant_clusters), [GUEST])
        for proxy in self.proxies:
            proxy.start()
        await until(lambda: self.is_serving)
        tasks = [root.loop.spawn(administrators.enable_auth(root)) for root in self._roots]
        await until(lambda: all(task.done() for task in tasks))
        await asyncio.sleep(LAG_S)

    def start_workloads(self) -> None:
        random = self._random
        for root in self._roots:
            root.loop.spawn(administrators.change_permissions(root))
            root.loop.spawn(administrators.compact(root))
        root = random.choice(self._roots)
        root.loop.spawn(administrators.write_large_revisions(root))
        for client in self.users:
            if random.random() < 0.2:
                client.metadata["hasleader"] = "true"
            if client.keyspace.has_auth and random.random() < 0.25:
                client.loop.spawn(client.stay_logged_in())
            client.loop.spawn(workloads.read_and_write(client))
            if random.random() < 0.4:
                client.loop.spawn(workloads.hold_leases(client))
            # A range that no other client watches has no buffered events, so its watches catch up at the member.
            quiet = QUIET + client.name.encode() if random.random() < 0.7 else QUIET
            prefixes = [quiet, *random.sample((BUSY, SECRET), random.choice((0, 1, 1, 2)))]
            self._watch(client, "small", prefixes, is_erratic=random.random() < 0.5)
            if client.keyspace is root.keyspace and random.random() < 0.7:
                prefixes = random.choice(([BULK], [BULK], [BULK], [BULK, BUSY]))
                self._watch(client, "bulk", prefixes, is_erratic=random.random() < 0.3)

    def _watch(self, client: Client, name: str, prefixes: list[bytes], *, is_erratic: bool) -> None:
        random = self._random
        ranges = [WatchedRange(prefix, random.random() < 0.7, random.random() < 0.15) for prefix in prefixes]
        client.loop.spawn(Watcher(client, name, ranges, is_erratic=is_erratic).run())
