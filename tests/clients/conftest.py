"""Servers for this folder: a shared one of each kind, and which client tests run against which."""

from collections.abc import Iterator

import pytest

from loadtest.harness.launcher import Kind, Server
from tests.calls import Api
from tests.servers import kvorum_server, reference_server

__all__ = ["kvorum_server", "reference_server"]


@pytest.fixture(params=list(Kind), ids=lambda kind: kind.value)
def server(request: pytest.FixtureRequest) -> Server:
    """Both servers in turn: the reference shows that the test itself is right."""
    server: Server = request.getfixturevalue(f"{request.param.value}_server")
    return server


@pytest.fixture
def api(server: Server) -> Iterator[Api]:
    with Api(server.address) as api:
        yield api
