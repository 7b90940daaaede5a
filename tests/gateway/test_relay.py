"""The relay between sockets loses, duplicates and reorders nothing, even when a receiver is blocked."""

import contextlib
import gc
import os
import random
import select
import socket
import struct
import threading
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.gateway import pump, relay
from kvorum.gateway.relay import FREE_PIPES_MAX, PIPE_BYTES, SMALL_READ_BYTES, Relay, Traffic
from tests.seeds import rounds
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.rounds

RESET = struct.pack("ii", 1, 0)
MANY_BYTES = 1_000_000_000
"""More than all socket buffers and pipes of a connection hold."""


def tcp_pair() -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        one = socket.create_connection(listener.getsockname())
        other, _ = listener.accept()
    one.setblocking(False)
    other.setblocking(False)
    return one, other


@pytest.fixture(scope="module", autouse=True)
def collect_garbage() -> None:
    """Garbage of earlier tests can hold descriptors, which would close between two counts."""
    gc.collect()


def open_fds() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


class RelayHarness:
    """A relay, its event loop, and the outer sockets of the connections through it."""

    def __init__(self, pipes_max: int = 4) -> None:
        self.epoll = select.epoll()
        self.relay = Relay(self.epoll, pipes_max)
        self.traffic = Traffic()
        self.sockets: list[socket.socket] = []

    def connect(self) -> tuple[socket.socket, socket.socket]:
        client, inner = tcp_pair()
        outer, backend = tcp_pair()
        self.sockets += [client, backend]
        self.relay.add_connection(inner, outer, self.traffic)
        return client, backend

    def run_once(self, timeout_s: float = 0.0) -> int:
        """Handles one batch of events and returns their number. The relay is not idle while a thread forwards."""
        events = self.epoll.poll(DEADLINE_S if timeout_s and self.relay.pumps else timeout_s)
        for fd, mask in events:
            side = self.relay.sides.get(fd)
            if side is not None:
                self.relay.on_event(side, mask)
            elif fd == self.relay.wake_fd:
                self.relay.on_pumps_done()
        self.relay.close_finished()
        return len(events)

    def run_until_idle(self) -> None:
        while self.run_once(0.05):
            pass

    def read(self, sock: socket.socket, size: int) -> bytes:
        """Reads `size` bytes, or up to EOF, while running the relay."""
        chunks = []
        while size:
            try:
                chunk = sock.recv(min(size, 1 << 20))
            except BlockingIOError:
                self.run_once(0.05)
                continue
            if not chunk:
                break
            chunks.append(chunk)
            size -= len(chunk)
        return b"".join(chunks)

    def send_until_blocked(self, sock: socket.socket) -> int:
        """Returns the number of bytes sent."""
        sent = 0
        while True:
            try:
                sent += sock.send(bytes(1 << 20))
            except BlockingIOError:
                if not self.run_once(0.05):
                    return sent
            assert sent < MANY_BYTES

    def close(self) -> None:
        for sock in self.sockets:
            sock.close()
        self.relay.close()
        self.epoll.close()


@pytest.fixture(params=[4, 1, 0], ids=["pipes", "one-pipe", "no-pipe"])
def harness(request: pytest.FixtureRequest) -> Iterator[RelayHarness]:
    """With enough pipes for all blocked directions, with one, and with none."""
    before = open_fds()
    harness_ = RelayHarness(request.param)
    yield harness_
    harness_.close()
    assert open_fds() == before


def is_reset(sock: socket.socket) -> bool:
    try:
        return sock.recv(1) == b"never"
    except ConnectionResetError:
        return True


def test_bytes_are_relayed_in_both_directions(harness: RelayHarness) -> None:
    client, backend = harness.connect()
    client.send(b"ping")
    assert harness.read(backend, 4) == b"ping"
    backend.send(b"pong")
    assert harness.read(client, 4) == b"pong"


def test_half_close_is_forwarded_and_second_close_ends_connection(harness: RelayHarness) -> None:
    client, backend = harness.connect()
    client.send(b"all")
    client.shutdown(socket.SHUT_WR)
    assert harness.read(backend, 100) == b"all"
    harness.run_until_idle()
    assert harness.relay.connections == 1
    backend.send(b"answer")
    backend.close()
    assert harness.read(client, 100) == b"answer"
    harness.run_until_idle()
    assert harness.relay.connections == 0


@pytest.mark.parametrize("resetting_side", [0, 1])
def test_tcp_reset_is_propagated(harness: RelayHarness, resetting_side: int) -> None:
    sockets = harness.connect()
    sockets[resetting_side].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
    sockets[resetting_side].close()
    harness.run_until_idle()
    assert is_reset(sockets[1 - resetting_side])
    assert harness.relay.connections == 0


@pytest.mark.parametrize("resetting_side", [0, 1])
def test_reset_closes_a_blocked_connection(harness: RelayHarness, resetting_side: int) -> None:
    """Whether the sender or the receiver resets."""
    sockets = harness.connect()
    harness.send_until_blocked(sockets[0])
    sockets[resetting_side].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
    sockets[resetting_side].close()
    harness.run_until_idle()
    assert harness.relay.connections == 0
    other, backend = harness.connect()
    other.send(b"x")
    assert harness.read(backend, 1) == b"x"


