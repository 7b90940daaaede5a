"""The Raft core's timer on virtual time, and the states in which the driver lets it pause."""

from contextlib import closing

import pytest

from kvorum.node.raft.ticker import Ticker
from tests.fakes import Clock
from tests.node.raft.driver_group import MEMBERS, A, Group, proposal


class Subject:
    def __init__(self, *, is_busy):
        self.clock = Clock()
        self.is_busy = is_busy
        self.ticks = []
        self.delays = []
        self.ticker = Ticker(0.1, self.clock.time, self.clock.call_later, self._tick, self.delays.append)

    def _tick(self):
        self.ticks.append(round(self.clock.now, 3))
        return self.is_busy


def test_running_ticker_ticks_once_per_interval_whatever_its_inputs():
    subject = Subject(is_busy=True)
    for _ in range(6):
        subject.ticker.resume()
        subject.ticker.tick_if_paused()
        subject.clock.advance(0.05)
    assert subject.ticks == [0.1, 0.2, 0.3]


def test_late_tick_is_reported_and_missed_ticks_are_skipped():
    subject = Subject(is_busy=True)
    subject.clock.jump(1.0)
    subject.clock.advance(0.2)
    assert subject.ticks == [1.0, 1.1, 1.2]
    assert subject.delays == [pytest.approx(0.9)]


def test_paused_ticker_ticks_only_with_the_slower_timer():
    subject = Subject(is_busy=False)
    subject.clock.advance(5)
    subject.ticker.tick_if_paused()
    assert subject.ticks == [0.1, 5]
    assert not subject.clock.running


@pytest.mark.parametrize(
    ("wake", "expected"), [(Ticker.resume, [0.1, 5.1, 5.2]), (Ticker.tick_if_paused, [0.1, 5, 5.1, 5.2])]
)
def test_pause_ends_without_a_late_tick(wake, expected):
    subject = Subject(is_busy=False)
    subject.clock.advance(5)
    subject.is_busy = True
    wake(subject.ticker)
    subject.clock.advance(0.2)
    assert subject.ticks == expected
    assert subject.delays == []


@pytest.mark.parametrize("is_busy", [False, True])
def test_stopped_ticker_never_ticks_again(is_busy):
    subject = Subject(is_busy=is_busy)
    subject.clock.advance(0.1)
    subject.ticker.stop()
    subject.ticker.resume()
    subject.ticker.tick_if_paused()
    subject.clock.advance(1)
    assert subject.ticks == [0.1]


def test_members_with_peers_always_need_frequent_ticks(tmp_path):
    with closing(Group(tmp_path)) as group:
        group.elect(A)
        group.tick(3)
        assert all(group[member].driver.needs_frequent_ticks for member in MEMBERS)


def test_cluster_of_one_needs_frequent_ticks_until_its_entries_are_applied(tmp_path):
    with closing(Group(tmp_path, initial_members=(A,))) as group:
        member = group.elect(A)
        assert not member.driver.needs_frequent_ticks
        member.propose(proposal())
        group.tick(stalled=[A])
        assert member.driver.needs_frequent_ticks
        group.tick()
        assert not member.driver.needs_frequent_ticks
