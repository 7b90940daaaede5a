"""The warning about stored keys that exceed their share."""

from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

from kvorum.base.runtime.memory import shares
from kvorum.node.apply.maintenance.stored_state import KEY_BYTES, StoredStateMonitor
from kvorum.pb.rpc_pb2 import DeleteRangeRequest
from tests.node.apply.reads.harness import ReadsUnderTest


def test_member_warns_once_for_each_excess_and_reports_pressure_while_it_lasts(tmp_path, monkeypatch):
    monkeypatch.setattr(shares, "stored_state", 10 * KEY_BYTES)
    member, log = ReadsUnderTest(tmp_path / "db"), Mock()
    keyspace = SimpleNamespace(store=member.machine.store, lessor=())
    monitor = StoredStateMonitor(SimpleNamespace(default=keyspace, named={}), log)

    def warnings_and_pressure():
        monitor.tick(0.0)
        monitor.tick(1.0)
        return log.warn.call_count, sum(value for _, value in monitor.metrics()["kvorum_memory_pressure"])

    with closing(member.machine):
        member.fill(10, size=1)
        assert warnings_and_pressure() == (0, 0)
        member.fill(11, size=1)
        assert warnings_and_pressure() == (1, 1)
        member.machine.request(DeleteRangeRequest(key=b"\0", range_end=b"\0"))
        assert warnings_and_pressure() == (1, 0)
        member.fill(11, size=1)
        assert warnings_and_pressure() == (2, 1)
