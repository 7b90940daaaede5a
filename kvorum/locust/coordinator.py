"""Starts, ends and judges a *run* (one load test), in locust's master or in its only process.

A run is rejected before it starts if --prefix is empty, an option is invalid, the web UI would send the password to
another host, or the user cannot read and delete under the prefix. It ends in three *phases*, which all processes
complete in step: stop the users, wait for outstanding events, and revoke the leases. The coordinator then deletes the
keys under the run's random prefix, also after a failure or signal, unless the access check has failed. It fails the run
if a worker was lost, a required call never succeeded, --max-p99 was exceeded or --min-rate was missed.

With --reset-stats or --find-max, a run begins with an unmeasured *warm-up*, which lasts until all users have started.

Each worker sends the master a `SYNC` message ten times a second, with its acknowledged writes and the phase that it has
completed. The reply has the master's clock, the other workers' writes and the phase to enter. The master ends the run
before locust stops the workers, so the result does not depend on the order of locust's stop events.
"""

import math
import secrets
import time
from dataclasses import dataclass, field
from typing import Any, Final

import gevent
from gevent.event import Event
from locust.env import Environment
from locust.rpc import Message
from locust.runners import STATE_MISSING, MasterRunner

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, EXIT_FAILED, CommandFailed
from kvorum.base.runtime.durable_files import is_writable
from kvorum.client.exceptions import EtcdError, PermissionDenied
from kvorum.ctl.session import to_command_error
from kvorum.locust.catalog import EMPTY_PREFIX
from kvorum.locust.report import log, shortfalls, unmet_requirements
from kvorum.locust.run import POLL_S, Phase, Run, Write, options_of
from kvorum.locust.search import Step
from kvorum.locust.settings import Target
from kvorum.locust.steps import measure_step
from kvorum.locust.timing import SharedClock
from kvorum.locust.usage import Usage, combine

SYNC: Final = "kvorum_sync"

PEER_TIMEOUT_S: Final = 30.0
"""How long the master and a worker wait for each other's messages."""
INTERRUPTED_PEER_TIMEOUT_S: Final = 10.0
_SETTLE_FRACTION: Final = 0.25
"""The part of its duration for which a step of --find-max settles after its users have started."""
_NOTICE_S: Final = 0.3
"""The time in which the workers learn that the warm-up is about to end."""


@dataclass(slots=True)
class _WorkerState:
    """What the master knows of a worker. `undelivered` has the other workers' writes for its next reply."""

    seen_at: float
    takes_part: bool = False
    """Whether it has users, or was connected at the start and so may have some that it has not reported."""
    completed: int = Phase.LOAD
    ready_at: float = -math.inf
    """The latest time on the shared clock by which all of its users had started."""
    usage: Usage = field(default_factory=Usage)
    succeeded_rows: list[str] = field(default_factory=list)
    undelivered: list[Write] = field(default_factory=list)


