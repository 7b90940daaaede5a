"""The shared servers of this folder, which rows run against which, and the logs in a failure's report."""

import contextlib
from collections.abc import Callable, Iterator
from functools import cache

import pytest

from loadtest.harness.launcher import Kind, Server
from tests.differential import behind_proxy
from tests.differential.realm import Realm
from tests.differential.side import Side
from tests.servers import SUBJECT, kvorum_server, reference_server, start, start_behind

__all__ = ["kvorum_server", "reference_server"]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """A row runs against both servers, unless the reference is known to differ, and at kvorum also behind a proxy."""
    if "kind" not in metafunc.fixturenames:
        return
    differs = hasattr(metafunc.function, "differs")
    routes: list[tuple[Kind, str]] = []
    if not (differs and SUBJECT is Kind.ETCD):
        routes.append((Kind.KVORUM, "kvorum_server"))
    if not differs:
        routes.append((Kind.ETCD, "reference_server"))
    if "route" not in metafunc.fixturenames:
        metafunc.parametrize("kind", [pytest.param(kind, id=kind.value, marks=_marks(kind)) for kind, _ in routes])
        return
    if behind_proxy.applies(metafunc) and SUBJECT is Kind.KVORUM:
        routes.append((Kind.KVORUM, "proxied_server"))
    metafunc.parametrize(
        ("kind", "route"),
        [pytest.param(kind, route, id=route.removesuffix("_server"), marks=_marks(kind)) for kind, route in routes],
    )


def _marks(kind: Kind) -> list[pytest.MarkDecorator]:
    """A row's run against etcd checks the row's expectations, and none of kvorum's code."""
    return [pytest.mark.full] if kind is Kind.ETCD else []


@pytest.fixture(scope="package")
def proxied_server(request: pytest.FixtureRequest) -> Iterator[Server | behind_proxy.Elsewhere]:
    """The shared kvorum, behind a gateway and a proxy; or the proxy that KVORUM_PROXY names."""
    if behind_proxy.ELSEWHERE is not None:
        yield behind_proxy.ELSEWHERE
        return
    with start_behind(request.getfixturevalue("kvorum_server")) as proxy:
        yield proxy


@pytest.fixture
def server(route: str, request: pytest.FixtureRequest) -> Server:
    """The shared server of that kind, or what stands before it."""
    server: Server = request.getfixturevalue(route)
    return server


@pytest.fixture
def api(kind: Kind, server: Server, route: str) -> Iterator[Side]:
    """The shared server, under a key prefix of the test's own."""
    is_shared = route == "proxied_server" and not behind_proxy.SECOND_KEYSPACE
    with Side(kind, server, behind_proxy.ELSEWHERE if is_shared else None) as side:
        if side.shared is None:
            side.revoke_all()  # rows count revisions, and an earlier row's expiring lease or cancelled lock adds one
        yield side


@pytest.fixture
def fresh(kind: Kind) -> Iterator[Side]:
    """A server that nobody has used before."""
    with start(kind) as server, Side(kind, server) as side:
        yield side


@pytest.fixture(scope="module")
def servers_with_users() -> Iterator[Callable[[Kind], Server]]:
    """Servers that no other module uses: while users are on, they are closed to everybody else."""
    with contextlib.ExitStack() as stack:
        yield cache(lambda kind: stack.enter_context(start(kind)))


@pytest.fixture(scope="module")
def proxy_with_users(servers_with_users: Callable[[Kind], Server]) -> Iterator[Server]:
    """A gateway and a proxy before kvorum's."""
    if behind_proxy.SECOND_KEYSPACE:
        yield behind_proxy.Elsewhere(behind_proxy.SECOND_KEYSPACE, "")
        return
    with start_behind(servers_with_users(Kind.KVORUM)) as proxy:
        yield proxy


@pytest.fixture
def realm_off(
    kind: Kind, route: str, servers_with_users: Callable[[Kind], Server], request: pytest.FixtureRequest
) -> Iterator[Realm]:
    """A server without keys, users and roles."""
    server = request.getfixturevalue("proxy_with_users") if route == "proxied_server" else servers_with_users(kind)
    realm = Realm(kind, server.address)
    realm.empty()
    yield realm
    realm.close()


@pytest.fixture
def realm(realm_off: Realm) -> Realm:
    """The same with users on, of whom there is root."""
    realm_off.turn_on()
    return realm_off
