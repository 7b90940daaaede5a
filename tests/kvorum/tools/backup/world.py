"""Real apply processes, a store with faults and `backup follow`, on the simulated clock and network."""

import asyncio
import os
import random
from collections import defaultdict
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial, wraps
from math import inf
from unittest.mock import patch

from kvorum.errors import ApiError
from kvorum.node.links.requests import ADDRESS
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.operator_pb2 import ReportBackupResponse
from kvorum.tools.backup.export import replay_cluster, write_snapshot
from kvorum.tools.backup.follow import ContinuousBackup
from kvorum.tools.backup.instances import Instance
from kvorum.tools.backup.interfaces import BackupError, MissingObject, ObjectExists, StoreFull, StoreUnavailable
from kvorum.tools.backup.reader import Backup, Target
from kvorum.tools.backup.stores.objects import Objects
from kvorum.tools.backup.verify import verify
from kvorum.tools.source.interfaces import TransientError
from tests.kvorum.tools.backup.snapshots import SourceRecord, live_keys, opened
from tests.kvorum.tools.replication.fleet import KeyspaceWire, Scope, now
from tests.kvorum.tools.replication.standby_world import StandbyWorld
from tests.kvorum.tools.replication.world import Process, simulated_runner
from tests.node.apply.entries import random_request

DAY_MS = 86_400_000
EPOCH_MS = 1_800_000_000_000


def now_ms():
    return EPOCH_MS + int(now() * 1000)


async def inline(step):
    return step()


def fail_snapshots(monkeypatch):
    def snapshot(_wire):
        raise TransientError("no space for a snapshot")

    monkeypatch.setattr(Wire, "snapshot", snapshot)


def write_unsynced(path, moments, is_cluster):
    """Exports without waiting for the disk, which the sync and the replacement of an existing file both do."""
    path.unlink(missing_ok=True)
    with patch("os.fsync", lambda _: None):
        write_snapshot(path, moments, is_cluster, lambda: None)


