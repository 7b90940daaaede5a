"""Listeners for clients and members (behaviour S37, HT22-HT24, HT27)."""

import errno
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum.base.net.listeners import ListenFailed
from kvorum.base.net.urls import Url, parse_url
from kvorum.node.flags import Start, parse
from kvorum.node.processes import listeners
from kvorum.node.processes.child import Listener, ListenerKind
from loadtest.harness.launcher import Port
from tests.waiting import DEADLINE_S


def bind(*texts: str, reuse_port: bool = False) -> list[Listener]:
    bound = listeners.bind([(parse_url(text), ListenerKind.ALL) for text in texts], reuse_port)
    listeners.listen(bound)
    return bound


def bound_name(fd: int) -> object:
    with socket.socket(fileno=os.dup(fd)) as view:
        return view.getsockname()


@pytest.fixture
def port() -> Iterator[int]:
    with Port() as held:
        yield held.number


@pytest.mark.parametrize(("host", "name"), [("127.0.0.1", "127.0.0.1"), ("localhost", "127.0.0.1")])
def test_tcp_listener_is_bound_non_blocking_and_accepts_connections(host: str, name: str, port: int) -> None:
    bound = bind(f"http://{host}:{port}")
    try:
        assert bound_name(bound[0].fd) == (name, port)
        assert not os.get_blocking(bound[0].fd)
        with socket.create_connection(("127.0.0.1", port), timeout=DEADLINE_S):
            pass
    finally:
        listeners.close(bound)


@pytest.mark.skipif(not Path("/proc/net/if_inet6").exists(), reason="no IPv6 here")
@pytest.mark.parametrize("hosts", [["[::]"], ["0.0.0.0"], ["0.0.0.0", "[::1]"]])
def test_wildcard_addresses_accept_ipv4_and_ipv6(hosts: list[str], port: int) -> None:
    bound = bind(*(f"http://{host}:{port}" for host in hosts))
    try:
        for host in ("127.0.0.1", "::1"):
            with socket.create_connection((host, port), timeout=DEADLINE_S):
                pass
    finally:
        listeners.close(bound)


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]"])
def test_wildcard_address_falls_back_to_ipv4_without_ipv6(
    host: str, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Ipv4Only(socket.socket):
        def __init__(self, family: int = -1, kind: int = -1, fileno: int | None = None) -> None:
            if family == socket.AF_INET6:
                raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))
            super().__init__(family, kind, fileno=fileno)

    monkeypatch.setattr(socket, "socket", Ipv4Only)
    bound = bind(f"http://{host}:{port}")
    try:
        assert bound_name(bound[0].fd) == ("0.0.0.0", port)
    finally:
        listeners.close(bound)


def test_port_in_use_fails_bind_without_leaking_sockets(port: int) -> None:
    """S37; what was bound before is closed again."""
    with socket.socket() as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # an earlier test may have used the port
        other.bind(("127.0.0.1", port))
        other.listen()
        before = len(list(Path("/proc/self/fd").iterdir()))
        with pytest.raises(ListenFailed) as raised:
            bind("http://127.0.0.1:0", f"http://127.0.0.1:{port}")
        assert str(raised.value) == f"listen tcp 127.0.0.1:{port}: bind: address already in use"
        assert len(list(Path("/proc/self/fd").iterdir())) == before


