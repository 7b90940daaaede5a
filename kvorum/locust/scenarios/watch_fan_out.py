"""A load test of watch fan-out: a few users write to one range, and all others watch it.

The test fails unless every watcher receives every acknowledged write, once and in order. It writes its keys beforehand,
under a prefix of its own, and deletes them only at the end.
"""

import random
from collections.abc import Mapping

from locust import User, task
from locust.env import Environment

from kvorum.locust.catalog import WATCH_FAN_OUT
from kvorum.locust.hooks import define
from kvorum.locust.scenario import Scenario, ScenarioUser, WatchingUser, filler, range_end
from kvorum.locust.settings import Target
from kvorum.locust.streams import WatchStream
from kvorum.locust.timing import SharedClock
from kvorum.pb.rpc_pb2 import PutRequest

_ALL = b""


class FanOut(Scenario):
    spec = WATCH_FAN_OUT

    def __init__(self, environment: Environment, target: Target, clock: SharedClock) -> None:
        super().__init__(environment, target, clock)
        self.required = ("Put", "Watch event") if self.options.watches else ("Put",)

    def fixed_users(self) -> Mapping[type[User], int]:
        return {Writer: self.options.writers}

    def prepare(self) -> None:
        self.populate([b"%08d" % number for number in range(self.options.keys)], self.options.value_size)


class Writer(ScenarioUser):
    """Writes a random key."""

    @task
    def write(self) -> None:
        options = self.load.options
        key = b"%08d" % random.randrange(options.keys)
        self.calls.put(PutRequest(key=key, value=filler(options.value_size)), group=_ALL)


class Watcher(WatchingUser):
    """Lists the range, and then watches from that revision."""

    _stream: WatchStream | None = None
    _watches = 0

    @task
    def watch(self) -> None:
        self._stream = self._stream or WatchStream(self.load, self.client)
        while self._watches < self.load.options.watches:
            self._stream.watch("Watch event", _ALL, range_end(_ALL), self.calls.list_for_watch(_ALL, _ALL))
            self._watches += 1
        self.load.stopped.wait()


define(FanOut)
