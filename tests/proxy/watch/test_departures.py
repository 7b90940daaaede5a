"""A stream with many watches gives them up in slices after its client has left, at members and at proxies."""

from itertools import pairwise

import pytest

from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from kvorum.proxy.watch import session
from kvorum.proxy.watch.hub import RESTORED
from kvorum.server.watch import departures
from tests.node.watch.assembly import World, create_watch, revisions
from tests.proxy.watch.assembly import ProxyWorld

WATCHES = 50
SLICE_WATCHES = 8


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    monkeypatch.setattr(departures, "SLICE_WATCHES", SLICE_WATCHES)


def with_watches(world, client):
    for number in range(WATCHES):
        client.create(b"k%d" % number)
    world.run()
    assert [reply.canceled for reply in client.take()] == [False] * WATCHES
    return client


@pytest.mark.parametrize("new_world", [World, ProxyWorld])
def test_watches_are_removed_in_slices_while_others_get_their_events(new_world, monkeypatch):
    world = new_world()
    server = world if new_world is ProxyWorld else world.fronts[0]
    stream = with_watches(world, server.open()).handler
    staying = server.open()
    create_watch(world, staying, key=b"k49")
    remaining, puts = [WATCHES], []
    close_partly = stream.close_partly

    def close_partly_between_puts(max_watches):
        puts.append(world.put(b"k49"))
        is_closed = close_partly(max_watches)
        remaining.append(len(stream.watches))
        return is_closed

    monkeypatch.setattr(stream, "close_partly", close_partly_between_puts)
    stream.on_cancel(None)
    for _ in range(WATCHES):
        world.run()
    assert stream.is_closed and remaining[-1] == 0
    assert max(before - after for before, after in pairwise(remaining)) == SLICE_WATCHES
    assert revisions(staying.take()) == puts
    assert world.registry.watchers == 1


def test_tenant_at_its_limit_creates_its_watches_again_at_once():
    world = ProxyWorld(prefix=b"acme/")
    entry = TenantEntry(name="acme", namespace=b"acme/", limits=Limits(watches=WATCHES))
    world.tenant = PrefixTenant(entry, world.clock.time)
    with_watches(world, world.open()).handler.on_cancel(None)
    assert world.tenant.watches == 0
    with_watches(world, world.open())
    assert world.tenant.watches == world.hub.watches == WATCHES


def test_proxy_can_stop_between_the_slices():
    world = ProxyWorld()
    with_watches(world, world.open()).handler.on_cancel(None)
    world.step_soon()
    assert world.hub.watches == WATCHES - SLICE_WATCHES
    world.hub.stop(RESTORED)
    world.run()
    assert (world.hub.watches, world.upstream_watches) == (0, 0)


def test_few_of_many_equally_busy_watches_move_at_once(monkeypatch):
    monkeypatch.setattr(session, "MAX_MOVED", SLICE_WATCHES)
    world = ProxyWorld()
    with_watches(world, world.open())
    (shared,) = world.hub.sessions.values()
    moved = []
    monkeypatch.setattr(shared.stream, "move", moved.append)
    shared._is_unanswered = True
    for watch_id in shared.stream.by_id:
        shared.on_upstream_events(watch_id, session.BUSY_BYTES // WATCHES + 1)
    assert len(moved) == SLICE_WATCHES
