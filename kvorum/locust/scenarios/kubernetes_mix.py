"""A load test that imitates a Kubernetes control plane: paginated lists, watches, guarded transactions and renewals.

*Informers* list pods and node leases at one revision and watch from there, with previous values and progress
notifications. *Nodes* renew their lease object, update, create and delete their own pods, and write events that expire
with an etcd lease; all nodes contend for one object. Creates are guarded by the create revision, updates and deletes by
the mod revision.

The test fails if an informer loses an event, a response is stale, or a guard or read does not match an object that has
a single writer. All keys lie under the test's own prefix, and are deleted at the end.
"""

import random
import time
from collections.abc import Mapping
from typing import Final

import gevent
from locust import User, task
from locust.env import Environment

from kvorum.locust.catalog import KUBERNETES_MIX
from kvorum.locust.checks import ViolationKind, WatchCheck
from kvorum.locust.hooks import define
from kvorum.locust.scenario import Scenario, ScenarioUser, WatchingUser, filler, range_end
from kvorum.locust.streams import WatchStream
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse

_WATCHED_KINDS: Final = (b"pods/", b"leases/", b"endpoints/")
_EVENT_TTL_S: Final = 3600
_LEASE_REUSE_S: Final = 60.0
_MAX_CONFLICTS: Final = 20


class ControlPlane(Scenario):
    spec = KUBERNETES_MIX
    required = ("Txn", "Watch event")

    def fixed_users(self) -> Mapping[type[User], int]:
        return {Informer: self.options.informers}

    def value(self) -> bytes:
        return filler(self.options.object_size)


class Informer(WatchingUser):
    """A user that lists and watches all objects of each kind, and requests watch progress."""

    load: ControlPlane

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self._stream: WatchStream | None = None
        self._unwatched = list(_WATCHED_KINDS)

    @task
    def follow(self) -> None:
        load = self.load
        self._stream = stream = self._stream or WatchStream(load, self.client)
        while self._unwatched:
            kind = self._unwatched[-1]
            revision, objects = self._list(kind)
            check = WatchCheck(f"informer of {kind.decode()}", revision, objects, load.acked[kind])
            name = f"Watch event ({kind.decode()[:-1]})"
            stream.watch(name, kind, range_end(kind), check, prev_kv=True, progress_notify=True)
            self._unwatched.pop()
        while not load.stopped.wait(load.options.progress_interval or None):
            stream.request_progress()

    def _list(self, prefix: bytes) -> tuple[int, list[KeyValue]]:
        """Lists all objects of one revision in pages, and returns that revision with them."""
        objects: list[KeyValue] = []
        request = RangeRequest(key=prefix, range_end=range_end(prefix), limit=self.load.options.page)
        while True:
            page = self.calls.range(request, "Range (list)")
            objects += page.kvs
            request.revision = request.revision or page.header.revision
            if not page.more:
                return request.revision, objects
            request.key = page.kvs[-1].key + b"\0"


class Node(ScenarioUser):
    """A node with its kubelet, and the controllers that act on its pods."""

    load: ControlPlane

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self._lease_key = b"leases/" + self.name
        self._endpoints_key = b"endpoints/shared"
        self._pods = 0
        self._mod_revisions: dict[bytes, int] = {}  # of the objects that only this node writes, where known
        self._event_lease = (0, 0.0)

    @task(3)
    def get_pod(self) -> None:
        pod = self._pod()
        if pod is None:
            return
        reply = self.calls.range(RangeRequest(key=pod, limit=1), "Range (get)")
        if [kv.mod_revision for kv in reply.kvs] != [self._mod_revisions[pod]]:
            self._report_mismatch("Range (get)", f"{pod!r} is not what its only writer wrote")

    @task(5)
    def renew_lease(self) -> None:
        self._write("renew lease", self._lease_key)

    @task(8)
    def update_pod(self) -> None:
        pod = self._pod()
        if pod is not None:
            self._write("update", pod)

    @task(2)
    def create_pod(self) -> None:
        if len(self._mod_revisions) > self.load.options.pods:
            return
        self._pods += 1
        self._write("create", b"pods/%s-%d" % (self.name, self._pods))

    @task(1)
    def delete_pod(self) -> None:
        pod = self._pod()
        if pod is None:
            return
        revision = self._mod_revisions.pop(pod)
        delete = RequestOp(request_delete_range=DeleteRangeRequest(key=pod))
        reply = self._guarded("Txn (delete)", Compare(target=Compare.MOD, mod_revision=revision), pod, delete)
        if not reply.succeeded:
            self._report_mismatch("Txn (delete)", f"{pod!r} was not at revision {revision}")

    @task(2)
    def update_endpoints(self) -> None:
        """Reads and updates the shared object, retrying on conflict."""
        kvs = self.calls.range(RangeRequest(key=self._endpoints_key, limit=1), "Range (get)").kvs
        for _ in range(_MAX_CONFLICTS):
            guard = self._guard(kvs[0].mod_revision if kvs else 0)
            reply = self._guarded("Txn (contended)", guard, self._endpoints_key, self._put(self._endpoints_key))
            if reply.succeeded:
                return
            kvs = reply.responses[0].response_range.kvs
            gevent.sleep(random.random() / 100)

    @task(1)
    def write_event(self) -> None:
        lease_id, granted_at = self._event_lease
        now = time.monotonic()
        if not lease_id or now > granted_at + _LEASE_REUSE_S:
            lease_id = self.calls.grant(_EVENT_TTL_S).ID
            self._event_lease = lease_id, now
        key = b"events/%s-%d" % (self.name, time.monotonic_ns())
        self.calls.put(PutRequest(key=key, value=self.load.value(), lease=lease_id), "Put (event)")

    def _pod(self) -> bytes | None:
        """Returns a random one of this node's pods whose revision it knows, if any."""
        pods = [key for key in self._mod_revisions if key != self._lease_key]
        return random.choice(pods) if pods else None

    def _write(self, operation: str, key: bytes) -> None:
        """Creates or updates an object that has no other writer."""
        name = f"Txn ({operation})"
        revision = self._mod_revisions.pop(key, 0)
        reply = self._guarded(name, self._guard(revision), key, self._put(key))
        if reply.succeeded:
            self._mod_revisions[key] = reply.header.revision
            return
        kvs = reply.responses[0].response_range.kvs
        if revision or not kvs:  # without a revision, an earlier call may have failed after it had an effect
            self._report_mismatch(name, f"{key!r} was not at revision {revision}")
        if kvs:
            self._mod_revisions[key] = kvs[0].mod_revision

    def _put(self, key: bytes) -> RequestOp:
        return RequestOp(request_put=PutRequest(key=key, value=self.load.value()))

    @staticmethod
    def _guard(mod_revision: int) -> Compare:
        """Returns the comparison that a key is at this revision, or that it does not exist if the revision is 0."""
        if mod_revision:
            return Compare(target=Compare.MOD, mod_revision=mod_revision)
        return Compare(target=Compare.CREATE, create_revision=0)

    def _guarded(self, name: str, guard: Compare, key: bytes, operation: RequestOp) -> TxnResponse:
        """Executes the operation if the guard holds, and otherwise reads the key."""
        guard.key = key
        guard.result = Compare.EQUAL
        read = RequestOp(request_range=RangeRequest(key=key))
        return self.calls.txn(
            TxnRequest(compare=[guard], success=[operation], failure=[read]), name, key.partition(b"/")[0] + b"/"
        )

    def _report_mismatch(self, name: str, detail: str) -> None:
        self.load.violated(name, ViolationKind.WRONG, detail)


define(ControlPlane)
