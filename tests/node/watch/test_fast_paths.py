"""Clients receive the same events with each of the watch path's shortcuts turned off."""

import pytest

from kvorum.node.watch import ranges
from kvorum.node.watch.catchup import Lane
from kvorum.node.watch.groups import Groups
from tests.node.watch.assembly import World

WATCHES = (
    {"key": b"a"},
    {"key": b"a", "range_end": b"c", "prev_kv": True},
    {"key": b"b", "range_end": b"e", "filters": ["NODELETE"]},
    {"key": b"c", "filters": ["NOPUT"], "prev_kv": True},
)


def responses():
    """Each watch catches up from history on its own, and is then live beside the earlier ones."""
    world = World(fronts=2, ring_bytes=1)
    clients = []
    for number, fields in enumerate([*WATCHES, *reversed(WATCHES)]):
        for key in (b"a", b"b", b"c", b"d"):
            world.put(key, b"first")
            world.put(key, b"second")
            world.delete(key)
        world.txn((b"a", b"both"), (b"b", b"both"))
        world.run()
        clients.append(world.fronts[number % 2].open())
        clients[-1].create(start_revision=2, **fields)
        world.run()
    return [list(client.buffer) for client in clients]


@pytest.mark.parametrize(
    "patch",
    [
        pytest.param((Lane, "is_uniform", False), id="history encoded by apply"),
        pytest.param((Groups, "deliver", Groups._deliver_many), id="single event"),
        pytest.param((ranges, "CACHED_KEY_BYTES", 0), id="cached matches"),
    ],
)
def test_shortcut_gives_the_bytes_of_the_general_path(monkeypatch, patch):
    fast = responses()
    assert all(len(messages) > 1 for messages in fast)
    monkeypatch.setattr(*patch)
    assert responses() == fast
