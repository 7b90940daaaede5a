"""Whatever other clients of a proxy do, a watcher gets the events and the progress that a member would give it."""

import pytest

from kvorum.proxy.watch import hub, session
from tests.node.watch.assembly import revisions
from tests.proxy.watch.assembly import ProxyWorld, open_watch


@pytest.fixture
def world():
    return ProxyWorld(ring_bytes=100_000)


def progress_of(world, client, within_s=0.1):
    """The revisions of the responses to one request."""
    client.progress()
    world.pass_time(within_s)
    return [reply.header.revision for reply in client.take() if reply.watch_id == -1]


def test_watch_from_a_compacted_revision_does_not_stop_the_progress_of_resumed_watches(world):
    open_watch(world, key=b"other")
    written = [world.put(b"x") for _ in range(5)]
    world.compact(written[2])
    compacted = world.open()
    compacted.create(b"old", start_revision=written[0])
    world.run()
    assert compacted.take()[-1].compact_revision == written[2]
    resumed = open_watch(world, start_revision=written[3], progress_notify=True)
    assert progress_of(world, resumed) == written[-1:]
    world.pass_time(world.member.fronts[0].deliveries.progress_interval_s())
    assert [(reply.watch_id, reply.header.revision) for reply in resumed.take()] == [(0, written[-1])]


def test_watch_that_is_compacted_during_an_outage_does_not_stop_the_progress_of_others(world):
    compacted = open_watch(world, key=b"old")
    world.put(b"x")
    world.compact(world.put(b"x"))
    quiet = open_watch(world)
    world.registry.resize(0)  # or the member would still have the events in memory (W23)
    world.upstream.disconnect()
    world.pass_time(1)
    assert compacted.take()[-1].compact_revision
    assert progress_of(world, quiet) == [world.store.revision]


def step(world, seconds=0.005, max_replies=1 << 30):
    """Each process runs once, so that some work is always in flight."""
    world.jump_clock(seconds)
    world.step_soon()
    world.upstream.step_calls()
    for end in list(world.upstream.streams):
        end.step_requests()
    world.step_front()
    world.step_watch()
    world.step_apply()
    for end in list(world.upstream.streams):
        end.step_replies(max_replies)


def steps_until_progress(world, client, load):
    """Runs `load` until the response to one request, which must have a revision from after that."""
    revision = world.store.revision
    client.progress()
    for steps in range(1, 2000):
        load()
        if responses := [reply for reply in client.take() if reply.watch_id == -1]:
            assert responses[0].header.revision >= revision
            return steps
    raise AssertionError("no progress")


@pytest.mark.slow
def test_stream_of_creates_does_not_stop_the_progress_of_others(world):
    quiet, creator = open_watch(world), world.open(1 << 30)

    def create():
        creator.create(b"key %d" % world.put(b"x"))
        step(world)

    for _ in range(10):
        assert steps_until_progress(world, quiet, create) <= 40
    world.pass_time(session.MAX_HOLD_S)
    assert world.upstream_watches == len(creator.take()) + 1


def test_long_catch_up_does_not_delay_the_progress_of_a_resumed_watch(world, monkeypatch):
    monkeypatch.setattr("kvorum.node.watch.registry.MAX_REVISIONS", 1)
    world.registry.resize(1 << 20)
    open_watch(world, key=b"other")
    written = [world.put(b"x") for _ in range(500)]
    world.run()
    lagging, resumed = world.open(1 << 30), world.open()
    lagging.create(b"x", start_revision=written[0])
    step(world)
    world.run_member_only()
    resumed.create(start_revision=written[-1])
    assert steps_until_progress(world, resumed, lambda: step(world, max_replies=1)) <= 40
    assert len(revisions(lagging.take())) < len(written)


@pytest.mark.slow
@pytest.mark.parametrize("busy_keys", [1, 3])
@pytest.mark.parametrize("max_sessions", [1, hub.MAX_SESSIONS])
def test_busy_watches_do_not_delay_others_and_get_each_event_once(world, monkeypatch, busy_keys, max_sessions):
    """The proxy reads each upstream stream more slowly than its events are written."""
    monkeypatch.setattr(session, "BUSY_BYTES", 10_000)
    monkeypatch.setattr(hub, "MAX_SESSIONS", max_sessions)
    quiet, keys, written = open_watch(world), [b"busy %d" % number for number in range(busy_keys)], []
    busy = world.open(1 << 30)
    for key in keys:
        busy.create(key)
    assert progress_of(world, busy)

    def write():
        written.extend(world.put(key, bytes(1000)) for key in keys * 2)
        step(world, max_replies=1)

    for _ in range(300):
        write()
    assert steps_until_progress(world, quiet, write) <= 20
    world.run()
    assert sorted(revisions(busy.take())) == written and world.pools.upstream_events == len(written)
    busy.create()
    assert progress_of(world, busy) == written[-1:]


def test_progress_request_outlasts_a_late_member(world):
    client = open_watch(world)
    world.upstream.stall(True)
    assert progress_of(world, client, 5 * session.PROGRESS_TIMEOUT_S) == []
    world.upstream.stall(False)
    world.run()
    assert [reply.watch_id for reply in client.take()] == [-1]


def test_watches_on_several_upstream_streams_get_progress_while_keys_are_written(world):
    open_watch(world, key=b"other")
    client = world.open(1 << 30, {"token": ("own",)})
    client.create(b"other")
    client.create()
    world.run()

    def write():
        world.put()
        world.put(b"x")
        step(world)

    assert len(world.hub.sessions) == 2 and steps_until_progress(world, client, write) <= 40
