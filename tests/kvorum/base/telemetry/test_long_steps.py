"""The longest step of a process and its warning, on virtual time."""

import pytest

from kvorum.base.telemetry.long_steps import LOG_INTERVAL_S, PERIOD_S, TickDelay
from kvorum.base.tenancy.time_slices import TimeShare, TimeSlices
from tests.long_steps import observed_steps


@pytest.fixture
def steps(monkeypatch):
    return observed_steps(monkeypatch)


def test_longest_step_is_reported_for_one_to_two_periods(steps):
    assert steps.longest_s() == 0
    steps.time = PERIOD_S - 1
    steps.record(0.05)
    steps.record(0.01)
    steps.time += PERIOD_S
    steps.record(0.02)
    assert steps.longest_s() == 0.05
    steps.time += 1
    assert steps.longest_s() == 0.02
    steps.time += PERIOD_S
    assert (steps.longest_s(), steps.lines) == (0, [])


def test_long_steps_are_logged_at_a_limited_rate_and_the_others_counted(steps):
    for took_s in (0.1, 0.2, 0.3, 0.4):
        steps.record(took_s)
    steps.time += LOG_INTERVAL_S
    steps.record(0.5)
    assert [(line["took"], line["unlogged"]) for line in steps.lines] == [("0.200s", 0), ("0.500s", 2)]


def test_cause_belongs_to_one_step_and_the_innermost_part_names_it(steps):
    steps.attribute(keyspace="earlier")
    steps.record(0.06)
    steps.attribute(request="range")
    steps.attribute(request="long read", keyspace="a")
    steps.record(0.2)
    assert steps.lines == [{"process": "test", "took": "0.200s", "request": "range", "keyspace": "a", "unlogged": 0}]


def test_late_tick_is_a_step_unless_a_recorded_one_explains_it(steps):
    delay = TickDelay(steps, 0.5)
    for now in (0, 0.55, 1.35):
        delay.tick(now)
    assert steps.longest_s() == pytest.approx(0.3)
    steps.time += LOG_INTERVAL_S
    delay.tick(2.05)
    assert len(steps.lines) == 1


def test_long_slice_of_a_tenant_names_it(steps):
    soon = []
    share = TimeShare(TimeSlices(soon.append, lambda: steps.time), tenant="a")
    share.defer(lambda: setattr(steps, "time", steps.time + 0.25))
    soon.pop()()
    assert steps.lines == [{"process": "test", "took": "0.250s", "tenant": "a", "unlogged": 0}]
