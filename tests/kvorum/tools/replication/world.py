"""Simulated clusters, clients and time for the replicator's core. Catalog changes use the members' real transitions."""

import asyncio
import random
import zlib
from contextlib import suppress

from kvorum import errors
from kvorum.errors import ApiError, Code, Status
from kvorum.node.apply.machine import catalog
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.operator_pb2 import CatalogEntry, ChangeRequest, Changes, Description, Users
from kvorum.tools.log import Kind
from kvorum.tools.replication import recovery
from kvorum.tools.replication.cutover import Cutover, CutoverOptions
from kvorum.tools.replication.follow import Follower
from kvorum.tools.source.interfaces import Host, ReplicationError, TransientError
from kvorum.tools.source.operator_client import OperatorClient
from tests.kvorum.tools.replication.simulated_loop import SimulatedLoop

MAX_REQUEST_BYTES = 400
"""Small, so that some revisions need chunks."""


def simulated_runner():
    return asyncio.Runner(loop_factory=SimulatedLoop)


def simulate(scenario):
    with simulated_runner() as runner:
        return runner.run(asyncio.wait_for(scenario, 300))


class Store:
    """A cluster. Its methods in CamelCase are the RPCs."""

    def __init__(self, cluster_id):
        self.cluster_id = cluster_id
        self.history = []
        """The serialized events of each revision from 2 on."""
        self.compacted = -1
        self.leases = {}
        self.auth_revision = 1
        self.running = True
        self.changed = asyncio.Event()

    @property
    def revision(self):
        return len(self.history) + 1

    @property
    def header(self):
        return rpc.ResponseHeader(cluster_id=self.cluster_id, member_id=1, revision=self.revision)

    @property
    def data(self):
        return list(self.history), dict(self.leases), self.auth_revision

    def put(self, value=b"v", keys=1):
        kvs = [KeyValue(key=b"%d" % n, value=value, version=1, mod_revision=self.revision + 1) for n in range(keys)]
        self.history.append(Changes(events=[Event(kv=kv) for kv in kvs]).SerializeToString())
        self.changed.set()

    def check_revision(self, revision):
        if revision > self.revision or 0 < revision < self.compacted:
            raise ApiError(errors.FUTURE_REV if revision > self.revision else errors.COMPACTED)

    def HashKV(self, request):
        self.check_revision(request.revision)
        if request.revision == self.compacted:
            raise ApiError(errors.COMPACTED)
        rows = b"".join(self.history[: (request.revision or self.revision) - 1])
        checksum = zlib.crc32(rows, self.compacted + 1)
        return rpc.HashKVResponse(header=self.header, hash=checksum, compact_revision=self.compacted)


class Kvorum(Store):
    def __init__(self, cluster_id):
        super().__init__(cluster_id)
        self.entry = CatalogEntry()
        self.quota_bytes = 0
        self._staged = b""

    @property
    def active(self):
        return self.running and self.entry.state == CatalogEntry.ACTIVE

    writable = active

    def Describe(self, request=None):
        leases = self.leases.items() if request and request.leases else ()
        return Description(
            header=self.header,
            entry=self.entry,
            compact_revision=self.compacted,
            users=Users(revision=self.auth_revision),
            leases=[rpc.LeaseGrantRequest(ID=lease, TTL=ttl) for lease, ttl in leases],
            used_bytes=self.revision,
            quota_bytes=self.quota_bytes,
            max_request_bytes=MAX_REQUEST_BYTES,
        )

    def Change(self, request):
        self.entry = catalog.transition(self.entry, request, self.revision, len(self.leases))
        if request.action == ChangeRequest.ABORT:
            self.leases.clear()
        return self.Describe()

    def Replicate(self, request):
        assert request.ByteSize() <= MAX_REQUEST_BYTES
        catalog.check_version(self.entry, request.id, request.version)
        catalog.require(self.entry.state == CatalogEntry.REPLICA, "not a replica")
        data = request.data
        if request.total_bytes:
            if request.offset not in (0, len(self._staged)):
                raise ApiError(errors.OUT_OF_SEQUENCE)
            data = self._staged = self._staged[: request.offset] + data
            if len(data) < request.total_bytes:
                return self.Describe()
            if zlib.crc32(data) != request.checksum:
                raise ApiError(errors.OUT_OF_SEQUENCE)
        changes = Changes.FromString(data)
        revisions = {}
        for event in changes.events:
            revisions.setdefault(event.kv.mod_revision, []).append(event)
        if list(revisions) != [self.revision + 1 + n for n in range(len(revisions))]:
            raise ApiError(errors.OUT_OF_SEQUENCE)
        self.history += [Changes(events=events).SerializeToString() for events in revisions.values()]
        self.compacted = max(self.compacted, changes.compact_revision or -1)
        self.leases |= {lease.ID: lease.TTL for lease in changes.leases}
        self.auth_revision = max(self.auth_revision, changes.users.revision)
        if changes.HasField("progress"):
            self.entry.progress.CopyFrom(changes.progress)
        return self.Describe()


