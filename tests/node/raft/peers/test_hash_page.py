"""GET /members/hashkv, by which members see whether they hold the same data (behaviour H13)."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from kvorum import errors
from kvorum.base.wire.server import Server
from kvorum.errors import Status
from kvorum.node.corruption import PeerHash, StoreHash
from kvorum.node.raft.peers.http_routes import HASH_REQUEST_MAX_BYTES, PeerRoutes
from kvorum.node.remote.remote_http import fetch_hash as query_peer_hash
from tests.node.flags.parsing import config
from tests.node.raft.peers.members import run
from tests.waiting import DEADLINE_S

Done = Callable[[PeerHash | Status], None]
Fetch = Callable[[bytes, bytes], Awaitable[tuple[int, bytes]]]


def fake_hash_source(revision: int, done: Done, keyspace_id: int) -> None:
    """At revision 12, compacted at 3."""
    if 0 < revision < 3:
        done(errors.COMPACTED)
    elif revision > 12:
        done(errors.FUTURE_REV)
    else:
        done(PeerHash(StoreHash(keyspace_id or 7, 3, revision or 12), 12))


def with_server(test: Callable[[Fetch, str], Awaitable[None]]) -> None:
    """Runs a test against the peer routes of a member of cluster c1. `fetch` returns the status and the whole
    response."""

    async def serve() -> None:
        pages = PeerRoutes(0xC1, list, lambda: "3.7.0", fake_hash_source)
        server = Server(unary={}, streams={}, http1=pages)
        listener = await asyncio.get_running_loop().create_server(server.protocol_factory, "127.0.0.1", 0)

        async def fetch(head: bytes, body: bytes) -> tuple[int, bytes]:
            reader, writer = await asyncio.open_connection(*listener.sockets[0].getsockname())
            length = b"Content-Length: %d\r\n" % len(body)
            writer.write(head + b"\r\nHost: a\r\nConnection: close\r\n" + length + b"\r\n" + body)
            response = await reader.read()
            writer.close()
            return int(response.split()[1]), response

        await test(fetch, "http://{}:{}".format(*listener.sockets[0].getsockname()))
        listener.close()
        await server.shutdown(0.1)

    run(serve)


GET = b"GET /members/hashkv HTTP/1.1"


def test_keyspace_hashkv_uses_id_and_rejects_invalid_or_zero_id() -> None:
    async def test(fetch: Fetch, _url: str) -> None:
        head = b"GET /members/keyspace-hashkv%b HTTP/1.1"
        assert b'"hash":255' in (await fetch(head % b"?id=ff", b"{}"))[1]
        for query in (b"", b"?id=", b"?id=0", b"?id=-1", b"?id=x", b"?id=" + b"1" * 17):
            assert (await fetch(head % query, b"{}"))[0] == 400

    with_server(test)


def test_hashkv_endpoint_returns_hash_at_requested_revision() -> None:
    async def test(fetch: Fetch, _url: str) -> None:
        status, response = await fetch(GET + b"\r\nX-Etcd-Cluster-ID: c1", b'{"revision":5}')
        assert status == 200
        head, _, body = response.partition(b"\r\n\r\n")
        assert body == b'{"header":{"revision":12},"hash":7,"compact_revision":3,"hash_revision":5}'
        assert b"x-etcd-cluster-id: c1" in head.lower()
        assert b"content-type: application/json" in head.lower()
        assert (await fetch(GET, b"{}"))[1].endswith(b'"hash_revision":12}')

    with_server(test)


def test_hashkv_client_returns_hash_or_error_text() -> None:
    """Over HTTP, from a process of its own (`kvorum.node.start.initial_check`)."""

    async def test(fetch: Fetch, url: str) -> None:
        def query(cluster_id: int, revision: int) -> PeerHash | str:
            return query_peer_hash(url, cluster_id, revision, config().peer_tls, DEADLINE_S)

        run_in_thread = asyncio.to_thread
        assert await run_in_thread(query, 0xC1, 5) == PeerHash(StoreHash(7, 3, 5), 12)
        assert await run_in_thread(query, 0xC1, 2) == "mvcc: required revision has been compacted"
        assert await run_in_thread(query, 0xC2, 5) == "cluster ID mismatch"

    with_server(test)


@pytest.mark.parametrize(
    ("head", "body", "status", "text"),
    [
        (GET, b'{"revision":2}', 400, b"mvcc: required revision has been compacted\n"),
        (GET, b'{"revision":13}', 400, b"mvcc: required revision is a future revision\n"),
        (GET, b"", 400, b"error unmarshalling request\n"),
        (GET, b'{"revision":"x"}', 400, b"error unmarshalling request\n"),
        (GET, b" " * HASH_REQUEST_MAX_BYTES + b"{}", 400, b"error unmarshalling request\n"),
        (GET + b"\r\nX-Etcd-Cluster-ID: c2", b"{}", 412, b"cluster ID mismatch\n"),
        (b"POST /members/hashkv HTTP/1.1", b"{}", 405, b"Method Not Allowed\n"),
    ],
)
def test_invalid_hashkv_request_gets_expected_status_and_text(
    head: bytes, body: bytes, status: int, text: bytes
) -> None:
    async def test(fetch: Fetch, _url: str) -> None:
        actual_status, response = await fetch(head, body)
        assert (actual_status, response.partition(b"\r\n\r\n")[2]) == (status, text)

    with_server(test)
