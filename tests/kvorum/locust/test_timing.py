"""The shared clock, event delays and saturation."""

import pytest

from kvorum.locust.timing import EventDelays, Saturation, SharedClock, Stalls


class Link:
    """A worker's clock, whose master is `offset_s` ahead."""

    def __init__(self, offset_s):
        self.now, self.offset_s = 100.0, offset_s
        self.clock = SharedClock(lambda: self.now)

    def round_trip(self, there_s, back_s):
        sent_at = self.now
        self.now += there_s + back_s
        self.clock.on_reply(sent_at, sent_at + there_s + self.offset_s)

    @property
    def error_s(self):
        return abs(self.clock.now() - self.now - self.offset_s)


@pytest.mark.parametrize("offset_s", [-3600.0, 0.0, 3600.0])
def test_shared_clock_uses_the_fastest_round_trip(offset_s):
    link = Link(offset_s)
    for there_s, back_s in ((0.5, 0.001), (0.001, 0.001), (0.001, 0.9)):
        link.round_trip(there_s, back_s)
    assert link.error_s < 1e-6


def test_shared_clock_follows_drift_although_later_round_trips_are_slower():
    link = Link(5.0)
    link.round_trip(0.0001, 0.0001)
    for _ in range(3600):
        link.now += 1
        link.offset_s += 50e-6
        link.round_trip(0.001, 0.001)
    assert link.error_s < 0.001


@pytest.fixture
def reported():
    return []


@pytest.fixture
def delays(reported):
    return EventDelays(lambda name, delay_s, _size: reported.append((name, delay_s)))


def test_event_delay_is_the_same_whether_write_or_event_is_known_first(delays, reported):
    delays.on_event("early", 7, 12.0, 0)
    assert reported == []
    delays.on_write(7, 10.0)
    delays.on_event("late", 7, 12.0, 0)
    delays.expire()
    assert reported == [("early", 2.0), ("late", 2.0)]


def test_event_of_unknown_write_is_reported_without_delay_after_a_timeout(delays, reported):
    delays.on_event("first", 7, 0.0, 0)
    delays.on_event("second", 8, EventDelays.MAX_WAIT_S + 1, 0)
    assert reported == [("first", None)]
    delays.expire()
    assert reported == [("first", None), ("second", None)]


def test_event_of_a_dropped_write_gets_a_lower_bound_of_its_delay(delays, reported, monkeypatch):
    monkeypatch.setattr(EventDelays, "MAX_WRITES", 2)
    for revision in (1, 2, 3, 4):
        delays.on_write(revision, float(revision))
    for revision in (1, 2, 3):
        delays.on_event(revision, revision, 10.0, 0)
    assert reported == [(1, 8.0), (2, 8.0), (3, 7.0)]


@pytest.mark.parametrize(
    ("elapsed_s", "cpu_s", "fraction"), [(0.1, 0.05, 0.0), (0.1, 0.095, 0.5), (0.3, 0.01, 0.75)], ids=str
)
def test_saturation_counts_busy_and_late_intervals(elapsed_s, cpu_s, fraction):
    saturation = Saturation()
    saturation.on_timer(0.1, 0.0)
    saturation.on_timer(elapsed_s, cpu_s)
    assert saturation.fraction == pytest.approx(fraction)


IDLE, BUSY = (0.01, 0.001), (0.01, 0.01)


@pytest.mark.parametrize(
    ("samples", "p99_s"),
    [
        pytest.param([IDLE] * 1000, 0, id="idle"),
        pytest.param(([BUSY] * 6 + [IDLE] * 4) * 100, 0.06, id="bursts"),
        pytest.param([BUSY] * 6 + [IDLE] * 1000, 0, id="one-short-burst"),
        pytest.param([(0.31, 0.0)] + [IDLE] * 1000, 0.3, id="paused"),
        pytest.param([BUSY] * 100, 1, id="never-idle"),
    ],
)
def test_stalls_count_once_they_fill_a_hundredth_of_the_time(samples, p99_s):
    stalls = Stalls()
    for sample in samples:
        stalls.on_timer(*sample)
    assert stalls.p99_s == pytest.approx(p99_s)
