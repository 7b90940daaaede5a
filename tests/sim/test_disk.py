"""The simulated disk agrees with the simulated network about the moment of a member's death."""

from unittest.mock import Mock

import pytest

from kvorum.node.raft.wal.log import WriteAheadLog
from tests.sim.clock import Scheduler
from tests.sim.disk import LogThreads, MemberDisk


@pytest.mark.parametrize(("dies_after_s", "is_durable"), [(0.009, False), (0.01, True), (0.02, True)])
def test_inline_sync_is_durable_if_it_ends_before_another_process_crashes(monkeypatch, dies_after_s, is_durable):
    scheduler, log, effect = Scheduler(1), Mock(), Mock()
    disk = MemberDisk(scheduler)
    monkeypatch.setattr(disk, "draw_sync_duration_s", lambda: 0.01)
    monkeypatch.setattr(WriteAheadLog, "sync", lambda _log: disk.log.deferred.append(effect))
    LogThreads(log, disk, Mock(), scheduler, Mock())
    log.sync()
    scheduler.elapsed_s = dies_after_s  # in an iteration that began together with raft's
    disk.on_member_death(power_lost=True)
    assert effect.called == is_durable
