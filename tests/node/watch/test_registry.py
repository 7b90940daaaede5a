"""The watch process: its requests to apply, the order in which watchers are served, and what it buffers."""

from collections.abc import Callable
from unittest.mock import Mock

import pytest

from kvorum.node.links.events import HistoryRequest, MarkerRequest, decode_request
from kvorum.node.watch import catchup
from kvorum.node.watch.outbox import FRAME_BYTES
from kvorum.node.watch.registry import LINGER_S, MAX_RANGES
from kvorum.node.watch.watcher import Phase
from kvorum.pb.rpc_pb2 import WatchCreateRequest
from tests.node.watch.assembly import Client, World


def feed_requests(world: World) -> list[MarkerRequest | HistoryRequest]:
    return [decode_request(request) for request in world.feed_requests]


def step(world: World) -> None:
    """Runs one iteration of each process."""
    for number in range(len(world.fronts)):
        world.step_front(number)
    world.step_watch()
    world.step_apply()


def events_of(client: Client) -> list[int]:
    return [event.kv.mod_revision for reply in client.take() for event in reply.events]


def test_creates_of_one_iteration_share_one_in_flight_marker_request() -> None:
    world = World()
    client = world.fronts[0].open()
    client.create()
    client.create(prev_kv=True)
    world.step_front()
    world.step_watch()
    assert feed_requests(world) == [MarkerRequest(1, True, True)]
    client.create()
    client.progress()
    world.step_front()
    world.step_watch()
    assert len(world.feed_requests) == 1
    world.run()
    assert [reply.watch_id for reply in client.take() if reply.created] == [0, 1, 2]


def test_without_watchers_no_event_is_sent() -> None:
    world = World()
    world.put()
    world.run()
    assert world.events_link.outlet.position == 0 and not world.feed.wants_events


def test_event_and_prev_kv_feeds_turn_off_after_linger_time_without_watchers() -> None:
    world = World()
    client = world.fronts[0].open()
    client.create()
    client.create(prev_kv=True)
    world.run()
    assert (world.feed.wants_events, world.feed.wants_prev) == (True, True)
    client.cancel(1)
    world.run()
    world.clock.now += LINGER_S - 1
    world.run()
    assert (world.feed.wants_events, world.feed.wants_prev) == (True, True)
    world.clock.now += 1
    world.run()
    assert (world.feed.wants_events, world.feed.wants_prev) == (True, False)
    client.cancel(0)
    world.run()
    world.clock.now += LINGER_S
    world.run()
    assert (world.feed.wants_events, world.feed.wants_prev) == (False, False)
    position = world.events_link.outlet.position
    world.put()
    world.run()
    assert world.events_link.outlet.position == position
    assert not world.feed_requests, "no further request is sent without watchers"


def test_events_missed_while_feed_was_off_are_read_from_history() -> None:
    world = World()
    client = world.fronts[0].open()
    client.create()
    world.run()
    client.cancel(0)
    world.run()
    world.clock.now += LINGER_S
    world.run()
    start = world.put()
    world.put()
    world.run()
    client.create(start_revision=start)
    world.run()
    world.put()
    world.run()
    assert events_of(client) == [start, start + 1, start + 2]


@pytest.mark.parametrize("behind", range(6))
def test_catch_up_reads_store_only_for_revisions_older_than_ring_buffer(behind: int) -> None:
    world = World(ring_bytes=3 * 400)  # some three revisions
    long_lived, client = world.fronts[0].open(), world.fronts[0].open()
    long_lived.create()
    world.run()
    for _ in range(10):
        last = world.put()
    world.run()
    first = world.registry._ring.first
    assert last - 5 < first < last
    client.create(start_revision=last + 1 - behind) if behind else client.create()
    world.run()
    assert (world.store.reads > 0) is (last + 1 - behind < first)
    world.put()
    world.run()
    assert events_of(client) == list(range(last + 1 - behind, last + 2))


@pytest.mark.parametrize("other", [{}, {"prev_kv": True}, {"filters": [WatchCreateRequest.NOPUT]}])
def test_history_is_forwarded_undecoded_only_to_watchers_that_get_the_same_events(other, monkeypatch) -> None:
    forward = Mock(wraps=catchup.Lane.deliver_encoded)
    monkeypatch.setattr(catchup.Lane, "deliver_encoded", lambda *arguments: forward(*arguments))
    world = World()
    first, second = world.fronts[0].open(), world.fronts[0].open()
    revisions = [world.put() for _ in range(3)]
    first.create(start_revision=revisions[0])
    second.create(start_revision=revisions[0], **other)
    world.run()
    assert forward.called is (not other)
    assert events_of(first) == revisions and events_of(second) == ([] if "filters" in other else revisions)
    assert not any(event.HasField("prev_kv") for reply in first.replies for event in reply.events)


