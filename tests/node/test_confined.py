"""Member, proxy and gateway start, and start their processes again, wherever a service may have to run."""

import signal
import stat
import sys
import tempfile
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvorum.pb.rpc_pb2 import PutRequest, RangeRequest
from loadtest.harness import processes
from loadtest.harness.launcher import Kind, Server, wait_until
from loadtest.harness.proxies import Gateway, Proxy
from tests import confined
from tests.calls import Api

pytestmark = [pytest.mark.live, pytest.mark.slow]


def confine(server: Server, command: list[str]) -> list[str]:
    return [sys.executable, confined.__file__, str(server.log_path.parent), *command]


class ConfinedMember(Server):
    def command(self) -> list[str]:
        return confine(self, super().command())


class ConfinedProxy(Proxy):
    def command(self) -> list[str]:
        return confine(self, super().command())


class ConfinedGateway(Gateway):
    def command(self) -> list[str]:
        return confine(self, super().command())


Start = Callable[[Server], Server]


@pytest.fixture
def start() -> Iterator[Start]:
    with ExitStack() as stack:

        def started(server: Server) -> Server:
            stack.callback(server.close)
            server.start()
            return server

        yield started


@pytest.fixture
def directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as name:
        yield Path(name)


@pytest.fixture
def member(start: Start, directory: Path) -> Server:
    """One that is not confined."""
    return start(Server(Kind.KVORUM, directory))


@pytest.mark.rotating
def test_confined_member_needs_only_its_data_directory(start: Start, directory: Path) -> None:
    """Its temporary and working directories are inaccessible, and then removed, as when its user logs out."""
    member = start(ConfinedMember(Kind.KVORUM, directory))
    (directory / "closed").rmdir()
    link = member.data_dir / "member" / "run"
    with Api(member.address) as api:
        api(PutRequest(key=b"confined", value=b"1"))
        before = link.readlink()
        processes.send_signal(processes.children(member.pid)[0], signal.SIGKILL)
        wait_until(lambda: member.ready_count() == 2, "the next generation")
        assert api(RangeRequest(key=b"confined"), wait_for_ready=True).kvs[0].value == b"1"
        assert link.readlink() != before
    sockets = list(link.resolve().iterdir())
    assert sockets
    assert all(path.is_socket() for path in sockets)
    assert stat.S_IMODE(link.stat().st_mode) == 0o700


@pytest.mark.rotating
def test_confined_proxy_restarts_killed_worker(start: Start, member: Server, directory: Path) -> None:
    proxy = start(ConfinedProxy(Kind.KVORUM, directory, [member.address], {"workers": "2"}))

    def workers() -> set[int]:
        return set(processes.children(proxy.pid))

    def both_workers_report() -> bool:
        with urllib.request.urlopen(f"http://{proxy.address}/proxy/metrics") as page:
            return b"\nkvorum_grpc_proxy_workers 2" in page.read()

    before = workers()
    wait_until(both_workers_report, "both workers to report metrics")
    processes.send_signal(min(before), signal.SIGKILL)
    wait_until(
        lambda: len(workers()) == 2 and workers() != before and both_workers_report(),
        "a new worker that reports metrics",
    )


def test_confined_gateway_forwards_requests(start: Start, member: Server, directory: Path) -> None:
    gateway = start(ConfinedGateway(Kind.KVORUM, directory, [member.address]))
    with Api(gateway.address) as api:
        assert api(PutRequest(key=b"gateway")).header.revision > 1
