"""A revision with very many events is delivered over many short iterations."""

import pytest

from kvorum.base.tenancy.time_slices import TimeShare, TimeSlices
from kvorum.node.apply import event_feed
from kvorum.node.links.events import decode_request, encode_marker, encode_revision
from kvorum.node.links.watches import Create, encode_cancel, encode_create
from kvorum.node.watch import catchup, large, registry
from kvorum.node.watch.large import SLICE_EVENTS
from kvorum.node.watch.registry import Registry
from tests.node.watch.assembly import World, revisions


@pytest.mark.slow
def test_large_revision_is_delivered_in_slices_before_later_revisions():
    requests, sent = [], []
    registry = Registry(requests.append, 16 << 20)
    registry.add_front(1, lambda: True, lambda items, _size_bytes: sent.append(b"".join(items)))
    for number in range(21):
        registry.on_watches(1, encode_create(Create(number + 1, b"%06d" % number, b"\0", 0, 0)), 0)
    registry.run_once(0)
    registry.on_events(encode_marker(decode_request(requests[0]).request_id, 1, -1), 0)
    count = 10 * SLICE_EVENTS
    registry.on_events(encode_revision(2, [(True, b"%06d" % n, b"<gone>", None) for n in range(count)], False), 0)
    registry.on_events(encode_revision(3, [(False, b"z", b"<later>", None)], False), 0)
    iterations = 0
    while registry.run_once(0):
        iterations += 1
        assert (registry.revision, registry.pending_events) == (1, count)
    assert iterations >= 10 + 21
    before, _, after = b"".join(sent).partition(b"<later>")
    assert (before.count(b"<gone>"), after) == (sum(count - number for number in range(21)), b"")
    assert (registry.revision, registry.pending_events, registry.has_backlog) == (3, 0, False)


@pytest.mark.slow
@pytest.mark.parametrize("is_synced", [True, False])
def test_large_revision_crosses_each_link_in_small_frames(is_synced):
    world = World(ring_bytes=1000)
    client = world.fronts[0].open(mark_bytes=1 << 30)
    if is_synced:
        client.create(b"\0", b"\0")
        world.run()
    keys = [b"%05d" % number for number in range(3 * SLICE_EVENTS)]
    revision = world.txn(*[(key, bytes(500)) for key in reversed(keys)])
    world.put(b"later")
    if is_synced:
        world.compact(world.put(b"latest"))
    else:
        client.create(b"\0", b"\0", start_revision=revision)
    largest_bytes = 0
    while world._has_work():
        world.step_apply()
        largest_bytes = max([largest_bytes, *map(len, world.events_link.frames)])
        world.step_watch()
        largest_bytes = max([largest_bytes, *map(len, world.fronts[0].deliveries_link.frames)])
        world.step_front()
    _, large, *later = client.take()
    assert [event.kv.key for event in large.events][: len(keys)] == keys[::-1]
    assert revisions([large, *later])[len(keys) :] == list(range(revision + 1, world.store.revision + 1))
    assert largest_bytes <= 2 * event_feed.PART_BYTES


def test_revision_that_matches_many_ranges_is_delivered_in_slices():
    world = World()
    client = world.fronts[0].open(mark_bytes=1 << 30)
    for number in range(200):
        client.create(b"%03d" % number, b"\0")
    world.run()
    client.take()
    world.txn(*[(b"%03d" % number, b"") for number in range(100, 200)])
    world.step_apply()
    world.step_watch()
    assert world.registry.pending_events == 100
    world.run()
    assert sorted(len(reply.events) for reply in client.take()) == [*range(1, 100), *[100] * 101]


@pytest.mark.slow
def test_front_delivers_tenants_burst_over_several_iterations():
    world, soon, done, ticks = World(), [], [], iter(range(10**6))
    front = world.fronts[0]
    client = front.open()
    client.create()
    world.run()
    client.take()
    front.member.time_share = TimeShare(TimeSlices(soon.append, lambda: next(ticks) / 2000))
    expected = [world.put() for _ in range(500)]
    world.step_apply()
    world.step_watch()
    payload = front.deliveries_link.receive()
    assert not front.deliveries.try_deliver(payload, 0, True)
    front.deliveries.deliver_in_steps(payload, 0, lambda: done.append(True))
    assert len(client.buffer) < 250 and not done
    while soon:
        soon.pop()()
    assert (revisions(client.take()), done) == (expected, [True])


@pytest.mark.parametrize("is_synced", [True, False])
def test_key_in_many_watched_ranges_is_delivered_in_items_of_few_recipients(monkeypatch, is_synced):
    for module in (catchup, large, registry):
        monkeypatch.setattr(module, "SLICE_RANGES", 8)
    recipients = []

    def record(encode, position):
        return lambda *args: recipients.append(len(args[position])) or encode(*args)

    monkeypatch.setattr(registry, "encode_events", record(registry.encode_events, 1))
    monkeypatch.setattr(catchup, "encode_caught_up", record(catchup.encode_caught_up, 2))
    world = World()
    client = world.fronts[0].open(mark_bytes=1 << 30)
    written = [] if is_synced else [world.put(b"z"), world.put(b"z")]
    for number in range(20):
        client.create(b"%03d" % number, b"\0", start_revision=0 if is_synced else written[0])
    world.run()
    written = written or [world.put(b"z"), world.put(b"z")]
    world.run()
    replies = client.take()
    for watch_id in range(20):
        assert revisions([reply for reply in replies if reply.watch_id == watch_id]) == written
    assert recipients == [8, 8, 4] * 2


def test_burst_of_cancels_is_handled_in_slices_and_before_later_requests(monkeypatch):
    monkeypatch.setattr(registry, "SLICE_CANCELS", 8)
    world = World()
    leaving, client = world.fronts[0].open(), world.fronts[0].open()
    for number in range(20):
        leaving.create(b"%03d" % number)
    world.run()
    leaving.handler.on_cancel(None)
    client.create(b"k")
    world.fronts[0].flush()
    remaining = []
    for _ in range(3):
        world.step_watch()
        remaining.append(world.registry.watchers)
    assert remaining == [12, 4, 1]
    world.run()
    written = world.put(b"k")
    world.run()
    assert revisions(client.take()) == [written]


def test_cancels_of_watches_that_have_ended_count_toward_a_slice():
    watches = Registry(lambda _request: None, 1000)
    watches.add_front(1, lambda: True, lambda *_: None)
    watches.on_watches(1, b"".join(map(encode_cancel, range(1, 3 * registry.SLICE_CANCELS))), 0)
    assert [watches.run_once(0) for _ in range(3)] == [True, True, False]
