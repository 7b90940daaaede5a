"""A catch-up runs at the pace of its readers: nothing is read in vain, and no reader delays another."""

import pytest

from kvorum.node.watch import catchup
from kvorum.node.watch.catchup import SLICE_BYTES
from tests.node.watch.assembly import World, revisions

VALUE = bytes(50_000)
SLICES = 10


def world_with_history(**options):
    world = World(ring_bytes=0, **options)
    for _ in range(SLICES * (SLICE_BYTES // len(VALUE) + 1)):
        world.put(value=VALUE)
    world.run()
    return world


def all_revisions(world):
    return list(range(2, world.store.revision + 1))


@pytest.mark.slow
def test_slow_reader_has_each_slice_read_once():
    world = world_with_history()
    client = world.fronts[0].open(mark_bytes=256 << 10)
    client.create(start_revision=2)
    for _ in range(2 * SLICES):
        world.run()
        client.read()
    assert revisions(client.take()) == all_revisions(world)
    assert world.store.reads == SLICES


@pytest.mark.slow
def test_readers_that_keep_up_share_one_scan_and_a_stalled_one_delays_none():
    world = world_with_history()
    stalled, *clients = [world.fronts[0].open(mark_bytes=size) for size in (1000, 1 << 30, 1 << 30, 1 << 30)]
    for client in (stalled, *clients):
        client.create(start_revision=2)
    world.run()
    assert all(revisions(client.take()) == all_revisions(world) for client in clients)
    assert world.store.reads == SLICES and world.registry.unsynced_count == 0


@pytest.mark.slow
def test_hung_front_delays_no_other_front():
    world = world_with_history(fronts=2)
    hung, client = (front.open(mark_bytes=1 << 30) for front in world.fronts)
    for each, front in zip((hung, client), world.fronts, strict=True):
        each.create(start_revision=2)
        front.flush()
    for _ in range(10 * SLICES):
        world.step_watch()
        world.step_apply()
        world.step_front(1)
    assert revisions(client.take()) == all_revisions(world)
    assert len(world.fronts[0].deliveries_link.frames) <= 2 and world.registry.unsynced_count == 1
    world.run()
    assert revisions(hung.take()) == all_revisions(world)


@pytest.mark.slow
def test_watcher_becomes_live_although_each_round_trip_brings_a_large_slice():
    world = world_with_history()
    world.registry.resize(8 << 20)
    client = world.fronts[0].open(mark_bytes=1 << 30)
    client.create(start_revision=2)
    for _ in range(10 * SLICES):
        world.put(value=VALUE)
        world.put(value=VALUE)
        world.step_front()
        world.step_apply()
        world.step_watch()
    assert world.registry.unsynced_count == 0
    world.run()
    assert revisions(client.take()) == all_revisions(world)


@pytest.mark.slow
def test_watchers_far_apart_on_one_range_each_get_their_own_revisions_and_then_share_the_scan(monkeypatch):
    monkeypatch.setattr(catchup, "MAX_REVISIONS", 30)
    world = world_with_history()
    clients = {start: world.fronts[0].open(mark_bytes=1 << 30) for start in (2, 150, 155)}
    for start, client in clients.items():
        client.create(start_revision=start)
    world.run()
    assert all(revisions(client.take()) == all_revisions(world)[start - 2 :] for start, client in clients.items())
    assert world.store.reads == SLICES
