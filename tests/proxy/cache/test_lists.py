"""Identical lists share a read, and each caller gets what the member would have returned."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum import errors
from kvorum.base.protocol.methods import RANGE, TXN
from kvorum.errors import Code, Status
from kvorum.pb.rpc_pb2 import RangeRequest, RangeResponse
from kvorum.proxy.cache import lists
from kvorum.proxy.cache.lists import IDLE_S, is_shareable
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from kvorum.proxy.watch.hub import RESTORED
from tests.proxy.cache.assembly import ListClient, ListWorld


@pytest.fixture
def world() -> ListWorld:
    world = ListWorld()
    world.put(b"k1")
    return world


def listed(world: ListWorld, token: str, tenant: PrefixTenant | None = None, **fields: Any) -> ListClient:
    client = world.list(token, tenant, **fields)
    world.run()
    return client


def warm_up(world: ListWorld, tenant: PrefixTenant | None = None, **fields: Any) -> None:
    """Makes the proxy retain a list."""
    listed(world, "one", tenant, **fields)
    listed(world, "two", tenant, **fields)
    assert world.pools.lists.size_bytes
    world.upstream.reads = 0


@pytest.mark.parametrize("key_bytes", [1, 127, 128, 400])
def test_only_requests_with_a_range_end_are_shareable(key_bytes: int) -> None:
    key = b"\x12" * key_bytes
    assert is_shareable(RangeRequest(key=key, range_end=b"z").SerializeToString())
    assert not is_shareable(RangeRequest(key=key, limit=18).SerializeToString())


@pytest.mark.parametrize("request_bytes", [b"", b"\n", b"\n\xff\xff\xff", b"\n\x7fab", b"\x12\x01z\n\x01a"])
def test_malformed_or_unusual_request_is_not_shareable(request_bytes: bytes) -> None:
    assert not is_shareable(request_bytes)


def test_single_client_gets_no_extra_round_trip_or_watch(world: ListWorld) -> None:
    for _ in range(3):
        client = world.list("one")
        assert [call.path for call in world.upstream.calls] == [RANGE]
        world.run()
        assert client.keys == [b"k1"]
    assert (world.upstream.checks, world.upstream.opened) == (0, 0)


def test_connections_to_a_unix_socket_count_as_several(world: ListWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ListClient, "connection", property(lambda self: self))
    clients = [listed(world, "same address") for _ in range(3)]
    assert ([client.keys for client in clients], world.upstream.reads) == ([[b"k1"]] * 3, 2)


def test_list_does_not_share_a_read_that_was_sent_before_it_arrived(world: ListWorld) -> None:
    first = world.list("one")
    world.upstream.execute()
    world.put(b"k2")
    others = [world.list(f"t{number}") for number in range(50)]
    world.run()
    assert first.keys == [b"k1"] and all(client.keys == [b"k1", b"k2"] for client in others)
    assert (world.upstream.reads, world.upstream.checks) == (2, 49)


def test_retained_list_has_current_header_until_its_range_changes(world: ListWorld) -> None:
    warm_up(world)
    revision = world.put(b"other")
    client = listed(world, "three")
    assert isinstance(client.outcome, RangeResponse)
    assert (client.keys, client.outcome.header.revision, world.upstream.reads) == ([b"k1"], revision, 0)
    world.put(b"k2")
    assert [listed(world, token).keys for token in "abc"] == [[b"k1", b"k2"]] * 3
    assert world.upstream.reads == 1


@pytest.mark.parametrize("status", [errors.PERMISSION_DENIED, errors.INVALID_AUTH_TOKEN, errors.USER_EMPTY])
def test_caller_of_the_retained_read_is_checked_again(world: ListWorld, status: Status) -> None:
    warm_up(world)
    world.reject("two", status)
    assert (listed(world, "two").outcome, listed(world, "one").keys) == (status, [b"k1"])


@pytest.mark.parametrize("status", [errors.PERMISSION_DENIED, Status(Code.DEADLINE_EXCEEDED, "too late")])
def test_failure_of_the_sender_costs_the_others_one_more_read(world: ListWorld, status: Status) -> None:
    world.reject("bad", status)
    first, bad, *others = (world.list(token) for token in ("first", "bad", *"abcdef"))
    world.upstream.execute()
    world.put(b"k2")
    world.run()
    assert (first.keys, bad.outcome) == ([b"k1"], status)
    assert all(client.keys == [b"k1", b"k2"] for client in others)
    assert world.upstream.reads == 2


def test_retained_list_at_a_compacted_revision_fails(world: ListWorld) -> None:
    pinned = world.store.revision
    warm_up(world, revision=pinned)
    assert (listed(world, "three", revision=pinned).keys, world.upstream.reads) == ([b"k1"], 0)
    world.compact(world.put(b"other"))
    assert listed(world, "three", revision=pinned).outcome == errors.COMPACTED


@pytest.mark.parametrize("fault", ["disconnect", "switch_endpoint"])
def test_retained_list_is_dropped_when_its_watch_is_interrupted(world: ListWorld, fault: str) -> None:
    """A restored cluster can have other data at the same revision."""
    warm_up(world)
    getattr(world.upstream, fault)()
    assert (listed(world, "three").keys, world.upstream.reads) == ([b"k1"], 1)


def test_response_from_the_previous_endpoint_is_not_retained(world: ListWorld) -> None:
    warm_up(world)
    world.put(b"k2")
    world.hub.version.fetch((), lambda: None)
    world.run()
    client = world.list("three")
    assert [call.path for call in world.upstream.calls] == [RANGE]
    world.upstream.execute()
    world.upstream.switch_endpoint()
    world.hub.version.fetch((), lambda: None)
    world.upstream.execute()
    world.upstream.deliver(1)
    world.run()
    assert (client.keys, world.pools.lists.size_bytes) == ([b"k1", b"k2"], 0)


def test_lists_whose_checks_are_lost_in_a_failover_share_reads(world: ListWorld) -> None:
    warm_up(world)
    clients = [world.list(token) for token in "abcdef"]
    assert {call.path for call in world.upstream.calls} == {TXN}
    world.upstream.disconnect()
    world.run()
    assert ([client.keys for client in clients], world.upstream.reads) == ([[b"k1"]] * 6, 2)


def test_serializable_list_is_forwarded_if_a_learner_rejects_its_check(world: ListWorld) -> None:
    warm_up(world, serializable=True)
    client = world.list("three", serializable=True)
    world.upstream.calls.popleft().done(Code.UNAVAILABLE, errors.NOT_SUPPORTED_FOR_LEARNER.message, b"")
    world.run()
    assert client.keys == [b"k1"]


def test_restore_closes_the_watches_of_all_tokens_at_a_create_on_any_range(world: ListWorld) -> None:
    old = world.open(metadata={"token": ("one",)})
    old.create()
    old.progress()
    world.run()
    world.store.revision -= 1
    new = world.open(metadata={"token": ("two",)})
    new.create(b"unrelated")
    world.step_soon()
    world.upstream.step_calls()
    world.upstream.step_calls()
    assert (old.status, new.status, world.hub.progress_revision) == (RESTORED, RESTORED, 0)


def test_list_is_read_again_if_the_member_sends_no_progress(world: ListWorld) -> None:
    warm_up(world)
    world.put(b"other")
    world.upstream.stall(True)
    client = listed(world, "three")
    world.pass_time(3)
    assert (client.keys, world.upstream.reads) == ([b"k1"], 1)


def test_all_lists_are_forwarded_to_etcd_before_3_5_8(world: ListWorld) -> None:
    world.upstream.version = "3.5.7"
    for _ in range(2):
        clients = [world.list(token) for token in "abcde"]
        world.run()
        assert all(client.keys == [b"k1"] for client in clients)
    assert (world.upstream.reads, world.upstream.checks, world.upstream.opened) == (10, 0, 0)


def test_tenants_share_nothing_and_pay_for_shared_lists(world: ListWorld) -> None:
    a, b = (
        PrefixTenant(TenantEntry(name=name, namespace=name.encode(), limits=Limits()), world.clock.time)
        for name in "ab"
    )
    world.txn((b"ak1", b"v"), (b"bk2", b"v"))
    warm_up(world, a)
    charged_bytes = a.read_rate.total_bytes
    assert [listed(world, "one", tenant).keys for tenant in (a, b)] == [[b"k1"], [b"k2"]]
    assert (world.upstream.reads, a.read_rate.total_bytes) == (1, charged_bytes * 3 // 2)


def test_tenant_cannot_displace_the_lists_of_another(world: ListWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lists, "MAX_LISTS", 12)
    world.pools.lists.max_bytes = 10 * lists.OBSERVER_BYTES
    a, b = (
        PrefixTenant(TenantEntry(name=name, namespace=name.encode(), limits=Limits()), world.clock.time)
        for name in "ab"
    )
    world.txn((b"ak1", b"v"), (b"bk2", b"v"))
    for limit in range(1, 11):
        warm_up(world, a, limit=limit)
    warm_up(world, b)
    for limit in range(11, 30):
        warm_up(world, a, limit=limit)
    assert (listed(world, "three", b).keys, world.upstream.reads) == ([b"k2"], 0)


@pytest.mark.parametrize("limit", ["pool", "response"])
def test_list_above_a_memory_limit_is_not_retained(
    world: ListWorld, limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if limit == "pool":
        world.pools.lists.max_bytes = 5
    else:
        monkeypatch.setattr(lists, "MAX_RESPONSE_BYTES", 5)
    clients = [world.list(token) for token in "abcde"]
    world.run()
    assert all(client.keys == [b"k1"] for client in clients)
    assert (world.pools.lists.size_bytes, world.upstream_watches) == (0, 0)


def test_idle_list_releases_its_response_and_watch(world: ListWorld) -> None:
    warm_up(world)
    world.pass_time(2 * IDLE_S)
    assert (world.pools.lists.size_bytes, world.upstream_watches, world.hub.sessions) == (0, 0, {})


@pytest.mark.slow
def test_reads_and_events_do_not_grow_with_the_fleet() -> None:
    """Agents join over the same time, each with its own token and a write outside the range."""

    def load(agents: int) -> tuple[int, int]:
        world = ListWorld()
        for number in range(agents):
            if number % (agents // 5) == 0:
                world.put(b"k%d" % number)
            world.put(b"agent")
            outcome = listed(world, f"t{number}").outcome
            assert isinstance(outcome, RangeResponse)
            client = world.open(metadata={"token": (f"t{number}",)})
            client.create(b"k", b"l", start_revision=outcome.header.revision + 1)
            world.run()
        return world.upstream.reads, world.pools.upstream_events

    assert load(200) == load(20)
