"""Shared servers of the differential tests, and the choice of servers that each test runs against."""

import contextlib
from collections.abc import Callable, Iterator
from functools import cache

import pytest

from loadtest.harness.launcher import Kind, Server
from tests.differential import behind_proxy
from tests.differential.realm import Realm
from tests.differential.side import Side
from tests.servers import SUBJECT, etcd_server, kvorum_server, start, start_proxy_and_gateway

__all__ = ["etcd_server", "kvorum_server"]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Runs each test against both servers unless etcd is known to differ, and against kvorum also through a proxy."""
    if "kind" not in metafunc.fixturenames:
        return
    differs = hasattr(metafunc.function, "differs")
    routes: list[tuple[Kind, str]] = []
    if not (differs and SUBJECT is Kind.ETCD):
        routes.append((Kind.KVORUM, "kvorum_server"))
    if not differs:
        routes.append((Kind.ETCD, "etcd_server"))
    if "route" not in metafunc.fixturenames:
        metafunc.parametrize("kind", [pytest.param(kind, id=kind.value, marks=_marks(kind)) for kind, _ in routes])
        return
    if behind_proxy.runs_through_proxy(metafunc) and SUBJECT is Kind.KVORUM:
        routes.append((Kind.KVORUM, "proxied_server"))
    metafunc.parametrize(
        ("kind", "route"),
        [pytest.param(kind, route, id=route.removesuffix("_server"), marks=_marks(kind)) for kind, route in routes],
    )


def _marks(kind: Kind) -> list[pytest.MarkDecorator]:
    """A run against etcd checks the test's expectations, not kvorum's code."""
    return [pytest.mark.full] if kind is Kind.ETCD else []


@pytest.fixture(scope="package")
def proxied_server(request: pytest.FixtureRequest) -> Iterator[Server | behind_proxy.ExternalProxy]:
    """The shared kvorum, behind a gateway and a proxy; or the proxy that KVORUM_PROXY names."""
    if behind_proxy.EXTERNAL_PROXY is not None:
        yield behind_proxy.EXTERNAL_PROXY
        return
    with start_proxy_and_gateway(request.getfixturevalue("kvorum_server")) as proxy:
        yield proxy


@pytest.fixture
def server(route: str, request: pytest.FixtureRequest) -> Server:
    """The shared server of that kind, or the proxy in front of it."""
    server: Server = request.getfixturevalue(route)
    return server


@pytest.fixture
def api(kind: Kind, server: Server, route: str) -> Iterator[Side]:
    """The shared server, under a key prefix of the test's own."""
    is_shared = route == "proxied_server" and not behind_proxy.SECOND_KEYSPACE
    with Side(kind, server, behind_proxy.EXTERNAL_PROXY if is_shared else None) as side:
        if side.shared is None:
            side.revoke_all()  # tests count revisions, and an earlier test's expiring lease or cancelled lock adds one
        yield side


@pytest.fixture
def fresh(kind: Kind) -> Iterator[Side]:
    """A newly started server with an empty store."""
    with start(kind) as server, Side(kind, server) as side:
        yield side


@pytest.fixture(scope="module")
def auth_servers() -> Iterator[Callable[[Kind], Server]]:
    """Servers dedicated to one module, because enabling authentication locks out other tests."""
    with contextlib.ExitStack() as stack:
        yield cache(lambda kind: stack.enter_context(start(kind)))


@pytest.fixture(scope="module")
def auth_proxy(auth_servers: Callable[[Kind], Server]) -> Iterator[Server]:
    """A gateway and a proxy in front of the dedicated kvorum."""
    if behind_proxy.SECOND_KEYSPACE:
        yield behind_proxy.ExternalProxy(behind_proxy.SECOND_KEYSPACE, "")
        return
    with start_proxy_and_gateway(auth_servers(Kind.KVORUM)) as proxy:
        yield proxy


@pytest.fixture
def realm_off(
    kind: Kind, route: str, auth_servers: Callable[[Kind], Server], request: pytest.FixtureRequest
) -> Iterator[Realm]:
    """A server without keys, users and roles."""
    server = request.getfixturevalue("auth_proxy") if route == "proxied_server" else auth_servers(kind)
    realm = Realm(kind, server.address)
    realm.reset()
    yield realm
    realm.close()


@pytest.fixture
def realm(realm_off: Realm) -> Realm:
    """Like `realm_off`, with authentication enabled and the user root."""
    realm_off.enable_auth()
    return realm_off
