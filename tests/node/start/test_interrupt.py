"""A stop signal ends a wait at start-up, wherever the interpreter runs its handler."""

import subprocess
import sys

import pytest

from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

SCRIPT = """
import asyncio, signal, time
from kvorum.node.start.interrupt import Interrupted, interruptible

class SignalsInFinalizer:
    def __del__(self):
        signal.raise_signal(signal.SIGTERM)

async def wait_in_loop():
    SignalsInFinalizer()
    await asyncio.Event().wait()

async def lose_wake_up():
    future = asyncio.get_running_loop().create_future()
    def wake_up():
        signal.raise_signal(signal.SIGTERM)
        future.set_result(None)
    asyncio.get_running_loop().call_soon(wake_up)
    try:
        await future
    finally:
        assert not future.cancelled(), "the signal interrupted a callback"

try:
    with interruptible({repeat_s}):
        {block}
except Interrupted as stop:
    assert stop.signal == signal.SIGTERM
else:
    raise AssertionError("the signal was lost")
assert signal.getitimer(signal.ITIMER_REAL) == (0, 0)
assert signal.getsignal(signal.SIGTERM) == signal.getsignal(signal.SIGALRM) == signal.SIG_DFL
"""


@pytest.mark.parametrize(
    ("block", "repeat_s"),
    [
        pytest.param("signal.raise_signal(signal.SIGTERM); time.sleep(3600)", 3600, id="blocking"),
        pytest.param("SignalsInFinalizer(); time.sleep(3600)", 0.5, id="finalizer before a blocking wait"),
        pytest.param("SignalsInFinalizer()", 3600, id="finalizer at the end"),
        pytest.param("asyncio.run(wait_in_loop())", 3600, id="finalizer in a loop"),
        pytest.param("asyncio.run(lose_wake_up())", 3600, id="callback of a loop"),
    ],
)
def test_stop_signal_ends_the_wait(block, repeat_s):
    script = SCRIPT.format(block=block, repeat_s=repeat_s)
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=DEADLINE_S)
    assert result.returncode == 0 and "AssertionError" not in result.stderr, result.stderr
