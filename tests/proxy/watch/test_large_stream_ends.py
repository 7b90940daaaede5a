"""Invariant 9: a server that closes very many watches does so in steps, and their clients miss nothing (WP19)."""

from itertools import pairwise
from unittest.mock import Mock

import pytest

from kvorum import errors
from kvorum.base.protocol.watch_replies import NO_WATCH
from kvorum.base.wire.peer import Peer
from kvorum.proxy.watch.hub import RESTORED, RETIRE_BATCH_S
from kvorum.server.watch.retirement import STEP_TIMEOUT_S
from tests.node.watch.assembly import create_watch, revisions
from tests.proxy.watch.many_watches import (
    STEP_WATCHES,
    WATCHES,
    member_world,
    proxy_world,
    set_small_limits,
    small_client,
    with_watches,
)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    set_small_limits(monkeypatch)


def run_iteration(world):
    """One of the server's event loop, and of everything behind it."""
    if world.fronts[0] is not world:
        world.step_front()
        world.step_watch()
        world.step_apply()
        return
    world.step_soon()
    world.upstream.step_calls()
    for end in list(world.upstream.streams):
        end.step_requests()
    world.member.run_member_only()
    for end in list(world.upstream.streams):
        end.step_replies()


def drain(world, client):
    client.handler.on_retire(errors.STOPPED)
    world.jump_clock(RETIRE_BATCH_S)


CLOSES = {
    "proxy drains": (proxy_world, drain),
    "proxy stops": (proxy_world, lambda world, _: world.hub.retire_all(errors.STOPPED)),
    "keyspace moves": (proxy_world, lambda world, _: world.hub.stop(errors.STOPPED, has_moved=True)),
    "keyspace is removed": (proxy_world, lambda world, _: world.hub.stop(errors.STOPPED)),
    "member stops": (
        member_world,
        lambda world, _: world.fronts[0].service.retire_all(errors.STOPPED, world.clock.call_later),
    ),
    "member drops the keyspace": (member_world, lambda world, _: world.fronts[0].service.close_all()),
}
WITH_PROGRESS = {"proxy drains", "proxy stops", "keyspace moves", "member stops"}


def open_client(world):
    client = world.fronts[0].open()
    client.peer = Peer("client", None, is_grpc=True)  # a lock's stream has none
    return with_watches(world, client, progress_notify=True)


@pytest.mark.parametrize("cause", CLOSES)
def test_watches_are_removed_and_get_their_progress_in_steps(cause):
    new_world, close = CLOSES[cause]
    world = new_world()
    client = open_client(world)
    remaining, sent = [WATCHES], [0]
    close(world, client)
    for _ in range(2 * WATCHES):
        remaining.append(len(client.handler.watches))
        sent.append(len(client.buffer))
        run_iteration(world)
    assert client.status == errors.STOPPED
    assert max(before - after for before, after in pairwise(remaining)) == STEP_WATCHES
    assert max(after - before for before, after in pairwise(sent)) <= STEP_WATCHES
    assert sorted(reply.watch_id for reply in client.take()) == list(range(WATCHES * (cause in WITH_PROGRESS)))
    world.run()
    assert world.registry.watchers == (WATCHES if cause == "proxy stops" else 0)  # its exit removes them


def end_each(world):
    """As after a revocation, for which no stream may wait."""
    for stream in list(world.fronts[0].service.deliveries.streams):
        stream.end(*errors.NO_LEADER)
        assert stream.wire.status == errors.NO_LEADER


ABRUPT_CLOSES = {
    "proxy loses the leader": (proxy_world, lambda world: world.hub.on_leader_lost(errors.NO_LEADER)),
    "member loses the leader": (member_world, lambda world: world.fronts[0].service.close_leaderless()),
    "member ends the streams": (member_world, end_each),
}


def open_streams(world, streams, watches):
    clients = [world.fronts[0].open(metadata={"hasleader": ("true",)}) for _ in range(streams)]
    for client in clients:
        client.peer = Peer("client", None, is_grpc=True)
        for number in range(watches):
            create_watch(world, client, key=b"k%d" % number)
    return clients


def removed_per_iteration(world, clients, close):
    handlers = [client.handler for client in clients]
    remaining = [sum(len(handler.watches) for handler in handlers)]
    close()
    for _ in range(4 * WATCHES):
        remaining.append(sum(len(handler.watches) for handler in handlers))
        run_iteration(world)
    assert not remaining[-1]
    return [before - after for before, after in pairwise(remaining)]


@pytest.mark.parametrize(("streams", "watches"), [(1, WATCHES), (10, STEP_WATCHES)])
@pytest.mark.parametrize("cause", ABRUPT_CLOSES)
def test_abrupt_close_removes_watches_in_steps_and_sends_no_later_event(cause, streams, watches):
    new_world, close = ABRUPT_CLOSES[cause]
    world = new_world()
    clients = open_streams(world, streams, watches)
    assert max(removed_per_iteration(world, clients, lambda: close(world))) == STEP_WATCHES
    world.put(b"k0")
    world.run()
    assert [(client.status, client.take()) for client in clients] == [(errors.NO_LEADER, [])] * streams
    assert not world.registry.watchers


