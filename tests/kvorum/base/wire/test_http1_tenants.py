"""HTTP/1.1 connections share a server's time as HTTP/2's do. The other HTTP/1.1 tests also run with a tenant."""

import asyncio
from types import SimpleNamespace

import pytest

from kvorum.base.tenancy.time_slices import SLICE_S, TimeSlices
from kvorum.base.wire.grpc.tenant_input import STEP_BYTES, TenantInput
from kvorum.base.wire.http1.connection import Http1Connection
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.peer import Peer

REQUEST = b"GET /now HTTP/1.1\r\nhost: a\r\n\r\n"


class Client:
    """The transport of one connection."""

    def __init__(self, site, tenant):
        self.is_paused = self.is_closed = False
        self.connection = Http1Connection(
            self, site, ServerLimits(), accepted_at=0.0, peer=Peer("a:1", tenant), on_lost=id, tenants=site.tenants
        )

    def pause_reading(self):
        self.is_paused = True

    def resume_reading(self):
        self.is_paused = False

    def close(self):
        self.is_closed = True

    abort = close

    def __getattr__(self, _name):
        return lambda *_args, **_options: 0


class Site:
    """Each request takes a tenth of a slice. It records the most work in one iteration of the loop."""

    def __init__(self):
        self.soon, self.handled, self.held, self.received = [], [], [], []
        slices = TimeSlices(self.soon.append, lambda: (len(self.handled) + len(self.received)) * SLICE_S / 10)
        self.tenants = TenantInput(slices, lambda connection: connection.peer.common_name, lambda _tenant: 2)

    def handle(self, exchange):
        self.handled.append(exchange.peer.common_name)
        if exchange.target == "/later":
            self.held.append(exchange)
        elif exchange.target == "/stream":
            exchange.stream_body(self.received.append, lambda: None)
        elif exchange.target == "/upgrade":
            self.protocol = SimpleNamespace(data_received=self.received.append)
            self.protocol.connection_made = lambda transport: setattr(self.protocol, "transport", transport)
            assert exchange.switch([(b"upgrade", b"x"), (b"connection", b"upgrade")], self.protocol)
        else:
            exchange.respond(200, [], b"")

    def most_requests_in_an_iteration(self, first):
        most = 0
        self.soon.insert(0, first)
        while self.soon:
            before = len(self.handled)
            self.soon.pop(0)()
            most = max(most, len(self.handled) - before)
        return most


def in_loop(test):
    async def run():
        test(Site())

    return lambda: asyncio.run(run())


@in_loop
def test_pipelined_flood_delays_no_other_tenant_and_is_served_before_its_end(site):
    noisy, quiet = Client(site, "noisy"), Client(site, "quiet")
    noisy.connection.data_received(REQUEST * 500)
    noisy.connection.eof_received()
    quiet.connection.data_received(REQUEST)
    assert site.handled[-1] == "quiet" and len(site.handled) < 50 and noisy.is_paused and not noisy.is_closed
    assert site.most_requests_in_an_iteration(lambda: None) < 50
    assert site.handled.count("noisy") == 500 and noisy.is_closed


@in_loop
def test_requests_behind_a_slow_one_are_not_served_in_one_step(site):
    noisy = Client(site, "noisy")
    flood = REQUEST.replace(b"/now", b"/later") + REQUEST * 500
    site.most_requests_in_an_iteration(lambda: noisy.connection.data_received(flood))
    assert site.most_requests_in_an_iteration(lambda: site.held[0].respond(200, [], b"")) < 100
    assert len(site.handled) == 501 and not noisy.is_paused


@pytest.mark.parametrize(
    "head",
    [
        b"POST /stream HTTP/1.1\r\nhost: a\r\ncontent-length: 100000\r\n\r\n",
        b"GET /upgrade HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n",
    ],
)
def test_stream_of_small_messages_arrives_in_steps(head):
    @in_loop
    def check(site):
        client, messages = Client(site, "noisy"), b"{}" * 50_000
        client.connection.data_received(head + messages)
        assert len(site.received) < 20 and client.is_paused
        if b"upgrade" in head:
            site.protocol.transport.pause_reading()
        site.most_requests_in_an_iteration(lambda: None)
        assert b"".join(site.received) == messages and max(map(len, site.received)) <= STEP_BYTES
        assert client.is_paused == (b"upgrade" in head)

    check()


@in_loop
def test_connection_beyond_tenants_limit_is_closed(site):
    clients = [Client(site, tenant) for tenant in "aaab"]
    for client in clients:
        client.connection.data_received(REQUEST)
    assert [client.is_closed for client in clients] == [False, False, True, False]
    clients[0].connection.connection_lost(None)
    Client(site, "a").connection.data_received(REQUEST)
    assert site.handled == [*"aaba"]


@in_loop
def test_end_of_input_waits_for_its_tenants_time(site):
    busy, leaving, quiet = Client(site, "noisy"), Client(site, "noisy"), Client(site, "quiet")
    for client in (leaving, quiet):
        client.connection.data_received(REQUEST)
    busy.connection.data_received(REQUEST * 500)
    assert leaving.connection.eof_received() and quiet.connection.eof_received()
    assert (leaving.is_closed, quiet.is_closed) == (False, True)
    site.most_requests_in_an_iteration(lambda: None)
    assert leaving.is_closed


@in_loop
def test_session_has_its_tenants_time_until_the_connection_is_lost(site):
    connection = Client(site, "tenant").connection
    connection.data_received(REQUEST)
    assert connection.peer.session.tenant_time is not None
    connection.connection_lost(None)
    assert connection.peer.session.tenant_time is None
