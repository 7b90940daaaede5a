"""Watches and users: what happens when these are turned on while a watch is created."""

import pytest

from kvorum import errors
from tests.node.front.watch.test_watch import client, created, revisions, world
from tests.node.watch.assembly import Client, World

__all__ = ["client", "world"]  # fixtures


def test_A30_a_create_that_apply_answers_with_users_on_is_refused_when_nobody_looked_at_its_rights(
    world: World, client: Client
) -> None:
    """Apply executes AuthEnable before it answers, and this front has not heard of it."""
    before = created(world, client, key=b"a")
    client.create(key=b"b", start_revision=1, progress_notify=True)
    world.step_front()
    world.with_users = True
    world.put(b"b")
    at = world.put(b"a")
    world.run()
    event, refused = client.take()
    assert (refused.created, refused.canceled, refused.watch_id) == (True, True, -1)
    assert refused.cancel_reason == "rpc error: code = InvalidArgument desc = etcdserver: revision of auth store is old"
    assert (event.watch_id, revisions([event])) == (before.watch_id, [at]), "what was there before lives on"
    assert world.registry.watchers == world.fronts[0].deliveries.watches == 1


def test_A30_a_create_that_may_be_is_answered_though_users_are_on(
    world: World, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = world.fronts[0].member.calls
    monkeypatch.setattr(calls, "auth_enabled", True)
    monkeypatch.setattr(calls, "read", lambda sink, *_args, **_options: sink.reply(0, b""))
    world.with_users = True
    assert not created(world, client, key=b"a").canceled


def test_a_permission_check_that_cannot_be_made_closes_the_stream(
    world: World, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = world.fronts[0].member.calls
    monkeypatch.setattr(calls, "auth_enabled", True)
    monkeypatch.setattr(calls, "read", lambda sink, *_args, **_options: sink.fail(0, *errors.LEADER_CHANGED))
    client.create()
    world.run()
    assert (client.take(), client.status) == ([], errors.LEADER_CHANGED)
