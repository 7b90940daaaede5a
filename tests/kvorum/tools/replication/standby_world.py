"""A source cluster with several keyspaces, its standby, and the commands for all keyspaces, on the simulated clock."""

import asyncio
import random
from contextlib import nullcontext, suppress
from types import SimpleNamespace

from kvorum import errors
from kvorum.base.protocol.shared_reports import current_progress, shared_reports
from kvorum.errors import ApiError
from kvorum.node.links.requests import ADDRESS, INTERNAL_USER, Op, pack_batch, pack_record
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.operator_pb2 import CatalogEntry, ChangeRequest, CreateRequest, DescribeRequest, Description, Settings
from kvorum.tools.replication.cutover import CutoverOptions
from kvorum.tools.replication.importing import Importer
from kvorum.tools.replication.leftovers import LeftoverChecker
from kvorum.tools.replication.move import Move
from kvorum.tools.replication.standby import switch
from kvorum.tools.replication.standby.follow import ClusterFollower
from kvorum.tools.replication.standby.results import Results
from kvorum.tools.source.catalog import CatalogClient
from kvorum.tools.source.interfaces import ReplicationError, TransientError
from tests.kvorum.tools.logs import log_into
from tests.kvorum.tools.replication.fleet import KeyspaceWire, Scope, now
from tests.kvorum.tools.replication.world import Process
from tests.node.apply.entries import FRONT, INCARNATION, MEMBER, normal_entry

SETTINGS = Settings(quota_bytes=1 << 20, retention_revisions=1000)


def address_of(entry):
    return ADDRESS.pack(entry.id, 0)


def propose(cluster, op, body):
    """An operation that a front derives from another request."""
    batch = pack_batch(FRONT, MEMBER, INCARNATION, 1, [pack_record(op, body, INTERNAL_USER)])
    outcome = cluster._response(cluster.shell.entries(normal_entry(batch, term=cluster.term)))
    if isinstance(outcome, errors.Status):
        raise ApiError(outcome)
    return Description.FromString(outcome)


