"""`--workers=N`: collects the tests once, and then forks the processes that run them.

With pytest-xdist, each worker imports and collects the whole suite, which costs as much as a thousand tests. Importing
a test file must not open a connection or start a thread, which a fork would share or lose.
"""

import multiprocessing
import threading
from collections import deque
from multiprocessing.connection import Connection, wait

import pytest
from _pytest.runner import runtestprotocol

from tests import fork_server
from tests.scheduling import Schedule, SharedCpu


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--workers", type=int, default=0, metavar="N", help="Run N test files at a time")


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    options = session.config.option
    if options.workers < 2 or options.collectonly or session.testsfailed:
        return None
    assert threading.active_count() == 1, f"an import has started a thread: {threading.enumerate()}"
    Controller(session).run(options.workers)
    return True


class Controller:
    """Hands out files, and logs the results. A worker sends one test's reports, or None to request a file."""

    def __init__(self, session: pytest.Session) -> None:
        self._session = session
        self._schedule = Schedule(session.items)
        self._processes: dict[Connection, multiprocessing.Process] = {}
        self._pending: dict[Connection, deque[pytest.Item]] = {}

    def run(self, workers: int) -> None:
        try:
            for _ in range(min(workers, len(self._schedule.files))):
                self._fork()
            while self._processes:
                for channel in wait(self._processes):
                    self._receive(channel)
                if self._session.shouldfail:
                    raise self._session.Failed(self._session.shouldfail)
        finally:
            for channel in self._processes:
                channel.close()
            for process in self._processes.values():
                process.join()

    def _fork(self) -> None:
        ours, theirs = multiprocessing.Pipe()
        temporary = self._session.config._tmp_path_factory
        directory = temporary.mktemp("worker")

        def work() -> None:
            for channel in (ours, *self._processes):
                channel.close()
            temporary._basetemp = directory
            Worker(self._session, self._schedule, theirs).run()

        with theirs:
            process = multiprocessing.get_context("fork").Process(target=work)
            process.start()
        self._processes[ours], self._pending[ours] = process, deque()

    def _receive(self, channel: Connection) -> None:
        try:
            reports = channel.recv()
        except (EOFError, ConnectionError):
            self._on_exit(channel)
            return
        if reports is None:
            path = self._schedule.take(is_first_worker=channel is next(iter(self._processes)))
            self._pending[channel] += self._schedule.files.get(path, ())
            channel.send(path)
            return
        config, item = self._session.config, self._pending[channel].popleft()
        config.hook.pytest_runtest_logstart(nodeid=item.nodeid, location=reports[0]["location"])
        for data in reports:
            report = config.hook.pytest_report_from_serializable(config=config, data=data)
            config.hook.pytest_runtest_logreport(report=report)
        config.hook.pytest_runtest_logfinish(nodeid=item.nodeid, location=report.location)

    def _on_exit(self, channel: Connection) -> None:
        process, pending = self._processes.pop(channel), self._pending.pop(channel)
        channel.close()
        process.join()
        if pending or process.exitcode:
            place = f"in {pending[0].nodeid}" if pending else "outside a test"
            self._session.shouldfail = f"a worker exited with status {process.exitcode} {place}"


class Worker:
    """The plugin of a forked process."""

    def __init__(self, session: pytest.Session, schedule: Schedule, channel: Connection) -> None:
        self._session = session
        self._files = schedule.files
        self._channel = channel

    def run(self) -> None:
        config = self._session.config
        config.pluginmanager.register(self)
        config.pluginmanager.register(SharedCpu())
        # The files that capture the output are still those of the controller.
        capture = config.pluginmanager.getplugin("capturemanager")
        capture.stop_global_capturing()
        capture.start_global_capturing()
        capture.suspend_global_capture()
        try:
            items = self._request_file()
            while items:
                item = items.popleft()
                items = items or self._request_file()  # The next test decides which fixtures stay.
                config.hook.pytest_runtest_protocol(item=item, nextitem=items[0] if items else None)
        except (EOFError, ConnectionError, KeyboardInterrupt):
            raise SystemExit(pytest.ExitCode.INTERRUPTED) from None
        finally:
            self._session._setupstate.teardown_exact(None)
            fork_server.stop()
        assert not self._session.testsfailed, "a failure, as of a subtest, was not sent to the controller"

    def _request_file(self) -> deque[pytest.Item]:
        self._channel.send(None)
        return deque(self._files.get(self._channel.recv(), ()))

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> bool:
        serialize = item.config.hook.pytest_report_to_serializable
        reports = runtestprotocol(item, log=False, nextitem=nextitem)
        self._channel.send([serialize(config=item.config, report=report) for report in reports])
        return True
