"""The member list of a proxy, and its registration beside others."""

import socket
from collections.abc import Iterator

import pytest

from kvorum import errors
from kvorum.base.protocol.methods import KEEP_ALIVE, LEASE_GRANT, LEASE_REVOKE, PUT, RANGE, WATCH
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.rpc_pb2 import (
    DeleteRangeRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    Member,
    MemberListRequest,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    WatchRequest,
    WatchResponse,
)
from kvorum.proxy.operator.own_calls import OwnCore
from kvorum.proxy.operator.registration import Registration, Registry, decode_registration, encode_registration
from loadtest.harness.launcher import Kind, Server
from tests.calls import Api
from tests.proxy.fakes import CoreUpstream
from tests.servers import start_proxy
from tests.waiting import wait_for

pytestmark = pytest.mark.live

LOGGER = Logger((lambda _level, _line: None,), Level.INFO, LogFormat.JSON)


def test_PX25_registration_value_has_etcds_json_format() -> None:
    value = encode_registration("10.0.0.1:23790", "host")
    assert value == b'{"Op":0,"Addr":"10.0.0.1:23790","Metadata":"{\\"name\\":\\"host\\"}"}'
    assert decode_registration(value) == Member(name="host", clientURLs=["10.0.0.1:23790"])


@pytest.mark.parametrize(
    "value", [b"", b"{", b"[]", b'{"Op":1,"Addr":"a"}', b'{"Op":0}', b'{"Addr":"a","Metadata":"{"}', b"\xff"]
)
def test_invalid_registration_value_is_ignored(value: bytes) -> None:
    assert decode_registration(value) is None


class RegistrationHarness:
    """A registration with a fake upstream."""

    def __init__(self, upstream: CoreUpstream) -> None:
        self.upstream = upstream
        self.clock = upstream.clock
        self.core = OwnCore(upstream, 7.0)
        self.registration = Registration(self.core, b"p/me", b"value", 6, upstream.spawn, LOGGER)

    def register(self, lease: int) -> None:
        self.upstream.respond(LEASE_GRANT, LeaseGrantResponse(ID=lease, TTL=6))
        put = PutRequest.FromString(self.upstream.respond(PUT, PutResponse()))
        assert put == PutRequest(key=b"p/me", value=b"value", lease=lease)


@pytest.fixture
def harness(core_upstream: CoreUpstream) -> RegistrationHarness:
    return RegistrationHarness(core_upstream)


def test_lease_is_renewed_every_third_of_its_ttl(harness: RegistrationHarness) -> None:
    harness.register(7)
    for _ in range(3):
        harness.clock.advance(2.0)
        stream = harness.upstream.streams[0]
        assert len(stream.take()) == 1
        stream.handler.on_message(LeaseKeepAliveResponse(ID=7, TTL=6).SerializeToString())
    assert [stream.path for stream in harness.upstream.streams] == [KEEP_ALIVE]


def test_expired_lease_is_granted_again(harness: RegistrationHarness) -> None:
    harness.register(7)
    harness.clock.advance(2.0)
    harness.upstream.streams[0].handler.on_message(LeaseKeepAliveResponse(ID=7).SerializeToString())
    harness.clock.advance(1.0)
    harness.register(8)


def test_failed_grant_or_put_is_retried(harness: RegistrationHarness) -> None:
    harness.upstream.reject(LEASE_GRANT, *errors.NO_LEADER)
    harness.clock.advance(1.0)
    harness.upstream.respond(LEASE_GRANT, LeaseGrantResponse(ID=7, TTL=6))
    harness.upstream.reject(PUT, 14, "no")
    harness.clock.advance(1.0)
    harness.register(8)
    harness.clock.advance(1.9)
    assert not any(stream.take() for stream in harness.upstream.streams)  # the first lease is not renewed
    harness.clock.advance(0.1)
    (stream,) = [stream for stream in harness.upstream.streams if not stream.closed]
    assert [LeaseKeepAliveRequest.FromString(message).ID for message in stream.take()] == [8]


