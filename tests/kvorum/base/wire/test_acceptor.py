"""TLS listeners: which clients are accepted, how rejections are logged, and certificate renewal."""

import asyncio
import contextlib
import errno
import resource
import socket
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, cast

import orjson
import pytest

from kvorum.base.net.ping import PING
from kvorum.base.runtime.memory import shares
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.base.wire.admission.accounts import CONNECTION_BYTES, CONNECTIONS, STREAM_BYTES
from kvorum.base.wire.admission.watches import WATCH_BYTES
from kvorum.base.wire.tls import Reloadable, server_context
from kvorum.base.wire.tls.files import read_revoked_serials
from kvorum.base.wire.tls.guard import PeerPolicy
from kvorum.base.wire.transport import acceptor as module
from kvorum.base.wire.transport import crl_sweep
from kvorum.base.wire.transport.acceptor import Acceptor, RejectionLog, Tls
from tests import virtual_time
from tests.fakes import pool_on
from tests.node.raft.peers.certificates import Authority, Files
from tests.virtual_time import LOOPS
from tests.waiting import DEADLINE_S, poll_until

REJECTED = "rejected connection"


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path, "ours")


@pytest.fixture
def server_files(ca: Authority) -> Files:
    """The listener's certificate and key."""
    return ca.certificate("listener")


@pytest.fixture(params=LOOPS)
def run(request: pytest.FixtureRequest) -> Callable[[Callable[[], Awaitable[None]]], None]:
    """Runs a test on each kind of loop."""
    return partial(virtual_time.run, loop=request.param)


class Echo(asyncio.Protocol):
    """Echoes its input with a prefix."""

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._transport.write(self._prefix + data)


@dataclass
class RunningListener:
    """A running listener and its log lines."""

    port: int
    lines: list[dict[str, Any]]

    async def wait_rejections(self, number: int = 1) -> list[dict[str, Any]]:
        """Waits for this many rejection log lines and returns them."""
        while len(found := [line for line in self.lines if line["msg"] == REJECTED]) < number:
            await asyncio.sleep(0.002)
        return found

    async def connect(self) -> socket.socket:
        return await asyncio.to_thread(socket.create_connection, ("127.0.0.1", self.port), DEADLINE_S)

    async def connect_tls(self, context: ssl.SSLContext, session: ssl.SSLSession | None = None) -> ssl.SSLSocket:
        """Opens a TLS connection and checks that it is accepted."""
        plain = await self.connect()

        def wrap() -> ssl.SSLSocket:
            with contextlib.ExitStack() as failed:
                failed.enter_context(plain)
                wrapped = failed.enter_context(context.wrap_socket(plain, server_hostname="localhost", session=session))
                response = send_hello(wrapped)
                if not response:
                    raise ConnectionError("closed")
                assert response == b"tls:hello"
                failed.pop_all()
                return wrapped

        return await asyncio.to_thread(wrap)


def send_hello(connection: socket.socket) -> bytes:
    connection.sendall(b"hello")
    return connection.recv(100)


@contextlib.asynccontextmanager
async def listening(
    server_files: Files,
    make_context: Callable[[], ssl.SSLContext],
    *,
    extra_files: Sequence[Path] = (),
    plain: bool = False,
    port: int = 0,
    has_siblings: bool = False,
    pool=None,
) -> AsyncIterator[RunningListener]:
    sock = socket.create_server(("127.0.0.1", port), reuse_port=has_siblings)
    endpoint = RunningListener(sock.getsockname()[1], [])
    log = Logger((lambda _level, line: endpoint.lines.append(orjson.loads(line)),), Level.INFO, LogFormat.JSON)
    contexts = Reloadable(
        [str(path) for path in (server_files.certificate, server_files.key, *extra_files)], make_context, log
    )
    rejections = RejectionLog(log, REJECTED, asyncio.get_running_loop().time)
    listener = Acceptor(
        sock,
        log,
        tls=Tls(contexts, lambda: Echo(b"tls:"), rejections, lambda: Echo(b"ping:")),
        plain=(lambda: Echo(b"plain:")) if plain else None,
        has_siblings=has_siblings,
        pool=pool,
    )
    try:
        yield endpoint
    finally:
        listener.abort()
        await asyncio.sleep(0)


def client(authority: Authority, files: Files | None = None) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=str(authority.file))
    if files is not None:
        context.load_cert_chain(files.certificate, files.key)
    return context


