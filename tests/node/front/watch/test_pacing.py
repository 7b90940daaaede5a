"""Events for very many streams are held briefly, and then sent together."""

import pytest

from kvorum.node.front.watch import pacing
from tests.node.watch.assembly import create_watch, revisions

HOLD_S = pacing.MIN_STREAMS * pacing.WRITE_S
QUIET_S = HOLD_S * pacing.QUIET_SHARE


@pytest.fixture
def fleet(world):
    clients = [world.fronts[0].open() for _ in range(pacing.MIN_STREAMS)]
    for client in clients:
        client.create()
    world.run()
    assert all(client.take()[0].created for client in clients)
    return clients


def write_for(world, puts, interval_s):
    written = []
    for _ in range(puts):
        written.append(world.put())
        world.run()
        world.pass_time(interval_s)
    return written


def test_burst_is_sent_with_one_call_per_stream_and_one_response_per_revision(world, fleet):
    written = write_for(world, 5, QUIET_S / 2)
    assert not fleet[0].buffer
    world.pass_time(QUIET_S)
    assert fleet[0].largest_send_bytes == fleet[0].buffered_bytes
    for client in fleet:
        replies = client.take()
        assert revisions(replies) == [reply.header.revision for reply in replies] == written


def test_continuous_writes_are_held_no_longer_than_the_maximum(world, fleet):
    written = write_for(world, 21, QUIET_S / 2)
    assert revisions(fleet[0].take())[:19] == written[:19]


def test_events_for_few_streams_are_not_held(world, fleet, client):
    create_watch(world, client, key=b"other")
    revision = world.put(b"other")
    world.run()
    assert revisions(client.take()) == [revision]


def test_progress_response_follows_the_held_events(world, fleet):
    revision = world.put()
    world.run()
    fleet[0].progress()
    world.run()
    world.pass_time(HOLD_S)
    assert [(reply.header.revision, len(reply.events)) for reply in fleet[0].take()] == [(revision, 1), (revision, 0)]
