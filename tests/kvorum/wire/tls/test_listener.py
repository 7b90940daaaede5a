"""Listeners for TLS: who is let in, what the log says of the others, and certificates that are renewed."""

import asyncio
import contextlib
import errno
import os
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import orjson
import pytest

from kvorum.telemetry.log import Level, LogFormat, Logger
from kvorum.wire.tls import Reloadable, server_context
from kvorum.wire.tls import listener as module
from kvorum.wire.tls.files import read_revoked_serials
from kvorum.wire.tls.guard import PeerPolicy
from kvorum.wire.tls.listener import RejectionLog, TlsListener
from tests.kvorum.wire.serving import DEADLINE_S, LOOPS
from tests.node.raft.peers.certificates import Authority, Files

REJECTED = "rejected connection"


@pytest.fixture
def ours(tmp_path: Path) -> Authority:
    return Authority(tmp_path, "ours")


@pytest.fixture
def shown(ours: Authority) -> Files:
    """What the listener shows."""
    return ours.certificate("listener")


@pytest.fixture(params=LOOPS)
def run(request: pytest.FixtureRequest) -> Callable[[Callable[[], Awaitable[None]]], None]:
    """Runs a test on each kind of loop; what its exception handler hears fails the test."""

    def run_test(test: Callable[[], Awaitable[None]]) -> None:
        errors: list[dict[str, Any]] = []

        async def guarded() -> None:
            asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
            async with asyncio.timeout(DEADLINE_S):
                await test()

        with asyncio.Runner(loop_factory=LOOPS[request.param]) as runner:
            runner.run(guarded())
        assert not errors, errors

    return run_test


class Echo(asyncio.Protocol):
    """Says what it was told, with a mark before it."""

    def __init__(self, mark: bytes) -> None:
        self._mark = mark

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._transport.write(self._mark + data)


@dataclass
class Place:
    """A listener, and what its log says."""

    port: int
    lines: list[dict[str, Any]]

    async def refused(self, number: int = 1) -> list[dict[str, Any]]:
        """The lines of those that were not let in, when there are so many."""
        while len(found := [line for line in self.lines if line["msg"] == REJECTED]) < number:
            await asyncio.sleep(0.002)
        return found

    async def connect(self) -> socket.socket:
        return await asyncio.to_thread(socket.create_connection, ("127.0.0.1", self.port), DEADLINE_S)

    async def speak(self, context: ssl.SSLContext, session: ssl.SSLSession | None = None) -> ssl.SSLSocket:
        """A connection that is let in."""
        plain = await self.connect()

        def wrap() -> ssl.SSLSocket:
            with contextlib.ExitStack() as failed:
                failed.enter_context(plain)
                wrapped = failed.enter_context(context.wrap_socket(plain, server_hostname="localhost", session=session))
                answer = say(wrapped)
                if not answer:
                    raise ConnectionError("closed")
                assert answer == b"tls:hello"
                failed.pop_all()
                return wrapped

        return await asyncio.to_thread(wrap)


def say(connection: socket.socket) -> bytes:
    connection.sendall(b"hello")
    return connection.recv(100)


@contextlib.asynccontextmanager
async def listening(
    shown: Files, make: Callable[[], ssl.SSLContext], *, more: Sequence[Path] = (), plain: bool = False
) -> AsyncIterator[Place]:
    sock = socket.create_server(("127.0.0.1", 0))
    place = Place(sock.getsockname()[1], [])
    log = Logger((lambda _level, line: place.lines.append(orjson.loads(line)),), Level.INFO, LogFormat.JSON)
    contexts = Reloadable([str(path) for path in (shown.certificate, shown.key, *more)], make, log)
    refusals = RejectionLog(log, REJECTED, asyncio.get_running_loop().time)
    listener = TlsListener(
        sock, contexts, lambda: Echo(b"tls:"), refusals, log, plain=(lambda: Echo(b"plain:")) if plain else None
    )
    try:
        yield place
    finally:
        listener.close()
        await listener.wait_closed()


def client(authority: Authority, files: Files | None = None) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=str(authority.file))
    if files is not None:
        context.load_cert_chain(files.certificate, files.key)
    return context


