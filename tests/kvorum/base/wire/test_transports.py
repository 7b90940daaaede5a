"""The transports of accepted connections: ordering, backpressure, closing, and TLS sessions on shared buffers."""

import asyncio
import contextlib
import gc
import random
import socket
import ssl
import struct
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvorum.base.wire.grpc import server_protocol
from kvorum.base.wire.grpc.server_protocol import GrpcProtocol
from kvorum.base.wire.server import Server
from kvorum.base.wire.tls import client_context, server_context
from kvorum.base.wire.transport import socket_transport, tls_transport
from kvorum.base.wire.transport.socket_transport import CHUNK_BYTES, SocketTransport
from tests.kvorum.base.wire.serving import accept
from tests.node.raft.peers.certificates import Authority
from tests.virtual_time import run
from tests.waiting import DEADLINE_S, poll_until

Contexts = tuple[ssl.SSLContext, ssl.SSLContext]


@pytest.fixture(scope="module")
def contexts(tmp_path_factory: pytest.TempPathFactory) -> Contexts:
    """The server's and the client's."""
    ca = Authority(tmp_path_factory.mktemp("tls"), "ours")
    files = ca.certificate("listener")
    return server_context(files.certificate, files.key), client_context(ca=ca.file)


class Recorder(asyncio.Protocol):
    def __init__(self, starts_paused: bool) -> None:
        self._starts_paused = starts_paused
        self.received = b""
        self.events: list[str] = []

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        if self._starts_paused:
            transport.pause_reading()

    def data_received(self, data: bytes) -> None:
        self.received += data

    def pause_writing(self) -> None:
        self.events.append("paused")

    def resume_writing(self) -> None:
        self.events.append("resumed")

    def connection_lost(self, exc: Exception | None) -> None:
        self.events.append("closed" if exc is None else "failed")


class Client:
    """A client whose TLS records the test can split, delay and corrupt."""

    def __init__(self, port: int, context: ssl.SSLContext | None) -> None:
        self.sock = socket.create_connection(("127.0.0.1", port), DEADLINE_S)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.session = context and context.wrap_bio(self._incoming, self._outgoing, server_hostname="localhost")

    def shake_hands(self) -> None:
        """Its last flight is left for `encode`."""
        while self.session is not None:
            with contextlib.suppress(ssl.SSLWantReadError):
                return self.session.do_handshake()
            self.sock.sendall(self._outgoing.read())
            self._incoming.write(self.sock.recv(65_536))
        return None

    def encode(self, data: bytes) -> bytes:
        if self.session is None:
            return data
        self.session.write(data)
        return self._outgoing.read()

    def read_to_end(self) -> bytes:
        """With TLS, raises SSLError unless the data ends with close_notify."""
        received = b"".join(iter(lambda: self.sock.recv(1 << 20), b""))
        if (session := self.session) is None:
            return received
        self._incoming.write(received)
        return b"".join(iter(lambda: session.read(1 << 20), b""))


class Port:
    def __init__(self, number: int, context: ssl.SSLContext | None) -> None:
        self.number = number
        self.context = context
        self.protocols: list[Recorder] = []
        self.clients: list[Client] = []

    async def connect(self, first_data: bytes = b"") -> tuple[Client, Recorder]:
        """`first_data` is in the same segment as the end of the handshake."""
        client = Client(self.number, self.context)
        self.clients.append(client)
        await asyncio.to_thread(client.shake_hands)
        client.sock.sendall(client.encode(first_data))
        await poll_until(lambda: len(self.protocols) == len(self.clients))
        return client, self.protocols[-1]


@contextlib.asynccontextmanager
async def listening(
    contexts: Contexts | None, *, starts_paused: bool = False, send_buffer_bytes: int = 1 << 16
) -> AsyncIterator[Port]:
    sock = socket.create_server(("127.0.0.1", 0))
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, send_buffer_bytes)
    port = Port(sock.getsockname()[1], contexts and contexts[1])

    def protocol() -> Recorder:
        port.protocols.append(Recorder(starts_paused))
        return port.protocols[-1]

    acceptor = accept(sock, protocol, contexts and contexts[0])
    try:
        yield port
    finally:
        acceptor.abort()
        await asyncio.sleep(0)
        for client in port.clients:
            client.sock.close()


both = pytest.mark.parametrize("is_secure", [False, True], ids=["plain", "TLS"])