@pytest.mark.slow
def test_missing_untrusted_disallowed_or_revoked_client_cert_is_rejected_and_logged(
    run: Any, ca: Authority, server_files: Files, tmp_path: Path
) -> None:
    other_ca = Authority(tmp_path, "theirs")
    revoked = tmp_path / "revoked.pem"
    revoked_files = ca.certificate("gone")
    revoked.write_bytes(ca.revoked(revoked_files.certificate))

    def make_context() -> ssl.SSLContext:
        guard = PeerPolicy(common_names=("member", "gone"), revoked=read_revoked_serials(revoked))
        return server_context(server_files.certificate, server_files.key, client_ca=ca.file, guard=guard)

    async def test() -> None:
        async with listening(server_files, make_context) as endpoint:
            member = ca.certificate("member")
            cases = [
                (None, "peer did not return a certificate", "certificate required"),
                (other_ca.certificate("member"), "certificate verify failed", "unknown ca"),
                (
                    ca.certificate("other"),
                    "the certificate's common name is other, which is not allowed",
                    "closed|reset|pipe",
                ),
                (revoked_files, "the certificate with serial number [0-9A-F]+ is revoked", "closed|reset|pipe"),
            ]
            for number, (files, reason, client_error) in enumerate(cases, 1):
                with pytest.raises(OSError, match=client_error):
                    await endpoint.connect_tls(client(ca, files))
                line = (await endpoint.wait_rejections(number))[-1]
                assert line["level"] == "warn"
                assert line["remote-addr"].startswith("127.0.0.1:")
                with pytest.raises(OSError, match=reason):
                    raise OSError(line["error"])
            (await endpoint.connect_tls(client(ca, member))).close()

    run(test)


def test_plaintext_closed_and_timed_out_handshakes_are_logged_with_reason(
    run: Any, server_files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "HANDSHAKE_TIMEOUT_S", 0.1)

    async def test() -> None:
        async with listening(
            server_files, lambda: server_context(server_files.certificate, server_files.key)
        ) as endpoint:
            socket.create_connection(("127.0.0.1", endpoint.port)).close()  # a health probe is not logged
            for payload, reason in [
                (b"GET / HTTP/1.1\r\n\r\n", "the peer does not use TLS"),
                (None, "the connection was closed during the handshake"),
                (b"", "nothing was sent for 0.1 s"),
                (b"\x16\x03", "the handshake took longer than 0.1 s"),
            ]:
                # No await before the payload is sent, so the listener's timeout cannot start earlier.
                with socket.create_connection(("127.0.0.1", endpoint.port), DEADLINE_S) as connection:
                    name = connection.getsockname()
                    if payload is None:
                        connection.sendall(b"\x16")
                        connection.close()
                    else:
                        connection.sendall(payload)
                    [line] = await endpoint.wait_rejections()
                    endpoint.lines.clear()
                assert (line["remote-addr"], line["error"]) == (f"127.0.0.1:{name[1]}", reason)

    run(test)


