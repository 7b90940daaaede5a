"""Rows W of the contract: watches are created and canceled."""

from typing import Any

import pytest

from kvorum import errors
from kvorum.node.front.member import RECEIVE, WATCH
from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.rpc_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from tests.node.watch.assembly import CLUSTER_ID, MEMBER_ID, TERM, Client, World, create_watch, revisions

NOPUT, NODELETE = WatchCreateRequest.NOPUT, WatchCreateRequest.NODELETE
DUPLICATE = "mvcc: duplicate watch ID provided on the WatchStream"
EMPTY_RANGE = "mvcc: watcher range is empty"


def keys(reply: WatchResponse) -> list[bytes]:
    return [event.kv.key for event in reply.events]


def test_W1_created_response_has_current_revision_and_precedes_events(world: World, client: Client) -> None:
    at = world.put()
    client.create(start_revision=at)
    world.run()
    first, second = client.take()
    assert (first.created, first.watch_id, first.header.revision, len(first.events)) == (True, 0, at, 0)
    assert not first.canceled and not first.cancel_reason and not first.compact_revision
    assert revisions([second]) == [at]


def test_W1_events_during_creation_follow_created_response(world: World, client: Client) -> None:
    client.create()
    world.step_front()
    world.step_watch()
    world.step_apply()
    at = world.store.revision
    world.put()
    world.run()
    first, second = client.take()
    assert first.created and first.header.revision == at
    assert revisions([second]) == [at + 1]


def test_W2_every_watch_response_has_cluster_id_member_id_and_term(world: World, client: Client) -> None:
    client.create()
    world.run()
    world.put()
    world.run()
    client.progress()
    client.cancel(0)
    world.run()
    replies = client.take()
    assert len(replies) == 3
    for reply in replies:
        header = reply.header
        assert (header.cluster_id, header.member_id, header.raft_term) == (CLUSTER_ID, MEMBER_ID, TERM)
        assert header.revision == reply.header.revision > 0


def test_W3_automatic_ids_count_per_stream_and_skip_those_in_use(world: World, client: Client) -> None:
    other = world.fronts[0].open()
    assigned = [create_watch(world, client, watch_id=expected).watch_id for expected in (0, 2, 0, 0, 7, 0)]
    assert assigned == [0, 2, 1, 3, 7, 4]
    assert create_watch(world, other).watch_id == 0


@pytest.mark.parametrize("watch_id", [1, 127, 128, 1 << 40, (1 << 63) - 1, -1, -2])
def test_W4_client_chosen_watch_id_is_used_unchanged(world: World, client: Client, watch_id: int) -> None:
    assert create_watch(world, client, watch_id=watch_id).watch_id == watch_id
    at = world.put()
    world.run()
    (reply,) = client.take()
    assert (reply.watch_id, revisions([reply])) == (watch_id, [at])


def test_W5_duplicate_watch_id_is_rejected_and_first_watch_continues(world: World, client: Client) -> None:
    create_watch(world, client, watch_id=5)
    client.create(watch_id=5)
    world.put()
    world.run()
    rejected, reply = sorted(client.take(), key=lambda item: len(item.events))
    assert (rejected.created, rejected.canceled, rejected.watch_id) == (True, True, -1)
    assert rejected.cancel_reason == DUPLICATE
    assert rejected.header.revision == world.store.revision
    assert reply.watch_id == 5


def test_W6_watch_id_is_reusable_after_cancel(world: World, client: Client) -> None:
    create_watch(world, client, watch_id=5)
    client.cancel(5)
    client.create(watch_id=5)
    world.run()
    canceled, recreated = client.take()
    assert canceled.canceled and recreated.created and not recreated.canceled and recreated.watch_id == 5
    at = world.put()
    world.run()
    assert revisions(client.take()) == [at]


@pytest.mark.parametrize(("key", "range_end"), [(b"b", b"a"), (b"b", b"b"), (b"ba", b"b"), (b"b", b"\0a")])
def test_W7_empty_key_range_is_rejected(world: World, client: Client, key: bytes, range_end: bytes) -> None:
    client.create(key, range_end)
    world.run()
    (reply,) = client.take()
    assert (reply.created, reply.canceled, reply.watch_id) == (True, True, -1)
    assert reply.cancel_reason == EMPTY_RANGE


