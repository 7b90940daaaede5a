"""The servers that the runs share."""

import pytest

from kvorum import Client
from tests.kvorum.locust.runs import unchanged
from tests.servers import etcd_server, kvorum_server
from tests.waiting import DEADLINE_S

__all__ = ["etcd_server", "kvorum_server"]


@pytest.fixture
def endpoints(kvorum_server):
    with Client(kvorum_server.address, timeout=DEADLINE_S) as db, unchanged(db):
        yield f"--endpoints={kvorum_server.address}"