@pytest.mark.slow
@both
def test_slow_readers_share_a_body_and_get_all_output_before_the_close(contexts: Contexts, is_secure: bool) -> None:
    body = random.Random(1).randbytes(2 << 20)

    async def test() -> None:
        async with listening(contexts if is_secure else None) as port:
            pairs = [await port.connect() for _ in range(2)]
            for number, (_, server) in enumerate(pairs):
                server.transport.writelines([b"%d" % number, memoryview(body)])
                server.transport.write(b"end")
                assert server.events == ["paused"]
                held = [memoryview(piece) for piece in (server.transport._unsent, *server.transport._queue)]
                assert sum(len(piece.obj) for piece in held if piece.obj is not body) < 2 * CHUNK_BYTES
            pairs[0][1].transport.close()
            reads = [asyncio.create_task(asyncio.to_thread(client.read_to_end)) for client, _ in pairs]
            await poll_until(lambda: pairs[1][1].events == ["paused", "resumed"])
            pairs[1][1].transport.close()
            assert await asyncio.gather(*reads) == [b"0" + body + b"end", b"1" + body + b"end"]
            for client, _ in pairs:
                client.sock.close()
            await poll_until(lambda: all(server.events[-1] == "closed" for _, server in pairs))

    run(test, "uvloop")


@both
def test_remainder_of_a_partial_direct_write_is_sent_before_later_output(contexts: Contexts, is_secure: bool) -> None:
    async def test() -> None:
        async with listening(contexts if is_secure else None) as port:
            client, server = await port.connect()
            transport, sent = server.transport, []
            transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
            while not transport.get_write_buffer_size():
                sent.append(b"%05d" % len(sent) * 3_000)
                transport.write(sent[-1])
            transport.write(b"end")
            transport.close()
            assert await asyncio.to_thread(client.read_to_end) == b"".join(sent) + b"end"
            client.sock.close()
            await poll_until(lambda: server.events[-1:] == ["closed"])

    run(test, "uvloop")


@both
def test_batch_write_keeps_each_connection_intact_beside_full_and_failed_ones(
    contexts: Contexts, is_secure: bool
) -> None:
    async def test() -> None:
        async with listening(contexts if is_secure else None) as port:
            pairs = [await port.connect() for _ in range(5)]
            transports = _, broken, full, closed, _ = [server.transport for _, server in pairs]
            broken.get_extra_info("socket").shutdown(socket.SHUT_WR)
            full.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
            closed.abort()
            sent: list[bytes] = []
            while not pairs[2][1].events:
                sent.append(b"%05d" % len(sent) * 3_000)
                SocketTransport.write_batch(transports, sent[-1])
                assert broken.is_closing() and not broken.get_write_buffer_size()
            for client, server in pairs[::2]:
                server.transport.close()
                assert await asyncio.to_thread(client.read_to_end) == b"".join(sent)
            assert (pairs[1][1].events, pairs[3][1].events) == (["failed"], ["closed"])

    run(test, "uvloop")


@both
def test_paused_protocol_gets_no_data_not_even_from_the_handshake_segment(contexts: Contexts, is_secure: bool) -> None:
    async def test() -> None:
        async with listening(contexts if is_secure else None, starts_paused=True) as port:
            (_, paused), (_, other) = await port.connect(b"early"), await port.connect(b"other")
            other.transport.resume_reading()
            await poll_until(lambda: other.received == b"other")
            assert paused.received == b""
            paused.transport.resume_reading()
            await poll_until(lambda: paused.received == b"early")

    run(test, "uvloop")


@both
def test_reset_after_unread_data_is_reported_and_leaves_no_cycle(contexts: Contexts, is_secure: bool) -> None:
    def transports() -> int:
        return sum(isinstance(item, SocketTransport) for item in gc.get_objects(0))

    async def test() -> None:
        async with listening(contexts if is_secure else None) as port:
            client = (await port.connect())[0]
            client.sock.sendall(client.encode(b"last"))
            client.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            client.sock.close()
            await poll_until(lambda: port.protocols[0].events)
            assert port.protocols[0].events == ["failed"]
            assert transports() == before + 1
            port.protocols.clear()
            assert transports() == before

    gc.disable()  # as in servers; new objects then stay in the first generation
    try:
        before = transports()
        run(test, "uvloop")
    finally:
        gc.enable()


