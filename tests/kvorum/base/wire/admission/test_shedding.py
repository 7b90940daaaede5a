"""Load shedding on a real connection: it must help in an overload, and cost other loads next to nothing."""

import socket
from collections import deque
from random import Random
from unittest.mock import Mock

import pytest

from kvorum.base.protocol.methods import DELETE_RANGE, LEASE_REVOKE, LOCK, PUT, TXN
from kvorum.base.protocol.request_kinds import is_lock_txn
from kvorum.base.wire.admission import gate
from kvorum.base.wire.admission.accounts import CONNECTIONS, Charge
from kvorum.base.wire.admission.shedding import (
    BACKLOG_READ_BYTES,
    DELAY_PING,
    FIRST_SHEDDING,
    MAX_PINGS,
    MIN_CALLS,
    AttemptShedder,
    InputDelay,
)
from kvorum.base.wire.grpc.server_protocol import GrpcProtocol
from kvorum.base.wire.http2 import frames, hpack
from kvorum.base.wire.server import Server
from kvorum.client.recipes import protocol
from kvorum.errors import REQUEST_TOO_MANY_REQUESTS, Code
from kvorum.pb import rpc_pb2 as rpc
from tests import virtual_time
from tests.kvorum.base.wire.admission.load_model import Load, Run, episodes, steady
from tests.kvorum.base.wire.peer import ServerPeer, data, message, request_fields
from tests.seeds import rounds


def clock_of(peer):
    return lambda: peer.now


def assert_unharmed(load):
    without = len(Run(load, sends_deadline=False).in_time)
    assert without and len(Run(load).in_time) >= 0.95 * without


def test_follower_behind_a_jittery_link_completes_as_many_calls_as_without_shedding():
    one_way_s = episodes(0.06, 0.14, 0.5, 3)

    def latency_s(at):
        """A follower's write takes two round trips."""
        total_s = 0.0
        for _ in range(4):
            total_s += one_way_s(at + total_s)
        return total_s

    assert_unharmed(Load(steady(100, 10), 0.5, latency_s, lambda _at: 0.0002))


def draw_load(seed):
    """Times are multiples of the timeout, in which the server's CPU usually suffices for 100 calls."""
    random = Random(seed)
    timeout_s, uniform = random.choice((0.25, 0.5, 1, 5)), random.uniform
    distance = random.choice((0.01, uniform(0.1, 0.8)))
    spikes = episodes(distance, distance + uniform(0.1, 3), uniform(0.1, 3), uniform(4, 10))
    sync, jitter = random.choice((0.001, uniform(0.05, 0.4))), [random.expovariate(20) for _ in range(997)]
    cost = random.choice((0.001, 0.01, 0.01))
    costs = episodes(cost, cost * random.choice((1, 2, 10)), uniform(0.1, 3), uniform(4, 10))

    def latency_s(at):
        at /= timeout_s
        return timeout_s * (spikes(at) + jitter[int(10 * at) % 997] + sync - at % sync)

    starts, repeats, gap = [], 0, uniform(1, 4)
    match random.choice(("random", "bursts", "both", "workers")):
        case "workers":
            starts, repeats = [0.0] * random.randint(16, 90), 1500
        case kind:
            if kind != "bursts":
                starts += [uniform(0, 24) for _ in range(random.randint(400, 1100 if kind == "both" else 2200))]
            if kind != "random":
                starts += [gap * n for n in range(int(24 / gap)) for _ in range(int(gap * uniform(20, 55)))]
    starts = [timeout_s * at for at in starts]
    return Load(
        starts, timeout_s, latency_s, lambda at: timeout_s * costs(at / timeout_s), repeats, is_relay=seed % 4 == 0
    )


@pytest.mark.slow
@pytest.mark.rounds
def test_seeded_loads_with_jitter_slow_disks_and_distance_complete_95_percent_of_the_calls_without_shedding():
    for seed in range(rounds(120)):
        print(f"seed {seed}")
        assert_unharmed(draw_load(seed))