class Etcd(Store):
    def __init__(self, cluster_id):
        super().__init__(cluster_id)
        self.alarms = set()
        self.no_space = False
        """As in etcd 3.5, this alarm replaces the others."""
        self.quota_bytes = 2 << 30
        self.size_bytes = 0
        self.members = [rpc.Member(ID=1, clientURLs=["member"], peerURLs=["member:2380"])]
        self.closed_ports = set()
        """The listeners that a graceful shutdown has closed so far."""
        self.serves_streams = True
        """At the endpoint "member"."""

    @property
    def active(self):
        """An alarm stops neither reads nor keep-alives."""
        return self.running

    @property
    def writable(self):
        return self.running and not self.alarms

    def Describe(self, _request):
        raise ApiError(Status(Code.UNIMPLEMENTED, "unknown service"))

    def Range(self, request):
        self.check_revision(request.revision)
        return rpc.RangeResponse(header=self.header)

    def Alarm(self, request):
        if request.action != request.GET:
            (self.alarms.add if request.action == request.ACTIVATE else self.alarms.discard)(request.memberID)
        alarms = [rpc.AlarmMember(memberID=one, alarm=rpc.CORRUPT) for one in self.alarms]
        if self.no_space:
            alarms.append(rpc.AlarmMember(memberID=1, alarm=rpc.NOSPACE))
        return rpc.AlarmResponse(alarms=alarms)

    def Status(self, _request):
        return rpc.StatusResponse(
            header=self.header, version="3.5.1", leader=1, dbSize=self.size_bytes, dbSizeInUse=self.revision
        )

    def AuthStatus(self, _request):
        return rpc.AuthStatusResponse(authRevision=self.auth_revision)

    def RoleList(self, _request):
        return rpc.AuthRoleListResponse()

    def MemberList(self, _request):
        return rpc.MemberListResponse(header=self.header, members=self.members)

    def LeaseLeases(self, _request):
        return rpc.LeaseLeasesResponse(leases=[rpc.LeaseStatus(ID=lease) for lease in self.leases])

    def LeaseTimeToLive(self, request):
        return rpc.LeaseTimeToLiveResponse(grantedTTL=self.leases.get(request.ID, 0))


class World:
    """A source, two replicas, and clients that write to every cluster that lets them."""

    def __init__(self, kind, seed=0):
        self.random = random.Random(seed)
        self.source = kind(1)
        self.source.put()
        self.source.put()
        self.replicas = [Kvorum(2), Kvorum(3)]
        self.replica = self.replicas[0]
        for replica in self.replicas:
            replica.history = list(self.source.history)
            replica.entry = CatalogEntry(id=replica.cluster_id, state=CatalogEntry.REPLICA, version=1)
        self.clusters = [self.source, *self.replicas]
        self.source.leases[100] = 60
        self.has_client_load = True
        self.changes_users = True
        self.violations = []
        self.delayed = []
        self._serving = self.source

    def deliver(self, cluster, name, request):
        if not cluster.running:
            raise TransientError("connection refused")
        if self.has_client_load and self.random.random() < 0.3:
            self._client_writes()
        try:
            return getattr(cluster, name)(request)
        except ApiError as error:
            raise ReplicationError(error.status.message, error.status) from None
        finally:
            self._check()

    def deliver_delayed(self):
        for call in self.delayed:
            with suppress(ReplicationError):
                self.deliver(*call)

    def _client_writes(self):
        cluster = self._serving
        draw = self.random.random()
        if not cluster.writable:
            return
        if draw < 0.7:
            cluster.put(self.random.randbytes(30), self.random.choice((1, 1, 2, 8)))
        elif draw < 0.9:
            if not cluster.leases.pop(lease := self.random.randint(1, 3), None):
                cluster.leases[lease] = self.random.randint(5, 99)
        elif draw < 0.95:
            cluster.auth_revision += self.changes_users
        else:
            cluster.compacted = max(cluster.compacted, min(one.revision for one in self.clusters))

    def _check(self):
        active = [cluster for cluster in self.clusters if cluster.active]
        if len(active) > 1:
            self.violations.append("two clusters are active")
        elif active and active[0] is not self._serving:
            if active[0].data != self._serving.data:
                self.violations.append("a write was lost")
            self._serving = active[0]


