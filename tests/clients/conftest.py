"""Runs the client tests against a shared kvorum and a shared etcd."""

from collections.abc import Iterator

import pytest

from loadtest.harness.launcher import Kind, Server
from tests.calls import Api
from tests.servers import etcd_server, kvorum_server

__all__ = ["etcd_server", "kvorum_server"]


@pytest.fixture(params=list(Kind), ids=lambda kind: kind.value)
def server(request: pytest.FixtureRequest) -> Server:
    """Each server in turn: the run against etcd validates the test itself."""
    server: Server = request.getfixturevalue(f"{request.param.name.lower()}_server")
    return server


@pytest.fixture
def api(server: Server) -> Iterator[Api]:
    with Api(server.address) as api:
        yield api
