"""Clients' watches share upstream watches: when they are merged, and which requests the member is spared."""

from __future__ import annotations

import pytest

from tests.node.watch.assembly import revisions
from tests.proxy.watch.assembly import ProxyWorld, open_watch


@pytest.fixture
def world() -> ProxyWorld:
    return ProxyWorld(ring_bytes=100_000)


@pytest.mark.slow
def test_ten_thousand_watches_of_a_key_are_one_upstream_watch_on_one_stream(world: ProxyWorld) -> None:
    clients = [world.open() for _ in range(100)]
    for _ in range(100):
        for client in clients:
            client.create()
        world.settle()
    assert sum(len(client.take()) for client in clients) == 10_000
    assert (world.upstream_watches, world.upstream.opened) == (1, 1)
    put_revision = world.put()
    world.run()
    assert all(revisions(client.take()) == [put_revision] * 100 for client in clients)
    metrics = world.hub.metrics()
    assert metrics["etcd_grpc_proxy_watchers_coalescing_total"] == 9_999
    assert metrics["etcd_grpc_proxy_events_coalescing_total"] == 9_999


def test_concurrent_creates_share_permission_checks(world: ProxyWorld) -> None:
    clients = [world.open() for _ in range(10)]
    for client in clients[:4]:
        client.create()
    world.step_soon()
    for client in clients[4:]:
        client.create()
    world.settle()
    assert all(len(client.take()) == 1 for client in clients)
    assert world.upstream.checks == 2


def test_permission_checks_of_many_ranges_are_batched(world: ProxyWorld) -> None:
    client = world.open()
    for number in range(120):
        client.create(b"k%d" % number)
    world.run()
    assert len(client.take()) == 120
    assert world.upstream.checks <= 4


def test_permission_check_falls_back_to_single_ranges_at_max_txn_ops(world: ProxyWorld) -> None:
    world.upstream.max_txn_ranges = 1
    client = world.open()
    for number in range(5):
        client.create(b"k%d" % number)
    world.run()
    assert [reply.created for reply in client.take()] == [True] * 5


@pytest.mark.parametrize(
    "fields", [{"prev_kv": True}, {"filters": [0]}, {"filters": [1]}, {"range_end": b"l"}, {"key": b"other"}]
)
def test_watches_with_different_options_are_not_coalesced(world: ProxyWorld, fields: dict[str, object]) -> None:
    open_watch(world)
    open_watch(world, **fields)
    assert world.upstream_watches == 2


def test_progress_notify_and_filter_order_do_not_prevent_coalescing(world: ProxyWorld) -> None:
    open_watch(world, filters=[0, 1])
    open_watch(world, filters=[1, 0], progress_notify=True)
    assert world.upstream_watches == 1


def test_historical_watch_catches_up_separately_then_merges(world: ProxyWorld) -> None:
    past = [world.put() for _ in range(3)]
    world.put(b"other")
    live = open_watch(world)
    client = world.open()
    client.create(start_revision=past[1])
    world.settle()
    assert world.upstream_watches == 2
    created, *replies = client.take()
    assert created.header.revision == world.store.revision
    assert revisions(replies) == past[1:]
    world.pass_time(1)
    assert world.upstream_watches == 1, "a progress response shows that it has caught up"
    put_revision = world.put()
    world.run()
    assert revisions(client.take()) == revisions(live.take()) == [put_revision]


def test_historical_watch_merges_at_next_event_if_member_progress_is_unreliable(world: ProxyWorld) -> None:
    world.upstream.version = "3.5.7"
    past = world.put()
    world.put(b"other")
    live = open_watch(world)
    client = world.open()
    client.create(start_revision=past)
    client.progress()
    world.run()
    world.pass_time(5)
    assert world.upstream_watches == 2
    assert [reply.watch_id for reply in client.take()] == [0, 0], "created and the event, but no progress"
    put_revision = world.put()
    world.run()
    assert world.upstream_watches == 1
    assert revisions(client.take()) == revisions(live.take()) == [put_revision]


def test_watches_from_same_past_revision_share_one_catch_up(world: ProxyWorld) -> None:
    past = [world.put() for _ in range(3)]
    world.put(b"other")
    open_watch(world)
    clients = [world.open() for _ in range(5)]
    for client in clients:
        client.create(start_revision=past[0])
    world.settle()
    assert world.upstream_watches == 2
    assert all(revisions(client.take()) == past for client in clients)


