"""Rows WP of the contract: progress."""

from types import SimpleNamespace
from typing import Any

import pytest

from kvorum.pb.rpc_pb2 import WatchResponse
from tests.node.watch.assembly import Client, World

INTERVAL_S = 105.0  # 100 and 5%: the assembly's random number is 0.5


@pytest.fixture
def world() -> World:
    return World()


@pytest.fixture
def client(world: World) -> Client:
    return world.fronts[0].open()


def watch(world: World, client: Client, key: bytes = b"k", **fields: Any) -> None:
    client.create(key, **fields)
    world.run()
    assert client.take()[0].created


def is_progress(reply: WatchResponse) -> bool:
    return not (reply.created or reply.canceled or reply.events or reply.fragment)


def request_progress(world: World, client: Client) -> list[WatchResponse]:
    client.progress()
    world.run()
    return client.take()


def test_WP1_WP2_progress_notification_is_sent_each_interval(world: World, client: Client) -> None:
    watch(world, client, progress_notify=True)
    watch(world, client)
    at = world.put(b"other")
    world.pass_time(INTERVAL_S - 1)
    assert client.take() == []
    world.pass_time(1)
    (reply,) = client.take()
    assert is_progress(reply) and (reply.watch_id, reply.header.revision) == (0, at)
    world.pass_time(3 * INTERVAL_S)
    assert len(client.take()) == 3


def test_WP1_progress_interval_starts_when_stream_opens(world: World, client: Client) -> None:
    world.pass_time(2.5 * INTERVAL_S)
    watch(world, client, progress_notify=True)
    world.pass_time(0.5 * INTERVAL_S)
    assert len(client.take()) == 1


def test_WP3_watch_with_recent_event_skips_one_progress_notification(world: World, client: Client) -> None:
    watch(world, client, progress_notify=True)
    watch(world, client, b"l", progress_notify=True)
    world.put()
    world.run()
    client.take()
    world.pass_time(INTERVAL_S)
    assert [reply.watch_id for reply in client.take()] == [1]
    world.pass_time(INTERVAL_S)
    assert [reply.watch_id for reply in client.take()] == [0, 1]


def test_WP3_event_before_watch_creation_does_not_suppress_progress(world: World, client: Client) -> None:
    watch(world, client, progress_notify=True)
    world.put()
    world.run()
    client.take()
    watch(world, client, progress_notify=True)  # shares the registration of the first
    world.pass_time(INTERVAL_S)
    assert [reply.watch_id for reply in client.take()] == [1]


def test_WP3_stream_pause_does_not_suppress_progress(world: World) -> None:
    client = world.fronts[0].open(mark_bytes=100)
    watch(world, client, progress_notify=True)
    watch(world, client, b"l")
    world.put(b"l", b"v" * 200)
    world.run()
    client.take()
    world.run()
    world.pass_time(INTERVAL_S)
    assert [reply.watch_id for reply in client.take()] == [0]


def test_WP4_no_progress_before_the_start_revision(world: World, client: Client) -> None:
    watch(world, client, start_revision=world.store.revision + 2, progress_notify=True)
    assert request_progress(world, client) == []
    world.put(b"other")
    assert request_progress(world, client) == []
    world.pass_time(INTERVAL_S)
    assert client.take() == []
    at = world.put(b"other")
    assert [reply.header.revision for reply in request_progress(world, client)] == [at]
    world.pass_time(INTERVAL_S)
    assert [reply.header.revision for reply in client.take()] == [at]


def test_K7_progress_is_withheld_until_store_reaches_watch_start_revision(world: World, client: Client) -> None:
    read = world.put()
    watch(world, client, start_revision=read + 1)
    assert request_progress(world, client) == [], "no response is allowed"
    at = world.put(b"other")
    assert [reply.header.revision for reply in request_progress(world, client)] == [at]


def test_WP4_WP6_no_progress_while_a_watch_catches_up(world: World, client: Client) -> None:
    start = world.put()
    for _ in range(3000):
        world.put(b"other")
    client.create(start_revision=start, progress_notify=True)
    world.step_front()
    world.step_watch()
    world.step_apply()
    world.step_watch()  # answered, and behind
    client.progress()
    world.step_front()
    world.step_watch()
    world.step_apply()
    world.step_watch()
    world.step_front()
    assert not any(is_progress(reply) and not reply.created for reply in client.take())
    world.run()
    client.take()
    assert len(request_progress(world, client)) == 1


