"""Holds one process's part of a *run* (one load test): its clients, the writes that it knows of, and its cleanup.

A run's keys lie under --prefix followed by a random run ID. The *coordinator* (locust's master, or its only process)
ends the run by taking every process through the *phases* of `Phase`.

A run deletes nothing outside that prefix. `delete_keys` deletes the keys under it at the end, and
`check_access` tries that delete at the start, while the range is empty. The leases that a user has granted are revoked
when that user or the run stops. The run fails if a call never gets a response or the cleanup fails.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import math
import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import IntEnum
from typing import Any, ClassVar, Final

import gevent
import locust
from gevent.event import Event
from locust.env import Environment

from kvorum.base.runtime.cpu_pressure import cpu_wait_s
from kvorum.client.aio import AsyncClient
from kvorum.client.blocking.runner import Runner
from kvorum.client.exceptions import EtcdError, LeaseNotFound
from kvorum.ctl.long_jobs import delete_in_batches
from kvorum.locust.admin import admin_client
from kvorum.locust.catalog import CUSTOM, Spec
from kvorum.locust.client import Connection, ReportingClient
from kvorum.locust.report import Reporter, log
from kvorum.locust.settings import Target
from kvorum.locust.timing import EventDelays, Saturation, SharedClock, Stalls
from kvorum.locust.usage import TaskMeter, Usage
from kvorum.locust.warm_up import StartingUsers
from kvorum.pb import mvcc_pb2 as mvcc

SETTLE_S = 30.0
"""After the load stops: how long to wait without progress for outstanding events and responses."""
_INTERRUPTED_SETTLE_S: Final = 5.0
"""The same wait after a signal. It is shorter, since the servers may have received that signal too."""
_CONCURRENT_REVOKES: Final = 64
_TYPICAL_VALUE_BYTES: Final = 4096
POLL_S: Final = 0.02

Write = tuple[int, float, bytes | None]
"""An acknowledged write: its revision, its send time on the shared clock, and the name of its watched range."""


class Phase(IntEnum):
    """The states of a run, in order. The coordinator starts a phase once all responding workers have completed the
    last."""

    LOAD = 0
    DRAIN = 1
    """Stop the users, and wait for their calls."""
    CHECK = 2
    """All acknowledged writes are known: wait for their events."""
    CLOSE = 3
    """Close the clients, and revoke their leases. Afterwards the coordinator deletes the keys."""


def options_of(environment: Environment) -> Namespace:
    """Returns the command-line options, including changes from the web UI and the master."""
    options: Namespace | None = environment.parsed_options
    assert options is not None, "kvorum.locust needs locust's command line"
    return options


def _cpu_demand_s() -> float:
    """Returns this process's CPU time, plus the time that it has waited for a core."""
    return time.process_time() + cpu_wait_s()


