"""The gateway as a process, with real sockets: forwarding, closes and failures (behaviour GW1-GW6)."""

import contextlib
import hashlib
import random
import resource
import signal
import socket
import ssl
import struct
import threading
from collections.abc import Iterator
from pathlib import Path

import orjson
import pytest

from kvorum.base.net.http import Connection
from kvorum.base.net.self_signed import write_certificate
from kvorum.gateway.relay import FREE_PIPES_MAX
from loadtest.harness.launcher import Kind, Port, wait_until
from tests.gateway.backends import (
    ACTIVATED,
    DEACTIVATED,
    READY,
    STILL_INACTIVE,
    Backend,
    GatewayProcess,
    dropping_syns,
    kvorum_only,
    read_all,
    read_exactly,
    round_trip,
)
from tests.servers import SUBJECT
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

RESET = struct.pack("ii", 1, 0)
PAUSED = "paused accepting connections"
RESUMED = "accepting connections again"


def name_sending_backend(name: bytes, port: int = 0) -> Backend:
    return Backend(lambda connection: connection.sendall(name), port, sends_first=True)


def connect_and_read(gateway: GatewayProcess) -> bytes:
    """The backend's bytes up to EOF; empty if there is no backend."""
    with gateway.connect() as connection:
        return read_all(connection)


@pytest.fixture
def unused_port() -> Iterator[Port]:
    with Port() as port:
        yield port


def count_fds(gateway: GatewayProcess) -> int:
    return len(list(Path(f"/proc/{gateway.process.pid}/fd").iterdir()))


