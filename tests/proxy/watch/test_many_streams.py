"""Invariant 9: a proxy serves very many streams of one tenant in steps."""

from itertools import pairwise

import pytest

from kvorum.pb.rpc_pb2 import WatchResponse
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from kvorum.proxy.watch import group, hub
from tests.node.watch.assembly import create_watch, revisions
from tests.proxy.watch.many_watches import STEP_WATCHES, proxy_world, set_small_limits, small_client

GROUP_WATCHES = 4
CLIENTS = 10


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    set_small_limits(monkeypatch)
    monkeypatch.setattr(hub, "MAX_GROUP_WATCHES", GROUP_WATCHES)


def group_sizes(world):
    return sorted(each.size for each in world.hub.groups.values())


def prefix_tenant_world():
    world = proxy_world(prefix=b"a/")
    world.tenant = PrefixTenant(TenantEntry(name="a", namespace=b"a/", limits=Limits()), world.clock.time)
    return world


def test_prefix_tenant_gets_an_event_in_one_slice_for_each_group():
    world = prefix_tenant_world()
    clients = [small_client(world, b"key") for _ in range(CLIENTS)]
    written = world.put(b"a/key")
    world.member.run_member_only()
    (upstream,) = world.upstream.streams
    served = [0]
    while upstream.step_replies():
        served.append(sum(bool(client.buffer) for client in clients))
        world.step_soon()
    assert sorted(after - before for before, after in pairwise(served)) == [2, 4, 4]
    assert [revisions(client.take()) for client in clients] == [[written]] * CLIENTS


def test_plain_namespace_has_one_group_for_a_range():
    world = proxy_world(prefix=b"a/")
    for _ in range(CLIENTS):
        small_client(world, b"key")
    assert group_sizes(world) == [CLIENTS]
    assert not world.hub.prefix_shares


@pytest.mark.parametrize(("is_named_keyspace", "sizes"), [(True, [2, 4, 4]), (False, [CLIENTS])])
def test_each_upstream_message_reaches_at_most_one_group_of_clients(is_named_keyspace, sizes):
    world = proxy_world(is_named_keyspace=is_named_keyspace)
    clients = [small_client(world, b"key") for _ in range(CLIENTS)]
    written = world.put(b"key")
    world.member.run_member_only()
    (upstream,) = world.upstream.streams
    served = [0]
    while upstream.step_replies(1):
        served.append(sum(bool(client.buffer) for client in clients))
    assert sorted(after - before for before, after in pairwise(served)) == sizes
    assert [revisions(client.take()) for client in clients] == [[written]] * CLIENTS


@pytest.mark.parametrize("leaving", range(CLIENTS))
def test_new_watch_takes_a_free_place_before_another_group_is_created(leaving):
    world = proxy_world(is_named_keyspace=True)
    clients = [small_client(world, b"key") for _ in range(3 * GROUP_WATCHES)]
    clients[leaving].handler.on_cancel(None)
    small_client(world, b"key")
    assert group_sizes(world) == [GROUP_WATCHES] * 3


def test_further_groups_outlast_the_first_and_leave_nothing_behind():
    world = proxy_world(is_named_keyspace=True)
    clients = [small_client(world, b"key") for _ in range(CLIENTS)]
    for client in clients[:GROUP_WATCHES]:
        client.handler.on_cancel(None)
    remaining = [*clients[GROUP_WATCHES:], small_client(world, b"key")]
    written = world.put(b"key")
    world.run()
    assert [revisions(client.take()) for client in remaining] == [[written]] * len(remaining)
    for client in remaining:
        client.handler.on_cancel(None)
    world.run()
    assert not (world.hub.groups or world.hub._further_groups or world.registry.watchers)


def test_only_the_group_that_takes_new_watches_retains_the_history():
    world = proxy_world(is_named_keyspace=True)
    first = world.put(b"key")
    for _ in range(CLIENTS):
        client = world.open()
        client.create(b"key", start_revision=first)
        world.run()
        assert revisions(client.take()) == [first]
    retaining = [each.size for each in world.hub.groups.values() if each.buffer.has_events_from(first)]
    assert retaining == [CLIENTS % GROUP_WATCHES]


