"""Takes part in a *run* (one load test) as a locust worker, under the control of the master.

Ten times a second, the worker sends the master its acknowledged writes and the *phase* that it has completed. The reply
has the master's clock, the other workers' writes and the phase to enter: LOAD, DRAIN (stop the users), CHECK (wait for
outstanding events) or CLOSE (revoke this worker's leases).

The master normally deletes the run's keys. A worker deletes them in CLOSE only if the master has not replied for 10 s.
A worker whose settings are invalid, or that has another scenario than the master, withdraws and fails the run.
"""

import math
import sys
import time
from typing import Any, Final

import gevent
from gevent.event import Event
from locust.env import Environment
from locust.rpc import Message
from locust.runners import WorkerRunner

from kvorum.base.cli.commands import CommandFailed
from kvorum.locust.coordinator import INTERRUPTED_PEER_TIMEOUT_S, SYNC
from kvorum.locust.report import Reporter, log
from kvorum.locust.run import POLL_S, Phase, Run, Write, options_of
from kvorum.locust.settings import Target
from kvorum.locust.timing import SharedClock
from kvorum.locust.usage import Usage

_SYNC_INTERVAL_S: Final = 0.1
_REPLY_TIMEOUT_S: Final = 1.0
_FIRST_SAMPLES: Final = 5
"""The number of round trips before users start. The first ones are slow, and so give an imprecise clock."""