class TestEndpoints:
    def test_ready_log_line_lists_endpoints(self, tmp_path: Path) -> None:
        """GW4, GW6."""
        with GatewayProcess(
            tmp_path, "--endpoints=http://127.0.0.1:1,https://127.0.0.1:2", "--endpoints=127.0.0.1:3"
        ) as gw:
            (line,) = gw.log_lines(READY)
            assert line["endpoints"] == ["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"]
            assert line["level"] == "info"

    def test_connections_are_balanced_round_robin(self, tmp_path: Path) -> None:
        """GW1; a host may be a name."""
        with name_sending_backend(b"a") as a, name_sending_backend(b"b") as b:
            flags = f"--endpoints=http://{a.address},localhost:{b.port}"
            with GatewayProcess(tmp_path, flags) as gateway:
                assert [connect_and_read(gateway) for _ in range(4)] == [b"a", b"b", b"a", b"b"]

    @pytest.mark.slow
    def test_unreachable_endpoint_is_deactivated_and_later_reactivated(self, tmp_path: Path, unused_port: Port) -> None:
        """GW2: the same connection gets the next endpoint."""
        address = f"127.0.0.1:{unused_port.number}"
        with name_sending_backend(b"a") as a:
            flags = (f"--endpoints={address},{a.address}", "--retry-delay=50ms")
            with GatewayProcess(tmp_path, *flags) as gateway:
                assert [connect_and_read(gateway) for _ in range(4)] == [b"a"] * 4
                (line,) = gateway.log_lines(DEACTIVATED)
                error = f"dial tcp {address}: connect: connection refused"
                assert (line["level"], line["address"], line["interval"]) == ("warn", address, 0.05)
                assert line["error"] == error
                line = gateway.wait_for_log(STILL_INACTIVE, 2)[0]
                assert (line["level"], line["address"], line["interval"]) == ("warn", address, 0.05)
                assert line["error"] == error
                with name_sending_backend(b"b", unused_port.number):
                    (line,) = gateway.wait_for_log(ACTIVATED)
                    assert (line["level"], line["address"]) == ("info", address)
                    assert {connect_and_read(gateway), connect_and_read(gateway)} == {b"a", b"b"}
                assert [connect_and_read(gateway) for _ in range(3)] == [b"a"] * 3
                assert len(gateway.log_lines(DEACTIVATED)) == 2

    def test_client_connection_is_closed_when_all_endpoints_are_down(self, tmp_path: Path, unused_port: Port) -> None:
        """GW3; logged once."""
        with GatewayProcess(
            tmp_path, f"--endpoints=127.0.0.1:{unused_port.number},[::1]:{unused_port.number}"
        ) as gateway:
            assert [connect_and_read(gateway) for _ in range(3)] == [b"", b"", b""]
            assert len(gateway.log_lines(DEACTIVATED)) == 2
            if SUBJECT is Kind.KVORUM:
                assert len(gateway.log_lines("no active endpoint; closing client connections")) == 1

    @kvorum_only
    @pytest.mark.parametrize("flags", [(), ("--retry-delay=1h",)], ids=["default", "explicit"])
    def test_rolling_restart_rejects_no_client(self, tmp_path: Path, flags) -> None:
        with Port() as a, Port() as b:
            endpoints = f"--endpoints=127.0.0.1:{a.number},127.0.0.1:{b.number}"
            with GatewayProcess(tmp_path, endpoints, *flags) as gateway:
                for name, port in [(b"a", a), (b"b", b)] * 2:
                    with name_sending_backend(name, port.number):
                        assert [connect_and_read(gateway) for _ in range(3)] == [name] * 3

    @kvorum_only
    def test_name_without_address_leaves_the_other_endpoints_in_use(self, tmp_path: Path) -> None:
        """The name is invalid, so that no DNS server is queried."""
        with Backend() as a, GatewayProcess(tmp_path, f"--endpoints=no..name:1,{a.address}") as gateway:
            assert [round_trip(gateway, b"x") for _ in range(3)] == [b"x"] * 3
            assert [line["host"] for line in gateway.wait_for_log("failed to resolve endpoint host")] == ["no..name"]

    @pytest.mark.slow
    @kvorum_only
    def test_connections_to_a_hung_endpoint_are_closed_and_counted(self, tmp_path: Path, unused_port: Port) -> None:
        def get(path):
            with contextlib.closing(Connection(("127.0.0.1", unused_port.number), DEADLINE_S)) as connection:
                response, body = connection.send_request(path)
                return response.status, body.decode()

        with socket.create_server(("127.0.0.1", 0)) as listener, Backend() as b:
            hung = f"127.0.0.1:{listener.getsockname()[1]}"
            flags = f"--endpoints={hung},{b.address}", f"--metrics-addr=http://127.0.0.1:{unused_port.number}"
            with GatewayProcess(tmp_path, *flags) as gateway:
                with gateway.connect() as client, pytest.raises(ConnectionResetError):
                    client.recv(1)
                assert [round_trip(gateway, b"xy") for _ in range(3)] == [b"xy"] * 3
                expected = {
                    f'kvorum_gateway_endpoint_{name}{{endpoint="{address}"}} {value}'
                    for name, values in {
                        "up": (0, 1),
                        "open_connections": (0, 0),
                        "connections_total": (1, 3),
                        "evicted_connections_total": (1, 0),
                        "deactivations_total": (1, 0),
                        "sent_bytes_total": (0, 6),
                        "received_bytes_total": (0, 6),
                    }.items()
                    for address, value in zip((hung, b.address), values, strict=True)
                }
                wait_until(lambda: expected <= set(get("/metrics")[1].splitlines()), "the metrics", DEADLINE_S)
                status, body = get("/health")
                assert (status, orjson.loads(body)["endpoints"]) == (200, {hung: False, b.address: True})
                assert get("/other")[0] == 404
                b.close()
                gateway.connect().close()
                wait_until(lambda: get("/health")[0] == 503, "the gateway is unhealthy", DEADLINE_S)

    def test_backend_death_closes_its_connections_and_new_ones_fail_over(self, tmp_path: Path) -> None:
        with (
            Backend() as a,
            Backend() as b,
            GatewayProcess(tmp_path, f"--endpoints={a.address},{b.address}") as gateway,
        ):
            with gateway.connect() as client:
                client.sendall(b"x")
                assert client.recv(1) == b"x"
                a.close()
                assert client.recv(1) == b""
            assert [round_trip(gateway, b"y") for _ in range(3)] == [b"y"] * 3
            assert (a.accepted, b.accepted) == (1, 3)


