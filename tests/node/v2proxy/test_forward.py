"""Forwarding in one event loop, between raw clients and scripted members."""

import asyncio
import contextlib
import functools
from types import SimpleNamespace

import orjson
import pytest

from kvorum.base.net.urls import Url
from kvorum.base.runtime.memory import shares
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.base.wire.tls import client_context
from kvorum.embed.ports import Port
from kvorum.node.v2proxy import forward
from kvorum.node.v2proxy.clients import ClientConnections
from kvorum.node.v2proxy.endpoints import Endpoints
from kvorum.node.v2proxy.metrics import Metrics
from kvorum.node.v2proxy.routes import Routes
from kvorum.node.v2proxy.upstream import Pool
from kvorum.server.http_access import HttpAccess
from tests.node.flags.parsing import config
from tests.virtual_time import run

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
STREAM = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
TLS = client_context(verify=False)


class Rig:
    """A proxy that tries its members in the order in which they were added."""

    def __init__(self, stack):
        self.stack, self.lines = stack, []

    async def start(self, *flags, connections=100):
        settings = config("--proxy=on", "--proxy-dial-timeout=0", *flags)
        log = Logger((lambda _, line: self.lines.append(orjson.loads(line)),), Level.INFO, LogFormat.JSON)
        self.endpoints, self.metrics = Endpoints(settings.v2_proxy.failure_wait_s, lambda _: None), Metrics()
        self.settings = SimpleNamespace(**settings.v2_proxy._asdict())
        pool, clients = Pool(TLS, self.settings), ClientConnections(connections)
        self.forwarder = forward.Forwarder(self.endpoints, pool, self.metrics, 0, log)
        routes = Routes(self.endpoints, self.forwarder, self.metrics, read_only=settings.v2_proxy.mode == "readonly")
        serve = functools.partial(routes.serve_client, HttpAccess(cors=settings.cors, hosts=settings.host_whitelist))
        server = await asyncio.get_running_loop().create_server(lambda: clients.protocol(serve), "127.0.0.1", 0)
        self.port = server.sockets[0].getsockname()[1]
        self.stack.callback(server.close)
        self.stack.callback(pool.expire, float("inf"))
        self.stack.push_async_callback(clients.close, 0)
        self.stack.push_async_callback(self.forwarder.stop, 0)

    def add(self, port):
        self.endpoints.replace([*self.endpoints.urls, Url("http", f"127.0.0.1:{port}")])

    async def member(self, *, is_down=False):
        """Returns the queue of its accepted connections."""
        accepted = asyncio.Queue()

        def on_connection(reader, writer):
            self.stack.callback(lambda: writer.transport.abort())  # also keeps the writer alive
            accepted.put_nowait((reader, writer))

        if is_down:
            self.add(self.stack.enter_context(Port()).number)
        else:
            server = await asyncio.start_server(on_connection, "127.0.0.1", 0)
            self.stack.callback(server.close)
            self.add(server.sockets[0].getsockname()[1])
        return accepted

    async def send(self, line, *fields, body=b""):
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.stack.callback(lambda: writer.transport.abort())  # also keeps the writer alive
        length = [f"Content-Length: {len(body)}"] if body else []
        writer.write("\r\n".join([f"{line} HTTP/1.1", "Host: h", *length, *fields, "", ""]).encode() + body)
        return reader, writer


async def head(reader):
    return (await reader.readuntil(b"\r\n\r\n")).decode().lower()


async def status(reader):
    return int((await head(reader)).split()[1])


async def next_request(member):
    """The next connection, after the head of its request."""
    reader, writer = await member.get()
    await head(reader)
    return reader, writer


def in_loop(test):
    async def test_with_rig():
        async with contextlib.AsyncExitStack() as stack:
            rig = Rig(stack)
            await test(rig)
            assert [line for line in rig.lines if line["level"] == "error"] == []

    def run_test():  # pytest cannot put a marker on a lambda.
        run(test_with_rig, "uvloop")

    return run_test


