"""When a member assumes that its clients may have moved to another."""

import pytest

from kvorum.node.front.outages import RECENT_S, Outages
from tests.fakes import Clock


@pytest.mark.parametrize("cause", ["hang", "no leader"])
@pytest.mark.parametrize(("duration_s", "is_outage"), [(0.5, False), (1.5, True), (60, True)])
def test_only_a_long_interruption_counts_and_only_for_a_while(cause, duration_s, is_outage):
    clock, has_leader, hung_s = Clock(), False, 0
    outages = Outages(lambda: has_leader, lambda: clock.time() + hung_s, clock.call_later)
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


def test_hang_right_after_the_first_election_counts():
    clock, has_leader, hung_s = Clock(), False, 0
    outages = Outages(lambda: has_leader, lambda: clock.time() + hung_s, clock.call_later)
    has_leader = True
    outages.update()
    hung_s = 2
    assert outages.is_recent()
