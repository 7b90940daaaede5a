"""The statistics of /v2/stats/self and /v2/stats/leader."""

from statistics import pstdev

import pytest

from kvorum.node.raft.core import Message, MessageType
from kvorum.node.raft.peers.codec import encode
from kvorum.node.raft.peers.v2_stats import V2Stats

APPEND = Message(MessageType.APP, 2, 1, entries=[(1, 1, 0, b"data")])
HEARTBEAT = Message(MessageType.HEARTBEAT, 2, 1)


def test_appends_are_counted_and_rates_are_omitted_when_idle():
    clock = [10.0]
    stats = V2Stats(lambda: clock[0], 5_000_000_000)
    stats.on_sent(2, [APPEND, HEARTBEAT, APPEND], dropped=False)
    stats.on_sent(2, [APPEND], dropped=True)
    clock[0] += 0.5
    report = stats.report([2], leader_since=10.25)
    counts = {"recvAppendRequestCnt": 0, "sendAppendRequestCnt": 3}
    assert report["appends"] == counts | {"sendPkgRate": 6, "sendBandwidthRate": 6 * len(b"".join(encode([APPEND])))}
    assert report["followers"]["2"]["counts"] == {"fail": 1, "success": 2}
    assert report["leader_since_ns"] == 5_250_000_000
    clock[0] += 1
    assert stats.report([2], 0.0)["appends"] == counts


def test_follower_latency_is_computed_from_probe_round_trips():
    stats = V2Stats(lambda: 0.0, 0)
    for round_trip_ms in (4, 1, 7, 2):
        stats.on_round_trip(2, round_trip_ms / 1000)
    assert stats.report([2], 0.0)["followers"]["2"]["latency"] == pytest.approx(
        {"current": 2, "average": 3.5, "standardDeviation": pstdev((4, 1, 7, 2)), "minimum": 1, "maximum": 7}
    )
