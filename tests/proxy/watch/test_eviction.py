"""A member evicts the watch that would fill a proxy's shared stream, and never delays the others."""

import pytest

from kvorum.node.front.watch import registrations, shared_streams
from kvorum.pb.relay_pb2 import WatchExtension
from kvorum.pb.rpc_pb2 import WatchRequest
from kvorum.proxy.forward.pools import RelaySlots
from kvorum.proxy.watch import hub, session
from kvorum.proxy.watch.spec import Spec, create_message
from tests.node.watch.assembly import revisions
from tests.proxy.watch.assembly import ProxyWorld, open_watch

VALUE = bytes(20_000)


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(shared_streams, "BUSY_BYTES", 30_000)
    monkeypatch.setattr(shared_streams, "LARGE_BYTES", 50_000)
    monkeypatch.setattr(registrations, "MAX_QUEUED_BYTES", 120_000)
    world = ProxyWorld()
    world.upstream.mark_bytes = 4000
    return world


def put_unread(world, key, value):
    """The event reaches the member's stream, which the proxy does not read yet."""
    revision = world.put(key, value)
    world.run_member_only()
    return revision


@pytest.mark.parametrize("ranges", [1, 20])
@pytest.mark.parametrize("max_sessions", [1, hub.MAX_SESSIONS])
def test_burst_leaves_quiet_watches_live_and_busy_ones_return_afterwards(world, monkeypatch, ranges, max_sessions):
    monkeypatch.setattr(hub, "MAX_SESSIONS", max_sessions)
    busy = {key: open_watch(world, key=key) for key in (b"busy %d" % number for number in range(ranges))}
    quiet, (shared,) = open_watch(world, key=b"quiet"), world.upstream.streams
    for burst in (1, 2):
        written = {key: [put_unread(world, key, VALUE) for _ in range(3)] for key in busy}
        last = put_unread(world, b"quiet", b"v")
        assert not shared.client.handler.paused and shared.client.buffered_bytes < 3 * len(VALUE)
        shared.step_replies()
        assert revisions(quiet.take()) == [last]
        world.run()
        assert {key: revisions(client.take()) for key, client in busy.items()} == written
        world.pass_time(3 * session.QUIET_S)
        assert len(world.hub.sessions) == 1 and world.upstream_watches == ranges + 1
        assert world.pools.upstream_events == burst * (3 * ranges + 1)


def test_watch_that_stays_busy_keeps_its_own_stream(world, monkeypatch):
    monkeypatch.setattr(session, "BUSY_BYTES", 5 * len(VALUE))
    open_watch(world, key=b"quiet")
    busy = open_watch(world)
    for _ in range(10):
        written = [put_unread(world, b"k", VALUE) for _ in range(3)]
        world.pass_time(session.QUIET_S / 6)
        assert revisions(busy.take()) == written and world.upstream.opened == 2


def test_watch_that_is_evicted_long_after_its_last_event_survives_the_compactions_since_then(world):
    clients = [open_watch(world, key=key) for key in (b"a", b"b")]
    world.registry.resize(0)
    world.compact([world.put(b"x") for _ in range(3)][-1])
    written = [put_unread(world, key, VALUE) for key in (b"a", b"a", b"b")]
    world.run()
    assert world.upstream.opened > 1 and [revisions(client.take()) for client in clients] == [written[:2], written[2:]]


def test_progress_request_outlasts_the_return_of_a_watch(world):
    client = open_watch(world)
    client.create(b"quiet")
    world.run()
    for _ in range(3):
        put_unread(world, b"k", VALUE)
    world.run()
    _, busy = world.hub.sessions.values()
    busy.stream.move(1)
    revision = put_unread(world, b"other", b"v")
    client.progress()
    world.run()
    world.pass_time(0.1)
    assert [reply.header.revision for reply in client.take() if reply.watch_id == -1] == [revision]


@pytest.mark.parametrize("has_failover", [False, True])
def test_watch_with_few_events_returns_soon(world, has_failover):
    open_watch(world)
    for _ in range(3):
        put_unread(world, b"k", VALUE)
    world.run()
    assert [key.purpose.name for key in world.hub.sessions] == ["BUSY"]
    if has_failover:
        world.upstream.switch_endpoint()
        world.run()
    world.pass_time(1.5)
    assert [key.purpose.name for key in world.hub.sessions] == ["SHARED"]


def test_watches_that_differ_only_in_fragments_do_not_pause_the_shared_stream(world):
    clients = [open_watch(world, fragment=fragment) for fragment in (False, True)]
    revision = put_unread(world, b"k", 20 * VALUE)
    assert not world.upstream.streams[0].client.handler.paused
    world.run()
    assert [revisions(client.take()) for client in clients] == [[revision]] * 2


@pytest.mark.parametrize("is_continued", [False, True])
def test_member_renews_the_pin_of_a_large_revision_until_the_evicted_watch_is_back(world, monkeypatch, is_continued):
    renewed = []
    monkeypatch.setattr(shared_streams, "renew_pin", lambda _calls, revision: renewed.append(revision))
    client = open_watch(world)
    written = [put_unread(world, b"k", VALUE) for _ in range(3)]
    for _ in range(5):
        world.jump_clock(1)
    if not is_continued:
        client.handler.on_cancel(None)
    world.run()
    world.pass_time(100)
    assert renewed == written[-1:] * (5 if is_continued else shared_streams.MAX_RENEWALS)


def test_unread_shared_stream_pauses_at_its_limit_and_loses_no_small_event(world):
    client, (shared,) = open_watch(world), world.upstream.streams
    written = [put_unread(world, b"k", bytes(2000)) for _ in range(100)]
    assert 0 <= shared.client.buffered_bytes - registrations.MAX_QUEUED_BYTES < 3000
    world.run()
    assert revisions(client.take()) == written


def test_streams_that_read_a_large_response_again_share_one_buffer_until_it_expires(world):
    open_watch(world)
    written, sent = [put_unread(world, b"k", value) for value in (3 * VALUE, b"v")], []
    front, spec = world.member.fronts[0], Spec(b"k", b"", 0, None)
    for _ in range(3):
        relay = front.open()
        relay.request(WatchRequest.FromString(create_message(spec, 1, written[0], WatchExtension(), is_resumed=True)))
        world.run()
        sent.append(relay.buffer[1])
        assert revisions(relay.take()) == written
    assert sent[0] is sent[1] is sent[2]
    world.pass_time(shared_streams.RETAIN_S)
    assert front.deliveries.large_replies.get(spec[:3], written[0]) is None


def test_no_relay_starts_while_resumed_ones_fill_the_slots(monkeypatch):
    monkeypatch.setattr("kvorum.base.runtime.memory.shares.events", 0)
    slots, started = RelaySlots(), []
    relays = [lambda number=number: started.append(number) for number in range(4)]
    for relay in relays:
        slots.acquire(relay)
    slots.release(relays[0])
    slots.active.add(relays[0])
    slots.release(relays[1])
    slots.release(relays[1])
    assert started == [0, 1, 2]
    slots.release(relays[0])
    assert started == [0, 1, 2, 3]
