"""Whatever other clients of a proxy do, a watcher gets the events and the progress that a member would give it."""

import pytest

from tests.proxy.watch.assembly import ProxyWorld, open_watch


@pytest.fixture
def world():
    return ProxyWorld(ring_bytes=100_000)


def progress_of(world, client, within_s=0.1):
    """The revisions of the responses to one request."""
    client.progress()
    world.pass_time(within_s)
    return [reply.header.revision for reply in client.take() if reply.watch_id == -1]


def test_watch_from_a_compacted_revision_does_not_stop_the_progress_of_resumed_watches(world):
    open_watch(world, key=b"other")
    written = [world.put(b"x") for _ in range(5)]
    world.compact(written[2])
    compacted = world.open()
    compacted.create(b"old", start_revision=written[0])
    world.run()
    assert compacted.take()[-1].compact_revision == written[2]
    assert progress_of(world, open_watch(world, start_revision=written[3])) == written[-1:]


def test_watch_that_is_compacted_during_an_outage_does_not_stop_the_progress_of_others(world):
    compacted = open_watch(world, key=b"old")
    world.put(b"x")
    world.compact(world.put(b"x"))
    quiet = open_watch(world)
    world.upstream.disconnect()
    world.pass_time(1)
    assert compacted.take()[-1].compact_revision
    assert progress_of(world, quiet) == [world.store.revision]
