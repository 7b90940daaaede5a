"""A load test of lock contention, with the standard client recipe: a transaction creates a key with a lease.

The key with the lowest create revision holds the lock, and its user deletes it to release the lock. Each waiter watches
for the deletion of its predecessor. The test fails if a lock has two holders or is not granted in create revision
order, if a holder's key disappears, or if an awaited delete event does not arrive.

Holders on different workers detect each other through a protected key: each writes its create revision there, and reads
it back before it releases the lock.
"""

import random
import time
from typing import Final

import gevent
from gevent.event import Event as Flag
from locust import task
from locust.env import Environment

from kvorum.locust.catalog import LOCK_CONTENTION
from kvorum.locust.checks import LeaseCheck, LockCheck, ViolationKind, WatchCheck
from kvorum.locust.hooks import define
from kvorum.locust.report import LOCK
from kvorum.locust.scenario import Scenario, ScenarioUser, range_end
from kvorum.locust.settings import Target
from kvorum.locust.streams import KeepAliveStream, WatchStream
from kvorum.locust.timing import SharedClock
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import Compare, PutRequest, RangeRequest, RequestOp, TxnRequest

_TTL_S: Final = 60
_RENEW_INTERVAL_S: Final = _TTL_S / 3


class Locks(Scenario):
    spec = LOCK_CONTENTION
    required = ("Lock release",)

    def __init__(self, environment: Environment, target: Target, clock: SharedClock) -> None:
        super().__init__(environment, target, clock)
        self.holders = LockCheck()


class Contender(ScenarioUser):
    """Acquires a random lock, holds it and releases it. Each waiter's key is a watched range of its own."""

    load: Locks

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self._lease_id = 0
        self._renewed_at = 0.0
        self._key: bytes | None = None  # this user's lock key, while it may exist

    @task
    def lock(self) -> None:
        load = self.load
        if not self._lease_id:
            self._open_session()
        if self._key is not None:  # a call of the last round failed
            self._release(self._key)
        lock = b"%d" % random.randrange(load.options.locks)
        started_at = time.perf_counter()
        self._key = key = b"%s/%x" % (lock, self._lease_id)
        create_revision = self._enqueue(key)
        self._await_predecessors(lock, create_revision)
        load.report("Lock acquire", load.holders.on_acquired(lock, key, create_revision))
        load.reporter.record(LOCK, "Lock acquire", time.perf_counter() - started_at)
        try:
            self._hold(lock + b"-guarded", key, create_revision)
        finally:
            load.holders.on_released(lock, key)
        started_at = time.perf_counter()
        self._release(key)
        load.reporter.record(LOCK, "Lock release", time.perf_counter() - started_at)

    def _open_session(self) -> None:
        granted = self.calls.grant(_TTL_S)
        self._renewed_at = time.monotonic()
        check = LeaseCheck(f"lease {granted.ID:x}")
        check.on_granted(granted.ID)
        self._keep_alives = KeepAliveStream(self.load, self.client, check, granted.TTL)
        self._watches = WatchStream(self.load, self.client)
        self._lease_id = granted.ID

    def _renew_if_due(self) -> None:
        if time.monotonic() >= self._renewed_at + _RENEW_INTERVAL_S:
            self._renewed_at = time.monotonic()
            self._keep_alives.renew(self._lease_id)

    def _enqueue(self, key: bytes) -> int:
        """Creates the waiter's key and returns its create revision."""
        request = TxnRequest(
            compare=[Compare(key=key, target=Compare.CREATE, result=Compare.EQUAL, create_revision=0)],
            success=[RequestOp(request_put=PutRequest(key=key, lease=self._lease_id))],
            failure=[RequestOp(request_range=RangeRequest(key=key))],
        )
        created = self.calls.txn(request, "Txn (create)", group=key)
        if not created.succeeded:
            self.load.violated("Txn (create)", ViolationKind.WRONG, f"{key!r} exists after it was deleted")
            return created.responses[0].response_range.kvs[0].create_revision
        return created.header.revision

    def _await_predecessors(self, lock: bytes, create_revision: int) -> None:
        request = RangeRequest(
            key=lock + b"/",
            range_end=range_end(lock + b"/"),
            limit=1,
            max_create_revision=create_revision - 1,
            sort_order=RangeRequest.DESCEND,
            sort_target=RangeRequest.CREATE,
        )
        while True:
            self._renew_if_due()
            predecessor = self.calls.range(request, "Range (who is before)")
            if not predecessor.kvs:
                return
            self._await_deletion(predecessor.kvs[0], predecessor.header.revision)

    def _await_deletion(self, kv: KeyValue, revision: int) -> None:
        deleted = Flag()

        def on_event(event: Event) -> None:
            if event.type == Event.DELETE:
                deleted.set()

        check = WatchCheck("unlock", revision, [kv], self.load.acked[kv.key])
        watch = self._watches.watch("Watch event (unlock)", kv.key, b"", check, on_event=on_event)
        while not deleted.wait(_RENEW_INTERVAL_S):
            self._renew_if_due()
        self._watches.cancel(watch)

    def _hold(self, protected: bytes, key: bytes, create_revision: int) -> None:
        """Holds the lock for --hold seconds, and checks with the protected key that no other user holds it."""
        load, name, value = self.load, "Txn (guarded write)", b"%d" % create_revision
        guard = Compare(key=key, target=Compare.CREATE, result=Compare.EQUAL, create_revision=create_revision)
        put = RequestOp(request_put=PutRequest(key=protected, value=value, prev_kv=True))
        written = self.calls.txn(TxnRequest(compare=[guard], success=[put]), name)
        if not written.succeeded:
            load.violated(name, ViolationKind.EXPIRED, f"{key!r} was deleted while it held the lock")
            return
        previous = int(written.responses[0].response_put.prev_kv.value or 0)
        if previous >= create_revision:
            load.violated(name, ViolationKind.OVERTAKEN, f"revision {create_revision} holds the lock after {previous}")
        gevent.sleep(load.options.hold)
        values = [kv.value for kv in self.calls.range(RangeRequest(key=protected), "Range (holder)").kvs]
        if values != [value]:
            load.violated("Range (holder)", ViolationKind.HELD_TWICE, f"{values} wrote while {value!r} held the lock")

    def _release(self, key: bytes) -> None:
        self.calls.delete(key, group=key)
        self._key = None


define(Locks)
