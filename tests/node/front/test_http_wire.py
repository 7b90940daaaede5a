"""The front's HTTP side behind the real wire: the bytes that a client sees on its connection."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import Any

import orjson
import pytest

from kvorum.base.wire.grpc.server_connection import CancelReason
from kvorum.base.wire.server import Server
from kvorum.node.front.http.health_checks import HealthChecks
from kvorum.node.front.http.routes import ClientHttp, HttpRoutes
from kvorum.pb.rpc_pb2 import PutRequest, PutResponse, ResponseHeader, WatchRequest, WatchResponse
from kvorum.server.http_access import HttpAccess
from kvorum.server.json_api.gateway import JsonGateway
from tests.http_fake import FakeStreams, FakeUnary, run_inline
from tests.node.front.http.fakes import FakeMember
from tests.virtual_time import run
from tests.waiting import DEADLINE_S

PUT, WATCH = "/etcdserverpb.KV/Put", "/etcdserverpb.Watch/Watch"

Scenario = Callable[["Client"], Awaitable[None]]


class Client:
    """A connection, and the services behind it."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, put: Any, watch: Any) -> None:
        self._reader = reader
        self.writer = writer
        self.put = put
        self.watch = watch
        self._seen = b""

    def send(self, data: bytes) -> None:
        self.writer.write(data)

    def post(self, path: str, body: bytes, *headers: bytes) -> None:
        head = b"".join(header + b"\r\n" for header in (b"Host: a", b"Content-Length: %d" % len(body), *headers))
        self.send(b"POST %s HTTP/1.1\r\n%s\r\n%s" % (path.encode(), head, body))

    async def until(self, pattern: bytes) -> bytes:
        """Reads until the pattern is found, and takes what is up to its end."""
        async with asyncio.timeout(DEADLINE_S):
            while not (found := re.search(pattern, self._seen, re.DOTALL)):
                data = await self._reader.read(65_536)
                assert data, f"closed after {self._seen!r}"
                self._seen += data
        taken, self._seen = self._seen[: found.end()], self._seen[found.end() :]
        return taken

    async def wait_for_event(self, name: str) -> None:
        """Waits until the watch service receives the named event."""
        async with asyncio.timeout(DEADLINE_S):
            while name not in [wait_for_event[0] for wait_for_event in self.watch.events]:
                await asyncio.sleep(0.001)


def serve(scenario: Scenario) -> None:
    async def test() -> None:
        loop = asyncio.get_running_loop()
        put, watch = FakeUnary(PutRequest), FakeStreams(WatchRequest)
        put.response = PutResponse(header=ResponseHeader(revision=2))
        services: dict[str, Any] = {PUT: put}
        streams: dict[str, Any] = {WATCH: watch}
        member = FakeMember()
        gateway = JsonGateway(
            unary=services,
            streams=streams,
            call_later=loop.call_later,
            run_in_thread=run_inline,
            message_bytes=2 << 20,
            json=orjson,
        )
        pages = HttpRoutes(member, HealthChecks(member, loop.call_later, 7.0), run_inline)
        server = Server(unary=services, streams=streams, http1=ClientHttp(HttpAccess(), pages, gateway))
        listener = await loop.create_server(server.protocol_factory, "127.0.0.1", 0)
        reader, writer = await asyncio.open_connection(*listener.sockets[0].getsockname())
        try:
            await scenario(Client(reader, writer, put, watch))
        finally:
            writer.close()
            listener.close()
            await server.shutdown(0)

    run(test)


def test_j13_json_put_response_has_exact_headers_and_body() -> None:
    async def scenario(client: Client) -> None:
        client.post("/v3/kv/put", b'{"key":"Zm9v"}')
        body = b'{"header":{"revision":"2"}}'
        reply = await client.until(re.escape(body))
        head = re.sub(rb"(?i)date: [^\r]+\r\n", b"", reply).partition(b"\r\n\r\n")[0].split(b"\r\n")
        assert head[0].startswith(b"HTTP/1.1 200 ")
        assert sorted(line.lower() for line in head[1:]) == [
            b"access-control-allow-headers: accept, content-type, authorization",
            b"access-control-allow-methods: post, get, options, put, delete",
            b"access-control-allow-origin: *",
            b"content-length: 27",
            b"content-type: application/json",
            b"grpc-metadata-content-type: application/grpc",
            b"vary: origin",
        ]
        assert client.put.only_request == PutRequest(key=b"foo")

    serve(scenario)