class TestForwarding:
    @kvorum_only
    def test_half_close_leaves_other_direction_open(self, tmp_path: Path) -> None:
        """The server responds after the client's half-close."""

        def respond_after_eof(connection: socket.socket) -> None:
            connection.sendall(b"<" + read_all(connection) + b">")

        message = bytes(range(256)) * 4096
        with (
            Backend(respond_after_eof, sends_first=True) as backend,
            GatewayProcess(tmp_path, f"--endpoints={backend.address}") as gateway,
        ):
            for text in (message, b""):
                with gateway.connect() as client:
                    client.sendall(text)
                    client.shutdown(socket.SHUT_WR)
                    assert read_all(client) == b"<" + text + b">"

    def test_tls_passes_through(self, tmp_path: Path) -> None:
        """GW4."""
        cert, key = str(tmp_path / "cert"), str(tmp_path / "key")
        write_certificate(cert, key, ["localhost"], 1)
        server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server_context.load_cert_chain(cert, key)

        def serve(connection: socket.socket) -> None:
            with server_context.wrap_socket(connection, server_side=True) as tls_socket:
                tls_socket.sendall(tls_socket.recv(100).upper())
                with contextlib.suppress(ssl.SSLError):
                    tls_socket.recv(1)  # the client just closes

        client_context = ssl.create_default_context(cafile=cert)
        with (
            Backend(serve) as backend,
            GatewayProcess(tmp_path, f"--endpoints=https://{backend.address}") as gateway,
            client_context.wrap_socket(gateway.connect(), server_hostname="localhost") as tls_socket,
        ):
            tls_socket.sendall(b"secret")
            assert tls_socket.recv(100) == b"SECRET"

    @pytest.mark.slow
    def test_slow_reader_applies_backpressure_only_to_its_own_connection(self, tmp_path: Path) -> None:
        """The server sends 256 MiB, more than all buffers hold, so it advances only as the client reads."""
        chunk = bytes(range(256)) * 4096
        count = 256
        done = threading.Event()

        def serve(connection: socket.socket) -> None:
            if connection.recv(4) == b"much":
                for _ in range(count):
                    connection.sendall(chunk)
                done.set()
            else:
                connection.sendall(b"some")

        with Backend(serve) as backend, GatewayProcess(tmp_path, f"--endpoints={backend.address}") as gateway:
            with gateway.connect() as slow:
                slow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
                slow.sendall(b"much")
                first = slow.recv(1000)
                for _ in range(5):
                    assert round_trip(gateway, b"else") == b"some"
                assert not done.is_set()
                digest, size = hashlib.sha256(first), len(first)
                while part := slow.recv(1 << 20):
                    digest.update(part)
                    size += len(part)
            assert size == count * len(chunk)
            assert digest.digest() == hashlib.sha256(chunk * count).digest()

    @kvorum_only
    @pytest.mark.parametrize("resetting_side", ["client", "server"])
    def test_tcp_reset_is_propagated(self, tmp_path: Path, resetting_side: str) -> None:
        seen = threading.Event()

        def serve(connection: socket.socket) -> None:
            assert connection.recv(1) == b"x"
            connection.sendall(b"x")
            if resetting_side == "server":
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
                return
            with contextlib.suppress(ConnectionResetError):
                connection.recv(1)
                return
            seen.set()

        with Backend(serve) as backend, GatewayProcess(tmp_path, f"--endpoints={backend.address}") as gateway:
            with gateway.connect() as client:
                client.sendall(b"x")
                assert client.recv(1) == b"x"
                if resetting_side == "server":
                    with pytest.raises(ConnectionResetError):
                        client.recv(1)
                else:
                    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
            if resetting_side == "client":
                assert seen.wait(DEADLINE_S)