@pytest.mark.parametrize(
    ("key", "range_end", "expected"),
    [
        (b"", b"", [b"\0"]),
        (b"b", b"\0", [b"b", b"bb", b"c"]),
        (b"", b"\0", [b"\0", b"a", b"b", b"bb", b"c"]),
        (b"\0", b"\0", [b"\0", b"a", b"b", b"bb", b"c"]),
        (b"b", b"c", [b"b", b"bb"]),
        (b"b", b"", [b"b"]),
    ],
)
@pytest.mark.parametrize("live", [True, False])
def test_W8_watch_delivers_only_keys_in_its_range(
    world: World, client: Client, key: bytes, range_end: bytes, expected: list[bytes], live: bool
) -> None:
    start = world.store.revision + 1
    if live:
        client.create(key, range_end)
        world.run()
    for item in (b"\0", b"a", b"b", b"bb", b"c"):
        world.put(item)
    world.run()
    if not live:
        client.create(key, range_end, start_revision=start)
        world.run()
    assert [item for reply in client.take() for item in keys(reply)] == expected


def test_W9_negative_start_revision_is_rejected(world: World, client: Client) -> None:
    client.create(start_revision=-1)
    world.run()
    (reply,) = client.take()
    assert (reply.created, reply.canceled, reply.watch_id, reply.compact_revision) == (True, True, -1, 0)
    assert reply.cancel_reason == errors.COMPACTED.message


def test_W10_start_revision_0_delivers_events_after_created_revision(world: World, client: Client) -> None:
    world.put()
    at = create_watch(world, client).header.revision
    assert at == world.store.revision
    world.put()
    world.run()
    assert revisions(client.take()) == [at + 1]


def test_W11_start_at_the_current_revision_replays_it(world: World, client: Client) -> None:
    world.put()
    at = world.put()
    client.create(start_revision=at)
    world.run()
    assert revisions(client.take()) == [at]


def test_W12_future_start_revision_skips_earlier_events(world: World, client: Client) -> None:
    at = world.put()
    assert create_watch(world, client, start_revision=at + 3).header.revision == at
    for _ in range(4):
        world.put()
        world.run()
    assert revisions(client.take()) == [at + 3, at + 4]


def test_W12_X15_future_start_revision_is_honoured_after_event_feed_gap() -> None:
    world = World(window_bytes=40)
    world.feed.max_queued_bytes = 0
    client = world.fronts[0].open()
    at = world.put()
    create_watch(world, client, start_revision=at + 4)
    world.events_link.granting = False
    for _ in range(6):
        world.put()
        world.run()
    world.events_link.granting = True
    world.events_link.grant()
    world.run()
    assert world.feed.gaps == 1
    assert revisions(client.take()) == [at + 4, at + 5, at + 6]


def test_W13_start_at_the_compacted_revision_is_allowed(world: World, client: Client) -> None:
    at = world.put()
    world.put()
    world.compact(at)
    client.create(start_revision=at)
    world.run()
    assert revisions(client.take()) == [at, at + 1]


def test_W14_start_below_compacted_revision_cancels_watch(world: World, client: Client) -> None:
    at = world.put()
    world.put()
    world.compact(at + 1)
    client.create(start_revision=at, watch_id=4)
    world.run()
    first, second = client.take()
    assert first.created and not first.canceled and first.header.revision == at + 1
    assert (second.watch_id, second.canceled, second.compact_revision) == (4, True, at + 1)
    assert (second.header.revision, second.header.member_id, second.cancel_reason) == (0, MEMBER_ID, "")
    world.put()
    world.run()
    assert client.take() == []


def test_W15_compacted_watch_id_stays_reserved_until_client_cancels(world: World, client: Client) -> None:
    world.put()
    world.compact(world.put())
    client.create(start_revision=2, watch_id=4)
    client.create(watch_id=4)
    world.run()
    assert [(item.watch_id, item.canceled) for item in client.take()] == [(4, False), (4, True), (-1, True)]
    client.cancel(4)
    world.run()
    (reply,) = client.take()
    assert (reply.watch_id, reply.canceled, reply.compact_revision) == (4, True, 0)
    assert not create_watch(world, client, watch_id=4).canceled