class Run:
    """The state that the users of one process share. Scenarios subclass it.

    It passes through each `Phase` once, in order, and `stopped` is set from DRAIN on. A client stays in `_clients`
    until its leases are revoked, and a call in `_in_flight` until it has ended. Before any keys are deleted, the prefix
    is asserted to end with the run's ID.
    """

    spec: ClassVar[Spec] = CUSTOM
    required: tuple[str, ...] = ("",)
    """The name prefixes of the statistics' rows that must have a success, or else the run has checked nothing."""
    streams_move: ClassVar[bool] = False
    """Whether streams are expected to close with UNAVAILABLE. Any other retry is then a failure."""

    def __init__(self, environment: Environment, target: Target, clock: SharedClock) -> None:
        self.environment = environment
        self.options = options_of(environment)
        self.target = target
        self.clock = clock
        self.id: str = self.options.run_id
        self.prefix_text: str = f"{self.options.prefix}{self.id}/"
        self.prefix = self.prefix_text.encode()
        """The namespace of all clients. The random ID keeps the run away from existing keys under --prefix."""
        self.reporter = Reporter(environment, fail_on_retry=self.options.fail_on_retry or self.streams_move)
        self.runner = Runner(self._close_admins)
        self.stopped = Event()
        self.is_interrupted = False
        self.share_write: Callable[[Write], None] | None = None
        self.live_leases: set[int] = set()
        """The leases that users have granted, and not begun to revoke."""
        self.tasks = TaskMeter(time.perf_counter())
        self.starting_users = StartingUsers()
        self.warm_up_ends_at: float | None = None
        """The time on the shared clock at which the latest warm-up ends, once that is known."""
        if self.options.run_warms_up:
            self.reporter.measure_from = math.inf
        self._saturation = Saturation()
        self._stalls = Stalls()
        self._final_usage: Usage | None = None
        self.connection_numbers = itertools.count(getattr(environment.runner, "worker_index", 0))
        """A counter that spreads the connections evenly over the endpoints."""
        self._delays = EventDelays(self.reporter.record_event)
        self._clients: set[ReportingClient] = set()
        self._shared_connections: defaultdict[str, list[Connection]] = defaultdict(list)
        self._client_numbers = itertools.count()
        self._admins: dict[str, AsyncClient] = {}
        self._in_flight: set[object] = set()
        self._progress = 0

    # For scenarios to override.

    def fixed_users(self) -> Mapping[type[locust.User], int]:
        """Returns the user classes that have a fixed count, regardless of the total number of users.

        With a count of 0, locust gives a class an equal share of the users.
        """
        return {}

    def authorities(self) -> Iterable[str]:
        """Returns the `:authority` of each tenant that has a namespace of its own. "" is the endpoint's address."""
        return ("",)

    def prepare(self) -> None:
        """Writes the initial data: once per run, before any user starts. Raises EtcdError."""
        from kvorum.locust.user import User  # it imports this module

        classes = [user_class for user_class in self.environment.user_classes if issubclass(user_class, User)]
        hooks = {inspect.getattr_static(each, "prepare"): each.prepare for each in classes}  # inherited ones run once
        client = self.connect()
        for prepare in hooks.values():
            prepare(client)

    def check(self) -> None:
        """Executes the phase CHECK: a scenario waits for its outstanding events, and closes its streams."""

    def on_user_stopped(self, client: ReportingClient) -> None:
        """Closes the client of a user that stops before the run does."""
        with suppress(EtcdError):  # it stays in `_clients`, so the end of the run retries and reports it
            self.runner.run(self._release([client]))

    # During the load.

    @property
    def elapsed_s(self) -> float:
        """The time since the first user started, which is the same on all workers."""
        started_at: float = self.options.run_started_at
        return self.clock.now() - started_at

    def connect(self, authority: str = "") -> ReportingClient:
        """Returns a client for one user, on a connection of its own unless --connections is set."""
        shared = self._shared_connections[authority]
        if not self.options.connections:
            connection = Connection(self, authority)
        elif len(shared) < self.options.connections:
            shared.append(connection := Connection(self, authority))
        else:
            connection = shared[next(self._client_numbers) % len(shared)]
        client = ReportingClient(connection)
        self._clients.add(client)
        return client

    def track(self, work: asyncio.Task[Any] | gevent.Greenlet) -> None:
        """Makes the end of the run wait for a task or greenlet, which reports its own errors."""

        def on_done(_: object) -> None:
            self._in_flight.discard(work)
            self._progress += 1
            if isinstance(work, asyncio.Task) and not work.cancelled():
                work.exception()  # its user may have stopped

        self._in_flight.add(work)
        if isinstance(work, asyncio.Task):
            work.add_done_callback(on_done)
        else:
            work.link(on_done)

    def on_own_write(self, revision: int, sent_at: float, group: bytes | None) -> None:
        self.on_write(revision, sent_at, group)
        if self.share_write is not None:
            self.share_write((revision, sent_at, group))

    def on_write(self, revision: int, sent_at: float, group: bytes | None) -> None:
        """Records an acknowledged write of any worker, so that the delay of its events can be measured."""
        self._delays.on_write(revision, sent_at)

    def on_events(self, name: str, events: Iterable[mvcc.Event]) -> None:
        now = self.clock.now()
        for event in events:
            self._progress += 1
            self._delays.on_event(name, event.kv.mod_revision, now, len(event.kv.value))

    def on_event_read(self, revision: int, size_bytes: int) -> None:
        """Times an event that a user's code has taken from a watch of its client."""
        self._progress += 1
        self._delays.on_event("Watch event", revision, self.clock.now(), size_bytes)

    def monitor(self) -> None:
        """Samples whether this process lacks CPU and whether its users have started, until the load stops."""
        gevent.spawn(self._monitor_stalls)
        for elapsed_s, cpu_s in self._samples(Saturation.INTERVAL_S):
            self._saturation.on_timer(elapsed_s, cpu_s)
            self.starting_users.poll()

    def _monitor_stalls(self) -> None:
        for elapsed_s, cpu_s in self._samples(Stalls.INTERVAL_S):
            self._stalls.on_timer(elapsed_s, cpu_s)

    def _samples(self, interval_s: float) -> Iterator[tuple[float, float]]:
        """Yields the elapsed time and the demand for CPU after each interval, until the load stops."""
        wall = time.perf_counter()
        cpu = _cpu_demand_s()
        while not self.stopped.wait(interval_s):
            previous_wall = wall
            previous_cpu = cpu
            wall = time.perf_counter()
            cpu = _cpu_demand_s()
            yield wall - previous_wall, cpu - previous_cpu

    def end_warm_up(self, ends_at: float) -> None:
        """Leaves out what begins before this time on the shared clock, and resets the statistics then."""
        self.warm_up_ends_at = ends_at
        remaining_s = max(0.0, ends_at - self.clock.now())
        self.reporter.measure_from = time.perf_counter() + remaining_s
        gevent.spawn_later(remaining_s, self._reset_measurements)

    def _reset_measurements(self) -> None:
        if not self.stopped.is_set():
            self.environment.stats.reset_all()
            self.tasks.reset(time.perf_counter())
            self._saturation = Saturation()
            self._stalls = Stalls()

    def usage(self) -> Usage:
        """Returns this process's load since the warm-up, until now or until the load stopped."""
        if self._final_usage is not None:
            return self._final_usage
        usage = self.tasks.usage(time.perf_counter())
        return usage._replace(saturation=self._saturation.fraction, stall_s=self._stalls.p99_s)

    # The phases that end the run.

    def execute(self, phase: Phase) -> None:
        if phase is Phase.DRAIN:
            self._drain()
        elif phase is Phase.CHECK:
            self.check()
        elif phase is Phase.CLOSE:
            try:
                self.runner.run(self._release(list(self._clients)))
            except EtcdError as error:
                count = sum(len(client.core.leases) for client in self._clients)
                self._cleanup_failed(f"{count} leases were not revoked, and are left to expire: {error}")
            self._delays.expire()

    def wait(self, condition: Callable[[], bool]) -> None:
        """Waits for the condition, or until nothing has arrived for `SETTLE_S`."""
        progress = self._progress
        progress_at = time.monotonic()
        while not condition():
            now = time.monotonic()
            if self._progress != progress:
                progress = self._progress
                progress_at = now
            if now > progress_at + (_INTERRUPTED_SETTLE_S if self.is_interrupted else SETTLE_S):
                return
            gevent.sleep(POLL_S)

    def _drain(self) -> None:
        missed_tasks = sum(client.core.report_missed_tasks() for client in self._clients)
        self._final_usage = self.usage()._replace(missed_tasks=missed_tasks)
        self.stopped.set()
        runner = self.environment.runner
        assert runner is not None
        if runner.user_greenlets:
            runner.stop_users(runner.user_classes_count)
        self.wait(lambda: not self._in_flight)
        if self._in_flight:
            self.reporter.fail("calls", "a request got no response")

    async def _release(self, clients: list[ReportingClient]) -> None:
        """Closes clients and revokes their leases. Raises EtcdError."""
        for client in clients:
            await client.stop_renewals()
        closes_connections = self.stopped.is_set() or not self.options.connections  # else other users share them
        if not self.stopped.is_set():  # the end of a run has already waited for them
            await self._finish_calls()
        if closes_connections:
            await asyncio.gather(*[connection.close() for connection in {client.core.connection for client in clients}])
        leases = iter([(client.core, lease) for client in clients for lease in client.core.leases])

        async def revoke() -> None:
            for core, lease in leases:
                with suppress(LeaseNotFound):
                    await self._admin(core.connection.authority).revoke_lease(lease)
                core.leases.discard(lease)

        for result in await asyncio.gather(*[revoke() for _ in range(_CONCURRENT_REVOKES)], return_exceptions=True):
            if result is not None:
                raise result
        if closes_connections:
            self._clients.difference_update(clients)

    async def _finish_calls(self) -> None:
        if calls := [work for work in self._in_flight if isinstance(work, asyncio.Task)]:
            await asyncio.wait(calls)

    # Setup and cleanup, which are not reported as load.

    def check_access(self) -> None:
        """Raises EtcdError unless the run can read its range and delete it, which is still empty."""
        self._assert_own_prefix()
        timeout_s = self.target.setup_timeout_s
        for authority in self.authorities():
            self.runner.run(self._admin(authority).count(prefix=self.prefix, timeout=timeout_s))
            self.runner.run(self._admin(authority).delete(prefix=self.prefix, timeout=timeout_s))

    def delete_keys(self) -> None:
        """Deletes the keys under the run's prefix, for each tenant. An error is reported, and fails the run."""
        self._assert_own_prefix()
        try:
            for authority in self.authorities():
                self.runner.run(delete_in_batches(self._admin(authority), self.prefix_text, _TYPICAL_VALUE_BYTES))
        except EtcdError as error:
            self._cleanup_failed(f"the keys were not deleted: {error}. Run: kvorumctl del --prefix {self.prefix_text}")

    def _assert_own_prefix(self) -> None:
        """Asserts that a delete cannot reach the existing keys under --prefix, or those of another run."""
        assert self.id and self.prefix_text.endswith(f"{self.id}/"), "the prefix lacks the run's ID"
        assert self.prefix == self.prefix_text.encode(), "the clients use another prefix than the cleanup"

    def _cleanup_failed(self, text: str) -> None:
        log.error("%s", text)
        self.reporter.fail("cleanup", text)

    def _admin(self, authority: str) -> AsyncClient:
        if authority not in self._admins:
            self._admins[authority] = admin_client(self.target, authority)
        return self._admins[authority]

    async def _close_admins(self) -> None:
        await asyncio.gather(*[admin.close() for admin in self._admins.values()])
