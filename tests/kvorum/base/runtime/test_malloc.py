"""Memory that a burst has used goes back to the kernel."""

import subprocess
import sys

import pytest

from loadtest.harness import processes
from loadtest.harness.launcher import wait_until
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

BURST = """
from kvorum.base.runtime import malloc
malloc.TRIM_INTERVAL_S = 0.05
malloc.tune_malloc()
buffers = [b"x" * (1 << 20) for _ in range(200)]
del buffers[:-1]
print(flush=True)
input()
"""


def test_freed_heap_below_a_live_allocation_is_returned_to_the_kernel() -> None:
    with subprocess.Popen([sys.executable, "-c", BURST], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline()
        wait_until(lambda: processes.pss_bytes(process.pid) < 50 << 20, "the memory to be returned", DEADLINE_S)
        process.communicate(b"\n")
    assert process.returncode == 0
