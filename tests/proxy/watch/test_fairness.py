"""The watches of a slowly read stream share it, at a member and at a proxy."""

import random
from collections import defaultdict

import pytest

from kvorum.node.watch import registry
from kvorum.proxy.watch import buffer
from kvorum.server.watch import resume_order
from tests.node.watch.assembly import World, revisions
from tests.proxy.watch.assembly import ProxyWorld

BUSY, ROUNDS = 20, 200
QUIET = BUSY + 1


@pytest.fixture(params=["member-ring", "member-history", "proxy-buffer", "proxy-upstream"])
def world(request, monkeypatch):
    """Named after the source of missed events. Slices and streams have a sixteenth of their real size."""
    monkeypatch.setattr(registry, "SLICE_BYTES", 64 << 10)
    monkeypatch.setattr(resume_order, "YIELD_BYTES", 16 << 10)
    if request.param == "proxy-upstream":
        monkeypatch.setattr(buffer, "MAX_BUFFER_BYTES", 10_000)
    kind = World if request.param.startswith("member") else ProxyWorld
    return kind(ring_bytes=50_000 if request.param == "member-history" else 1 << 30)


@pytest.mark.slow
@pytest.mark.parametrize("value_bytes", [500, pytest.param(3200, marks=pytest.mark.full)])
def test_no_watch_starves_on_a_stream_read_at_half_the_event_rate(world, value_bytes):
    client = world.fronts[0].open(16 << 10)
    for watch_id in range(1, QUIET + 1):
        client.create(b"%d" % watch_id, watch_id=watch_id)
    client.create(b"future", watch_id=99, start_revision=1 << 40)
    world.run()
    client.take()
    written, received, credit = defaultdict(list), defaultdict(list), 0

    def read_one():
        client.read(1)
        reply = client.replies.pop()
        received[reply.watch_id] += revisions([reply])
        return len(reply.events)

    for number in range(ROUNDS):
        watch_ids = range(1, QUIET + (number % 10 == 0))
        for watch_id in random.Random(number).sample(watch_ids, len(watch_ids)):
            written[watch_id].append(world.put(b"%d" % watch_id, bytes(value_bytes)))
        world.run()
        credit += BUSY // 2
        while credit > 0 and client.buffer:
            credit -= read_one()
            if client.writable:
                world.run()
    counts = [len(received[watch_id]) for watch_id in range(1, QUIET)]
    assert min(counts) >= 0.35 * ROUNDS and max(counts) <= 0.7 * ROUNDS, counts
    assert len(received[QUIET]) >= 0.7 * len(written[QUIET])
    assert client.max_buffered_bytes < 200_000

    while client.buffer:
        while client.buffer:
            read_one()
        world.run()
    assert received == written


@pytest.mark.slow
def test_watch_with_small_events_does_not_share_the_lag_of_large_ones(world):
    client = world.fronts[0].open(16 << 10)
    for watch_id in range(1, QUIET + 1):
        client.create(b"%d" % watch_id, watch_id=watch_id)
    world.run()
    client.take()
    lags, received, credit = [], 0, 0
    for number in range(1, 25):
        for watch_id in range(1, QUIET + 1):
            world.put(b"%d" % watch_id, b"" if watch_id == QUIET else bytes(12_000))
        world.run()
        credit += BUSY // 2
        while credit > 0 and client.buffer:
            client.read(1)
            reply = client.replies.pop()
            if reply.watch_id == QUIET:
                received += len(reply.events)
            else:
                credit -= len(reply.events)
            world.run()
        lags.append(number - received)
    assert max(lags) <= 5, lags


def test_watch_that_has_overtaken_others_yields_although_the_stream_is_writable(world):
    """A client with a large flow control window takes many slices at once, and then none for long."""
    client = world.fronts[0].open(16 << 10)
    for watch_id in range(1, 5):
        client.create(b"%d" % watch_id, watch_id=watch_id)
    world.run()
    client.take()
    for _ in range(20):
        for watch_id in range(1, 5):
            for _ in range(4):
                world.put(b"%d" % watch_id, bytes(12_000))
                world.run()
    for _ in range(8):  # the watches reach different revisions, and then catch up one by one
        client.read()
        world.run()
    client.mark_bytes = 600_000
    client.read()
    world.run()
    client.read()
    counts = [sum(len(reply.events) for reply in client.replies if reply.watch_id == id_) for id_ in range(1, 5)]
    assert max(counts) - min(counts) <= 12, counts
