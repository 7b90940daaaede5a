"""The ends of watch streams, at members and proxies: after a half-close, and when the server plans them."""

from collections import deque
from contextlib import ExitStack, closing
from unittest.mock import Mock

import pytest

from kvorum import errors
from kvorum.base.wire.peer import Peer
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc
from kvorum.proxy.watch.session import REFRESH_S
from kvorum.server.watch.retirement import STEP_TIMEOUT_S, Retirement
from loadtest.harness.launcher import Kind
from tests.calls import Api
from tests.differential.realm import Realm
from tests.fakes import Clock
from tests.node.watch.assembly import World, create_watch, revisions
from tests.proxy.watch.assembly import ProxyWorld, open_watch
from tests.servers import start_in_process, start_in_process_proxy

OK = (Code.OK, "")


@pytest.fixture(params=[World, ProxyWorld])
def world(request):
    return request.param()


@pytest.mark.parametrize(
    ("requests", "responses"),
    [
        (lambda client: None, 0),
        (lambda client: client.progress(), 0),
        (lambda client: (client.create(), client.cancel(0)), 2),
        (lambda client: client.create(b"z", b"a"), 1),
        (lambda client: client.create(start_revision=1), 2),
    ],
    ids=["unused", "progress", "canceled", "rejected", "compacted"],
)
@pytest.mark.parametrize("is_pending", [False, True])
def test_W20_half_closed_stream_without_a_watch_ends_after_its_responses(world, requests, responses, is_pending):
    world.compact(world.put())
    client = world.fronts[0].open()
    requests(client)
    if not is_pending:
        world.run()
    assert client.status is None
    client.handler.on_half_close()
    world.run()
    assert (len(client.take()), client.status) == (responses, OK)


def test_W20_half_closed_stream_with_a_pending_create_continues(world):
    client = world.fronts[0].open()
    create_watch(world, client)
    client.cancel(0)
    client.create()
    client.handler.on_half_close()
    world.run()
    revision = world.put()
    world.run()
    assert (revisions(client.take()), client.status) == ([revision], None)


def test_W20_half_closed_stream_ends_when_its_last_watch_is_denied_later():
    world = ProxyWorld()
    client = open_watch(world)
    client.handler.on_half_close()
    world.upstream.rejections[()] = errors.PERMISSION_DENIED
    world.upstream.disconnect()
    world.pass_time(1)
    assert ([reply.canceled for reply in client.take()], client.status) == ([True], OK)


@pytest.mark.parametrize("other_watches", [0, 1, 2])
@pytest.mark.parametrize("later_puts", [0, 1])
@pytest.mark.parametrize("is_compacted", [False, True])
def test_WE10_new_watch_gets_no_compacted_previous_value(world, other_watches, later_puts, is_compacted):
    for _ in range(other_watches):
        create_watch(world, world.fronts[0].open(), prev_kv=True)
    world.put(value=b"1")
    start = world.put(value=b"2")
    for _ in range(later_puts):
        world.put()
    world.run()
    world.compact(start if is_compacted else start - 1)
    client = world.fronts[0].open()
    client.create(start_revision=start, prev_kv=True)
    world.run()
    previous = [event.prev_kv.value for reply in client.take() for event in reply.events]
    assert previous == [b"" if is_compacted else b"1", *[b"2"] * later_puts]


def test_WP19_retiring_streams_share_a_search_for_the_compacted_revision():
    world = ProxyWorld()
    clients = {world.put(b"other"): open_watch(world) for _ in range(15)}
    world.compact(7)
    revision, checks = world.put(b"other"), world.upstream.checks
    for client in clients.values():
        client.handler.on_retire(errors.STOPPED)
    world.pass_time(0.2)
    for created, client in clients.items():
        assert [reply.header.revision for reply in client.take()] == [revision] * (created < 7)
        assert client.status == errors.STOPPED
    assert world.upstream.checks - checks == 4


def test_WP19_watch_with_undelivered_events_gets_no_progress():
    world = ProxyWorld()
    client = world.open(mark_bytes=100)
    create_watch(world, client, progress_notify=True)
    first, _ = (world.put(value=bytes(200)) for _ in range(2))
    world.run()
    world.hub.retire_all(errors.STOPPED)
    world.run()
    assert ([reply.header.revision for reply in client.take()], client.status) == ([first], errors.STOPPED)


def test_WP19_watch_whose_catch_up_is_not_yet_confirmed_gets_progress():
    world = ProxyWorld()
    start, *_, revision = (world.put(key) for key in (b"old", b"other", b"other", b"other"))
    client = world.open()
    client.create(b"old", start_revision=start)
    world.settle()
    assert revisions(client.take()) == [start]
    world.hub.retire_all(errors.STOPPED)
    world.compact(revision)
    world.run()
    assert ([reply.header.revision for reply in client.take()], client.status) == ([revision], errors.STOPPED)


def test_WP19_stream_closes_with_its_known_progress_if_the_member_hangs():
    world = ProxyWorld()
    client = open_watch(world)
    revision = world.put(b"other")
    world.pass_time(3 * REFRESH_S)
    world.hub.retire_all(errors.STOPPED)
    for _ in range(2):
        world.jump_clock(STEP_TIMEOUT_S)
    assert ([reply.header.revision for reply in client.take()], client.status) == ([revision], errors.STOPPED)


