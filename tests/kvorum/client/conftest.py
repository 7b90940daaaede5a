"""Both servers in turn: the client must not need kvorum, and the reference shows that the test itself is right."""

import pytest

from kvorum import Client
from loadtest.harness.launcher import Kind
from tests.servers import kvorum_server, reference_server

__all__ = ["kvorum_server", "reference_server"]


@pytest.fixture(params=list(Kind), ids=lambda kind: kind.value)
def server(request):
    return request.getfixturevalue(f"{request.param.value}_server")


@pytest.fixture
def db(server):
    with Client(server.address, timeout=15) as client:
        client.delete(prefix="")
        yield client