def test_lost_keep_alive_stream_is_reopened_with_one_request(harness: RegistrationHarness) -> None:
    harness.register(7)
    harness.clock.advance(2.0)
    harness.upstream.streams[0].end(14, "lost")
    harness.clock.advance(1.0)
    assert len(harness.upstream.streams) == 2
    assert len(harness.upstream.streams[1].take()) == 1
    harness.upstream.streams[1].handler.on_message(LeaseKeepAliveResponse(ID=7, TTL=6).SerializeToString())
    harness.upstream.streams[1].end(14, "lost")  # with no keep-alive in flight: the next is due anyway
    harness.clock.advance(2.0)
    assert len(harness.upstream.streams) == 3
    assert len(harness.upstream.streams[2].take()) == 1


def test_endpoint_change_reopens_keep_alive_stream(harness: RegistrationHarness) -> None:
    harness.register(7)
    harness.clock.advance(2.0)
    harness.core.cancel_streams()  # the keep-alive there may never get a response
    harness.clock.advance(1.0)
    assert len(harness.upstream.streams[1].take()) == 1


def test_deleted_registration_key_is_rewritten(harness: RegistrationHarness) -> None:
    harness.register(7)
    harness.registration.on_deleted(b"p/other")
    harness.upstream.settle()
    assert not harness.upstream.calls
    harness.registration.on_deleted(b"p/me")
    assert PutRequest.FromString(harness.upstream.respond(PUT, PutResponse())).lease == 7


def test_lease_is_revoked_on_shutdown(harness: RegistrationHarness) -> None:
    harness.register(7)
    stopping = harness.upstream.spawn(harness.registration.stop())
    harness.upstream.settle()
    assert not stopping.done()
    assert LeaseRevokeRequest.FromString(harness.upstream.reject(LEASE_REVOKE, 14, "away")).ID == 7
    assert stopping.done()
    harness.clock.advance(10.0)
    assert all(stream.closed and not stream.take() for stream in harness.upstream.streams)


def test_registry_tracks_proxies_across_stream_loss_and_compaction(core_upstream: CoreUpstream) -> None:
    upstream, clock = core_upstream, core_upstream.clock
    registry = Registry(OwnCore(upstream, 7.0), b"p/", LOGGER)
    deleted: list[bytes] = []
    registry.on_deleted = deleted.append
    task = upstream.spawn(registry.run())
    upstream.reject(RANGE, 14, "away")
    clock.advance(1.0)
    kvs = [{"key": b"p/b", "value": encode_registration("b:1", "hb")}, {"key": b"p/x", "value": b"junk"}]
    read = RangeRequest.FromString(upstream.respond(RANGE, RangeResponse(header={"revision": 5}, kvs=kvs)))
    assert (read.key, read.range_end) == (b"p/", b"p0")
    stream = upstream.streams[0]
    assert stream.path == WATCH
    assert WatchRequest.FromString(stream.take()[0]).create_request.start_revision == 6
    put = Event(kv={"key": b"p/a", "value": encode_registration("a:1", "ha"), "mod_revision": 7})
    delete = Event(type=Event.DELETE, kv={"key": b"p/b", "mod_revision": 8})
    stream.handler.on_message(WatchResponse(watch_id=1, events=[put]).SerializeToString())
    assert [member.name for member in registry.members] == ["ha", "hb"]
    stream.handler.on_message(WatchResponse(watch_id=1, events=[delete]).SerializeToString())
    assert [member.clientURLs[0] for member in registry.members] == ["a:1"]
    assert deleted == [b"p/b"]
    stream.end(14, "lost")
    clock.advance(1.0)
    kvs = [
        {"key": b"p/a", "value": encode_registration("a:1", "ha")},
        {"key": b"p/c", "value": encode_registration("c", "")},
    ]
    upstream.respond(RANGE, RangeResponse(header={"revision": 3}, kvs=kvs))  # restored: its revisions start over
    assert WatchRequest.FromString(upstream.streams[1].take()[0]).create_request.start_revision == 4
    assert [member.clientURLs[0] for member in registry.members] == ["a:1", "c"]
    upstream.streams[1].handler.on_message(
        WatchResponse(watch_id=2, canceled=True, compact_revision=20).SerializeToString()
    )
    clock.advance(1.0)
    upstream.respond(RANGE, RangeResponse(header={"revision": 30}))
    assert registry.members == []
    assert deleted == [b"p/b", b"p/a", b"p/c"]
    task.cancel()
    clock.advance(1.0)
    assert not upstream.calls


