"""Moves a tenant between clusters while its users write, read and watch. No call may fail, and no event be lost.

One user alternates between --move-command and --return-command. The maximum latency of Put is the write pause.
"""

import itertools
import random
import shlex
import subprocess
import time
from collections.abc import Mapping

import gevent
from locust import User, task
from locust.env import Environment

from kvorum.locust.catalog import Option, Spec
from kvorum.locust.hooks import define
from kvorum.locust.report import CheckFailed
from kvorum.locust.scenario import Scenario, ScenarioUser, filler, range_end
from kvorum.locust.streams import WatchStream
from kvorum.pb.rpc_pb2 import PutRequest, RangeRequest

_KEYS = 100
_ALL = b""


class TenantMove(Scenario):
    spec = Spec(
        "tenant_move",
        "A keyspace moves between two clusters under load.",
        (
            Option("move-command", "", "moves the tenant to the other cluster"),
            Option("return-command", "", "moves it back; without one, it moves once"),
            Option("move-every", 2.0, "seconds before each move"),
        ),
        user_rate=10.0,
    )
    required = ("Put", "Watch event", "Move")
    streams_move = True

    def fixed_users(self) -> Mapping[type[User], int]:
        return {Mover: 1}


class Caller(ScenarioUser):
    """Writes and reads random keys, and watches all of them."""

    _is_watching = False

    @task
    def call(self) -> None:
        if not self._is_watching:
            check = self.calls.list_for_watch(_ALL, _ALL)
            WatchStream(self.load, self.client).watch("Watch event", _ALL, range_end(_ALL), check)
            self._is_watching = True
        self.calls.put(PutRequest(key=b"%d" % random.randrange(_KEYS), value=filler(256)), group=_ALL)
        self.calls.range(RangeRequest(key=b"%d" % random.randrange(_KEYS)))


class Mover(ScenarioUser):
    """Runs the commands."""

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        move, back = self.load.options.move_command, self.load.options.return_command
        self._commands = itertools.cycle([move, back]) if back else iter([move])

    @task
    def move(self) -> None:
        load = self.load
        if load.stopped.wait(load.options.move_every) or (command := next(self._commands, None)) is None:
            return
        moving = gevent.spawn(self._execute, command)  # a move outlives this user
        load.track(moving)
        moving.join()

    def _execute(self, command: str) -> None:
        started_at = time.perf_counter()
        error: Exception | None = CheckFailed("--move-command is missing")
        if command:
            try:
                result = subprocess.run(shlex.split(command), capture_output=True, errors="replace", check=False)
                error = CheckFailed((result.stdout + result.stderr)[-500:]) if result.returncode else None
            except (OSError, ValueError) as failure:
                error = failure
        self.load.reporter.record("command", "Move", time.perf_counter() - started_at, error=error)


define(TenantMove)
