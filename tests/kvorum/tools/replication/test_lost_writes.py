"""Which earlier replicas a follower of one keyspace or a move must keep."""

import pytest

from kvorum.pb.operator_pb2 import Attempt, CatalogEntry, Progress
from kvorum.tools.replication.lost_writes import may_hold_lost_writes
from kvorum.tools.source.batches import SourceCompacted

CUTOVER = Attempt(id=1, phase=Attempt.PROMOTED)

CASES = {
    "same epoch": ({}, {}, False),
    "stopped by a compaction": ({"progress": Progress(error=str(SourceCompacted(9)))}, {}, False),
    "diverged": ({"progress": Progress(error="HashKV differs")}, {}, True),
    "another lineage": ({}, {"lineage": 8}, True),
    "cutover": ({}, {"epoch": 4, "attempt": CUTOVER}, False),
    "keyspace restore": ({}, {"epoch": 4}, True),
    "keyspace restore and aborted move": ({}, {"epoch": 4, "attempt": Attempt(id=1, phase=Attempt.ABORTED)}, True),
    "forced promotion": ({}, {"epoch": 5}, True),
    "forced promotion and cutover": ({}, {"epoch": 6, "attempt": CUTOVER}, True),
    "older source": ({}, {"epoch": 2}, True),
    "never claimed": ({"epoch": 0, "progress": Progress()}, {}, False),
    "etcd": ({"epoch": 0}, {"name": "", "lineage": 0, "epoch": 0}, True),
    "default keyspace": ({"epoch": 0}, {"name": "", "epoch": 0}, False),
    "forced default keyspace": ({"epoch": 0}, {"name": "", "epoch": 2}, True),
    "default keyspace that may have been forced twice": ({"epoch": 2}, {"name": "", "epoch": 2}, True),
}


@pytest.mark.parametrize("case", CASES)
def test_replica_is_kept_unless_the_origin_provably_continues_its_history(case):
    replica, origin, is_kept = CASES[case]
    common = {"name": "a", "lineage": 7, "epoch": 3, "progress": Progress(reported_ms=1)}
    assert may_hold_lost_writes(CatalogEntry(**common | replica), CatalogEntry(**common | origin)) == is_kept
