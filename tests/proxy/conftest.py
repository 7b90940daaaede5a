"""A member with a proxy in front of it, for the tests of this folder."""

from collections.abc import Iterator

import pytest

from loadtest.harness.launcher import Server
from tests.calls import Api
from tests.fakes import Clock
from tests.proxy.fakes import running_upstream
from tests.servers import etcd_server, kvorum_server, start_proxy

__all__ = ["etcd_server", "kvorum_server"]


@pytest.fixture(scope="package")
def proxy(kvorum_server: Server) -> Iterator[Server]:
    """A proxy without further flags, in front of the member."""
    with start_proxy([kvorum_server.address]) as server:
        yield server


@pytest.fixture
def api(proxy: Server) -> Iterator[Api]:
    """A connection to the proxy."""
    with Api(proxy.address) as api:
        yield api


@pytest.fixture
def direct(kvorum_server: Server) -> Iterator[Api]:
    """A connection to the member behind the proxy."""
    with Api(kvorum_server.address) as api:
        yield api


@pytest.fixture
def core_upstream():
    with running_upstream(Clock()) as upstream:
        yield upstream