def test_W16_compacted_watch_suppresses_stream_progress_until_cancelled(world: World, client: Client) -> None:
    create_watch(world, client)
    world.put()
    world.compact(world.put())
    client.create(start_revision=2)
    world.run()
    client.take()
    client.progress()
    world.run()
    assert client.take() == []
    client.cancel(1)
    client.progress()
    world.run()
    assert [item.watch_id for item in client.take()] == [1, -1]


def test_W17_cancel_returns_canceled_response_with_current_revision(world: World, client: Client) -> None:
    create_watch(world, client)
    at = world.put(b"other")
    client.cancel(0)
    world.put()
    world.run()
    (reply,) = client.take()
    assert (reply.canceled, reply.created, reply.watch_id) == (True, False, 0)
    assert (reply.cancel_reason, reply.compact_revision) == ("", 0)
    assert reply.header.revision == at + 1


def test_W17_in_flight_event_never_follows_canceled_response(world: World, client: Client) -> None:
    create_watch(world, client)
    world.put()
    world.step_apply()
    world.step_watch()
    client.cancel(0)
    world.run()
    replies = client.take()
    assert replies[-1].canceled and not any(reply.canceled for reply in replies[:-1])


def test_W18_cancel_of_unknown_watch_id_gets_no_response(world: World, client: Client) -> None:
    client.cancel(9)
    world.run()
    assert client.take() == []
    assert create_watch(world, client).watch_id == 0


def test_W19_empty_watch_request_is_ignored(world: World, client: Client) -> None:
    client.request(WatchRequest())
    world.run()
    assert client.take() == [] and client.status is None
    assert create_watch(world, client).watch_id == 0


def test_G8_malformed_watch_request_closes_stream(world: World, client: Client) -> None:
    create_watch(world, client)
    assert client.handler is not None
    client.handler.on_message(b"\xff\xff")
    assert client.status is not None
    code, text = client.status
    assert code == 13 and text.startswith("grpc: error unmarshalling request: ")
    assert world.fronts[0].member.stream_failures[WATCH, RECEIVE] == 1
    world.put()
    world.run()
    assert world.registry.watchers == 0


def test_W20_half_closed_stream_still_receives_events(world: World, client: Client) -> None:
    create_watch(world, client)
    assert client.handler is not None
    client.handler.on_half_close()
    at = world.put()
    world.run()
    assert revisions(client.take()) == [at] and client.status is None


def test_W21_closing_stream_removes_its_watches(world: World, client: Client) -> None:
    other = world.fronts[0].open()
    create_watch(world, client)
    create_watch(world, client)
    create_watch(world, other)
    assert client.handler is not None
    client.handler.on_cancel(None)
    world.put()
    world.run()
    assert client.take() == []
    assert len(other.take()) == 1
    assert world.registry.watchers == 1
    deliveries = world.fronts[0].deliveries
    assert (len(deliveries.streams), deliveries.watches, deliveries.events) == (1, 1, 1)


@pytest.mark.slow
def test_W22_5000_identical_watches_share_one_registration_and_all_get_event(world: World, client: Client) -> None:
    for _ in range(50):
        for _ in range(100):
            client.create()
        world.run()
    assert [item.watch_id for item in client.take()] == list(range(5000))
    world.put()
    world.run()
    assert sorted(item.watch_id for item in client.take()) == list(range(5000))
    assert world.registry.watchers == 1, "identical watches of a stream share one registration"


