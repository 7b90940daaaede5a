"""A slow client stream delays no other, its buffer is bounded, and it loses no event."""

from __future__ import annotations

import pytest

from kvorum.proxy.watch import buffer
from kvorum.proxy.watch.hub import RETAIN_S
from kvorum.server.watch.stream import MAX_PENDING
from tests.node.watch.assembly import revisions
from tests.proxy.watch.assembly import ProxyClient, ProxyWorld, open_watch


@pytest.fixture
def world() -> ProxyWorld:
    return ProxyWorld(ring_bytes=100_000)


def open_slow_watch(world: ProxyWorld, mark_bytes: int = 200, **fields: object) -> ProxyClient:
    client = world.open(mark_bytes)
    client.create(**fields)  # type: ignore[arg-type]  # a create's fields
    world.run()
    (created,) = client.take()
    assert created.created
    return client


def drain_revisions(world: ProxyWorld, client: ProxyClient) -> list[int]:
    got: list[int] = []
    while client.buffer:
        got += revisions(client.take())
        world.run()
    return got


def test_slow_client_delays_no_other_and_catches_up_from_buffer(world: ProxyWorld) -> None:
    client, other = open_slow_watch(world), open_watch(world)
    put_revisions = [world.put(value=b"v" * 100) for _ in range(20)]
    world.run()
    assert revisions(other.take()) == put_revisions
    assert client.max_buffered_bytes < 600
    assert drain_revisions(world, client) == put_revisions
    assert world.upstream.streams[0].requests == 1, "no upstream watch was made for it"
    world.pass_time(2 * RETAIN_S)
    assert world.pools.events.size_bytes == 0


def test_delivery_to_full_stream_pauses_between_its_watches(world: ProxyWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum.base.protocol.watch_replies.CHUNK_BYTES", 100)
    client = world.open(400)
    for _ in range(10):
        client.create()
    world.run()
    while client.buffer:
        client.take()
        world.run()
    put_revisions = [world.put(value=b"v" * 50) for _ in range(3)]
    world.run()
    assert client.max_buffered_bytes < 1000
    got: dict[int, list[int]] = {}
    while client.buffer:
        for reply in client.take():
            got.setdefault(reply.watch_id, []).extend(revisions([reply]))
        world.run()
    assert got == dict.fromkeys(range(10), put_revisions)
    assert world.upstream_watches == 1


@pytest.mark.parametrize("limit", ["group", "all"])
def test_slow_client_catches_up_from_upstream_after_buffer_overflow(
    world: ProxyWorld, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    if limit == "group":
        monkeypatch.setattr(buffer, "MAX_BUFFER_BYTES", 2000)
    else:
        world.pools.events.max_bytes = 2000
    client, other = open_slow_watch(world), open_watch(world)
    put_revisions = []
    for _ in range(50):
        put_revisions.append(world.put(value=b"v" * 100))
        world.settle()
        assert world.pools.events.size_bytes <= 2000
    assert revisions(other.take()) == put_revisions
    assert drain_revisions(world, client) == put_revisions
    world.pass_time(2)
    assert world.upstream_watches == 1


def test_buffer_of_client_that_never_reads_is_bounded(world: ProxyWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(buffer, "MAX_BUFFER_BYTES", 3000)
    client = open_slow_watch(world)
    for _ in range(200):
        world.put(value=b"v" * 100)
        world.settle()
        assert world.pools.events.size_bytes <= 3000
    assert client.max_buffered_bytes < 600
    assert client.handler is not None
    client.handler.on_cancel(None)
    assert world.pools.events.size_bytes == 0


def test_watch_paused_by_backpressure_can_be_canceled(world: ProxyWorld) -> None:
    client = open_slow_watch(world)
    put_revisions = [world.put(value=b"v" * 100) for _ in range(5)]
    world.run()
    client.cancel(0)
    world.run()
    replies = client.take()
    assert replies[-1].canceled and revisions(replies) == put_revisions[: len(replies) - 1]
    world.run()
    assert client.take() == []
    assert (world.pools.events.size_bytes, world.upstream_watches) == (0, 0)


def test_WE10_compaction_cancels_paused_watch_without_buffered_events(
    world: ProxyWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(buffer, "MAX_BUFFER_BYTES", 0)
    world.registry.resize(0)
    client = open_slow_watch(world)
    put_revisions = [world.put(value=b"v" * 100) for _ in range(10)]
    world.run()
    world.compact(put_revisions[-1])
    received = client.take()
    world.run()
    (canceled,) = client.take()
    assert revisions(received) == put_revisions[: len(received)]
    assert (canceled.canceled, canceled.compact_revision) == (True, put_revisions[-1])


def test_pending_creates_per_stream_are_bounded(world: ProxyWorld) -> None:
    client = world.open()
    for _ in range(3 * MAX_PENDING):
        client.create()
    assert len(client.held) == 2 * MAX_PENDING
    world.run()
    assert not client.held and len(client.take()) == 3 * MAX_PENDING


def test_requests_are_not_read_while_client_does_not_read_responses(world: ProxyWorld) -> None:
    client = world.open(mark_bytes=100)
    for _ in range(100):
        client.create()
    world.run()
    assert client.held or len(client.buffer) == 100
    client.create()
    client.create()
    assert client.held
    while client.buffer:
        client.take()
        world.run()
    assert not client.held


def test_queued_creates_are_sent_when_upstream_becomes_writable(world: ProxyWorld) -> None:
    open_watch(world)
    world.upstream.stall(True)
    clients = [world.open() for _ in range(3)]
    for number, client in enumerate(clients):
        client.create(b"k%d" % number)
    clients[0].cancel(0)
    world.settle()
    put_revision = world.put(b"k1")
    world.upstream.stall(False)
    world.run()
    assert revisions(clients[1].take()) == [put_revision]
    assert world.upstream_watches == 3


def test_paused_future_start_watch_survives_compaction_before_its_start(
    world: ProxyWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It needs nothing before its start revision, however old the group's position is."""
    monkeypatch.setattr(buffer, "MAX_BUFFER_BYTES", 0)
    client = open_slow_watch(world, start_revision=20)
    client.create(b"other")
    world.run()
    client.take()
    put_revision = world.put(b"other", value=b"v" * 400)
    world.settle()  # full
    while world.store.revision < 19:
        world.put(b"third")
    first = world.put()
    world.settle()
    world.compact(first - 2)
    assert drain_revisions(world, client) == [put_revision, first]


def test_progress_request_is_served_after_long_catch_up(world: ProxyWorld) -> None:
    past = [world.put() for _ in range(3)]
    client = open_watch(world)
    client.create(start_revision=past[0])
    client.progress()
    while world.step_soon() or world.upstream.step_calls():
        pass
    for _ in range(5):
        world.jump_clock(1)
    world.pass_time(2)
    _, *events, progress = client.take()
    assert (revisions(events), progress.watch_id) == (past, -1)
