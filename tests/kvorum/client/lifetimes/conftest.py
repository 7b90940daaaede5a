import asyncio

import pytest

from kvorum import Client
from kvorum.client.core import Core
from tests.kvorum.client.lifetimes.scenarios import Admin
from tests.servers import start_kvorum
from tests.waiting import DEADLINE_S


@pytest.fixture(scope="package")
def kvorum_server():
    """The enumerations send many thousands of sequential writes, and none needs to be durable."""
    with start_kvorum({"unsafe-no-fsync": "true"}) as server:
        yield server


@pytest.fixture
def address(kvorum_server):
    return kvorum_server.address


@pytest.fixture
def admin(address):
    with Client(address, timeout=DEADLINE_S) as client:
        yield Admin(client)


@pytest.fixture
def patient_cleanup(monkeypatch):
    """No outcome depends on how fast the machine is."""
    monkeypatch.setattr("kvorum.client.cleanup.CLEANUP_TIMEOUT_S", DEADLINE_S)
    monkeypatch.setattr("kvorum.client.blocking.loop_thread.CANCEL_TIMEOUT_S", DEADLINE_S)
    monkeypatch.setattr("kvorum.client.recipes.claims.KEEP_S", DEADLINE_S)
    monkeypatch.setattr(Core, "sleep_with_jitter", lambda _core, _seconds: asyncio.sleep(0.001))
