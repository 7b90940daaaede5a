"""Clients with many watches, at servers whose steps and upstream streams are small."""

from kvorum.base.tenancy.time_slices import TimeShare, TimeSlices
from kvorum.node.front.watch import stream as member_stream
from kvorum.proxy.watch import hub
from tests.node.watch.assembly import World, create_watch
from tests.proxy.watch.assembly import ProxyWorld, set_step_watches, slow_clock

WATCHES = 50
STEP_WATCHES = 8
SESSION_WATCHES = 20


def set_small_limits(monkeypatch):
    set_step_watches(monkeypatch, STEP_WATCHES)
    monkeypatch.setattr(hub, "MAX_SESSION_WATCHES", SESSION_WATCHES)
    monkeypatch.setattr(member_stream, "MIN_ANNOUNCED_WATCHES", SESSION_WATCHES // 2)


def proxy_world(**options):
    world = ProxyWorld(**options)
    world.work_time = slow_clock()
    return world


def member_world():
    world = World()
    front = world.fronts[0]
    front.member.time_share = TimeShare(TimeSlices(front.soon.append, slow_clock()))
    return world


def with_watches(world, client, **fields):
    for number in range(WATCHES):
        client.create(b"k%d" % number, **fields)
        world.run()
        assert [reply.canceled for reply in client.take()] == [False]
    return client


def small_client(world, *keys):
    client = world.open()
    for key in keys:
        create_watch(world, client, key=key)
    return client
