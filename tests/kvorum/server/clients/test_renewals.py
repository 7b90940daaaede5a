"""The table of the connections that renew each lease, on a virtual clock."""

from kvorum.base.wire.peer import Session
from kvorum.pb.rpc_pb2 import LeaseKeepAliveResponse
from kvorum.server.clients import renewals


class Table(renewals.Renewals):
    def __init__(self):
        self.now = 0.0
        super().__init__(lambda: self.now)

    def renew(self, session, lease, ttl, keyspace=0):
        self.record(keyspace, session, LeaseKeepAliveResponse(ID=lease, TTL=ttl).SerializeToString())


def test_lease_belongs_to_its_last_renewer_until_it_expires():
    table, first, second = Table(), Session(), Session()
    table.renew(first, 1, 10)
    table.renew(first, 2, 100)
    table.renew(first, 1, 10, keyspace=7)
    table.now = 5
    table.renew(second, 1, 10)
    assert set(table.current()) == {(second, 1), (first, 2), (first, 1)}
    table.now = 12
    assert set(table.current()) == {(second, 1), (first, 2)}
    table.renew(second, 1, 0)
    assert list(table.current()) == [(first, 2)]


def test_long_lease_outlasts_many_short_ones():
    table, session = Table(), Session()
    table.renew(session, 1, 1000)
    for table.now in range(1, 900):
        table.renew(session, 1000 + table.now, 1)
    assert {lease for _, lease in table.current()} == {1, 1899}


def test_table_keeps_the_most_recent_leases_within_its_limit(monkeypatch):
    monkeypatch.setattr(renewals, "MAX_ENTRIES", 10)
    table, session = Table(), Session()
    for lease in range(1, 100):
        table.renew(session, lease, 60)
    leases = {lease for _, lease in table.current()}
    assert len(leases) <= 10 and leases >= set(range(95, 100))
