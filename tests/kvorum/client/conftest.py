"""Runs client tests against both servers: the client must not depend on kvorum, and etcd validates the test itself."""

import pytest

from kvorum import Client
from loadtest.harness.launcher import Kind
from tests.long_probes import long_probes
from tests.servers import etcd_server, kvorum_server
from tests.waiting import DEADLINE_S

__all__ = ["etcd_server", "kvorum_server", "long_probes"]


@pytest.fixture(params=list(Kind), ids=lambda kind: kind.value)
def server(request):
    return request.getfixturevalue(f"{request.param.name.lower()}_server")


@pytest.fixture
def db(server):
    with Client(server.address, timeout=DEADLINE_S) as client:
        client.delete(prefix="")
        yield client


@pytest.fixture
def always_busy(monkeypatch):
    """Each caller of a blocking client gets a dedicated connection at once."""
    monkeypatch.setattr("kvorum.client.blocking.activity.BUSY_USES", 0)
