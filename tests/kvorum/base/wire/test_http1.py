"""HTTP/1.1 on the gRPC port, with http.client, raw sockets and curl as clients."""

import http.client
import json
import shutil
import socket
import subprocess
from collections.abc import Iterator

import pytest

from kvorum.base.wire.limits import ServerLimits
from tests.kvorum.base.wire.http1_site import (
    TEXT,
    Site,
    connect,
    read_all,
    read_until,
    read_until_closed,
    serving,
    site,
)
from tests.kvorum.base.wire.serving import Serving
from tests.virtual_time import LOOPS
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

__all__ = ["serving", "site"]  # fixtures


@pytest.fixture
def client(serving: Serving) -> Iterator[http.client.HTTPConnection]:
    connection = http.client.HTTPConnection("127.0.0.1", serving.port, timeout=DEADLINE_S)
    yield connection
    connection.close()


def test_keep_alive_connection_serves_several_requests(client: http.client.HTTPConnection, serving: Serving) -> None:
    for number in range(5):
        client.request("POST", "/echo", body=b"body %d" % number)
        reply = client.getresponse()
        assert (reply.status, reply.read()) == (200, b"body %d" % number)
        assert reply.getheader("Content-Type") == "text/plain"
        assert reply.getheader("Date")
    assert serving.server.connections_accepted == 1


def test_handler_sees_request_method_target_and_headers(client: http.client.HTTPConnection) -> None:
    client.request("PUT", "/headers?a=%20b", body=b"x", headers={"Authorization": "Bearer t"})
    echoed = json.loads(client.getresponse().read())
    assert (echoed["method"], echoed["target"]) == ("PUT", "/headers?a=%20b")
    assert echoed["headers"]["authorization"] == "Bearer t"


def test_head_response_has_headers_and_no_body(client: http.client.HTTPConnection) -> None:
    client.request("HEAD", "/hello")
    reply = client.getresponse()
    assert (reply.status, reply.getheader("content-length"), reply.read()) == (200, "5", b"")
    client.request("GET", "/hello")
    assert client.getresponse().read() == b"hello"


def test_chunked_request_body_is_reassembled(client: http.client.HTTPConnection) -> None:
    client.request("POST", "/echo", body=iter([b"one", b"two"]), encode_chunked=True)
    assert client.getresponse().read() == b"onetwo"


