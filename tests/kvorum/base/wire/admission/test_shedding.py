"""Load shedding on a real connection, in front of a simulated server that completes 1,000 calls a second in order."""

import socket
from collections import defaultdict, deque
from itertools import count
from unittest.mock import Mock

import pytest

from kvorum.base.protocol.methods import LEASE_REVOKE, LOCK, PUT
from kvorum.base.wire.admission.accounts import CONNECTIONS, Charge
from kvorum.base.wire.admission.shedding import (
    BACKLOG_READ_BYTES,
    DELAY_PING,
    MAX_PINGS,
    MIN_CALLS,
    RELAYED_RAMP_S,
    CallQueue,
    InputDelay,
    Progress,
)
from kvorum.base.wire.http2 import frames, hpack
from kvorum.base.wire.server import GrpcProtocol, Server
from kvorum.errors import REQUEST_TOO_MANY_REQUESTS
from tests import virtual_time
from tests.kvorum.base.wire.peer import ServerPeer, data, message, request_fields

STEP_S = 0.02


def clock_of(peer):
    return lambda: peer.now


def run(phases, *, timeout=b"1S", path=PUT, settings=None):
    """A phase is its seconds, and the calls that arrive and that can complete per second. Returns, for each phase, how
    many calls completed within their deadline, and how many were rejected."""
    queue, results = deque(), []
    peer = ServerPeer(unary={path: lambda call, *_: queue.append((call.id, peer.now))}).started(settings)
    peer.shared.clock = clock_of(peer)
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
                peer.calls[completed].reply(b"")
                in_time += peer.now - arrived_at <= int(timeout[:-1])
        results.append((in_time, sum(route.failed.values()) - rejected))
    return results


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1.5, 3])
def test_overloaded_server_completes_its_capacity_in_time_and_then_recovers(factor):
    overload, _, afterwards = run([(12, factor * 1000, 1000), (3, 500, 1000), (1, 500, 1000)])
    assert overload[0] > 0.6 * 12_000 and overload[1]
    assert afterwards == (500, 0)


@pytest.mark.slow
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


def test_calls_that_were_lost_with_a_leader_are_no_evidence():
    """The others complete again 1.2 s later, long before the lost ones expire."""
    queue = CallQueue(0.0)
    queue.length = 100
    for step in range(12, 31):
        queue.on_progress(1.2 if step == 12 else 0.35, 3.0, step / 10)
    queue.on_end(5, 0.0, 3.0, 3.0, is_complete=False)
    assert queue.admits(3.0, 0.0, 3.0)


@pytest.mark.parametrize("is_late", [lambda n: n % 50 == 0, lambda n: 400 <= n < 1000], ids=["trickle", "own stall"])
def test_late_calls_among_quick_ones_cause_no_rejection(is_late):
    """200 calls a second take 0.15 s, while another connection of the tenant makes progress."""
    progress, ends = Progress(0.0, 0.0), defaultdict(list)
    queue, other = CallQueue(0.0, progress), CallQueue(0.0, progress)
    for number in range(2400):
        other.on_progress(0.01, 1.0, now := number / 200)
        for ahead, started_at, is_complete in ends.pop(number, ()):
            if is_complete:
                queue.on_progress(now - started_at, 1.0, now)
            queue.on_end(ahead, started_at, 1.0, now, is_complete=is_complete)
        assert queue.admits(1.0, 0.0, now)
        ends[number + (200 if is_late(number) else 30)].append((queue.length, now, not is_late(number)))
        queue.length += 1


@pytest.mark.parametrize("others_complete", [False, True])
def test_connection_that_completes_few_calls_is_stalled_only_if_the_others_are(others_complete):
    progress = Progress(0.0, 0.0)
    queue, other = CallQueue(0.0, progress), CallQueue(0.0, progress)
    queue.length = 100
    queue.on_progress(0.9, 1.0, 0.1)
    for step in range(2, 12) if others_complete else ():
        other.on_progress(0.9, 1.0, step / 10)
    queue.on_end(50, 0.1, 1.0, 1.1, is_complete=False)
    assert queue.admits(1.0, 0.0, 1.1) != others_complete


@pytest.mark.parametrize(("others_wait_s", "is_shed"), [(0.05, False), (0.9, True)])
def test_connection_without_a_recent_completion_is_judged_by_the_waits_of_the_others(others_wait_s, is_shed):
    progress = Progress(0.0, 0.0)
    queue, other = CallQueue(0.0, progress), CallQueue(0.0, progress)
    queue.length = 100
    queue.on_progress(0.01, 1.0, 0.1)
    for step in range(2, 12):
        other.on_progress(others_wait_s, 1.0, step / 10)
    queue.on_end(50, 0.1, 1.0, 1.1, is_complete=False)
    assert queue.admits(1.0, 0.0, 1.1) != is_shed


