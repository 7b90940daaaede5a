"""A fixture for live tests of the Python client whose subject is not its detection of an unresponsive member."""

import pytest

from kvorum.base.upstream import health
from kvorum.client import core
from kvorum.client.blocking import connection, fast_path
from tests.waiting import DEADLINE_S


@pytest.fixture
def long_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes clients in this process wait for a paused member.

    After two seconds without a response, a client with several endpoints otherwise fails its write in flight, and a
    client that got NOSPACE takes kvorum for etcd.
    """
    for module in (connection, health):
        monkeypatch.setattr(module, "UNRESPONSIVE_AFTER_S", DEADLINE_S)
    for module in (core, fast_path):
        monkeypatch.setattr(module, "PROBE_TIMEOUT_S", DEADLINE_S)
