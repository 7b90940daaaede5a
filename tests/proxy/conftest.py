"""A member with a proxy in front of it, for the tests of this folder."""

from collections.abc import Iterator

import pytest

from loadtest.harness.launcher import Server
from tests.calls import Api
from tests.fakes import Clock
from tests.proxy.fakes import running_upstream
from tests.servers import etcd_server, start_in_process, start_in_process_proxy

__all__ = ["etcd_server"]


@pytest.fixture(scope="module")
def kvorum_server() -> Iterator[Server]:
    """An in-process member. It stops after the file, because other files patch the clock."""
    with start_in_process() as server:
        yield server


@pytest.fixture(scope="module")
def proxy(kvorum_server: Server) -> Iterator[Server]:
    """An in-process proxy without further flags, in front of the member."""
    with start_in_process_proxy([kvorum_server.address]) as server:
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
