"""Callers with different tokens share upstream watches and recent events, and each is authorized as itself."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum import errors
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import CompactionResponse, ResponseHeader
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from kvorum.proxy.watch import buffer
from kvorum.proxy.watch.group import CATCH_UP_WAIT_S
from kvorum.proxy.watch.hub import RETAIN_S
from kvorum.server.watch.stream import rejection_text
from tests.node.watch.assembly import CLUSTER_ID, TERM, revisions
from tests.proxy.watch.assembly import ProxyClient, ProxyWorld


@pytest.fixture
def world() -> ProxyWorld:
    return ProxyWorld(fronts=2, ring_bytes=100_000)


def create(world: ProxyWorld, token: str, mark_bytes: int = 1 << 20, **fields: Any) -> ProxyClient:
    client = world.open(mark_bytes, {"token": (token,)} if token else None)
    client.create(**fields)
    return client


def watch(world: ProxyWorld, token: str, mark_bytes: int = 1 << 20, **fields: Any) -> ProxyClient:
    client = create(world, token, mark_bytes, **fields)
    world.run()
    assert [(reply.created, reply.canceled) for reply in client.take()] == [(True, False)]
    return client


def reject(world: ProxyWorld, token: str, status: errors.Status) -> None:
    world.upstream.rejections[((b"token", token.encode()),) if token else ()] = status


def leave(client: ProxyClient) -> None:
    assert client.handler is not None
    client.handler.on_cancel(None)


def test_sixty_tokens_share_one_upstream_watch_and_are_each_checked(world: ProxyWorld) -> None:
    clients = [watch(world, f"t{number}") for number in range(60)]
    put_revision = world.put()
    world.run()
    assert all(revisions(client.take()) == [put_revision] for client in clients)
    assert (world.upstream_watches, world.upstream.opened, world.upstream.checks) == (1, 1, 60)
    assert (len(world.hub.sessions), len(world.hub.queues)) == (1, 0)


def test_require_leader_streams_share_one_extra_upstream_stream(world: ProxyWorld) -> None:
    other = watch(world, "other")
    clients = [world.open(metadata={"token": (token,), "hasleader": ("true",)}) for token in "abc"]
    for client in clients:
        client.create()
    world.run()
    assert (world.upstream_watches, world.upstream.opened) == (1, 2)
    world.upstream.streams[1].end(*errors.NO_LEADER)
    assert [client.status for client in (*clients, other)] == [errors.NO_LEADER] * 3 + [None]


@pytest.mark.parametrize("status", [errors.PERMISSION_DENIED, errors.INVALID_AUTH_TOKEN])
def test_rejected_token_cannot_join_shared_watch(world: ProxyWorld, status: errors.Status) -> None:
    watch(world, "good")
    past = world.put()
    reject(world, "bad", status)
    client = create(world, "bad", start_revision=past)
    world.run()
    world.put()
    world.run()
    assert [reply.cancel_reason for reply in client.take()] == [rejection_text(*status)]


@pytest.mark.parametrize("opener_leaves", [False, True])
def test_shared_watch_survives_expiry_of_the_token_that_opened_it(world: ProxyWorld, opener_leaves: bool) -> None:
    opener, other = watch(world, "opener"), watch(world, "other")
    reject(world, "opener", errors.INVALID_AUTH_TOKEN)
    if opener_leaves:
        leave(opener)
    late = watch(world, "late")
    first = world.put()
    world.run()
    world.upstream.disconnect()
    second = world.put()
    world.pass_time(1)
    assert revisions(other.take()) == revisions(late.take()) == [first, second]
    assert (other.status, late.status, world.upstream_watches) == (None, None, 1)
    if not opener_leaves:
        assert revisions(opener.take()) == [first]
        assert opener.status is not None and opener.status[0] == Code.UNAVAILABLE


@pytest.mark.parametrize("revoked", ["first", "second", ""])
@pytest.mark.parametrize("fault", ["disconnect", "switch_endpoint"])
def test_W24_revoked_subscriber_continues_only_until_upstream_is_recreated(
    world: ProxyWorld, revoked: str, fault: str
) -> None:
    """The empty token is a client that subscribed before authentication was enabled."""
    clients = {token: watch(world, token) for token in ("first", "second", "")}
    reject(world, revoked, errors.PERMISSION_DENIED)
    before = world.put()
    world.run()
    getattr(world.upstream, fault)()
    after = world.put()
    world.pass_time(1)
    event, canceled = clients.pop(revoked).take()
    assert (revisions([event]), canceled.cancel_reason) == ([before], rejection_text(*errors.PERMISSION_DENIED))
    assert all(revisions(client.take()) == [before, after] for client in clients.values())
    assert world.hub.watches == 2


def test_slow_revoked_subscriber_gets_no_event_from_after_the_interruption(world: ProxyWorld) -> None:
    watch(world, "first")
    slow = watch(world, "slow", mark_bytes=100)
    sent = world.put(value=b"v" * 200)
    world.put()
    world.run()
    reject(world, "slow", errors.PERMISSION_DENIED)
    world.upstream.disconnect()
    world.put()
    world.pass_time(1)
    assert revisions(slow.take()) == [sent]
    world.pass_time(1)
    assert [reply.canceled for reply in slow.take()] == [True]


def test_check_from_before_an_interruption_is_repeated(world: ProxyWorld) -> None:
    watch(world, "first")
    client = create(world, "second")
    world.step_soon()
    call, responses = world.upstream.calls[0], []
    done, call.done = call.done, lambda *response: responses.append(response)
    world.upstream.step_calls()
    reject(world, "second", errors.PERMISSION_DENIED)
    world.upstream.switch_endpoint()
    done(*responses[0])
    world.run()
    assert [(reply.created, reply.canceled) for reply in client.take()] == [(True, True)]


def test_catch_up_continues_with_another_token_if_the_first_is_rejected(world: ProxyWorld) -> None:
    past = [world.put(), world.put()]
    watch(world, "live")
    first, second = (create(world, token, start_revision=past[0]) for token in ("first", "second"))
    world.step_soon()
    world.upstream.step_calls()
    reject(world, "first", errors.INVALID_AUTH_TOKEN)
    world.pass_time(1)
    assert (revisions(first.take()), revisions(second.take()), second.status) == ([], past, None)


def test_progress_request_covers_watches_that_other_tokens_opened(world: ProxyWorld) -> None:
    watch(world, "one", key=b"a")
    watch(world, "two", key=b"b")
    client = watch(world, "three", key=b"a")
    client.create(b"b")
    put_revision = world.put(b"other")
    client.progress()
    world.pass_time(2)
    assert [(reply.watch_id, reply.header.revision) for reply in client.take()[1:]] == [(-1, put_revision)]


@pytest.mark.parametrize("written", [b"other", b"b"])
def test_progress_is_the_lowest_revision_of_the_upstream_streams_unless_a_later_event_was_sent(
    world: ProxyWorld, written: bytes
) -> None:
    watch(world, "one", key=b"a")
    client = watch(world, "two", key=b"a")
    client.create(b"b")
    client.progress()
    world.pass_time(1)
    client.take()
    lowest = world.put(b"other")
    client.progress()
    world.step_soon()
    for stream in world.upstream.streams:
        stream.step_requests()
        world.member.run_member_only()
        if world.store.revision == lowest:
            world.put(written)
            world.member.run_member_only()
    for stream in reversed(world.upstream.streams):
        stream.step_replies()
    progress = [reply.header.revision for reply in client.take() if reply.watch_id == -1]
    assert progress == ([lowest] if written == b"other" else [])


def test_progress_request_is_served_after_the_token_of_the_upstream_watch_expired(world: ProxyWorld) -> None:
    opener, client = watch(world, "opener"), watch(world, "other")
    leave(opener)
    reject(world, "opener", errors.INVALID_AUTH_TOKEN)
    client.progress()
    world.pass_time(2)
    assert [reply.watch_id for reply in client.take()] == [-1]


def test_endpoint_change_between_retries_authorizes_subscribers_again(world: ProxyWorld) -> None:
    first, second = watch(world, "first"), watch(world, "second")
    world.upstream.disconnect()
    world.settle()
    reject(world, "second", errors.PERMISSION_DENIED)
    world.upstream.switch_endpoint()
    put_revision = world.put()
    world.pass_time(1)
    assert (revisions(first.take()), [reply.canceled for reply in second.take()]) == ([put_revision], [True])


def test_create_above_the_message_limit_does_not_block_other_callers(world: ProxyWorld) -> None:
    world.upstream.max_message_bytes = 1000
    large, small = create(world, "", key=b"k" * 600), create(world, "")
    world.run()
    assert ["larger than max" in reply.cancel_reason for reply in large.take()] == [True]
    assert [(reply.created, reply.canceled) for reply in small.take()] == [(True, False)]


def test_slow_tenant_leaves_buffer_space_for_others(world: ProxyWorld) -> None:
    world.pools.events.max_bytes = 10_000
    sizes = []
    for name in (b"a", b"b"):
        world.prefix = name
        world.tenant = PrefixTenant(TenantEntry(name=name.decode(), namespace=name, limits=Limits()), world.clock.time)
        watch(world, "", mark_bytes=100, key=b"k")
        for _ in range(30):
            world.put(name + b"k", b"v" * 200)
            world.settle()
        sizes.append(world.pools.events.size_bytes)
    assert 4000 < sizes[0] <= 5000 and sizes[0] + 2000 < sizes[1] < 8000


@pytest.mark.parametrize("is_burst", [False, True])
def test_member_sends_each_event_once_in_a_reconnect_storm(world: ProxyWorld, is_burst: bool) -> None:
    put_revisions = [world.put() for _ in range(30)]
    world.put(b"other")
    clients = []
    for number in range(100):
        clients.append((number % 20, create(world, f"t{number}", start_revision=put_revisions[number % 20])))
        if not is_burst:
            put_revisions.append(world.put())
            world.pass_time(0.4)
    world.settle()
    world.pass_time(CATCH_UP_WAIT_S / 2)
    assert all(revisions(client.take()) == put_revisions[index:] for index, client in clients)
    assert world.pools.upstream_events <= len(put_revisions) + 1
    world.pass_time(2 * RETAIN_S)
    assert (world.pools.events.size_bytes, world.upstream_watches) == (0, 1)


def test_catch_up_larger_than_the_buffer_loses_no_event(world: ProxyWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(buffer, "MAX_BUFFER_BYTES", 1000)
    put_revisions = [world.put(value=b"v" * 200) for _ in range(10)]
    clients = [create(world, f"t{start}", start_revision=start) for start in put_revisions]
    world.pass_time(2)
    assert all(revisions(client.take()) == put_revisions[index:] for index, client in enumerate(clients))


def test_W14_compacted_start_is_canceled_although_its_events_are_buffered(world: ProxyWorld) -> None:
    watch(world, "one"), watch(world, "two")
    put_revisions = [world.put() for _ in range(3)]
    world.run()
    world.compact(put_revisions[1])
    old, recent = (create(world, "three", start_revision=start) for start in put_revisions[:2])
    world.pass_time(1)
    assert [(len(reply.events), reply.compact_revision) for reply in old.take()] == [(0, 0), (0, put_revisions[1])]
    assert revisions(recent.take()) == put_revisions[1:]


def test_buffered_events_carry_the_latest_term(world: ProxyWorld) -> None:
    watch(world, "one"), watch(world, "two")
    past = world.put()
    world.run()
    latest = ResponseHeader(cluster_id=CLUSTER_ID, raft_term=TERM + 1)
    world.hub.terms.head = CompactionResponse(header=latest).SerializeToString()
    client = create(world, "three", start_revision=past)
    world.run()
    assert [reply.header.raft_term for reply in client.take() if reply.events] == [TERM + 1]