def test_whoever_is_not_let_in_is_told_and_logged(run: Any, ours: Authority, shown: Files, tmp_path: Path) -> None:
    theirs = Authority(tmp_path, "theirs")
    revoked = tmp_path / "revoked.pem"
    gone = ours.certificate("gone")
    revoked.write_bytes(ours.revoked(gone.certificate))

    def make() -> ssl.SSLContext:
        guard = PeerPolicy(common_names=("member", "gone"), revoked=read_revoked_serials(revoked))
        return server_context(shown.certificate, shown.key, client_ca=ours.file, guard=guard)

    async def test() -> None:
        async with listening(shown, make) as place:
            member = ours.certificate("member")
            cases = [
                (None, "peer did not return a certificate", "certificate required"),
                (theirs.certificate("member"), "certificate verify failed", "unknown ca"),
                (
                    ours.certificate("other"),
                    "the certificate's common name is other, which is not allowed",
                    "closed|reset|pipe",
                ),
                (gone, "the certificate with serial number [0-9A-F]+ is revoked", "closed|reset|pipe"),
            ]
            for number, (files, reason, told) in enumerate(cases, 1):
                with pytest.raises(OSError, match=told):
                    await place.speak(client(ours, files))
                line = (await place.refused(number))[-1]
                assert line["level"] == "warn"
                assert line["remote-addr"].startswith("127.0.0.1:")
                with pytest.raises(OSError, match=reason):
                    raise OSError(line["error"])
            (await place.speak(client(ours, member))).close()

    run(test)


def test_what_is_no_handshake(run: Any, shown: Files, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "HANDSHAKE_TIMEOUT_S", 0.1)

    async def test() -> None:
        async with listening(shown, lambda: server_context(shown.certificate, shown.key)) as place:
            for said, reason in [
                (b"GET / HTTP/1.1\r\n\r\n", "the peer does not use TLS"),
                (None, "the connection was closed during the handshake"),
                (b"", "SSL handshake is taking longer than 0.1 seconds: aborting the connection"),
            ]:
                with await place.connect() as connection:
                    name = connection.getsockname()
                    if said is None:
                        connection.close()
                    else:
                        connection.sendall(said)
                    [line] = await place.refused()
                    place.lines.clear()
                assert (line["remote-addr"], line["error"]) == (f"127.0.0.1:{name[1]}", reason)

    run(test)