class Process:
    """One command. `faults` maps the numbers of its calls to one of FAULTS."""

    FAULTS = ("crash", "crash in flight", "lost response", "duplicate", "signal")

    def __init__(self, world, faults=None, replica=None):
        self.world = world
        self.faults = faults or {}
        self.calls = []
        self.crashed = False
        self.task = None
        self.log = []
        self.logged_errors = []
        self.source = self.connect(world.source)
        self.target = OperatorClient(self.connect(replica or world.replica))
        now = asyncio.get_running_loop().time
        self.host = Host(
            name="host",
            now_ms=lambda: int(now() * 1000) + 1,
            new_id=lambda: world.random.getrandbits(63),
            write=self._write,
        )

    def _write(self, kind, text):
        self.log.append(text)
        if kind is Kind.ERROR:
            self.logged_errors.append(text)

    def connect(self, cluster):
        return SimulatedConnection(self, cluster)

    async def stop_source(self, _endpoints):
        await asyncio.sleep(0.01)
        self.world.source.running = False

    def make_cutover(self):
        return Cutover(self.source, self.target, self.host, CutoverOptions(2.0, self.stop_source))

    def cutover(self):
        return self._start(self.make_cutover().run())

    def follow(self):
        return self._start(Follower(self.source, self.target, self.host).run())

    def abort(self):
        return self._start(recovery.abort(self.source, self.target))

    def crash(self):
        self.crashed = True
        self.task.cancel()

    def _start(self, command):
        self.task = asyncio.create_task(command)
        return self.task


async def wait_finished(task):
    """Waits for a command that may fail or crash."""
    await asyncio.wait([task])
    if not task.cancelled():
        with suppress(ReplicationError):
            task.result()


class SimulatedConnection:
    """A process's `Connection` to a cluster. Concurrent calls are reordered."""

    endpoints = ("member",)

    def __init__(self, process, cluster):
        self._process = process
        self._world = process.world
        self._cluster = cluster

    async def _latency(self):
        await asyncio.sleep(self._world.random.uniform(0.001, 0.005))
        if self._process.crashed:
            raise asyncio.CancelledError

    async def call(self, method, request, **_options):
        process = self._process
        world = self._world
        name = method.path.rpartition("/")[2]
        call = self._cluster, name, method.request.FromString(request.SerializeToString())
        await self._latency()
        fault = process.faults.get(len(process.calls))
        process.calls.append(call)
        if fault in ("duplicate", "crash in flight"):
            world.delayed.append(call)
            asyncio.get_running_loop().call_later(world.random.choice((0.01, 0.05, 3.3)), world.deliver_delayed)
        if fault in ("crash", "crash in flight"):
            process.crash()
        elif fault == "signal":
            process.task.cancel()
        reply = None if fault == "crash in flight" else world.deliver(*call)
        await self._latency()
        if fault == "lost response":
            raise TransientError("timed out")
        return reply

    async def watch(self, _path, request, endpoint=None):
        cluster = self._cluster
        start = request.start_revision
        if endpoint is not None:
            if not await self.is_listening(endpoint):
                raise TransientError("connection refused")
            yield rpc.WatchResponse(created=True).SerializeToString()
            while cluster.revision < start and cluster.running and cluster.serves_streams:
                await asyncio.sleep(0.05)
            if cluster.revision < start:
                raise TransientError("connection reset")
            yield b"".join(cluster.history[start - 2 :])
        while True:
            await self._latency()
            if not cluster.running:
                raise TransientError("connection refused")
            if start < cluster.compacted:
                yield rpc.WatchResponse(canceled=True, compact_revision=cluster.compacted).SerializeToString()
            elif revisions := cluster.history[start - 2 : start + 998]:
                if start == cluster.compacted and start > max(one.revision for one in self._world.replicas):
                    # As in etcd, the compact revision can lack events.
                    revisions[0] = Changes(events=Changes.FromString(revisions[0]).events[1:]).SerializeToString()
                start += len(revisions)
                yield rpc.WatchResponse(header=cluster.header).SerializeToString() + b"".join(revisions)
            else:
                cluster.changed.clear()
                await cluster.changed.wait()

    async def snapshot_users(self):
        await self._latency()
        return Users(revision=self._cluster.auth_revision)

    async def metric(self, name, _endpoint=None):
        assert name == "etcd_server_quota_backend_bytes"
        if self._cluster.quota_bytes is None:
            raise TransientError("cannot read /metrics")
        return self._cluster.quota_bytes

    async def is_listening(self, endpoint):
        await self._latency()
        return self._cluster.running and endpoint not in self._cluster.closed_ports
