"""When a member assumes that its clients may have moved to another."""

import pytest

from kvorum.node.front.outages import RECENT_S, Outages
from kvorum.node.processes.event_loop import TICK_S
from tests.fakes import Clock


@pytest.mark.parametrize("cause", ["hang", "no leader"])
@pytest.mark.parametrize(("duration_s", "is_outage"), [(0.5, False), (1.5, True), (60, True)])
def test_only_a_long_interruption_counts_and_only_for_a_while(cause, duration_s, is_outage):
    clock, has_leader, hung_s = Clock(), False, 0
    outages = Outages(lambda: clock.time() + hung_s)

    def tick():
        outages.update(has_leader=has_leader)
        clock.call_later(TICK_S, tick)

    tick()
    clock.advance(5)
    has_leader = True
    clock.advance(1)
    assert not outages.is_recent()
    if cause == "hang":
        hung_s = duration_s
    else:
        has_leader = False
        clock.advance(duration_s)
        has_leader = True
    assert outages.is_recent() == is_outage
    clock.advance(RECENT_S)
    assert outages.is_recent() == is_outage
    clock.advance(1)
    assert not outages.is_recent()
