"""Relays between members: bytes wait only in a blocked direction, and are delivered once it is healed."""

import asyncio
import contextlib
import gc
import os
import random
import socket
import subprocess
import sys
from collections.abc import Iterator

import pytest

from loadtest.harness.launcher import Port, wait_until
from loadtest.harness.peer_links import PeerLinks, socket_inode

pytestmark = [pytest.mark.live, pytest.mark.slow]

QUIET_S = 0.2  # a failure to block would show within microseconds


class FakePeer:
    """A peer listener, and the connections it has accepted."""

    def __init__(self) -> None:
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.listener.settimeout(5)
        self.port = self.listener.getsockname()[1]
        self.accepted: list[socket.socket] = []

    def accept(self) -> socket.socket:
        connection, _ = self.listener.accept()
        connection.settimeout(5)
        self.accepted.append(connection)
        return connection

    def close(self) -> None:
        for opened in (self.listener, *self.accepted):
            opened.close()


class Pair:
    """Members `a` and `b`; this process dials as `a`."""

    def __init__(self) -> None:
        self.b = FakePeer()
        self.ports = [Port(), Port()]
        roots = {"a": os.getpid(), "b": os.getpid()}
        self.links = PeerLinks(roots.get)
        self.links.add("a", self.ports[0].number, 1)
        self.links.add("b", self.ports[1].number, self.b.port)
        self.dialled: list[socket.socket] = []

    def dial(self) -> socket.socket:
        connection = socket.create_connection(("127.0.0.1", self.ports[1].number), 5)
        self.dialled.append(connection)
        return connection

    def connect(self) -> tuple[socket.socket, socket.socket]:
        return self.dial(), self.b.accept()

    def close(self) -> None:
        for connection in self.dialled:
            connection.close()
        self.links.close()
        self.b.close()
        for port in self.ports:
            port.release()


@pytest.fixture
def pair() -> Iterator[Pair]:
    pair = Pair()
    yield pair
    pair.close()


def receives_nothing(connection: socket.socket) -> bool:
    connection.settimeout(QUIET_S)
    try:
        return connection.recv(1) == b"never sent"
    except TimeoutError:
        return True
    finally:
        connection.settimeout(5)


def test_relay_forwards_bytes_both_ways_and_the_close(pair: Pair) -> None:
    dialer, acceptor = pair.connect()
    dialer.sendall(b"ask")
    assert acceptor.recv(9) == b"ask"
    acceptor.sendall(b"answer")
    assert dialer.recv(9) == b"answer"
    assert pair.links.connections == {("a", "b"): 1}
    acceptor.close()
    assert dialer.recv(9) == b""
    wait_until(lambda: not pair.links.connections, "the relay to forget the connection")


def test_blocked_dialer_direction_delivers_after_heal(pair: Pair) -> None:
    dialer, acceptor = pair.connect()
    pair.links.block(("a", "b"))
    dialer.sendall(b"late")
    acceptor.sendall(b"now")
    assert dialer.recv(9) == b"now"
    assert receives_nothing(acceptor)
    pair.links.heal()
    assert acceptor.recv(9) == b"late"


def test_blocked_acceptor_direction_delivers_after_heal(pair: Pair) -> None:
    dialer, acceptor = pair.connect()
    pair.links.block(("b", "a"))
    dialer.sendall(b"now")
    acceptor.sendall(b"late")
    assert acceptor.recv(9) == b"now"
    assert receives_nothing(dialer)
    pair.links.heal()
    assert dialer.recv(9) == b"late"


@pytest.mark.parametrize("direction", [("a", "b"), ("b", "a")])
def test_new_connection_waits_while_either_direction_is_blocked(pair: Pair, direction: tuple[str, str]) -> None:
    pair.links.block(direction)
    dialer = pair.dial()
    dialer.sendall(b"hello")
    pair.b.listener.settimeout(QUIET_S)
    with pytest.raises(TimeoutError):
        pair.b.accept()
    pair.b.listener.settimeout(5)
    pair.links.heal()
    assert pair.b.accept().recv(9) == b"hello"


def test_an_isolated_member_is_cut_off_in_every_direction(pair: Pair) -> None:
    dialer, acceptor = pair.connect()
    pair.links.isolate("a")
    dialer.sendall(b"x")
    acceptor.sendall(b"y")
    assert receives_nothing(dialer) and receives_nothing(acceptor)
    pair.links.heal()
    assert (acceptor.recv(1), dialer.recv(1)) == (b"x", b"y")


def test_dropped_connections_can_be_reopened(pair: Pair) -> None:
    dialer, acceptor = pair.connect()
    pair.links.drop_connections()
    assert dialer.recv(1) == acceptor.recv(1) == b""
    dialer, acceptor = pair.connect()
    dialer.sendall(b"again")
    assert acceptor.recv(9) == b"again"


def test_fast_sender_gets_backpressure_and_loses_nothing(pair: Pair) -> None:
    dialer, acceptor = pair.connect()
    data = random.randbytes(1 << 20) * 32
    dialer.settimeout(QUIET_S)
    sent = 0
    with pytest.raises(TimeoutError):  # the relay stops reading when the receiver does
        while sent < len(data):
            sent += dialer.send(data[sent:])
    dialer.settimeout(5)
    received = bytearray()
    while len(received) < sent:
        received += acceptor.recv(1 << 20)
    assert bytes(received) == data[:sent]


def test_connection_to_non_listening_member_is_closed(pair: Pair) -> None:
    connection = socket.create_connection(("127.0.0.1", pair.ports[0].number), 5)  # `a` listens nowhere
    pair.dialled.append(connection)
    assert connection.recv(1) == b""


def test_connection_from_non_member_process_is_closed(pair: Pair) -> None:
    """The relay identifies the dialing process, and closes connections that are not from a member."""
    code = f"import socket; input(); print(socket.create_connection(('127.0.0.1', {pair.ports[1].number})).recv(1))"
    # Once `setsid --fork` has exited, its child is no descendant of this process, which is member `a`.
    command = ["setsid", "--fork", sys.executable, "-W", "ignore", "-c", code]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as non_member:
        non_member.wait(30)
        assert non_member.communicate("\n", 30)[0] == "b''\n"


def test_connection_that_arrives_while_links_close_is_closed(pair: Pair) -> None:
    run = pair.links._run

    async def dial_then(shut_down):
        pair.dial()
        await asyncio.sleep(0)  # the loop accepts the connection right after the first step of `shut_down`
        await shut_down

    pair.links._run = lambda shut_down: run(dial_then(shut_down))
    pair.links.close()
    pair.links.close = lambda: None
    with contextlib.suppress(ConnectionResetError):
        assert pair.dialled[0].recv(1) == b""
    gc.collect()  # a leaked socket would fail this test with a warning, instead of a later one


def test_socket_that_its_process_has_closed_has_no_inode():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with socket.create_connection(listener.getsockname()) as dialer:
            ports = dialer.getsockname()[1], listener.getsockname()[1]
            assert socket_inode(*ports) == os.fstat(dialer.fileno()).st_ino
        assert socket_inode(*ports) is None
