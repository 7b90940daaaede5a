"""Rejected and canceled watches, permissions, namespaces and cleanup."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator
from typing import Any

import pytest

from kvorum import errors
from kvorum.errors import ApiError, Code
from kvorum.pb.rpc_pb2 import WatchResponse
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from kvorum.proxy.watch.group import Group
from kvorum.proxy.watch.session import WatchSession
from kvorum.proxy.watch.stream import WatchStream
from kvorum.proxy.watch.upstream_stream import UpstreamWatchStream
from tests.fakes import Head
from tests.node.watch.assembly import revisions
from tests.proxy.watch.assembly import ProxyClient, ProxyWorld, open_watch

DENIED = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"


@pytest.fixture
def world() -> ProxyWorld:
    return ProxyWorld(ring_bytes=100_000)


def test_W25_denied_create_does_not_affect_others_in_same_check(world: ProxyWorld) -> None:
    world.upstream.denied.add(b"secret")
    client = world.open()
    client.create(b"k")
    client.create(b"secret")
    client.create(b"secret", watch_id=9)
    client.create(b"l")
    world.run()
    replies = client.take()
    assert [(item.created, item.canceled, item.watch_id) for item in replies] == [
        (True, False, 0),
        (True, True, -1),
        (True, True, -1),
        (True, False, 2),
    ]
    assert [item.cancel_reason for item in replies[1:3]] == [DENIED] * 2
    assert all(item.header.revision == world.store.revision for item in replies)
    world.upstream.denied.clear()
    client.create(b"secret", watch_id=9)
    world.run()
    assert not client.take()[0].canceled, "the id is free"


@pytest.mark.parametrize("status_code", [0, Code.PERMISSION_DENIED])
def test_W25_denied_create_has_header_even_as_first_response(world: ProxyWorld, status_code: int) -> None:
    world.upstream.denied.add(b"secret")
    world.upstream.status_code = status_code
    client = world.open()
    client.create(b"secret")
    world.run()
    (rejected,) = client.take()
    assert (rejected.canceled, rejected.cancel_reason) == (True, DENIED)
    assert rejected.HasField("header")
    assert rejected.header.revision == (0 if status_code else world.store.revision)
    client.create(b"k")
    world.run()
    (created,) = client.take()
    assert (created.canceled, created.header.revision) == (False, world.store.revision)


def test_W25_watch_joining_coalesced_group_is_permission_checked(world: ProxyWorld) -> None:
    client = open_watch(world)
    world.upstream.denied.add(b"k")
    late = world.open()
    late.create()
    world.run()
    (rejected,) = late.take()
    assert (rejected.canceled, rejected.cancel_reason) == (True, DENIED)
    put_revision = world.put()
    world.run()
    assert revisions(client.take()) == [put_revision], "W24: it runs on"
    assert late.take() == []


def test_create_canceled_before_response_gets_created_then_canceled(world: ProxyWorld) -> None:
    client = world.open()
    client.create(watch_id=4, progress_notify=True)
    client.cancel(4)
    world.put()
    world.run()
    assert [(item.created, item.canceled, item.watch_id) for item in client.take()] == [
        (True, False, 4),
        (False, True, 4),
    ]
    assert world.upstream_watches == 0 and world.hub.watches == 0


def test_stream_closed_during_create_leaks_no_watch(world: ProxyWorld) -> None:
    open_watch(world)
    client = world.open()
    client.create(b"other", progress_notify=True)
    client.create(progress_notify=True)
    assert client.handler is not None
    client.handler.on_cancel(None)
    world.run()
    assert (world.upstream_watches, world.hub.watches) == (1, 1)
    assert [group.progress_watches for group in world.hub.groups.values()] == [{}]


def test_W15_W16_a_compacted_watch_keeps_its_id_and_stops_progress_until_it_is_canceled(world: ProxyWorld) -> None:
    world.put()
    world.compact(world.put())
    client = open_watch(world, key=b"other")
    client.create(start_revision=2, watch_id=4)
    client.create(start_revision=1, watch_id=5)
    world.run()
    replies = client.take()
    assert [(item.watch_id, item.canceled, item.compact_revision) for item in replies] == [
        (4, False, 0),
        (5, False, 0),
        (4, True, 3),
        (5, True, 3),
    ]
    client.create(watch_id=4)
    client.progress()
    world.pass_time(3)
    (duplicate,) = client.take()
    assert (duplicate.watch_id, duplicate.canceled) == (-1, True)
    client.cancel(4)
    client.cancel(5)
    client.progress()
    world.run()
    assert [(item.watch_id, item.canceled) for item in client.take()] == [(4, True), (5, True), (-1, False)]
    assert world.hub.watches == 1


def test_upstream_cancel_is_forwarded_to_all_coalesced_watches(world: ProxyWorld) -> None:
    client, other = open_watch(world, watch_id=3), open_watch(world)
    (end,) = world.upstream.streams
    assert end.handler is not None
    end.handler.on_message(WatchResponse(watch_id=1, canceled=True, cancel_reason=DENIED).SerializeToString())
    assert [(item.watch_id, item.cancel_reason) for item in client.take()] == [(3, DENIED)]
    assert [(item.watch_id, item.cancel_reason) for item in other.take()] == [(0, DENIED)]
    client.create(watch_id=3)
    put_revision = world.put()
    world.run()
    created, *events = client.take()
    assert created.created and not created.canceled
    assert revisions(events) == [] and created.header.revision == put_revision


def test_G8_unparsable_request_closes_stream_and_its_watches(world: ProxyWorld) -> None:
    client = open_watch(world)
    assert client.handler is not None
    client.handler.on_message(b"\xff")
    assert client.status is not None and client.status[0] == Code.INTERNAL
    assert client.status[1].startswith("grpc: error unmarshalling request")
    client.handler.on_message(b"")
    client.handler.on_writable()
    world.run()
    assert world.upstream_watches == 0


def test_P16_proxy_shutdown_closes_every_stream(world: ProxyWorld) -> None:
    clients = [open_watch(world), open_watch(world)]
    world.hub.stop(errors.STOPPED)
    assert [client.status for client in clients] == [tuple(errors.STOPPED)] * 2
    assert not world.hub.sessions


def test_unresolvable_caller_is_rejected() -> None:
    def reject(connection: object, head: object) -> Any:
        raise ApiError(errors.PERMISSION_DENIED)

    world = ProxyWorld()
    client = ProxyClient(1000)
    assert world.hub.open_stream(reject, client, Head()) is None
    assert client.status == tuple(errors.PERMISSION_DENIED)


@pytest.mark.parametrize(
    ("key", "range_end", "expected"),
    [
        (b"k", b"", [b"k"]),
        (b"k", b"l", [b"k", b"kk"]),
        (b"k", b"\0", [b"k", b"kk", b"z"]),
        (b"", b"\0", [b"a", b"k", b"kk", b"z"]),
    ],
)
def test_PX22_watch_sees_only_keys_in_namespace(key: bytes, range_end: bytes, expected: list[bytes]) -> None:
    world = ProxyWorld(prefix=b"ns/")
    client = open_watch(world, key=key, range_end=range_end, prev_kv=True)
    names = (b"ns", b"ns/a", b"ns/k", b"ns/kk", b"ns/z", b"ns0", b"z", b"k")
    for name in names:
        world.put(name)
    for name in names:
        world.put(name)
    world.run()
    events = [event for reply in client.take() for event in reply.events]
    assert [event.kv.key for event in events] == expected * 2
    assert [event.prev_kv.key for event in events] == [b""] * len(expected) + expected


def test_two_namespaces_share_no_upstream_stream_or_watch() -> None:
    world = ProxyWorld(prefix=b"one/")
    item = open_watch(world, key=b"k")
    world.prefix = b"two/"
    second = open_watch(world, key=b"k")
    world.prefix = b"one/"
    again = open_watch(world, key=b"k")
    put_revisions = [world.put(b"one/k"), world.put(b"two/k")]
    world.run()
    assert [revisions(client.take()) for client in (item, second, again)] == [
        put_revisions[:1],
        put_revisions[1:],
        put_revisions[:1],
    ]
    assert (world.upstream.opened, world.upstream_watches) == (2, 2)


def test_W7_W9_invalid_range_and_revision_are_rejected_in_namespace() -> None:
    world = ProxyWorld(prefix=b"ns/")
    client = world.open()
    client.create(b"b", b"a")
    client.create(b"b", start_revision=-1)
    world.run()
    assert [item.cancel_reason for item in client.take()] == [
        "mvcc: watcher range is empty",
        "etcdserver: mvcc: required revision has been compacted",
    ]


def test_tenant_watch_limit_does_not_affect_other_callers() -> None:
    world = ProxyWorld(prefix=b"acme/")
    entry = TenantEntry(name="acme", namespace=b"acme/", limits=Limits(watches=2))
    tenant = world.tenant = PrefixTenant(entry, world.clock.time)
    client = world.open()
    world.tenant = None
    other = world.open()
    for item in (client, other):
        for _ in range(3):
            item.create()
    world.run()
    *_, rejected = client.take()
    assert (rejected.created, rejected.canceled, rejected.watch_id) == (True, True, -1)
    assert rejected.cancel_reason == (
        'rpc error: code = ResourceExhausted desc = tenant "acme" is over its limit: watches is 2'
    )
    assert not any(reply.canceled for reply in other.take())
    assert tenant.watches == 2
    client.cancel(0)
    client.create()
    world.run()
    assert [item.canceled for item in client.take()] == [True, False]
    assert client.handler is not None
    client.handler.on_cancel(None)
    assert tenant.watches == 0


def test_closed_streams_create_no_cyclic_garbage() -> None:
    world = ProxyWorld(ring_bytes=100_000)
    past = world.put()
    world.put(b"other")
    gc.collect()
    gc.disable()
    try:
        survivor = open_watch(world, key=b"other")
        client = world.open(mark_bytes=300)
        client.create(start_revision=past, progress_notify=True)
        client.create(start_revision=past + 5)
        client.create()
        client.create(b"k", b"z", watch_id=77, fragment=True)
        world.run()
        for _ in range(5):
            world.put(value=b"v" * 100)
        world.run()
        client.cancel(77)
        world.upstream.disconnect()
        world.pass_time(2)
        other_user = world.open(metadata={"token": ("other",)})
        other_user.create(start_revision=past)
        world.settle()
        objects = [*_objects_of(world)]
        assert {type(item) for item in objects} == {WatchSession, UpstreamWatchStream, Group, WatchStream}
        for item in (client, other_user):
            assert item.handler is not None
            item.handler.on_cancel(None)
            item.handler = None
        world.run()
        world.upstream.streams = [end for end in world.upstream.streams if end.handler is not None]
        remaining = {id(item) for item in _objects_of(world)}
        weak = [weakref.ref(item) for item in objects if id(item) not in remaining]
        assert len(weak) >= 5
        del objects, item
        assert not [ref() for ref in weak if ref() is not None]
    finally:
        gc.enable()
    assert survivor.status is None


def _objects_of(world: ProxyWorld) -> Iterator[object]:
    yield from (*world.hub.groups.values(), *world.hub.subscribers)
    for session in world.hub.sessions.values():
        yield from (session, session.stream)


def test_PX9_upstream_ignoring_watch_ids_is_reported_as_non_member(world: ProxyWorld) -> None:
    client = world.open()
    client.create()
    world.step_soon()
    world.upstream.step_calls()
    (end,) = world.upstream.streams
    assert end.handler is not None
    end.handler.on_message(WatchResponse(watch_id=0, created=True).SerializeToString())
    assert client.status is not None and client.status[0] == Code.UNIMPLEMENTED
    assert "is this endpoint a member?" in client.status[1]


@pytest.mark.parametrize("error", [errors.INVALID_AUTH_TOKEN, errors.AUTH_OLD_REVISION, errors.USER_EMPTY])
def test_expired_token_on_upstream_reconnect_closes_client_stream(world: ProxyWorld, error: errors.Status) -> None:
    clients = [open_watch(world), open_watch(world, key=b"other")]
    world.upstream.rejections[()] = error
    world.upstream.switch_endpoint()
    world.run()
    for client in clients:
        assert client.take() == []
        assert client.status is not None and client.status[0] == Code.UNAVAILABLE
    assert (world.upstream_watches, world.hub.watches) == (0, 0)
