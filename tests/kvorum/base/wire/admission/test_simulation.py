"""Seeded mixes of heavy, stalled and quiet clients against the real admission code, and faults that they must find."""

from functools import partial
from random import Random

import pytest

from kvorum.base.protocol import methods
from kvorum.base.wire.admission import accounts, gate, output, waiters, watches
from kvorum.base.wire.grpc import server_calls
from kvorum.base.wire.limits import KIB, MIB
from kvorum.errors import RESPONSE_NOT_READ
from kvorum.pb.rpc_pb2 import DeleteRangeRequest, TxnRequest, WatchRequest
from tests.kvorum.base.wire.admission.world import POOL_BYTES, STEP_S, TIMED_OUT, Client, World
from tests.seeds import rounds

pytestmark = pytest.mark.slow

CREATE = WatchRequest(create_request={"key": b"k"}).SerializeToString()
PROGRESS = WatchRequest(progress_request={}).SerializeToString()
RELEASES = (
    (methods.DELETE_RANGE, DeleteRangeRequest(key=b"lock").SerializeToString()),
    (methods.TXN, TxnRequest(success=[{"request_delete_range": {"key": b"leader"}}]).SerializeToString()),
    (methods.LEASE_REVOKE, b""),
    (methods.UNLOCK, b""),
    (methods.RESIGN, b""),
)
SESSION_CALLS = (*RELEASES, (methods.AUTHENTICATE, b""), (methods.HEALTH_CHECK, b""))
SESSION_PATHS = {methods.KEEP_ALIVE, methods.WATCH, *(path for path, _ in SESSION_CALLS)}
LOAD_S = 8


# Each kind of client is a generator that yields once per step. It gets a function that connects a client.


def uploads(connect, random):
    clients = [connect() for _ in range(random.choice((1, 12)))]
    while True:
        for client in clients:
            while client.count() < 96 // len(clients):
                client.call(methods.PUT, bytes(200 * KIB))
        yield


def small_calls(connect, random):
    """It also holds a session, which must survive its own flood."""
    client = connect()
    renewals = client.call(methods.KEEP_ALIVE, is_stream=True)
    while True:
        for _ in range(40):
            client.call(methods.PUT, bytes(2000))
        client.call(*random.choice(SESSION_CALLS))
        client.write_message(renewals, b"")
        yield


def releases(connect, random):
    client = connect()
    client.call(methods.KEEP_ALIVE, is_stream=True)
    for _ in range(9000):
        client.call(*random.choice(RELEASES))
    while True:
        yield


def unread_responses(connect, _random):
    for client in [connect(reads=False) for _ in range(8)]:
        for _ in range(48):
            client.call(methods.RANGE, b"large")
    while True:
        yield


def stalled_uploads(connect, _random):
    for client in [connect() for _ in range(8)]:
        for _ in range(8):
            client.call(methods.PUT, bytes(MIB), sent_bytes=250 * KIB)
    while True:
        yield


def leaked_watches(connect, _random):
    client = connect()
    stream = client.call(methods.WATCH, is_stream=True)
    for _ in range(50):
        for _ in range(200):
            client.write_message(stream, CREATE)
        yield
    while True:
        yield


def proxy(connect, _random):
    client = connect(is_relay=True)
    while True:
        while client.count(methods.PUT) < 80:
            client.call(methods.PUT, bytes(200 * KIB))
        client.call(methods.RANGE)
        yield


def proxy_and_leak(connect, random):
    for _ in zip(proxy(connect, random), leaked_watches(connect, random), strict=True):
        yield


def late_calls(connect, random):
    """More calls than the backend completes, so that they miss their deadlines."""
    client = connect()
    while True:
        for _ in range(15):
            client.call(methods.PUT, b"", 1)
            client.call(*RELEASES[0], 1) if random.random() < 0.5 else None
        yield


HEAVY = (uploads, small_calls, releases, unread_responses, stalled_uploads, leaked_watches, proxy, late_calls)


def quiet(client, random):
    renewals, watch = (client.call(path, is_stream=True) for path in (methods.KEEP_ALIVE, methods.WATCH))
    client.write_message(watch, CREATE)
    while True:
        if client.count() < 3:
            put = (methods.PUT, bytes(random.choice((100, 20 * KIB))))
            client.call(*random.choice((put, put, random.choice(SESSION_CALLS))))
        client.write_message(renewals, b"")
        client.write_message(watch, PROGRESS)
        yield


def run_mix(seed, kinds=None):
    random = Random(seed)
    kinds = kinds or random.sample(HEAVY, random.choice((1, 2, 3)))
    tenants = random.choice(("a", "ab")) if len(kinds) > 1 else "a"
    with World(calls_per_s=100) as world:
        # Beside a second heavy tenant, the larger one's quiet connections may be rejected before the smaller one's.
        quiet_clients = [Client(world, tenant) for tenant in ("quiet", "a" if tenants == "a" else "quiet")]
        slow = Client(world, "quiet", send_rate=20 * KIB)
        slow.call(methods.PUT, bytes(150 * KIB))
        loads = [quiet(client, random) for client in quiet_clients]
        loads += [kind(partial(Client, world, random.choice(tenants)), random) for kind in kinds]
        outage = range(start := random.randrange(100), start + random.choice((0, 20, 80)))
        for step in range(round(LOAD_S / STEP_S)):
            world.calls_per_s = 0 if step in outage else 100
            for load in loads:
                next(load)
            world.step()
            assert world.held_bytes() <= world.pool.ledger.used_bytes, "memory is held without a charge"
        world.calls_per_s = 4000
        for _ in range(round(30 / STEP_S)):
            if not (unfinished := [client for client in world.clients if has_unfinished_calls(client)]):
                break
            world.step()
        assert not unfinished, "deadlock"
        check_outcomes(world, [*quiet_clients, slow], tenants)
        for client in list(world.clients):
            client.close()
        world.backlog.clear()
        world.clock.advance(10)
        assert not any(world.pool.usage().values()) and not world.pool.waiters.memory_grants, "memory stays charged"


