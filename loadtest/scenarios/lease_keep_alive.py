"""Lease scenario: every keep-alive gets a response, renewed leases never expire, and revoked ones disappear.

A user renews each of its leases every --interval seconds, staggered on one stream, and watches the attached keys. It
occasionally revokes a lease and grants another.
"""

import random
import time
from collections import deque

from locust import task
from locust.argument_parser import LocustArgumentParser
from locust.env import Environment

from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.rpc_pb2 import PutRequest
from kvorum.ranges import end_of_prefix
from loadtest.checks import AckedWrites, LeaseCheck, WatchCheck
from loadtest.messages import stamped_value
from loadtest.users.run import Run, define
from loadtest.users.streams import KeepAliveStream, WatchStream
from loadtest.users.user import EtcdUser


class KeepAlives(Run):
    @staticmethod
    def add_options(parser: LocustArgumentParser) -> None:
        parser.add_argument("--leases", type=int, default=10, help="leases per user")
        parser.add_argument("--ttl", type=int, default=60, help="lease TTL in seconds; the server may raise it")
        parser.add_argument("--interval", type=float, default=0.0, help="seconds between keep-alives; 0: TTL / 3")
        parser.add_argument("--turnover", type=float, default=0.1, help="fraction of renewals that replace the lease")


class Holder(EtcdUser):
    """A user that keeps leases alive, each with one attached key."""

    load: KeepAlives

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self._prefix = self.load.prefix + b"%x/" % id(self)
        self._acked = AckedWrites()
        self._check = LeaseCheck(self._prefix.decode())
        self._leases: deque[int] = deque()  # in renewal order
        self._revoking: dict[bytes, float] = {}
        self._streams: tuple[KeepAliveStream, WatchStream] | None = None
        self._asked = 0.0

    def wait_time(self) -> float:
        options = self.load.options
        interval: float = options.interval or options.ttl / 3
        due = self._asked + interval / int(options.leases)
        return max(0.0, due - time.monotonic())

    @task
    def ask(self) -> None:
        """Renews the next lease, or occasionally replaces it."""
        self._asked = time.monotonic()
        while len(self._leases) < self.load.options.leases:
            self._grant()
        lease_id = self._leases.popleft()
        if random.random() < self.load.options.turnover:
            self._revoke(lease_id)
            self._grant()
        else:
            assert self._streams is not None
            self._streams[0].ask(lease_id)
            self._leases.append(lease_id)

    def _grant(self) -> None:
        granted = self.client.grant(self.load.options.ttl)
        if self._streams is None:
            self._streams = self._open(granted.TTL)
        key = self._prefix + b"%x" % granted.ID
        self._check.on_granted(granted.ID, key)
        put = PutRequest(key=key, value=stamped_value(time.time_ns(), 0), lease=granted.ID)
        self.client.put(put, acked=self._acked)
        self._leases.append(granted.ID)

    def _open(self, ttl_s: int) -> tuple[KeepAliveStream, WatchStream]:
        channel = self.client.channel
        listed = self.client.list(self._prefix)
        check = WatchCheck(self._prefix.decode(), listed.header.revision, listed.kvs, self._acked)
        watches = WatchStream(self.load, channel)
        watches.watch("Watch event", self._prefix, end_of_prefix(self._prefix), check, on_event=self._on_event)
        return KeepAliveStream(self.load, channel, self._check, ttl_s), watches

    def _revoke(self, lease_id: int) -> None:
        """Revokes a lease, which deletes its key."""
        key = self._prefix + b"%x" % lease_id
        self._check.on_revoking(lease_id, key)
        self._revoking[key] = time.perf_counter()
        self.client.revoke(lease_id, self._acked)

    def _on_event(self, event: Event) -> None:
        if event.type == Event.DELETE:
            self.load.report("LeaseKeepAlive", self._check.on_key_deleted(event.kv.key))
            began = self._revoking.pop(event.kv.key, None)
            if began is not None:
                self.load.done("event", "Watch event (revoked)", time.perf_counter() - began)


define(KeepAlives)
