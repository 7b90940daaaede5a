"""The PINGs of a scan, with a real server and raw HTTP/2 clients."""

import asyncio
import contextlib

import pytest

from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.keepalive import PROBE_PING
from kvorum.base.wire.server import Server
from kvorum.pb.clients_pb2 import ClientQuery, ServerProcess
from kvorum.server.clients import scan
from tests import virtual_time

pytestmark = pytest.mark.slow

GET_HEADERS = bytes.fromhex("000006 01 05 00000001 828684 010168")
PING, ACK = (frames.ping(PROBE_PING, ack=ack) for ack in (False, True))
WINDOW_S = 0.1


class Nothing:
    """No watches, no leases, and no response to a request."""

    prepare = watches = current = tuple

    def handle(self, exchange):
        pass


class RawClient(asyncio.Protocol):
    pings = 0
    delay_s = None

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.pings += data.count(PING)
        if PING in data and self.delay_s is not None:
            asyncio.get_running_loop().call_later(self.delay_s, self.transport.write, ACK)


@pytest.fixture(autouse=True)
def short_window(monkeypatch):
    monkeypatch.setattr(scan, "WINDOW_S", WINDOW_S)


@contextlib.asynccontextmanager
async def connected(request=GET_HEADERS):
    """Yields the client, and a function that returns its row."""
    loop, server = asyncio.get_running_loop(), Server(unary={}, streams={}, http2=Nothing())
    scanner = scan.ClientScanner(Nothing(), Nothing)
    scanner.servers = [server]

    async def row(**filters):
        done = loop.create_future()
        scanner.start(ClientQuery(limit=1, **filters), ServerProcess(), done.set_result)
        return next(iter((await done).clients), None)

    with contextlib.closing(await loop.create_server(server.protocol_factory, "127.0.0.1", 0)) as listener:
        transport, client = await loop.create_connection(RawClient, *listener.sockets[0].getsockname())
        transport.write(frames.PREFACE + frames.settings({}) + request)
        await asyncio.sleep(WINDOW_S)
        try:
            yield client, row
        finally:
            transport.close()
            await server.shutdown(0)


def test_stopped_client_gets_one_ping_whose_age_grows_and_keeps_its_connection():
    async def main():
        async with connected() as (client, row):
            assert (await row()).unanswered_ping_s >= 0.9 * WINDOW_S
            virtual_time.clock.advance(600)
            client.transport.write(frames.window_update(0, 1))  # other input does not show that it reads
            assert (await row()).unanswered_ping_s > 600 and client.pings == 1
            client.delay_s = 0
            client.transport.write(ACK)
            resumed = await row()
            assert resumed.HasField("unanswered_ping_s") and not resumed.unanswered_ping_s

    virtual_time.run(main)


def test_distant_client_is_not_reported_by_overlapping_scans_and_pings_are_not_its_load():
    async def main():
        async with connected() as (client, row):
            client.delay_s = 0.6 * WINDOW_S
            single = await row()
            assert single.HasField("unanswered_ping_s") and not single.bytes_per_second
            first = asyncio.create_task(row())
            await asyncio.sleep(0.8 * WINDOW_S)
            assert [one.unanswered_ping_s for one in (single, await row(), await first)] == [0, 0, 0]

    virtual_time.run(main)


def test_no_ping_without_a_call_outside_the_filter_or_after_the_time_limit(monkeypatch):
    async def main():
        async with connected(request=b"") as (client, row):
            assert not (await row()).HasField("unanswered_ping_s") and not client.pings
        async with connected() as (client, row):
            assert await row(user="other") is None
            monkeypatch.setattr(scan, "MAX_PROBING_S", 0)
            assert not (await row()).HasField("unanswered_ping_s") and not client.pings

    virtual_time.run(main)
