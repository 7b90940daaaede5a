"""Ends a run after its duration, which begins when the initial data is written and any warm-up is over.

Locust's own timers begin with the request to start, so this module hides the duration from them. With a load shape
there is no timer, as in locust: the shape ends the run.
"""

import logging
from collections.abc import Callable
from contextlib import suppress

import flask
import gevent
from gevent.event import Event
from locust.env import Environment
from locust.util.timespan import parse_timespan

from kvorum.locust.run import options_of


class Duration:
    """The timer of the current run. `on_elapsed` ends a headless run."""

    def __init__(self, environment: Environment, on_elapsed: Callable[[], None]) -> None:
        assert environment.runner is not None
        self._environment = environment
        self._runner = environment.runner
        self._options = options = options_of(environment)
        self.seconds: int = options.run_time or 0
        self._on_elapsed = on_elapsed if options.headless else self._stop_automatic_run
        self._measuring: Event | None = None
        self._timer: gevent.Greenlet | None = None
        if environment.web_ui is not None and environment.web_ui.app is not None:
            environment.web_ui.app.before_request(self._take_from_form)
            environment.web_ui.app.after_request(self._on_web_response)

    def hide_option(self) -> None:
        """Keeps locust from starting a timer for a run that it starts by itself."""
        options = self._options
        if self.seconds and self._environment.shape_class is None and (options.headless or options.autostart):
            options.run_time = None
            logging.getLogger("locust.main").addFilter(lambda record: "No run time limit" not in record.getMessage())

    def restore_option(self) -> None:
        """Shows the duration to locustfiles and the web UI again, once locust has decided against a timer."""
        self._options.run_time = self.seconds or self._options.run_time

    def start(self, measuring: Event) -> None:
        """Starts the timer as soon as `measuring` is set."""
        self._cancel()
        self._measuring = measuring
        if self._environment.shape_class is not None:
            self._environment.shape_class.reset_time()
        elif self.seconds:
            self._timer = gevent.spawn(self._wait, measuring)

    def on_stopping(self) -> None:
        """Cancels the timer of a run in the web UI. A headless process still needs it to exit."""
        self._measuring = None
        if not self._options.headless:
            self._cancel()

    def _cancel(self) -> None:
        if self._timer is not None:
            self._timer.kill(block=False)
            self._timer = None

    def _wait(self, measuring: Event) -> None:
        measuring.wait()
        gevent.sleep(self.seconds)
        self._timer = None
        self._on_elapsed()

    def _stop_automatic_run(self) -> None:
        """Stops the run of --autostart, and exits after --autoquit."""
        self._runner.stop()
        if self._options.autoquit != -1:
            gevent.sleep(self._options.autoquit)
            self._runner.quit()
            assert self._environment.web_ui is not None
            self._environment.web_ui.stop()

    def _take_from_form(self) -> None:
        request = flask.request
        if request.method != "POST" or not request.path.endswith("/swarm"):
            return
        with suppress(ValueError):  # locust rejects the form
            form = request.form.copy()
            flask.g.duration_s = parse_timespan(form.pop("run_time", "") or "0")
            vars(request)["form"] = form

    def _on_web_response(self, response: flask.Response) -> flask.Response:
        """Applies the duration of a form that locust has accepted, which starts a run or edits the current one."""
        if "duration_s" in flask.g and response.is_json and response.get_json()["success"]:
            self._options.run_time = self.seconds = flask.g.duration_s
            self._on_elapsed = self._runner.stop
            if self._measuring is not None and self._environment.shape_class is None:
                self.start(self._measuring)
        return response
