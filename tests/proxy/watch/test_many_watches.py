"""Invariant 9: the work for very many watches is divided into steps, and over upstream streams."""

from itertools import batched, pairwise, permutations
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvorum import errors
from kvorum.base.protocol.watch_replies import NO_WATCH
from kvorum.node.front.watch import stream as member_stream
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from kvorum.proxy.watch import hub, session, shards
from kvorum.proxy.watch.cohort import CohortPhase
from kvorum.proxy.watch.group import Group
from kvorum.proxy.watch.progress import Survey
from kvorum.proxy.watch.stream import WatchStream
from kvorum.proxy.watch.upstream_stream import UpstreamWatch
from tests.node.watch.assembly import create_watch, revisions
from tests.proxy.watch.assembly import FakeUpstreamStream
from tests.proxy.watch.many_watches import (
    SESSION_WATCHES,
    STEP_WATCHES,
    WATCHES,
    member_world,
    proxy_world,
    set_small_limits,
    small_client,
    with_watches,
)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    set_small_limits(monkeypatch)


def watches_per_session(world):
    return [len(item.stream.watches) for item in world.hub.sessions.values()]


def record_calls_per_iteration(monkeypatch, world, name, owner=Group):
    """Counts the calls of a method, with a new count for each iteration of the proxy's event loop."""
    calls, method, step_soon = [0], getattr(owner, name), world.step_soon

    def counted(*arguments):
        calls[-1] += 1
        return method(*arguments)

    def next_iteration():
        calls.append(0)
        return step_soon()

    monkeypatch.setattr(owner, name, counted)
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
    visits, complete_revision = [], Survey.complete_revision
    monkeypatch.setattr(Survey, "complete_revision", lambda *args: visits.append(1) or complete_revision(*args))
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


def test_progress_request_visits_the_watches_in_steps(monkeypatch):
    world = proxy_world()
    client = with_watches(world, world.open())
    steps = record_calls_per_iteration(monkeypatch, world, "add", Survey)
    sizes, add = [], Survey.add
    monkeypatch.setattr(Survey, "add", lambda survey, cohorts: sizes.append(len(cohorts)) or add(survey, cohorts))
    client.progress()
    world.settle()
    assert [reply.watch_id for reply in client.take()] == [NO_WATCH]
    assert (sum(sizes), max(sizes), max(steps)) == (2 * WATCHES, STEP_WATCHES, 1)
    assert list(client.handler._resume_from.values()) == [world.store.revision + 1] * WATCHES


def begin_last_survey(world, client):
    """Stops when all upstream streams have responded, and the proxy has visited the first watches."""
    world.put(b"other")
    send_progress_requests(world, client)
    for end in world.upstream.streams:
        respond(world, end)
    for _ in range(3):
        world.step_soon()
    assert not client.take()


def deliver_upstream_messages(world):
    world.member.run_member_only()
    for end in world.upstream.streams:
        end.step_replies()


def test_events_during_a_survey_follow_its_progress_response():
    world = proxy_world()
    client = with_watches(world, world.open())
    begin_last_survey(world, client)
    current, written = world.store.revision, []
    for _ in range(WATCHES):
        written += [world.put(b"k0"), world.put(b"k49")]
        deliver_upstream_messages(world)
        world.step_soon()
    world.settle()
    progress, *events = client.take()
    assert (progress.watch_id, progress.header.revision) == (NO_WATCH, current)
    assert sorted(revisions(events)) == written


def test_survey_does_not_delay_the_events_of_another_tenant():
    world = proxy_world(prefix=b"large/")
    client = with_watches(world, world.open())
    world.prefix = b"small/"
    neighbour = small_client(world, b"k")
    begin_last_survey(world, client)
    written = world.put(b"small/k")
    deliver_upstream_messages(world)
    assert (revisions(neighbour.take()), client.take()) == ([written], [])


def test_watch_that_is_created_during_a_survey_gets_its_history_before_the_progress():
    world = proxy_world()
    written = world.put(b"new")
    client = with_watches(world, world.open())
    begin_last_survey(world, client)
    client.create(b"new", start_revision=written)
    world.pass_time(0.5)
    created, event, progress = client.take()
    assert (created.created, revisions([event]), progress.watch_id) == (True, [written], NO_WATCH)


