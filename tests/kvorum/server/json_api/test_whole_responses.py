"""A response arrives whole, whatever its size and however the client reads, or else visibly fails."""

import asyncio
import base64
import contextlib
import http.client
import shutil
import socket
import ssl
import subprocess
import time

import h2.connection
import h2.settings
import orjson
import pytest
from wsproto import ConnectionType, WSConnection, events

from kvorum.base.protocol import methods
from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.exchange import Request
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.tls import server_context
from kvorum.pb.rpc_pb2 import RangeResponse, SnapshotResponse
from kvorum.server.json_api.gateway import JsonGateway
from tests.http_fake import FakeStreams, FakeUnary
from tests.kvorum.base.wire.serving import Serving
from tests.node.raft.peers.certificates import Authority
from tests.virtual_time import clock
from tests.waiting import DEADLINE_S

VALUE = bytes(range(256)) * 12_000
ENCODED = base64.b64encode(VALUE)
UNARY, STREAM, PAGE = "/v3/kv/range", "/v3/maintenance/snapshot", "/page"


def call_later(delay_s, callback):
    return asyncio.get_running_loop().call_later(delay_s, callback)


class Site:
    """Each path responds with VALUE, which is several times the limit of a stream's queue."""

    def __init__(self):
        unary, self.streams = FakeUnary(RangeResponse), FakeStreams(RangeResponse)
        unary.response = RangeResponse(kvs=[{"value": VALUE}])
        self.streams.message_hook = self._send_snapshot
        self.pool = MemoryPool(call_later, lambda: asyncio.get_running_loop().time())
        self.gateway = JsonGateway(
            unary={methods.RANGE: unary},
            streams={methods.SNAPSHOT: self.streams},
            call_later=call_later,
            run_in_thread=lambda work, done: call_later(0.005, lambda: done(work())),
            message_bytes=1000,
            pool=self.pool,
            json=orjson,
        )

    def _send_snapshot(self, _request):
        for blob in (VALUE, b"end"):
            self.streams.stream.send(SnapshotResponse(blob=blob).SerializeToString())
        self.streams.stream.end()

    def handle(self, exchange):
        if exchange.target == PAGE:
            exchange.respond(200, (), ENCODED)
        else:
            self.gateway.handle(Request(exchange))


@pytest.fixture(scope="module")
def ca(tmp_path_factory):
    ca = Authority(tmp_path_factory.mktemp("tls"), "ours")
    files = ca.certificate("listener")
    return ca.file, server_context(files.certificate, files.key)


@pytest.fixture(params=["plain", "tls"])
def serving(request, ca):
    site, context = Site(), ca[1] if request.param == "tls" else None
    limits = ServerLimits(stream_queue_bytes=1 << 20)
    with Serving(http1=site, http2=site, ssl=context, limits=limits) as serving, contextlib.ExitStack() as stack:

        def send(data):
            sock = socket.socket()
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
            sock.settimeout(DEADLINE_S)
            sock.connect(("127.0.0.1", serving.port))
            if context is not None:
                tls = ssl.create_default_context(cafile=ca[0])
                sock = tls.wrap_socket(sock, server_hostname="localhost", suppress_ragged_eofs=False)
            stack.enter_context(sock).sendall(data)
            return sock

        serving.send, serving.site = send, site
        yield serving


def post(path, version="1.1", connection="close"):
    return (
        f"POST {path} HTTP/{version}\r\nhost: a\r\nconnection: {connection}\r\ncontent-length: 2\r\n\r\n{{}}".encode()
    )


def response_of(sock):
    response = http.client.HTTPResponse(sock)
    response.begin()
    assert response.status == 200
    return response


def skip(serving, seconds, steps=1):
    for _ in range(steps):
        clock.advance(seconds)
        until = time.monotonic() + 0.003
        serving.wait(lambda until=until: time.monotonic() > until)


@pytest.mark.slow
@pytest.mark.parametrize("path", [UNARY, STREAM, PAGE])
@pytest.mark.parametrize(("version", "connection"), [("1.1", "close"), ("1.1", "keep-alive"), ("1.0", "close")])
def test_slow_reader_gets_the_whole_response(serving, path, version, connection):
    body = b""
    with response_of(serving.send(post(path, version, connection))) as response:
        while part := response.read(300_000):
            body += part
            skip(serving, 40)
    assert ENCODED in body and (path != STREAM or body.endswith(b'"ZW5k"}}\n'))


