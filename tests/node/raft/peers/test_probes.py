"""Probes of the peer connections, and their metrics and log lines."""

import time

import pytest

from kvorum.base.wire.grpc.head import Head
from kvorum.node.front.http.exporter import render
from kvorum.node.links.stats import SERIES
from kvorum.node.raft.peers import incoming, transport
from kvorum.node.raft.peers.peer import CLOCK
from tests.node.raft.peers.members import Endpoint, TestMember, append, close, heartbeat, run, start_connected
from tests.waiting import poll_until

CLOCK_DRIFT = "clock drift detected between this member and a peer"


def round_trips(member: TestMember) -> int:
    metrics = member.transport.metrics()["etcd_network_peer_round_trip_time_seconds"]
    return sum(snapshot["count"] for _, snapshot in metrics)


@pytest.fixture(autouse=True)
def virtual_wall_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Probes compare wall clocks, so a pause would look like drift if only the monotonic clock were virtual."""
    monkeypatch.setattr(time, "time", lambda: time.monotonic())
    monkeypatch.setattr(time, "time_ns", lambda: int(time.monotonic() * 1e9))


def test_peer_round_trip_times_are_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "PROBE_INTERVAL_S", 0.01)

    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await start_connected(m1, m2)
        await poll_until(lambda: round_trips(m1) >= 3 and round_trips(m2) >= 3)
        assert m1.recorder.logged(CLOCK_DRIFT) == []
        await close(m1, m2)

    run(test)


@pytest.mark.parametrize("drift_s", [5.0, -5.0])
def test_clock_drift_warning_is_logged_and_rate_limited(monkeypatch: pytest.MonkeyPatch, drift_s: float) -> None:
    monkeypatch.setattr(transport, "PROBE_INTERVAL_S", 0.01)

    def fake_probe(call, head: Head, message: bytes) -> None:
        call.reply(CLOCK.pack(time.time_ns() + int(drift_s * 1e9)))

    monkeypatch.setattr(incoming, "_handle_probe", fake_probe)

    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await start_connected(m1, m2)
        await poll_until(lambda: round_trips(m1) >= 3)
        (line,) = m1.recorder.logged(CLOCK_DRIFT)
        assert (line["level"], line["remote-peer-id"]) == ("warn", "2")
        assert float(line["clock-drift"].removesuffix("s")) == pytest.approx(drift_s, abs=1.0)
        await close(m1, m2)

    run(test)


def test_invalid_probe_response_is_not_counted_and_keeps_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "PROBE_INTERVAL_S", 0.01)
    probes = 0

    def fake_probe(call, head: Head, message: bytes) -> None:
        nonlocal probes
        probes += 1
        if probes % 2:
            call.reply(b"later")
        else:
            call.fail(13, "no clock")

    monkeypatch.setattr(incoming, "_handle_probe", fake_probe)

    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await start_connected(m1, m2)
        await poll_until(lambda: probes >= 8)
        assert round_trips(m1) == 0
        assert m1.connected(m2)
        await close(m1, m2)

    run(test)


def test_peer_metrics_track_connections_and_bytes_per_member() -> None:
    async def test() -> None:
        m1, m2, m3 = (TestMember(id_, [Endpoint.tcp()]) for id_ in (0xA, 0xB, 0xC))
        await start_connected(m1, m2, m3)
        m1.transport.send([append(0xA, 0xB, 0, bytes(10_000)), heartbeat(0xA, 0xB)])
        m1.transport.forward(0xB, bytes(100))
        m2.transport.send([heartbeat(0xB, 0xA)])
        await poll_until(
            lambda: bool(m2.recorder.forwards) and bool(m1.recorder.messages) and len(m2.recorder.messages) == 2
        )
        metrics = m1.transport.metrics()
        assert metrics.keys() <= SERIES.keys()
        assert metrics["etcd_network_known_peers"] == [[["a", "a"], 1], [["a", "b"], 1], [["a", "c"], 1]]
        assert metrics["etcd_network_active_peers"] == [[["a", "b"], 1], [["a", "c"], 1]]
        assert metrics["etcd_network_disconnected_peers_total"] == [[["a", "b"], 0], [["a", "c"], 0]]
        assert metrics["etcd_network_peer_sent_failures_total"] == [[["b"], 0], [["c"], 0]]
        sent = {to[0]: size for to, size in metrics["etcd_network_peer_sent_bytes_total"]}
        received = m2.transport.metrics()["etcd_network_peer_received_bytes_total"]
        assert sent["c"] == 0
        assert 10_100 < sent["b"] < 10_400
        assert [["a"], sent["b"]] in received
        await close(m3)
        await poll_until(lambda: not m1.connected(m3))
        metrics = m1.transport.metrics()
        assert metrics["etcd_network_active_peers"] == [[["a", "b"], 1], [["a", "c"], 0]]
        assert metrics["etcd_network_disconnected_peers_total"] == [[["a", "b"], 0], [["a", "c"], 1]]
        page = render({1: metrics}, [], {}).decode()
        assert 'etcd_network_active_peers{Local="a",Remote="b"} 1' in page
        assert 'etcd_network_peer_round_trip_time_seconds_count{To="b"}' in page
        await close(m1, m2)

    run(test)