def test_reset_after_half_close_is_propagated(harness: RelayHarness) -> None:
    client, backend = harness.connect()
    client.shutdown(socket.SHUT_WR)
    harness.run_until_idle()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
    client.close()
    harness.run_until_idle()
    with pytest.raises(BrokenPipeError):
        backend.send(b"x")
    assert harness.relay.connections == 0


def test_blocked_receiver_applies_backpressure_only_to_its_sender(harness: RelayHarness) -> None:
    blocked = [harness.connect() for _ in range(3)]
    sent = [harness.send_until_blocked(client) for client, _ in blocked]
    client, backend = harness.connect()
    for _ in range(3):
        client.send(b"ping")
        assert harness.read(backend, 4) == b"ping"
    for (_, blocked_backend), size in zip(blocked, sent, strict=True):
        assert harness.read(blocked_backend, size) == bytes(size)


def test_blocked_connection_causes_no_epoll_events(harness: RelayHarness) -> None:
    """Epoll reports no events while blocked, whether or not the sockets are half-closed."""
    for shut in (False, True):
        client, backend = harness.connect()
        harness.send_until_blocked(client)
        if shut:
            client.shutdown(socket.SHUT_WR)
            backend.shutdown(socket.SHUT_WR)
        harness.run_until_idle()
        assert harness.run_once(0.05) == 0


def test_eof_is_delivered_after_buffered_bytes(harness: RelayHarness) -> None:
    client, backend = harness.connect()
    sent = harness.send_until_blocked(client)
    client.shutdown(socket.SHUT_WR)
    backend.shutdown(socket.SHUT_WR)
    harness.run_until_idle()
    assert harness.read(client, 1) == b""
    assert harness.read(backend, sent + 1) == bytes(sent)
    harness.run_until_idle()
    assert harness.relay.connections == 0


def test_both_directions_blocked_at_once_lose_no_bytes(harness: RelayHarness) -> None:
    client, backend = harness.connect()
    to_backend, to_client = harness.send_until_blocked(client), harness.send_until_blocked(backend)
    assert harness.read(backend, to_backend) == bytes(to_backend)
    assert harness.read(client, to_client) == bytes(to_client)


@pytest.fixture
def pumped(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[RelayHarness, socket.socket, socket.socket]]:
    """A connection whose direction from the client is in a thread, which the test need not keep busy."""
    monkeypatch.setattr(relay, "PUMP_READ_BYTES", 100)
    monkeypatch.setattr(pump, "WAIT_MS", 200)
    before = open_fds()
    harness = RelayHarness()
    client, backend = harness.connect()
    client.send(bytes(100))
    assert harness.read(backend, 100) == bytes(100)
    assert len(harness.relay.pumps) == 1
    yield harness, client, backend
    harness.close()
    assert open_fds() == before
    assert not [thread for thread in threading.enumerate() if thread.name == "pump"]


def test_direction_returns_from_its_thread_when_it_is_quiet(pumped) -> None:
    harness, client, backend = pumped
    for _ in range(2):
        for sender, receiver in ((client, backend), (backend, client)):
            sender.send(b"ping")
            assert harness.read(receiver, 4) == b"ping"
        harness.run_until_idle()
        assert not harness.relay.pumps


def test_eof_in_a_thread_follows_the_data(pumped) -> None:
    harness, client, backend = pumped
    backend.shutdown(socket.SHUT_WR)
    client.send(b"last")
    client.shutdown(socket.SHUT_WR)
    assert harness.read(backend, 5) == b"last"
    harness.run_until_idle()
    assert harness.relay.connections == 0


@pytest.mark.parametrize("resetting_side", [0, 1])
def test_reset_stops_the_thread_and_is_propagated(pumped, resetting_side: int) -> None:
    harness, *sockets = pumped
    sockets[resetting_side].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
    sockets[resetting_side].close()
    harness.run_until_idle()
    assert (harness.relay.connections, harness.relay.pumps) == (0, {})
    assert is_reset(sockets[1 - resetting_side])


def test_shutdown_stops_the_thread_and_closes_the_connection(pumped) -> None:
    harness, _, backend = pumped
    harness.relay.shutdown_all()
    assert not harness.relay.pumps
    assert harness.read(backend, 1) == b""
    harness.run_until_idle()
    assert harness.relay.connections == 0