class Worker:
    """One worker's state in the master's latest run.

    `_phase` is the phase to reach, and `_completed` the last one finished. Both only rise until a new run ID resets
    them, and one greenlet executes the phases between them in order.
    """

    def __init__(self, environment: Environment, runner: WorkerRunner, scenario: type[Run]) -> None:
        self._environment = environment
        self._options = options_of(environment)
        self._runner = runner
        self._scenario = scenario
        # A worker that --processes has forked inherits the master's --host, which the web UI may change later.
        self._own_host: str | None = self._options.host if "--worker" in sys.argv else None
        self._initial_host: str | None = self._options.host
        self._clock = SharedClock(time.perf_counter)
        self._samples = 0
        self._clock_ready = Event()
        self._replied = Event()
        self._replied_at = time.monotonic()
        self._is_interrupted = False
        self._may_leave = False
        """Whether the master knows of the interruption, and has no run."""
        self._master_time = -math.inf
        """The time of the master's latest reply. Its earlier spawn messages have arrived too."""
        self._run_id: str | None = None
        """The ID of the master's latest run. `_run` is created for it when this worker gets a user."""
        self._run: Run | None = None
        self._phase = self._completed = Phase.LOAD
        self._executing: gevent.Greenlet | None = None
        self._unsent: list[Write] = []
        environment.reset_stats = False  # the master decides when
        runner.register_message(SYNC, self._on_reply)
        runner.greenlet.spawn(self._sync_forever)

    def current_run(self) -> Run | None:
        """Returns the run that the master's options name, and creates it if needed. Returns None if it cannot start."""
        self._clock_ready.wait()
        run_id = getattr(self._options, "run_id", "")
        if not run_id:
            return None
        self._switch_to(run_id)
        if self._run is None and self._phase is Phase.LOAD:
            try:
                target = self._target()
            except CommandFailed as error:
                self._withdraw(error.text)
                return None
            self._run = self._scenario(self._environment, target, self._clock)
            self._run.share_write = self._unsent.append
            gevent.spawn(self._run.monitor)
        return self._run

    def _target(self) -> Target:
        """Returns the cluster of this worker's own --host, or else the master's.

        The master's endpoints come with its keyspace. In another keyspace, this worker's keys would never be deleted.
        Raises CommandFailed if the master names other endpoints for this worker's password, since anybody may pose as
        the master.
        """
        own = Target(self._initial_host)
        masters = Target(self._environment.host, self._options.run_keyspace)
        is_known = set(masters.host.split(",")) <= set(own.host.split(","))
        if self._own_host and (own.keyspace or not is_known):
            return own
        if own.has_secret and not is_known:
            raise CommandFailed("it has a password or token, so it needs its own --endpoints")
        return masters

    def interrupt(self) -> None:
        """Asks the master to end the run, and waits for that. Locust would move the users of a worker that left
        earlier."""
        self._is_interrupted = True
        while not self._may_leave and not self._is_master_lost:
            gevent.sleep(POLL_S)
        self.end()

    def end(self) -> None:
        """Completes all phases when locust stops this worker. Normally the master has already ended the run."""
        run = self._run
        if run is not None and self._phase < Phase.CLOSE:
            run.is_interrupted = True
            self._enter(Phase.CLOSE)
        if self._executing is not None:
            self._executing.get()

    @property
    def _is_master_lost(self) -> bool:
        return time.monotonic() > self._replied_at + INTERRUPTED_PEER_TIMEOUT_S

    def _switch_to(self, run_id: str) -> None:
        if run_id != self._run_id:
            self._run_id, self._run = run_id, None
            self._phase = self._completed = Phase.LOAD
            self._unsent.clear()

    def _withdraw(self, reason: str) -> None:
        """Fails the run with this reason, and skips to the phase CLOSE."""
        log.error("%s", reason)
        Reporter(self._environment).fail("workers", f"a worker cannot take part: {reason}")
        self._enter(Phase.CLOSE)

    def _enter(self, phase: Phase) -> None:
        self._phase = max(self._phase, phase)
        if self._completed < self._phase and not self._executing:
            self._executing = gevent.spawn(self._execute_phases)

    def _execute_phases(self) -> None:
        while self._completed < self._phase:
            phase, run = Phase(self._completed + 1), self._run
            try:
                if run is not None:
                    run.execute(phase)
            except Exception as error:  # the master must not wait forever
                log.exception("the phase %s failed", phase.name)
                Reporter(self._environment).fail("workers", repr(error))
            if phase is Phase.CLOSE:
                if run is not None:
                    if self._is_master_lost:
                        run.delete_keys()
                    run.runner.close()
                self._send_statistics()
            self._completed = phase

    def _send_statistics(self) -> None:
        """Sends the statistics now, since the master judges the run before locust's last report would arrive."""
        data: dict[str, Any] = {}
        self._environment.events.report_to_master.fire(client_id=self._runner.client_id, data=data)
        self._runner.send_message("stats", data)

    def _sync_forever(self) -> None:
        while True:
            self._replied.clear()
            self._sync()
            self._replied.wait(_REPLY_TIMEOUT_S)
            if self._clock_ready.is_set():
                gevent.sleep(_SYNC_INTERVAL_S)

    def _sync(self) -> None:
        writes, self._unsent[:] = self._unsent[:], []
        run = self._run
        has_starting_users = self._runner.spawning_greenlet or (run is not None and run.starting_users)
        state = {
            "run_id": self._run_id,
            "has_users": run is not None,
            "completed": int(self._completed),
            "writes": writes,
            "ready_at": -math.inf if has_starting_users else self._master_time,
            "usage": list(Usage() if run is None else run.usage()),
            "succeeded_rows": [] if run is None else list(run.reporter.succeeded_rows),
            "is_interrupted": self._is_interrupted,
        }
        self._runner.send_message(SYNC, state | {"sent_at": self._clock.local_now()})

    def _on_reply(self, msg: Message, **_: Any) -> None:
        data = msg.data
        self._clock.on_reply(data["sent_at"], data["master_time"])
        self._samples += 1
        self._replied_at = time.monotonic()
        self._replied.set()
        if self._samples >= _FIRST_SAMPLES:
            self._clock_ready.set()
        self._master_time = data["master_time"]
        self._may_leave = data["is_leaving"] and data["run_id"] is None
        if data["run_id"] is None:
            return
        self._switch_to(data["run_id"])
        if data["scenario"] != self._scenario.spec.name and self._phase is Phase.LOAD and self._options_arrived:
            self._withdraw(f"it runs {self._scenario.spec.name}, and the master runs {data['scenario']}")
        if self._run is not None:
            self._run.is_interrupted |= data["is_interrupted"]
            if data["warm_up_ends_at"] != self._run.warm_up_ends_at:
                self._run.end_warm_up(data["warm_up_ends_at"])
            for write in data["writes"]:
                self._run.on_write(*write)
        self._enter(Phase(data["phase"]))

    @property
    def _options_arrived(self) -> bool:
        """Whether locust has started this run here. It discards earlier statistics, and with them any failure."""
        return getattr(self._options, "run_id", "") == self._run_id