@pytest.mark.slow
def test_half_closed_client_gets_all_pipelined_responses(serving):
    sock = serving.send(b"".join(post(path, connection="keep-alive") for path in (PAGE, PAGE, UNARY, STREAM)))
    socket.socket.shutdown(sock, socket.SHUT_WR)
    received = b"".join(iter(lambda: sock.recv(1 << 20), b""))
    assert received.count(ENCODED) == 3 and received.endswith(b'"ZW5k"}}\n\r\n0\r\n\r\n')


def test_input_after_the_last_request_does_not_interrupt_its_response(serving):
    with response_of(serving.send(post(UNARY) + b"\r\n")) as response:
        assert ENCODED in response.read()


@pytest.mark.slow
@pytest.mark.parametrize(("path", "version"), [(UNARY, "1.1"), (STREAM, "1.1"), (STREAM, "1.0"), (PAGE, "1.0")])
def test_stalled_reader_is_dropped_and_sees_the_failure(serving, path, version):
    with response_of(serving.send(post(path, version))) as response:
        for _ in range(500):
            skip(serving, 5, steps=serving.server.connections_open)
        assert not serving.server.connections_open
        with pytest.raises((OSError, http.client.IncompleteRead)):
            response.read()


@pytest.mark.slow
def test_memory_limit_drops_stalled_readers_but_not_active_ones(serving):
    serving.site.pool.ledger.short_bytes = 0
    with response_of(serving.send(post(UNARY))) as active, response_of(serving.send(post(UNARY))) as stalled:
        body = b""
        while part := active.read(200_000):
            body += part
            skip(serving, 1.25)
        assert ENCODED in body
        with pytest.raises((OSError, http.client.IncompleteRead)):
            stalled.read()


@pytest.mark.slow
@pytest.mark.parametrize("path", [UNARY, STREAM])
def test_slow_websocket_gets_whole_messages(serving, path):
    client, messages = WSConnection(ConnectionType.CLIENT), [""]
    sock = serving.send(client.send(events.Request("a", path)))
    while data := sock.recv(1 << 20):
        client.receive_data(data)
        for event in client.events():
            if isinstance(event, events.AcceptConnection):
                sock.sendall(client.send(events.TextMessage("{}")))
            elif isinstance(event, events.CloseConnection):
                assert ENCODED.decode() in messages[0] and messages.pop() == ""
                assert len(list(map(orjson.loads, messages))) == (1 if path == UNARY else 2)
                return
            else:
                messages[-1] += event.data
                messages += [""] * event.message_finished
        clock.advance(1)
    pytest.fail("the connection ended without a close frame")


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed")
@pytest.mark.parametrize("serving", ["plain"], indirect=True)
@pytest.mark.parametrize("path", [UNARY, STREAM, PAGE])
def test_http2_client_gets_the_whole_response(serving, path):
    url = f"http://127.0.0.1:{serving.port}{path}"
    command = ["curl", "-sS", "--noproxy", "*", "--http2-prior-knowledge", *([] if path == PAGE else ["-d", "{}"]), url]
    assert ENCODED in subprocess.run(command, capture_output=True, check=True, timeout=DEADLINE_S).stdout


@pytest.mark.slow
def test_slow_http2_reader_gets_the_whole_response_of_a_retired_connection(serving):
    client, body = h2.connection.H2Connection(), bytearray()
    client.initiate_connection()
    client.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 1 << 30})
    client.increment_flow_control_window(1 << 30)
    client.send_headers(1, [(":method", "GET"), (":scheme", "http"), (":authority", "a"), (":path", PAGE)], True)
    sock = serving.send(client.data_to_send())
    serving.wait(lambda: serving.streams_open)
    serving.call(lambda: serving.server._grpc_protocols()[0].retire())
    with sock.makefile("rb") as reader:  # h2 accepts no data after a GOAWAY
        while len(body) < len(ENCODED):
            head = reader.read(frames.HEADER_SIZE)
            payload = reader.read(int.from_bytes(head[:3]))
            if head[3] == frames.DATA:
                body += payload
            if len(body) < len(ENCODED) - 200_000:
                sock.sendall(frames.window_update(0, 1))  # a closed socket would respond with a reset
            skip(serving, 3)
    assert body == ENCODED
