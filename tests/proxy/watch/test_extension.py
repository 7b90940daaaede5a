"""What a member does for a proxy's watches, so that their clients get what they would get directly."""

import asyncio
from contextlib import closing

import pytest

from kvorum import errors
from kvorum.base.protocol.access_losses import MAX_CHECKS, with_identity
from kvorum.base.protocol.methods import CHECK_WATCHES, WATCH
from kvorum.base.wire.client import Channel, RpcError
from kvorum.base.wire.limits import ClientLimits
from kvorum.node.apply import event_feed
from kvorum.node.apply.reads import queries
from kvorum.node.front.services import relay
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.relay_pb2 import CheckWatchesRequest, CheckWatchesResponse, WatchExtension, WatchVerdict
from kvorum.proxy.forward.pools import RelaySlots
from kvorum.proxy.watch import oversized, session, upstream_stream
from kvorum.proxy.watch.spec import Spec, create_message
from loadtest.harness.launcher import Kind
from tests.calls import Api
from tests.differential.realm import Realm, read
from tests.node.watch.assembly import World, revisions
from tests.proxy.watch.assembly import ProxyWorld, open_watch
from tests.servers import start_in_process, start_in_process_proxy
from tests.waiting import wait_for

ALL = {"key": b"k", "range_end": b"l"}


def create(key=b"k", start=0, **extension):
    return create_message(Spec(key, b"", 0, None), 1, start, WatchExtension(**extension), is_resumed=True)


def test_new_watch_does_not_make_the_member_resend_the_last_revision():
    world = ProxyWorld()
    revision = world.put()
    client = open_watch(world)
    client.progress()
    world.run()
    assert [reply.header.revision for reply in client.take()] == [revision] and not world.pools.upstream_events


@pytest.mark.parametrize("lag", [0, 1, 3])
def test_watch_that_skips_its_start_gets_progress_once_the_member_is_there(lag):
    world = World()
    start, client = world.put() + lag, world.fronts[0].open()
    client.request(rpc.WatchRequest.FromString(create(start=start, skips_start=True)))
    world.run()
    for _ in range(lag):
        client.progress()
        world.run()
        world.put()
    client.progress()
    world.run()
    assert [(reply.watch_id, reply.header.revision) for reply in client.take()[1:]] == [(-1, start)]
    world.put()
    world.run()
    assert revisions(client.take()) == [start + 1]


@pytest.fixture
def renewals(monkeypatch):
    """The revisions whose pins were renewed. Request it before the member."""
    renewed, renew_pin = [], queries.renew_pin

    def record(read):
        response = renew_pin(read)
        renewed.extend(pin.revision + 1 for pin in read.keyspace.store.mvcc.pins if pin.is_renewed)
        return response

    monkeypatch.setattr(queries, "renew_pin", record)
    return renewed


@pytest.fixture
def realm():
    with start_in_process({"bcrypt-cost": "4"}) as member, closing(Realm(Kind.KVORUM, member.address)) as realm:
        realm.enable_auth()
        yield realm


def test_grant_authorizes_only_its_range_on_its_proxy_connection(realm):
    async def created(channel, request, metadata=()):
        call = channel.stream(WATCH, dict(metadata))
        await call.send(request)
        message = await call.read()
        call.cancel()
        issued = WatchExtension.FromString(message)
        return rpc.WatchResponse.FromString(message).cancel_reason, with_identity(issued.grant, issued.identity)

    async def run():
        own, other, plain = (Channel(realm.address, limits=ClientLimits(is_relay=is_relay)) for is_relay in (1, 1, 0))
        _, grant = await created(own, create(), realm.root.metadata)
        assert grant and await created(own, create(grant=grant)) == ("", grant)
        assert await created(plain, create(), realm.root.metadata) == ("", b"")
        for channel, key in ((own, b"other"), (other, b"k"), (plain, b"k")):
            reason, issued = await created(channel, create(key, grant=grant))
            assert reason.endswith(errors.USER_EMPTY.message) and not issued
            await channel.close()

    asyncio.run(run())


def test_W24_grant_alone_does_not_make_a_watch_depend_on_the_user_who_got_it(realm):
    """A proxy of 0.31 presents one subscriber's grant for the others, and knows no identities."""
    realm.add_user("alice", read(b"k"))
    realm.add_user("bob", read(b"k"))

    async def run():
        channel = Channel(realm.address, limits=ClientLimits(is_relay=True))
        alice, bob = (channel.stream(WATCH, {"token": realm.token(name, "secret")}) for name in ("alice", "bob"))
        await alice.send(create())
        await bob.send(create(grant=WatchExtension.FromString(await alice.read()).grant))
        assert WatchExtension.FromString(await bob.read()).user == b"bob"
        await channel.close()

    asyncio.run(run())