@pytest.mark.parametrize(("misses_in_a_row", "max_open"), [(1, 41), (21, 31), (100, 11)])
def test_calls_ahead_that_have_missed_too_lower_the_limit_within_a_bound(misses_in_a_row, max_open):
    queue = CallQueue(0.0)
    for number in range(200):
        if number % misses_in_a_row == 0:
            queue.on_progress(0.9, 1.0, 1.0)
        queue.on_miss(80, 1.0, 1.0)
    for queue.length in (max_open, max_open + 1):
        assert queue.admits(1.0, 0.0, 1.0) == (queue.length == max_open)
    queue.length = 80
    assert queue.admits(1.0, 0.0, 1.0 + RELAYED_RAMP_S / 2)


def test_burst_that_expires_together_leaves_half_of_the_calls_that_were_served():
    queue = CallQueue(0.0)
    queue.on_progress(0.9, 1.0, 1.0)
    for ahead in range(100, 400):
        queue.on_miss(ahead, 1.0, 1.0)
    assert [queue.admits(1.0, 0.0, 1.0) for queue.length in (50, 52)] == [True, False]


def test_single_miss_after_a_ramp_inherits_nothing_although_the_timeout_is_longer():
    queue = CallQueue(0.0)
    queue.on_progress(20.0, 30.0, 1.0)
    for _ in range(100):
        queue.on_miss(80, 30.0, 1.0)
    queue.length = 40
    assert queue.admits(30.0, 0.0, 10.0)
    queue.on_miss(80, 30.0, 10.0)
    assert queue.admits(30.0, 0.0, 10.0)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"path": LEASE_REVOKE}, {"settings": {frames.IS_RELAY: 1}}], ids=str)
def test_revocations_and_a_proxys_calls_are_not_shed(options):
    assert run([(3, 3000, 1000)], **options)[0][1] == 0


class Caller:
    """Encodes puts with a timeout of 1 s. The server's handler appends their stream ids to `admitted`."""

    def __init__(self):
        self.admitted, self.stream_id = deque(), -1
        self.peer = ServerPeer(unary={PUT: lambda call, *_: self.admitted.append(call.id)}).started()
        self.peer.shared.clock = clock_of(self.peer)
        self.peer.feed(frames.window_update(0, 1 << 30))
        self.block = hpack.encode_stateless(request_fields(PUT, [(b"grpc-timeout", b"1S")]))

    def put(self, size_bytes=0):
        self.stream_id += 2
        headers = frames.frame(frames.HEADERS, frames.END_HEADERS, self.stream_id, self.block)
        return headers + data(self.stream_id, message(bytes(size_bytes)), end=True)

    @property
    def rejected(self):
        return sum(self.peer.shared.routes[PUT].failed.values())


@pytest.mark.parametrize("per_step", [1, 2, 5])
@pytest.mark.parametrize("in_flight", range(MIN_CALLS - 1, MIN_CALLS + 6))
def test_client_with_a_fixed_number_of_calls_in_flight_is_not_rejected(in_flight, per_step):
    caller = Caller()
    for _ in range(200):
        caller.peer.now += per_step / 50  # a call waits for about 0.35 s
        caller.peer.feed(*(caller.put() for _ in range(in_flight - len(caller.admitted))))
        for _ in range(per_step):
            caller.peer.calls[caller.admitted.popleft()].reply(b"")
    assert caller.rejected == 0


def test_burst_is_not_rejected_by_a_distant_server_that_has_the_capacity():
    caller, arrivals = Caller(), deque()
    for step in range(400):  # every call takes 0.2 s, however many there are
        caller.peer.now += 0.01
        count = 1000 if step == 300 else 1
        caller.peer.feed(*(caller.put() for _ in range(count)))
        arrivals.append(count)
        for _ in range(min(len(caller.admitted), arrivals.popleft()) if step >= 20 else 0):
            caller.peer.calls[caller.admitted.popleft()].reply(b"")
    assert caller.rejected == 0


