"""Invariant 9: the work for very many watches is divided into steps, and over upstream streams."""

from itertools import count, pairwise
from types import SimpleNamespace

import pytest

from kvorum.base.protocol.watch_replies import NO_WATCH
from kvorum.base.tenancy.time_slices import SLICE_S, TimeShare, TimeSlices
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from kvorum.proxy.watch import hub, session
from kvorum.proxy.watch import stream as proxy_stream
from kvorum.proxy.watch.group import Group
from kvorum.server.watch import stream as base_stream
from tests.node.watch.assembly import World, create_watch, revisions
from tests.proxy.watch.assembly import FakeUpstreamStream, ProxyWorld

WATCHES = 50
STEP_WATCHES = 8
SESSION_WATCHES = 20


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    for module in (base_stream, proxy_stream):
        monkeypatch.setattr(module, "STEP_WATCHES", STEP_WATCHES)
    monkeypatch.setattr(hub, "MAX_SESSION_WATCHES", SESSION_WATCHES)


def slow_clock():
    """Each step takes a whole slice by it."""
    ticks = count()
    return lambda: 2 * SLICE_S * next(ticks)


def proxy_world(**options):
    world = ProxyWorld(**options)
    world.work_time = slow_clock()
    return world


def member_world():
    world = World()
    front = world.fronts[0]
    front.member.time_share = TimeShare(TimeSlices(front.soon.append, slow_clock()))
    return world


def with_watches(world, client, **fields):
    for number in range(WATCHES):
        client.create(b"k%d" % number, **fields)
        world.run()
        assert [reply.canceled for reply in client.take()] == [False]
    return client


def watches_per_session(world):
    return [len(item.stream.watches) for item in world.hub.sessions.values()]


def record_calls_per_iteration(monkeypatch, world, name):
    """Counts the calls of a method of Group, with a new count for each iteration of the proxy's event loop."""
    calls, method, step_soon = [0], getattr(Group, name), world.step_soon

    def counted(*arguments):
        calls[-1] += 1
        return method(*arguments)

    def next_iteration():
        calls.append(0)
        return step_soon()

    monkeypatch.setattr(Group, name, counted)
    monkeypatch.setattr(world, "step_soon", next_iteration)
    return calls


@pytest.mark.parametrize("new_world", [member_world, proxy_world])
@pytest.mark.parametrize(
    "leave", [lambda stream: stream.on_cancel(None), lambda stream: stream.on_message(b"\xff")], ids=["cancel", "error"]
)
def test_watches_of_a_closed_stream_are_removed_in_steps_while_others_get_their_events(new_world, leave):
    world = new_world()
    server = world.fronts[0]
    stream = with_watches(world, server.open()).handler
    staying = server.open()
    create_watch(world, staying, key=b"k49")
    run_iteration = world.step_soon if server is world else server.flush
    remaining, puts = [WATCHES], []
    leave(stream)
    for _ in range(WATCHES):
        puts.append(world.put(b"k49"))
        run_iteration()
        remaining.append(len(stream.watches))
    world.run()
    assert stream.is_closed and remaining[-1] == 0
    assert max(before - after for before, after in pairwise(remaining)) == STEP_WATCHES
    assert revisions(staying.take()) == puts
    assert world.registry.watchers == 1


def test_tenant_at_its_limit_creates_its_watches_again_at_once():
    world = proxy_world(prefix=b"acme/")
    entry = TenantEntry(name="acme", namespace=b"acme/", limits=Limits(watches=WATCHES))
    world.tenant = PrefixTenant(entry, world.clock.time)
    with_watches(world, world.open()).handler.on_cancel(None)
    assert world.tenant.watches == 0
    with_watches(world, world.open())
    assert world.tenant.watches == world.hub.watches == WATCHES


def test_proxy_can_stop_between_the_steps_of_a_close():
    world = proxy_world()
    with_watches(world, world.open()).handler.on_cancel(None)
    while world.hub.watches == WATCHES:
        assert world.step_soon()
    assert world.hub.watches == WATCHES - STEP_WATCHES
    world.hub.stop(hub.RESTORED)
    world.run()
    assert (world.hub.watches, world.upstream_watches) == (0, 0)


def test_few_of_many_equally_busy_watches_move_at_once(monkeypatch):
    monkeypatch.setattr(session, "MAX_MOVED", STEP_WATCHES)
    world = proxy_world()
    with_watches(world, world.open())
    shared = next(iter(world.hub.sessions.values()))
    moved = []
    monkeypatch.setattr(shared.stream, "move", moved.append)
    shared._is_unanswered = True
    for watch_id in shared.stream.by_id:
        shared.on_upstream_events(watch_id, session.BUSY_BYTES // SESSION_WATCHES + 1)
    assert len(moved) == STEP_WATCHES


def test_upstream_streams_take_a_limited_number_of_watches_and_are_refilled():
    world = proxy_world()
    client = with_watches(world, world.open())
    assert watches_per_session(world) == [20, 20, 10]
    client.cancel(0)
    world.run()
    assert watches_per_session(world) == [19, 20, 10]
    client.create(b"other")
    world.run()
    assert watches_per_session(world) == [20, 20, 10]


def test_member_without_spare_streams_gets_all_watches_on_one(monkeypatch):
    monkeypatch.setattr(FakeUpstreamStream, "connection", SimpleNamespace(has_spare_streams=False))
    world = proxy_world()
    with_watches(world, world.open())
    assert watches_per_session(world) == [WATCHES]


def test_progress_across_upstream_streams_follows_the_events_and_visits_the_watches_once(monkeypatch):
    world = proxy_world()
    client = with_watches(world, world.open())
    visits, complete_revision = [], client.handler._complete_revision
    monkeypatch.setattr(client.handler, "_complete_revision", lambda: visits.append(1) or complete_revision())
    written = [world.put(b"k0"), world.put(b"k49")]
    current = world.put(b"other")
    client.progress()
    world.run()
    *events, progress = client.take()
    assert sorted(revisions(events)) == written
    assert (progress.watch_id, progress.header.revision, len(visits)) == (NO_WATCH, current, 1)


@pytest.mark.parametrize("mark_bytes", [200, 2000], ids=["slow", "fast"])
def test_parked_watches_resume_in_steps_and_all_get_their_events(monkeypatch, mark_bytes):
    world = proxy_world()
    client = with_watches(world, world.open(mark_bytes=mark_bytes))
    written = [world.put(b"k%d" % number, bytes(50)) for _ in range(3) for number in range(WATCHES)]
    world.run()
    assert len(client.handler.parked_cohorts) == WATCHES
    resumed = record_calls_per_iteration(monkeypatch, world, "resume")
    received = []
    for _ in written:
        received += revisions(client.take())
        world.run()
    assert sorted(received) == written
    assert 0 < max(resumed) <= STEP_WATCHES


def test_retention_of_many_groups_ends_in_steps(monkeypatch):
    world = proxy_world()
    with_watches(world, world.open(), start_revision=world.put(b"other"))
    ended = record_calls_per_iteration(monkeypatch, world, "end_retention")
    for _ in range(3):
        world.pass_time(hub.RETAIN_S)
    assert (sum(ended), max(ended)) == (WATCHES, 1)
