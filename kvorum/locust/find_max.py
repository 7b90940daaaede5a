"""Runs the steps of --find-max, in locust's master or only process. `search.py` chooses them.

Each step is a run of its own, with new users, keys and checks. So a lost event counts against the step that lost it,
and the backlog of an overloaded step does not slow the next one.
"""

import logging
import sys
import time
from contextlib import suppress
from typing import Any, Final

import gevent
from locust.env import Environment
from locust.runners import MasterRunner

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, EXIT_FAILED, CommandFailed
from kvorum.locust.coordinator import PEER_TIMEOUT_S, Coordinator
from kvorum.locust.report import log
from kvorum.locust.run import POLL_S, options_of
from kvorum.locust.search import Answer, Limit, Search, Step
from kvorum.locust.steps import COLUMNS, cells, table_line

DEFAULT_MAX_USERS: Final = 10_000
_RETRY_DELAYS_S: Final = (1, 2, 4, 8, 16)


def check_options(environment: Environment) -> None:
    """Raises CommandFailed if the options of the search conflict with others."""
    options = options_of(environment)
    for is_invalid, text in (
        (options.max_users is not None and not options.find_max, "--max-users needs --find-max"),
        (options.find_max and not options.headless, "--find-max cannot be combined with the web UI"),
        (options.find_max and environment.shape_class, "--find-max cannot be combined with a load shape"),
        (options.find_max and not options.run_time, "--find-max needs a --duration for its steps"),
    ):
        if is_invalid:
            raise CommandFailed(text, EXIT_BAD_ARGUMENTS)


class FindMax:
    """The steps so far. Locust starts the first one, and `on_step_elapsed` each further one."""

    def __init__(self, environment: Environment, coordinator: Coordinator) -> None:
        """The coordinator must have prepared the first run. Raises CommandFailed."""
        assert environment.runner is not None and coordinator.run is not None
        self._runner = environment.runner
        self._options = options = options_of(environment)
        self._coordinator = coordinator
        counts = {each: each.fixed_count for each in environment.user_classes} | dict(coordinator.run.fixed_users())
        minimum = sum(count or 1 for count in counts.values())
        maximum = DEFAULT_MAX_USERS if options.max_users is None else options.max_users
        if maximum < minimum:
            raise CommandFailed(f"--max-users must be at least {minimum} for this load", EXIT_BAD_ARGUMENTS)
        self._search = Search(options.num_users or 1, minimum, maximum)
        self.steps: list[Step] = []
        self._statistics: list[tuple[dict[str, Any], dict[int, Any]]] = []
        """Locust's statistics and exceptions of each step."""
        self.shown_step: Step | None = None
        """The step that locust's statistics describe at the end. After a signal, they describe an unfinished one."""
        options.num_users = self._search.next_users(self.steps)
        if logging.getLogger().level == logging.INFO:  # locust's lines for each ramp would bury the table
            logging.getLogger("locust.runners").setLevel(logging.WARNING)

    @property
    def answer(self) -> Answer:
        return self._search.answer(self.steps)

    @property
    def violating_step(self) -> Step | None:
        """The first step with a failed check. Wrong responses fail the search, whatever the load."""
        return next((step for step in self.steps if Limit.CHECK in step.failures), None)

    @property
    def has_passed(self) -> bool:
        answer = self.answer
        return answer.held is not None and answer.cause is not None and self.violating_step is None

    def warnings(self) -> list[str]:
        lines = []
        if (step := self.violating_step) is not None:
            lines.append(f"Warning: a check failed with {step.users:,} users: {step.failures[Limit.CHECK]}")
        if self.steps and not any(step.usage.requested_rate for step in self.steps):
            if not self._options.max_p99:
                lines.append("Warning: without --max-p99 or a requested rate, a step holds however slow its calls are.")
            if self.answer.held is None and not any(step.usage.has_think_time for step in self.steps):
                lines.append("Warning: each user called as fast as it could. Set --user-rate to a real user's rate.")
        return lines

    def on_step_elapsed(self) -> None:
        """Ends the current step, and starts the next one or exits. After a signal, its handler exits instead."""
        try:
            self._end_step()
            users = self._search.next_users(self.steps)
            if users is not None:
                self._start_step(users)
                return
        except CommandFailed as error:
            log.error("The search cannot continue: %s", error.text)
        except Exception:  # the process must not wait forever
            log.exception("The search cannot continue")
        if not self._coordinator.is_interrupted:
            self._show_statistics(self.violating_step or self.answer.held or next(reversed(self.steps), None))
            self._runner.quit()

    def exit_code(self) -> int:
        return 0 if self.has_passed else EXIT_FAILED

    def _end_step(self) -> None:
        coordinator, runner = self._coordinator, self._runner
        was_stopped = coordinator.run is None or coordinator.run.stopped.is_set()
        coordinator.end()
        step = coordinator.step
        if coordinator.is_interrupted:
            return
        if step is None or (was_stopped and not step.is_final):
            raise CommandFailed("a step was stopped before its end")
        if not self.steps:
            print(table_line(COLUMNS), file=sys.stderr)
        print(table_line(cells(step)), file=sys.stderr, flush=True)
        self.steps.append(step)
        self._statistics.append((dict(vars(runner.stats)), runner.exceptions))  # a new run replaces the objects

    def _start_step(self, users: int) -> None:
        if not self._coordinator.is_interrupted:
            self._stop_runner()
            self._options.num_users = users
            self._prepare()
        if not self._coordinator.is_interrupted:
            self._runner.start(users, self._options.spawn_rate)

    def _prepare(self) -> None:
        """Prepares the next run. The previous one may have left the cluster busy, or used up a tenant's rate."""
        for delay_s in _RETRY_DELAYS_S:
            with suppress(CommandFailed):
                self._coordinator.prepare()
                return
            gevent.sleep(delay_s)
        self._coordinator.prepare()

    def _stop_runner(self) -> None:
        """Stops locust's test, and waits until its workers have registered for the next one."""
        runner = self._runner
        if not isinstance(runner, MasterRunner):
            runner.stop()
            return
        workers, give_up_at = runner.worker_count, time.monotonic() + PEER_TIMEOUT_S
        runner.stop()
        while len(runner.clients.ready) < max(workers, 1) and not self._coordinator.is_interrupted:
            if time.monotonic() > give_up_at:
                raise CommandFailed("a worker was lost")
            gevent.sleep(POLL_S)

    def _show_statistics(self, step: Step | None) -> None:
        """Makes locust's tables and report show this step instead of the last one."""
        if step is not None:
            statistics, self._runner.exceptions = self._statistics[self.steps.index(step)]
            vars(self._runner.stats).update(statistics)
            self._coordinator.step = self.shown_step = step