class TestManyConnections:
    @pytest.mark.slow
    def test_serves_500_concurrent_connections_without_leaking_fds(self, tmp_path: Path) -> None:
        count = 500
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        assert hard >= 4 * count
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        try:
            with (
                Backend() as a,
                Backend() as b,
                GatewayProcess(tmp_path, f"--endpoints={a.address},{b.address}") as gateway,
            ):
                before = count_fds(gateway)
                with contextlib.ExitStack() as stack:
                    clients = [stack.enter_context(gateway.connect()) for _ in range(count)]
                    for number, client in enumerate(clients):
                        client.sendall(b"%d." % number)
                    for number, client in enumerate(clients):
                        assert client.recv(100) == b"%d." % number
                    assert (a.accepted, b.accepted) == (count / 2, count / 2)
                    if SUBJECT is Kind.KVORUM:
                        assert count_fds(gateway) - before <= 2 * count + 4
                wait_until(lambda: count_fds(gateway) <= before + 4, "closed connections leave nothing", DEADLINE_S)
                wait_until(
                    lambda: a.connections == b.connections == 0, "the servers' connections are closed", DEADLINE_S
                )
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))

    @pytest.mark.slow
    @kvorum_only
    def test_accepting_pauses_at_fd_limit_and_resumes(self, tmp_path: Path) -> None:
        with Backend() as backend, GatewayProcess(tmp_path, f"--endpoints={backend.address}", max_fds=64) as gateway:
            max_connections = gateway.log_lines(READY)[0]["connections-max"]
            assert 0 < max_connections <= 16
            with contextlib.ExitStack() as stack:
                clients = [gateway.connect() for _ in range(max_connections + 3)]
                for client in clients:
                    stack.enter_context(client)
                    client.sendall(b"x")
                for client in clients[:max_connections]:
                    assert client.recv(1) == b"x"
                (line,) = gateway.wait_for_log(PAUSED)
                assert line["connections"] == max_connections
                assert line["reason"] == f"all {max_connections} connections are in use"
                (line,) = gateway.log_lines("80% of file descriptors are used")
                assert 51 <= line["used"] < line["limit"] == 64
                assert backend.accepted == max_connections
                for client in clients[:3]:
                    client.close()
                for client in clients[max_connections:]:
                    assert client.recv(1) == b"x"
            gateway.wait_for_log(RESUMED)
            assert round_trip(gateway, b"y") == b"y"

    @pytest.mark.slow
    @kvorum_only
    @pytest.mark.parametrize("descriptors", [None, 96], ids=["", "few-descriptors"])
    def test_random_closes_and_resets_leak_no_fds(self, tmp_path: Path, descriptors: int | None) -> None:
        """Closes, half-closes and resets on both sides at random moments, also with unread bytes in flight."""

        def serve(connection: socket.socket) -> None:
            rng = random.Random(connection.recv(8))
            if rng.random() < 0.2:
                connection.sendall(bytes(rng.randrange(3_000_000)))
                return
            while chunk := connection.recv(1 << 16):
                if rng.random() < 0.02:
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
                    return
                connection.sendall(chunk)

        def run_client(gateway: GatewayProcess, rng: random.Random) -> None:
            with gateway.connect() as client:
                client.sendall(rng.randbytes(8))
                for _ in range(rng.randrange(5)):
                    client.sendall(bytes(rng.choice((1, 1000, 10_000))))
                    if rng.random() < 0.5:
                        client.recv(1 << 20, socket.MSG_DONTWAIT)
                match rng.randrange(3):
                    case 0:
                        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
                    case 1:
                        client.shutdown(socket.SHUT_WR)
                        read_all(client)

        with Backend(serve) as a, Backend(serve) as b:
            flags = f"--endpoints={a.address},{b.address}"
            with GatewayProcess(tmp_path, flags, max_fds=descriptors) as gateway:
                before = count_fds(gateway)

                def run(seed: int) -> None:
                    rng = random.Random(seed)
                    for _ in range(8):
                        try:
                            run_client(gateway, rng)
                        except TimeoutError:
                            raise  # no client may hang
                        except OSError:
                            continue  # the server broke it, or has nothing to read yet

                threads = [threading.Thread(target=run, args=(seed,)) for seed in range(24)]
                for thread in threads:
                    thread.start()
                for thread in threads:
                    thread.join()
                wait_until(
                    lambda: a.connections == b.connections == 0, "the servers' connections are closed", DEADLINE_S
                )
                wait_until(lambda: count_fds(gateway) <= before + 2 * FREE_PIPES_MAX, "nothing is left", DEADLINE_S)
                assert gateway.process.poll() is None
                assert len(gateway.log_lines()) == gateway.log_path.read_bytes().count(b"\n")


