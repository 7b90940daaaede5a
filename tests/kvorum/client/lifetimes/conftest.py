import pytest

from kvorum import Client
from tests.kvorum.client.lifetimes.scenarios import Admin
from tests.waiting import DEADLINE_S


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
    monkeypatch.setattr("kvorum.client.recipes.driver.POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr("kvorum.client.recipes.naming.POLL_INTERVAL_S", 0.01)