def test_the_last_descriptor_harms_nobody_but_who_has_it(
    run: Any, ours: Authority, shown: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    def none_left(_fd: int) -> int:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    async def test() -> None:
        async with listening(shown, lambda: server_context(shown.certificate, shown.key)) as place:
            with monkeypatch.context() as patch:
                patch.setattr(os, "dup", none_left)
                with await place.connect():
                    [line] = await place.refused()
            assert "Too many open files" in line["error"]
            (await place.speak(client(ours))).close()

    run(test)


def test_files_that_could_not_be_read_are_used_once_they_can(run: Any, ours: Authority, shown: Files) -> None:
    """Whoever renews them writes first, and gives them to the server's user afterwards."""
    readable = True

    def make() -> ssl.SSLContext:
        if not readable:  # to root everything is
            raise PermissionError(errno.EACCES, "permission denied")
        return server_context(shown.certificate, shown.key)

    async def test() -> None:
        nonlocal readable
        async with listening(shown, make) as place:
            with await place.speak(client(ours)) as first:
                before = first.getpeercert()
            renewed = ours.certificate("renewed")
            readable = False
            shown.certificate.write_bytes(renewed.certificate.read_bytes())
            shown.key.write_bytes(renewed.key.read_bytes())
            with await place.speak(client(ours)) as meanwhile:
                assert meanwhile.getpeercert() == before
            readable = True
            shown.key.chmod(0o640)
            with await place.speak(client(ours)) as second:
                assert second.getpeercert() != before

    run(test)


def test_renewed_certificates_are_shown_from_the_next_handshake_on(run: Any, ours: Authority, shown: Files) -> None:
    async def test() -> None:
        async with listening(shown, lambda: server_context(shown.certificate, shown.key)) as place:
            context = client(ours)
            with await place.speak(context) as first:
                before = first.getpeercert()
                renewed = ours.certificate("renewed")
                shown.certificate.write_bytes(renewed.certificate.read_bytes())
                with await place.speak(context) as meanwhile:  # half of the pair is there
                    assert meanwhile.getpeercert() == before
                shown.key.write_bytes(renewed.key.read_bytes())
                with await place.speak(context, first.session) as second:
                    assert second.getpeercert() != before
                assert await asyncio.to_thread(say, first) == b"tls:hello"
            assert [line["level"] for line in place.lines] == ["warn", "info"]

    run(test)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_a_renewed_list_counts_for_the_next_handshake(
    run: Any, version: ssl.TLSVersion, ours: Authority, shown: Files, tmp_path: Path
) -> None:
    revoked = tmp_path / "revoked.pem"
    revoked.write_bytes(ours.revoked())
    member = ours.certificate("member")

    def make() -> ssl.SSLContext:
        guard = PeerPolicy(revoked=read_revoked_serials(revoked))
        return server_context(shown.certificate, shown.key, client_ca=ours.file, guard=guard)

    async def test() -> None:
        context = client(ours, member)
        context.maximum_version = version
        async with listening(shown, make, more=[revoked]) as place:
            with await place.speak(context) as first:
                with await place.speak(context, first.session) as resumed:
                    assert resumed.session_reused
                revoked.write_bytes(ours.revoked(member.certificate))
                with pytest.raises(OSError):
                    await place.speak(context, first.session)
                assert (await place.refused())[0]["error"].endswith(" is revoked")
                with ThreadPoolExecutor(1) as fresh:  # in the last thread Python 3.14 still has the refusal's error
                    assert await asyncio.wrap_future(fresh.submit(say, first)) == b"tls:hello"

    run(test)


def test_an_authority_that_is_revoked_takes_its_certificates_with_it(
    run: Any, ours: Authority, shown: Files, tmp_path: Path
) -> None:
    below = Authority(tmp_path, "below", ours)
    member = below.certificate("member")
    member.certificate.write_bytes(member.certificate.read_bytes() + below.file.read_bytes())
    revoked = tmp_path / "revoked.pem"
    revoked.write_bytes(ours.revoked(below.file, ours.file))  # a root is trusted for other reasons

    def make() -> ssl.SSLContext:
        guard = PeerPolicy(revoked=read_revoked_serials(revoked))
        return server_context(shown.certificate, shown.key, client_ca=ours.file, guard=guard)

    async def test() -> None:
        async with listening(shown, make) as place:
            with pytest.raises(OSError):
                await place.speak(client(ours, member))
            assert (await place.refused())[0]["error"].endswith(" is revoked")
            (await place.speak(client(ours, ours.certificate("member")))).close()

    run(test)


def test_plain_connections_on_the_same_port(run: Any, ours: Authority, shown: Files) -> None:
    async def test() -> None:
        async with listening(shown, lambda: server_context(shown.certificate, shown.key), plain=True) as place:
            with await place.connect() as slow, await place.connect() as plain, await place.speak(client(ours)):
                assert await asyncio.to_thread(say, plain) == b"plain:hello"
                assert await asyncio.to_thread(say, slow) == b"plain:hello"
            assert place.lines == []

    run(test)


def test_whoever_says_nothing_makes_room_for_others(
    run: Any, ours: Authority, shown: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "HANDSHAKES_MAX", 3)
    monkeypatch.setattr(module, "BUSY_HANDSHAKE_TIMEOUT_S", 0.05)

    async def test() -> None:
        async with listening(shown, lambda: server_context(shown.certificate, shown.key), plain=True) as place:
            silent = [await place.connect() for _ in range(7)]
            (await place.speak(client(ours))).close()
            [line] = await place.refused()
            assert line["error"] == "the handshake took too long while others waited"
            for connection in silent:
                connection.close()

    run(test)


def test_refusals_are_logged_at_a_limited_rate() -> None:
    lines: list[dict[str, Any]] = []
    now = 0.0
    log = Logger(
        (lambda _, line: lines.append(orjson.loads(line)),), Level.INFO, LogFormat.JSON, lambda: int(now * 1e9)
    )
    refusals = RejectionLog(log, REJECTED, lambda: now)

    def said() -> list[tuple[str, str, int]]:
        found = [(line["remote-addr"], line["error"], line.get("not-logged", 0)) for line in lines]
        lines.clear()
        return found

    for port in range(5):
        refusals.report(f"a:{port}", "why")
    assert said() == [("a:0", "why", 0)]
    refusals.report("a:5", "why else")
    refusals.report("b:6", "why")
    assert said() == [("a:5", "why else", 4), ("b:6", "why", 0)]
    now = module.LOG_INTERVAL_S
    refusals.report("a:7", "why")
    assert said() == [("a:7", "why", 0)]
    for number in range(1000):
        refusals.report(f"{number}:0", "why")
    logged = len(said())
    assert 0 < logged <= module.MAX_LOG_ENTRIES
    now += module.LOG_INTERVAL_S
    refusals.report("a:8", "why")
    assert said() == [("a:8", "why", 1000 - logged)]
