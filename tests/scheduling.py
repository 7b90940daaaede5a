"""Keeps all cores busy in a parallel run.

Live tests often wait, and have deadlines. Long tests only compute, on simulated clocks. So one worker runs all long
tests at a low priority, in the CPU time that the live tests of the other workers leave idle.
"""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from xdist.scheduler import LoadFileScheduling

from kvorum.embed import process_group
from tests.tiers import ROOT, is_long, may_start_processes

NICENESS = 4
"""Four tenths of a normal share. With much less, these tests would finish last, on one core."""


class LongTestsTogether(LoadFileScheduling):
    def _split_scope(self, nodeid: str) -> str:
        file = super()._split_scope(nodeid)
        return "long" if is_long(ROOT / file) else file


class Controller:
    """The plugin of the process that distributes the tests."""

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_make_scheduler(self, config: pytest.Config, log) -> LoadFileScheduling | None:
        return LongTestsTogether(config, log) if config.getvalue("dist") == "loadfile" else None


class Worker:
    """The plugin of a process that runs tests."""

    def pytest_configure(self) -> None:
        # A poll often sends a request to each member. While one test waits, the others have a use for that CPU time.
        process_group.POLL_S, process_group.POLL_SHARE, process_group.MAX_POLL_S = 0.01, 0.08, 0.15

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        # Workers take the next file in this order. The last ones are short, so that none waits for another's.
        live_files = {item.path for item in items if may_start_processes(item)}
        items.sort(key=lambda item: 0 if is_long(item.path) else 1 if item.path in live_files else 2)

    @pytest.hookimpl(tryfirst=True)
    def pytest_pyfunc_call(self, pyfuncitem: pytest.Function) -> object:
        if not is_long(pyfuncitem.path) or threading.current_thread() is not threading.main_thread():
            return None
        # On Linux, niceness belongs to a thread and is inherited by its children. Only root could undo it.
        with ThreadPoolExecutor(1, initializer=os.nice, initargs=(NICENESS,)) as thread:
            return thread.submit(pyfuncitem.ihook.pytest_pyfunc_call, pyfuncitem=pyfuncitem).result()
