"""Connects kvorum's load tests to locust's command line, events and signals. Importing it registers the listeners.

A *run* is one load test, and a *scenario* is the class that defines it. This module adds the scenario's options, and
creates a `Coordinator` (in the master or only process) or a `Worker`, which starts and ends the run. At exit it writes
--figures and prints the result. Two different scenarios in one process are rejected.

When locust stops, or at the first SIGINT or SIGTERM, the run ends in order, which deletes its keys and revokes its
leases. A second signal, more than a second later, exits at once and leaves them behind.
"""

import asyncio.sslproto
import atexit
import functools
import json
import logging
import os
import signal
import sys
import time
from argparse import ArgumentTypeError
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NoReturn

import flask
import gevent
from gevent.event import AsyncResult
from locust import events, stats
from locust.argument_parser import LocustArgumentParser
from locust.env import Environment
from locust.runners import STATE_SPAWNING, MasterRunner, WorkerRunner

from kvorum.base.cli.commands import CommandFailed, print_error
from kvorum.base.durations import parse_duration_ns
from kvorum.ctl.html_pages import page
from kvorum.locust.catalog import DEFAULT_PREFIX, FINE_PERCENTILES, RESULT_OPTIONS
from kvorum.locust.charts import operations_html, steps_html
from kvorum.locust.coordinator import INTERRUPTED_PEER_TIMEOUT_S, Coordinator
from kvorum.locust.csv_files import patch_locust
from kvorum.locust.duration import Duration
from kvorum.locust.find_max import FindMax, check_options
from kvorum.locust.forks import Forks
from kvorum.locust.report import Reporter, keep_violations_on_reset, log, results, with_verdict
from kvorum.locust.run import POLL_S, Run, options_of
from kvorum.locust.search import SATURATED
from kvorum.locust.steps import answer_figures, rate_figures, step_figures, step_name
from kvorum.locust.usage import Usage
from kvorum.locust.wait_times import is_from_locust
from kvorum.locust.worker import Worker

EXIT_INTERRUPTED: Final = 130
SATURATION_WARNING: Final = SATURATED
_REPEATED_SIGNAL_S: Final = 1.0
"""Signals within this time count as one: `timeout` and service managers signal a process and also its group."""
_TLS_BUFFER_BYTES: Final = 32 * 1024

_scenario: type[Run] = Run
_process: Final = AsyncResult()


def define(scenario: type[Run]) -> None:
    """Selects the scenario. Its locustfile calls this once."""
    global _scenario
    if _scenario is not Run and _scenario.spec != scenario.spec:
        sys.exit(f"Error: {_scenario.spec.name} and {scenario.spec.name} cannot be combined in one run")
    _scenario = scenario


def current_run() -> Run | None:
    """Returns the run that new users join, or None if it has stopped or cannot start."""
    run: Run | None = _process.get().node.current_run()
    return None if run is None or run.stopped.is_set() else run


def _milliseconds(text: str) -> float:
    with suppress(ValueError):
        if (duration_ns := parse_duration_ns(text)) >= 0:
            return duration_ns / 1e6
    raise ArgumentTypeError(f"{text!r} is not a duration, such as 50ms")


def _add_options(parser: LocustArgumentParser, **_: Any) -> None:
    add_fixed = functools.partial(parser.add_argument, include_in_web_ui=False)
    add_fixed("--prefix", default=DEFAULT_PREFIX, help="prefix of the temporary keys; each run appends a random ID")
    add_fixed("--max-p99", type=_milliseconds, default=0.0, help="fail if a call's or event's p99 exceeds this")
    add_fixed("--find-max", action="store_true", help="search for the highest number of users that passes")
    add_fixed("--max-users", type=int, help="the highest number of users that --find-max tries")
    add_fixed("--fail-on-retry", action="store_true", help=RESULT_OPTIONS["fail-on-retry"])
    add_fixed("--figures", help=RESULT_OPTIONS["figures"])
    for option in _scenario.spec.options:
        kind, default = type(option.default), option.default
        parser.add_argument(f"--{option.name}", type=kind, default=default, choices=option.choices, help=option.help)