@pytest.mark.parametrize(("transit_s", "is_shed"), [(0.3, False), (0.6, True)])
def test_call_is_timed_until_its_large_response_has_left(transit_s, is_shed):
    caller = Caller()
    caller.peer.feed(*(caller.put() for _ in range(2 * MIN_CALLS)))
    caller.peer.now += 0.45
    caller.peer.calls[caller.admitted.popleft()].reply(b"")
    for stream_id in caller.admitted:
        caller.peer.calls[stream_id].reply(bytes(70_000))  # more than a stream's window
    caller.peer.now += transit_s / 2
    caller.peer.feed(frames.window_update(caller.admitted.popleft(), 70_000))
    caller.peer.now += transit_s / 2
    caller.peer.feed(*(frames.window_update(stream_id, 70_000) for stream_id in caller.admitted))
    assert not caller.peer.core.streams
    caller.peer.feed(*(caller.put() for _ in range(2 * MIN_CALLS)))
    assert bool(caller.rejected) == is_shed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("outcome", "input_delay_s", "is_shed"),
    [
        ((0, ""), 0, False),
        (None, 0, False),
        (None, 0.8, False),
        (None, 1.1, True),
        (REQUEST_TOO_MANY_REQUESTS, 0, True),
    ],
    ids=["late lock", "held lock", "slow input", "expired in the socket", "rejected by the member"],
)
def test_proxy_sheds_lock_attempts_only_on_evidence_other_than_lock_waits(outcome, input_delay_s, is_shed):
    relayed, stream_ids = deque(), count(1, 2)
    peer = ServerPeer(streams={LOCK: lambda stream, _head: relayed.append(stream) or Mock()}).started()
    peer.shared.clock = clock_of(peer)
    block = hpack.encode_stateless(request_fields(LOCK, [(b"grpc-timeout", b"1S")]))

    def attempt_locks():
        ids = [next(stream_ids) for _ in range(3 * MIN_CALLS)]
        peer.feed(*(frames.frame(frames.HEADERS, 4, n, block) + data(n, message(b""), end=True) for n in ids))

    attempt_locks()
    peer.now += 0.99
    relayed.pop().end(0, "")
    while relayed:
        stream = relayed.pop()
        stream.end(*outcome) if outcome else peer.core.expire(stream)
    peer.core.on_socket_read(input_delay_s > 0, peer.now)
    peer.now += input_delay_s
    attempt_locks()
    assert (len(relayed) < 3 * MIN_CALLS) == is_shed
    peer.core.on_socket_read(False, peer.now)
    peer.now += 3
    relayed.clear()
    attempt_locks()
    assert len(relayed) == 3 * MIN_CALLS
    peer.core.on_connection_lost("closed")
    assert not any(queue.length for queue in peer.core.gate.queues.values())


def test_connection_with_a_small_part_of_the_capacity_completes_most_of_it_in_time():
    """One of many: at 12.5 calls a second, MIN_CALLS calls would take longer than their deadline."""
    caller, arrived_at, in_time = Caller(), {}, 0
    for step in range(250):
        caller.peer.now += 0.08
        for _ in range(3):
            caller.peer.feed(caller.put())
            arrived_at[caller.stream_id] = caller.peer.now
        caller.peer.calls[stream_id := caller.admitted.popleft()].reply(b"")
        in_time += step >= 100 and caller.peer.now - arrived_at[stream_id] <= 1
    assert in_time > 0.75 * 150


@pytest.mark.parametrize(("burst", "every_steps", "latency_steps"), [(10, 50, 1), (1, 5, 45), (1, 6, 85)])
def test_shedding_ends_after_a_slowdown_however_bursty_or_distant_the_client_is(burst, every_steps, latency_steps):
    caller, due = Caller(), deque()
    for step in range(1500):  # of 10 ms; for the first 3 s, calls are three times as frequent and take 1.5 s
        caller.peer.now += 0.01
        if step == 950:  # 5 s after the last slow call
            rejected = caller.rejected
        if step % every_steps == 0:
            before = len(caller.admitted)
            caller.peer.feed(*(caller.put() for _ in range(burst * (3 if step < 300 else 1))))
            due += [step + (150 if step < 300 else latency_steps)] * (len(caller.admitted) - before)
        while due and due[0] <= step:
            due.popleft()
            caller.peer.calls[caller.admitted.popleft()].reply(b"")
    assert caller.rejected == rejected > 0