def test_pipelined_requests_get_responses_in_order(serving: Serving, site: Site) -> None:
    with connect(serving) as connection:
        requests = b"GET /late HTTP/1.1\r\nhost: a\r\n\r\nPOST /echo HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nhi"
        connection.sendall(requests + b"GET /hello HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
        serving.wait(lambda: bool(site.open_exchanges))
        serving.call(lambda: site.open_exchanges[0].respond(200, TEXT, b"late"))
        octets = read_all(connection)
    assert [part.rpartition(b"\r\n\r\n")[2] for part in octets.split(b"HTTP/1.1 200")[1:]] == [b"late", b"hi", b"hello"]


def test_server_stops_reading_when_too_many_requests_are_pipelined(serving: Serving, site: Site) -> None:
    with connect(serving) as connection:
        connection.sendall(b"GET /late HTTP/1.1\r\nhost: a\r\n\r\n")
        serving.wait(lambda: bool(site.open_exchanges))
        connection.settimeout(0.2)
        request = b"GET /hello HTTP/1.1\r\nhost: a\r\n\r\n" * 1_000
        with pytest.raises(TimeoutError):
            for _ in range(3_000):
                connection.sendall(request)


def test_streaming_response_handler_is_notified_once_of_client_disconnect(serving: Serving, site: Site) -> None:
    with connect(serving) as connection:
        connection.sendall(b"GET /open HTTP/1.1\r\nhost: a\r\n\r\n")
        read_until(connection, b"first\n")
        serving.call(lambda: site.open_exchanges[0].write(b"second\n"))
        assert b"second\n" in read_until(connection, b"second\n")
    serving.wait(lambda: site.disconnects == 1)
    serving.call(lambda: site.open_exchanges[0].write(b"into the void"))
    serving.call(lambda: site.open_exchanges[0].finish())
    assert site.disconnects == 1


def test_request_body_and_response_stream_concurrently(serving: Serving) -> None:
    with connect(serving) as connection:
        connection.sendall(b"POST /duplex HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n")
        assert b"got 3\n" in read_until(connection, b"got 3\n")
        connection.sendall(b"5\r\nabcde\r\n")
        assert b"got 5\n" in read_until(connection, b"got 5\n")
        connection.sendall(b"0\r\n\r\n")
        assert read_until(connection, b"0\r\n\r\n").endswith(b"0\r\n\r\n")
        connection.sendall(b"GET /hello HTTP/1.1\r\nhost: a\r\n\r\n")
        assert read_until(connection, b"hello").endswith(b"hello")


def test_100_continue_is_sent_only_if_the_handler_reads_the_body(serving: Serving) -> None:
    head = b"POST %s HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 3\r\n\r\n"
    with connect(serving) as connection:
        connection.sendall(head % b"/echo")
        assert read_until(connection, b"\r\n\r\n").startswith(b"HTTP/1.1 100 ")
        connection.sendall(b"abc")
        assert read_until(connection, b"abc").startswith(b"HTTP/1.1 200 ")
    with connect(serving) as connection:
        connection.sendall(head % b"/hello")
        octets = read_all(connection)
        assert octets.startswith(b"HTTP/1.1 200 ")
        assert b"connection: close" in octets.lower()


def test_http_1_0_streamed_response_is_unchunked_and_ends_with_close(serving: Serving, site: Site) -> None:
    with connect(serving) as connection:
        connection.sendall(b"GET /open HTTP/1.0\r\n\r\n")
        read_until(connection, b"first\n")
        serving.call(lambda: site.open_exchanges[0].write(b"last\n"))
        serving.call(lambda: site.open_exchanges[0].finish())
        octets = read_all(connection)
        assert octets.endswith(b"last\n")
        assert b"chunked" not in octets


def test_half_closed_client_still_gets_its_response(serving: Serving, site: Site) -> None:
    with connect(serving) as connection:
        connection.sendall(b"GET /late HTTP/1.1\r\nhost: a\r\n\r\n")
        connection.shutdown(socket.SHUT_WR)
        serving.wait(lambda: bool(site.open_exchanges))
        serving.call(lambda: site.open_exchanges[0].respond(200, TEXT, b"late"))
        assert read_all(connection).endswith(b"late")


@pytest.mark.parametrize(
    ("request_octets", "status"),
    [
        (b"GARBAGE\r\n\r\n", b"400"),
        (b"GET / HTTP/1.1\r\n\r\n", b"400"),
        (b"GET / HTTP/1.1\r\nhost: a\r\nbad header\r\n\r\n", b"400"),
        (b"GET / HTTP/1.1\r\nhost: a\r\nx: " + b"y" * 5_000, b"431"),
        (b"POST /echo HTTP/1.1\r\nhost: a\r\ntransfer-encoding: gzip\r\n\r\n", b"501"),
        (b"POST /echo HTTP/1.1\r\nhost: a\r\ncontent-length: x\r\n\r\n", b"400"),
        (b"POST /echo HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n", b"400"),
        (b"GET /nowhere HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n", b"404"),
        (b"PRI /x HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n", b"404"),
    ],
)
def test_bad_requests_get_an_error_status_and_the_connection_closes(
    serving: Serving, request_octets: bytes, status: bytes
) -> None:
    with connect(serving) as connection:
        connection.sendall(request_octets)
        octets = read_all(connection)
        assert octets.startswith(b"HTTP/1.1 " + status), octets
        assert b"connection: close" in octets.lower()
    serving.wait(lambda: serving.server.connections_open == 0)


def test_unread_request_body_is_discarded_up_to_the_limit_then_connection_closes(serving: Serving) -> None:
    head = b"POST /ignores-body HTTP/1.1\r\nhost: a\r\ncontent-length: %d\r\n\r\n"
    with connect(serving) as connection:
        connection.sendall(head % 5_000 + b"x" * 5_000 + b"GET /hello HTTP/1.1\r\nhost: a\r\n\r\n")
        assert read_until(connection, b"hello").endswith(b"hello")
    with connect(serving) as connection:
        connection.sendall(head % 20_000 + b"x" * 20_000)
        response = read_all(connection)
        assert response.endswith(b"no thanks") and b"\r\nconnection: close\r\n" in response.lower()


@pytest.mark.slow
def test_slow_client_applies_backpressure_to_the_response_writer(serving: Serving, site: Site) -> None:
    with connect(serving) as connection:
        connection.sendall(b"GET /flood HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
        serving.wait(lambda: len(site.chunks) > 10)
        assert serving.call(lambda: len(site.chunks)) < 2_000
        octets = read_all(connection)
    assert octets.count(b"x" * 10) == 2_000_000
    assert octets.endswith(b"0\r\n\r\n")


@pytest.mark.slow
def test_paused_handler_applies_backpressure_to_the_request_body(serving: Serving, site: Site) -> None:
    with connect(serving) as connection:
        size = 50_000_000
        connection.sendall(b"POST /deaf HTTP/1.1\r\nhost: a\r\ncontent-length: %d\r\n\r\n" % size)
        serving.wait(lambda: bool(site.open_exchanges))
        connection.settimeout(0.2)
        sent = 0
        with pytest.raises(TimeoutError):
            while sent < size:
                sent += connection.send(b"x" * 100_000)
        assert sum(map(len, site.chunks)) == 0
        connection.settimeout(DEADLINE_S)
        serving.call(lambda: site.open_exchanges[0].resume_reading())
        while sent < size:
            sent += connection.send(b"x" * min(1_000_000, size - sent))
        assert read_until(connection, b"done").endswith(b"done")
        assert sum(map(len, site.chunks)) == size


def test_idle_timeout_does_not_close_connection_while_handler_is_working(site: Site) -> None:
    limits = ServerLimits(preface_timeout_s=0.01, http1_idle_timeout_s=0.01)
    with Serving(http1=site, limits=limits) as serving, connect(serving) as connection:
        connection.sendall(b"POST /late HTTP/1.1\r\nhost: a\r\ncontent-length: 3\r\n\r\nab")
        serving.wait(lambda: bool(site.open_exchanges))
        serving.call(
            lambda: [protocol.tick(serving.loop.time() + 1_000) for protocol in list(serving.server._protocols)]
        )
        serving.call(lambda: site.open_exchanges[0].respond(200, TEXT, b"late"))
        assert read_until(connection, b"late").startswith(b"HTTP/1.1 200 OK\r\n")


@pytest.mark.parametrize("octets", [b"", b"GET / HT", b"POST /echo HTTP/1.1\r\nhost: a\r\ncontent-length: 9\r\n\r\nx"])
@pytest.mark.parametrize("loop", LOOPS)
def test_stalled_client_is_disconnected_after_the_timeout(
    octets: bytes, loop: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum.base.wire.server.TICK_S", 0.01)
    limits = ServerLimits(preface_timeout_s=0.01, http1_idle_timeout_s=0.01)
    with Serving(http1=Site(), limits=limits, loop=loop) as serving, connect(serving) as connection:
        connection.sendall(octets)
        assert read_until_closed(connection) == b""


def test_upgrade_hands_the_connection_to_another_protocol_only_if_requested(serving: Serving, site: Site) -> None:
    with connect(serving) as connection:
        connection.sendall(b"GET /upgrade HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: shout\r\n\r\nearly ")
        octets = read_until(connection, b"EARLY ")
        assert octets.startswith(b"HTTP/1.1 101 Switching Protocols\r\n")
        connection.sendall(b"late")
        assert read_until(connection, b"LATE") == b"LATE"
    serving.wait(lambda: serving.server.connections_open == 0)
    assert site.upgraded[0].lost == 1
    with connect(serving) as connection:
        connection.sendall(b"GET /upgrade HTTP/1.1\r\nhost: a\r\n\r\n")
        assert read_until(connection, b"not asked for").startswith(b"HTTP/1.1 400 ")


def test_upgrade_after_large_pipelined_input_resumes_reading(serving: Serving, site: Site) -> None:
    early = b"e" * 300_000
    with connect(serving) as connection:
        connection.sendall(b"GET /late HTTP/1.1\r\nhost: a\r\n\r\n")
        serving.wait(lambda: bool(site.open_exchanges))
        connection.sendall(b"GET /upgrade HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: shout\r\n\r\n" + early)
        serving.wait(lambda: site.open_exchanges[0]._connection._pauses)
        serving.call(lambda: site.open_exchanges[0].respond(200, TEXT, b"late"))
        connection.sendall(b"last")
        assert read_until(connection, b"LAST").count(b"E") >= len(early)


@pytest.mark.parametrize(("path", "line"), [("/hello", b"200 OK"), ("/nowhere", b"404 Not Found")])
def test_status_line_has_the_standard_reason_phrase(serving: Serving, path: str, line: bytes) -> None:
    with connect(serving) as connection:
        connection.sendall(b"GET %s HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n" % path.encode())
        assert read_all(connection).startswith(b"HTTP/1.1 " + line + b"\r\n")


def test_shutdown_closes_idle_connections_and_waits_for_open_requests(serving: Serving, site: Site) -> None:
    with connect(serving) as idle, connect(serving) as connection:
        idle.sendall(b"GET /hello HTTP/1.1\r\nhost: a\r\n\r\n")
        read_until(idle, b"hello")
        connection.sendall(b"GET /late HTTP/1.1\r\nhost: a\r\n\r\n")
        serving.wait(lambda: bool(site.open_exchanges))
        done = serving.shutdown(DEADLINE_S)
        assert read_all(idle) == b""
        serving.call(lambda: site.open_exchanges[0].respond(200, TEXT, b"late"))
        octets = read_all(connection)
        assert octets.endswith(b"late")
        assert b"connection: close" in octets.lower()
    done.result(DEADLINE_S)


def test_http1_connection_is_closed_if_there_is_no_http_handler() -> None:
    with Serving() as serving, connect(serving) as connection:
        connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
        assert read_until_closed(connection) == b""


@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
def test_curl_is_served_over_http1_and_gets_415_over_cleartext_http2(serving: Serving) -> None:
    url = f"http://127.0.0.1:{serving.port}"
    run = subprocess.run(["curl", "-sS", "-d", "body", f"{url}/echo"], capture_output=True, timeout=DEADLINE_S)
    assert (run.returncode, run.stdout) == (0, b"body")
    # Cleartext HTTP/2 is reserved for gRPC: other requests get a gRPC error with HTTP 415.
    command = ["curl", "-sS", "--http2-prior-knowledge", "-i", f"{url}/echo"]
    run = subprocess.run(command, capture_output=True, timeout=DEADLINE_S)
    assert run.stdout.startswith(b"HTTP/2 415")
    assert b"grpc-status: 3" in run.stdout
    assert b'grpc-message: invalid gRPC request content-type ""' in run.stdout