def _on_init(environment: Environment, **_: Any) -> None:
    """Creates the listeners. It runs after --processes has forked, so no process inherits an event loop or
    connection."""
    _tune_process()
    process = _Process(environment)
    _process.set(process)
    process.initialize()


def _before_start(**_: Any) -> None:
    """Runs before the locustfile's own listeners, which may read the options."""
    _process.get().before_start()


def _tune_process() -> None:
    # The client's warnings about connections are rows of the statistics instead.
    logging.getLogger("kvorum").setLevel(logging.ERROR)
    log.setLevel(logging.getLogger().level)
    # asyncio allocates 256 KiB for each TLS connection.
    asyncio.sslproto.SSLProtocol.max_size = _TLS_BUFFER_BYTES
    if FINE_PERCENTILES in os.environ:
        stats.bucket_response_time = lambda response_time: float(f"{response_time:.3g}")  # type: ignore[assignment,return-value]
    if sys.platform == "linux":
        import resource

        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


class _Process:
    """The listeners for locust's events and for signals in this process. `node` is its coordinator or worker.

    The process is interrupted once `_signalled_at` is set, and stays so until it exits.
    """

    def __init__(self, environment: Environment) -> None:
        assert environment.runner is not None
        self._environment = environment
        self._runner = runner = environment.runner
        self._options = options_of(environment)
        self._signalled_at: float | None = None
        self._user_counts: dict[str, int] = {}
        self._duration = None if isinstance(runner, WorkerRunner) else Duration(environment, self._on_elapsed)
        self._find_max: FindMax | None = None
        self.node = (
            Worker(environment, runner, _scenario)
            if isinstance(runner, WorkerRunner)
            else Coordinator(environment, _scenario)
        )

    def initialize(self) -> None:
        hooks = self._environment.events
        hooks.test_start.add_listener(self._on_start)
        hooks.test_stopping.add_listener(self._on_stopping)
        hooks.test_stop.add_listener(self._on_stop)
        hooks.quitting.add_listener(self._on_quitting)
        hooks.quit.add_listener(self._on_quit)
        # A user whose first watch was rejected may never fail again, and must not count as one that the cluster holds.
        keep_violations_on_reset(self._environment, lambda: self._options.find_max)
        self._handle_signals()
        gevent.spawn(self._handle_signals)  # locust is about to install its own SIGTERM handler
        if isinstance(self.node, Coordinator):
            hooks.spawning_complete.add_listener(self._on_users_spawned)
            self.node.worker_interrupted.rawlink(lambda _: gevent.spawn(self._on_worker_interrupted))
            if (web_ui := self._environment.web_ui) is not None and web_ui.app is not None:
                web_ui.app.after_request(self._on_web_response)
            try:
                self._prepare(self.node)
            except CommandFailed as error:
                self.node.end()
                self._exit_before_start(print_error(f"{error.text}\n{error.hint}".rstrip(), error.code))
        gevent.get_hub().loop.update_now()  # timers use the loop's cached time, which predates the imports

    def _prepare(self, coordinator: Coordinator) -> None:
        """Checks the options, and prepares a headless run, whose options are final. Raises CommandFailed."""
        check_options(self._environment)
        if self._options.headless:
            coordinator.prepare()
            atexit.register(coordinator.end)  # locust may exit without an event, as when its workers do not connect
        if self._options.find_max and coordinator.run is not None:
            self._find_max = FindMax(self._environment, coordinator)
        assert self._duration is not None
        self._duration.hide_option()

    def before_start(self) -> None:
        if self._duration is not None:
            self._duration.restore_option()

    def _on_elapsed(self) -> None:
        if self._find_max is None:
            self._runner.quit()
        else:
            self._find_max.on_step_elapsed()

    def _on_start(self, **_: Any) -> None:
        self._handle_signals()  # locust has installed its own SIGTERM handler meanwhile
        if isinstance(self.node, Coordinator):
            assert self._duration is not None
            state = self._runner.state
            self._runner.update_state(STATE_SPAWNING)  # Otherwise the web page returns to its form during the setup.
            try:
                self.node.start()
                self._duration.start(self.node.measuring)
            except gevent.GreenletExit:  # The page has stopped or edited the run, whose initial data is incomplete.
                self.node.end()
                raise
            except CommandFailed as error:
                log.error("%s", f"{error.text} {error.hint}".rstrip())
                Reporter(self._environment).fail("setup", error.text)
                gevent.spawn(self._runner.stop)
            finally:
                if self._runner.state == STATE_SPAWNING:
                    self._runner.update_state(state)

    def _on_users_spawned(self, **_: Any) -> None:
        assert isinstance(self.node, Coordinator)
        self.node.on_users_spawned()

    def _on_stopping(self, **_: Any) -> None:
        if self._duration is not None:
            self._duration.on_stopping()
        runner, caller = self._runner, gevent.getcurrent()
        counts = runner.reported_user_classes_count if isinstance(runner, MasterRunner) else runner.user_classes_count
        if any(counts.values()):
            self._user_counts = dict(counts)
        is_user = caller in runner.user_greenlets  # a task that stops the run must survive until it has done so
        runner.user_greenlets.discard(caller)
        self.node.end()
        if is_user:
            runner.user_greenlets.add(caller)

    def _on_stop(self, **_: Any) -> None:
        self._runner.final_user_classes_count = self._user_counts  # for the report; locust counted after the drain

    def _on_quitting(self, **_: Any) -> None:
        self.node.end()
        if isinstance(self.node, Worker):
            return
        if self._find_max is not None:
            self._environment.process_exit_code = self._find_max.exit_code()
        has_end = self._options.run_time or self._environment.shape_class is not None
        if self.node.is_interrupted and self._options.headless and has_end:
            self._environment.process_exit_code = EXIT_INTERRUPTED

    def _on_quit(self, exit_code: int, **_: Any) -> None:
        if isinstance(self.node, Worker):
            return
        lines, verdict = self._summary(), self._verdict(exit_code)
        if self._options.figures:
            Path(self._options.figures).write_text(json.dumps(self._figures(verdict), indent=1))
        if not self.node.started_runs:
            return
        if self._options.html_file and (report := Path(self._options.html_file)).is_file():
            if self._find_max is None:
                report.write_bytes(with_verdict(report.read_bytes(), verdict, lines))
            else:
                body = steps_html(self._find_max.steps, self._options.max_p99) + self._shown_step_html()
                report.write_text(page(verdict, lines, body), encoding="utf-8")
            lines.append(f"Report: {self._options.html_file}")
        print(*lines, verdict, sep="\n", file=sys.stderr, flush=True)

    def _shown_step_html(self) -> str:
        assert self._find_max is not None
        step = self._find_max.shown_step
        return "" if step is None else operations_html(step, results(self._environment.stats))

    def _on_web_response(self, response: flask.Response) -> flask.Response:
        if flask.request.path.endswith("/stats/report"):
            response.set_data(with_verdict(response.get_data(), self._verdict(0), self._summary()))
        return response

    def _verdict(self, exit_code: int) -> str:
        assert isinstance(self.node, Coordinator)
        if self._find_max is not None:
            outcome = "interrupted: " if exit_code == EXIT_INTERRUPTED else "FAILED: " if exit_code else ""
            return f"{_scenario.spec.name}: {outcome}{self._find_max.answer.text}"
        has_failed = exit_code or self._runner.errors or self._runner.exceptions
        result = "FAILED" if has_failed else "passed" if self.node.has_started and not self.node.run else "not finished"
        return f"{_scenario.spec.name}: {'interrupted' if exit_code == EXIT_INTERRUPTED else result}"

    def _figures(self, verdict: str) -> dict[str, Any]:
        assert isinstance(self.node, Coordinator)
        steps = [self.node.step] if self._find_max is None else self._find_max.steps
        return {
            "verdict": verdict,
            "answer": None if self._find_max is None else answer_figures(self._find_max.answer),
            "rates": rate_figures(self._usage),
            "warnings": self._warnings(),
            "steps": [step_figures(step) for step in steps if step is not None],
            **results(self._environment.stats),
        }

    @property
    def _usage(self) -> Usage:
        assert isinstance(self.node, Coordinator)
        return Usage() if self.node.step is None else self.node.step.usage

    def _summary(self) -> list[str]:
        lines = []
        if self._find_max is not None and (step := self._find_max.shown_step) is not None:
            lines.append(f"The statistics are of {step_name(step)}.")
        if self._usage.requested_rate:
            lines.append(f"Rate: {self._usage.rate_text}")
        return lines + self._warnings()

    def _warnings(self) -> list[str]:
        assert isinstance(self.node, Coordinator)
        lines = []
        started, users, saturation = (
            sum(self._user_counts.values()),
            self.node.expected_users,
            self._usage.saturation,
        )
        if self._find_max is None and started < users:
            lines.append(
                f"Warning: only {started} of {users} users were running at the end. All must start within the run's "
                "duration: see --spawn-rate."
            )
        if missed := self._usage.missed_tasks:
            lines.append(
                f"Warning: the cluster was behind at the end. The statistics include {missed:,} calls that were due, "
                "with the time that they had waited."
            )
        if saturation >= SATURATION_WARNING:
            lines.append(
                f"Warning: the load generator was the bottleneck: a process lacked CPU for {saturation:.0%} "
                "of the run, and the latencies include its delays. Use more --processes or machines, or less load."
            )
        ignoring = [each.__name__ for each in self._environment.user_classes if is_from_locust(each.wait_time)]
        if self._options.user_rate and ignoring:
            lines.append(f"Warning: --user-rate has no effect on users with their own wait_time: {', '.join(ignoring)}")
        if self._find_max is not None:
            lines += self._find_max.warnings()
        return lines

    # Signals. A KeyboardInterrupt would kill whichever greenlet runs, such as the event loop that cleanup needs.

    def _handle_signals(self) -> None:
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, self._on_signal)

    def _on_signal(self, *_: object) -> None:
        if self._signalled_at is None:
            self._signalled_at = time.monotonic()
            gevent.get_hub().loop.run_callback_threadsafe(gevent.spawn, self._interrupt)
        elif time.monotonic() > self._signalled_at + _REPEATED_SIGNAL_S:
            os._exit(EXIT_INTERRUPTED)

    def _on_worker_interrupted(self) -> None:
        if self._signalled_at is None:
            self._on_signal()

    def _interrupt(self) -> None:
        if isinstance(self.node, Coordinator):
            log.info("Interrupted: cleaning up. A second signal exits at once.")
        self.node.interrupt()
        if isinstance(self.node, Coordinator) and self._options.headless and not self.node.started_runs:
            self._exit_before_start(EXIT_INTERRUPTED)
        self._runner.quit()
        if self._environment.web_ui is not None:
            self._environment.web_ui.stop()

    def _exit_before_start(self, code: int) -> NoReturn:
        """Exits, but first waits for the forked workers to connect, since they would otherwise outlive the master."""
        runner, give_up_at = self._runner, time.monotonic() + INTERRUPTED_PEER_TIMEOUT_S
        if isinstance(runner, MasterRunner) and self._options.processes:
            while runner.worker_index_max < self._options.processes and time.monotonic() < give_up_at:
                gevent.sleep(POLL_S)
        runner.quit()
        sys.exit(code)


events.init_command_line_parser.add_listener(_add_options)
events.init.add_listener(_on_init)
events.test_start.add_listener(_before_start)
patch_locust()
Forks(_process.ready).register()
