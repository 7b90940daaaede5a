"""Delivery of entries to apply, and detection of a stalled apply process."""

from typing import cast

from kvorum.node.apply.loop import PROGRESS_INTERVAL_S
from kvorum.node.links.frames import Process
from kvorum.node.links.link import Streams
from kvorum.node.links.shared_indexes import SharedIndexes
from kvorum.node.raft.delivery import Delivery
from tests.node.apply.fakes import FakeLinks, MonotonicClock
from tests.node.raft.simulated_disk import SimulatedDisk
from tests.node.raft.wal_logs import create, entry


def test_apply_is_not_considered_stalled_between_regular_progress_reports(disk: SimulatedDisk) -> None:
    """Under steady load some entries are always in flight, and progress is reported ten times a second."""
    clock = MonotonicClock()
    with create(disk) as log:
        delivery = Delivery(cast(Streams, FakeLinks(Process.RAFT, 1 << 30)), log, clock, SharedIndexes())
        delivery.start(0)
        for index in range(1, 100):
            log.append([entry(index)])
            delivery.deliver([entry(index)])
            clock.now_s += PROGRESS_INTERVAL_S / 3
            assert not delivery.is_stalled(PROGRESS_INTERVAL_S / 2)
            if index % 3 == 0:
                delivery.on_progress(index - 1)
        clock.now_s += 1.0
        assert delivery.is_stalled(1.0)