@kvorum_only
class TestOutOfDescriptors:
    """The descriptor limit is lowered after startup."""

    def set_fd_limit(self, gateway: GatewayProcess, number: int) -> None:
        _, hard = resource.prlimit(gateway.process.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(gateway.process.pid, resource.RLIMIT_NOFILE, (number, hard))

    @pytest.mark.slow
    def test_accept_without_free_fd_pauses_then_resumes(self, tmp_path: Path) -> None:
        with Backend() as backend, GatewayProcess(tmp_path, f"--endpoints={backend.address}") as gateway:
            self.set_fd_limit(gateway, count_fds(gateway))
            with gateway.connect() as client:
                client.sendall(b"x")
                line = gateway.wait_for_log(PAUSED)[0]
                assert line["reason"] == "too many open files"
                self.set_fd_limit(gateway, 100)
                assert client.recv(1) == b"x"
            gateway.wait_for_log(RESUMED)

    @pytest.mark.slow
    def test_dial_without_free_fd_does_not_deactivate_endpoint(self, tmp_path: Path) -> None:
        """That is not the endpoint's failure."""
        with Backend() as backend, GatewayProcess(tmp_path, f"--endpoints={backend.address}") as gateway:
            before = count_fds(gateway)
            self.set_fd_limit(gateway, before + 1)
            assert connect_and_read(gateway) == b""
            (line,) = gateway.log_lines("cannot dial an endpoint")
            assert (line["address"], line["error"]) == (backend.address, "too many open files")
            self.set_fd_limit(gateway, before + 10)
            assert round_trip(gateway, b"x") == b"x"
            assert gateway.log_lines(DEACTIVATED) == []

    @pytest.mark.slow
    def test_relay_buffers_in_memory_without_free_fd_for_a_pipe(self, tmp_path: Path) -> None:
        message = bytes(range(256)) * (1 << 17)
        with Backend() as backend, GatewayProcess(tmp_path, f"--endpoints={backend.address}") as gateway:
            self.set_fd_limit(gateway, count_fds(gateway) + 2)
            sender = threading.Thread(target=lambda: client.sendall(message))
            with gateway.connect() as client:
                sender.start()
                assert read_exactly(client, len(message)) == message
                sender.join()


@kvorum_only
class TestStop:
    @pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
    def test_signal_closes_connections_and_sets_exit_status(self, tmp_path: Path, number: signal.Signals) -> None:
        with Backend() as backend, GatewayProcess(tmp_path, f"--endpoints={backend.address}") as gateway:
            with gateway.connect() as client:
                client.sendall(b"x")
                assert client.recv(1) == b"x"
                assert gateway.stop(number) == -number
                assert client.recv(1) == b""
            (line,) = gateway.log_lines("stopping")
            assert (line["signal"], line["connections"]) == (number.name, 1)

    def test_shutdown_closes_connection_that_is_still_dialing(self, tmp_path: Path) -> None:
        """The endpoint's backlog is full, so it neither accepts nor refuses the connection."""
        with contextlib.ExitStack() as stack:
            port = stack.enter_context(dropping_syns())
            gateway = stack.enter_context(GatewayProcess(tmp_path, f"--endpoints=127.0.0.1:{port}"))
            before = count_fds(gateway)
            client = stack.enter_context(gateway.connect())
            wait_until(lambda: count_fds(gateway) >= before + 2, "the gateway dials", DEADLINE_S)
            assert gateway.stop() == -signal.SIGTERM
            assert client.recv(1) == b""
            assert gateway.log_lines("stopping")[0]["connections"] == 1

    @pytest.mark.slow
    def test_a_second_signal_does_not_wait_for_slow_readers(self, tmp_path: Path) -> None:
        started = threading.Event()

        def serve(connection: socket.socket) -> None:
            while True:
                connection.sendall(bytes(1 << 20))
                started.set()

        with (
            Backend(serve, sends_first=True) as backend,
            GatewayProcess(tmp_path, f"--endpoints={backend.address}", slow_stop=True) as gateway,
            gateway.connect() as slow,
        ):
            slow.recv(1)
            assert started.wait(DEADLINE_S)
            gateway.process.send_signal(signal.SIGTERM)
            gateway.wait_for_log("stopping")
            assert gateway.stop(signal.SIGINT) == -signal.SIGTERM