@pytest.mark.parametrize("limit", ["own", "system"])
def test_large_reads_stay_in_the_event_loop_at_a_thread_limit(
    pumped, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    harness, _, _ = pumped
    if limit == "own":
        monkeypatch.setattr(relay, "PUMPS_MAX", 0)
    else:
        monkeypatch.setattr(pump.Pump, "start", Mock(side_effect=RuntimeError("can't start new thread")))
    running = set(harness.relay.pumps)
    client, backend = harness.connect()
    for _ in range(2):
        client.send(bytes(100))
        assert harness.read(backend, 100) == bytes(100)
        assert set(harness.relay.pumps) <= running


def test_pipe_count_is_bounded_and_overflow_uses_small_buffers() -> None:
    harness = RelayHarness(pipes_max=2)
    try:
        before = open_fds()
        connections = [harness.connect() for _ in range(6)]
        for client, _ in connections:
            harness.send_until_blocked(client)
        assert open_fds() - before - 6 * 4 == 2 * 2
        sides = list(harness.relay.sides.values())
        assert sum(side.pipe is not None for side in sides) == 2
        assert max(side.pipe_bytes for side in sides) <= PIPE_BYTES
        held = [len(side.buffered) for side in sides if side.buffered]
        assert len(held) == 4
        assert max(held) <= SMALL_READ_BYTES
    finally:
        harness.close()


@pytest.mark.slow
def test_idle_pipe_pool_shrinks_to_its_maximum() -> None:
    harness = RelayHarness(pipes_max=FREE_PIPES_MAX + 4)
    try:
        before = open_fds()
        connections = [harness.connect() for _ in range(FREE_PIPES_MAX + 4)]
        sent = [harness.send_until_blocked(client) for client, _ in connections]
        for (_, backend), size in zip(connections, sent, strict=True):
            harness.read(backend, size)
        harness.run_until_idle()
        assert open_fds() - before - 4 * len(connections) == 2 * FREE_PIPES_MAX
    finally:
        harness.close()


def test_closing_all_connections_flushes_buffered_bytes(harness: RelayHarness) -> None:
    idle, idle_backend = harness.connect()
    client, backend = harness.connect()
    harness.send_until_blocked(client)
    waiting = sum(side.pipe_bytes + len(side.buffered) for side in harness.relay.sides.values())
    assert waiting
    harness.relay.shutdown_all()
    harness.run_until_idle()
    assert harness.relay.connections == 1
    assert harness.read(idle, 1) == harness.read(idle_backend, 1) == b""
    received = 0
    while chunk := harness.read(backend, 1 << 20):
        received += len(chunk)
    assert received >= waiting
    harness.run_until_idle()
    assert harness.relay.connections == 0


@pytest.mark.slow
@settings(max_examples=rounds(30), deadline=None)
@given(seed=st.integers(0, 2**32), pipes_max=st.integers(0, 2))
def test_random_sends_and_reads_preserve_byte_order(seed: int, pipes_max: int) -> None:
    rng = random.Random(seed)
    harness = RelayHarness(pipes_max)
    try:
        flows: list[tuple[socket.socket, socket.socket, list[bytes], list[bytes]]] = []
        for _ in range(3):
            client, backend = harness.connect()
            flows += [(client, backend, [], []), (backend, client, [], [])]
        for _ in range(rng.randrange(10, 100)):
            sender, receiver, sent, received = rng.choice(flows)
            match rng.randrange(3):
                case 0:
                    message = rng.randbytes(rng.choice((1, 1000, 300_000, 2_000_000)))
                    try:
                        sent.append(message[: sender.send(message)])
                    except BlockingIOError:
                        harness.run_once()
                case 1:
                    try:
                        received.append(receiver.recv(rng.choice((10, 100_000, 1 << 20))))
                    except BlockingIOError:
                        harness.run_once()
                case _:
                    harness.run_once()
        for sender, _, _, _ in flows:
            sender.shutdown(socket.SHUT_WR)
        for _, receiver, sent, received in flows:
            while chunk := harness.read(receiver, 1 << 20):
                received.append(chunk)
            assert b"".join(received) == b"".join(sent)
        harness.run_until_idle()
        assert harness.relay.connections == 0
    finally:
        harness.close()


def test_relay_without_splice_serves_a_blocked_reader_and_half_closes(monkeypatch: pytest.MonkeyPatch, request) -> None:
    monkeypatch.delattr(os, "splice")
    harness = RelayHarness()
    request.addfinalizer(harness.close)
    client, backend = harness.connect()
    sent = bytearray()
    while not any(side.buffered for side in harness.relay.sides.values()):
        with contextlib.suppress(BlockingIOError):
            data = os.urandom(1 << 16)
            sent += data[: client.send(data)]
        harness.run_once()
    client.shutdown(socket.SHUT_WR)
    assert harness.read(backend, len(sent) + 1) == sent
    backend.send(b"done")
    assert harness.read(client, 4) == b"done" and harness.traffic.sent_bytes == len(sent)


def test_relay_uses_splice_only_if_it_preserves_the_data(monkeypatch: pytest.MonkeyPatch) -> None:
    with contextlib.closing(RelayHarness()) as harness:
        assert harness.relay._can_splice
    monkeypatch.setattr(os, "splice", lambda _source, sink, size, **_: os.write(sink, bytes(size)))
    with contextlib.closing(RelayHarness()) as harness:
        assert not harness.relay._can_splice