@in_loop
async def test_headers_and_bodies_pass_and_the_connection_is_reused(rig):
    await rig.start()
    member = await rig.member()
    fields = ("Authorization: Basic x", "X-Forwarded-For: 10.0.0.1", "Connection: x-hop", "X-Hop: 1", "Upgrade: h2c")
    client, _ = await rig.send("PUT /v2/keys/a%2Fb?x=1", *fields, body=b"value=1")
    reader, writer = await member.get()
    lines = (await head(reader)).split("\r\n")
    assert [line for line in lines if line and not line.startswith("via:")] == [
        *("put /v2/keys/a%2fb?x=1 http/1.1", "host: h", "authorization: basic x"),
        *("x-kvorum-v2-proxy: true", "x-forwarded-for: 10.0.0.1, 127.0.0.1", "content-length: 7"),
    ]
    assert await reader.readexactly(7) == b"value=1"
    writer.write(b"HTTP/1.1 201 Created\r\nX-Etcd-Index: 7\r\nKeep-Alive: 1\r\nContent-Length: 2\r\n\r\nok")
    lines = (await head(client)).split("\r\n")
    assert {line for line in lines if line and not line.startswith("date:")} == {
        *("http/1.1 201 created", "x-etcd-index: 7", "content-length: 2", "vary: origin")
    }
    assert await client.readexactly(2) == b"ok"
    await rig.send("GET /second")
    assert (await head(reader)).startswith("get /second ")
    assert b'etcd_proxy_handled_total{code="201",method="PUT"} 1\n' in rig.metrics.render()


@in_loop
async def test_write_skips_down_member_but_is_never_retried_after_send(rig):
    await rig.start()
    _, first, second = await rig.member(is_down=True), await rig.member(), await rig.member()
    down, broken, healthy = rig.endpoints.urls
    client, _ = await rig.send("POST /v2/keys/queue", body=b"value=1")
    (await next_request(first))[1].close()
    assert await status(client) == 502
    assert b"may have been applied" in await client.readuntil(b"}")
    assert second.empty()
    assert rig.endpoints.available(asyncio.get_running_loop().time()) == [healthy, broken]
    assert rig.endpoints.available(asyncio.get_running_loop().time() + 6) == [down, healthy, broken]


@in_loop
async def test_only_reads_are_retried_after_reused_connection_fails(rig):
    await rig.start()
    member = await rig.member()
    for method, expected in (("PUT", 502), ("GET", 200)):
        client, _ = await rig.send("GET /warm")
        reader, writer = await next_request(member)
        writer.write(OK)
        assert await status(client) == 200
        client, _ = await rig.send(f"{method} /k")
        await head(reader)
        writer.close()
        if method == "GET":
            (await next_request(member))[1].write(OK)
        assert await status(client) == expected
        assert member.empty()


@in_loop
async def test_read_is_retried_on_each_member_then_fails_502(rig):
    await rig.start()
    members = [await rig.member() for _ in range(3)]
    client, _ = await rig.send("GET /k")
    for member, response in zip(members, (b"", OK[:-1], b"garbage\r\n\r\n"), strict=True):
        _, writer = await next_request(member)
        writer.write(response)
        writer.close()
    assert await status(client) == 502
    client, _ = await rig.send("GET /other")  # one request that breaks connections does not block others
    (await next_request(members[0]))[1].write(OK)
    assert await status(client) == 200


@in_loop
async def test_down_member_is_excluded_for_failure_wait(rig):
    await rig.start("--proxy-failure-wait=60000")
    await rig.member(is_down=True)
    assert [await status((await rig.send("GET /k"))[0]) for _ in range(2)] == [502, 503]


@in_loop
async def test_watch_events_are_flushed_and_client_disconnect_closes_upstream(rig):
    await rig.start()
    member = await rig.member()
    client, client_writer = await rig.send("GET /v2/keys/k?wait=true&stream=true")
    reader, writer = await next_request(member)
    writer.write(STREAM)
    assert await status(client) == 200
    for _ in range(2):
        writer.write(b"2\r\ne\n\r\n")
        assert await client.readexactly(7) == b"2\r\ne\n\r\n"
    client_writer.close()
    assert await reader.read() == b""


@in_loop
async def test_truncated_upstream_response_is_not_completed_for_client(rig):
    await rig.start()
    member = await rig.member()
    client, _ = await rig.send("GET /k")
    _, writer = await next_request(member)
    writer.write(STREAM + b"1\r\na\r\n")
    assert await status(client) == 200
    writer.close()
    assert await client.read() == b"1\r\na\r\n"


@in_loop
async def test_read_timeout_closes_watch_and_fails_unresponsive_member(rig):
    await rig.start("--proxy-read-timeout=60000")
    assert rig.settings.read_timeout_s == 60
    member = await rig.member()
    client, _ = await rig.send("GET /k?wait=true")
    _, writer = await next_request(member)
    # The proxy already waits for the head, so only the reads that get no data have the short timeout.
    rig.settings.read_timeout_s = 0.05
    writer.write(STREAM)
    assert await status(client) == 200
    assert await client.read() == b""
    assert await status((await rig.send("GET /k"))[0]) == 502