def _blocks_bytes(data):
    return -(-len(data) // 4096) * 4096


class Bucket:
    """The objects, which outlive each process."""

    def __init__(self):
        self.objects = {}
        self.is_down = self.is_locked = False
        self.capacity_bytes = inf
        self.delete_markers = set()
        self.listing_limit = inf
        """As in SeaweedFS with versions: a listing ends early, without an error, after this many delete markers."""
        self.listing_s = 0
        self.puts = 0

    @property
    def used_bytes(self):
        return sum(map(_blocks_bytes, self.objects.values()))

    def listing(self, directory):
        markers = 0
        listed = []
        for name in sorted(one for one in self.delete_markers | self.objects.keys() if one.startswith(f"{directory}/")):
            markers += name not in self.objects
            if markers >= self.listing_limit:
                break
            if name in self.objects:
                listed.append(name)
        return listed

    def names(self, directory):
        return sorted(name for name in self.objects if name.startswith(f"{directory}/"))


class Access:
    """One process's `ObjectStore`. `faults` maps the numbers of its calls to one of FAULTS."""

    FAULTS = ("failure", "lost response", "crash")

    def __init__(self, bucket, faults=None, crash=None):
        self._bucket = bucket
        self._faults = faults or {}
        self._crash = crash
        self.calls = 0
        self.has_crashed = False

    async def _call(self, action):
        await asyncio.sleep(0.002)
        fault = self._faults.get(self.calls)
        self.calls = self.calls + 1
        if self.has_crashed or self._bucket.is_down or fault == "failure":
            raise StoreUnavailable("connection refused")
        result = action()
        if fault == "crash":
            self._crash()
        await asyncio.sleep(0.002)
        if self.has_crashed or fault == "lost response":
            raise StoreUnavailable("timed out")
        return result

    def _get(self, name):
        if name not in self._bucket.objects:
            raise MissingObject(name)
        return self._bucket.objects[name]

    def _put(self, name, data):
        if name in self._bucket.objects:
            raise ObjectExists(name)
        if (
            self._bucket.capacity_bytes < inf
            and self._bucket.used_bytes + _blocks_bytes(data) > self._bucket.capacity_bytes
        ):
            raise StoreFull("No space left on device")
        self._bucket.objects[name] = data
        self._bucket.puts += 1

    def _delete(self, name):
        if self._bucket.is_locked:
            raise BackupError(f"{name} is locked")
        self._bucket.objects.pop(name, None)
        self._bucket.delete_markers.add(name)

    async def get(self, name):
        return await self._call(partial(self._get, name))

    async def put(self, name, data):
        await self._call(partial(self._put, name, data))

    async def delete(self, name):
        await self._call(partial(self._delete, name))

    async def names(self, directory):
        await asyncio.sleep(min(self._bucket.listing_s, 30))
        if self._bucket.listing_s > 30:
            raise StoreUnavailable("timed out")
        for name in await self._call(partial(self._bucket.listing, directory)):
            yield name


class BackupWorld(StandbyWorld):
    """An endpoint is a cluster's position in `clusters`. The default keyspace is that of the first."""

    def __init__(self, clusters, names="", seed=0):
        self.records = defaultdict(SourceRecord)
        self.endpoints = {str(number): cluster for number, cluster in enumerate(clusters)}
        super().__init__(clusters, names, seed)
        self.bucket = Bucket()
        self.proxied = set()
        self.clock_error_ms = 0
        """Of the host that runs `backup follow`."""
        self.record("")

    def locate(self, name):
        if not name:
            return self.endpoints["0"], b""
        cluster, entry = self.active(name)[0]
        return cluster, ADDRESS.pack(entry.id, entry.epoch)

    def call(self, name, request):
        cluster, address = self.locate(name)
        response = cluster.call(address, request)
        self.record(name)
        return response

    def record(self, name):
        cluster, address = self.locate(name)
        keys = cluster.call(address, rpc.RangeRequest(key=b"\0", range_end=b"\0"))
        self.records[name].add(keys, cluster.call(address, rpc.HashKVRequest()))

    def write(self, name, key=b"k", value=b"v", lease=0):
        return self.call(name, rpc.PutRequest(key=key, value=value, lease=lease)).header.revision

    def write_randomly(self, name, rng):
        request = random_request(rng)
        for put in [request, *(op.request_put for op in getattr(request, "success", ())[:1])]:
            if isinstance(put, rpc.PutRequest):
                put.value = put.value[:1100]  # the harness cannot read a list that is large enough to be shared
        if isinstance(request, rpc.TxnRequest):  # a front rejects a transaction that deletes its own put
            request.success[1].request_delete_range.key += b"\0"
        if isinstance(request, rpc.LeaseGrantRequest):
            request.TTL = 1000 + request.ID
        with suppress(ApiError):  # such as an unknown lease
            self.call(name, request)

    def compact_at(self, name, revision):
        self.call(name, rpc.CompactionRequest(revision=revision, physical=True))

    def deliver(self, scope, name, request):
        if scope.cluster in self.down:
            raise TransientError("connection refused")
        if name == "Status":
            return rpc.StatusResponse(header=rpc.ResponseHeader(cluster_id=scope.cluster.id))
        if name == "MemberList":
            return rpc.MemberListResponse(members=[rpc.Member(ID=0 if scope.cluster in self.proxied else 1)])
        return ReportBackupResponse() if name == "ReportBackup" else super().deliver(scope, name, request)

    async def backup(self):
        return await Backup.open(Objects(Access(self.bucket), None, offload=inline))

    async def periods(self, name):
        return [(one.first_revision, one.head.revision) for one in (await self.backup()).timelines(name)]

    async def export(self, name, target, directory):
        """Returns the moment, whose file is `directory`/export.db."""
        async with (await self.backup()).replay([name], target, directory) as moments:
            write_unsynced(directory / "export.db", moments, is_cluster=False)
        return moments[0]

    async def export_cluster(self, target, directory):
        """Returns the named keyspaces in `directory`/all.db, and the warnings."""
        warnings = []
        async with replay_cluster(await self.backup(), target, directory, warnings.append) as moments:
            write_unsynced(directory / "all.db", moments, is_cluster=True)
        with opened(directory / "all.db") as file:
            return file.keyspaces, warnings

    async def exported_keys(self, target, directory):
        """The default keyspace of a cluster's export, and the warnings."""
        _, warnings = await self.export_cluster(target, directory)
        with opened(directory / "all.db") as file:
            return live_keys(file), warnings

    async def assert_exports(self, name, target, directory):
        moment = await self.export(name, target, directory)
        assert moment.revision == (target.revision or moment.revision)
        self.records[name].assert_matches(directory / "export.db", moment.revision)
        return moment

    async def assert_verifies(self):
        backup = await self.backup()
        verdicts = await verify(backup, backup.names, None)
        assert verdicts and [problem for verdict in verdicts for problem in verdict.problems] == []
        return verdicts


class Wire(KeyspaceWire):
    """It reaches whichever cluster is at its endpoint."""

    def __init__(self, process, endpoint, keyspace_id=0):
        self._process = process
        self._world = process.world
        self._id = keyspace_id
        self.endpoints = (endpoint,)

    @property
    def _cluster(self):
        return Scope(self._world.endpoints[self.endpoints[0]], self._id)

    def in_keyspace(self, keyspace_id):
        return Wire(self._process, self.endpoints[0], keyspace_id)

    async def watch(self, path, request):
        scope = self._cluster
        wire = KeyspaceWire(self._process, self._cluster)

        async def latency():
            await self._latency()
            if scope.cluster in self._world.down or scope != self._cluster:
                raise TransientError("connection reset")

        wire._latency = latency
        async for response in wire.watch(path, request):
            yield response


class Follow(Process):
    """One `backup follow`."""

    def __init__(self, world, endpoints="0", retention_ms=DAY_MS, faults=None, store_faults=None, keys=None, **options):
        super().__init__(world, faults, world.target)
        self.host = replace(self.host, now_ms=lambda: now_ms() + world.clock_error_ms)
        self.store = Access(world.bucket, store_faults, self.crash)
        objects = Objects(self.store, keys, offload=inline)

        def new_backup(rule):
            def connect(group):
                return nullcontext(Wire(self, group[0]))

            arguments = list(endpoints), connect, objects, retention_ms, self.host, inline
            return ContinuousBackup(*arguments, may_take_over=rule, **options)

        self.instance = Instance(new_backup, objects)
        self._start(self.instance.run())

    @property
    def follower(self):
        return self.instance.backup

    def connect(self, cluster):
        return KeyspaceWire(self, Scope(cluster))

    def crash(self):
        self.store.has_crashed = True
        super().crash()

    async def stop(self):
        assert self.crashed or not self.task.done(), self.task.result()
        self.task.cancel()
        await asyncio.wait([self.task])
        assert self.task.cancelled()


def simulated_long(test):
    """For a test that needs more virtual time than the usual limit."""

    @wraps(test)
    def run(**arguments):
        with simulated_runner() as runner:
            runner.run(asyncio.wait_for(test(**arguments), 900))

    return run


async def following(world, wait_s=2, **options):
    follow = Follow(world, **options)
    await asyncio.sleep(wait_s)
    return follow


async def load(world, names, seconds, seed=0, per_second=20):
    rng = random.Random(seed)
    for _ in range(int(seconds * per_second)):
        world.write_randomly(rng.choice(names), rng)
        await asyncio.sleep(1 / per_second)


async def write_values(world, seconds):
    for _ in range(seconds):
        world.write("a", value=os.urandom(900))
        await asyncio.sleep(1)


async def assert_is_current(world, directory):
    await asyncio.sleep(3)
    assert (await world.assert_exports("a", Target(), directory)).revision == world.records["a"].revision
    await world.assert_verifies()
