"""Pauses the processes that live tests start, as an overloaded machine would: `KVORUM_PAUSE_S=2 pytest -m live`.

Every few seconds, each worker stops one of its child processes with all its descendants, such as one member of a
cluster. A test that fails then depends on a timer: make it independent, or mark it `timed`.
"""

import contextlib
import os
import random
import signal
import threading
from collections.abc import Generator
from pathlib import Path

import pytest

from loadtest.harness import processes
from tests import fork_server

PAUSE_S = float(os.environ.get("KVORUM_PAUSE_S", "0"))

MAX_INTERVAL_S = 4.0

_kill = os.kill


class Pauses:
    """The plugin that pauses processes during each live test, including its setup and teardown."""

    def __init__(self) -> None:
        self._random = random.Random()
        self._lock = threading.RLock()
        self._paused: list[int] = []
        self._is_live = threading.Event()
        self._finished = threading.Event()
        self._thread: threading.Thread | None = None

    def _start(self, session: pytest.Session) -> None:
        """Runs in each worker, which needs a thread and random numbers of its own."""
        self._random.seed()
        os.kill = self._kill_for_test
        self._thread = threading.Thread(target=self._run, name="pauses", daemon=True)
        self._thread.start()
        session.addfinalizer(self._stop)

    def _stop(self) -> None:
        self._finished.set()
        self._thread.join()
        os.kill = _kill

    def pytest_fixture_setup(self, request: pytest.FixtureRequest) -> None:
        if self._thread is None:
            self._start(request.session)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        if item.get_closest_marker("live"):
            self._is_live.set()
        try:
            return (yield)
        finally:
            self._is_live.clear()

    def _kill_for_test(self, pid: int, number: int) -> None:
        """Replaces `os.kill`, so that a process that a test stops stays stopped until the test resumes it."""
        with self._lock:
            if number == signal.SIGSTOP and pid in self._paused:
                self._paused.remove(pid)
            _kill(pid, number)

    def _run(self) -> None:
        while not self._finished.wait(self._random.uniform(0, MAX_INTERVAL_S)):
            if self._pause():
                self._finished.wait(PAUSE_S)
                self._resume()

    def _pause(self) -> bool:
        """Stops a random child and its descendants, root first. Returns whether it has stopped any process."""
        if not self._is_live.is_set():
            return False
        children = [pid for pid in processes.children(os.getpid()) if not _is_helper(pid)]
        if not children:
            return False
        pids = processes.tree(self._random.choice(children))
        with self._lock:
            for pid in pids:
                with contextlib.suppress(OSError):  # it has just exited
                    if not _is_stopped(pid):
                        _kill(pid, signal.SIGSTOP)
                        self._paused.append(pid)
            return bool(self._paused)

    def _resume(self) -> None:
        with self._lock:
            while self._paused:
                with contextlib.suppress(ProcessLookupError):
                    _kill(self._paused.pop(), signal.SIGCONT)


def _is_stopped(pid: int) -> bool:
    """Whether a process is stopped, or will be as soon as it is scheduled."""
    status = dict(
        line.split(":\t", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines() if ":\t" in line
    )
    return status["State"][0] in "tT" or bool(int(status["ShdPnd"], 16) & 1 << signal.SIGSTOP - 1)


def _is_helper(pid: int) -> bool:
    """Whether a child is an idle fork server or the watchdog of a process group, whose pause would test nothing."""
    return pid in fork_server.pids() or processes.command_line(pid).startswith("/bin/sh -c trap")
