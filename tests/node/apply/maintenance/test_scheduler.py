"""The scheduler of background jobs: order, deadlines and keyspace hooks."""

from types import SimpleNamespace
from unittest.mock import Mock

from kvorum.node.apply.maintenance.scheduler import TICK_S, BackgroundJob, Periodic, Scheduler


class RecordingJob(BackgroundJob):
    def __init__(self, log, deadline=float("inf")):
        self.log, self.deadline = log, deadline

    def due_at(self, now):
        return self.deadline

    def run_slice(self):
        self.log.append("slice")

    def on_keyspace_changed(self, keyspace, now):
        self.log.append("changed")

    def on_keyspace_deleted(self, keyspace):
        self.log.append("deleted")


def test_slices_run_every_time_and_before_the_periodic_tick():
    log = []
    scheduler = Scheduler([Periodic(log.append), RecordingJob(log)], Mock())
    for now in (0.0, TICK_S / 2, TICK_S):
        scheduler.run(now)
    assert log == ["slice", 0.0, "slice", "slice", TICK_S]


def test_next_run_is_due_at_the_earliest_deadline_or_tick():
    assert Scheduler([RecordingJob([], 0.2), RecordingJob([], 0.1)], Mock()).run(0.0) == 0.1
    assert Scheduler([RecordingJob([])], Mock()).run(0.0) == TICK_S


def test_job_that_needs_a_serving_member_does_not_tick_earlier():
    ticks, leadership = [], SimpleNamespace(is_serving=False)
    scheduler = Scheduler([Periodic(ticks.append, before_serving=False)], leadership)
    scheduler.run(0.0)
    leadership.is_serving = True
    scheduler.run(TICK_S)
    assert ticks == [TICK_S]


def test_catalog_change_reaches_jobs_as_change_or_deletion():
    log = []
    scheduler = Scheduler([RecordingJob(log)], Mock())
    for is_deleted in (False, True):
        scheduler.on_catalog_change(SimpleNamespace(is_deleted=is_deleted), 0.0)
    assert log == ["changed", "deleted"]
