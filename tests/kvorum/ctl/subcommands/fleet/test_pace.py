"""The timers of a renderer and its reports, on virtual time."""

import asyncio
from itertools import pairwise

import pytest

from kvorum import Busy
from kvorum.base.backoff import Backoff
from kvorum.client.recipes.rollout import Report, decode_report
from kvorum.ctl.subcommands.fleet import reporter
from kvorum.ctl.subcommands.fleet.pauses import wait_until_quiet
from kvorum.tools.log import Log
from tests import virtual_time


@pytest.mark.parametrize(("changes", "rendered_at"), [(0, 0.1), (4, 0.26), (100, 0.5)])
def test_burst_of_changes_ends_after_a_pause_or_a_bounded_delay(changes, rendered_at):
    async def main():
        loop, changed = asyncio.get_running_loop(), asyncio.Event()
        started = loop.time()
        for number in range(changes):
            loop.call_later(0.04 * (number + 1), changed.set)
        await wait_until_quiet(changed, 0.1)
        return loop.time() - started

    assert virtual_time.run(main) == pytest.approx(rendered_at, abs=0.01)


SECOND = 0.01
"""A report's second is this long here, because the virtual clock passes each millisecond."""


class Writes:
    """A client and its registration, which record when each report is sent."""

    def __init__(self, rejected_until):
        self.rejected_until, self.sent = rejected_until, []

    def register(self, _key, value, **_options):
        self.first = value
        return self

    async def open(self):
        await self.update(self.first)
        return self

    async def update(self, value):
        self.sent.append(((asyncio.get_running_loop().time() - self.started) / SECOND, decode_report(value).error))
        if self.sent[-1][0] < self.rejected_until:
            raise Busy("rate limit")


@pytest.fixture(autouse=True)
def scaled_intervals(monkeypatch):
    monkeypatch.setattr(reporter, "INTERVAL_S", reporter.INTERVAL_S * SECOND)
    monkeypatch.setattr(reporter, "BACKOFF", Backoff(*(seconds * SECOND for seconds in reporter.BACKOFF)))


def reports_sent(seconds, rejected_until=0):
    async def main():
        writes.started = asyncio.get_running_loop().time()
        sender = reporter.Reporter(writes, b"key", 60, Log(lambda _kind, _text: None))
        running = asyncio.create_task(sender.run())
        for second in range(rejected_until + 190):
            sender.submit(Report({}, str(min(second, seconds))))
            await asyncio.sleep(SECOND)
        running.cancel()

    writes = Writes(rejected_until)
    virtual_time.run(main)
    return writes.sent


@pytest.mark.slow
def test_only_the_latest_report_is_sent_every_ten_seconds_and_none_while_idle():
    sent = reports_sent(25)
    assert [at for at, _ in sent] == pytest.approx([0, 10, 20, 30], abs=1) and sent[-1][1] == "25"


@pytest.mark.slow
def test_rejected_report_backs_off_and_arrives_later():
    sent = reports_sent(5, rejected_until=160)
    pauses = [later - earlier for (earlier, _), (later, _) in pairwise(sent)]
    assert min(pauses) >= 10 and pauses[3] >= 80
    assert sent[-2][0] < 160 <= sent[-1][0] and sent[-1][1] == "5"