def test_historical_watch_with_no_missed_events_merges_immediately(world: ProxyWorld) -> None:
    open_watch(world)
    start = world.put(b"other")
    for _ in range(5):
        world.put(b"other")
    world.run()
    open_watch(world, start_revision=start)
    assert world.upstream_watches == 1


def test_future_start_revision_needs_no_extra_upstream_watch(world: ProxyWorld) -> None:
    live = open_watch(world)
    client = open_watch(world, start_revision=world.store.revision + 3)
    assert world.upstream_watches == 1
    put_revisions = [world.put() for _ in range(4)]
    world.run()
    assert revisions(live.take()) == put_revisions
    assert revisions(client.take()) == put_revisions[2:]


def test_removing_last_client_watch_cancels_upstream_watch(world: ProxyWorld) -> None:
    first, other = open_watch(world), open_watch(world)
    first.cancel(0)
    world.run()
    assert world.upstream_watches == 1
    assert other.handler is not None
    other.handler.on_cancel(None)
    world.run()
    assert world.upstream_watches == 0
    assert first.take()[-1].canceled


def test_closing_last_client_stream_closes_upstream_streams(world: ProxyWorld) -> None:
    world.put()
    client = open_watch(world)
    open_watch(world, start_revision=1)
    for stream in list(world.hub.subscribers):
        stream.on_cancel(None)
    world.settle()
    assert not world.hub.sessions and client.status is None
    assert all(end.handler is None for end in world.upstream.streams)
    assert world.hub.metrics() == {
        "etcd_grpc_proxy_watchers_coalescing_total": 0,
        "etcd_grpc_proxy_events_coalescing_total": 0,
        "kvorum_grpc_proxy_upstream_watches": 0,
    }


def test_W1_events_during_create_follow_the_created_response(world: ProxyWorld) -> None:
    open_watch(world)
    client = world.open()
    client.create()
    world.step_soon()
    world.upstream.step_calls()  # responds to the permission check
    created_at = world.store.revision
    put_revision = world.put()
    world.run()
    created, event = client.take()
    assert (created.created, created.header.revision) == (True, created_at)
    assert revisions([event]) == [put_revision]


def test_W10_event_overtaking_permission_check_is_delivered_after_created(world: ProxyWorld) -> None:
    open_watch(world)
    before = world.put()
    world.settle()
    client = world.open()
    client.create()
    world.step_soon()
    call = world.upstream.calls.popleft()
    responses: list[tuple[int, str, bytes]] = []
    world.upstream.calls.append(type(call)(call.path, call.message, lambda *a: responses.append(a), call.fields))
    world.upstream.step_calls()
    put_revisions = [world.put(), world.put()]
    world.settle()
    call.done(*responses[0])
    world.run()
    created, *events = client.take()
    assert created.header.revision == before
    assert revisions(events) == put_revisions, "buffered for it"
    assert world.upstream_watches == 1


def test_put_acknowledged_before_create_is_not_delivered(world: ProxyWorld) -> None:
    open_watch(world)
    put_revision = world.put()  # its event is still on its way
    client = world.open()
    client.create()
    world.run()
    (created,) = client.take()
    assert created.header.revision == put_revision


def test_client_progress_requests_are_coalesced_upstream(world: ProxyWorld) -> None:
    clients = [open_watch(world) for _ in range(10)]
    for client in clients:
        for _ in range(50):
            client.progress()
    sent = world.upstream.streams[0].requests
    world.run()
    assert all([reply.watch_id for reply in client.take()] == [-1] for client in clients)
    assert world.upstream.streams[0].requests <= sent + 3


@pytest.mark.slow
def test_many_future_start_watches_get_right_events_with_bounded_memory(world: ProxyWorld) -> None:
    open_watch(world)
    client = world.open(mark_bytes=1 << 40)
    for start in range(2, 500):
        client.create(start_revision=start, watch_id=start)
        if start % 5:
            client.cancel(start)
        world.settle()
    client.take()
    (group,) = world.hub.groups.values()
    assert len(group._starts) <= 2 * len(group.future) + 64
    put_revisions = [world.put() for _ in range(20)]
    world.run()
    received = client.take()
    for start in range(5, 22, 5):
        own = [reply for reply in received if reply.watch_id == start]
        assert revisions(own) == [revision for revision in put_revisions if revision >= start]
    assert world.upstream_watches == 1


def test_WP7_progress_request_before_first_create_gets_no_response(world: ProxyWorld) -> None:
    client = world.open()
    client.progress()
    client.create()
    world.settle()
    assert [reply.created for reply in client.take()] == [True]
    client.progress()
    world.settle()
    assert [reply.watch_id for reply in client.take()] == [-1]
