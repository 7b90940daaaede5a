"""What a denial does to a connection, to the calls that wait on their way to a member, and to a denied proxy."""

import asyncio
from functools import partial
from unittest.mock import Mock

import pytest

from kvorum import errors
from kvorum.base.protocol.methods import PUT, WATCH
from kvorum.base.telemetry.log import MUTED
from kvorum.base.tenancy.time_slices import TimeSlices
from kvorum.base.upstream.interfaces import CLIENT_DENIED, client_fields, is_denied
from kvorum.base.upstream.prober import HealthProber
from kvorum.base.wire.client import Channel
from kvorum.base.wire.grpc.server_protocol import GrpcProtocol
from kvorum.base.wire.peer import Session
from kvorum.base.wire.server import DENIED_S
from kvorum.proxy.forward.upstream_share import WINDOW_BYTES, UpstreamShare
from kvorum.proxy.keyspaces.cluster import Cluster
from kvorum.proxy.keyspaces.held_calls import HeldCalls
from kvorum.proxy.keyspaces.transport import KeyspaceTransport
from kvorum.proxy.operator.login import Operator
from kvorum.proxy.settings.namespaces_file import ClusterEntry
from kvorum.proxy.tenants.routing import Route
from tests.fakes import pool_on
from tests.proxy.fake_member import StreamResult, UnaryResult, call_upstream, skip, with_members
from tests.virtual_time import clock
from tests.waiting import poll_until

OPERATOR_FIELDS = ((b"operator", b"1"),)


def put(transport):
    """Returns the client's session, and the future of the result."""
    session, result = Session(), UnaryResult()
    transport.call(PUT, b"", result, client_fields((), session) + OPERATOR_FIELDS, None)
    return session, result.future


@with_members(1)
async def test_write_that_waits_for_an_active_cluster_is_not_sent_after_a_denial(upstream, member):
    member.on_call = lambda call, *_: call.fail(*errors.IS_REPLICA)
    (session, denied), (_, served) = put(upstream), put(upstream)
    await poll_until(lambda: len(member.calls) > 2)
    upstream.search.may_resend, member.on_call = lambda: session.denial is not None, member.reply
    await skip(1)
    session.denial = errors.CERTIFICATE_REVOKED
    assert ((await denied)[:2], (await served)[0], member.calls.count(PUT)) == (CLIENT_DENIED, 0, 3)


@with_members(1)
async def test_write_that_waits_for_a_window_is_not_sent_after_a_denial(upstream, member):
    member.on_call = member.hold
    share = UpstreamShare(upstream, TimeSlices(upstream.loop.call_soon, upstream.now), lambda: None)
    share.call(PUT, bytes(WINDOW_BYTES), UnaryResult(), (), None)
    session, denied = put(share)
    session.denial = errors.CERTIFICATE_REVOKED
    await poll_until(lambda: member.held_calls)
    member.held_calls[0].reply(b"")
    assert ((await denied)[:2], member.calls) == (CLIENT_DENIED, [PUT])


def test_denial_of_an_authority_concerns_only_its_waiting_calls():
    session = Session()
    session.denied_authorities = {"deleted": errors.PERMISSION_DENIED}
    denied, served = (client_fields((), session, name) + OPERATOR_FIELDS for name in ("deleted", "other"))
    assert is_denied(denied) and not is_denied(served)


@with_members(1)
async def test_write_that_waits_for_a_move_is_not_sent_after_a_denial(upstream, _member):
    transport, target = KeyspaceTransport(HeldCalls(lambda: None, upstream.now, upstream.loop.call_later)), Mock()
    session, denied = put(transport)
    session.denial = errors.CERTIFICATE_REVOKED
    transport.connect(target, Route("west", 1, 1, 1, 2))
    transport.held.release()
    assert (await denied)[:2] == CLIENT_DENIED and not target.upstream.call.called


@with_members(1)
async def test_writes_wait_for_the_revocations_after_each_lost_connection_and_reads_only_at_first(upstream, member):
    cluster = Cluster(
        ClusterEntry("c", ()), Mock(), MUTED, pool_on().output, Mock(), Mock(), Operator(upstream, "", MUTED)
    )
    cluster.holds_calls = True
    may_read, may_write = (partial(cluster.may_send, is_write=is_write) for is_write in (False, True))
    assert not may_read() and not may_write()
    poller = asyncio.create_task(cluster.poll_forever())
    await poll_until(may_write)
    await member.stop()
    await call_upstream(upstream, PUT, timeout_s=0.05)
    assert may_read() and not may_write()
    await member.start()
    cluster.refresh("")
    await poll_until(may_write)
    poller.cancel()
    cluster.prober.close()


@with_members(1)
async def test_denied_authority_loses_its_streams_and_the_connection_closes_after_the_grace_period(_upstream, member):
    channel, streams = Channel(member.address), (StreamResult(), StreamResult())
    for stream in streams:
        channel.open(WATCH, stream)
    await poll_until(lambda: len(member.streams) == 2)
    member.streams[0].head = Mock(authority="deleted")
    member.streams[0].peer.session.denied_authorities = {"deleted": errors.PERMISSION_DENIED}
    member._server.check_clients()
    assert await streams[0].end == errors.PERMISSION_DENIED
    await skip(DENIED_S - 1)
    assert not streams[1].end.done()
    await skip(3)
    assert (await streams[1].end)[0] == errors.Code.UNAVAILABLE
    await channel.close()


@with_members(1)
async def test_denied_http_connection_is_closed_after_the_grace_period(_upstream, member):
    server = member._server
    server.http1, server.denial_of = Mock(), lambda _peer: errors.Status(errors.Code.PERMISSION_DENIED, 'no "a"')
    reader, writer = await asyncio.open_connection(*member.address.split(":"))
    writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
    assert (await reader.readuntil(b"}")).endswith(rb'"no \"a\""}')
    clock.advance(DENIED_S)
    await poll_until(lambda: not server.connections_open)
    writer.close()


@with_members(1)
async def test_disconnected_client_is_checked_for_as_long_as_its_call_is_pending(_upstream, member):
    server, channel, member.on_call = member._server, Channel(member.address), member.hold
    channel.call(PUT, b"", UnaryResult())
    await poll_until(lambda: member.held_calls)
    fields = client_fields((), member.held_calls[0].peer.session)
    await channel.close()
    await poll_until(lambda: not server.connections_open)
    server.check_clients()
    assert not is_denied(fields)
    reported = []
    server.denial_of = lambda _peer: errors.CERTIFICATE_REVOKED
    server.on_denied = lambda _peer, status: reported.append(status)
    server.check_clients()
    server.check_clients()
    assert is_denied(fields) and reported == [errors.CERTIFICATE_REVOKED]
    member.held_calls.pop().fail(*CLIENT_DENIED)
    await poll_until(lambda: not server._disconnected)


@pytest.fixture
def rejects_as_a_proxy(monkeypatch):
    monkeypatch.setattr(GrpcProtocol, "deny", lambda protocol, status: protocol.connection.reject(status.message))


@pytest.mark.slow
def test_revoked_proxy_backs_off_and_recovers(rejects_as_a_proxy):
    @with_members(1)
    async def run(upstream, member):
        server, prober = member._server, HealthProber(upstream)
        server.denial_of = lambda _peer: errors.CERTIFICATE_REVOKED
        await skip(10)
        assert 3 <= server.connections_accepted <= 12
        server.denial_of = lambda _peer: None
        await skip(5)
        assert prober.is_ready
        assert not upstream.channel(upstream.endpoints.current).rejections  # or no spare connection would be dialed
        prober.close()

    run()
