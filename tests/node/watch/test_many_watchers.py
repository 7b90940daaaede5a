"""Invariant 9: the watch process moves and removes very many watchers in slices, and they miss nothing."""

from itertools import batched

import pytest

from kvorum.node.links.frames import Kind
from kvorum.node.watch import catchup, large, ranges, registry
from kvorum.node.watch.registry import Registry
from tests.node.watch.assembly import World, revisions
from tests.node.watch.linked_process import WatchUnderTest

WATCHERS = 50
SLICE = 8


@pytest.fixture
def moves(monkeypatch):
    """The number of watchers that have left their phase, in each iteration of the watch process."""
    monkeypatch.setattr(registry, "SLICE_MOVES", SLICE)
    monkeypatch.setattr(registry, "SLICE_CANCELS", SLICE)
    monkeypatch.setattr(ranges, "CACHED_MATCHES", SLICE)
    counts, leave_phase, run_once = [0], Registry._leave_phase, Registry.run_once

    def counted(self, watcher):
        counts[-1] += 1
        leave_phase(self, watcher)

    def counted_iteration(self, now_s):
        has_more = run_once(self, now_s)
        counts.append(0)
        return has_more

    monkeypatch.setattr(Registry, "_leave_phase", counted)
    monkeypatch.setattr(Registry, "run_once", counted_iteration)
    return counts


def watch_ranges(world, **fields):
    """Each range differs, and holds the key k."""
    client = world.fronts[0].open()
    for number in range(WATCHERS):
        client.create(b"%03d" % number, b"l", **fields)
    world.run()
    return client


def assert_each_got(client, written):
    replies = client.take()
    for watch_id in range(WATCHERS):
        assert revisions([reply for reply in replies if reply.watch_id == watch_id]) == written


def test_watchers_that_have_caught_up_become_live_in_slices(moves):
    world = World()
    written = [world.put(), world.put()]
    assert_each_got(watch_ranges(world, start_revision=written[0]), written)
    assert (sum(moves), max(moves)) == (WATCHERS, SLICE)


def test_watchers_of_a_future_revision_become_live_in_slices(moves):
    world = World()
    client = watch_ranges(world, start_revision=world.store.revision + 2)
    written = [world.put() for _ in range(3)]
    world.run()
    assert_each_got(client, written[1:])
    assert (sum(moves), max(moves)) == (WATCHERS, SLICE)


@pytest.mark.parametrize("queued_bytes", [0, 8000], ids=["any keys", "listed keys"])
def test_watchers_fall_behind_at_a_gap_in_slices(moves, monkeypatch, queued_bytes):
    world = World(window_bytes=3000)
    client = watch_ranges(world)
    dissolved, dissolve = [], world.registry._groups.dissolve
    monkeypatch.setattr(world.registry._groups, "dissolve", lambda *args: dissolved.append(args[0]) or dissolve(*args))
    world.feed.max_queued_bytes = queued_bytes
    world.events_link.granting = False
    written = []
    for _ in range(8):
        written.append(world.put(value=bytes(2500)))
        world.run()
    world.events_link.granting = True
    world.events_link.grant()
    world.run()
    assert_each_got(client, written)
    assert (max(map(len, dissolved)), max(moves)) == (SLICE + bool(queued_bytes), SLICE)


def test_stalled_watchers_resume_in_slices(moves):
    world = World(window_bytes=3000, ring_bytes=1000)
    client = watch_ranges(world)
    link = world.fronts[0].deliveries_link
    link.granting = False
    written = []
    for _ in range(4):
        written.append(world.put(value=bytes(2500)))
        world.run()
    assert [len(front.stalled) for front in world.registry._fronts.values()] == [WATCHERS]
    link.granting = True
    link.grant()
    world.run()
    assert_each_got(client, written)
    assert max(moves) == SLICE


@pytest.mark.parametrize("keys_per_revision", [1, WATCHERS])
def test_slice_of_a_catch_up_has_events_for_few_ranges(monkeypatch, keys_per_revision):
    monkeypatch.setattr(catchup, "MAX_HIT_RANGES", SLICE)
    for module in (catchup, large):
        monkeypatch.setattr(module, "SLICE_RANGES", SLICE)
    sizes, send = [0], catchup.Lane._send

    def counted(lane, start, end, current, replies):
        replies = list(replies)
        sizes.append(len(replies))
        return send(lane, start, end, current, replies)

    monkeypatch.setattr(catchup.Lane, "_send", counted)
    world = World()
    keys = [b"%03d" % number for number in range(WATCHERS)]
    written = [world.txn(*[(key, b"v") for key in part]) for part in batched(keys, keys_per_revision, strict=True)]
    client = world.fronts[0].open()
    for key in keys:
        client.create(key, start_revision=written[0])
    world.run()
    assert sorted(revisions(client.take())) == sorted(written * keys_per_revision)
    assert max(sizes) <= SLICE


def test_watcher_that_is_cancelled_between_slices_is_skipped(moves):
    world = World()
    client = watch_ranges(world, start_revision=world.store.revision + 2)
    world.put()
    written = world.put()
    world.step_apply()
    world.step_watch()
    client.cancel(WATCHERS - 1)
    world.run()
    assert revisions(client.take()) == [written] * (WATCHERS - 1)


@pytest.mark.parametrize("kind", [Kind.WATCHES, Kind.EVENTS], ids=["scope closes", "keyspace is deleted"])
def test_watchers_of_a_keyspace_are_removed_in_slices(moves, monkeypatch, kind):
    watch = WatchUnderTest()
    for handle in range(1, WATCHERS + 1):
        watch.create(7, handle)
    removed_from = watch.watch._keyspaces.registries[7]
    remaining, run_once = [], watch.watch.run_once
    monkeypatch.setattr(
        watch.watch, "run_once", lambda frames: run_once(frames) or remaining.append(removed_from.watchers)
    )
    watch.receive(kind, 7, b"")
    assert remaining[:7] == [42, 34, 26, 18, 10, 2, 0]
