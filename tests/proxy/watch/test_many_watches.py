"""Invariant 9: the work for very many watches is divided into steps, and over upstream streams."""

from itertools import count, pairwise
from types import SimpleNamespace

import pytest

from kvorum.base.protocol.watch_replies import NO_WATCH
from kvorum.base.tenancy.time_slices import SLICE_S, TimeShare, TimeSlices
from kvorum.node.front.watch import stream as member_stream
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from kvorum.proxy.watch import hub, session, shards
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
    monkeypatch.setattr(member_stream, "MIN_ANNOUNCED_WATCHES", SESSION_WATCHES // 2)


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


def test_member_without_extensions_gets_all_watches_on_one_stream(monkeypatch):
    monkeypatch.setattr(member_stream, "MIN_ANNOUNCED_WATCHES", 2 * WATCHES)  # like etcd
    world = proxy_world()
    with_watches(world, world.open())
    assert watches_per_session(world) == [WATCHES]


def small_client(world, *keys):
    client = world.open()
    for key in keys:
        create_watch(world, client, key=key)
    return client


def send_progress_requests(world, client):
    """Runs only the proxy, so that the member gets no watch request. Returns the number in flight on each shard."""
    if client is not None:
        client.progress()
    while world.step_soon() | world.upstream.step_calls():
        pass
    return [len(end.sent) for end in world.upstream.streams if end.handler is not None]


def respond(world, end):
    end.step_requests()
    world.member.run_member_only()
    end.step_replies()


def test_shards_with_waiting_clients_request_progress_together_and_after_the_previous_round():
    world = proxy_world()
    with_watches(world, world.open())
    other, client = small_client(world, b"k0"), small_client(world, b"k0", b"k49")
    assert send_progress_requests(world, other) == [1, 0, 0]
    assert send_progress_requests(world, client) == [1, 0, 0]
    respond(world, world.upstream.streams[0])
    assert send_progress_requests(world, None) == [1, 0, 1]
    world.settle()
    assert [reply.watch_id for reply in other.take() + client.take()] == [NO_WATCH] * 2


def test_shards_that_report_different_revisions_are_queried_again_without_backoff():
    world = proxy_world()
    with_watches(world, world.open())
    client = small_client(world, b"k0", b"k49")
    world.put(b"other")
    assert send_progress_requests(world, client) == [1, 0, 1]
    respond(world, world.upstream.streams[0])
    written = world.put(b"k49")
    world.settle()
    event, progress = client.take()
    assert (revisions([event]), progress.watch_id, progress.header.revision) == ([written], NO_WATCH, written)


def test_progress_request_that_one_shard_drops_delays_the_others_for_one_timeout():
    world = proxy_world()
    with_watches(world, world.open())
    other, client = small_client(world, b"k0"), small_client(world, b"k49")
    send_progress_requests(world, other)
    world.upstream.streams[0].sent.clear()
    other.handler.on_cancel(None)
    client.progress()
    world.pass_time(1.5 * shards.ROUND_TIMEOUT_S)
    assert [reply.watch_id for reply in client.take()] == [NO_WATCH]


def test_large_client_gets_progress_while_some_upstream_stream_always_has_a_request_open(monkeypatch):
    world = proxy_world()
    client = with_watches(world, world.open())
    monkeypatch.setattr(session.WatchSession, "has_open_progress_request", True)
    client.progress()
    world.settle()
    assert [reply.watch_id for reply in client.take()] == [NO_WATCH]


def test_shards_are_forgotten_with_their_last_stream():
    world = proxy_world()
    with_watches(world, world.open()).handler.on_cancel(None)
    world.run()
    assert not world.hub.sessions and not world.hub._shards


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