class StandbyWorld:
    """Clients write to whichever copy is active, before each change of a catalog if `has_load`."""

    def __init__(self, clusters, names="abc", seed=0):
        self.random = random.Random(seed)
        self.clusters = clusters
        self.source, self.target, self.third = clusters
        self.delayed = []
        self.violations = set()
        self.down = set()
        """Unreachable clusters, and the IDs of copies that fail every call."""
        self.has_load = False
        self.acknowledged = {}
        for cluster in clusters:
            cluster.reset()
        for name in names:
            self.create(name)

    def create(self, name, cluster=None, settings=SETTINGS):
        lineage = self.random.getrandbits(62)
        request = CreateRequest(name=name, nonce=lineage >> 32, lineage=lineage, settings=settings)
        (cluster or self.source).call(b"", request)
        self.acknowledged[name] = []
        self.put(name)

    def active(self, name):
        entries = ((cluster, entry) for cluster in self.clusters for entry in cluster.entries(name))
        return [(cluster, entry) for cluster, entry in entries if entry.state == CatalogEntry.ACTIVE]

    def call(self, name, request):
        cluster, entry = self.active(name)[0]
        return cluster.call(ADDRESS.pack(entry.id, entry.epoch), request)

    def put(self, name, value=b"v"):
        key = b"%06d" % len(self.acknowledged[name])
        self.acknowledged[name].append(self.call(name, rpc.PutRequest(key=key, value=value)).header.revision)

    def compact(self, name):
        self.call(name, rpc.CompactionRequest(revision=self.acknowledged[name][-1]))

    def change(self, name, action, cluster=None, **fields):
        cluster = cluster or self.source
        cluster.change(address_of(cluster.entries(name)[0]), action, **fields)

    def restore(self, name):
        """`keyspace restore` of an empty snapshot."""
        (old,) = self.source.entries(name)
        request = CreateRequest(name=name, nonce=old.epoch, lineage=old.lineage, importing=True, replaces=old.id)
        new = propose(self.source, Op.KEYSPACE_STAGE, request.SerializeToString()).entry
        numbers = {"revision": 1, "compact_revision": -1, "replaces": old.id}
        replace = ChangeRequest(action="REPLACE", id=new.id, version=new.version, **numbers)
        propose(self.source, Op.KEYSPACE_REPLACE, address_of(new) + replace.SerializeToString())
        self.acknowledged[name] = []

    def restore_cluster(self):
        """The catalog after the restore of a backup, once the operator has activated the default keyspace."""
        propose(self.source, Op.RETIRE_ALL, b"")
        entry = self.source.call(b"", DescribeRequest()).entry
        self.source.call(
            b"",
            ChangeRequest(action="FORCE", id=entry.id, version=entry.version, epoch=entry.epoch + 2, bump_revision=9),
        )

    def deliver(self, scope, name, request):
        if scope.cluster in self.down or scope.id in self.down:
            raise TransientError("connection refused")
        if self.has_load and name == "Change":
            for keyspace in filter(self.active, self.acknowledged):
                self.put(keyspace)
        try:
            if name == "Configure":
                return propose(scope.cluster, Op.KEYSPACE_CONFIGURE, scope.address + request.SerializeToString())
            return scope.cluster.call(scope.address, request)
        except ApiError as error:
            raise ReplicationError(error.status.message, error.status) from None
        finally:
            if self.has_load and any(len(self.active(keyspace)) > 1 for keyspace in self.acknowledged):
                self.violations.add("two copies are active")

    def deliver_delayed(self):
        for call in self.delayed:
            with suppress(ReplicationError):
                self.deliver(*call)

    def states(self, cluster):
        return sorted((entry.name, CatalogEntry.State.Name(entry.state).lower()) for entry in cluster.entries())

    def revisions(self, cluster, name):
        """The mod revisions of the keys in the name's only copy."""
        (entry,) = cluster.entries(name)
        current = cluster.machine.keyspaces.named[entry.id].store.mvcc.current
        return [current.get(key)[2] for key in sorted(current.index)]

    def lag_s(self, name):
        """As the status and the members' metric report it."""
        (entry,) = self.target.entries(name)
        return now() - current_progress(entry, shared_reports(self.target.entries())).caught_up_ms / 1000

    def assert_replicated(self, names):
        assert self.states(self.target) == [(name, "replica") for name in names]
        for name in names:
            (origin,) = self.source.entries(name)
            (replica,) = self.target.entries(name)
            assert self.revisions(self.target, name) == self.acknowledged[name]
            assert (replica.lineage, replica.epoch, replica.settings) == (origin.lineage, origin.epoch, origin.settings)
            assert replica.progress.verified_ms and not replica.progress.error and self.lag_s(name) < 2

    def assert_served_by(self, cluster):
        assert not self.violations
        for name, revisions in self.acknowledged.items():
            assert [(home, entry.settings) for home, entry in self.active(name)] == [(cluster, SETTINGS)]
            assert self.revisions(cluster, name) == revisions, "an acknowledged write was lost"


class Operator(Process):
    """One command for all keyspaces."""

    def __init__(self, world, faults=None, target=None):
        super().__init__(world, faults, target or world.target)
        self.source = CatalogClient(self.connect(world.source), self.host)
        self.target = CatalogClient(self.connect(target or world.target), self.host)
        self.results = Results(self.host)

    def connect(self, cluster):
        return KeyspaceWire(self, Scope(cluster))

    @property
    def outcomes(self):
        return {name: result.outcome for name, result in self.results.by_name.items()}

    def _importer(self, name):
        meter = nullcontext(SimpleNamespace(advance=lambda _: None))
        return Importer(self.target, name, 1 << 20, lambda *_: meter, self.host)

    def _mover(self, name, host):
        return Move(self.source, self._importer(name)._replace(host=host), 2.0)

    def follow(self, **options):
        self.follower = ClusterFollower(self.source, self.target, self._importer, self.host, **options)
        return self._start(self.follower.run())

    async def stop(self):
        assert not self.task.done(), self.task.result()
        self.task.cancel()
        await asyncio.wait([self.task])

    def cutover(self, consent=False, **options):
        leftovers = LeftoverChecker(self.source, self.target, log_into(self.log), consent=consent)
        cutover = switch.ClusterCutover(self.source, self.target, self.results, CutoverOptions(2.0, None), leftovers)
        return self._start(cutover.run(**options))

    def abort(self):
        return self._start(switch.abort_all(self.source, self.target, self.results))

    def promote(self):
        async def run():
            inventory = await switch.Inventory.read(self.target)
            await switch.promote_all(inventory, switch.promotable(inventory)[0], 1000, self.results)

        return self._start(run())

    def move(self, keep_source=False):
        return self._start(
            switch.move_all(self.source, self.target, self._mover, self.results, keep_source=keep_source)
        )

    def abort_moves(self):
        return self._start(switch.abort_moves(self.source, self.target, self._mover, self.results))
