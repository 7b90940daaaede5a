"""Clusters of one real apply process each, and `keyspace move` between them, on the simulated clock and network."""

import asyncio
import tempfile
from contextlib import asynccontextmanager, nullcontext
from types import SimpleNamespace
from typing import NamedTuple

from kvorum.base.protocol.keyspaces import ANY_EPOCH
from kvorum.base.protocol.tombstones import is_tombstone
from kvorum.errors import ApiError, Status
from kvorum.node.apply.snapshots.etcd_export import write_store
from kvorum.node.links import frames
from kvorum.node.links.requests import ADDRESS, Op
from kvorum.pb import operator_pb2 as operator
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.tools.replication.importing import Importer
from kvorum.tools.replication.move import Move
from kvorum.tools.source.catalog import CatalogClient
from kvorum.tools.source.interfaces import ReplicationError
from kvorum.tools.source.snapshot_file import SnapshotFile
from tests.kvorum.tools.replication.world import Process, SimulatedConnection
from tests.node.apply.entries import normal_entry
from tests.node.apply.fakes import FRONT, WINDOW_BYTES
from tests.node.apply.keyspace_member import Member

NAME = "tenant"

WATCH_DELAY_S = 0.02
"""An idle watch delivers a write up to this late, so that polls and other calls can overtake it."""
IDLE_WATCH_S = 0.2
"""Without a write, a watch looks this often for an outage or an expired lease. More polls would dominate the CPU."""

READS = {
    operator.DescribeRequest: Op.DESCRIBE,
    operator.ListRequest: Op.KEYSPACE_LIST,
    rpc.HashKVRequest: Op.HASH_KV,
    rpc.RangeRequest: Op.RANGE,
    rpc.LeaseKeepAliveRequest: Op.LEASE_KEEP_ALIVE,
}


def now():
    return asyncio.get_running_loop().time()


def response_type(request):
    if isinstance(request, operator.ListRequest):
        return operator.Catalog
    return getattr(rpc, type(request).__name__.replace("Request", "Response"), operator.Description)


class Cluster(Member):
    """A one-member cluster, reused across runs because opening a store is slow."""

    def __init__(self, path, cluster_id):
        super().__init__(path)
        self.id = cluster_id
        self._start_time = self.time
        self._idle_watches = set()

    def reset(self):
        self._start_time = self.time
        # A call takes no time, so a pause between two slices would never end. Earlier runs leave deleted rows to pass.
        self.shell.components.compactions.default.sleep_interval_s = 0.0
        replies = self.shell.links.outlet(FRONT, frames.Kind.REPLIES)
        replies.on_credit(replies.position + WINDOW_BYTES)  # No front returns credit, which long rounds would use up.
        for entry in self.entries(tombstones=True):
            for action in ("RETIRE", "DELETE"):
                self.change(ADDRESS.pack(entry.id, ANY_EPOCH), action)

    def entries(self, name=None, *, tombstones=False):
        return [
            keyspace.replica.entry
            for keyspace in self.machine.keyspaces.named.values()
            if name in (None, keyspace.name) and (tombstones or not is_tombstone(keyspace.replica.entry))
        ]

    def advance(self, _seconds=0):
        """Only the event loop advances the clock, so that each call takes effect at one instant."""
        self.time = self._start_time + now()
        self.shell.run_once()
        for data in self.shell.links.take(frames.Process.RAFT, frames.Kind.PROPOSALS):
            self.shell.run_once(self.shell.entries(normal_entry(data[frames.HEADER_BYTES :], term=self.term)))

    def _response(self, frame):
        if frame.kind != frames.Kind.READS:
            for wake in self._idle_watches:
                wake()
        return super()._response(frame)

    async def wait_for_write(self):
        """Returns whether a request has entered the log within IDLE_WATCH_S."""
        loop = asyncio.get_running_loop()
        woken = loop.create_future()

        def wake(is_written=True):
            if not woken.done():
                woken.set_result(is_written)

        timer = loop.call_later(IDLE_WATCH_S, wake, False)
        self._idle_watches.add(wake)
        try:
            return await woken
        finally:
            timer.cancel()
            self._idle_watches.remove(wake)

    def call(self, address, request):
        self.time = self._start_time + now()
        op = READS.get(type(request))
        outcome = self.read(address, op, request) if op else self.outcome(address, request)
        if isinstance(outcome, Status):
            raise ApiError(outcome)
        response = response_type(request).FromString(outcome)
        for message in (response, *getattr(response, "keyspaces", ())):
            message.header.cluster_id = self.id
        return response

    def events(self, address, start):
        """Stands in for the watch process: the stored history from a revision on."""
        store = (self.machine.keyspaces.find(address, Op.RANGE) if address else self.machine.default).store
        response = rpc.WatchResponse(header=rpc.ResponseHeader(cluster_id=self.id, revision=store.revision))
        if start < store.compacted_revision:
            response.canceled, response.compact_revision = True, store.compacted_revision
        elif start <= store.revision:
            for _, changes in store.history(start, max_rows=10**6, max_bytes=10**9)[0]:
                for is_delete, _, kv, _ in changes:
                    response.events.add(type=Event.DELETE if is_delete else Event.PUT, kv=KeyValue.FromString(kv))
        return response


class Scope(NamedTuple):
    """The target of an operator's call: a cluster and a keyspace id."""

    cluster: Cluster
    id: int = 0

    @property
    def address(self):
        return ADDRESS.pack(self.id, ANY_EPOCH) if self.id else b""


class KeyspaceWire(SimulatedConnection):
    """A connection to a `Scope`."""

    def in_keyspace(self, keyspace_id):
        return KeyspaceWire(self._process, self._cluster._replace(id=keyspace_id))

    async def watch(self, _path, request):
        scope, start = self._cluster, request.start_revision
        while True:
            await self._latency()
            try:
                response = scope.cluster.events(scope.address, start)
            except ApiError as error:
                raise ReplicationError(error.status.message, error.status) from None
            if response.events or response.canceled:
                start = response.header.revision + 1
                yield response.SerializeToString()
            elif await scope.cluster.wait_for_write():
                await asyncio.sleep(self._world.random.uniform(0, WATCH_DELAY_S))

    @asynccontextmanager
    async def snapshot(self):
        await self._latency()
        machine = self._cluster.cluster.machine
        machine.commit()
        with tempfile.TemporaryFile() as file:
            try:
                write_store(file, machine.default.store.database, self._cluster.id)
            except FileNotFoundError as error:
                raise ReplicationError(str(error)) from None
            file.flush()
            yield SnapshotFile(file.fileno())


class Mover(Process):
    """One `keyspace move`."""

    def __init__(self, world, source, target, faults=None):
        super().__init__(world, faults, target)
        source_keyspaces, target_keyspaces = (
            CatalogClient(self.connect(cluster), self.host) for cluster in (source, target)
        )
        meter = nullcontext(SimpleNamespace(advance=lambda _: None))
        self._move = Move(source_keyspaces, Importer(target_keyspaces, NAME, 1 << 20, lambda *_: meter, self.host), 2.0)

    def connect(self, cluster):
        return KeyspaceWire(self, Scope(cluster))

    def move(self, check_proxies=None):
        self._move.check_proxies = check_proxies
        return self._start(self._move.run(keep_source=False))

    def abort(self):
        return self._start(self._move.abort())