def run_at_a_busy_server(rate, *, backlog=0):
    """For 6 s, a client writes puts at this rate into a socket. The server is the bottleneck: a call costs it 1 ms,
    and a rejection 0.05 ms. Returns how many calls completed within their deadline, and how many were rejected."""
    caller, unread, written_at, in_time = Caller(), deque(), {}, 0
    peer, started = caller.peer, caller.peer.now
    while peer.now < started + 6:
        while len(written_at) < backlog + rate * (peer.now - started):
            unread.append(caller.put(3000))
            written_at[caller.stream_id] = max(started, started + (len(written_at) - backlog) / rate)
        read = b"".join(unread.popleft() for _ in range(min(80, len(unread))))
        rejected = caller.rejected
        peer.core.on_socket_read(len(read) >= BACKLOG_READ_BYTES and bool(unread), peer.now)
        unread += (frames.ping(DELAY_PING, ack=True) for frame in peer.feed(read) if frame.payload == DELAY_PING)
        work_s = 0.001 * len(caller.admitted) + 0.00005 * (caller.rejected - rejected)
        peer.now += max(work_s, 0.001)
        while caller.admitted:
            peer.calls[stream_id := caller.admitted.popleft()].reply(b"")
            in_time += peer.now - written_at[stream_id] <= 1
    return in_time, caller.rejected


@pytest.mark.slow
@pytest.mark.parametrize("rate", [1500, 3000])
def test_calls_that_queue_in_the_socket_are_rejected_so_that_the_others_complete_in_time(rate):
    in_time, rejected = run_at_a_busy_server(rate)
    assert in_time > 0.8 * 6000 and rejected


@pytest.mark.slow
def test_lasting_backlog_in_the_socket_that_fits_in_the_deadline_is_not_rejected():
    in_time, rejected = run_at_a_busy_server(1000, backlog=500)
    assert in_time > 0.95 * 6000 and not rejected


@pytest.mark.parametrize("unread", [b"", b"x"])
@pytest.mark.parametrize("size_bytes", [BACKLOG_READ_BYTES // 2, 2 * BACKLOG_READ_BYTES])
def test_time_after_a_read_counts_as_delay_only_if_a_large_read_has_left_input_unread(size_bytes, unread):
    async def test():
        server = Server(unary={}, streams={})
        ours, theirs = socket.socketpair()
        with ours, theirs:
            transport = Mock(get_extra_info={"socket": ours}.get, get_write_buffer_size=int)
            protocol = GrpcProtocol(server, transport, 0.0)
            delay = protocol.connection.gate.input = InputDelay()
            theirs.sendall(unread)
            padding = frames.frame(0xEE, 0, 0, bytes(8192)) * (size_bytes // 8192)
            protocol.data_received(frames.PREFACE + frames.settings({}) + padding)
            has_backlog = bool(unread) and size_bytes > BACKLOG_READ_BYTES
            assert delay.delay_s(protocol.connection.now + 10) == pytest.approx(10 * has_backlog, abs=0.1)

    virtual_time.run(test)


def test_client_that_acknowledges_no_ping_gets_a_bounded_number_and_is_served_once_the_server_keeps_up():
    delay = InputDelay()
    assert sum(delay.on_read(True, now) for now in range(2 * MAX_PINGS)) == MAX_PINGS
    assert not delay.on_read(False, 1000) and delay.delay_s(1000) == 0
    delay.on_read(True, 1001)
    delay.on_ack()
    assert delay.delay_s(1001) == 0


@pytest.mark.parametrize("cut", [0, 1, 3000, 3009, 3014])
def test_rejected_request_is_skipped_if_it_is_complete_and_otherwise_reset(cut):
    caller = Caller()
    core = caller.peer.core
    filler = Charge(caller.peer.account, CONNECTIONS, core.shared.pool.ledger.max_bytes)
    window, put = core.windows.connection_window, caller.put(3000)
    trailers, *resets = caller.peer.feed(put[: len(put) - cut])
    assert caller.peer.status(trailers) == REQUEST_TOO_MANY_REQUESTS
    assert [frame.kind for frame in resets] == [frames.RST_STREAM] * bool(cut)
    filler.resize(0)
    assert caller.peer.feed(put[len(put) - cut :]) == []
    assert (core.windows.connection_window, core.streams, caller.peer.account.size_bytes) == (window - 3005, {}, 0)
    caller.peer.feed(caller.put())
    assert list(caller.admitted) == [3]


@pytest.mark.parametrize("response_bytes", [10, 20_000])
def test_lost_calls_among_quick_ones_are_no_evidence_for_any_response_size(response_bytes):
    caller = Caller()
    peer = caller.peer
    peer.feed(*(caller.put() for _ in range(2 * MIN_CALLS)))
    for _ in range(47):
        peer.now += STEP_S
        peer.feed(caller.put())
        peer.calls[caller.admitted.pop()].reply(bytes(response_bytes))
    peer.feed(frames.rst_stream(caller.admitted[0], frames.ErrorCode.CANCEL), caller.put())
    assert caller.admitted[-1] == caller.stream_id
