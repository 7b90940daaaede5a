"""The event loops on virtual time."""

import asyncio
import time

import pytest

from tests import virtual_time
from tests.virtual_time import LOOPS, clock, run

pytestmark = pytest.mark.parametrize("loop", LOOPS)


def test_pause_does_not_expire_a_timeout(loop):
    async def test():
        started_at = time.monotonic()
        async with asyncio.timeout(0.02):
            time.sleep(0.03)
            assert time.monotonic() == started_at
            await asyncio.sleep(0.002)

    run(test, loop)


def test_advance_fires_the_due_timers_in_order(loop):
    async def test():
        fired = []
        timers = {
            hours: asyncio.get_running_loop().call_later(hours * 3600, fired.append, hours) for hours in (3, 1, 5, 2)
        }
        timers[2].cancel()
        clock.advance(4 * 3600)
        await asyncio.sleep(0.002)
        return fired

    assert run(test, loop) == [1, 3]


def test_hanging_test_fails_and_the_real_clock_is_restored(loop, monkeypatch):
    monkeypatch.setattr(virtual_time, "DEADLINE_S", 0)
    real_monotonic = time.monotonic
    with pytest.raises(TimeoutError):
        run(asyncio.Event().wait, loop)
    assert time.monotonic is real_monotonic
