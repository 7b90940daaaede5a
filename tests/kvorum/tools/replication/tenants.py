"""A tenant's clients behind stale proxies, a neighbour in each cluster, and the checks of what they observe.

Each call takes effect at one instant between its request and its response. The history is therefore linearizable if
every response matches one sequential model at that instant, whichever copy has served it.
"""

import asyncio
import random
from contextlib import suppress

from kvorum import errors
from kvorum.errors import ApiError, Status
from kvorum.node.links.requests import ADDRESS
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.operator_pb2 import CatalogEntry, DescribeRequest, Settings
from kvorum.proxy.tenants.routing import Copy, Route, choose_route
from kvorum.tools.source.interfaces import ReplicationError
from tests.kvorum.tools.replication.fleet import NAME, Scope, now

KEY, LOCK = b"key", b"lock"
TTL_S = 3
TICK_S = 0.4
LEASES = (1, 2, 3)
"""One for each client."""


class Client:
    """Writes, reads, watches and locks through a proxy of its own, which polls a catalog with this probability."""

    def __init__(self, world, lease, poll_probability):
        self.world, self.lease, self.poll_probability = world, lease, poll_probability
        self.views = dict.fromkeys(world.catalogs, 0)
        self.route = None
        self.rejected = None
        self.watched = []
        self.revision = 1
        self.holds_until = 0

    def step(self, *operations):
        """Retries the rejected operation, if any, before these."""
        world, draw = self.world, self.world.random
        for cluster_id, versions in world.catalogs.items():
            if draw.random() < self.poll_probability:  # a lagging member may return any earlier catalog
                is_current = draw.random() < max(0.7, self.poll_probability)
                self.views[cluster_id] = len(versions) - 1 if is_current else draw.randrange(len(versions))
        copies = [copy for cluster_id, at in self.views.items() for copy in world.catalogs[cluster_id][at]]
        route = choose_route(NAME, copies, self.route, all_responded=True)
        if isinstance(route, Status):
            return
        self.route = route
        self.cluster, self.address = world.clusters[route.cluster_id - 1], ADDRESS.pack(route.id, route.epoch)
        for operation in filter(None, (self.rejected, *operations)):
            self.rejected = None
            try:
                operation()
            except ApiError as error:
                if error.status in errors.NOT_ACTIVE:
                    self.rejected = operation
                    return
                world.check(world.is_full and error.status == errors.NO_SPACE, f"a call failed: {error.status}")

    def call(self, request):
        return self.cluster.call(self.address, request)

    def write(self):
        writes, value = self.world.writes, self.world.random.randbytes(8)
        response = self.call(rpc.PutRequest(key=KEY, value=value, prev_kv=True))
        self._check_latest(response, response.prev_kv)
        writes.append((response.header.revision, value))

    def read(self):
        response = self.call(rpc.RangeRequest(key=KEY))
        self._check_latest(response, response.kvs[0])

    def _check_latest(self, response, kv):
        world = self.world
        latest = (len(world.writes), *(world.writes or [(0, b"")])[-1])
        world.check((kv.version, kv.mod_revision, kv.value) == latest, "not linearizable: a stale value")
        world.check(response.header.revision >= world.revision, "not linearizable: a lower revision")
        world.revision = response.header.revision

    def watch(self):
        """Resumes after the last event. Each of the tenant's revisions has one event."""
        for event in self.cluster.events(self.address, self.revision + 1).events:
            self.world.check(event.kv.mod_revision == self.revision + 1, "an event was lost or repeated")
            self.revision = event.kv.mod_revision
            self.watched.append(event)

    def lock(self):
        """The holder relies on the lock for a TTL after each renewal. It renews, unlocks, or does nothing."""
        world, draw = self.world, self.world.random.random()
        holds = now() < self.holds_until
        if holds and draw < 0.1:
            self.holds_until = 0
            with suppress(ApiError):  # then the lease expires
                self.call(rpc.LeaseRevokeRequest(ID=self.lease))
        elif holds and draw < 0.25:
            world.check(self.call(rpc.LeaseKeepAliveRequest(ID=self.lease)).TTL, "a lease expired early")
            self.holds_until = now() + TTL_S
        elif not holds and not self.call(rpc.RangeRequest(key=LOCK)).kvs:
            self.call(rpc.LeaseGrantRequest(ID=self.lease, TTL=TTL_S))
            request = rpc.TxnRequest(compare=[rpc.Compare(key=LOCK, target="CREATE", create_revision=0)])
            request.success.add(request_put=rpc.PutRequest(key=LOCK, lease=self.lease))
            if self.call(request).succeeded:
                world.check(all(client.holds_until <= now() for client in world.clients), "the lock is held twice")
                self.holds_until = now() + TTL_S


