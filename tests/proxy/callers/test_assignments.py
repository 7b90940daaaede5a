"""Connections that lose their keyspace or never get one, and how they are reported."""

import asyncio
from unittest.mock import Mock

import pytest

from kvorum.base.protocol.identities import FORWARDED_USER, TenantMark
from kvorum.base.wire.client import encode_metadata
from kvorum.base.wire.grpc.server_connection import ServerConnection
from kvorum.base.wire.http2.exchange import Http2Exchange
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.server import DENIED_S, Server
from kvorum.errors import CERTIFICATE_REVOKED
from kvorum.proxy.callers.audit import ProxyAuditor
from kvorum.proxy.http import routes
from kvorum.proxy.tenants.tenants import NO_TENANT, NOT_LOADED, OTHER_LINEAGE
from tests.proxy.fake_member import skip, with_members
from tests.proxy.keyspaces.assembly import Client, Proxy, copy
from tests.waiting import poll_until

MARK = TenantMark("a", 1)


def test_user_of_the_last_prefix_tenant_is_denied_when_it_is_removed():
    proxy = Proxy(has_credentials=True)
    proxy.load("{name: a, namespace: a/, users: [alice]}")
    proxy.callers._tokens = Mock(user_of=lambda _token: "alice")
    peer = Client(proxy).peer
    assert proxy.callers.resolve(peer, Mock(path="", metadata={"token": ("t",)}, authority="h")).prefix == b"a/"
    proxy.load()
    assert peer.session.denial == NO_TENANT


@pytest.mark.parametrize("mark", [MARK, None])
@pytest.mark.parametrize("is_created", [False, True])
def test_connection_without_a_keyspace_is_retired_unless_it_gets_one(mark, is_created):
    @with_members(1)
    async def run(_upstream, _member):
        proxy, server = Proxy(), Server(unary={}, streams={})
        client = Client(proxy, mark=mark)
        protocol = server._clients[client.peer.session] = Mock(peer=client.peer)
        server.denial_of, proxy.callers.check_clients = proxy.callers.denial_of, lambda _: server.check_clients()
        server.check_clients()
        client.call()
        if is_created:
            proxy.poll("a", copy(common_names=["cn"]))
            assert client.call() == "a"
        await skip(DENIED_S + 1)
        assert protocol.retire.called != is_created and not protocol.deny.called

    run()


@pytest.mark.parametrize("mark", [MARK, None])
@pytest.mark.parametrize("revoked", [(), (b"new",)])
def test_revoked_tenant_that_reconnects_is_shown_with_its_keyspace(mark, revoked):
    proxy = Proxy()
    proxy.callers.revoked = frozenset(revoked)
    proxy.poll("a", copy(common_names=["cn"], revoked_names=["cn"]))
    session = Client(proxy, mark=mark).peer.session
    assert (session.denial, session.keyspace) == (CERTIFICATE_REVOKED, "a")


def test_call_of_a_denied_authority_is_audited_under_its_keyspace():
    proxy, record = Proxy(), Mock()
    client = Client(proxy)
    for name in "ab":
        proxy.poll(name, copy(authorities=[name]))
        assert client.call(name) == name
    proxy.poll("a")
    assert client.call("b") == "b"
    ProxyAuditor._resolve(Mock(_callers=proxy.callers), record, client.peer, Mock(authority="a"))
    assert record.keyspace == "a"


@pytest.mark.parametrize("denied", ["a", "b"])
def test_denied_authority_is_logged_and_loses_only_its_own_http_response(denied):
    @with_members(1)
    async def run(_upstream, member):
        server = member._server
        server.http1, server.on_denied = Mock(), Mock()
        _, writer = await asyncio.open_connection(*member.address.split(":"))
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        await poll_until(lambda: server.http1.handle.called)
        (protocol,) = server.clients
        protocol.peer.session.denied_authorities = {denied: NO_TENANT}
        server.check_clients()
        server.on_denied.assert_called_once_with(protocol.peer, NO_TENANT)
        assert protocol.transport.is_closing() == (denied == "a")
        writer.close()

    run()


def test_retired_copy_of_another_lineage_denies_only_after_all_catalogs_are_read():
    proxy = Proxy()
    proxy.tenants.is_loaded = False
    proxy.poll("a", copy(state="RETIRED", lineage=2))
    client = Client(proxy, mark=MARK)
    assert client.call() == NOT_LOADED
    proxy.tenants.is_loaded = True
    assert client.call() == client.peer.session.denial == OTHER_LINEAGE


@with_members(1)
async def test_revoked_name_and_agent_ca_get_no_metrics_or_profiles(_upstream, _member):
    proxy = Proxy()
    proxy.tenants.revoked_names = frozenset({"revoked"})
    pages = Mock(_keyspaces=Mock(catalog=proxy.catalog()))
    for peer in (Peer("", "revoked"), Peer("", "agent", is_from_agent_ca=True)):
        exchange, on_done = Mock(method="GET", target="/metrics", headers=(), peer=peer), Mock()
        routes.HttpRoutes.handle(pages, exchange, is_client_port=False)
        routes.HttpRoutes._authorize_profile(pages, False, Mock(exchange=exchange), on_done)
        assert exchange.respond.call_args.args[0] == on_done.call_args.args[0][0] == 403


def test_denied_authority_loses_only_its_own_http2_responses():
    streams = {host: Mock(Http2Exchange, headers=[(b"host", host)]) for host in (b"a", b"b")}
    peer = Peer("")
    peer.session.denied_authorities = {"a": NO_TENANT}
    ServerConnection.cancel_denied_streams(Mock(peer=peer, streams=streams))
    assert [stream.abort.called for stream in streams.values()] == [True, False]


def test_clients_with_equal_metadata_keep_their_own_credentials():
    callers = Proxy(has_credentials=True).callers
    for name, token in [("a", ""), ("b", ""), ("b", "t"), ("c", "")]:
        metadata = {"hasleader": ("true",)} | ({"token": (token,)} if token else {})
        caller = callers.resolve(Peer("", name, is_grpc=True), Mock(path="", metadata=metadata, authority="h"))
        expected = {"hasleader": "true"} | ({"token": token} if token else {FORWARDED_USER: name.encode()})
        assert (caller.credential, sorted(caller.metadata)) == (token or name, sorted(encode_metadata(expected)))