@pytest.mark.parametrize(
    ("filters", "expected"),
    [
        ([], [Event.PUT, Event.DELETE]),
        ([NOPUT], [Event.DELETE]),
        ([NODELETE], [Event.PUT]),
        ([NOPUT, NODELETE], []),
        ([NOPUT, NOPUT], [Event.DELETE]),
    ],
)
@pytest.mark.parametrize("source", ["live", "ring", "history", "txn"])
def test_W23_filters_drop_events_without_sending_empty_responses(
    world: World, client: Client, filters: list[int], expected: list[int], source: str
) -> None:
    if source in ("live", "txn"):
        create_watch(world, client, filters=filters)
    elif source == "ring":
        create_watch(world, world.fronts[0].open())
    start = world.put()
    if source == "txn":
        world.txn((b"k", None), (b"x", b""))
    else:
        world.delete()
    world.run()
    if source in ("ring", "history"):
        client.create(start_revision=start, filters=filters)
        world.run()
        client.read()
        assert client.replies.pop(0).created
    replies = client.take()
    assert all(reply.events for reply in replies)
    assert [event.type for reply in replies for event in reply.events] == expected


def test_W23_unknown_filters_are_ignored(world: World, client: Client) -> None:
    create = WatchCreateRequest(key=b"k").SerializeToString() + b"\x28\x07"
    assert client.handler is not None
    client.handler.on_message(b"\x0a" + bytes((len(create),)) + create)
    world.run()
    at = world.put()
    world.run()
    assert revisions(client.take()) == [at]


def test_K11_created_replies_keep_the_order_of_creates(world: World, client: Client) -> None:
    world.put()
    world.compact(world.put())
    client.create(watch_id=0)
    client.create(b"b", b"a")
    client.create(watch_id=7, start_revision=2)
    client.create(watch_id=7)
    client.create(start_revision=-5)
    client.create(watch_id=0)
    world.run()
    assert [item.watch_id for item in client.take() if item.created] == [0, -1, 7, -1, -1, 1]


def test_WP10_hasleader_watch_stream_is_rejected_without_leader(world: World) -> None:
    world.fronts[0].member.leader = 0
    rejected = world.fronts[0].open(metadata={"hasleader": ("true",)})
    assert rejected.status == errors.NO_LEADER
    for value in ("True", "1", "false"):
        assert world.fronts[0].open(metadata={"hasleader": (value,)}).status is None
    assert create_watch(world, world.fronts[0].open()).created, "WE19: without hasleader it is served"


def test_WP11_WP12_WP13_leader_loss_closes_only_hasleader_streams(world: World) -> None:
    front = world.fronts[0]
    requiring_leader = front.open(metadata={"hasleader": ("true",)})
    others = [front.open(metadata={"hasleader": ("false", "true")}), front.open()]
    for client in (requiring_leader, *others):
        create_watch(world, client)
    front.service.close_leaderless()
    assert requiring_leader.status == errors.NO_LEADER
    world.put()
    world.run()
    assert [len(item.take()) for item in others] == [1, 1]


def test_P16_shutdown_closes_every_watch_stream(world: World) -> None:
    clients = [world.fronts[0].open() for _ in range(3)]
    create_watch(world, clients[0])
    world.fronts[0].service.close_all()
    assert [client.status for client in clients] == [errors.STOPPED] * 3
    world.run()
    assert world.registry.watchers == 0 and not world.fronts[0].deliveries.streams


def test_W25_watch_requests_keep_order_while_permission_checks_are_pending(
    world: World, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks: list[Any] = []
    calls = world.fronts[0].member.calls
    monkeypatch.setattr(calls, "auth_enabled", True)
    monkeypatch.setattr(calls, "read", lambda sink, *_args, **_options: checks.append(sink))
    client.create(key=b"a")
    client.create(key=b"b")
    client.cancel(0)
    client.create(key=b"c")
    checks[1].reply(b"")
    checks[2].reply(b"")
    world.run()
    assert client.take() == []
    checks[0].fail(*errors.PERMISSION_DENIED)
    world.run()
    rejected, second, canceled, third = client.take()
    assert (rejected.created, rejected.canceled, rejected.watch_id) == (True, True, -1)
    assert rejected.cancel_reason == "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
    assert (second.created, second.canceled, second.watch_id) == (True, False, 0)
    assert (canceled.created, canceled.canceled, canceled.watch_id) == (False, True, 0)
    assert (third.created, third.watch_id) == (True, 1)