def has_unfinished_calls(client):
    return client.reads and any(not request.is_stream for request in client.open.values())


def check_outcomes(world, quiet_clients, tenants):
    assert world.peak_bytes <= 1.1 * POOL_BYTES, "the pool has overflowed"
    for client in quiet_clients:
        assert not client.errors() and not client.was_paused, "a quiet client has suffered"
        assert all(stream.responses > LOAD_S / STEP_S - 5 for stream in client.open.values()), "a stream has stopped"
    for client in world.clients:
        errors = client.errors()
        assert not (client.is_relay and client.was_paused), "a proxy was paused"
        is_rejected = any(path == methods.RANGE for path, *_ in errors)
        assert not (client.is_relay and is_rejected and tenants == "a"), "a proxy was rejected"
        assert not (client.reads and any(text == RESPONSE_NOT_READ.message for *_, text in errors)), (
            "a reader was reset"
        )
        assert all(tuple(error) == TIMED_OUT for path, *error in errors if path in SESSION_PATHS), (
            "a session has failed"
        )


@pytest.mark.rotating
@pytest.mark.parametrize("kind", HEAVY, ids=lambda kind: kind.__name__)
def test_each_heavy_client_harms_only_itself(kind):
    run_mix(0, [kind])


@pytest.mark.rounds
def test_mixes_of_heavy_clients_harm_only_themselves():
    for seed in range(rounds(48)):
        print(f"seed {seed}")
        run_mix(seed)


def test_stalled_uploads_do_not_take_the_last_grant_one_after_another():
    run_mix(2, [leaked_watches, stalled_uploads, uploads])


@pytest.mark.parametrize(
    ("calls", "has_stream", "is_paused"), [(16, False, True), (15, False, False), (16, True, False)]
)
def test_connection_with_many_calls_and_no_stream_is_paused_before_its_calls_are_rejected(calls, has_stream, is_paused):
    with World(calls_per_s=0) as world:
        client = Client(world)
        world.pool.account.charge(int(0.88 * POOL_BYTES), accounts.CONNECTIONS)
        if has_stream:
            client.call(methods.KEEP_ALIVE, is_stream=True)
        for _ in range(calls):
            client.call(methods.PUT)
        world.step()
        assert client.is_paused == is_paused
        world.calls_per_s = 4000
        for _ in range(3):
            world.step()
        assert not client.is_paused and client.outcomes == {(methods.PUT, 0, ""): calls}


def test_announced_sizes_take_no_memory():
    with World(calls_per_s=100) as world:
        for client in [Client(world) for _ in range(40)]:
            client.call(methods.PUT, bytes(2 * MIB - 10), sent_bytes=20 * KIB)
        other = Client(world)
        other.call(methods.PUT, bytes(100 * KIB))
        for _ in range(5):
            world.step()
        assert other.outcomes == {(methods.PUT, 0, ""): 1} and not world.pool.waiters


FAULTS = {
    "all accounts stop together": (
        accounts.Account,
        "fits_call",
        lambda self: not self.ledger.is_short,
        small_calls,
        "quiet client",
    ),
    "no grant in a full pool": (
        waiters.Waiters,
        "try_memory_grant",
        lambda self, key, account, size_bytes: False,
        uploads,
        "deadlock|quiet client",
    ),
    "releases are rejected": (gate, "is_release", lambda *_: False, small_calls, "session"),
    "releases are not slowed": (gate, "MAX_EXCESS_CALLS", 1 << 40, releases, "quiet|session|overflowed"),
    "a proxy is paused": (
        gate.Gate,
        "must_pause",
        lambda self, calls: calls > 16,
        proxy_and_leak,
        "proxy|deadlock",
    ),
    "large requests are not charged": (server_calls, "REQUEST_COPIES", 0, uploads, "without a charge"),
    "a charge is never freed": (accounts.Charge, "__del__", lambda self: None, uploads, "stays charged|deadlock|quiet"),
    "watches never wait": (
        watches.WaitingWatches,
        "hold",
        lambda *_: False,
        leaked_watches,
        "overflowed|quiet|session",
    ),
    "slow senders count as stalled": (output, "STALL_BYTES", MIB, leaked_watches, "quiet client"),
}


@pytest.mark.rotating
@pytest.mark.parametrize("fault", FAULTS)
def test_planted_fault_is_found(fault, monkeypatch):
    target, name, value, kind, finding = FAULTS[fault]
    monkeypatch.setattr(target, name, value)
    with pytest.raises(AssertionError, match=finding):
        run_mix(0, [kind])
