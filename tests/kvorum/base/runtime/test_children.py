"""How a supervisor reaps its children and receives signals."""

import signal
import subprocess
import sys

import pytest

from kvorum.base.runtime.children import Children
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

SCRIPT = """
import os
from kvorum.base.runtime.children import Children
from kvorum.base.runtime.fork import ForkedProcess

if (orphan := os.fork()) == 0:
    os._exit(0)
children = Children()
with children.supervising(()):
    children.start("own", lambda _fd: ForkedProcess(os._exit, (7,), "own", ()))
    for pid in (orphan, children.running["own"].pid):
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    real_getpid, os.getpid = os.getpid, lambda: 1
    assert children.poll(0).exited == ["own"]
    os.getpid = real_getpid
    assert children.reap("own") == 7
    assert not os.path.exists(f"/proc/{orphan}")
"""


def test_first_process_reaps_an_inherited_child_and_keeps_the_status_of_its_own() -> None:
    subprocess.run([sys.executable, "-c", SCRIPT], check=True, timeout=DEADLINE_S)


def test_signal_after_the_last_poll_is_reported() -> None:
    children = Children()
    with children.supervising([signal.SIGUSR1]):
        assert children.poll(0).signals == b""
        signal.raise_signal(signal.SIGUSR1)
    assert list(children.late_signals) == [signal.SIGUSR1]