def test_closed_tls_connection_lingers_while_the_kernel_holds_its_output(
    contexts: Contexts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_transport, "LINGER_S", 0)

    async def test() -> None:
        async with listening(contexts) as port:
            client, server = await port.connect()
            transport, sent = server.transport, b""
            while not transport.get_write_buffer_size():
                transport.write(bytes(10_000))
                sent += bytes(10_000)
            transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
            transport.close()
            linger_timer = transport._close_timer
            await poll_until(lambda: transport._close_timer is not linger_timer)
            client.sock.sendall(client.encode(b"a closed socket would respond with a reset"))
            assert await asyncio.to_thread(client.read_to_end) == sent

    run(test, "uvloop")


@pytest.mark.slow
def test_interleaved_partial_and_corrupt_records_never_reach_another_session(contexts: Contexts) -> None:
    rng = random.Random(2)

    async def test() -> None:
        async with listening(contexts) as port:
            pairs = [await port.connect() for _ in range(4)]
            texts = [rng.randbytes(40_000) for _ in pairs]
            unsent = [client.encode(text) for (client, _), text in zip(pairs, texts, strict=True)]
            (corrupt, rejected), (ended, closed) = await port.connect(), await port.connect()
            record = corrupt.encode(b"text")
            corrupt.sock.sendall(record[:-1] + bytes([record[-1] ^ 1]) + bytes(1000))
            record = ended.encode(b"last")
            with contextlib.suppress(ssl.SSLWantReadError):
                ended.session.unwrap()
            ended.sock.sendall(record + ended._outgoing.read() + bytes(1000))
            while any(unsent):
                index, size = rng.randrange(len(pairs)), rng.choice((1, 4, 3000, 17_000))
                pairs[index][0].sock.sendall(unsent[index][:size])
                unsent[index] = unsent[index][size:]
                await asyncio.sleep(0)
            await poll_until(
                lambda: [server.received for _, server in pairs] == texts and rejected.events and closed.events
            )
            assert (rejected.received, rejected.events) == (b"", ["failed"])
            assert (closed.received, closed.events) == (b"last", ["closed"])
            with pytest.raises(ssl.SSLError, match="bad record mac"):
                corrupt.read_to_end()
            for (client, server), text in zip(pairs, texts, strict=True):
                server.transport.write(text[:100])
                server.transport.close()
                assert client.read_to_end() == text[:100]

    run(test, "uvloop")


@pytest.mark.parametrize("version", ["TLS1.2", "TLS1.3"])
@pytest.mark.parametrize("repeats", [0, 150], ids=["from the CA bundle", "larger than the socket's buffer"])
def test_server_sends_the_intermediate_certificate(tmp_path: Path, version: str, repeats: int) -> None:
    root = Authority(tmp_path, "root")
    intermediate = Authority(tmp_path, "below", root)
    files, member = intermediate.certificate("listener"), intermediate.certificate("member")
    files.certificate.write_bytes(files.certificate.read_bytes() + intermediate.file.read_bytes() * repeats)
    server = server_context(files.certificate, files.key, client_ca=intermediate.file, versions=(version, version))
    client = client_context(ca=root.file, certificate=member.certificate, key=member.key)

    async def test() -> None:
        async with listening((server, client), send_buffer_bytes=1) as port:
            _, protocol = await port.connect(b"hello")
            await poll_until(lambda: protocol.received == b"hello")

    run(test, "uvloop")


@pytest.mark.parametrize(("kernel_bytes", "can_stall"), [(0, False), (1, True), (None, True)])
def test_client_that_has_emptied_the_kernels_queue_cannot_stall(monkeypatch, kernel_bytes, can_stall) -> None:
    """Its output then waits for the server, which may need seconds to refill thousands of sockets."""
    for module in (socket_transport, server_protocol):
        monkeypatch.setattr(module, "kernel_output_bytes", lambda _transport: kernel_bytes)

    async def test() -> None:
        async with listening(None) as port:
            _, server = await port.connect()
            server.transport.write(bytes(2 << 20))
            protocol = GrpcProtocol(Server(unary={}, streams={}), server.transport, accepted_at=0.0)
            protocol.connection.queued_bytes = 1
            for number, send_window in enumerate((1, 0)):
                stream = SimpleNamespace(queue=[b"x"], dequeued_bytes=0, send_window=send_window, account=None)
                protocol.connection.streams[number] = stream
            backlogs = [*server.transport.backlogs(), *protocol.backlogs()]
            assert [backlog.drop is not None for backlog in backlogs] == [can_stall, can_stall, True]

    run(test)