def test_watches_of_one_stream_in_several_groups_catch_up_and_report_progress():
    world = proxy_world(is_named_keyspace=True)
    first = world.put(b"key")
    client = world.open()
    for _ in range(CLIENTS):
        client.create(b"key", start_revision=first)
    second = world.put(b"key")
    world.run()
    replies = client.take()
    for watch_id in range(CLIENTS):
        assert revisions([reply for reply in replies if reply.watch_id == watch_id]) == [first, second]
    client.progress()
    world.pass_time(1)
    assert [reply.header.revision for reply in client.take()] == [second]


def test_watches_that_wait_for_a_catch_up_resume_in_steps():
    world = proxy_world()
    first, second = world.put(b"key"), world.put(b"key")
    world.open().create(b"key", start_revision=first)
    clients = [world.open() for _ in range(CLIENTS)]
    for client in clients:
        client.create(b"key", start_revision=second)
    while not all(client.buffer for client in clients):
        world.step_soon()
        world.upstream.step_calls()
    assert [[reply.created for reply in client.take()] for client in clients] == [[True]] * CLIENTS
    served = [0]
    for _ in range(5 * CLIENTS):
        for upstream in list(world.upstream.streams):
            upstream.step_requests()
            world.member.run_member_only()
            upstream.step_replies()
        world.step_soon()
        served.append(sum(bool(client.buffer) for client in clients))
    assert max(after - before for before, after in pairwise(served)) == 1
    assert [revisions(client.take()) for client in clients] == [[second]] * CLIENTS


def test_streams_that_end_a_catch_up_together_get_the_buffer_in_steps(monkeypatch):
    monkeypatch.setattr(group, "STEP_REPLAYS", CLIENTS - 1)
    world = proxy_world()
    first = world.put(b"key")
    clients = [world.open() for _ in range(CLIENTS)]
    for client in clients:
        client.create(b"key", start_revision=first)
    while not all(client.buffer for client in clients):
        world.step_soon()
        world.upstream.step_calls()
    assert [[reply.created for reply in client.take()] for client in clients] == [[True]] * CLIENTS
    (shared,) = world.hub.groups.values()
    (behind,) = shared.behind.values()
    second = world.put(b"key")
    kv = {"key": b"key", "mod_revision": second}
    shared.on_events(WatchResponse(events=[{"kv": kv}]))
    shared.advance(behind, first + 1)
    served = [0]
    for _ in range(2 * CLIENTS):
        served.append(sum(bool(client.buffer) for client in clients))
        world.step_soon()
    assert max(after - before for before, after in pairwise(served)) == 1
    assert [revisions(client.take()) for client in clients] == [[second]] * CLIENTS


def send_creates(world, count):
    """Returns clients whose creates share one check, which has just had its response."""
    create_watch(world, world.open())
    clients = [world.open() for _ in range(count)]
    for number, client in enumerate(clients):
        client.create(b"k%d" % number)
    while not any(client.buffer for client in clients):
        world.step_soon()
        world.upstream.step_calls()
    return clients


def test_creates_of_many_streams_share_one_check_and_get_their_responses_in_steps():
    world = proxy_world()
    clients = send_creates(world, 5 * STEP_WATCHES)
    checks, created = world.pools.permission_checks, [0]
    for _ in range(10):
        created.append(sum(bool(client.buffer) for client in clients))
        world.step_soon()
    assert max(after - before for before, after in pairwise(created)) == STEP_WATCHES
    assert (created[-1], world.pools.permission_checks) == (len(clients), checks)


def test_watch_that_waits_for_its_step_gets_the_events_since_its_revision():
    world = proxy_world()
    clients = send_creates(world, 5 * STEP_WATCHES)
    written = world.put(b"k%d" % (len(clients) - 1))
    world.run()
    created, *events = clients[-1].take()
    assert created.header.revision < written and revisions(events) == [written]


def test_creates_that_wait_for_their_step_are_checked_again_at_another_member():
    world = proxy_world()
    clients = send_creates(world, 5 * STEP_WATCHES)
    checks = world.pools.permission_checks
    world.hub.reconnect()
    world.pass_time(1)
    assert world.pools.permission_checks > checks
    assert [[reply.created for reply in client.take()] for client in clients] == [[True]] * len(clients)