# Real proxies, kvorum's and etcd's.


@pytest.fixture(params=list(Kind), ids=lambda kind: kind.value)
def pair(request: pytest.FixtureRequest, kvorum_server: Server, etcd_server: Server) -> Iterator[tuple[Kind, Server]]:
    kind: Kind = request.param
    yield kind, kvorum_server if kind is Kind.KVORUM else etcd_server


@pytest.mark.slow
def test_PX1_member_list_returns_the_proxy_itself(pair: tuple[Kind, Server]) -> None:
    kind, member = pair
    flags = {"advertise-client-url": "proxy.test:1"}
    with start_proxy([member.address], flags, kind) as proxy, Api(proxy.address) as api:
        reply = api(MemberListRequest())
        assert list(reply.members) == [Member(name=socket.gethostname(), clientURLs=["proxy.test:1"])]
        if kind is Kind.KVORUM:
            with Api(member.address) as direct:
                assert reply.header.cluster_id == direct(MemberListRequest()).header.cluster_id != 0
        else:
            assert not reply.HasField("header")


@pytest.mark.slow
def test_PX1_member_list_returns_members_without_advertise_url(pair: tuple[Kind, Server]) -> None:
    kind, member = pair
    with (
        start_proxy([member.address], {"advertise-client-url": ""}, kind) as proxy,
        Api(proxy.address) as api,
        Api(member.address) as direct,
    ):
        assert api(MemberListRequest()).members == direct(MemberListRequest()).members


@pytest.mark.slow
def test_PX25_GP9_member_list_returns_all_registered_proxies(pair: tuple[Kind, Server]) -> None:
    kind, member = pair
    flags = {"resolver-prefix": "___proxies", "resolver-ttl": "60", "namespace": "reg/"}

    def addresses(api: Api) -> set[str]:
        return {member.clientURLs[0] for member in api(MemberListRequest()).members}

    with (
        start_proxy([member.address], {**flags, "advertise-client-url": "one.test:1"}, kind) as proxy_one,
        Api(proxy_one.address) as first,
        Api(member.address) as direct,
    ):
        with start_proxy([member.address], {**flags, "advertise-client-url": "two.test:1"}, kind) as proxy_two:
            with Api(proxy_two.address) as second:
                for api in (first, second):
                    wait_for(lambda api=api: addresses(api) == {"one.test:1", "two.test:1"})  # type: ignore[misc]
            kvs = direct(RangeRequest(key=b"reg/___proxies/", range_end=b"reg/___proxies0")).kvs
            assert [kv.key for kv in kvs] == [b"reg/___proxies/one.test:1", b"reg/___proxies/two.test:1"]
            assert decode_registration(kvs[0].value) == Member(name=socket.gethostname(), clientURLs=["one.test:1"])
            assert direct(LeaseTimeToLiveRequest(ID=kvs[0].lease)).grantedTTL == 60
        if kind is Kind.KVORUM:  # etcd leaves its key until the lease expires
            wait_for(lambda: addresses(first) == {"one.test:1"})
            lost = direct(RangeRequest(key=kvs[0].key)).kvs[0].lease
            direct(LeaseRevokeRequest(ID=lost))
            wait_for(lambda: direct(RangeRequest(key=kvs[0].key)).count == 1)
    cleanup = DeleteRangeRequest(key=b"reg/", range_end=b"reg0")
    with Api(member.address) as direct:
        direct(cleanup)