def test_WP5_WP8_progress_comes_after_the_events_up_to_its_revision(world: World, client: Client) -> None:
    watch(world, client)
    at = world.put()
    client.progress()
    world.put()
    world.run()
    replies = client.take()
    assert [is_progress(reply) for reply in replies] == [False, False, True]
    assert replies[-1].header.revision == at + 1


def test_WP6_progress_request_gets_one_response_for_whole_stream(world: World, client: Client) -> None:
    for _ in range(3):
        watch(world, client)
    (reply,) = request_progress(world, client)
    assert is_progress(reply) and (reply.watch_id, reply.header.revision) == (-1, world.store.revision)
    watch(world, client, start_revision=world.store.revision + 5)
    assert request_progress(world, client) == [], "one of them begins later"


def test_WP7_progress_request_without_watches_gets_no_response(world: World, client: Client) -> None:
    assert request_progress(world, client) == []
    watch(world, client)
    client.cancel(0)
    client.progress()
    world.run()
    assert [reply.canceled for reply in client.take()] == [True]


def test_WP9_backpressured_stream_gets_no_periodic_progress(world: World) -> None:
    client = world.fronts[0].open(mark_bytes=150)
    watch(world, client, progress_notify=True)
    watch(world, client, b"l")
    at = world.put(b"l", b"v" * 200)
    world.run()
    world.pass_time(INTERVAL_S)
    world.run()
    (reply,) = client.take()
    assert [event.kv.mod_revision for event in reply.events] == [at]
    world.run()
    assert client.take() == []


@pytest.mark.parametrize("puts", [1, 3])
def test_WP9_progress_response_on_backpressured_stream_follows_events(world: World, puts: int) -> None:
    client = world.fronts[0].open(mark_bytes=150)
    watch(world, client)
    written = []
    for _ in range(puts):
        written.append(world.put(value=b"v" * 200))
        world.run()
    client.progress()
    world.run()
    world.pass_time(5)
    replies = []
    for _ in range(puts + 3):
        replies += client.take()
        world.run()
    assert [event.kv.mod_revision for reply in replies for event in reply.events] == written
    assert [reply for reply in replies if is_progress(reply)] == replies[-1:]
    assert replies[-1].header.revision == written[-1]


def test_paused_stream_gets_no_progress_until_resumed(world: World) -> None:
    client = world.fronts[0].open(mark_bytes=150)
    watch(world, client)
    client.progress()
    world.step_front()
    world.put(value=b"v" * 200)
    world.step_apply()
    world.step_watch()
    world.put()  # comes while the stream is paused
    world.step_front()
    client.buffered_bytes = 0  # writable again, but not yet notified
    world.run()
    client.progress()
    world.run()
    assert not any(is_progress(reply) for reply in client.take() if not reply.created)


def test_at_most_one_periodic_progress_query_is_pending(world: World, client: Client) -> None:
    watch(world, client, progress_notify=True)
    world.fronts[0].deliveries_link.granting = False
    link = world.fronts[0].deliveries_link
    link.outlet.credit_end = link.outlet.position
    world.pass_time(10 * INTERVAL_S)
    assert len(world.fronts[0].deliveries._pending_markers) == 1


@pytest.mark.slow
def test_closed_streams_do_not_accumulate_in_progress_timer(world: World) -> None:
    front = world.fronts[0]
    long_lived = front.open()
    watch(world, long_lived, progress_notify=True)
    for _ in range(1000):
        client = front.open()
        client.create(progress_notify=True)
        assert client.handler is not None
        client.handler.on_cancel(None)
        world.run()
    assert len(front.deliveries._ticks) <= 130
    assert len(world.clock.running) == 1
    world.pass_time(INTERVAL_S)
    assert len(long_lived.take()) == 1
    world.pass_time(INTERVAL_S)
    assert len(long_lived.take()) == 1


def test_tick_that_fires_exactly_on_time_schedules_a_later_one() -> None:
    deliveries = World().fronts[0].deliveries
    stream = SimpleNamespace(opened_s=0.0, interval_s=0.1)
    deliveries.now = lambda: 5 * 0.1  # 0.5 // 0.1 is 4
    deliveries.schedule_tick(stream)
    assert deliveries._ticks[0][0] == pytest.approx(0.6)
