"""Moves a tenant between clusters while its users write, read and watch. No call may fail, and no event be lost.

One user alternates between --move-command and --return-command. The maximum latency of Put is the write pause.
"""

import itertools
import os
import random
import shlex
import tempfile
import time
from argparse import Namespace
from collections.abc import Mapping

from locust import User, task
from locust.argument_parser import LocustArgumentParser
from locust.env import Environment

from kvorum.pb.rpc_pb2 import PutRequest, RangeRequest
from kvorum.ranges import end_of_prefix
from loadtest.checks import AckedWrites, WatchCheck
from loadtest.messages import stamped_value
from loadtest.users.run import FaultError, Run, define
from loadtest.users.streams import WatchStream
from loadtest.users.user import EtcdUser

_KEYS = 100


class TenantMove(Run):
    rate = 10.0
    streams_move = True

    @staticmethod
    def add_options(parser: LocustArgumentParser) -> None:
        parser.add_argument("--move-command", default="", help="moves the tenant to the other cluster")
        parser.add_argument("--return-command", default="", help="moves it back; without one, it moves once")
        parser.add_argument("--move-every", type=float, default=2.0, help="seconds before each move")

    @staticmethod
    def fixed_users(options: Namespace) -> Mapping[type[User], int]:
        return {Mover: 1}

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self.acked = AckedWrites()
        there, back = self.options.move_command, self.options.return_command
        self.commands = itertools.cycle([there, back]) if back else iter([there])

    def key(self) -> bytes:
        return self.prefix + b"%d" % random.randrange(_KEYS)


class Caller(EtcdUser):
    """Writes and reads random keys, and watches all of them."""

    load: TenantMove
    _is_watching = False

    @task
    def call(self) -> None:
        load = self.load
        if not self._is_watching:
            listed = self.client.list(load.prefix)
            check = WatchCheck("tenant", listed.header.revision, listed.kvs, load.acked)
            WatchStream(load, self.client.channel).watch("Watch event", load.prefix, end_of_prefix(load.prefix), check)
            self._is_watching = True
        self.client.put(PutRequest(key=load.key(), value=stamped_value(time.time_ns(), 256)), acked=load.acked)
        self.client.range(RangeRequest(key=load.key()))


class Mover(EtcdUser):
    """Runs the commands."""

    load: TenantMove

    @task
    def move(self) -> None:
        load = self.load
        if load.stopped.wait(load.options.move_every) or (command := next(load.commands, None)) is None:
            return
        if not command:
            load.failed("command", "Move", 0.0, FaultError("--move-command is missing"))
            return
        began = time.perf_counter()
        load.in_flight += 1
        try:
            status, output = _execute(shlex.split(command))
        finally:
            load.in_flight -= 1
        if status:
            load.failed("command", "Move", time.perf_counter() - began, FaultError(output[-500:]))
        else:
            load.done("command", "Move", time.perf_counter() - began)


def _execute(command: list[str]) -> tuple[int, str]:
    """A command's wait status and output. gevent's `subprocess` forks, and gRPC's threads can abort the child."""
    with tempfile.TemporaryFile("w+", errors="replace") as output:
        redirections = [(os.POSIX_SPAWN_DUP2, output.fileno(), descriptor) for descriptor in (1, 2)]
        _, status = os.waitpid(os.posix_spawnp(command[0], command, os.environ, file_actions=redirections), 0)
        output.seek(0)
        return status, output.read()


define(TenantMove)