@pytest.mark.slow
def test_thousand_resuming_watchers_share_one_history_scan_and_its_bytes() -> None:
    world = World()
    clients = [world.fronts[0].open() for _ in range(1000)]
    start = world.put(value=b"v" * 1000)
    for _ in range(99):
        world.put(value=b"v" * 1000)
    for client in clients:
        client.create(start_revision=start)
    world.run()
    assert world.store.reads == 1
    assert world.fronts[0].deliveries_link.outlet.position < 300_000
    assert all(events_of(client) == list(range(start, start + 100)) for client in clients)


def test_catch_up_of_too_many_ranges_requests_history_of_all_keys() -> None:
    for count in (MAX_RANGES, MAX_RANGES + 1):
        world = World()
        start = world.put()
        for number in range(count):
            world.fronts[0].open().create(b"k%d" % number, start_revision=start)
        world.step_front()
        world.step_watch()
        world.step_apply()
        world.step_watch()
        (request,) = feed_requests(world)
        assert isinstance(request, HistoryRequest)
        assert (request.ranges is None) is (count > MAX_RANGES)


@pytest.mark.slow
def test_live_watchers_are_not_delayed_by_catching_up_watchers() -> None:
    world = World()
    live, late = world.fronts[0].open(), world.fronts[0].open()
    live.create(b"live")
    for _ in range(20_000):
        world.put()
    world.run()
    live.take()
    late.create(start_revision=2)
    iterations = 0
    while not world.registry.unsynced_count or iterations < 5:
        step(world)
        iterations += 1
        assert iterations < 20
    for _ in range(10):
        at = world.put(b"live")
        world.step_apply()
        world.step_watch()
        world.step_front()
        assert events_of(live) == [at]
        assert world.registry.unsynced_count
    world.run()
    assert events_of(late) == list(range(2, 20_002))


@pytest.mark.slow
def test_repeated_old_revision_watches_do_not_starve_catch_up() -> None:
    world = World(ring_bytes=0)
    steady, restless = world.fronts[0].open(), world.fronts[0].open()
    for _ in range(10_000):
        world.put()
    steady.create(start_revision=6000)
    for _ in range(10):
        restless.create(start_revision=2)
        step(world)
    for _ in range(60):
        restless.create(start_revision=2)
        step(world)
        restless.take()
    assert events_of(steady) == list(range(6000, 10_002))
    assert world.registry.unsynced_count


@pytest.mark.slow
def test_catch_up_slice_with_too_many_matches_is_split_without_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catchup, "MAX_HITS", 100)
    for ring_bytes in (0, 1 << 24):
        world = World(ring_bytes=ring_bytes)
        long_lived, client = world.fronts[0].open(), world.fronts[0].open(mark_bytes=1 << 40)
        long_lived.create(b"none")
        world.run()
        start = world.put()
        for _ in range(299):
            world.put()
        world.run()
        for number in range(7):
            client.create(b"k", b"k%d" % number, start_revision=start)
        world.run()
        got: dict[int, list[int]] = {}
        for reply in client.take():
            got.setdefault(reply.watch_id, []).extend(event.kv.mod_revision for event in reply.events)
        assert got == {number: list(range(start, start + 300)) for number in range(7)}


@pytest.mark.slow
def test_X16_events_are_not_queued_for_front_without_credit() -> None:
    world = World(fronts=2, window_bytes=1 << 20)
    slow, quick = world.fronts[0].open(mark_bytes=1 << 40), world.fronts[1].open(mark_bytes=1 << 40)
    for client in (slow, quick):
        client.create()
        client.create(b"k", b"l")
    world.run()
    slow.take()
    link = world.fronts[0].deliveries_link
    link.granting = False
    expected = []
    for _ in range(400):
        expected.append(world.put(value=b"v" * 10_000))
        world.step_apply()
        world.step_watch()
        world.step_front(1)
        assert world.registry.pending_bytes < FRAME_BYTES + 30_000
    assert link.outlet.position - link.inlet.position < (1 << 20) + FRAME_BYTES
    assert world.registry.unsynced_count == 2
    link.granting = True
    world.run()
    assert world.registry.unsynced_count == 0
    for client in (slow, quick):
        assert [
            event.kv.mod_revision for reply in client.take() if reply.watch_id for event in reply.events
        ] == expected


