"""A load test of leases, each with one attached key.

A user renews each of its leases every --interval seconds, staggered on one stream, and watches the attached keys. For
the fraction --turnover of renewals it instead revokes the lease, which deletes its key, and grants another. The test
fails if a keep-alive gets no response, a renewed lease expires, or the watch misses the deletion of a revoked lease's
key. The remaining leases are revoked at the end.
"""

import random
from collections import deque

from locust import task
from locust.env import Environment

from kvorum.locust.catalog import LEASE_KEEP_ALIVE
from kvorum.locust.checks import LeaseCheck
from kvorum.locust.hooks import define
from kvorum.locust.scenario import Scenario, ScenarioUser, range_end
from kvorum.locust.streams import KeepAliveStream, WatchStream
from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.rpc_pb2 import PutRequest


class KeepAlives(Scenario):
    spec = LEASE_KEEP_ALIVE
    required = ("Lease", "Watch event")


class Holder(ScenarioUser):
    """Keeps leases alive, each with one attached key."""

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self._prefix = self.name + b"/"
        self._check = LeaseCheck(self._prefix.decode())
        self._leases: deque[int] = deque()  # in renewal order
        self._keep_alives: KeepAliveStream | None = None

    def _requested_rate(self) -> float:
        options = self._run.options
        interval_s: float = options.interval or options.ttl / 3
        rates = (options.leases / interval_s if interval_s else 0.0, super()._requested_rate())
        return min((rate for rate in rates if rate), default=0.0)

    @task
    def renew(self) -> None:
        """Renews the next lease, or occasionally replaces it."""
        while len(self._leases) < self.load.options.leases:
            self._grant()
        lease_id = self._leases.popleft()
        if random.random() < self.load.options.turnover:
            self._check.on_revoking(lease_id, self._key(lease_id))
            self.calls.revoke(lease_id, self._prefix)
            self._grant()
        else:
            assert self._keep_alives is not None
            self._keep_alives.renew(lease_id)
            self._leases.append(lease_id)

    def _key(self, lease_id: int) -> bytes:
        return self._prefix + b"%x" % lease_id

    def _grant(self) -> None:
        granted = self.calls.grant(self.load.options.ttl)
        if self._keep_alives is None:
            self._watch()
            self._keep_alives = KeepAliveStream(self.load, self.client, self._check, granted.TTL)
        self._check.on_granted(granted.ID, self._key(granted.ID))
        self.calls.put(PutRequest(key=self._key(granted.ID), lease=granted.ID), group=self._prefix)
        self._leases.append(granted.ID)

    def _watch(self) -> None:
        prefix = self._prefix
        check = self.calls.list_for_watch(prefix, prefix)
        watch = WatchStream(self.load, self.client).watch(
            "Watch event", prefix, range_end(prefix), check, on_event=self._on_event
        )
        watch.delete_name = "Watch event (revoked)"

    def _on_event(self, event: Event) -> None:
        if event.type == Event.DELETE and not self.load.stopped.is_set():  # renewals stop with the load
            self.load.report("LeaseKeepAlive", self._check.on_key_deleted(event.kv.key))


define(KeepAlives)
