"""Watches and auth: enabling auth while a watch is being created."""

import pytest

from kvorum import errors
from tests.node.watch.assembly import Client, World, create_watch, revisions


def test_A30_unchecked_watch_create_racing_with_auth_enable_is_rejected(world: World, client: Client) -> None:
    """Apply executes AuthEnable before it responds, and this front has not been notified yet."""
    before = create_watch(world, client, key=b"a")
    client.create(key=b"b", start_revision=1, progress_notify=True)
    world.step_front()
    world.with_users = True
    world.put(b"b")
    at = world.put(b"a")
    world.run()
    event, rejected = client.take()
    assert (rejected.created, rejected.canceled, rejected.watch_id) == (True, True, -1)
    assert (
        rejected.cancel_reason == "rpc error: code = InvalidArgument desc = etcdserver: revision of auth store is old"
    )
    assert (event.watch_id, revisions([event])) == (before.watch_id, [at]), "only the create is rejected"
    assert world.registry.watchers == world.fronts[0].deliveries.watches == 1


def test_A30_authorized_watch_create_succeeds_with_auth_enabled(
    world: World, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = world.fronts[0].member.calls
    monkeypatch.setattr(calls, "auth_enabled", True)
    monkeypatch.setattr(calls, "read", lambda sink, *_args, **_options: sink.reply(b""))
    world.with_users = True
    assert not create_watch(world, client, key=b"a").canceled


def test_permission_check_failing_with_leader_changed_closes_stream(
    world: World, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = world.fronts[0].member.calls
    monkeypatch.setattr(calls, "auth_enabled", True)
    monkeypatch.setattr(calls, "read", lambda sink, *_args, **_options: sink.fail(*errors.LEADER_CHANGED))
    client.create()
    world.run()
    assert (client.take(), client.status) == ([], errors.LEADER_CHANGED)