class Tenants:
    """The `World` of a named keyspace that starts in the first cluster. If `is_full`, it exceeds its quota."""

    def __init__(self, clusters, seed, is_full=False):
        self.random = random.Random(seed)
        self.clusters, self.is_full = clusters, is_full
        self.source, *self.targets = clusters
        self.violations, self.delayed, self.writes = set(), [], []
        self.revision = 1
        self.has_background_changes = True
        """Whether compactions and updates occur, either of which may fail a move."""
        self._neighbours = {}
        for cluster in clusters:
            cluster.reset()
            address = self._neighbours[cluster] = cluster.create("neighbour")
            for lease, key in zip(LEASES, (KEY, LOCK, b"other"), strict=True):
                cluster.call(address, rpc.LeaseGrantRequest(ID=lease, TTL=9000))
                cluster.call(address, rpc.PutRequest(key=key, value=b"%d" % cluster.id, lease=lease))
        self._neighbours_before = self._neighbour_state()
        self.source.create(NAME)
        self.catalogs = {cluster.id: [] for cluster in clusters}
        """Every version so far."""
        self._observe()
        self.clients = [Client(self, *one) for one in zip(LEASES, (0.9, 0.3, 0), strict=True)]
        for client in self.random.sample(self.clients, len(LEASES)):
            client.step(client.write, client.lock, client.watch)
        self.update()
        self._ticking = asyncio.create_task(self._tick())

    def check(self, condition, violation):
        if not condition:
            self.violations.add(violation)

    def active(self):
        entries = ((cluster, entry) for cluster in self.clusters for entry in cluster.entries(NAME))
        return [Scope(cluster, entry.id) for cluster, entry in entries if entry.state == CatalogEntry.ACTIVE]

    def update(self):
        """`keyspace update`."""
        for scope in self.active():
            number = self.random.randrange(10**6, 10**7)
            self.settings = Settings(quota_bytes=100 if self.is_full else number, retention_revisions=number)
            scope.cluster.change(scope.address, "UPDATE", settings=self.settings)

    def _compact(self):
        for scope in self.active():
            with suppress(ApiError):  # already compacted
                revision = min(client.revision for client in self.clients)
                scope.cluster.call(scope.address, rpc.CompactionRequest(revision=revision))

    def deliver(self, scope, name, request):
        """Clients act after every change of a catalog, and after some other calls."""
        try:
            return scope.cluster.call(scope.address, request)
        except ApiError as error:
            raise ReplicationError(error.status.message, error.status) from None
        finally:
            if name in ("Create", "Change"):
                scope.cluster.advance()
                self._observe()
            for client in self.clients:
                if name == "Change" or self.random.random() < 0.05:
                    client.step(self.random.choice((client.write, client.read, client.watch, client.lock)))
            if self.has_background_changes and (name == "Create" or self.random.random() < 0.02):
                self.random.choice((self.update, self._compact))()

    def deliver_delayed(self):
        for call in self.delayed:
            with suppress(ReplicationError):
                self.deliver(*call)

    async def _tick(self):
        while True:
            await asyncio.sleep(TICK_S)
            for cluster in self.clusters:
                cluster.advance()
            for client in self.clients:
                client.step(self.random.choice((client.lock, client.lock, client.read, client.write)))

    def _observe(self):
        self.check(len(self.active()) <= 1, "two copies are active")
        self.check(self.source.entries(NAME, tombstones=True), "the source could create an empty twin")
        for cluster in self.clusters:
            copies = [
                Copy(
                    Route(str(cluster.id), cluster.id, entry.id, entry.lineage, entry.epoch), entry.state, entry.version
                )
                for entry in cluster.entries(NAME, tombstones=True)  # as members of earlier releases list them
            ]
            if self.catalogs[cluster.id][-1:] != [copies]:
                self.catalogs[cluster.id].append(copies)

    def _neighbour_state(self):
        found = []
        for cluster, address in self._neighbours.items():
            described = cluster.call(address, DescribeRequest(leases=True))
            found.append((cluster.contents(address), described.entry, list(described.leases), list(described.alarms)))
        return found

    def verify(self):
        assert not self.violations, sorted(self.violations)

    def verify_only_at(self, home):
        states = [(cluster, entry.state) for cluster in self.clusters for entry in cluster.entries(NAME)]
        self.check(states == [(home, CatalogEntry.ACTIVE)], "an unfinished copy remains")
        self.check(all(entry.settings == self.settings for entry in home.entries(NAME)), "an update was lost")
        self.verify()

    async def finish(self, home):
        """Outlasts the leases from before the move. Then every proxy learns the route, and every watch catches up."""
        await asyncio.sleep(TTL_S + TICK_S)
        assert self._ticking.cancel(), self._ticking.exception()
        for client in self.clients:
            client.poll_probability = 1
            client.step(client.write, client.read)
            self.check(client.cluster is home and not client.rejected, "a client is not served")
        for client in self.clients:
            client.step(client.watch)
            writes = [(event.kv.mod_revision, event.kv.value) for event in client.watched if event.kv.key == KEY]
            is_complete = (writes, client.watched) == (self.writes, self.clients[0].watched)
            self.check(is_complete and client.revision == self.revision, "an event was lost or repeated")
        self.check(self._neighbour_state() == self._neighbours_before, "a neighbour has changed")
        self.verify_only_at(home)
