"""Keeps all cores busy in a parallel run.

Live tests often wait, and have deadlines. Long tests only compute, on simulated clocks. So one worker runs all long
tests at a low priority, in the CPU time that the live tests of the other workers leave idle.
"""

import os
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum.base.runtime.malloc import tune_malloc
from kvorum.embed import process_group
from tests.tiers import is_long, may_start_processes

NICENESS = 4
"""Four tenths of a normal share. With much less, these tests would finish last, on one core."""


def batches_of(items: list[pytest.Item]) -> list[list[pytest.Item]]:
    """Each file's tests, in the order in which workers take them. The last are short, so that all finish together."""
    batches = defaultdict(list)
    for item in items:
        batches["long" if is_long(item.path) else item.path].append(item)
    return sorted(batches.values(), key=_rank)


def _rank(batch: list[pytest.Item]) -> tuple[int, int]:
    if is_long(batch[0].path):
        return 0, 0
    # Live files stay in order, because those of a folder share their servers.
    return (1, 0) if any(map(may_start_processes, batch)) else (2, -len(batch))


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