def test_W24_identity_outlasts_its_token_but_not_its_permission_or_connection(realm):
    realm.add_user("alice", read(b"k"))
    token = realm.token("alice", "secret")

    async def check(channel, count=1, **fields):
        request = CheckWatchesRequest(checks=[{"key": b"k", **fields}] * count)
        response = await channel.unary(CHECK_WATCHES, request.SerializeToString())
        return CheckWatchesResponse.FromString(response).results[0]

    async def reason_for(channel, grant):
        call = channel.stream(WATCH, {})
        await call.send(create(grant=grant))
        message = await call.read()
        call.cancel()
        return rpc.WatchResponse.FromString(message).cancel_reason

    async def run():
        own, other, plain = (Channel(realm.address, limits=ClientLimits(is_relay=is_relay)) for is_relay in (1, 1, 0))
        call = own.stream(WATCH, dict(realm.root.metadata))
        await call.send(create())
        roots_grant = WatchExtension.FromString(await call.read()).grant
        first = await check(own, token=token.encode())
        assert (first.verdict, first.user) == (WatchVerdict.ALLOWED, b"alice")
        identity, grant = first.identity, with_identity(roots_grant, first.identity)

        realm(rpc.AuthUserChangePasswordRequest(name="alice", password="new"))
        assert (await check(own, identity=identity)).verdict == WatchVerdict.ALLOWED
        assert await reason_for(own, grant) == ""
        assert (await check(own, identity=identity, key=b"other")).verdict == WatchVerdict.DENIED
        for channel, fields in (
            (own, {"token": token.encode()}),
            (own, {"token": b"\0root"}),  # only a proxy's certificate may forward a name
            (own, {"identity": identity.replace(b"alice", b"root")}),
            (other, {"identity": identity}),
        ):
            assert (await check(channel, **fields)) == CheckWatchesResponse.Result(verdict=WatchVerdict.UNIDENTIFIED)
        for channel, count, status in ((plain, 1, relay.NOT_A_RELAY), (own, MAX_CHECKS + 1, relay.TOO_MANY_CHECKS)):
            with pytest.raises(RpcError, match=status.message):
                await check(channel, count, identity=identity)

        realm(rpc.AuthUserDeleteRequest(name="alice"))
        realm.add_user("alice", roles=["alice"])
        assert (await check(own, identity=identity)).verdict == WatchVerdict.DENIED
        assert (await reason_for(own, grant)).endswith(errors.PERMISSION_DENIED.message)
        for channel in (own, other, plain):
            await channel.close()

    asyncio.run(run())


@pytest.fixture
def old_watch(realm, monkeypatch):
    """A watch on 3 MB, whose token has become invalid. Its stream also has a quiet watch."""
    monkeypatch.setattr(upstream_stream, "is_oversized", lambda size_bytes: size_bytes > 2_500_000)
    realm.add_user("agent", roles=["root"])
    for key in (b"k1", b"k2", b"k3"):
        realm(rpc.PutRequest(key=key, value=bytes(1_000_000)))
    metadata = [("token", realm.token("agent", "secret"))]
    with start_in_process_proxy([realm.address]) as proxy, Api(proxy.address) as api, api.watch(metadata) as stream:
        stream.send(rpc.WatchRequest(create_request={**ALL, "prev_kv": True}))
        stream.send(rpc.WatchRequest(create_request={"key": b"quiet"}))
        stream.send(rpc.WatchRequest(progress_request={}))
        stream.wait(lambda replies: len(replies) == 3)
        realm(rpc.AuthUserChangePasswordRequest(name="agent", password="new"))
        yield stream


@pytest.mark.slow
def test_W24_first_progress_request_needs_no_valid_token(realm):
    realm.add_user("agent", roles=["root"])
    metadata = [("token", realm.token("agent", "secret"))]
    with start_in_process_proxy([realm.address]) as proxy, Api(proxy.address) as api, api.watch(metadata) as stream:
        stream.send(rpc.WatchRequest(create_request=ALL))
        stream.wait(lambda replies: len(replies) == 1)
        revision = realm(rpc.PutRequest(key=b"k")).header.revision
        await_events(stream, 1)
        realm(rpc.AuthUserChangePasswordRequest(name="agent", password="new"))
        stream.send(rpc.WatchRequest(progress_request={}))
        stream.wait(lambda replies: len(replies) == 3)
        assert (stream.replies[2].watch_id, stream.replies[2].header.revision) == (-1, revision)


def await_events(stream, count):
    wait_for(lambda: stream.status or sum(len(reply.events) for reply in stream.replies) == count)
    assert stream.status is None


@pytest.mark.slow
def test_W24_watch_with_an_invalid_token_gets_an_oversized_revision(realm, old_watch):
    realm(rpc.DeleteRangeRequest(**ALL))
    await_events(old_watch, 3)


@pytest.mark.slow
def test_W24_busy_watch_with_an_invalid_token_moves_to_another_stream(realm, old_watch, monkeypatch):
    streams = set()

    def move_if_shared(self, watch_id, _size_bytes):
        streams.add(self.key.purpose)
        if self.key.purpose is upstream_stream.Purpose.SHARED:
            self.stream.move(watch_id)

    monkeypatch.setattr(session.WatchSession, "on_upstream_events", move_if_shared)
    for count in (1, 2, 3, 4):
        realm(rpc.PutRequest(key=b"k"))
        await_events(old_watch, count)
    assert upstream_stream.Purpose.BUSY in streams


@pytest.mark.slow
def test_relay_that_waits_for_a_slot_keeps_renewing_the_pin_of_its_revision(renewals, realm, old_watch, monkeypatch):
    monkeypatch.setattr(RelaySlots, "acquire", lambda self, start: self.waiting.setdefault(start))
    monkeypatch.setattr(event_feed, "PINNED_BYTES", 1)
    monkeypatch.setattr(event_feed, "PIN_S", 100)
    for module in (oversized, session):
        monkeypatch.setattr(module, "RENEW_PIN_S", 0.01)
    revision = realm(rpc.DeleteRangeRequest(**ALL)).header.revision
    wait_for(lambda: renewals.count(revision) >= 3)
