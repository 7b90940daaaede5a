"""A load test with a fleet of agents, each with its own connection, login and lease, that list a range and watch it.

A few writers change that range. In a *storm*, the agents of all workers abort their connections at the same moment, log
in again and resume. The test fails if an event is lost or repeated, a lease expires, or a watch is not created in time.
It rejects --connections. Its keys and leases are deleted only when the test ends or an agent stops.
"""

import math
import random
import time
from collections.abc import Mapping
from typing import Final

from gevent.event import Event
from locust import User, task
from locust.env import Environment

from kvorum.locust.catalog import FLEET
from kvorum.locust.checks import LeaseCheck, ViolationKind
from kvorum.locust.hooks import define
from kvorum.locust.scenario import Scenario, ScenarioUser, WatchingUser, filler, range_end
from kvorum.locust.settings import Target
from kvorum.locust.streams import KeepAliveStream, WatchStream
from kvorum.locust.timing import SharedClock
from kvorum.pb.rpc_pb2 import PutRequest

_CONFIG: Final = b"config/"


class Fleet(Scenario):
    spec = FLEET
    required = ("Put", "Join", "Watch event", "LeaseKeepAlive")

    def __init__(self, environment: Environment, target: Target, clock: SharedClock) -> None:
        super().__init__(environment, target, clock)
        if self.options.connections:
            raise ValueError("fleet does not support --connections: every agent has its own")

    def fixed_users(self) -> Mapping[type[User], int]:
        return {Writer: self.options.writers}

    def prepare(self) -> None:
        self.populate([_CONFIG + b"%08d" % number for number in range(self.options.keys)], self.options.value_size)

    def next_storm_s(self) -> float:
        """Returns when the next storm begins, in seconds since the start of the run."""
        interval_s: float = self.options.storm_interval
        return (self.elapsed_s // interval_s + 1) * interval_s if interval_s else math.inf


class Writer(ScenarioUser):
    """Changes a random key of the agents' range."""

    @task
    def write(self) -> None:
        options = self.load.options
        key = _CONFIG + b"%08d" % random.randrange(options.keys)
        self.calls.put(PutRequest(key=key, value=filler(options.value_size)), group=_CONFIG)


class Agent(WatchingUser):
    load: Fleet

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self._watching = Event()
        self._keep_alives: KeepAliveStream | None = None
        self._lease_id = 0
        self._renew_interval_s = self._renew_at_s = 0.0

    @task
    def serve(self) -> None:
        load = self.load
        self._join()
        storm_s = load.next_storm_s()
        while not self._wait(load.stopped, storm_s):
            started_at = time.perf_counter()
            self._watching.clear()
            self.reconnect()
            self._renew()
            self._await_watch("Rejoin", started_at)
            storm_s = max(load.next_storm_s(), storm_s + load.options.storm_interval)

    def _join(self) -> None:
        """Grants the lease, registers the agent, lists the range, and waits until its watch is created."""
        load, started_at = self.load, time.perf_counter()
        if self._keep_alives is None:  # else a later call of the first attempt has failed
            granted = self.calls.grant(load.options.ttl)
            lease_check = LeaseCheck(f"agent {self.name.decode()}")
            lease_check.on_granted(granted.ID)
            self._lease_id, self._renew_interval_s = granted.ID, granted.TTL / 3
            self._keep_alives = KeepAliveStream(load, self.client, lease_check, granted.TTL)
        self._renew()
        self.calls.put(PutRequest(key=b"agents/" + self.name, lease=self._lease_id), "Put (register)")
        check = self.calls.list_for_watch(_CONFIG, _CONFIG)
        WatchStream(load, self.client, self._watching.set).watch("Watch event", _CONFIG, range_end(_CONFIG), check)
        self._await_watch("Join", started_at)

    def _await_watch(self, name: str, started_at: float) -> None:
        timeout_s = self.load.target.settings.timeout_s or math.inf
        if self._wait(self._watching, self.load.elapsed_s + timeout_s):
            self.load.reporter.record("fleet", name, time.perf_counter() - started_at)
        else:
            self.load.violated(name, ViolationKind.NO_RESPONSE, f"the watch was not created within {timeout_s:g} s")

    def _wait(self, event: Event, until_s: float) -> bool:
        """Renews the lease until the event is set, or the run is `until_s` old. Returns whether it is set."""
        while not event.is_set() and (now_s := self.load.elapsed_s) < until_s:
            if now_s >= self._renew_at_s:
                self._renew()
            event.wait(min(until_s, self._renew_at_s) - now_s)
        return bool(event.is_set())

    def _renew(self) -> None:
        assert self._keep_alives is not None
        self._keep_alives.renew(self._lease_id)
        self._renew_at_s = self.load.elapsed_s + self._renew_interval_s


define(Fleet)
