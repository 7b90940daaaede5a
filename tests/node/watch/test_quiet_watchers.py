"""Large events of one range do not make the watchers of another fall behind, or keep them there."""

import pytest

from kvorum.base.runtime.memory import shares
from kvorum.node.apply import event_feed
from tests.node.watch.assembly import World, create_watch, revisions

LARGE = bytes(100_000)


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(shares, "events", 600_000)
    monkeypatch.setattr(event_feed, "PART_BYTES", 50_000)
    monkeypatch.setattr("kvorum.node.watch.registry.SLICE_BYTES", 100_000)
    return World(window_bytes=300_000, ring_bytes=200_000)


def watching(world, key):
    client = world.fronts[0].open(mark_bytes=1 << 30)
    create_watch(world, client, key=key)
    return client


@pytest.mark.parametrize("is_txn", [False, True])
@pytest.mark.parametrize("blocked", ["events", "deliveries"])
def test_quiet_watcher_needs_no_history_after_a_link_had_no_credit(world, blocked, is_txn):
    quiet, _busy = watching(world, b"quiet"), watching(world, b"busy")
    link = world.events_link if blocked == "events" else world.fronts[0].deliveries_link
    link.granting, expected = False, []
    for _ in range(20):
        world.txn((b"busy", LARGE), *[(b"other", b"")] * is_txn)
        expected.append(world.put(b"quiet"))
        world.run()
    world.compact(world.store.revision)
    quiet.progress()
    link.granting = True
    link.grant()
    world.run()
    *events, progress = quiet.take()
    assert revisions(events) == expected and (progress.watch_id, progress.header.revision) == (-1, expected[-1])


@pytest.mark.parametrize("start", [2, 20])
def test_quiet_watcher_catches_up_beside_one_that_the_writers_outpace(world, start):
    expected = [world.put(b"quiet") if number % 10 == 9 else world.put(b"busy", LARGE) for number in range(35)][9::10]
    busy, quiet = (world.fronts[0].open(mark_bytes=1 << 30) for _ in range(2))
    busy.create(b"busy", start_revision=2)
    quiet.create(b"quiet", start_revision=start)
    for _ in range(10):
        world.step_front()
        world.step_watch()
        world.step_apply()
    assert revisions(quiet.take()) == [revision for revision in expected if revision >= start]
    assert world.registry.unsynced_count == 1
    world.run()
    assert len(revisions(busy.take())) == 32


def test_progress_request_is_served_during_steady_large_transactions(world):
    quiet = watching(world, b"quiet")
    quiet.progress()
    for _ in range(10):
        for _ in range(2):
            world.txn((b"a", LARGE), (b"b", b""))
        world.step_front()
        for _ in range(20):
            world.step_watch()
        world.step_apply()
    assert [reply.watch_id for reply in quiet.take()] == [-1]


def test_feed_without_credit_stays_within_its_limit_and_progress_follows_the_gap(world):
    client = watching(world, b"k")
    world.events_link.granting, expected = False, []
    for _ in range(400):
        expected.append(world.put(value=bytes(5000)))
        world.step_apply()
    assert world.feed.pending_bytes <= shares.events // 4
    client.progress()
    world.run()
    world.events_link.granting = True
    world.events_link.grant()
    world.run()
    *events, progress = client.take()
    assert revisions(events) == expected and progress.watch_id == -1