def test_client_that_requests_progress_faster_than_a_survey_still_gets_responses():
    world = proxy_world()
    client = with_watches(world, world.open())
    for iteration in range(10 * WATCHES):
        if iteration % (WATCHES // STEP_WATCHES) == 0:
            client.progress()
        world.step_soon()
        world.upstream.step_calls()
        for end in world.upstream.streams:
            respond(world, end)
    assert len(client.take()) > 10


def test_upstream_streams_resume_when_a_client_leaves_during_its_survey():
    world = proxy_world()
    client, other = with_watches(world, world.open()), small_client(world, b"k0")
    begin_last_survey(world, client)
    written = world.put(b"k0")
    deliver_upstream_messages(world)
    client.handler.on_cancel(None)
    world.run()
    assert revisions(other.take()) == [written]


@pytest.mark.parametrize("loss", ["disconnect", "switch_endpoint"])
@pytest.mark.parametrize(("name", "owner"), [("on_interrupted", Group), ("encode_create", UpstreamWatch)])
def test_watches_move_to_the_next_member_in_steps_and_miss_nothing(monkeypatch, loss, name, owner):
    world = proxy_world(fronts=2)
    client = with_watches(world, world.open())
    calls = record_calls_per_iteration(monkeypatch, world, name, owner)
    getattr(world.upstream, loss)()
    written = [world.put(b"k%d" % number) for number in range(WATCHES)]
    for _ in range(3):
        world.pass_time(0.1)
    assert sorted(revisions(client.take())) == written
    assert (sum(calls), max(calls)) == (WATCHES, STEP_WATCHES)


def test_stream_that_the_proxy_ends_is_closed_at_once_and_emptied_in_steps(monkeypatch):
    world = proxy_world()
    client = with_watches(world, world.open())
    removed = record_calls_per_iteration(monkeypatch, world, "discard")
    client.handler.end(*errors.NO_LEADER)
    assert (client.status, world.hub.watches) == (errors.NO_LEADER, WATCHES)
    world.run()
    assert (max(removed), world.hub.watches, world.upstream_watches) == (STEP_WATCHES, 0, 0)


def test_expired_token_ends_a_large_stream_and_spares_the_clients_that_share_its_watches():
    world = proxy_world()
    expired = with_watches(world, world.open(metadata={"token": ("expired",)}))
    other = small_client(world, b"k0", b"k49")
    world.upstream.rejections[expired.handler.credentials] = errors.INVALID_AUTH_TOKEN
    world.upstream.disconnect()
    written = [world.put(b"k0"), world.put(b"k49")]
    world.pass_time(0.5)
    assert (expired.status[0], expired.take()) == (errors.Code.UNAVAILABLE, [])
    assert (sorted(revisions(other.take())), world.hub.watches) == (written, 2)


@pytest.mark.parametrize("status", [errors.NO_LEADER, *sorted(errors.NOT_ACTIVE)], ids=str)
def test_check_that_ends_a_large_stream_spares_the_others(status):
    world = proxy_world()
    client, other = with_watches(world, world.open(metadata={"token": ("a",)})), small_client(world, b"k0")
    world.upstream.rejections[client.handler.metadata] = status
    client.create(b"new")
    world.run()
    written = world.put(b"k0")
    world.run()
    assert (client.status, revisions(other.take()), world.hub.watches) == (status, [written], 1)


def test_no_round_of_progress_requests_begins_during_a_survey():
    world = proxy_world()
    client, other = with_watches(world, world.open()), small_client(world, b"k0")
    begin_last_survey(world, client)
    other.progress()
    while not client.buffer:
        assert not any(end.sent for end in world.upstream.streams)
        world.upstream.step_calls()
        world.step_soon()
    world.settle()
    assert [reply.watch_id for reply in client.take() + other.take()] == [NO_WATCH] * 2


def test_survey_does_not_wait_behind_other_long_work():
    world = proxy_world()
    client = with_watches(world, world.open())
    is_busy = True
    world.hub.time_share.run(None for _ in iter(lambda: is_busy, False))
    client.progress()
    for _ in range(2 * WATCHES):
        world.step_soon()
        world.upstream.step_calls()
        for end in world.upstream.streams:
            respond(world, end)
    is_busy = False
    assert [reply.watch_id for reply in client.take()] == [NO_WATCH]


def test_lost_member_resumes_each_stream_with_other_credentials_once(monkeypatch):
    world = proxy_world()
    with_watches(world, world.open(metadata={"token": ("first",)}))
    client = with_watches(world, world.open(metadata={"token": ("second",)}))
    resumed = record_calls_per_iteration(monkeypatch, world, "resume", WatchStream)
    world.upstream.disconnect()
    written = world.put(b"k49")
    for _ in range(3):
        world.pass_time(0.1)
    assert (sum(resumed), revisions(client.take())) == (1, [written])


def test_progress_request_during_an_outage_needs_one_request_at_the_next_member():
    world = proxy_world()
    client = small_client(world, b"k")
    for _ in range(20):
        client.progress()
        world.run()
    client.take()
    world.upstream.disconnect()
    client.progress()
    world.settle()
    for _ in range(5):
        world.pass_time(0.05)
    assert [reply.watch_id for reply in client.take()] == [NO_WATCH]
    assert world.upstream.streams[-1].requests <= 4


@pytest.mark.parametrize("part_size", [1, 2, 3])
@pytest.mark.parametrize(
    ("positions_and_events", "complete"),
    [
        ([(5, 5), (5, 9), (5, 0)], 5),
        ([(5, 5), (7, 4), (9, 5)], 5),
        ([(5, 5), (7, 6), (9, 5)], -1),
        ([(5, 0), (7, 7), (7, 0)], -1),
    ],
)
def test_result_of_a_survey_does_not_depend_on_its_order_or_steps(positions_and_events, complete, part_size):
    for order in permutations(positions_and_events):
        groups = [Mock(position=position, last_event=event, last_notified=0) for position, event in order]
        survey = Survey()
        for part in batched(groups, part_size, strict=False):
            survey.add([Mock(group=group, phase=CohortPhase.LIVE) for group in part])
        assert survey.complete_revision(min_progress=0, last_start=0) == complete
