"""Load shedding on a real connection, in front of a simulated server that completes 1,000 calls a second in order."""

from collections import deque

import pytest

from kvorum.base.protocol.methods import LEASE_REVOKE, PUT
from kvorum.base.wire.http2 import frames, hpack
from tests.kvorum.base.wire.peer import ServerPeer, data, message, request_fields

STEP_S = 0.02


def run(phases, *, timeout=b"1S", path=PUT, settings=None):
    """A phase is its seconds, and the calls that arrive and that can complete per second. Returns, for each phase, how
    many calls completed within their deadline, and how many were rejected."""
    queue, results = deque(), []
    peer = ServerPeer(unary={path: lambda _, stream_id, *__: queue.append((stream_id, peer.now))}).started(settings)
    peer.feed(frames.window_update(0, 1 << 30))
    block, stream_id = hpack.encode_stateless(request_fields(path, [(b"grpc-timeout", timeout)])), 1
    route = peer.shared.routes[path]
    for seconds, arrivals, capacity in phases:
        in_time, rejected = 0, sum(route.failed.values())
        for _ in range(round(seconds / STEP_S)):
            peer.now += STEP_S
            ids = range(stream_id, stream_id := stream_id + 2 * round(arrivals * STEP_S), 2)
            peer.feed(*(frames.frame(frames.HEADERS, 4, n, block) + data(n, message(b""), end=True) for n in ids))
            for _ in range(min(len(queue), round(capacity * STEP_S))):
                completed, arrived_at = queue.popleft()
                peer.core.reply(completed, b"")
                in_time += peer.now - arrived_at <= int(timeout[:-1])
        results.append((in_time, sum(route.failed.values()) - rejected))
    return results


@pytest.mark.parametrize("factor", [1.5, 3])
def test_overloaded_server_completes_its_capacity_in_time_and_then_recovers(factor):
    overload, _, afterwards = run([(4, factor * 1000, 1000), (1, 500, 1000), (1, 500, 1000)])
    assert overload[0] > 0.95 * 4000 and overload[1]
    assert afterwards == (500, 0)


@pytest.mark.parametrize(
    "phases",
    [
        pytest.param([(3, 950, 1000)], id="steady"),
        pytest.param([(1, 100, 1000), (0.1, 30_000, 1000), (4, 100, 1000)], id="burst that fits in the deadline"),
        pytest.param([(1, 700, 1000), (2.5, 700, 0), (0.2, 700, 100), (3, 700, 2000)], id="election"),
    ],
)
def test_calls_that_can_meet_their_deadline_are_not_rejected(phases):
    assert not any(rejected for _, rejected in run(phases, timeout=b"5S"))


@pytest.mark.parametrize("options", [{"path": LEASE_REVOKE}, {"settings": {frames.IS_RELAY: 1}}], ids=str)
def test_revocations_and_a_proxys_calls_are_not_shed(options):
    assert run([(1.5, 3000, 1000)], **options)[0][1] == 0
