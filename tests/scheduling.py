"""Keeps all cores busy in a parallel run.

Live tests often wait, and have deadlines. Other tests only compute, on simulated clocks. So one worker begins with
those, in the CPU time that the live tests of the other workers leave idle. It runs the long ones at a low priority.
"""

import os
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kvorum.base.runtime.malloc import tune_malloc
from kvorum.embed import process_group
from tests.tiers import is_long, may_start_processes

NICENESS = 4
"""Four tenths of a normal share. With much less, these tests would finish last, on one core."""


class Schedule:
    """The tests by file, and the order in which workers take the files."""

    def __init__(self, items: list[pytest.Item]) -> None:
        self.files: defaultdict[Path, list[pytest.Item]] = defaultdict(list)
        for item in items:
            self.files[item.path].append(item)
        # Live files stay in order, because those of a folder share their servers.
        self._live = [
            path for path, tests in self.files.items() if not is_long(path) and any(map(may_start_processes, tests))
        ]
        # The last files are short, so that all workers finish together.
        self._computing = sorted(
            self.files.keys() - self._live, key=lambda path: (not is_long(path), -len(self.files[path]), path)
        )

    def take(self, *, is_first_worker: bool) -> Path | None:
        queue = (self._computing or self._live) if is_first_worker else (self._live or self._computing)
        return queue.pop(0) if queue else None


class SharedCpu:
    """The plugin of a process that runs tests beside others."""

    def pytest_configure(self) -> None:
        # A poll often sends a request to each member. While one test waits, the others have a use for that CPU time.
        process_group.POLL_S, process_group.POLL_SHARE, process_group.MAX_POLL_S = 0.015, 0.12, 0.25
        tune_malloc()  # Otherwise the kernel maps and zeroes each large buffer again.

    @pytest.hookimpl(tryfirst=True)
    def pytest_pyfunc_call(self, pyfuncitem: pytest.Function) -> object:
        if not is_long(pyfuncitem.path) or threading.current_thread() is not threading.main_thread():
            return None
        # On Linux, niceness belongs to a thread and is inherited by its children. Only root could undo it.
        with ThreadPoolExecutor(1, initializer=os.nice, initargs=(NICENESS,)) as thread:
            return thread.submit(pyfuncitem.ihook.pytest_pyfunc_call, pyfuncitem=pyfuncitem).result()