def test_connection_is_kept_alive_across_requests() -> None:
    async def scenario(client: Client) -> None:
        for _ in range(3):
            client.post("/v3/kv/put", b"{}")
            await client.until(rb'"revision":"2"\}\}')
        client.send(b"GET /health HTTP/1.1\r\nHost: a\r\n\r\nGET /nowhere HTTP/1.1\r\nHost: a\r\n\r\n")
        await client.until(rb'\{"health":"true","reason":""\}')
        assert b"HTTP/1.1 404" in await client.until(rb"404 page not found\n")
        assert len(client.put.calls) == 3

    serve(scenario)


def test_base64_value_at_request_size_limit_is_accepted() -> None:
    async def scenario(client: Client) -> None:
        value = "eHh4" * ((1 << 20) // 2)
        client.post("/v3/kv/put", b'{"key":"Zm9v","value":"%s"}' % value.encode())
        await client.until(rb'"revision":"2"\}\}')
        assert len(client.put.only_request.value) == 3 * ((1 << 20) // 2)

    serve(scenario)


def test_oversized_body_is_rejected_with_429() -> None:
    async def scenario(client: Client) -> None:
        client.send(b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 100000000\r\n\r\n" + b"x" * (5 << 20))
        reply = await client.until(rb'"code":8[^}]+\}')
        assert reply.startswith(b"HTTP/1.1 429")

    serve(scenario)


def test_j25_watch_stays_open_and_flushes_each_line() -> None:
    async def scenario(client: Client) -> None:
        client.post("/v3/watch", b'{"create_request":{"key":"Zm9v"}}')
        await client.wait_for_event("half_close")
        stream = client.watch.stream
        stream.send(WatchResponse(created=True).SerializeToString())
        head = await client.until(rb'\{"result":\{"created":true\}\}\n\r\n')
        assert b"transfer-encoding: chunked" in head.lower()
        stream.send(WatchResponse(events=[{"kv": {"key": b"foo"}}]).SerializeToString())
        await client.until(rb'\{"result":\{"events":\[\{"kv":\{"key":"Zm9v"\}\}\]\}\}\n\r\n')
        stream.end(14, "etcdserver: no leader")
        last = await client.until(rb"\r\n0\r\n\r\n")
        assert orjson.loads(last.split(b"\r\n")[1]) == {"error": {"code": 14, "message": "etcdserver: no leader"}}

    serve(scenario)


def test_j25_streamed_json_requests_are_handled_before_body_ends() -> None:
    async def scenario(client: Client) -> None:
        client.send(b"POST /v3/watch HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n")
        for text in (b'{"create_request":{"ke', b'y":"Zm9v"}}{"progress_request":{}}'):
            client.send(b"%x\r\n%s\r\n" % (len(text), text))
        await client.wait_for_event("message")
        client.watch.stream.send(WatchResponse(created=True).SerializeToString())
        await client.until(rb'"created":true')
        assert [request.WhichOneof("request_union") for request in client.watch.requests] == [
            "create_request",
            "progress_request",
        ]

    serve(scenario)


@pytest.mark.parametrize("created", [False, True])
def test_j25_client_disconnect_cancels_watch(created: bool) -> None:
    async def scenario(client: Client) -> None:
        client.post("/v3/watch", b'{"create_request":{"key":"Zm9v"}}')
        await client.wait_for_event("half_close")
        if created:
            client.watch.stream.send(WatchResponse(created=True).SerializeToString())
            await client.until(rb'"created":true')
        client.writer.close()
        await client.wait_for_event("cancel")
        assert client.watch.events[-1] == ("cancel", CancelReason.LOST)
        client.watch.stream.send(WatchResponse().SerializeToString())

    serve(scenario)


def test_j22_grpc_timeout_header_returns_504_on_expiry() -> None:
    async def scenario(client: Client) -> None:
        client.put.response = None
        client.post("/v3/kv/put", b"{}", b"Grpc-Timeout: 10m")
        reply = await client.until(rb"context deadline exceeded")
        assert reply.startswith(b"HTTP/1.1 504")

    serve(scenario)


def test_ht4_head_response_has_no_body() -> None:
    async def scenario(client: Client) -> None:
        client.send(b"HEAD /health HTTP/1.1\r\nHost: a\r\n\r\nGET /health HTTP/1.1\r\nHost: a\r\n\r\n")
        head = await client.until(rb"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 405")
        assert b"content-length: 19" in head.lower()
        assert (await client.until(rb"\r\n\r\n")).startswith(b"HTTP/1.1 200")

    serve(scenario)
