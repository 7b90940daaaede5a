"""The query of the Clients page."""

import pytest

from kvorum.base.wire.exchange import Request
from kvorum.server.console.clients import parse_query
from tests.http_fake import FakeExchange


@pytest.mark.parametrize(
    ("parameters", "keyspace"), [("keyspace=", None), ("keyspace=shop", "shop"), ("keyspace=&lease=7", "")]
)
def test_empty_keyspace_selects_all_except_for_a_lease(parameters, keyspace):
    query = parse_query(Request(FakeExchange("GET", f"/console/api/clients?{parameters}")))
    assert (query.keyspace if query.HasField("keyspace") else None) == keyspace