@pytest.mark.parametrize("new_world", [member_world, proxy_world])
def test_many_small_streams_that_leave_together_are_removed_in_steps(new_world):
    world = new_world()
    clients = open_streams(world, 10, STEP_WATCHES)

    def leave():
        for client in clients:
            client.handler.on_cancel(None)

    assert max(removed_per_iteration(world, clients, leave)) == STEP_WATCHES
    assert not world.registry.watchers


@pytest.mark.parametrize("request_at", range(0, 24, 2))
@pytest.mark.parametrize("cause", CLOSES)
def test_no_progress_during_the_close_passes_an_undelivered_event(cause, request_at):
    new_world, close = CLOSES[cause]
    world = new_world()
    client = open_client(world)
    undelivered = {0: [], WATCHES - 1: []}
    close(world, client)
    for iteration in range(WATCHES):
        for watch_id, written in undelivered.items():
            written.append(world.put(b"k%d" % watch_id))
        if iteration == request_at:
            client.progress()
        run_iteration(world)
    world.pass_time(2 * STEP_TIMEOUT_S)
    assert client.status == errors.STOPPED
    for reply in client.take():
        for revision in revisions([reply]):
            assert undelivered[reply.watch_id].pop(0) == revision
        for watch_id, written in undelivered.items():
            if not reply.events and reply.watch_id in (watch_id, NO_WATCH):
                assert reply.header.revision < written[0]


@pytest.mark.parametrize("is_synced", [True, False])
def test_move_gives_all_watches_the_final_revision_from_one_response_per_synced_upstream_stream(is_synced):
    world = proxy_world()
    client = open_client(world)
    final = world.put(b"other")
    for end in world.upstream.streams:
        end.client.peer = Mock(session=Mock(account=Mock(is_shared=True)))
        end.client.handler._compacted_watches += not is_synced
        end.client.handler.on_frozen()
    world.member.run_member_only()
    assert [len(end.client.buffer) for end in world.upstream.streams] == ([1, 1, 1] if is_synced else [20, 20, 10])
    world.settle()
    client.take()
    world.hub.stop(errors.STOPPED, has_moved=True)
    world.pass_time(2 * STEP_TIMEOUT_S)
    assert [reply.header.revision for reply in client.take()] == [final] * WATCHES


def test_half_closed_stream_ends_with_the_servers_status_if_only_compacted_watches_remain():
    world = proxy_world()
    client = open_client(world)
    world.put(b"other")
    world.compact(world.put(b"other"))
    for _ in range(2 * STEP_WATCHES):
        client.create(b"old", start_revision=1)
    world.run()
    client.create(b"pending")
    client.handler.on_half_close()
    world.hub.stop(errors.STOPPED, has_moved=True)
    world.pass_time(2 * STEP_TIMEOUT_S)
    assert client.status == errors.STOPPED


@pytest.mark.parametrize("cause", ["proxy drains", "proxy stops", "keyspace moves"])
def test_small_stream_does_not_wait_for_a_large_one_that_closes_with_it(cause):
    world = proxy_world()
    large, small = open_client(world), small_client(world, b"other")
    if cause == "proxy drains":
        large.handler.on_retire(errors.STOPPED)
    _, close = CLOSES[cause]
    close(world, small)
    while small.status is None:
        run_iteration(world)
    assert large.handler.watches


def test_stream_that_drains_when_its_keyspace_moves_gets_all_its_progress():
    world = proxy_world()
    client = open_client(world)
    drain(world, client)
    while len(client.handler.watches) == WATCHES:
        run_iteration(world)
    world.hub.stop(errors.STOPPED, has_moved=True)
    world.pass_time(2 * STEP_TIMEOUT_S)
    assert sorted(reply.watch_id for reply in client.take()) == list(range(WATCHES))


def test_after_a_restore_no_watch_is_served_until_all_old_ones_are_gone():
    world = proxy_world()
    client, creating = open_client(world), world.open()
    creating.create(b"k0")
    world.hub.stop(RESTORED)
    world.put(b"k49")
    while world.hub.stop_status is not None:
        assert (client.status, world.open().status) == (None, RESTORED)
        run_iteration(world)
    assert not (world.hub.groups or world.hub.sessions)
    world.pass_time(0.1)
    returning = world.open()
    create_watch(world, returning, key=b"k0")
    written = world.put(b"k0")
    world.run()
    assert (client.status, creating.status, client.take(), creating.take()) == (RESTORED, RESTORED, [], [])
    assert revisions(returning.take()) == [written]
