"""Shared servers of the differential tests, and the choice of servers that each test runs against."""

import contextlib
import zlib
from collections.abc import Callable, Iterator
from functools import cache

import pytest

from loadtest.harness.launcher import Kind, Server
from tests.differential import routes
from tests.differential.realm import Realm
from tests.differential.routes import KEYSPACE, PROXIED, TENANT, ExternalProxy
from tests.differential.side import Side
from tests.servers import SUBJECT, etcd_server, kvorum_server, start, start_in_process, start_proxy_and_gateway

__all__ = ["etcd_server", "kvorum_server"]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Runs each test against both servers unless etcd is known to differ, and against kvorum on its other routes."""
    if "kind" not in metafunc.fixturenames:
        return
    differs = hasattr(metafunc.function, "differs")
    kinds = [] if differs and SUBJECT is Kind.ETCD else [Kind.KVORUM]
    if not differs:
        kinds.append(Kind.ETCD)
    if "route" not in metafunc.fixturenames:
        metafunc.parametrize("kind", [_param(kind.name.lower(), kind is Kind.KVORUM, kind) for kind in kinds])
        return
    direct = {f"{kind.name.lower()}_server": kind for kind in kinds}
    indirect = routes.indirect_routes(metafunc) if SUBJECT is Kind.KVORUM else []
    chosen = indirect[zlib.crc32(metafunc.function.__name__.encode()) % len(indirect)] if indirect else None
    metafunc.parametrize(
        ("kind", "route"),
        [_param(route, kind is Kind.KVORUM, kind, route) for route, kind in direct.items()]
        + [_param(route, route == chosen, Kind.KVORUM, route) for route in indirect],
    )


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """A run at an external proxy has only the tests that use it."""
    if routes.EXTERNAL_PROXY is not None:
        items[:] = [
            item
            for item in items
            if hasattr(item, "callspec") and item.callspec.params.get("route") in (KEYSPACE, TENANT)
        ]


def _param(name: str, is_in_every_run: bool, kind: Kind, *values: object):
    marks = [] if is_in_every_run else [pytest.mark.full]
    if kind is Kind.ETCD:  # This checks the test's expectations, not kvorum's code.
        marks.append(pytest.mark.meta)
    return pytest.param(kind, *values, id=name.removesuffix("_server"), marks=marks)


@pytest.fixture(scope="package")
def proxied_server(kvorum_server: Server) -> Iterator[Server]:
    with start_proxy_and_gateway(kvorum_server) as proxy:
        yield proxy


@pytest.fixture(scope="package")
def keyspace_server() -> Iterator[Server | ExternalProxy]:
    if routes.EXTERNAL_PROXY is not None:
        yield routes.EXTERNAL_PROXY
        return
    with start_in_process() as member, routes.start_keyspace_proxy(member) as proxy:
        yield proxy


@pytest.fixture(scope="package")
def tenant_server() -> Iterator[ExternalProxy]:
    if routes.EXTERNAL_PROXY is not None:
        yield routes.EXTERNAL_PROXY
        return
    with start_in_process() as member, routes.start_tenant_proxy(member, namespace="tenant/") as proxy:
        yield ExternalProxy(proxy.address, member.address)


@pytest.fixture
def server(route: str, request: pytest.FixtureRequest) -> Server:
    """The shared server of that kind, or the proxy in front of it."""
    server: Server = request.getfixturevalue(route)
    return server


@pytest.fixture
def api(kind: Kind, server: Server, route: str) -> Iterator[Side]:
    """The shared server, under a key prefix of the test's own."""
    with Side(kind, server, server if route == TENANT else None) as side:
        if side.shared is None:
            side.revoke_all()  # tests count revisions, and an earlier test's expiring lease or cancelled lock adds one
        yield side


@pytest.fixture
def fresh(kind: Kind) -> Iterator[Side]:
    """A newly started server with an empty store."""
    with start_in_process(kind=kind) as server, Side(kind, server) as side:
        yield side


@pytest.fixture
def restartable(kind: Kind) -> Iterator[Side]:
    """Like `fresh`, with real processes."""
    with start(kind) as server, Side(kind, server) as side:
        yield side


@pytest.fixture(scope="module")
def auth_address() -> Iterator[Callable[[Kind, str], str]]:
    """Servers dedicated to one module and route, because enabling authentication locks out other tests."""
    with contextlib.ExitStack() as stack:

        @cache
        def address(kind: Kind, route: str) -> str:
            if routes.SECOND_KEYSPACE:
                return routes.SECOND_KEYSPACE
            server = stack.enter_context(start_in_process(kind=kind))
            start_in_front = {PROXIED: start_proxy_and_gateway, KEYSPACE: routes.start_keyspace_proxy}.get(route)
            return (stack.enter_context(start_in_front(server)) if start_in_front else server).address

        yield address


@pytest.fixture
def realm_off(kind: Kind, route: str, auth_address: Callable[[Kind, str], str]) -> Iterator[Realm]:
    """A server without keys, users and roles."""
    realm = Realm(kind, auth_address(kind, route))
    realm.reset()
    yield realm
    realm.close()


@pytest.fixture
def realm(realm_off: Realm) -> Realm:
    """Like `realm_off`, with authentication enabled and the user root."""
    realm_off.enable_auth()
    return realm_off