def test_connections_are_refused_between_bind_and_listen(
    port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    bound = listeners.bind([(parse_url(f"http://127.0.0.1:{port}"), ListenerKind.ALL)], False)
    bound += listeners.bind([(parse_url("unix://k"), ListenerKind.ALL)], False)
    try:
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", port), timeout=DEADLINE_S)
        with socket.socket(socket.AF_UNIX) as client, pytest.raises(ConnectionRefusedError):
            client.connect("k")
        listeners.listen(bound)
        socket.create_connection(("127.0.0.1", port), timeout=DEADLINE_S).close()
    finally:
        listeners.close(bound)


def test_supervisor_leaves_listening_on_peer_port_to_raft(port: int) -> None:
    bound = listeners.bind([(parse_url(f"http://127.0.0.1:{port}"), ListenerKind.PEERS)], False)
    try:
        listeners.listen(bound)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", port), timeout=DEADLINE_S)
    finally:
        listeners.close(bound)


def test_second_listen_on_same_bound_port_fails(port: int) -> None:
    first, second = (listeners.bind([(parse_url(f"http://127.0.0.1:{port}"), ListenerKind.ALL)], False) for _ in "12")
    try:
        listeners.listen(first)
        with pytest.raises(ListenFailed, match="address already in use"):
            listeners.listen(second)
    finally:
        listeners.close([*first, *second])


@pytest.mark.parametrize("reuse_port", [False, True])
@pytest.mark.parametrize(("peers", "clients"), [("127.0.0.1", "localhost"), ("0.0.0.0", "127.0.0.1")])
def test_same_port_for_peers_and_clients_is_rejected(peers: str, clients: str, reuse_port: bool, port: int) -> None:
    """The kernel would let both bind it, and only one of them listen."""
    endpoints = [
        (parse_url(f"http://{peers}:{port}"), ListenerKind.PEERS),
        (parse_url(f"http://{clients}:{port}"), ListenerKind.ALL),
    ]
    before = len(list(Path("/proc/self/fd").iterdir()))
    with pytest.raises(ListenFailed) as raised:
        listeners.bind(endpoints, reuse_port)
    assert str(raised.value) == f"listen tcp 127.0.0.1:{port}: bind: address already in use"
    assert len(list(Path("/proc/self/fd").iterdir())) == before


def test_http_and_https_on_same_address_share_one_socket(
    port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for urls in ((f"http://localhost:{port}", f"https://127.0.0.1:{port}"), ("unix://k", "unixs://k")):
        bound = bind(*urls)
        assert [str(listener.url) for listener in bound] == list(urls)
        assert bound[0].fd == bound[1].fd
        listeners.close(bound)
    assert list(tmp_path.iterdir()) == []
    with pytest.raises(ListenFailed, match="address already in use"):
        bind(f"http://localhost:{port}", f"http://127.0.0.1:{port}")


def test_reuse_port_allows_two_listeners_on_one_port(port: int) -> None:
    first = bind(f"http://127.0.0.1:{port}", reuse_port=True)
    second = bind(f"http://127.0.0.1:{port}", reuse_port=True)
    listeners.close([*first, *second])


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("http://192.0.2.1:2379", "listen tcp 192.0.2.1:2379: bind: cannot assign requested address"),
        ("http://[2001:db8::1]:2379", "listen tcp [2001:db8::1]:2379: bind: cannot assign requested address"),
        ("http://127.0.0.1:99999", "listen tcp: address 99999: invalid port"),
        ("http://127.0.0.1:999999999999", "listen tcp: address 999999999999: invalid port"),
        ("unix://none/s", "listen unix none/s: bind: no such file or directory"),
    ],
)
def test_invalid_address_fails_bind_with_go_style_error(
    url: str, reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ListenFailed) as raised:
        bind(url)
    assert str(raised.value) == reason


def test_unix_socket_file_is_replaced_on_bind_and_removed_on_close(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    bound = bind("unix://localhost:1234")
    with socket.socket(socket.AF_UNIX) as client:
        client.connect("localhost:1234")
    rebound = bind("unix://localhost:1234")
    listeners.close(rebound)
    assert list(tmp_path.iterdir()) == []
    listeners.close(bound)


def test_regular_file_at_socket_path_fails_bind_and_is_preserved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "k").write_text("mine")
    with pytest.raises(ListenFailed, match="address already in use"):
        bind("unix://k")
    assert (tmp_path / "k").read_text() == "mine"


@pytest.mark.parametrize(
    ("arguments", "endpoints"),
    [
        ((), [("localhost:2380", ListenerKind.PEERS), ("localhost:2379", ListenerKind.ALL)]),
        (
            (
                "--listen-client-http-urls=http://127.0.0.1:1",
                "--listen-metrics-urls=http://127.0.0.1:2",
                "--listen-peer-urls=http://127.0.0.1:4,http://127.0.0.1:3",
            ),
            [
                ("127.0.0.1:3", ListenerKind.PEERS),
                ("127.0.0.1:4", ListenerKind.PEERS),
                ("localhost:2379", ListenerKind.GRPC),
                ("127.0.0.1:1", ListenerKind.HTTP),
                ("127.0.0.1:2", ListenerKind.METRICS),
            ],
        ),
    ],
)
def test_listen_url_flags_map_to_listener_kinds(
    arguments: tuple[str, ...], endpoints: list[tuple[str, ListenerKind]]
) -> None:
    parsed = parse(["kvorum", *arguments], {}, lambda path: Path(path).read_bytes())
    assert isinstance(parsed, Start)
    assert listeners.configured_listeners(parsed.config) == [(Url("http", host), serves) for host, serves in endpoints]