@pytest.mark.slow
@in_loop
async def test_write_timeout_returns_502(rig):
    await rig.start("--proxy-write-timeout=50")
    await rig.member()
    client, _ = await rig.send("PUT /k", body=bytes(forward.BODY_MAX_BYTES))
    assert await status(client) == 502
    assert b"timed out" in await client.readuntil(b"}")


@pytest.mark.slow
@in_loop
async def test_slow_client_applies_backpressure_to_member(rig):
    await rig.start()
    member = await rig.member()
    client, _ = await rig.send("GET /large")
    _, writer = await next_request(member)
    size = 64 << 20
    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size + bytes(size - 1) + b"!")
    assert await status(client) == 200
    for _ in range(5000):  # many more turns of the loop than the whole transfer needs
        await asyncio.sleep(0)
    assert writer.transport.get_write_buffer_size() > size // 2
    received = 0
    while length := int(await client.readline(), 16):
        last = await client.readexactly(length + 2)
        received += length
    assert (received, last[-3:]) == (size, b"!\r\n")


@pytest.mark.slow
@in_loop
async def test_per_request_and_total_body_limits_return_413_and_503(rig):
    await rig.start()
    member = await rig.member()
    assert await status((await rig.send("PUT /k", body=bytes(forward.BODY_MAX_BYTES + 1)))[0]) == 413
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shares, "clients", 4 * forward.BODY_MAX_BYTES)
        _, client_writer = await rig.send("PUT /k", body=bytes(forward.BODY_MAX_BYTES))
        reader, _ = await next_request(member)
        await reader.readexactly(forward.BODY_MAX_BYTES)
        assert await status((await rig.send("PUT /k", body=b"x"))[0]) == 503
        client_writer.close()
        assert await reader.read() == b""
        client, _ = await rig.send("PUT /k", body=b"x")
        (await next_request(member))[1].write(OK)
        assert await status(client) == 200


@in_loop
async def test_connection_over_limit_is_closed(rig):
    await rig.start(connections=1)
    assert await status((await rig.send("GET /metrics"))[0]) == 200
    reader, writer = await asyncio.open_connection("127.0.0.1", rig.port)
    assert await reader.read() == b""
    writer.close()


@in_loop
async def test_member_url_pointing_back_to_proxy_is_skipped(rig):
    await rig.start()
    rig.add(rig.port)
    member = await rig.member()
    client, _ = await rig.send("PUT /k")
    (await next_request(member))[1].write(OK)
    assert await status(client) == 200


@in_loop
async def test_readonly_proxy_rejects_non_get_with_501(rig):
    await rig.start("--proxy=readonly")
    for method in ("PUT", "POST", "DELETE", "HEAD"):
        assert await status((await rig.send(f"{method} /k"))[0]) == 501
    assert await status((await rig.send("GET /k"))[0]) == 503


@in_loop
async def test_proxy_enforces_own_cors_and_host_whitelist(rig):
    await rig.start("--cors=http://ours", "--host-whitelist=h")
    member = await rig.member()
    assert await status((await rig.send("PUT /k", "Origin: http://other"))[0]) == 403
    for origin in ("ours", "other"):
        client, _ = await rig.send("GET /k", f"Origin: http://{origin}")
        _, writer = await next_request(member)
        writer.write(OK.replace(b"OK", b"OK\r\nConnection: close\r\nAccess-Control-Allow-Origin: *"))
        response = await head(client)
        assert response.count("access-control-allow-origin") == (origin == "ours")
        assert response.count("vary: origin") == 1
    await rig.start("--host-whitelist=other")
    assert await status((await rig.send("GET /k"))[0]) == 421


@in_loop
async def test_shutdown_closes_watches_and_completes_in_flight_writes(rig):
    await rig.start()
    member = await rig.member()
    watcher, _ = await rig.send("GET /v2/keys/k?wait=true")
    (await next_request(member))[1].write(STREAM)
    assert await status(watcher) == 200
    client, _ = await rig.send("PUT /k")
    _, writer = await next_request(member)
    stopping = asyncio.create_task(rig.forwarder.stop(60))
    assert await watcher.read() == b""
    writer.write(OK)
    assert await status(client) == 200
    await stopping


@in_loop
async def test_write_that_a_waiting_member_rejects_goes_to_the_next_and_the_last_one_gives_its_reason(rig):
    waiting = b"HTTP/1.1 503 Service Unavailable\r\nX-Kvorum-Waiting: true\r\nContent-Length: 0\r\n\r\n"
    await rig.start()
    members = [await rig.member(), await rig.member()]
    client, _ = await rig.send("PUT /v2/keys/a")
    for member in members:
        _, writer = await next_request(member)
        writer.write(waiting)
    assert await status(client) == 503
