"""Defines `User`, the base class of the simulated users in a locustfile.

Each user gets a client whose keys lie under the random prefix of the *run* (the current load test). Those keys are
deleted when the run ends. A user's leases are revoked then too, or earlier if the user stops. A user that locust
creates after the run has stopped never starts.
"""

import random
import time
from functools import partial
from typing import Any, ClassVar

import gevent
import locust
from gevent.event import Event
from gevent.pool import Group
from locust.env import Environment

from kvorum.client.blocking.client import Client
from kvorum.locust.client import ReportingClient
from kvorum.locust.hooks import current_run
from kvorum.locust.pace import Pace
from kvorum.locust.run import Run
from kvorum.locust.timing import Saturation
from kvorum.locust.wait_times import paced_rate


class User(locust.User):
    """A locust user with a client of kvorum or etcd, whose calls, retries, reconnects and events are reported.

    A failed call raises its `EtcdError`. Uncaught, that aborts the task, and the user continues with the next one.
    """

    abstract = True

    client: ReportingClient
    """A `kvorum.Client` with its own connection. Its keys are relative to the run's prefix, which all workers share.
    They are deleted at the end, and its leases are revoked."""

    _max_first_task_s: ClassVar[float] = 5.0
    """How long a warm-up waits for a first task that keeps making calls, since it may never end."""

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        run = current_run()
        while run is None:  # until locust stops, which kills the greenlet that spawns users
            Event().wait()
        self._run = run
        self._own_rate = paced_rate(type(self).wait_time, environment)
        self._rate = rate = self._requested_rate() if self._own_rate is None else self._own_rate
        self._pace = Pace(rate, time.perf_counter(), random.random()) if rate > 0 else None
        self.client = self._connect(run)
        self.client.core.pace = self._pace

    @classmethod
    def prepare(cls, client: Client) -> None:
        """Override it to write initial data. It is called once per run, before any worker starts a user."""

    def reconnect(self) -> None:
        """Aborts the connection. The client connects and logs in again, and its watches and leases resume."""
        self._run.runner.run(self.client.core.connection.drop())

    def wait_time(self) -> float:
        """Limits the user to --user-rate tasks per second."""
        if self._pace is None:
            return 0.0
        self._run.tasks.on_paced_task(type(self))
        return self._pace.wait_s(time.perf_counter())

    def start(self, group: Group) -> Any:
        run = self._run
        wait_time = partial(User.wait_time, self) if self._own_rate else self.wait_time  # locust's would drop tasks

        def after_task() -> float:
            run.starting_users.discard(self.client.core)
            wait_s = wait_time()
            if wait_s:
                run.tasks.on_wait(type(self))
            return wait_s

        vars(self)["wait_time"] = after_task  # locust has no event for the end of a task
        run.starting_users.add(self.client.core, self._max_first_task_s / Saturation.INTERVAL_S)
        run.tasks.on_user_started(type(self), self._rate, time.perf_counter())
        greenlet = super().start(group)
        greenlet.link(self._on_exit)  # subclasses override `on_stop` without calling it
        return greenlet

    def _requested_rate(self) -> float:
        """Returns this user's tasks per second, where 0 is unlimited."""
        return float(self._run.options.user_rate)

    def _connect(self, run: Run) -> ReportingClient:
        return run.connect()

    def _on_exit(self, _: gevent.Greenlet) -> None:
        self._run.starting_users.discard(self.client.core)
        self._run.tasks.on_user_stopped(type(self), self._rate, time.perf_counter())
        if not self._run.stopped.is_set():
            self._run.on_user_stopped(self.client)
