"""The simulated network reveals nothing that follows a member's sync before that sync has ended."""

from unittest.mock import Mock

import pytest

from tests.sim.clock import Scheduler
from tests.sim.network import Endpoint, Network

SURVIVOR, REMOVED = 1, 2
SYNC_S = 0.2


def start(network, member):
    endpoint = Endpoint(network, member, Mock(post=lambda work: work()), lambda time_s: time_s, (), Mock())
    endpoint.handlers = Mock()
    network.join(endpoint)
    return endpoint


@pytest.mark.parametrize("dies_at_s", [0.15, SYNC_S + 1e-5], ids=["during the sync", "while the report is in flight"])
@pytest.mark.parametrize("meanwhile", ["nothing", "message", "restart", "heal"])
def test_removal_is_reported_only_after_the_sync_that_precedes_it(meanwhile, dies_at_s):
    scheduler = Scheduler(1)
    network = Network(scheduler)
    survivor, removed = start(network, SURVIVOR), start(network, REMOVED)
    scheduler.elapsed_s = SYNC_S
    survivor.set_members({}, {REMOVED})
    scheduler.elapsed_s = 0.0
    scheduler.call_at(dies_at_s, lambda: network.leave(survivor))

    scheduler.run_until(0.1)
    if meanwhile == "message":
        survivor.on_batch(REMOVED, b"")
    elif meanwhile == "restart":
        network.leave(removed)
        removed = start(network, REMOVED)
    elif meanwhile == "heal":
        network.heal()
    scheduler.run_until(SYNC_S)
    assert not removed.handlers.on_removed.called

    scheduler.run_until(1.0)
    assert removed.handlers.on_removed.called == (dies_at_s > SYNC_S)