@pytest.mark.slow
@pytest.mark.parametrize("has_siblings", [False, True])
def test_at_the_descriptor_limit_clients_are_served_and_new_connections_wait_or_go_to_a_sibling(
    run: Any, ca: Authority, server_files: Files, monkeypatch: pytest.MonkeyPatch, has_siblings: bool
) -> None:
    monkeypatch.setattr(module, "ACCEPT_PAUSE_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]

    def make_context() -> ssl.SSLContext:
        return server_context(server_files.certificate, server_files.key)

    async def test() -> None:
        async with listening(server_files, make_context, plain=True, port=port, has_siblings=has_siblings) as endpoint:
            with await endpoint.connect_tls(client(ca)) as established, socket.socket() as late:
                limit, checks = 3, []
                with monkeypatch.context() as patch:
                    patch.setattr(resource, "getrlimit", lambda kind: checks.append(kind) or (limit, limit))
                    late.connect(("127.0.0.1", port))
                    while not endpoint.lines:
                        await asyncio.sleep(0.002)
                    checks.clear()
                    while len(checks) < 2:  # the limit outlasts a pause
                        await asyncio.sleep(0.002)
                    assert await asyncio.to_thread(send_hello, established) == b"tls:hello"
                    if has_siblings:
                        with socket.create_server(("127.0.0.1", port), reuse_port=True) as sibling:
                            sibling.settimeout(DEADLINE_S)
                            for _ in range(20):
                                with socket.create_connection(("127.0.0.1", port), DEADLINE_S):
                                    sibling.accept()[0].close()
                [line] = endpoint.lines
                assert (line["msg"], line["limit"], line["connections"]) == ("paused accepting connections", limit, 1)
                if not has_siblings:
                    assert await asyncio.to_thread(send_hello, late) == b"plain:hello"
            while True:
                with contextlib.suppress(ConnectionRefusedError), await endpoint.connect_tls(client(ca)):
                    break

    run(test)


@pytest.mark.slow
def test_unreadable_renewed_certificate_is_used_once_it_becomes_readable(
    run: Any, ca: Authority, server_files: Files
) -> None:
    """A renewal tool may write the files first and change their owner afterwards."""
    readable = True

    def make_context() -> ssl.SSLContext:
        if not readable:  # simulated, because root can read any file
            raise PermissionError(errno.EACCES, "permission denied")
        return server_context(server_files.certificate, server_files.key)

    async def test() -> None:
        nonlocal readable
        async with listening(server_files, make_context) as endpoint:
            with await endpoint.connect_tls(client(ca)) as first:
                before = first.getpeercert()
            renewed = ca.certificate("renewed")
            readable = False
            server_files.certificate.write_bytes(renewed.certificate.read_bytes())
            server_files.key.write_bytes(renewed.key.read_bytes())
            with await endpoint.connect_tls(client(ca)) as meanwhile:
                assert meanwhile.getpeercert() == before
            readable = True
            server_files.key.chmod(0o640)
            with await endpoint.connect_tls(client(ca)) as second:
                assert second.getpeercert() != before

    run(test)


@pytest.mark.slow
def test_renewed_certificate_is_served_from_the_next_handshake(run: Any, ca: Authority, server_files: Files) -> None:
    async def test() -> None:
        async with listening(
            server_files, lambda: server_context(server_files.certificate, server_files.key)
        ) as endpoint:
            context = client(ca)
            with await endpoint.connect_tls(context) as first:
                before = first.getpeercert()
                renewed = ca.certificate("renewed")
                server_files.certificate.write_bytes(renewed.certificate.read_bytes())
                with await endpoint.connect_tls(context) as meanwhile:  # half of the pair is there
                    assert meanwhile.getpeercert() == before
                server_files.key.write_bytes(renewed.key.read_bytes())
                with await endpoint.connect_tls(context, first.session) as second:
                    assert second.getpeercert() != before
                assert await asyncio.to_thread(send_hello, first) == b"tls:hello"
            assert [line["level"] for line in endpoint.lines] == ["warn", "info"]

    run(test)


@pytest.mark.slow
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_updated_crl_rejects_new_and_resumed_handshakes(
    run: Any, version: ssl.TLSVersion, ca: Authority, server_files: Files, tmp_path: Path
) -> None:
    revoked = tmp_path / "revoked.pem"
    revoked.write_bytes(ca.revoked())
    member = ca.certificate("member")

    def make_context() -> ssl.SSLContext:
        guard = PeerPolicy(revoked=read_revoked_serials(revoked))
        return server_context(server_files.certificate, server_files.key, client_ca=ca.file, guard=guard)

    async def test() -> None:
        context = client(ca, member)
        context.maximum_version = version
        async with listening(server_files, make_context, extra_files=[revoked]) as endpoint:
            with await endpoint.connect_tls(context) as first:
                with await endpoint.connect_tls(context, first.session) as resumed:
                    assert resumed.session_reused is (version is ssl.TLSVersion.TLSv1_2)  # no TLS 1.3 tickets
                revoked.write_bytes(ca.revoked(member.certificate))
                with pytest.raises(OSError):
                    await endpoint.connect_tls(context, first.session)
                assert (await endpoint.wait_rejections())[0]["error"].endswith(" is revoked")

    run(test)


@pytest.mark.slow
@pytest.mark.parametrize("revokes", ["leaf", "intermediate"])
def test_updated_crl_closes_only_the_connections_that_it_revokes(run, revokes, ca, server_files, tmp_path, monkeypatch):
    monkeypatch.setattr(crl_sweep, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(crl_sweep, "CONNECTIONS_PER_STEP", 1)
    intermediate = Authority(tmp_path, "below", ca)
    agent = intermediate.certificate("agent")
    agent.certificate.write_bytes(agent.certificate.read_bytes() + intermediate.file.read_bytes())
    revoked = tmp_path / "revoked.pem"
    revoked.write_bytes(ca.revoked())

    def make_context() -> ssl.SSLContext:
        guard = PeerPolicy(revoked=read_revoked_serials(revoked))
        return server_context(server_files.certificate, server_files.key, client_ca=ca.file, guard=guard)

    def is_closed(connection):
        with contextlib.suppress(ConnectionError):
            return connection.recv(1) == b""
        return True

    async def test() -> None:
        async with listening(server_files, make_context, extra_files=[revoked], plain=True) as endpoint:
            with (
                await endpoint.connect_tls(client(ca, agent)) as first,
                await endpoint.connect_tls(client(ca, ca.certificate("other"))) as other,
                await endpoint.connect_tls(client(ca, agent)) as second,
                await endpoint.connect() as plain,
            ):
                assert await asyncio.to_thread(send_hello, plain) == b"plain:hello"
                revoked.write_bytes(ca.revoked(agent.certificate if revokes == "leaf" else intermediate.file))
                assert (await endpoint.wait_rejections())[0]["error"].endswith(" is revoked")
                with ThreadPoolExecutor(1) as fresh:  # a thread keeps OpenSSL's errors, which would fail its next call
                    assert await asyncio.wrap_future(fresh.submit(is_closed, first))
                    assert await asyncio.wrap_future(fresh.submit(is_closed, second))
                assert await asyncio.to_thread(send_hello, other) == b"tls:hello"
                assert await asyncio.to_thread(send_hello, plain) == b"plain:hello"

    run(test)


@pytest.mark.slow
@pytest.mark.parametrize(("leaf_days", "intermediate_days"), [(0.1, 1), (1, 0.1)], ids=["leaf", "intermediate"])
def test_session_is_not_resumed_after_its_chain_has_expired(
    run, leaf_days, intermediate_days, ca, server_files, tmp_path, monkeypatch
):
    ca.validity_days = intermediate_days
    intermediate = Authority(tmp_path, "below", ca)
    intermediate.validity_days = leaf_days
    member = intermediate.certificate("member")
    member.certificate.write_bytes(member.certificate.read_bytes() + intermediate.file.read_bytes())
    make_context = partial(server_context, server_files.certificate, server_files.key, client_ca=ca.file)
    later_s = time.time() + 86400 / 2

    async def test():
        context = client(ca, member)
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        async with listening(server_files, make_context) as endpoint:
            with await endpoint.connect_tls(context) as first:
                with await endpoint.connect_tls(context, first.session) as resumed:
                    assert resumed.session_reused
                monkeypatch.setattr(time, "time", lambda: later_s)
                with pytest.raises(OSError):
                    (await endpoint.connect_tls(context, first.session)).close()
                assert "has expired" in (await endpoint.wait_rejections())[0]["error"]
                # OpenSSL has the real time, so it accepts the certificate as it would a renewed one.
                with await endpoint.connect_tls(context, first.session) as retried:
                    assert not retried.session_reused

    run(test)


@pytest.mark.slow
def test_revoked_intermediate_ca_invalidates_its_certificates(
    run: Any, ca: Authority, server_files: Files, tmp_path: Path
) -> None:
    intermediate = Authority(tmp_path, "below", ca)
    member = intermediate.certificate("member")
    member.certificate.write_bytes(member.certificate.read_bytes() + intermediate.file.read_bytes())
    revoked = tmp_path / "revoked.pem"
    revoked.write_bytes(ca.revoked(intermediate.file, ca.file))  # a root is trusted for other reasons

    def make_context() -> ssl.SSLContext:
        guard = PeerPolicy(revoked=read_revoked_serials(revoked))
        return server_context(server_files.certificate, server_files.key, client_ca=ca.file, guard=guard)

    async def test() -> None:
        async with listening(server_files, make_context) as endpoint:
            with pytest.raises(OSError):
                await endpoint.connect_tls(client(ca, member))
            assert (await endpoint.wait_rejections())[0]["error"].endswith(" is revoked")
            (await endpoint.connect_tls(client(ca, ca.certificate("member")))).close()

    run(test)


def test_plaintext_and_tls_are_served_on_the_same_port(run: Any, ca: Authority, server_files: Files) -> None:
    async def test() -> None:
        async with listening(
            server_files, lambda: server_context(server_files.certificate, server_files.key), plain=True
        ) as endpoint:
            with (
                await endpoint.connect() as slow,
                await endpoint.connect() as plain,
                await endpoint.connect_tls(client(ca)),
            ):
                assert await asyncio.to_thread(send_hello, plain) == b"plain:hello"
                assert await asyncio.to_thread(send_hello, slow) == b"plain:hello"
            assert endpoint.lines == []

    run(test)


def test_stalled_handshakes_do_not_block_others_and_are_not_aborted(
    run: Any, ca: Authority, server_files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "HANDSHAKES_MAX", 3)
    monkeypatch.setattr(module, "SLOW_HANDSHAKE_S", 0.05)

    async def test() -> None:
        async with listening(
            server_files, lambda: server_context(server_files.certificate, server_files.key), plain=True
        ) as endpoint:
            idle_connections = [await endpoint.connect() for _ in range(7)]
            (await endpoint.connect_tls(client(ca))).close()
            for connection in idle_connections:
                with connection:
                    assert await asyncio.to_thread(send_hello, connection) == b"plain:hello"
            assert endpoint.lines == []

    run(test)


def test_rejected_connections_are_logged_at_a_limited_rate() -> None:
    lines: list[dict[str, Any]] = []
    now = 0.0
    log = Logger(
        (lambda _, line: lines.append(orjson.loads(line)),), Level.INFO, LogFormat.JSON, lambda: int(now * 1e9)
    )
    rejections = RejectionLog(log, REJECTED, lambda: now)

    def take_logged() -> list[tuple[str, str, int]]:
        found = [(line["remote-addr"], line["error"], line.get("not-logged", 0)) for line in lines]
        lines.clear()
        return found

    for port in range(5):
        rejections.report(f"a:{port}", "why")
    assert take_logged() == [("a:0", "why", 0)]
    rejections.report("a:5", "why else")
    rejections.report("b:6", "why")
    assert take_logged() == [("a:5", "why else", 4), ("b:6", "why", 0)]
    now = module.LOG_INTERVAL_S
    rejections.report("a:7", "why")
    assert take_logged() == [("a:7", "why", 0)]
    for number in range(1000):
        rejections.report(f"{number}:0", "why")
    logged = len(take_logged())
    assert 0 < logged <= module.MAX_LOG_ENTRIES
    now += module.LOG_INTERVAL_S
    rejections.report("a:8", "why")
    assert take_logged() == [("a:8", "why", 1000 - logged)]


@pytest.mark.slow
@pytest.mark.parametrize("gateways", [0, 9, 90])
def test_storm_of_tls_connections_leaves_memory_for_their_watches(run, ca, server_files, monkeypatch, gateways):
    monkeypatch.setattr(module, "ACCEPT_PAUSE_S", 0.01)
    monkeypatch.setattr(shares, "clients", (18 * module.TLS_AGENT_BYTES + gateways * CONNECTION_BYTES) * 10 // 9)
    make_context, pool = partial(server_context, server_files.certificate, server_files.key), pool_on()

    async def test():
        async with listening(server_files, make_context, pool=pool) as endpoint:
            with contextlib.ExitStack() as stack:
                for _ in range(gateways):
                    ping = stack.enter_context(await endpoint.connect())
                    ping.sendall(PING)
                    assert await asyncio.to_thread(ping.recv, 100) == b"ping:" + PING
                agents = [stack.enter_context(await endpoint.connect_tls(client(ca))) for _ in range(18)]
                late = asyncio.create_task(endpoint.connect_tls(client(ca)))
                await poll_until(lambda: endpoint.lines or late.done())
                assert [line["msg"] for line in endpoint.lines] == ["paused accepting connections"]
                assert pool.ledger.is_short, "gateways would keep sending clients"
                for _ in agents:
                    account = pool.ledger.new_account()
                    assert account.fits_watch()
                    account.charge(2 * STREAM_BYTES + WATCH_BYTES, CONNECTIONS)
                agents[0].close()
                stack.enter_context(await late)

    run(test)


def test_plaintext_connections_to_a_tls_port_count_with_their_own_size(run, server_files, monkeypatch):
    monkeypatch.setattr(shares, "clients", 2 * module.TLS_AGENT_BYTES)
    make_context = partial(server_context, server_files.certificate, server_files.key)

    async def test():
        async with listening(server_files, make_context, plain=True, pool=pool_on()) as endpoint:
            with contextlib.ExitStack() as stack:
                for _ in range(10):
                    connection = stack.enter_context(await endpoint.connect())
                    assert await asyncio.to_thread(send_hello, connection) == b"plain:hello"

    run(test)