def create(stream, watch_id, key, **fields):
    stream.send(rpc.WatchRequest(create_request={"watch_id": watch_id, "key": key, **fields}))
    stream.wait(lambda replies: any(reply.watch_id == watch_id for reply in replies))


def progress_at_close(stream):
    assert stream.wait_closed().code == Code.UNAVAILABLE
    return {item.watch_id: item.header.revision for item in stream.wait(list) if not (item.created or item.events)}


@pytest.mark.live
@pytest.mark.parametrize("cause", ["member stops", "proxy stops", "connection retires"])
def test_WP19_planned_close_sends_progress_only_if_requested_or_needed(cause):
    with ExitStack() as stack:
        server = stack.enter_context(start_in_process())
        direct = stack.enter_context(Api(server.address))
        if cause != "member stops":
            flags = {"experimental-enable-grpc-logging": "true"}
            server = stack.enter_context(start_in_process_proxy([server.address], flags))
        stream = stack.enter_context(stack.enter_context(Api(server.address)).watch())
        create(stream, 1, b"quiet")
        create(stream, 2, b"busy")
        for key in (b"old", b"other", b"other", b"busy", b"other"):
            compacted = direct(rpc.PutRequest(key=key)).header.revision
        create(stream, 3, b"old", start_revision=1)
        stream.wait(lambda replies: len(revisions(replies)) == 2)
        direct(rpc.CompactionRequest(revision=compacted))
        create(stream, 4, b"quiet")
        create(stream, 5, b"quiet", progress_notify=True)
        create(stream, 6, b"quiet", progress_notify=True, start_revision=100)
        revision = direct(rpc.PutRequest(key=b"other")).header.revision
        if cause == "connection retires":
            server._thread.loop.call_soon_threadsafe(lambda: [item.retire() for item in server._proxy.server.clients])
        else:
            server.close()
        progress = progress_at_close(stream)
        assert progress.keys() == {1, 3, 5} and set(progress.values()) == {revision}


@pytest.mark.live
@pytest.mark.parametrize("has_proxy", [False, True])
def test_WP19_planned_close_finds_the_compacted_revision_without_a_valid_token(has_proxy):
    with ExitStack() as stack:
        server = stack.enter_context(start_in_process({"bcrypt-cost": "4"}))
        realm = stack.enter_context(closing(Realm(Kind.KVORUM, server.address)))
        realm.enable_auth()
        realm.add_user("agent", roles=["root"])
        if has_proxy:
            server = stack.enter_context(start_in_process_proxy([server.address]))
        metadata = [("token", realm.token("agent", "secret"))]
        stream = stack.enter_context(stack.enter_context(Api(server.address)).watch(metadata))
        for watch_id in (1, 2, 3):
            create(stream, watch_id, b"quiet")
            revision = realm(rpc.PutRequest(key=b"other")).header.revision
        realm(rpc.CompactionRequest(revision=revision - 2))
        realm(rpc.AuthUserChangePasswordRequest(name="agent", password="new"))
        server.close()
        assert progress_at_close(stream) == {1: revision}


def retire(world):
    if isinstance(world, ProxyWorld):
        world.hub.retire_all(errors.STOPPED)
    else:
        world.fronts[0].service.retire_all(errors.STOPPED, world.clock.call_later)
    world.run()


@pytest.mark.parametrize("progress_notify", [False, True])
@pytest.mark.parametrize("source", ["live", "history", "start revision", "merged"])
@pytest.mark.parametrize("is_last_revision", [False, True])
def test_WP19_planned_close_sends_no_progress_at_the_revision_of_an_event(
    world, progress_notify, source, is_last_revision
):
    """The compacted revision stays unknown at the member, which then sends progress to every watch that may need it."""
    client = world.fronts[0].open()
    client.peer = Peer("client", None, is_grpc=True)  # a lock's stream has none, and gets no progress
    if source == "live":
        create_watch(world, client, progress_notify=progress_notify)
    first, last = world.put(), world.put()
    revision = last if is_last_revision else world.put(b"other")
    world.run()
    if source == "merged":
        create_watch(world, client, progress_notify=progress_notify)
    if source != "live":
        client.create(start_revision=last if source == "start revision" else first, progress_notify=progress_notify)
    world.run()
    assert revisions(client.take())[-1] == last
    retire(world)
    world.pass_time(2 * STEP_TIMEOUT_S)
    progress = {reply.header.revision for reply in client.take()}
    assert client.status == errors.STOPPED
    assert progress <= {revision} - {last}
    assert progress or is_last_revision or not progress_notify


def test_WP19_time_spent_removing_watches_does_not_count_as_the_members_delay():
    clock, probes, sent = Clock(), [], []

    def detach():
        clock.now += 5 * STEP_TIMEOUT_S
        yield

    stream = Mock(is_closed=False, detach=detach, final_progress=deque([(7, b"progress")]), wire=Mock(send=sent.append))
    probe = Mock(side_effect=lambda _start, done: probes.append(done))
    Retirement([stream], errors.STOPPED, [probe], clock.call_later, list).close_streams()
    clock.advance(STEP_TIMEOUT_S / 2)
    probes[0]((3, 3))
    assert not sent
    stream.wire.end.assert_called_once_with(*errors.STOPPED)