def test_progress_never_overtakes_events_withheld_for_lack_of_credit() -> None:
    world = World(window_bytes=3000, ring_bytes=8000)
    client = world.fronts[0].open()
    client.create()
    world.run()
    client.take()
    link = world.fronts[0].deliveries_link
    link.granting = False
    for _ in range(60):
        world.put(value=b"v" * 100)
        world.step_apply()
        world.step_watch()
    assert world.registry.unsynced_count == 1
    client.progress()
    world.step_front()
    world.run()
    link.granting = True
    link.grant()
    world.run()
    replies = client.take()
    seen = 0
    for reply in replies:
        if reply.watch_id == -1:
            assert seen >= reply.header.revision
        for event in reply.events:
            seen = event.kv.mod_revision
    assert seen == world.store.revision


def test_all_create_responses_arrive_through_tiny_credit_window() -> None:
    world = World(window_bytes=10)
    client = world.fronts[0].open()
    for _ in range(100):
        client.create()
    world.run()
    assert len(client.take()) == 100


def test_cancel_racing_with_compaction_yields_one_canceled_response() -> None:
    world = World()
    client = world.fronts[0].open()
    world.put()
    world.compact(world.put())
    client.create(start_revision=2)
    world.step_front()
    world.step_watch()
    world.step_apply()
    world.step_watch()
    client.cancel(0)
    world.run()
    assert [(reply.created, reply.canceled, reply.compact_revision) for reply in client.take()] == [
        (True, False, 0),
        (False, True, 0),
    ]
    assert world.registry.watchers == 0


def phases(world: World) -> dict[bytes, Phase]:
    """The phase of each watcher of the only front, by its key."""
    (front,) = world.registry._fronts.values()
    return {watcher.key_range[0]: watcher.phase for watcher in front.watchers.values()}


def pending(world: World, client: Client) -> None:
    client.create()
    world.step_front()
    world.step_watch()


def live(world: World, client: Client) -> None:
    client.create()
    world.run()


def future(world: World, client: Client) -> None:
    client.create(start_revision=world.store.revision + 10)
    world.run()


def ring(world: World, client: Client) -> None:
    client.create(start_revision=3)
    world.step_front()
    world.step_watch()
    world.step_apply()
    world.registry.on_events(world.events_link.receive(), 0)


def history(world: World, client: Client) -> None:
    for _ in range(100):
        world.put(value=b"v" * 5000)  # more than the ring holds
    world.run()
    ring(world, client)


def queued(world: World, client: Client) -> None:
    for _ in range(3000):
        world.put(value=b"v" * 500)
    world.run()
    other = world.fronts[0].open()
    other.create(b"other", start_revision=2)
    world.step_front()
    world.step_watch()
    world.step_apply()
    world.step_watch()
    client.create(start_revision=3)
    world.step_front()
    world.step_watch()
    world.step_apply()  # answers the first slice
    world.step_apply()  # answers the marker
    world.step_watch(1)  # asks for the second slice
    world.step_watch(1)


def stalled(world: World, client: Client) -> None:
    client.create()
    world.run()
    link = world.fronts[0].deliveries_link
    link.outlet.credit_end = link.outlet.position
    world.put(value=bytes(10_000))  # too large to wait for credit
    world.step_apply()
    world.step_watch()


@pytest.mark.parametrize("enter_phase", [pending, live, future, ring, history, queued, stalled])
def test_watcher_can_be_cancelled_in_every_phase(enter_phase: Callable[[World, Client], None]) -> None:
    world = World(ring_bytes=200_000)
    long_lived, client = world.fronts[0].open(), world.fronts[0].open()
    long_lived.create(b"keeper")
    world.run()
    for _ in range(5):
        world.put()
    world.run()
    enter_phase(world, client)
    assert phases(world)[b"k"] is Phase[enter_phase.__name__.upper()]
    count = world.registry.watchers
    client.cancel(0)
    world.step_front()
    world.step_watch(0)
    assert b"k" not in phases(world) and world.registry.watchers == count - 1
    world.fronts[0].deliveries_link.outlet.credit_end = 1 << 40
    world.fronts[0].deliveries_link.inlet.credit_end = 1 << 40
    world.put(b"keeper")
    world.run()
    assert len(events_of(long_lived)) == 1
    assert world.registry.unsynced_count == 0
