"""How an HTTP/1.1 connection batches its writes to the transport."""

import asyncio
from collections.abc import Callable

import pytest

from kvorum.base.wire.exchange import EncodedFields
from kvorum.base.wire.http1.connection import Http1Connection, Http1Exchange
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.peer import NO_PEER
from kvorum.base.wire.transport.linger import STALL_S

TEXT = [(b"content-type", b"text/plain")]


class Recorder(asyncio.Transport):
    """A transport that accepts everything; `writes` has the data of each call."""

    def __init__(self) -> None:
        super().__init__()
        self.writes: list[bytes] = []
        self.has_eof = self.is_aborted = False
        self.buffered_bytes = 0

    def set_write_buffer_limits(self, high=None, low=None):
        pass

    def get_write_buffer_size(self):
        return self.buffered_bytes

    def write(self, data):
        assert not self.has_eof
        self.writes.append(bytes(data))

    def writelines(self, list_of_data):
        self.write(b"".join(list_of_data))

    def is_closing(self):
        return False

    def can_write_eof(self):
        return True

    def write_eof(self):
        self.has_eof = True

    def abort(self):
        self.is_aborted = True


class Site:
    """Serves every request with one function."""

    def __init__(self, serve: Callable[[Http1Exchange], None]) -> None:
        self.handle = serve


async def serve_requests(serve: Callable[[Http1Exchange], None], *requests: bytes) -> Recorder:
    """Returns the transport after the loop iteration in which these requests arrived."""
    transport = Recorder()
    connection = Http1Connection(
        transport,
        Site(serve),
        ServerLimits(),
        accepted_at=0.0,
        peer=NO_PEER,
        on_lost=lambda _: None,
    )
    connection.data_received(b"".join(requests))
    await asyncio.sleep(0)
    return transport


GET = b"GET / HTTP/1.1\r\nhost: a\r\n\r\n"


@pytest.mark.parametrize("size", [0, 5, 300_000])
def test_http1_response_is_sent_in_one_write(size: int) -> None:
    body = b"x" * size
    transport = asyncio.run(serve_requests(lambda exchange: exchange.respond(200, TEXT, body), GET, GET))
    assert len(transport.writes) == 2
    for response in transport.writes:
        assert response.startswith(b"HTTP/1.1 200 OK\r\n")
        assert response.endswith(b"\r\n\r\n" + body)


def test_bad_request_response_is_sent_in_one_write_before_eof() -> None:
    transport = asyncio.run(serve_requests(lambda exchange: None, b"nonsense\r\n\r\n"))
    assert len(transport.writes) == 1
    assert transport.writes[0].startswith(b"HTTP/1.1 400 ")
    assert transport.has_eof


def test_streamed_response_sends_headers_and_first_chunk_in_one_write() -> None:
    def serve(exchange: Http1Exchange) -> None:
        exchange.start(200, TEXT)
        exchange.write(b"first")

    transport = asyncio.run(serve_requests(serve, GET))
    assert len(transport.writes) == 1
    assert transport.writes[0].endswith(b"\r\n\r\n5\r\nfirst\r\n")


def test_large_output_is_flushed_before_the_loop_iteration_ends() -> None:
    """Backpressure from a slow connection shows only in data that the transport already has."""

    def serve(exchange: Http1Exchange) -> None:
        exchange.start(200, TEXT)
        for _ in range(10):
            exchange.write(b"x" * 50_000)

    transport = asyncio.run(serve_requests(serve, GET))
    assert len(transport.writes) == 5


@pytest.mark.parametrize("buffered_bytes", [0, 1 << 20])
def test_retired_connection_waits_longer_for_a_client_with_an_unread_response(buffered_bytes: int) -> None:
    async def test() -> None:
        transport, exchanges = Recorder(), []
        transport.buffered_bytes = buffered_bytes
        site, limits = Site(exchanges.append), ServerLimits()
        connection = Http1Connection(transport, site, limits, accepted_at=0.0, peer=NO_PEER, on_lost=lambda _: None)
        connection.data_received(GET)
        connection.retire()
        started_at = asyncio.get_running_loop().time()
        exchanges[0].respond(200, TEXT, b"last")
        connection.tick(started_at + 29)
        assert transport.has_eof
        assert transport.is_aborted == (not buffered_bytes)
        connection.tick(started_at + 30 + STALL_S)
        assert transport.is_aborted

    asyncio.run(test())


def test_response_with_encoded_fields_equals_the_general_one(monkeypatch: pytest.MonkeyPatch) -> None:
    def writes(fields):
        request = b"GET / HTTP/1.1\r\nhost: a\r\n\r\n"
        return asyncio.run(serve_requests(lambda exchange: exchange.respond(200, fields, b"body"), request)).writes

    monkeypatch.setattr("time.time", lambda: 1e9)
    assert writes(EncodedFields(b"A: b\r\n")) == writes([(b"A", b"b")]) != []