class Coordinator:
    """Manages one run at a time. The web UI and --find-max can start several in a row.

    States:

    - Idle: `run` is None.
    - Prepared: `run` is set, access is checked, and the initial data is written.
    - Started (`has_started`): users are running.
    - Ending (`_ending` is set): the phases are executed and the keys deleted, exactly once. It is then idle again.

    After `interrupt`, no further run is prepared.
    """

    def __init__(self, environment: Environment, scenario: type[Run]) -> None:
        self._environment = environment
        self._options = options_of(environment)
        self._scenario = scenario
        self._initial_host = environment.host
        self._clock = SharedClock(time.perf_counter)
        self._master = environment.runner if isinstance(environment.runner, MasterRunner) else None
        self._workers: dict[str, _WorkerState] = {}
        self._phase = Phase.LOAD
        self._preparing: gevent.Greenlet | None = None
        self._ending: gevent.Greenlet | None = None
        self._warming_up: gevent.Greenlet | None = None
        self._leaving_workers: set[str] = set()
        self._has_access = False
        # Locust would reset the statistics as soon as the users exist, before they have connected.
        self._options.run_warms_up = environment.reset_stats or self._options.find_max
        environment.reset_stats = False
        self._search_id = secrets.token_hex(6) if self._options.find_max else ""
        self.started_runs = 0
        self.run: Run | None = None
        self.has_started = False
        """Whether users were started for the latest run."""
        self.is_interrupted = False
        self.step: Step | None = None
        """The measurements of the latest run, once it has ended."""
        self.measuring = Event()
        """Set when the latest run is past any warm-up."""
        self.worker_interrupted = Event()
        if self._master is not None:
            self._master.register_message(SYNC, self._on_sync)

    def current_run(self) -> Run | None:
        return self.run if self.has_started else None

    def prepare(self) -> None:
        """Creates a run, unless one is prepared. Raises CommandFailed."""
        if self.run is not None or self.is_interrupted:
            return
        options = self._options
        options.run_id = ""
        self.has_started = False
        self._has_access = False
        try:
            if not options.prefix:
                raise ValueError(EMPTY_PREFIX)
            if options.figures and not is_writable(options.figures):
                raise ValueError(f"--figures: cannot write {options.figures}")
            self._scenario.spec.validate(vars(options))
            target = Target(self._environment.host)
            if target.has_secret and target.host != Target(self._initial_host).host:
                raise ValueError("the web UI cannot change the host, which would receive the password")
            self._environment.host = target.host
            # Locust sends the options to workers.
            options.run_id = f"{self._search_id}/{self.started_runs}" if self._search_id else secrets.token_hex(6)
            options.run_keyspace = target.keyspace
            self.run = run = self._scenario(self._environment, target, self._clock)
        except ValueError as error:
            raise CommandFailed(str(error), EXIT_BAD_ARGUMENTS) from None
        self._workers = {}
        self._phase = Phase.LOAD
        self._ending = None
        self.step = None
        self.measuring = Event()
        self._preparing = gevent.spawn(self._prepare_cluster, run)
        failure = self._preparing.get()
        if isinstance(failure, CommandFailed):
            self.end()
            raise failure

    def _prepare_cluster(self, run: Run) -> CommandFailed | None:
        """Checks access, and writes the initial data. Returns the error, if any, so that the caller can clean up."""
        run.reporter.is_muted = True  # the initial data is not load, and must not count as something checked
        try:
            run.check_access()
            self._has_access = True
            if not (self._search_id and self.started_runs):
                log.warning(
                    "This run writes under %s and deletes its keys at the end. Their history counts toward the "
                    "cluster's quota until it is compacted.",
                    f"{self._options.prefix}{self._search_id or run.id}/",
                )
            run.prepare()
        except PermissionDenied as error:
            hint = f"The user must be allowed to read and write keys with the prefix {self._options.prefix} (--prefix)."
            return CommandFailed(error.message, EXIT_FAILED, hint)
        except EtcdError as error:
            return to_command_error(error)
        except Exception as error:  # of a user's own code; the run must still clean up
            log.exception("the run cannot be prepared")
            return CommandFailed(repr(error))
        finally:
            run.reporter.is_muted = False
        return None

    def start(self) -> None:
        """Marks the run as started, just before locust starts the users. Raises CommandFailed."""
        self.prepare()
        run = self.run
        if run is None or self._ending is not None:
            return
        for user_class, count in run.fixed_users().items():
            user_class.fixed_count = count
        self._options.run_started_at = self._clock.now()
        self.has_started = True
        self.started_runs += 1
        run.tasks.reset(time.perf_counter())
        if not self._options.run_warms_up:
            self.measuring.set()
        if self._master is None:
            gevent.spawn(run.monitor)
            return
        # A worker needs the others' writes even if they arrive before its first message.
        for worker in self._master.clients.all:
            self._workers[worker.id] = _WorkerState(time.monotonic(), takes_part=worker.state != STATE_MISSING)
        if self._leaving_workers & self._workers.keys():
            self._on_worker_interrupted()

    def on_users_spawned(self) -> None:
        """Ends the warm-up, if any, once these users have started. Each change of the users repeats that."""
        run = self.current_run()
        if run is None or not self._options.run_warms_up:
            return
        if self._options.find_max and self.measuring.is_set():  # locust has moved users between workers
            return
        if self._warming_up is not None:
            self._warming_up.kill(block=False)
        self._warming_up = gevent.spawn(self._warm_up, run, self._clock.now())

    def _warm_up(self, run: Run, spawned_at: float) -> None:
        while run.starting_users or any(worker.ready_at < spawned_at for worker in self._responding_workers()):
            if run.stopped.wait(POLL_S):
                return
        settle_s = _SETTLE_FRACTION * self._options.run_time if self._options.find_max else 0.0
        remaining_s = max(settle_s, _NOTICE_S)
        run.end_warm_up(self._clock.now() + remaining_s)
        if not run.stopped.wait(remaining_s):
            if not self._options.find_max:
                log.info("Resetting stats: all users have started")
            self.measuring.set()

    def interrupt(self) -> None:
        self.is_interrupted = True
        if self.run is not None:
            self.run.is_interrupted = True
        self.end()

    def end(self) -> None:
        """Stops, checks and cleans up the run. Every caller waits until that is done."""
        if self.run is not None and self._ending is None:
            self._ending = gevent.spawn(self._end, self.run)
        if self._ending is not None:
            self._ending.get()

    def _end(self, run: Run) -> None:
        assert self._preparing is not None
        self._preparing.kill()
        self.measuring.set()
        try:
            for phase in (Phase.DRAIN, Phase.CHECK, Phase.CLOSE):
                self._phase = phase
                run.execute(phase)
                while self.has_started and any(worker.completed < phase for worker in self._responding_workers()):
                    gevent.sleep(POLL_S)
            if self.has_started:
                self._judge(run)
        finally:
            if self._has_access:
                run.delete_keys()
            run.runner.close()
            self.run = None
        if self.has_started:
            assert self._environment.runner is not None
            usage = self._usage(run)
            users = self.expected_users or usage.running_users
            self.step = measure_step(self._environment.runner, users, usage, is_search=self._options.find_max)

    def _usage(self, run: Run) -> Usage:
        return combine([run.usage(), *(worker.usage for worker in self._workers.values())])

    def _judge(self, run: Run) -> None:
        """Reports the failures that only the whole run shows."""
        workers = self._workers.values()
        usage = self._usage(run)
        users = self.expected_users
        if any(worker.takes_part and worker.completed < Phase.CLOSE for worker in workers):
            run.reporter.fail("workers", "a worker was lost before it had completed its checks and its cleanup")
        options = self._options
        stats = self._environment.stats
        rows = run.reporter.succeeded_rows.union(*(worker.succeeded_rows for worker in workers))
        unmet = list(unmet_requirements(stats, run.required, rows, options.max_p99, is_search=options.find_max))
        for name, text in unmet:
            run.reporter.fail(name, text)
        for text in shortfalls(usage, users, options.min_rate):
            run.reporter.fail("--min-rate", text)
        if options.find_max and usage.running_users < users:
            run.reporter.fail("users", f"only {usage.running_users:,} of {users:,} users were running at the end")

    @property
    def expected_users(self) -> int:
        """The number of users that the run had to start: 0 if a shape, the web UI or a signal decided that."""
        is_fixed = self._options.headless and self._environment.shape_class is None and not self.is_interrupted
        return (self._options.num_users or 0) if is_fixed else 0

    def _responding_workers(self) -> list[_WorkerState]:
        if self._master is None:
            return []
        now = time.monotonic()
        timeout_s = INTERRUPTED_PEER_TIMEOUT_S if self.is_interrupted else PEER_TIMEOUT_S
        workers = [self._workers.setdefault(worker_id, _WorkerState(now)) for worker_id in self._master.clients]
        return [worker for worker in workers if now < worker.seen_at + timeout_s]

    def _on_worker_interrupted(self) -> None:
        self.is_interrupted = True
        self.worker_interrupted.set()

    def _on_sync(self, msg: Message, **_: Any) -> None:
        assert self._master is not None
        data = msg.data
        run = self.run
        now = time.monotonic()
        reply = {"sent_at": data["sent_at"], "master_time": self._clock.now(), "run_id": None}
        reply["is_leaving"] = data["is_interrupted"]
        if data["is_interrupted"]:  # the worker may not know of the run yet, or the run may start before it has left
            self._leaving_workers.add(msg.node_id)
            if self.current_run() is not None or (self._options.find_max and self.started_runs):
                self._on_worker_interrupted()
        if run is not None and self.has_started:
            worker = self._workers.setdefault(msg.node_id, _WorkerState(now))
            worker.seen_at = now
            if data["run_id"] == run.id:
                worker.takes_part |= data["has_users"]
                worker.completed = data["completed"]
                worker.ready_at = data["ready_at"]
                worker.usage = Usage(*data["usage"])
                worker.succeeded_rows = data["succeeded_rows"]
                for other in self._workers.values():
                    if other is not worker and now < other.seen_at + PEER_TIMEOUT_S:
                        other.undelivered += data["writes"]
            reply |= {"run_id": run.id, "scenario": run.spec.name, "phase": int(self._phase)}
            reply |= {"writes": worker.undelivered, "is_interrupted": self.is_interrupted}
            reply["warm_up_ends_at"] = run.warm_up_ends_at
            worker.undelivered = []
        self._master.send_message(SYNC, reply, client_id=msg.node_id)
