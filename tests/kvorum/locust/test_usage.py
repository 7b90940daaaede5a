"""The pace of users, their achieved rate, and the end of a warm-up."""

import math
from dataclasses import dataclass

import pytest

from kvorum.locust.pace import Pace
from kvorum.locust.usage import TaskMeter, combine
from kvorum.locust.warm_up import StartingUsers


class Writer:
    pass


class Watcher:
    pass


def usage_of(users, rate, tasks, seconds):
    meter = TaskMeter(0)
    for _ in range(users):
        meter.on_user_started(Writer, rate, 0)
    meter.on_user_started(Watcher, rate, 0)
    for _ in range(tasks):
        meter.on_paced_task(Writer)
    return meter.usage(seconds)


@pytest.mark.parametrize(
    ("users", "rate", "tasks", "seconds", "falls_short"),
    [
        pytest.param(100, 100, 1272, 10, True, id="overloaded"),
        pytest.param(100, 100, 850_000, 100, True, id="steadily-slow"),
        pytest.param(100, 100, 950_000, 100, False, id="briefly-stalled"),
        pytest.param(10, 10, 110, 2, False, id="slow-connections"),
        pytest.param(10, 0.15, 10, 10, False, id="rare-tasks"),
    ],
)
def test_only_an_unexplained_large_shortfall_counts(users, rate, tasks, seconds, falls_short):
    usage = usage_of(users, rate, tasks, seconds)
    assert usage.requested_rate == pytest.approx(users * rate)
    assert usage.falls_short(0.9) == falls_short
    assert not usage.falls_short(0)


def test_rates_of_processes_add_up():
    usage = combine([usage_of(50, 100, 636, 10)._replace(saturation=0.5), usage_of(50, 100, 636, 10)])
    assert usage.rate_text == "127 of 10,000 requested tasks per second (1%)"
    assert (usage.started_users, usage.saturation) == (102, 0.5)


def test_tasks_are_requested_only_while_a_user_runs_and_a_stall_after_a_reset_counts():
    meter = TaskMeter(0)
    meter.on_user_started(Writer, 10, 0)
    meter.on_user_started(Writer, 10, 4)
    meter.on_paced_task(Writer)
    meter.on_user_stopped(Writer, 10, 6)
    assert meter.usage(10).requested_rate == 12
    meter.reset(10)
    usage = meter.usage(11)
    assert (usage.requested_rate, usage.achieved_rate, usage.running_users) == (10, 0, 1)
    assert usage.falls_short(0.9)


def test_pace_keeps_its_phase_and_does_not_make_up_for_a_stall_of_the_generator():
    pace = Pace(0.5, now=0, phase=0.75)
    assert [pace.wait_s(now) for now in (0.5, 3, 20, 20.5)] == [2, 1.5, 0, 1.5]


@dataclass(eq=False)
class Calls:
    calls_begun: int = 0
    calls_ended: int = 0


@pytest.mark.parametrize(
    ("counts", "max_polls", "polls"),
    [
        pytest.param(lambda poll: (1, int(poll > 50)), 10, 53, id="watcher-with-a-slow-connection"),
        pytest.param(lambda poll: (min(poll, 80),) * 2, math.inf, 83, id="many-first-lists"),
        pytest.param(lambda poll: (poll + 1, poll), 10, 10, id="endless-task"),
        pytest.param(lambda poll: (0, 0), 10, 3, id="no-calls"),
    ],
)
def test_user_in_its_first_task_has_started_once_it_is_idle_or_out_of_time(counts, max_polls, polls):
    users, user = StartingUsers(), Calls()
    users.add(user, max_polls)
    for poll in range(1, polls + 1):
        assert users
        user.calls_begun, user.calls_ended = counts(poll)
        users.poll()
    assert not users


def paced_latencies(frozen_at=0.0, frozen_s=0.0, paused_s=0.0):
    """A user's latencies in 40 s at 10 tasks a second. Either the cluster freezes, or the generator pauses."""
    pace, now, latencies = Pace(10, now=0, phase=0.5), 0.0, []
    while now < 40:
        pace.on_call_begun(now)
        began_at, thawed_at = now, frozen_at + frozen_s
        now = (thawed_at if frozen_at <= now < thawed_at else now) + 0.01
        if now > 40:
            return sorted([*latencies, pace.late_s + now - began_at, *pace.missed_waits_s(40)])
        pace.on_call_ended(now)
        latencies.append(pace.late_s + now - began_at)
        now += pace.wait_s(now) + paused_s * (len(latencies) == 100)
    return sorted(latencies)


@pytest.mark.parametrize("frozen_at", [10.05, 38.05])
def test_frozen_cluster_delays_every_task_that_was_due_meanwhile(frozen_at):
    latencies = paced_latencies(frozen_at, frozen_s=2)
    assert len(latencies) == pytest.approx(400, abs=2)
    assert 1.4 < latencies[int(0.99 * len(latencies))] < 2 and latencies[300] == pytest.approx(0.01)


def test_pause_of_the_generator_lowers_the_rate_and_raises_no_latency():
    latencies = paced_latencies(paused_s=2)
    assert len(latencies) == pytest.approx(380, abs=2) and latencies[-1] == pytest.approx(0.01)


def test_slow_first_task_delays_no_other():
    assert paced_latencies(frozen_at=0, frozen_s=2)[-2] == pytest.approx(0.01)