def overload(factor=3, **options):
    """The latency keeps enough calls open for the connection to be measured."""
    starts = steady(100 * factor, 12) + steady(50, 5, since=12)
    return Load(starts, latency_s=lambda _at: 0.2, **options)


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1.5, 3])
@pytest.mark.parametrize("options", [{}, {"is_relay": True}, {"path": LOCK, "is_stream": True}], ids=str)
def test_overloaded_server_completes_twice_as_many_calls_as_without_shedding_and_then_recovers(factor, options):
    load = overload(factor, **options)
    in_time = Run(load).in_time
    assert sum(at < 12 for at in in_time) > max(600, 2 * len(Run(load, sends_deadline=False).in_time))
    assert sum(at >= 13 for at in in_time) == 200


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "release"),
    [
        (LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=1)),
        (DELETE_RANGE, rpc.DeleteRangeRequest(key=b"k")),
        (TXN, rpc.TxnRequest(success=[{"request_delete_range": {"key": b"k"}}])),
    ],
)
def test_releases_are_not_shed_even_after_their_deadline(path, release, monkeypatch):
    load = overload(path=path, request=release.SerializeToString())
    assert not Run(load).peer.shared.routes[path].failed.get(Code.UNKNOWN)
    monkeypatch.setattr(gate, "is_release", lambda *_: False)
    assert path == LEASE_REVOKE or Run(load).rejected


@pytest.mark.parametrize(
    "load",
    [
        pytest.param(Load([0.0] * 50 + steady(100, 6), latency_s=lambda _at: 0.2), id="lasting backlog"),
        pytest.param(Load([0.0] * 75 + [1.0] * 300 + [3.0] * 75, latency_s=lambda _at: 0.2), id="bursts"),
        pytest.param(Load(steady(80, 9), latency_s=lambda at: 6 - at if 1 < at < 6 else 0), id="election"),
        pytest.param(Load(steady(80, 9), latency_s=lambda _at: 100, path=LOCK, is_stream=True), id="held lock"),
    ],
)
def test_call_whose_client_still_waits_is_not_rejected_without_a_lasting_overload(load):
    assert not Run(load).rejected


@pytest.mark.slow
def test_shedding_ends_although_workers_retry_at_once():
    load = Load([0.0] * 70, 1.0, lambda _at: 0.2, lambda at: 0.03 if 2 < at < 8 else 0.01, repeats=6000)
    run = Run(load)
    assert max(run.rejected) < 12 < max(run.in_time)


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


@pytest.mark.parametrize("was_sent", [False, True])
def test_cancellations_during_a_backlog_show_an_overload_only_if_their_requests_had_not_arrived(was_sent):
    caller = Caller()
    peer = caller.peer
    peer.feed(*(caller.put() for _ in range(2 * MIN_CALLS)))
    for step in range(30):  # the delay stays at half of the timeout
        peer.now += 0.1
        peer.core.on_socket_read(True, peer.now)
        put = caller.put()
        peer.feed(put if was_sent else put[: frames.HEADER_SIZE + len(caller.block)])
        peer.feed(frames.rst_stream(caller.stream_id, frames.ErrorCode.CANCEL), caller.put())
        peer.feed(frames.ping(DELAY_PING, ack=True) * (step >= 5))
    assert (caller.admitted[-1] == caller.stream_id) == was_sent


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


@pytest.mark.slow
def test_overloaded_server_completes_seven_tenths_of_its_peak_rate():
    assert sum(at < 12 for at in Run(overload()).in_time) > 0.7 * 100 * 12


LOCK_TXN = next(protocol.lock(b"name", 1))


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"path": LOCK}, {"path": TXN, "request": LOCK_TXN.SerializeToString()}])
def test_lock_attempts_in_an_overload_are_rejected_before_they_time_out(options):
    load = overload(**options)
    run = Run(load)
    assert len(run.in_time) + len(run.rejected) > 0.99 * len(load.starts)
    assert sum(at < 12 for at in run.in_time) > 0.75 * 100 * 12


