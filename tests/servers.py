"""The two servers under test, kvorum and etcd, and the fixtures that share them.

`KVORUM_SUBJECT=reference` substitutes etcd for kvorum: then every comparison must pass trivially, which validates the
tests.
"""

import contextlib
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from loadtest.harness.cluster import Cluster, running_cluster
from loadtest.harness.launcher import Kind, Server, running
from loadtest.harness.proxies import running_gateway, running_proxy
from tests.memory_files import memory_directory
from tests.waiting import wait_for

SUBJECT = Kind(os.environ.get("KVORUM_SUBJECT", "kvorum"))

COMMON_FLAGS = {"bcrypt-cost": "4"}
"""A login takes a tenth of a second otherwise, and tests log in all the time."""

STABLE_LEADER = {"election-timeout": "5000"}
"""The default of all clusters in tests: a busy machine can stall a leader for longer than the usual second.

It raises the minimum TTL of a lease to 8 s, and a failover takes 5 to 10 s. Change the leader with `move_leader` unless
the test is about its failure.
"""

FAST_ELECTIONS = {"election-timeout": "1000"}
"""For tests that tolerate an election at any moment, and for timed tests."""

_startup_errors: list[str] = []


@contextlib.contextmanager
def start_kvorum(flags: Mapping[str, str] | None = None, directory: Path | None = None) -> Iterator[Server]:
    """kvorum (or its substitute from KVORUM_SUBJECT), ready to serve."""
    if _startup_errors:  # so that not every test waits for the deadline once more
        raise RuntimeError(f"kvorum has failed to start before:\n{_startup_errors[0]}")
    with contextlib.ExitStack() as stack:
        try:
            server = stack.enter_context(running(SUBJECT, {**COMMON_FLAGS, **(flags or {})}, directory=directory))
        except (RuntimeError, TimeoutError) as error:
            if not flags:
                _startup_errors.append(str(error))
            raise
        yield server


@contextlib.contextmanager
def start_etcd(flags: Mapping[str, str] | None = None, directory: Path | None = None) -> Iterator[Server]:
    with running(Kind.ETCD, {**COMMON_FLAGS, **(flags or {})}, directory=directory) as server:
        if directory is None:  # a new etcd stores its cluster version after it is ready, which takes a v2 index
            wait_for(lambda: "enabled capabilities for version" in server.log_path.read_text())
        yield server


def start(kind: Kind, flags: Mapping[str, str] | None = None) -> AbstractContextManager[Server]:
    """The server of that kind, ready to serve, on empty data."""
    return start_kvorum(flags) if kind is Kind.KVORUM else start_etcd(flags)


@contextlib.contextmanager
def start_in_process(flags: Mapping[str, str] | None = None, kind: Kind = Kind.KVORUM) -> Iterator[Server]:
    """Like `start`, but kvorum runs in this process (tests/in_process_member.py), which costs far less."""
    from tests.in_process_member import InProcessMember  # imports the whole server

    if Kind.ETCD in (kind, SUBJECT):
        with start_etcd(flags) as server:
            yield server
    else:
        with memory_directory() as directory, InProcessMember(directory, {**COMMON_FLAGS, **(flags or {})}) as server:
            yield server


def start_kvorum_cluster(
    size: int = 3,
    flags: Mapping[str, str] | None = None,
    *,
    relayed: bool = False,
    directory: Path | None = None,
) -> AbstractContextManager[Cluster]:
    """A cluster of kvorum (or of its substitute from KVORUM_SUBJECT) whose members all serve."""
    return running_cluster(SUBJECT, size, {**COMMON_FLAGS, **(flags or {})}, relayed=relayed, directory=directory)


def start_etcd_cluster(
    size: int = 3,
    flags: Mapping[str, str] | None = None,
    *,
    relayed: bool = False,
    directory: Path | None = None,
) -> AbstractContextManager[Cluster]:
    return running_cluster(Kind.ETCD, size, {**COMMON_FLAGS, **(flags or {})}, relayed=relayed, directory=directory)


def start_proxy(
    endpoints: Sequence[str], flags: Mapping[str, str] | None = None, kind: Kind = SUBJECT
) -> AbstractContextManager[Server]:
    """kvorum's gRPC proxy (or its substitute from KVORUM_SUBJECT) in front of members, ready to serve.

    It sheds no clients unless the flags say so: tests restart members, which takes any time on a busy machine.
    """
    return running_proxy(kind, endpoints, {"shed-after": "0", **(flags or {})} if kind is Kind.KVORUM else flags)


@contextlib.contextmanager
def start_in_process_proxy(endpoints: Sequence[str], flags: Mapping[str, str] | None = None) -> Iterator[Server]:
    """Like `start_proxy`, but kvorum's runs in this process (tests/in_process_proxy.py)."""
    from tests.in_process_proxy import InProcessProxy  # imports the whole proxy

    if SUBJECT is Kind.ETCD:
        with start_proxy(endpoints, flags) as proxy:
            yield proxy
    else:
        flags = {"shed-after": "0", **(flags or {})}
        with memory_directory() as directory, InProcessProxy(directory, endpoints, flags) as proxy:
            yield proxy


def start_gateway(
    endpoints: Sequence[str], flags: Mapping[str, str] | None = None, kind: Kind = SUBJECT
) -> AbstractContextManager[Server]:
    """kvorum's TCP gateway (or its substitute from KVORUM_SUBJECT) in front of members, ready to serve."""
    return running_gateway(kind, endpoints, flags)


@contextlib.contextmanager
def start_proxy_and_gateway(server: Server) -> Iterator[Server]:
    """Yields a proxy that reaches the server through a gateway."""
    with start_gateway([server.address]) as gateway, start_proxy([gateway.address]) as proxy:
        yield proxy


@pytest.fixture
def in_process_member() -> Iterator[Server]:
    """An empty kvorum for one test of API or command logic."""
    with start_in_process() as server:
        yield server


@pytest.fixture(scope="package")
def kvorum_server() -> Iterator[Server]:
    """One kvorum for all tests of a folder. It stops after them, because idle servers add up."""
    with start_kvorum() as server:
        yield server


@pytest.fixture(scope="package")
def etcd_server() -> Iterator[Server]:
    """One etcd for all tests of a folder."""
    with start_etcd() as server:
        yield server


def attach_logs(item: pytest.Item, report: pytest.TestReport) -> None:
    """Adds the end of the log of each server that a failed test used to its report."""
    if not report.failed:
        return
    servers: set[Server] = set()
    for value in getattr(item, "funcargs", {}).values():
        if isinstance(value, Cluster):
            servers.update(value.members)
        elif isinstance(server := value if isinstance(value, Server) else getattr(value, "server", None), Server):
            servers.add(server)
    for server in sorted(servers, key=lambda server: server.name):
        if server.log_path.exists():
            report.sections.append((f"log of {server.kind.value} {server.name} {server.address}", server.log_tail(20)))