def shedder_with_growing_delay():
    """It has admitted attempts with a timeout of 1 s, whose delay has grown to 0.4 s at time 0."""
    shedder = AttemptShedder()
    assert all(shedder.admits(1.0, tenth / 10, (tenth - 4) / 10) for tenth in range(5))
    return shedder


@pytest.mark.parametrize(
    ("pause_s", "timeout_s", "backlog_s", "rejects"),
    [
        (1.0, 2.0, 0.4, False),
        (1.0, 1.5, 0.2, False),
        (3.0, 5.0, 0.9, False),
        (1.0, 2.0, 0.6, True),  # over half of the time that remains
        (1.0, 1.0, 0.1, True),
        (2.0, 1.0, 0.1, True),
    ],
)
@pytest.mark.parametrize("has_begun", [False, True])
def test_burst_of_attempts_is_judged_without_a_pause(has_begun, pause_s, timeout_s, backlog_s, rejects):
    shedder = AttemptShedder()
    if has_begun:
        assert shedder.admits(timeout_s, 0.0, 0.0)
    turns = [pause_s + backlog_s * index / 100 for index in range(100)]
    admitted = [now for now in turns if shedder.admits(timeout_s, now, now)]
    assert (admitted != turns) == rejects
    assert all(now < timeout_s for now in admitted)


def test_pause_does_not_excuse_attempts_that_arrive_later():
    shedder = AttemptShedder()
    assert shedder.admits(2.0, 1.0, 1.0)
    assert all(shedder.admits(2.0, tenth / 10, 1 + tenth / 10) for tenth in range(10))
    assert not shedder.admits(2.0, 1.0, 2.0)


def test_shedding_of_attempts_ends_although_clients_retry_at_once():
    shedder = shedder_with_growing_delay()
    assert not shedder.admits(1.0, 0.5, 0.0)
    admitted = [second for second in range(1, 40) if shedder.admits(1.0, 0.4, second / 2)]
    assert admitted == list(range(round(2 * FIRST_SHEDDING), 40))


def test_shedding_of_attempts_lasts_longer_each_time_that_the_overload_returns():
    shedder = shedder_with_growing_delay()
    now = 0
    for expected_s in (2, 4, 8, 10, 10):
        began = now
        assert not shedder.admits(1.0, 0.5, now)
        while not shedder.admits(1.0, 0.2, now):
            now += 0.5
        assert now - began == expected_s


@pytest.mark.parametrize(
    ("change", "is_lock"),
    [
        (lambda _txn: None, True),
        (lambda txn: setattr(txn.compare[0], "key", bytes(300)), True),
        (lambda txn: txn.success.pop(), True),  # a campaign
        (lambda txn: setattr(txn.success[0].request_put, "lease", 0), False),
        (lambda txn: setattr(txn.compare[0], "create_revision", 5), False),  # a proclamation
        (lambda txn: setattr(txn.compare[0], "target", rpc.Compare.MOD), False),  # Kubernetes
        (lambda txn: txn.ClearField("success"), False),
    ],
)
def test_transaction_is_a_lock_attempt_if_it_creates_a_leased_key(change, is_lock):
    txn = next(protocol.lock(b"name", 1))
    change(txn)
    assert is_lock_txn(txn.SerializeToString()) == is_lock
    assert not is_lock_txn(txn.SerializeToString() + b"\xff")


@pytest.mark.parametrize(("queued_s", "is_rejected"), [(0.9, False), (1.0, True)])
def test_wait_for_the_tenants_time_counts_as_delay(queued_s, is_rejected):
    caller = Caller()
    caller.peer.feed(*(caller.put() for _ in range(2 * MIN_CALLS)))
    caller.peer.core.on_queued_input(queued_s, caller.peer.now)
    caller.peer.feed(caller.put())
    assert caller.rejected == is_rejected
